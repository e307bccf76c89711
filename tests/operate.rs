//! Setting up and operating servers: `init`, `--check`, `wait`, failover, upgrades and the files in `deploy`.

#![expect(clippy::unwrap_used, reason = "in a test a panic is the report")]

mod operate {
    mod deploy;
    mod failover;
    mod rolling;
    mod setup;
    mod shell;
}
