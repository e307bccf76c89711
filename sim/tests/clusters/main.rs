//! Simulated clusters under faults, through the library of `knot-sim`.

#[path = "../support/faults.rs"]
mod faults;
#[path = "../support/pages.rs"]
mod pages;
#[path = "../support/scenarios.rs"]
mod scenarios;

mod l1;
mod l2;
mod leaves;
mod own_workload;
mod page;

/// The allocator of `knot-sim`.
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;
