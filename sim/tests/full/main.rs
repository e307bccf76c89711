//! Searches, large clusters and long scenarios. `.ci/run full` runs them with everything optimised.

#[path = "../support/binary.rs"]
mod binary;
#[path = "../support/faults.rs"]
mod faults;
#[cfg(target_os = "linux")]
#[path = "../support/host.rs"]
mod host;
#[path = "../support/pages.rs"]
mod pages;
#[path = "../support/scenarios.rs"]
mod scenarios;
#[path = "../support/seeds.rs"]
mod seeds;

mod away;
mod cli;
mod engines;
mod expiry;
mod grants;
mod leaves;
mod planted;
#[cfg(target_os = "linux")]
mod processes;
mod sabotage;
mod servers;

use std::sync::{PoisonError, RwLock, RwLockReadGuard};

/// The allocator of `knot-sim`.
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

/// A real-time run holds this lock exclusively, so that no other test slows it down.
static PROCESSORS: RwLock<()> = RwLock::new(());

/// Every simulated test begins with this call.
fn share_processors() -> RwLockReadGuard<'static, ()> {
    PROCESSORS.read().unwrap_or_else(PoisonError::into_inner)
}
