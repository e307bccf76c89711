//! Applies the operations of an earlier release to the merged tree.
//!
//! Their author read the plain tree, so they may name copies. Those operations go to the values that the copies stand
//! for. Without copies, the merged tree gets the same operations as the plain one.

use std::collections::{BTreeMap, BTreeSet};

use crate::documents::automerge::identity::Digest;
use crate::documents::automerge::op::{Action, Atom, Id, Op, Place, Target};
use crate::documents::automerge::state::{Copies, is_counter};
use crate::documents::automerge::tree::{Node, Tree, Writer};

pub(in crate::documents::automerge) struct Translation<'a> {
    pub(in crate::documents::automerge) merged: &'a mut Tree,
    /// Already holds the change.
    pub(in crate::documents::automerge) plain: &'a Tree,
    pub(in crate::documents::automerge) copies: &'a Copies,
    /// The map that the change's top-level fields go into.
    pub(in crate::documents::automerge) root: Id,
    pub(in crate::documents::automerge) seen: &'a dyn Fn(Id) -> bool,
}

impl Translation<'_> {
    pub(in crate::documents::automerge) fn apply(&mut self, ops: &[Op]) {
        let mut remaining: BTreeMap<Id, BTreeSet<Id>> = BTreeMap::new();
        for op in ops {
            let mut overwritten: BTreeSet<Id> = BTreeSet::new();
            match &op.action {
                Action::Increment(by) => {
                    let (counters, others): (Vec<Id>, Vec<Id>) =
                        op.preds.iter().partition(|pred| is_counter(self.plain, **pred));
                    self.increment(op.id, &counters, *by);
                    overwritten.extend(others.iter().flat_map(|pred| self.copies.origins(pred)));
                }
                Action::Set(atom) => {
                    overwritten = self.overwritten(op);
                    self.set(op, atom);
                }
                Action::Delete => {
                    overwritten = self.overwritten(op);
                    if let Place::Element(element) = op.target.place
                        && op.preds.iter().any(|pred| self.copies.values.contains_key(pred))
                    {
                        // Concurrent moves leave several copies of an element. Deleting one only chooses a position.
                        let list = op.target.container;
                        let remaining = remaining.entry(list).or_insert_with(|| self.shown_in(list));
                        if !overwritten.is_disjoint(remaining) {
                            overwritten.clear();
                            self.merged.position_mut(element).into_iter().for_each(|at| at.superseded_by.push(op.id));
                        }
                    }
                }
            }
            for id in overwritten {
                self.merged.overwrite(id, Writer { id: op.id, is_legacy: true });
                self.merged.cover(id, &self.seen);
            }
        }
    }

    fn set(&mut self, op: &Op, atom: &Atom) -> Option<()> {
        let container = self.container(op.target.container);
        let target = match op.target.place {
            Place::Field(_) => Target { container, place: op.target.place.clone() },
            Place::Element(_) => self.merged.node(self.copies.origin(*op.preds.first()?))?.target.clone(),
            Place::After(after) => {
                let after = after.map(|after| self.copies.position(after));
                match after.and_then(|after| self.merged.position(after)) {
                    Some(position) => Target { container: position.list, place: Place::After(after) },
                    None => Target { container, place: Place::After(None) },
                }
            }
        };
        self.merged.add(op.id, Node::new(target, atom.clone(), true))?;
        self.merged.position_mut(op.id).map(|position| position.identity = Digest::unique(op.id))
    }

    /// Automerge adds to each of several concurrent counters. Counters that unite must get the amount only once.
    fn increment(&mut self, id: Id, counters: &[Id], by: i64) {
        let origins: BTreeSet<Id> = counters.iter().map(|counter| self.copies.origin(*counter)).collect();
        let stands_alone =
            |id: &Id| self.merged.node(*id).is_some_and(|node| node.is_legacy) && is_counter(self.merged, *id);
        let mut targets: Vec<Id> = origins.iter().copied().filter(stands_alone).collect();
        if targets.is_empty() {
            targets.extend(origins.last());
        }
        for target in targets {
            self.merged.increment(target, by, Some(Writer { id, is_legacy: true }));
        }
    }

    /// The merged values that a set or delete overwrites.
    fn overwritten(&self, op: &Op) -> BTreeSet<Id> {
        let mut values: BTreeSet<Id> = op.preds.iter().flat_map(|pred| self.copies.origins(pred)).copied().collect();
        // A copied map lacks concurrent writes to the original. The author saw those too, by the rules of its release.
        if let (Place::Field(key), Some(maps)) = (&op.target.place, self.copies.values.get(&op.target.container))
            && !self.plain.values(&op.target).iter().any(|id| *id != op.id && self.is_shown(self.plain, *id))
        {
            let held = maps.iter().flat_map(|map| self.merged.values(&Target::field(*map, key)));
            values.extend(held.filter(|id| self.is_shown(self.merged, **id)));
        }
        values
    }

    /// The merged values that the author still sees in a plain list.
    fn shown_in(&self, list: Id) -> BTreeSet<Id> {
        let shown = self.plain.children(list).filter(|id| self.is_shown(self.plain, *id));
        shown.map(|id| self.copies.origin(id)).collect()
    }

    /// Whether a value is live for the author.
    fn is_shown(&self, tree: &Tree, id: Id) -> bool {
        (self.seen)(id) && tree.node(id).is_some_and(|node| !node.overwritten_by.iter().any(|by| (self.seen)(by.id)))
    }

    fn container(&self, plain: Id) -> Id {
        if plain == Id::ROOT { self.root } else { self.copies.origin(plain) }
    }
}
