//! Keeps a document's [`Source`] with the state that is built from it, and refuses invalid changes.
//!
//! Many documents are written only once, so the state is built at its first use.
//!
//! Nearly all changes are valid, so several new ones are first applied together. If that fails, the state is rebuilt
//! without them, and takes them one by one.

use std::collections::BTreeSet;
use std::panic::{AssertUnwindSafe, catch_unwind};

use bytes::Bytes;

use super::document_state::{DocumentState, Invalid};
use super::held::HeldChange;
use super::single;
use super::source::{Source, with_headers};
use crate::documents::automerge::format::chunk;
use crate::documents::automerge::trees::TreeSteps;
use crate::documents::{Authored, NotApplied, Page, Quarantine};
use crate::identity::ChangeHash;

#[derive(Clone, Debug)]
pub(crate) struct Built {
    source: Source,
    /// `None` while the source holds at most a local creation and its delete.
    state: Option<Box<DocumentState>>,
}

/// A change that a trial has refused.
type RefusedCandidate = (ChangeHash, Quarantine);

impl Built {
    pub(crate) fn new(genesis: ChangeHash) -> Self {
        Self { source: Source::new(genesis, None), state: None }
    }

    /// `state` must be that of `source`.
    pub(crate) fn with_state(source: Source, state: DocumentState) -> Self {
        Self { source, state: Some(Box::new(state)) }
    }

    /// Applies changes to the snapshot of `source`. `None` unless all are valid.
    pub(crate) fn from_changes(source: &Source, changes: &[Authored]) -> Option<Self> {
        let (source, state) = source.restarted_with(changes, &BTreeSet::new()).ok()?;
        Some(Self::with_state(source, state))
    }

    /// Begins at the checkpoint of `source`. `None` if that lacks one of the `needed` versions.
    pub(crate) fn from_checkpoint(mut source: Source, needed: &BTreeSet<ChangeHash>) -> Option<Self> {
        source.pin(needed);
        Self::from_changes(&source, &[])
    }

    pub(crate) const fn source(&self) -> &Source {
        &self.source
    }

    /// Whether nothing has needed the state yet, so that only the source exists.
    pub(crate) const fn is_unbuilt(&self) -> bool {
        self.state.is_none()
    }

    pub(crate) fn state_if_built(&self) -> Option<&DocumentState> {
        self.state.as_deref()
    }

    pub(crate) fn state(&mut self) -> &mut DocumentState {
        self.parts().1
    }

    /// The source and its state, which is built if necessary.
    pub(crate) fn parts(&mut self) -> (&mut Source, &mut DocumentState) {
        let state = self.state.get_or_insert_with(|| {
            let (source, state) = self.source.rebuilt_unpruned(self.source.changes()).expect("local changes are valid");
            self.source = source;
            Box::new(state)
        });
        (&mut self.source, state)
    }

    /// Restores every value that was overwritten since the snapshot, and keeps all from now on.
    #[cfg(feature = "self-checks")]
    pub(crate) fn stop_pruning(&mut self) {
        self.source.stop_pruning();
        if self.is_pruned() {
            self.roll_back(self.source.changes().len()).expect("the changes were applied here");
        }
    }

    /// Adds a creation to an empty document, or an empty change to one without a state.
    pub(crate) fn push_unbuilt(&mut self, change: Authored) {
        self.state = None;
        self.source.push_unapplied(change);
    }

    pub(crate) fn apply_local(&mut self, change: Authored) {
        let (source, state) = self.parts();
        let steps = TreeSteps::decode(&change.chunk, &mut state.trees.pool).expect("a local change is well-formed");
        assert_eq!(source.apply(state, change, steps), Ok(()), "a local change is valid");
    }

