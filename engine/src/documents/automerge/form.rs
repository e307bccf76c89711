//! Holds a document's changes, and switches between the two forms that can be built from them.
//!
//! The *source* is the snapshot and the changes after it. The [flat form](super::flat) is cheap, but cannot merge. When
//! it declines a change, the *full state* is built from the source. The document returns to the flat form once it is
//! *calm*: it has had one head for enough changes to be worth the conversion.
//!
//! ```text
//! Unbuilt --first use--> Flat --declines a change--> Full
//!                         ^                           |
//!                         '-----------calm------------'
//! ```
//!
//! An *image* is the flat form on disk. With it, a load gets past a snapshot or a merge without a full state.

use std::collections::BTreeMap;
use std::panic::{AssertUnwindSafe, catch_unwind};

use bytes::Bytes;

use super::flat::Flat;
use super::history::History;
use super::op::Author;
use super::retries::Receipts;
use super::source::Source;
use super::state::{FullState, Rules};
use super::{chunk, image};
use crate::documents::lineage::Replayed;
use crate::documents::{Authored, ChangeHeader};
use crate::identity::ChangeHash;

/// The smallest allocations of each form's maps.
const WEIGHT_FLAT: usize = 2_500;
const WEIGHT_FULL: usize = 9_000;
/// A document is calm after this many changes with one head, plus one for every [`CALM_SHARE`] changes in its source.
/// Switching forms costs more for a long history, so it must be rarer.
const CALM_CHANGES: usize = 8;
const CALM_SHARE: usize = 4;

/// A source, and the form that is currently built from it.
#[derive(Clone, Debug)]
pub(super) struct Built {
    source: Source,
    form: Form,
    /// The number of changes in the source when it last had several heads, lost its flat form or failed to flatten.
    /// `None` if that has not happened since its snapshot.
    disturbed_at: Option<usize>,
    /// False after [`Built::forbid_flat`].
    may_flatten: bool,
    /// The flat form has come from a full state, and has no image yet.
    needs_image: bool,
}

#[derive(Clone, Debug)]
enum Form {
    /// The source holds at most a local creation and its delete. Many documents are written only once.
    Unbuilt,
    Flat(Box<Flat>),
    Full(Box<FullState>),
}

impl Built {
    pub(super) const fn new(source: Source) -> Self {
        Self { source, form: Form::Unbuilt, disturbed_at: None, may_flatten: true, needs_image: false }
    }

    /// Loads the flat form from an image, which may be empty, and the untrusted changes, each with its hash if that is
    /// known. Returns `None` if it declines one of them. `source` must have no changes yet.
    pub(super) fn flat_of<'a>(
        mut source: Source,
        image: &[u8],
        changes: impl Iterator<Item = (&'a Bytes, Option<ChangeHash>)>,
    ) -> Option<Self> {
        let read = |(chunk, hash): (&Bytes, Option<ChangeHash>)| {
            let header = chunk::reread_with(chunk, hash.unwrap_or_else(|| chunk::hash(chunk))).ok()?;
            Some((chunk.clone(), header))
        };
        let mut changes = changes.map(read);
        let mut flat = match (image, source.has_snapshot()) {
            ([], false) => Flat::new(source.genesis()),
            (_, _) => image::decode(image, &mut source, &mut changes)?,
        };
        for change in changes {
            let (chunk, header) = change?;
            let rules = flat.apply(&header, &chunk)?;
            source.push_flat(chunk, header, rules);
        }
        Some(Self { form: Form::Flat(Box::new(flat)), ..Self::new(source) })
    }

    /// `state` must be that of `source`.
    pub(super) fn with_state(source: Source, state: FullState) -> Self {
        Self { form: Form::Full(Box::new(state)), ..Self::new(source) }
    }

    pub(super) const fn source(&self) -> &Source {
        &self.source
    }

    pub(super) const fn may_flatten(&self) -> bool {
        self.may_flatten
    }

    /// Leaves the flat form, and never returns to it.
    pub(super) fn forbid_flat(&mut self) {
        self.may_flatten = false;
        if let Form::Flat(_) = self.form {
            self.full();
        }
    }

    pub(super) const fn is_unbuilt(&self) -> bool {
        matches!(self.form, Form::Unbuilt)
    }

    /// Adds a creation to an empty document, or an empty change to an unbuilt one.
    pub(super) fn push_unbuilt(&mut self, Authored { chunk, header }: Authored) {
        self.form = Form::Unbuilt;
        // All releases write these changes alike, so they fit the merge rules of each.
        self.source.push_flat(chunk, header, Rules::Either);
    }

