//! Builds the state of a document from its snapshot and its changes.
//!
//! The state, [`DocumentState`], is what the replica calls the content. It consists of the two trees, a `History` that
//! says which change has seen which, and what the document remembers of requests. It cannot undo a change, so the
//! document also keeps the [`Source`] that the state was built from.
//!
//! | Module | Job |
//! |---|---|
//! | [`attempts`] | records the concurrent attempts of each request |
//! | [`replays`] | records the concurrent replays of each late change |
//! | [`revivals`] | records the silent changes that may have undone a delete |
//! | [`repeats`] | records the changes that repeat a concurrent one |
//! | [`frontiers`] | says which changes a pruned state can still apply |
//! | [`document_state`] | applies one change |
//! | [`provenance`] | says where the document and its values come from |
//! | [`held`] | describes a change that the document holds |
//! | [`snapshot`] | encodes and decodes a state without the values that no later change needs |
//! | [`image`] | stores a decoded snapshot, or a checkpoint, in a layout that is quick to load |
//! | [`source`] | holds the snapshot and the changes, and builds a state from them |
//! | [`single`] | reads what one change shows, without building a state |
//! | [`built`] | keeps a source with its state, and refuses invalid changes |
//!
//! The first three only observe the changes while they are applied. [`corrections`](super::corrections) acts on what
//! they find.

mod attempts;
mod built;
mod document_state;
mod frontiers;
mod held;
mod image;
pub(super) mod provenance;
mod repeats;
mod replays;
mod revivals;
pub(super) mod single;
pub(super) mod snapshot;
mod source;

pub(crate) use self::attempts::{Attempt, AttemptPair};
pub(crate) use self::built::Built;
pub(crate) use self::document_state::{DocumentState, Invalid, Rules};
pub(crate) use self::held::HeldChange;
pub(crate) use self::image::{Origin, StateImage};
pub(crate) use self::replays::ReplayedChange;
pub(crate) use self::source::Source;
