//! Setting up and operating servers: `init`, `--check`, `wait`, failover, upgrades and the files in `deploy`.

mod commands;
mod deploy;
mod failover;
mod outbound;
mod packages;
mod previews;
mod rolling;
mod setup;
pub(crate) mod shell;
mod trust;
mod uploads;