    /// Returns the flat form, and builds it if nothing is built yet. `None` means that the document needs a full state.
    pub(super) fn flat(&mut self) -> Option<&Flat> {
        if self.is_unbuilt() && self.may_flatten {
            let mut flat = Flat::new(self.source.genesis());
            if self.source.changes().iter().all(|change| flat.apply(&change.header, &change.chunk).is_some()) {
                self.form = Form::Flat(Box::new(flat));
            } else {
                self.full();
            }
        }
        if let Form::Flat(flat) = &self.form { Some(flat) } else { None }
    }

    /// The full state, if that is built.
    pub(super) fn state(&mut self) -> Option<(&Source, &mut FullState)> {
        if let Form::Full(state) = &mut self.form { Some((&self.source, state)) } else { None }
    }

    /// Builds the full state if necessary.
    pub(super) fn full(&mut self) -> (&mut Source, &mut FullState) {
        if !matches!(self.form, Form::Full(_)) {
            let (source, state) = self.source.rebuilt(|_| true).expect("the changes were applied or encoded here");
            self.source = source;
            self.form = Form::Full(Box::new(state));
            self.disturbed_at = Some(self.source.changes().len());
        }
        let Form::Full(state) = &mut self.form else { unreachable!("the state was just built") };
        (&mut self.source, state)
    }

    /// The graph of the changes. An unbuilt document is built first, in the flat form if possible.
    pub(super) fn history(&mut self) -> &History {
        self.flat();
        match self.form {
            Form::Flat(ref flat) => flat.history(),
            Form::Unbuilt | Form::Full(_) => &self.full().1.history,
        }
    }

    /// The idempotency keys that the document remembers, if it is built.
    pub(super) fn receipts(&self) -> Option<&Receipts> {
        match &self.form {
            Form::Unbuilt => None,
            Form::Flat(flat) => Some(flat.receipts()),
            Form::Full(state) => Some(&state.receipts),
        }
    }

    /// The late edits that the document has replayed, by their author, if it is built.
    pub(super) fn replayed(&self) -> Option<&BTreeMap<Author, Replayed>> {
        match &self.form {
            Form::Unbuilt => None,
            Form::Flat(flat) => Some(flat.replayed()),
            Form::Full(state) => Some(&state.replayed),
        }
    }

    /// Returns whether the flat form now holds an untrusted change. If not, apply it to [`Built::full`].
    pub(super) fn apply_flat(&mut self, chunk: &Bytes, header: Option<&ChangeHeader>) -> bool {
        if self.flat().is_none() {
            return false;
        }
        let Some(header) = header.cloned().or_else(|| chunk::reread(chunk).ok()) else { return false };
        let Form::Flat(flat) = &mut self.form else { return false };
        if flat.history().contains(&header.hash) {
            return true;
        }

        // A panic counts as declining. The full state is built from the source, which lacks this change.
        let Ok(Some(rules)) = catch_unwind(AssertUnwindSafe(|| flat.apply(&header, chunk))) else {
            self.full();
            return false;
        };
        self.source.push_flat(chunk.clone(), header, rules);
        true
    }

    /// Restarts the wait for calm if there are several heads. Call it after each change to the full state.
    pub(super) fn track_heads(&mut self) {
        if matches!(&self.form, Form::Full(state) if state.history.heads().len() > 1) {
            self.disturbed_at = Some(self.source.changes().len());
        }
    }

    pub(super) fn flatten_if_calm(&mut self) {
        let changes = self.source.changes().len();
        let is_calm = self.disturbed_at.is_none_or(|at| changes >= at + CALM_CHANGES + changes / CALM_SHARE);
        let Form::Full(state) = &self.form else { return };
        if is_calm && self.may_flatten {
            match Flat::of(state) {
                Some(flat) => {
                    self.form = Form::Flat(Box::new(flat));
                    self.needs_image = true;
                }
                None => self.disturbed_at = Some(changes),
            }
        }
    }

    /// Encodes an image once after each return to the flat form, if values and changes add up to `values_min`.
    pub(super) fn take_image(&mut self, values_min: usize) -> Option<Bytes> {
        self.flatten_if_calm();
        let Form::Flat(flat) = &self.form else { return None };
        if !std::mem::take(&mut self.needs_image) {
            return None;
        }

        let (values, _bytes) = flat.size();
        if values + self.source.changes().len() < values_min {
            return None;
        }
        image::encode(&self.source, flat)
    }

    /// Estimates the memory of the source and the form, in bytes.
    pub(super) fn weight(&self) -> usize {
        self.source.weight()
            + match &self.form {
                Form::Unbuilt => 0,
                Form::Flat(flat) => WEIGHT_FLAT + flat.weight(),
                // A state's weight leaves out its texts, so the source counts a second time in their place.
                Form::Full(state) => WEIGHT_FULL + state.weight() + self.source.weight(),
            }
    }
}
