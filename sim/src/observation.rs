//! Follows a run without affecting it, so that a seed behaves the same with and without a log.
//!
//! A level reports its events to the hooks in [`watch`], and describes its servers with the snapshots in [`state`].
//! [`trace`] hashes the events, which lets us compare two runs. [`spread`] notes when each server stored each write.
//! [`coverage`] collects the marks that a run reaches.
//!
//! These modules judge nothing. That is the job of [`crate::checker`].

pub(crate) mod coverage;
pub(crate) mod spread;
pub mod state;
pub(crate) mod trace;
pub mod watch;
