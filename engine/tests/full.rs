//! Replays at the engine's real limits. `.ci/run full slow` runs them.

#![expect(clippy::unwrap_used, reason = "test helpers may panic")]

#[expect(dead_code, reason = "the target `engine` uses the rest")]
mod replication {
    mod cluster;
    mod large_replays;
    mod late;
    mod link;
}
