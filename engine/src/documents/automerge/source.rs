//! The bytes that a document's state was built from. The state at any earlier cut can be rebuilt from them.

use std::panic::{AssertUnwindSafe, catch_unwind};

use bytes::Bytes;

use super::history::History;
use super::op::{Action, Op};
use super::state::{Invalid, Rules, State};
use super::{chunk, snapshot};
use crate::documents::{ChangeHeader, Cut, Quarantine};
use crate::identity::ChangeHash;

#[derive(Clone, Debug)]
pub(super) struct Source {
    genesis: ChangeHash,
    snapshot: Option<Box<(Cut, Bytes)>>,
    /// The changes after the snapshot, in causal order.
    changes: Vec<Applied>,
    bytes: usize,
}

#[derive(Clone, Debug)]
pub(super) struct Applied {
    pub(super) chunk: Bytes,
    pub(super) header: ChangeHeader,
    pub(super) rules: Rules,
    pub(super) only_increments: bool,
}

/// A well-formed change.
pub(super) struct Decoded {
    pub(super) chunk: Bytes,
    pub(super) header: ChangeHeader,
    pub(super) ops: Vec<Op>,
}

impl Decoded {
    /// The bytes are untrusted. On failure, returns the hash if there is one.
    pub(super) fn of(chunk: &Bytes) -> Result<Self, Option<ChangeHash>> {
        let (change, header) = chunk::parse(chunk).map_err(|_| None)?;
        let ops = catch_unwind(AssertUnwindSafe(|| Op::decode_all(&change.decode()))).ok().flatten();
        Ok(Self { chunk: chunk.clone(), ops: ops.ok_or(Some(header.hash))?, header })
    }
}

impl Source {
    pub(super) const fn new(genesis: ChangeHash) -> Self {
        Self { genesis, snapshot: None, changes: Vec::new(), bytes: 0 }
    }

    pub(super) fn after(genesis: ChangeHash, cut: &Cut, kept: &Bytes) -> Self {
        Self { snapshot: Some(Box::new((cut.clone(), kept.clone()))), bytes: kept.len(), ..Self::new(genesis) }
    }

    pub(super) const fn genesis(&self) -> ChangeHash {
        self.genesis
    }

    pub(super) fn changes(&self) -> &[Applied] {
        &self.changes
    }

    pub(super) fn snapshot(&self) -> Option<&(Cut, Bytes)> {
        self.snapshot.as_deref()
    }

    pub(super) const fn has_snapshot(&self) -> bool {
        self.snapshot.is_some()
    }

    pub(super) fn weight(&self) -> usize {
        const CHANGE_BYTES: usize = size_of::<Applied>() + 96;
        self.bytes + self.changes.len() * CHANGE_BYTES
    }

    /// Records a change that is in no state. It must not be [`Rules::Legacy`].
    pub(super) fn push_unapplied(&mut self, chunk: Bytes, header: ChangeHeader, rules: Rules) {
        self.push(Applied { chunk, header, rules, only_increments: false });
    }

    /// Applies a change to the state that was built from this source. It is recorded unless its header is invalid.
    pub(super) fn apply(&mut self, state: &mut State, Decoded { chunk, header, ops }: Decoded) -> Result<(), Invalid> {
        let only_increments = ops.iter().all(|op| matches!(op.action, Action::Increment(_)));
        let outcome = state.apply(&header, ops);
        if let Ok(rules) | Err(Invalid::Operations(rules)) = outcome {
            self.push(Applied { chunk, header, rules, only_increments });
        }
        outcome.map(drop)
    }

    /// Forgets the last change. The state must be rebuilt.
    pub(super) fn pop(&mut self) {
        self.bytes -= self.changes.pop().map_or(0, |change| change.chunk.len());
    }

    /// Builds the state of the selected changes, which must include their ancestors.
    pub(super) fn replay(&self, is_selected: impl Fn(&ChangeHeader) -> bool) -> Result<State, Quarantine> {
        self.rebuilt(is_selected).map(|(_, state)| state)
    }

    /// Like [`Source::replay`], with the source of that state.
    pub(super) fn rebuilt(&self, is_selected: impl Fn(&ChangeHeader) -> bool) -> Result<(Self, State), Quarantine> {
        let (mut source, mut state) = match self.snapshot.as_deref() {
            Some((cut, kept)) => {
                let state = snapshot::decode(self.genesis, cut, kept).ok_or(Quarantine::Apply)?;
                (Self::after(self.genesis, cut, kept), state)
            }
            None => (Self::new(self.genesis), State::new(History::new(self.genesis))),
        };
        for change in self.changes.iter().filter(|change| is_selected(&change.header)) {
            let decoded = Decoded::of(&change.chunk).map_err(|_| Quarantine::Apply)?;
            if source.apply(&mut state, decoded) == Err(Invalid::Header) {
                return Err(Quarantine::Apply);
            }
        }
        Ok((source, state))
    }

    pub(super) fn push(&mut self, change: Applied) {
        self.bytes += change.chunk.len();
        if self.changes.is_empty() {
            // Many documents keep one change, and a `Vec` would reserve four.
            self.changes.reserve_exact(1);
        }
        self.changes.push(change);
    }
}
