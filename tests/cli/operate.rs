//! Setting up and operating servers: `init`, `--check`, `wait` and failover.

mod commands;
mod failover;
mod health;
mod logs;
mod outbound;
mod previews;
mod rolling;
mod setup;
mod trust;
mod uploads;
