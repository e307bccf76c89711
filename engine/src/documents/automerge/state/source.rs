//! Holds the snapshot and the encoded changes of a document, and builds a state from them.
//!
//! A state cannot undo a change. To drop an invalid change, or to take a snapshot at an earlier point, the document
//! builds a new state from its [`Source`].
//!
//! # Long histories
//!
//! A state holds every overwritten value, so 1,000 rewrites would take 1,000 times the document's memory. While it
//! applies a long history, the source therefore prunes the state whenever that exceeds the `PruningThreshold`, exactly
//! as a snapshot would. As after a snapshot, a change that was not known at that time must have seen all that was
//! applied. For any other change, and to judge an invalid one, the document builds its state again.

use super::document_state::{DocumentState, Invalid, Rules};
use super::held::HeldChange;
use super::image::StateImage;
use super::snapshot;
use crate::documents::automerge::trees::{History, TreeStep, TreeSteps};
use crate::documents::{Authored, ChangeHeader, Quarantine};
use crate::identity::ChangeHash;

/// A state is pruned once it has `ops` operations, plus `ops_per_value` for each value that it shows.
#[derive(Clone, Copy, Debug)]
struct PruningThreshold {
    ops: u32,
    ops_per_value: u32,
}

impl PruningThreshold {
    /// Pruning copies the state, which costs about as much as applying ten operations for each value.
    const DEFAULT: Self = Self { ops: 20_000, ops_per_value: 8 };
}

/// A document's snapshot, if it has one, and the changes after it.
#[derive(Clone, Debug)]
pub(crate) struct Source {
    genesis: ChangeHash,
    /// The state at the snapshot.
    image: Option<StateImage>,
    /// The changes after the snapshot, in the order of their application.
    changes: Vec<HeldChange>,
    /// The encoded size of the changes.
    bytes: usize,
    has_legacy_changes: bool,
    threshold: PruningThreshold,
    /// How many changes the state held when it was last pruned, or zero.
    pruned_at: u32,
    /// After an attempt to prune, the next waits until the state has this many operations.
    next_pruning_ops: usize,
}

impl Source {
    pub(crate) const fn new(genesis: ChangeHash, image: Option<StateImage>) -> Self {
        Self {
            genesis,
            image,
            changes: Vec::new(),
            bytes: 0,
            has_legacy_changes: false,
            threshold: PruningThreshold::DEFAULT,
            pruned_at: 0,
            next_pruning_ops: 0,
        }
    }

    pub(crate) const fn genesis(&self) -> ChangeHash {
        self.genesis
    }

    pub(crate) fn changes(&self) -> &[HeldChange] {
        &self.changes
    }

    pub(crate) const fn image(&self) -> Option<&StateImage> {
        self.image.as_ref()
    }

    pub(super) const fn has_snapshot(&self) -> bool {
        self.image.is_some()
    }

    /// Whether the document has neither a snapshot nor a change.
    pub(crate) fn is_empty(&self) -> bool {
        self.changes.is_empty() && !self.has_snapshot()
    }

    pub(crate) const fn has_legacy_changes(&self) -> bool {
        self.has_legacy_changes
    }

    pub(super) const fn is_pruned(&self) -> bool {
        self.pruned_at > 0
    }

    /// Estimates the bytes that the source takes in memory.
    pub(crate) fn weight(&self) -> usize {
        const OVERHEAD_BYTES: usize = 96;
        const CHANGE_BYTES: usize = size_of::<HeldChange>() + OVERHEAD_BYTES;
        self.image().map_or(0, |image| image.bytes().len()) + self.bytes + self.changes.len() * CHANGE_BYTES
    }

    /// Records a creation or an empty change of a document that has no state yet.
    pub(super) fn push_unapplied(&mut self, Authored { chunk, header }: Authored) {
        self.push(HeldChange { chunk, header, rules: Rules::Either, only_increments: false });
    }

    /// Applies a change to the state that was built from this source. It is recorded unless its header is invalid.
    ///
    /// If only some operations are invalid, the state takes the others, so the source must record the change too. The
    /// caller either tolerates that error, as release 0.1.0 did, or rebuilds the state without the change.
    pub(crate) fn apply(
        &mut self,
        state: &mut DocumentState,
        Authored { chunk, header }: Authored,
        steps: TreeSteps,
    ) -> Result<(), Invalid> {
        let only_increments = steps.steps.iter().all(TreeStep::is_increment);
        let outcome = state.apply(&header, steps);
        if let Ok(rules) | Err(Invalid::Operations(rules)) = outcome {
            self.push(HeldChange { chunk, header, rules, only_increments });
        }
        outcome.map(drop)
    }

