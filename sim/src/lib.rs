//! Discrete-event simulation of knot clusters: real engines on a virtual clock, network and disk.
//!
//! - [`scenario`] describes a run: topology, operations and faults.
//! - `world` executes it on one thread.
//! - [`checker`] holds the invariants; the first violation ends the run.
//! - [`campaign`] runs many seeds, [`shrink`] minimizes failures and [`matrix`] searches for planted bugs.
//! - [`application`] tests your own application.
//! - [`analysis`] turns runs into pages and measurements.
//!
//! Imports go one way: scenario, models, runners, reports, CLI. `tests/tidy.rs` has the order of the modules.
//!
//! Runs are deterministic: nothing depends on real time, threads or hash order.

#![deny(missing_docs)]

pub mod analysis;
pub mod application;
pub mod campaign;
pub mod checker;
pub mod cli;
pub mod costs;
mod disk;
mod edits;
pub mod histogram;
mod hostile;
mod jobs;
#[cfg(feature = "l2")]
pub mod l2;
#[cfg(all(feature = "l3", target_os = "linux"))]
pub mod l3;
mod later;
mod ledger;
pub mod level;
pub mod library;
pub mod matrix;
#[cfg(feature = "l2")]
mod netcheck;
mod network;
mod node;
mod panics;
pub mod parts;
mod recorder;
pub mod recording;
pub mod report;
pub mod scenario;
#[cfg(any(feature = "l2", feature = "l3"))]
mod servers;
#[cfg(any(feature = "l2", feature = "l3"))]
mod shared;
pub mod shrink;
mod spread;
pub mod state;
#[cfg(feature = "l2")]
mod swarm;
mod tap;
mod trace;
pub mod watch;
mod wire;
mod workload;
mod world;

use knot_testkit::draw;

pub use self::analysis::{explanation, page, plan, scale};
pub use self::draw::seed_bytes;
pub use self::network::{CONNECT_TIMEOUT, RETRANSMIT, STREAM_TIMEOUT};
pub use self::watch::Sink;
pub use self::workload::REPLICAS_TIMEOUT;
