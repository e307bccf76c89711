//! Runs many scenarios to find a failure, and reduces the failure to a small example.
//!
//! [`level`] runs one scenario at the chosen level, and a [`campaign`] runs many seeds in parallel. If a seed fails,
//! [`shrink`] removes all that the failure does not need, and [`recorder`] repeats the run for its page. An [`input`] is
//! a scenario or a swarm with its level, for the code that treats both alike.
//!
//! `chaos` searches all deterministic levels at once. It aims its faults, and varies the runs that reach something new.
//!
//! Two searches test our tools. [`matrix`] counts the seeds that the checkers need to find each planted bug, and
//! `netcheck` compares netcheck's diagnosis of a link with the fault that the link really has.

pub mod campaign;
#[cfg(feature = "l2")]
pub(crate) mod chaos;
pub(crate) mod input;
pub mod level;
pub mod matrix;
#[cfg(feature = "l2")]
pub(crate) mod netcheck;
pub(crate) mod recorder;
pub mod shrink;
