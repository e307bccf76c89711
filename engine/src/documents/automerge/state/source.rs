//! Holds the snapshot and the encoded changes of a document, and builds a state from them.
//!
//! A state cannot undo a change. To drop an invalid change, or to take a snapshot at an earlier point, the document
//! builds a new state from its [`Source`].
//!
//! # Long histories
//!
//! A state holds every overwritten value, so 1,000 rewrites would take 1,000 times the document's memory. While it
//! applies a long history, the source therefore prunes the state whenever that exceeds the `PruningThreshold`. It keeps
//! the [versions](super::frontiers) that the waiting changes build on. For a change that needs another, and to judge an
//! invalid one, the document builds its state again.
//!
//! The encoded changes grow with the history too. A snapshot replaces them, but none fits into concurrent branches. The
//! engine then asks for a [checkpoint](super::image), at which the source begins from then on.

use std::collections::BTreeSet;

use bytes::Bytes;

use super::document_state::{DocumentState, Invalid, Rules};
use super::held::HeldChange;
use super::image::{Origin, StateImage};
use crate::documents::automerge::format::{chunk, note};
use crate::documents::automerge::trees::{History, TreeStep, TreeSteps};
use crate::documents::gate::BYTES_PER_OP;
use crate::documents::{Authored, ChangeHeader, NotApplied, Quarantine};
use crate::identity::ChangeHash;
use crate::knob;
use crate::marks::upkeep;

/// A state is pruned once it has gained `ops` operations, plus `ops_per_value` for each value of the document. A text
/// counts as one more of each for every [`BYTES_PER_OP`].
#[derive(Clone, Copy, Debug)]
struct PruningThreshold {
    ops: u32,
    ops_per_value: u32,
    /// It has also grown by this factor since its last pruning. A checkpoint likewise replaces this many times the bytes
    /// of the previous one. Both thus cost no more than a share of applying the changes.
    growth: u32,
}

impl PruningThreshold {
    /// Pruning copies the state, which costs about as much as applying ten operations for each value.
    fn usual() -> Self {
        Self { ops: knob!("pruning_ops", 20_000), ops_per_value: 8, growth: 2 }
    }
}

/// A document's snapshot or checkpoint, if it has one, and the changes after it.
#[derive(Clone, Debug)]
pub(crate) struct Source {
    genesis: ChangeHash,
    /// The state at the snapshot or checkpoint.
    image: Option<StateImage>,
    has_checkpoint: bool,
    /// The changes between the snapshot and the checkpoint that a correction or a retry may still ask for.
    remembered: Vec<Authored>,
    /// The changes after the image, in the order of their application.
    changes: Vec<HeldChange>,
    /// The encoded size of the changes.
    bytes: usize,
    has_legacy_changes: bool,
    /// The versions that every pruning keeps, because a change has needed them that did not name them as its parents.
    pinned: BTreeSet<ChangeHash>,
    threshold: PruningThreshold,
    /// The size of the state after its last pruning, in operations.
    pruned_ops: usize,
}

impl Source {
    pub(crate) fn new(genesis: ChangeHash, image: Option<StateImage>) -> Self {
        Self {
            genesis,
            image,
            has_checkpoint: false,
            remembered: Vec::new(),
            changes: Vec::new(),
            bytes: 0,
            has_legacy_changes: false,
            threshold: PruningThreshold::usual(),
            pinned: BTreeSet::new(),
            pruned_ops: 0,
        }
    }

    pub(crate) const fn genesis(&self) -> ChangeHash {
        self.genesis
    }

    pub(crate) fn changes(&self) -> &[HeldChange] {
        &self.changes
    }

    /// The header and the bytes of each of the changes, and of those that the checkpoint remembers.
    pub(crate) fn known_changes(&self) -> impl Iterator<Item = (&ChangeHeader, &Bytes)> + Clone {
        let remembered = self.remembered.iter().map(|change| (&change.header, &change.chunk));
        remembered.chain(self.changes.iter().map(|change| (&change.header, &change.chunk)))
    }

    pub(crate) const fn image(&self) -> Option<&StateImage> {
        self.image.as_ref()
    }

    pub(super) const fn has_snapshot(&self) -> bool {
        self.image.is_some()
    }

    pub(super) const fn has_checkpoint(&self) -> bool {
        self.has_checkpoint
    }

