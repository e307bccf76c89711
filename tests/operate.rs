//! Setting up and operating servers: `init`, `--check`, `wait`, failover, upgrades and the files in `deploy`.

mod deploy;
mod failover;
mod rolling;
mod setup;
pub(crate) mod shell;
