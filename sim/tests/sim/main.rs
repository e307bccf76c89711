//! Short tests of the `knot-sim` binary. Those of the library are in `../clusters`.

#[path = "../support/binary.rs"]
mod binary;

mod campaign;
#[cfg(feature = "l2")]
mod chaos;
mod cli;
#[cfg(feature = "l3")]
mod exec;
mod planted;
#[cfg(feature = "l2")]
mod swarm;