    /// See [`Document::trial_quickly`](crate::documents::Document::trial_quickly).
    pub(crate) fn trial_quickly(&mut self, candidates: &[Bytes]) -> Result<bool, Quarantine> {
        let Self { source, state: Some(state) } = self else { return Ok(false) };
        if source.has_legacy_changes()
            || state.frontiers.is_pruned()
            || source.is_pruning_due(state)
            || !single::are_small_edits(candidates)
        {
            return Ok(false);
        }

        let changes = with_headers(candidates.iter().cloned()).ok_or(Quarantine::Apply)?;
        source.extend(state, &changes, &BTreeSet::new()).map_err(|_| Quarantine::Apply)?;
        if source.lacking(state).is_empty() { Ok(true) } else { Err(Quarantine::Apply) }
    }

    /// See [`Document::apply_page`](crate::documents::Document::apply_page).
    pub(crate) fn apply_page(&mut self, page: Page<'_>) -> Result<(), NotApplied> {
        let changes = with_headers(page.changes.iter().cloned()).ok_or(NotApplied::Invalid)?;
        let held = self.source.changes().len();
        let (source, state) = self.parts();
        match source.extend(state, &changes, page.awaited) {
            // Later pages may have further repeats, and one rebuild serves them all.
            Ok(()) if !page.is_last || source.lacking(state).is_empty() => {}
            Ok(()) | Err(NotApplied::Pruned(_)) => self.rebuild_with(held, changes, page.awaited)?,
            Err(NotApplied::Invalid) => return Err(NotApplied::Invalid),
        }

        // The guesses for legacy changes need those that the checkpoint has replaced.
        let lacks_changes = self.source.has_checkpoint() && self.source.has_legacy_changes();
        if lacks_changes { Err(NotApplied::Invalid) } else { Ok(()) }
    }

    /// See [`Document::checkpoint`](crate::documents::Document::checkpoint).
    pub(crate) fn checkpoint(&mut self, awaited: &BTreeSet<ChangeHash>) -> Result<Option<Bytes>, NotApplied> {
        let (source, state) = self.parts();
        let is_made = source.checkpoint(state, awaited)?;
        Ok(source.image().filter(|_| is_made).map(|image| image.bytes().clone()))
    }

    /// Applies verified changes. After an error, the document is unusable.
    pub(crate) fn apply_trusted(&mut self, chunks: &[Bytes]) -> Result<(), Quarantine> {
        if self.apply_if_all_valid(chunks)? {
            return Ok(());
        }

        for chunk in chunks {
            let Some((change, steps)) = self.decode_if_new(chunk).map_err(|(_, why)| why)? else { continue };
            let (source, state) = self.parts();
            match source.apply(state, change, steps) {
                Ok(()) => {}
                // Release 0.1.0 accepted some invalid operations, so a trusted change may have them. After a snapshot,
                // however, they may be valid ones that need the replaced history.
                Err(Invalid::Operations(_)) if !source.has_snapshot() => {}
                Err(Invalid::Operations(_) | Invalid::Header) => return Err(Quarantine::Apply),
            }
        }
        Ok(())
    }

    /// Applies the valid ones of these untrusted changes, and returns the others. After an error, the document is
    /// unusable.
    pub(crate) fn trial(&mut self, candidates: &[Bytes]) -> Result<Vec<RefusedCandidate>, Quarantine> {
        let mut refused = Vec::new();
        if self.apply_if_all_valid(candidates)? {
            return Ok(refused);
        }

        let mut refused_hashes = BTreeSet::new();
        for candidate in candidates {
            let Some((hash, why)) = self.apply_untrusted(candidate, &refused_hashes)? else { continue };

            // The change may need the history that the snapshot replaces. The error makes the caller retry without it.
            if self.source.has_snapshot() {
                return Err(Quarantine::Apply);
            }
            if refused_hashes.insert(hash) {
                refused.push((hash, why));
            }
        }
        Ok(refused)
    }

    /// Estimates the memory of the source and the state, in bytes.
    pub(crate) fn weight(&self) -> usize {
        self.source.weight() + self.state_if_built().map_or(0, DocumentState::weight)
    }

