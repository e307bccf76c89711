//! Searches, and tests at the engine's real limits. `.ci/run full slow` runs them.

#![expect(clippy::unwrap_used, reason = "test helpers may panic")]

#[expect(dead_code, reason = "the target `engine` uses the rest")]
mod documents {
    mod both_paths;
    mod histories;
    mod large;
    mod long_histories;
    mod long_lists;
    mod plain_replica;
    mod rewrites;
}

mod replication {
    mod all_returns;
    mod large_repair;
    mod large_replays;
    mod late;
    mod returns;
}
