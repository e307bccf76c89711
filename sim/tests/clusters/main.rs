//! Simulated clusters under faults, through the library of `knot-sim`.

#[path = "../support/faults.rs"]
mod faults;
#[path = "../support/pages.rs"]
mod pages;
#[path = "../support/scenarios.rs"]
mod scenarios;

mod engines;
mod leaves;
mod own_workload;
mod page;
mod servers;
mod stores;
mod visits;

/// The allocator of `knot-sim`.
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;
