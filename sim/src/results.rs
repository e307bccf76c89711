//! What a run leaves behind, at any level.
//!
//! Every run ends in a [`report`], which names the violated invariant, if any. A report can carry a [`recording`] of
//! the events, from which [`crate::analysis`] draws a page. [`panics`] turns a panic into a report too, so that a
//! search can treat it like any other failure.

pub(crate) mod panics;
pub mod recording;
pub mod report;
