//! Discrete-event simulation of knot clusters: real engines on a virtual clock, network and disk.
//!
//! - [`scenario`] describes a run: topology, operations and faults.
//! - [`level`] executes it on engines, whole servers or real processes.
//! - [`checker`] holds the invariants; the first violation ends the run.
//! - [`campaign`] runs many seeds, [`shrink`] minimizes failures and [`matrix`] searches for planted bugs.
//! - [`application`] tests your own application.
//! - [`analysis`] turns runs into pages and measurements.
//!
//! Runs at levels 1 and 2 are deterministic: nothing depends on real time, threads or hash order.
//!
//! # Layout of the source
//!
//! A module imports only those above it in this table, which `tests/repository/tidy.rs` checks. Most are private, and
//! the crate root re-exports their public parts.
//!
//! | Module | Job |
//! |---|---|
//! | `scenario`, `library` | the input of a run: topology, operations and faults |
//! | `primitives` | building blocks that know nothing about knot |
//! | `models` | machines, disks, the network and clients |
//! | `observation` | follows a run without affecting it |
//! | `checker` | the invariants |
//! | `compat` | modules that remain only for their released names |
//! | `results` | the report and the recording of a run |
//! | `engines` | level 1: engines in one event loop |
//! | `harness` | the HTTP client, fault schedule and monitors that levels 2 and 3 share |
//! | `swarm` | the workloads and checkers of levels 2 and 3, and random mixes of them |
//! | `servers` | level 2: whole servers on a virtual clock |
//! | `store` | the store alone, on the disk of level 2 |
//! | `references` | parts of the engine alone, against the reference models of the test kit |
//! | `machine` | one real server process |
//! | `exec` | real servers without root, for a program of the user |
//! | `processes` | level 3: real processes in network namespaces |
//! | `search` | runs many seeds, and shrinks failures |
//! | `analysis` | pages and measurements |
//! | `application` | tests of your own application |
//! | `cli` | the commands |

#![deny(missing_docs)]

pub mod analysis;
pub mod application;
pub mod checker;
pub mod cli;
mod compat;
mod engines;
#[cfg(feature = "l3")]
mod exec;
#[cfg(any(feature = "l2", feature = "l3"))]
mod harness;
pub mod library;
#[cfg(feature = "l3")]
mod machine;
mod models;
mod observation;
mod primitives;
#[cfg(all(feature = "l3", target_os = "linux"))]
mod processes;
#[cfg(feature = "l2")]
mod references;
mod results;
pub mod scenario;
mod search;
#[cfg(feature = "l2")]
mod servers;
#[cfg(feature = "l2")]
mod store;
#[cfg(any(feature = "l2", feature = "l3"))]
mod swarm;

use knot_testkit::draw;

pub use self::analysis::{explanation, page, plan, scale};
pub use self::compat::{costs, parts};
pub use self::draw::seed_bytes;
pub use self::models::network::{CONNECT_TIMEOUT, RETRANSMIT, STREAM_TIMEOUT};
pub use self::models::workload::REPLICAS_TIMEOUT;
pub use self::observation::watch::Sink;
pub use self::observation::{state, watch};
pub use self::primitives::histogram;
pub use self::results::{recording, report};
pub use self::search::{campaign, level, matrix, shrink};

/// Level 2: whole servers on a virtual clock, level 1's network and crashing disks.
///
/// Only sockets, disks, clocks and randomness are simulated. Invariants are checked from outside, through HTTP clients
/// and a network tap.
#[cfg(feature = "l2")]
pub mod l2 {
    pub use crate::servers::{Defect, Planted, away, expiry, grants, leaves, run, swarm};
}

/// Level 3: real `knot` processes in network namespaces, routed through level 1's links.
///
/// Runs take real time and are not deterministic. Unsynced writes are never lost, and all servers share a clock.
/// Clients, checks and the fault schedule are shared with level 2.
#[cfg(all(feature = "l3", target_os = "linux"))]
pub mod l3 {
    pub use crate::processes::{BINARY_VARIABLE, Unready, ready, run};
}