    #[cfg(feature = "self-checks")]
    fn is_pruned(&self) -> bool {
        self.state_if_built().is_some_and(|state| state.frontiers.is_pruned())
    }

    /// Applies all changes, or else returns false and leaves an unpruned state without any of them.
    fn apply_if_all_valid(&mut self, chunks: &[Bytes]) -> Result<bool, Quarantine> {
        let held = self.source.changes().len();
        let page = Page { changes: chunks, awaited: &BTreeSet::new(), is_last: true };
        match catch_unwind(AssertUnwindSafe(|| self.apply_page(page))) {
            Ok(Ok(())) => Ok(true),
            Ok(Err(_)) | Err(_) if self.source.has_checkpoint() => Err(Quarantine::Apply),
            Ok(Err(_)) | Err(_) => self.roll_back(held).map(|()| false),
        }
    }

    /// Builds the state again, from the first `held` changes and the new ones. It was pruned before those were known,
    /// and can now be pruned with regard to them.
    fn rebuild_with(
        &mut self,
        held: usize,
        new: Vec<Authored>,
        awaited: &BTreeSet<ChangeHash>,
    ) -> Result<(), NotApplied> {
        self.state = None;
        let all: Vec<Authored> = self.source.changes()[..held].iter().map(HeldChange::authored).chain(new).collect();
        let (source, state) = self.source.restarted_with(&all, awaited)?;
        *self = Self::with_state(source, state);
        Ok(())
    }

    /// Applies a change, or refuses it and leaves the value as it was.
    fn apply_untrusted(
        &mut self,
        chunk: &Bytes,
        refused: &BTreeSet<ChangeHash>,
    ) -> Result<Option<RefusedCandidate>, Quarantine> {
        let (change, steps) = match self.decode_if_new(chunk) {
            Ok(Some(decoded)) => decoded,
            Ok(None) => return Ok(None),
            Err(malformed) => return Ok(Some(malformed)),
        };
        let hash = change.header.hash;
        if change.header.deps.iter().any(|dep| refused.contains(dep)) {
            return Ok(Some((hash, Quarantine::Ancestor)));
        }

        let (source, state) = self.parts();
        let held = source.changes().len();
        let why = match catch_unwind(AssertUnwindSafe(|| source.apply(state, change, steps))) {
            Ok(Ok(())) => return Ok(None),
            Ok(Err(Invalid::Header)) => return Ok(Some((hash, Quarantine::Apply))),
            Ok(Err(Invalid::Operations(_))) => Quarantine::Apply,
            Err(_panic) => Quarantine::Panic,
        };

        // The state holds a part of the change.
        self.roll_back(held)?;
        Ok(Some((hash, why)))
    }

    /// Decodes a change, unless the state holds it. Bytes that are no change are refused under a zero hash.
    fn decode_if_new(&mut self, chunk: &Bytes) -> Result<Option<(Authored, TreeSteps)>, RefusedCandidate> {
        let malformed = |hash: Option<ChangeHash>| (hash.unwrap_or(ChangeHash([0; 32])), Quarantine::Apply);
        let change = Authored { chunk: chunk.clone(), header: chunk::reread(chunk).map_err(|_| malformed(None))? };
        let state = self.state();
        if state.history.contains(&change.header.hash) {
            return Ok(None);
        }
        Ok(Some((change, TreeSteps::decode(chunk, &mut state.trees.pool).map_err(malformed)?)))
    }

    /// Builds an unpruned state of only the first `held` changes.
    fn roll_back(&mut self, held: usize) -> Result<(), Quarantine> {
        self.state = None;
        let rebuild = || self.source.rebuilt_unpruned(&self.source.changes()[..held]);
        let (source, state) = catch_unwind(AssertUnwindSafe(rebuild)).map_err(|_panic| Quarantine::Panic)??;
        *self = Self::with_state(source, state);
        Ok(())
    }
}
