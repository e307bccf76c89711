//! The *source* of a document: the snapshot and encoded changes that its state was built from.
//!
//! A state cannot undo a change. To drop an invalid change, or to take a snapshot at an earlier point (a *cut*), the
//! document builds a new state from its source. The *genesis* is the implicit first change.
//!
//! The state is either the flat form, or a *full state*, which can also merge concurrent changes. A *chunk* is one
//! change in Automerge's encoding.

use std::panic::{AssertUnwindSafe, catch_unwind};

use bytes::Bytes;

use super::history::History;
use super::op::{Op, OpAction};
use super::state::{FullState, Invalid, Rules};
use super::{chunk, snapshot};
use crate::documents::{ChangeHeader, Cut, Quarantine};
use crate::identity::ChangeHash;

/// A document's snapshot, if it has one, and the changes after it.
#[derive(Clone, Debug)]
pub(super) struct Source {
    genesis: ChangeHash,
    snapshot: Option<Box<(Cut, Bytes)>>,
    /// The changes after the snapshot, in causal order.
    changes: Vec<HeldChange>,
    /// The encoded size of the snapshot and the changes.
    bytes: usize,
}

/// A change that the document holds.
#[derive(Clone, Debug)]
pub(super) struct HeldChange {
    pub(super) chunk: Bytes,
    pub(super) header: ChangeHeader,
    /// Whether it was written for the merge rules of this release, or for those of an earlier one.
    pub(super) rules: Rules,
    /// Whether all its operations are increments. Only merges of changes with [`Rules::Legacy`] depend on it.
    pub(super) only_increments: bool,
}

/// A well-formed change.
pub(super) struct Decoded {
    pub(super) chunk: Bytes,
    pub(super) header: ChangeHeader,
    pub(super) ops: Vec<Op>,
}

impl Decoded {
    /// Decodes untrusted bytes. On failure, returns the hash if there is one.
    pub(super) fn from_chunk(chunk: &Bytes) -> Result<Self, Option<ChangeHash>> {
        let (change, header) = chunk::parse(chunk).map_err(|_| None)?;
        let Ok(Some(ops)) = catch_unwind(AssertUnwindSafe(|| Op::decode_all(&change.decode()))) else {
            return Err(Some(header.hash));
        };
        Ok(Self { chunk: chunk.clone(), header, ops })
    }
}

impl Source {
    pub(super) const fn new(genesis: ChangeHash) -> Self {
        Self { genesis, snapshot: None, changes: Vec::new(), bytes: 0 }
    }

    pub(super) fn from_snapshot(genesis: ChangeHash, cut: &Cut, encoded: &Bytes) -> Self {
        Self { snapshot: Some(Box::new((cut.clone(), encoded.clone()))), bytes: encoded.len(), ..Self::new(genesis) }
    }

    pub(super) const fn genesis(&self) -> ChangeHash {
        self.genesis
    }

    pub(super) fn changes(&self) -> &[HeldChange] {
        &self.changes
    }

    pub(super) fn snapshot(&self) -> Option<&(Cut, Bytes)> {
        self.snapshot.as_deref()
    }

    pub(super) const fn has_snapshot(&self) -> bool {
        self.snapshot.is_some()
    }

    /// Estimates the bytes that the source takes in memory.
    pub(super) fn weight(&self) -> usize {
        const OVERHEAD_BYTES: usize = 96;
        const CHANGE_BYTES: usize = size_of::<HeldChange>() + OVERHEAD_BYTES;
        self.bytes + self.changes.len() * CHANGE_BYTES
    }

    /// Records a change of a document in the flat form. Only a full state can take one with [`Rules::Legacy`].
    pub(super) fn push_flat(&mut self, chunk: Bytes, header: ChangeHeader, rules: Rules) {
        assert_ne!(rules, Rules::Legacy, "the flat form declines the edits of earlier releases");
        self.push(HeldChange { chunk, header, rules, only_increments: false });
    }

    /// Applies a change to the state that was built from this source. It is recorded unless its header is invalid.
    ///
    /// If only some operations are invalid, the state takes the others, so the source must record the change too. The
    /// caller either tolerates that error, as an earlier release did, or calls [`Source::pop`] and rebuilds the state.
    pub(super) fn apply(
        &mut self,
        state: &mut FullState,
        Decoded { chunk, header, ops }: Decoded,
    ) -> Result<(), Invalid> {
        let only_increments = ops.iter().all(|op| matches!(op.action, OpAction::Increment(_)));
        let outcome = state.apply(&header, ops);
        if let Ok(rules) | Err(Invalid::Operations(rules)) = outcome {
            self.push(HeldChange { chunk, header, rules, only_increments });
        }
        outcome.map(drop)
    }

    /// Forgets the last change. The state must be rebuilt.
    pub(super) fn pop(&mut self) {
        if let Some(change) = self.changes.pop() {
            self.bytes -= change.chunk.len();
        }
    }

    /// Builds the state of the selected changes, which must include their ancestors.
    pub(super) fn build_state(&self, is_selected: impl Fn(&ChangeHeader) -> bool) -> Result<FullState, Quarantine> {
        self.rebuilt(is_selected).map(|(_, state)| state)
    }

    /// Like [`Source::build_state`], with the source of that state.
    pub(super) fn rebuilt(&self, is_selected: impl Fn(&ChangeHeader) -> bool) -> Result<(Self, FullState), Quarantine> {
        let (mut source, mut state) = match self.snapshot.as_deref() {
            Some((cut, encoded)) => {
                let state = snapshot::decode(self.genesis, cut, encoded).ok_or(Quarantine::Apply)?;
                (Self::from_snapshot(self.genesis, cut, encoded), state)
            }
            None => (Self::new(self.genesis), FullState::new(History::new(self.genesis))),
        };

        for change in self.changes.iter().filter(|change| is_selected(&change.header)) {
            let decoded = Decoded::from_chunk(&change.chunk).map_err(|_| Quarantine::Apply)?;
            // A change with invalid operations is still here only because the document has tolerated them.
            if source.apply(&mut state, decoded) == Err(Invalid::Header) {
                return Err(Quarantine::Apply);
            }
        }
        Ok((source, state))
    }

    pub(super) fn push(&mut self, change: HeldChange) {
        self.bytes += change.chunk.len();
        if self.changes.is_empty() {
            // Many documents keep one change, and a `Vec` would reserve four.
            self.changes.reserve_exact(1);
        }
        self.changes.push(change);
    }
}