    /// Whether the document has neither a snapshot nor a change.
    pub(crate) fn is_empty(&self) -> bool {
        self.changes.is_empty() && !self.has_snapshot()
    }

    pub(crate) const fn has_legacy_changes(&self) -> bool {
        self.has_legacy_changes
    }

    /// Estimates the bytes that the source takes in memory.
    pub(crate) fn weight(&self) -> usize {
        const OVERHEAD_BYTES: usize = 96;
        const CHANGE_BYTES: usize = size_of::<HeldChange>() + OVERHEAD_BYTES;
        let remembered_bytes: usize = self.remembered.iter().map(|change| change.chunk.len() + CHANGE_BYTES).sum();
        self.image_bytes() + remembered_bytes + self.bytes + self.changes.len() * CHANGE_BYTES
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

    /// Applies changes, and prunes the state on the way. That leaves it fit for later changes whose parents are
    /// `awaited`. After an error, the state must be rebuilt.
    ///
    /// If one of the changes is a repeat, the state may afterwards [lack](Source::lacking) a version.
    pub(super) fn extend(
        &mut self,
        state: &mut DocumentState,
        changes: &[Authored],
        awaited: &BTreeSet<ChangeHash>,
    ) -> Result<(), NotApplied> {
        for (index, change) in changes.iter().enumerate() {
            if state.history.contains(&change.header.hash) {
                continue;
            }
            let lacking = state.frontiers.lacking_for(&state.history, &change.header.deps);
            if !lacking.is_empty() {
                upkeep!("parent was pruned");
                return Err(NotApplied::Pruned(lacking));
            }

            if self.is_pruning_due(state) {
                let parents = changes[index..].iter().flat_map(|waiting| &waiting.header.deps);
                self.prune(state, parents.chain(awaited)).ok_or(NotApplied::Invalid)?;
            }
            let steps = TreeSteps::decode(&change.chunk, &mut state.trees.pool).map_err(|_| NotApplied::Invalid)?;
            self.apply(state, change.clone(), steps).map_err(|_| NotApplied::Invalid)?;
        }

        self.pinned.extend(state.repeats.changes());
        Ok(())
    }

    /// The pinned versions that the state has lost. Unless there are none, it must be rebuilt before it is read.
    pub(super) fn lacking(&self, state: &DocumentState) -> BTreeSet<ChangeHash> {
        self.pinned.iter().copied().filter(|change| state.frontiers.lacks(&state.history, change)).collect()
    }

    /// Makes every pruning keep these versions, also in the sources that are restarted from this one.
    pub(super) fn pin(&mut self, versions: &BTreeSet<ChangeHash>) {
        self.pinned.extend(versions);
    }

    /// Whether the changes have `bytes_min` or more, and outweigh the work of a checkpoint.
    pub(crate) fn is_checkpoint_due(&self, bytes_min: usize) -> bool {
        self.bytes >= bytes_min.max(self.threshold.growth as usize * self.image_bytes())
    }

    /// Replaces the changes with a checkpoint. Returns whether it has done so.
    ///
    /// The guesses for legacy changes need all of them, so those stay.
    pub(super) fn checkpoint(
        &mut self,
        state: &mut DocumentState,
        awaited: &BTreeSet<ChangeHash>,
    ) -> Result<bool, NotApplied> {
        if self.has_legacy_changes {
            return Ok(false);
        }
        self.prune(state, awaited.iter()).ok_or(NotApplied::Invalid)?;

        // A correction names the editor of an attempt, which is a frontier, or of a delete. A delete, its key record and
        // the change that names its editor have no operations besides a note.
        let is_remembered =
            |header: &ChangeHeader| header.ops <= note::OPS as u64 || state.frontiers.kept().contains(&header.hash);
        let known = self.known_changes().filter(|(header, _)| is_remembered(header));
        let chunks: Vec<Bytes> = known.map(|(_, chunk)| Bytes::copy_from_slice(chunk)).collect();

        let origin = self.image().map_or_else(|| Origin::new(self.genesis, None), StateImage::origin);
        self.image = None;
        self.changes = Vec::new();
        self.bytes = 0;
        self.image = Some(StateImage::new(state, &chunks, origin));
        self.has_checkpoint = true;
        self.remembered = with_headers(chunks).ok_or(NotApplied::Invalid)?;
        Ok(true)
    }

    /// The state at the image, with a source that has no changes after it.
    pub(crate) fn restarted(&self) -> Result<(Self, DocumentState), Quarantine> {
        let (state, remembered) = match &self.image {
            Some(image) => image.decode().ok_or(Quarantine::Apply)?,
            None => (DocumentState::new(History::new(self.genesis)), Vec::new()),
        };
        let source = Self {
            has_checkpoint: state.frontiers.is_pruned(),
            remembered: with_headers(remembered).ok_or(Quarantine::Apply)?,
            pinned: self.pinned.union(state.repeats.changes()).copied().collect(),
            threshold: self.threshold,
            ..Self::new(self.genesis, self.image.clone())
        };
        Ok((source, state))
    }

    /// Applies changes to the state at the image, and pins the versions that repeats turn out to need.
    pub(super) fn restarted_with(
        &self,
        changes: &[Authored],
        awaited: &BTreeSet<ChangeHash>,
    ) -> Result<(Self, DocumentState), NotApplied> {
        let mut pinned = BTreeSet::new();
        loop {
            let (mut source, mut state) = self.restarted().map_err(|_| NotApplied::Invalid)?;
            source.pin(&pinned);
            if !source.lacking(&state).is_empty() {
                return Err(NotApplied::Pruned(source.pinned));
            }

            // All changes are known now, so only a checkpoint can lack the parent of one.
            source.extend(&mut state, changes, awaited)?;
            if source.lacking(&state).is_empty() {
                return Ok((source, state));
            }

            // The next round finds the same repeats, and so is the last.
            upkeep!("repeated change was pruned");
            if source.pinned == pinned {
                return Err(NotApplied::Invalid);
            }
            pinned = source.pinned;
        }
    }

    /// Builds the state of the selected changes, which must include their ancestors, and returns it with its source.
    pub(crate) fn rebuilt(
        &self,
        is_selected: impl Fn(&ChangeHeader) -> bool,
    ) -> Result<(Self, DocumentState), Quarantine> {
        let (selected, later): (Vec<_>, Vec<_>) = self.changes.iter().partition(|change| is_selected(&change.header));
        let awaited = later.iter().flat_map(|change| &change.header.deps).copied().collect();
        let changes: Vec<Authored> = selected.iter().map(|change| change.authored()).collect();
        self.restarted_with(&changes, &awaited).or_else(|_| self.rebuilt_unpruned(selected))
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

    #[cfg(any(feature = "planted", feature = "self-checks"))]
    pub(crate) const fn prune_eagerly(&mut self) {
        self.threshold = PruningThreshold { ops: 0, ops_per_value: 0, growth: 0 };
    }

    #[cfg(feature = "self-checks")]
    pub(crate) const fn stop_pruning(&mut self) {
        self.threshold.ops = u32::MAX;
    }

    pub(super) fn is_pruning_due(&self, state: &DocumentState) -> bool {
        let PruningThreshold { ops, ops_per_value, growth } = self.threshold;
        let shown = state.size_max();

        // The values of each concurrent branch count as shown, but the document has only those of one.
        let values = (shown.nodes + shown.bytes / BYTES_PER_OP) / state.history.heads().len().max(1);
        let new_ops_max = ops as usize + ops_per_value as usize * values;
        ops_of(state) > (self.pruned_ops + new_ops_max).max(growth as usize * self.pruned_ops)
    }

    /// Drops the values that no change can name whose parents are `awaited`, or are applied later. After `None`, the
    /// state is unusable.
    fn prune<'a>(&mut self, state: &mut DocumentState, awaited: impl Iterator<Item = &'a ChangeHash>) -> Option<()> {
        self.pinned.extend(state.repeats.changes());
        state.prune(awaited.copied().chain(self.pinned.iter().copied()))?;
        upkeep!("pruned between branches", state.frontiers.kept().len() > 1);
        self.pruned_ops = ops_of(state);
        Some(())
    }

    fn image_bytes(&self) -> usize {
        self.image().map_or(0, |image| image.bytes().len())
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

/// The size of a state's trees, in the unit of the [`PruningThreshold`].
fn ops_of(state: &DocumentState) -> usize {
    state.trees.pool.next().index() + state.trees.pool.text_bytes() / BYTES_PER_OP
}

/// `None` if one of the chunks is no change.
pub(super) fn with_headers(chunks: impl IntoIterator<Item = Bytes>) -> Option<Vec<Authored>> {
    chunks.into_iter().map(|chunk| Some(Authored { header: chunk::reread(&chunk).ok()?, chunk })).collect()
}
