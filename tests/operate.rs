//! Setting up and operating servers: `init`, `--check`, `wait`, failover, upgrades and the files in `deploy`.

mod commands;
mod deploy;
mod failover;
mod previews;
mod outbound;
mod packages;
mod rolling;
mod setup;
pub(crate) mod shell;
mod trust;
mod uploads;
