//! Tests of levels 1 and 2. They share one binary, so that they link once and keep all cores busy.

mod campaign;
mod cli;
#[cfg(feature = "l2")]
mod l2;
#[cfg(feature = "l2")]
mod l2_away;
#[cfg(feature = "l2")]
mod l2_expiry;
#[cfg(feature = "l2")]
mod l2_grants;
#[cfg(feature = "l2")]
mod l2_leaves;
#[cfg(feature = "l2")]
mod own_workload;
mod page;
mod planted;
#[cfg(feature = "l2")]
mod sabotage;
#[cfg(feature = "l2")]
mod swarm;

/// The allocator of `knot-sim`.
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;
