//! Building blocks that know nothing about knot, so every other module may use them.
//!
//! [`jobs`] spreads independent runs over threads, `shared` holds the state that the tasks of one run share, and
//! [`histogram`] summarizes latencies.

pub mod histogram;
pub(crate) mod jobs;
#[cfg(any(feature = "l2", feature = "l3"))]
pub(crate) mod shared;
