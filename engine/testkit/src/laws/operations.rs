//! The log of operations from which the reference model of merging evaluates every read.
//!
//! A *write* is one request, and consists of operations. They form a tree: each acts on one `key` *within* a value that
//! an earlier operation set. Setting `a` to `{"x": 1}` is one operation for `a`, and one for `x` within it.
//!
//! The log also keeps what the specification leaves open but must stay fixed once it is decided, such as the order of
//! concurrently inserted elements.
//!
//! Concurrent values are *merged* if they read as one, as two objects in one field do.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use serde_json::Value;

/// A set of writes, one bit each.
pub(super) type Writes = u128;
/// An index into [`Operations`].
pub(super) type Id = usize;

#[derive(Clone, Debug, Default)]
pub(super) struct Operations {
    all: Vec<Arc<Operation>>,
    /// Pairs of positions that some replica has shown or written in this order.
    pub(super) order: BTreeSet<(Position, Position)>,
    /// An edit inside merged values belongs to just one of them, its *home*. The model chooses it only when that
    /// matters, as when one of the values is overwritten.
    pub(super) homes: BTreeMap<Id, Id>,
    /// The operations to ignore: a JSON Patch made them inside a value that it had set itself, or then removed or
    /// replaced.
    pub(super) void: BTreeSet<Id>,
}

#[derive(Clone, Debug)]
pub(super) struct Operation {
    /// The number of the write that it belongs to.
    pub(super) write: usize,
    /// The earlier writes that its author held.
    pub(super) seen: Writes,
    /// The operations that set the edited object, array or number. Several if the author saw them merged.
    pub(super) within: Vec<Id>,
    pub(super) key: Key,
    pub(super) action: Action,
    /// The operations whose values this one replaces or removes.
    pub(super) overwrites: Vec<Id>,
    /// Where an insertion or a move puts its element.
    pub(super) position: Option<Position>,
    /// Concurrent insertions with equal sources are one element.
    pub(super) source: Option<Source>,
    /// The insertions that are one element with this one, as far as the model had recorded them before it.
    pub(super) duplicates: Vec<Id>,
}

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Key {
    /// The document, or the number that an increment is within.
    Whole,
    Field(String),
    /// An element that the array had when it was set, by index. Equal arrays therefore have the same elements.
    Initial(usize),
    /// An element, by one of its insertions.
    Inserted(Id),
}

#[derive(Clone, Debug, PartialEq)]
pub(super) enum Action {
    /// The fields and elements of the value follow as operations of their own.
    Set(Value),
    /// Begins a counter in a missing field.
    Begin,
    Increment(i64),
    Remove,
    Move,
    /// Resolves a conflict without touching the winner.
    Dismiss,
    /// Marks the document as edited.
    Touch,
}

/// A point in an array. Positions never change their order; a move gives its element a new one.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Position {
    /// The position of the element that had this index when the array was set.
    Initial(usize),
    /// The position that this insertion or move has created.
    Of(Id),
    /// Whichever position won for an element, given its last operation and all writes to it.
    Winner(Id, Writes),
}

/// Where an inserted element comes from.
#[derive(Clone, Debug, PartialEq)]
pub(super) enum Source {
    /// A PUT or merge patch inserted this value after this element, or at the start.
    Difference(Value, Option<Key>),
    /// A JSON Patch moved the value here from the field or element with this path, which had been set to this value.
    Moved(Vec<Key>, Option<Value>),
}

impl Operations {
    pub(super) fn len(&self) -> usize {
        self.all.len()
    }

    pub(super) fn push(&mut self, operation: Operation) -> Id {
        self.all.push(Arc::new(operation));
        self.all.len() - 1
    }

    /// Changes the value that an operation of the latest write sets, and voids everything inside the former value.
    pub(super) fn amend(&mut self, id: Id, value: &Value) {
        let inside: Vec<Id> =
            (id + 1..self.len()).filter(|later| self.ancestors(*later).any(|set| set == id)).collect();
        self.void.extend(inside);
        Arc::make_mut(&mut self.all[id]).action = Action::Set(value.clone());
    }

    /// The happens-before relation.
    pub(super) fn saw(&self, later: Id, earlier: Id) -> bool {
        let write = self[earlier].write;
        let has_seen_write = (self[later].seen >> write) & 1 == 1;
        let follows_in_same_write = self[later].write == write && earlier < later;
        has_seen_write || follows_in_same_write
    }

    /// The value that an operation set.
    pub(super) fn value(&self, id: Id) -> Option<&Value> {
        if let Action::Set(value) = &self[id].action { Some(value) } else { None }
    }

    /// An operation and those that set the values around it, up to the document.
    pub(super) fn ancestors(&self, id: Id) -> impl Iterator<Item = Id> {
        std::iter::successors(Some(id), |id| self[*id].within.first().copied())
    }

    /// The keys from an operation up to the document.
    pub(super) fn path(&self, id: Id) -> impl Iterator<Item = &Key> {
        self.ancestors(id).map(|id| &self[id].key)
    }

    /// Records that `positions` keep this order from now on.
    pub(super) fn fix_order(&mut self, positions: &[Position]) {
        self.order.extend(positions.windows(2).map(|pair| (pair[0], pair[1])));
    }

    /// All positions that are known to follow `first`.
    pub(super) fn following(&self, first: Position) -> BTreeSet<Position> {
        let mut found = BTreeSet::new();
        let mut open = vec![first];
        while let Some(from) = open.pop() {
            // `Initial(0)` is the least position, so this finds all pairs that begin with `from`.
            let pairs = self.order.range((from, Position::Initial(0))..).take_while(|(left, _)| *left == from);
            open.extend(pairs.map(|(_, right)| *right).filter(|right| found.insert(*right)));
        }
        found
    }
}

impl std::ops::Index<Id> for Operations {
    type Output = Operation;

    fn index(&self, id: Id) -> &Operation {
        &self.all[id]
    }
}
