//! A server's data folder: startup, damage, stored values and backups.

mod backup;
mod disk;
mod start;
mod values;