    /// Applies changes, and prunes the state on the way. That leaves it fit for the `later` changes too.
    ///
    /// Returns `None` if a change is invalid or needs what was pruned. The state must then be rebuilt.
    pub(crate) fn extend(
        &mut self,
        state: &mut DocumentState,
        mut changes: Vec<Authored>,
        later: &[&HeldChange],
    ) -> Option<()> {
        // Nothing that a waiting change has not seen can be pruned. So a late change goes back to where it was made.
        if changes.iter().map(|change| change.header.ops).sum::<u64>() > u64::from(self.threshold.ops) {
            changes.sort_by_key(|change| change.header.start_op);
        }

        let pruned_before = self.pruned_at;
        let mut changes = changes.into_iter();
        while let Some(change) = changes.next() {
            if state.history.contains(&change.header.hash) {
                continue;
            }
            if pruned_before > 0 && !state.history.follows_first(pruned_before, &change.header.deps) {
                return None;
            }

            if self.is_pruning_due(state) {
                let waiting = changes.as_slice().iter().chain([&change]).map(|change| &change.header);
                self.prune(state, &waiting.chain(later.iter().map(|change| &change.header)).collect::<Vec<_>>())?;
            }
            let steps = TreeSteps::decode(&change.chunk, &mut state.trees.pool).ok()?;
            self.apply(state, change, steps).ok()?;
        }

        // A retry may have revived an element that its first attempt held, and that was removed and pruned since.
        if state.attempts.needs_elements_of_first(self.pruned_at) {
            return None;
        }
        Some(())
    }

    /// The state at the snapshot, with a source that has no changes.
    pub(crate) fn restarted(&self) -> Result<(Self, DocumentState), Quarantine> {
        let state = match &self.image {
            Some(image) => image.decode().ok_or(Quarantine::Apply)?,
            None => DocumentState::new(History::new(self.genesis)),
        };
        Ok((Self { threshold: self.threshold, ..Self::new(self.genesis, self.image.clone()) }, state))
    }

    /// Builds the state of the selected changes, which must include their ancestors, and returns it with its source.
    pub(crate) fn rebuilt(
        &self,
        is_selected: impl Fn(&ChangeHeader) -> bool,
    ) -> Result<(Self, DocumentState), Quarantine> {
        let (selected, later): (Vec<_>, Vec<_>) = self.changes.iter().partition(|change| is_selected(&change.header));
        let (mut source, mut state) = self.restarted()?;
        match source.extend(&mut state, selected.iter().map(|change| change.authored()).collect(), &later) {
            Some(()) => Ok((source, state)),
            None => self.rebuilt_unpruned(selected),
        }
    }

    /// Like [`Source::rebuilt`] for these of its changes, but the state keeps every value.
    pub(super) fn rebuilt_unpruned<'a>(
        &self,
        changes: impl IntoIterator<Item = &'a HeldChange>,
    ) -> Result<(Self, DocumentState), Quarantine> {
        let (mut source, mut state) = self.restarted()?;
        for change in changes {
            let steps = TreeSteps::decode(&change.chunk, &mut state.trees.pool).map_err(|_| Quarantine::Apply)?;
            // A change with invalid operations is still here only because the document has tolerated them.
            if source.apply(&mut state, change.authored(), steps) == Err(Invalid::Header) {
                return Err(Quarantine::Apply);
            }
        }
        Ok((source, state))
    }

    #[cfg(feature = "planted")]
    pub(crate) const fn prune_eagerly(&mut self) {
        self.threshold = PruningThreshold { ops: 0, ops_per_value: 0 };
    }

    #[cfg(feature = "self-checks")]
    pub(crate) const fn stop_pruning(&mut self) {
        self.threshold.ops = u32::MAX;
    }

    pub(super) fn is_pruning_due(&self, state: &DocumentState) -> bool {
        let PruningThreshold { ops, ops_per_value } = self.threshold;
        let ops_max = ops as usize + ops_per_value as usize * state.size_max().nodes;

        // The searches for what a retry or a second replay has revived look at overwritten values.
        let needs_history = state.replays.is_unchecked() || state.attempts.has_unchecked();
        state.trees.pool.next().index() > ops_max.max(self.next_pruning_ops) && !needs_history
    }

    /// Drops the values that none of the `waiting` changes can name, unless too few would go. After `None`, the state
    /// is unusable.
    fn prune(&mut self, state: &mut DocumentState, waiting: &[&ChangeHeader]) -> Option<()> {
        /// At most this share of the operations may be unknown to a waiting change.
        const UNSETTLED_SHARE: u64 = 4;

        let ops = u64::from(state.trees.pool.next().0);
        let unsettled_ops = snapshot::unsettled_ops(&state.history, &self.changes, waiting);
        if unsettled_ops.is_some_and(|unsettled| unsettled <= ops / UNSETTLED_SHARE) {
            snapshot::prune(state, waiting)?;
            self.pruned_at = state.history.applied();
        }
        self.next_pruning_ops = 2 * state.trees.pool.next().index();
        Some(())
    }

    fn push(&mut self, change: HeldChange) {
        self.bytes += change.chunk.len();
        self.has_legacy_changes |= change.rules == Rules::Legacy;
        if self.changes.is_empty() {
            // Many documents keep one change, and a `Vec` would reserve four.
            self.changes.reserve_exact(1);
        }
        self.changes.push(change);
    }
}
