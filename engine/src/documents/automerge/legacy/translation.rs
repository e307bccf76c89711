//! Applies the operations of an earlier release to the merged tree.
//!
//! A full state has two trees: the *merged* tree holds what the authors meant, and the *plain* tree what Automerge, and
//! so an earlier release, reads.
//!
//! The plain tree can hold *copies*. For example, it shows a move as a delete and an inserted copy, while the merged
//! tree keeps the element, the copy's *origin*. If an earlier release then edits the copy, this module redirects the
//! edit to the origin. Without copies, both trees get the same operations.
//!
//! An operation's *predecessors*, `preds`, are the plain values that it replaces or increments. A *legacy* write is one
//! by an earlier release, as all writes here are.
//!
//! Overwriting a container also *covers* what the author had seen inside it, so that only concurrent writes in there
//! become conflicts.

use std::collections::{BTreeMap, BTreeSet};

use crate::documents::automerge::identity::Digest;
use crate::documents::automerge::op::{Atom, Id, Op, OpAction, OpKey, Target};
use crate::documents::automerge::state::{Copies, is_counter};
use crate::documents::automerge::tree::{Node, Tree, Writer};

/// Applies one change without a note to the merged tree.
pub(in crate::documents::automerge) struct Translation<'a> {
    pub(in crate::documents::automerge) merged: &'a mut Tree,
    /// The plain tree, which already holds the change.
    pub(in crate::documents::automerge) plain: &'a Tree,
    pub(in crate::documents::automerge) copies: &'a Copies,
    /// The map that the change's top-level fields go into.
    pub(in crate::documents::automerge) root: Id,
    /// Whether the change's author had seen an operation.
    pub(in crate::documents::automerge) seen: &'a dyn Fn(Id) -> bool,
}

impl Translation<'_> {
    pub(in crate::documents::automerge) fn apply(&mut self, ops: &[Op]) {
        let mut shown_by_list = BTreeMap::new();
        for op in ops {
            let overwritten = match &op.action {
                OpAction::Increment(by) => self.apply_increment(op, *by),
                OpAction::Set(atom) => {
                    let overwritten = self.overwritten(op);
                    self.set(op, atom);
                    overwritten
                }
                OpAction::Delete => self.apply_delete(op, &mut shown_by_list),
            };

            for id in overwritten {
                self.merged.overwrite(id, Writer { id: op.id, is_legacy: true });
                self.merged.cover(id, &self.seen);
            }
        }
    }

    /// Returns the merged values to overwrite: in Automerge, an increment replaces all predecessors but counters.
    fn apply_increment(&mut self, op: &Op, by: i64) -> BTreeSet<Id> {
        let (counters, others): (Vec<Id>, Vec<Id>) = op.preds.iter().partition(|pred| is_counter(self.plain, **pred));
        self.increment_origins(op.id, &counters, by);
        others.iter().flat_map(|pred| self.copies.origins(pred)).copied().collect()
    }

    /// Returns the merged values to overwrite. `shown_by_list` caches [`Self::shown_in`].
    fn apply_delete(&mut self, op: &Op, shown_by_list: &mut BTreeMap<Id, BTreeSet<Id>>) -> BTreeSet<Id> {
        let overwritten = self.overwritten(op);
        let OpKey::Element(element) = op.target.key else { return overwritten };
        let deletes_copy = op.preds.iter().any(|pred| self.copies.values.contains_key(pred));
        if !deletes_copy {
            return overwritten;
        }

        let list = op.target.container;
        let still_shown = shown_by_list.entry(list).or_insert_with(|| self.shown_in(list));
        if overwritten.is_disjoint(still_shown) {
            return overwritten;
        }

        // Concurrent moves leave several copies of an element, and the author has kept another one. So the element
        // stays, and only loses this position.
        if let Some(position) = self.merged.position_mut(element) {
            position.superseded_by.push(op.id);
        }
        BTreeSet::new()
    }

    /// Adds the value to the merged tree. Returns `None`, and adds nothing, if that tree lacks its target.
    fn set(&mut self, op: &Op, atom: &Atom) -> Option<()> {
        let target = self.merged_target(op)?;
        let is_legacy = true;
        self.merged.add(op.id, Node::new(target, atom.clone(), is_legacy))?;

        // Insertions with one identity read as one element. In Automerge, each is an element of its own.
        if let Some(position) = self.merged.position_mut(op.id) {
            position.identity = Digest::unique(op.id);
        }
        Some(())
    }

    /// Where a set writes in the merged tree.
    fn merged_target(&self, op: &Op) -> Option<Target> {
        let container = self.merged_container(op.target.container);
        let target = match op.target.key {
            OpKey::Field(_) => Target { container, key: op.target.key.clone() },
            OpKey::Element(_) => {
                let replaced = self.copies.origin(*op.preds.first()?);
                self.merged.node(replaced)?.target.clone()
            }
            // An insertion follows its left neighbour. If the merged tree has none, it goes to the front.
            OpKey::After(after) => {
                let after = after.map(|after| self.copies.position(after));
                match after.and_then(|after| self.merged.position(after)) {
                    Some(position) => Target { container: position.list, key: OpKey::After(after) },
                    None => Target { container, key: OpKey::After(None) },
                }
            }
        };
        Some(target)
    }

    /// Adds `by` to the origins of concurrent plain counters.
    ///
    /// Each legacy counter gets the amount, as in Automerge. Without any, only the origin with the greatest id does:
    /// other counters can read as one number with the increments of all, which would count the amount several times.
    fn increment_origins(&mut self, id: Id, counters: &[Id], by: i64) {
        let origins: BTreeSet<Id> = counters.iter().map(|counter| self.copies.origin(*counter)).collect();
        let is_legacy_counter =
            |id: &Id| self.merged.node(*id).is_some_and(|node| node.is_legacy) && is_counter(self.merged, *id);
        let mut targets: Vec<Id> = origins.iter().copied().filter(is_legacy_counter).collect();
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

        // A copied map lacks concurrent writes to its origins, so no predecessor names them. But an earlier release
        // reads them as part of the copy. If the operation replaces the whole field, it replaces them too.
        if let OpKey::Field(key) = &op.target.key
            && let Some(origin_maps) = self.copies.values.get(&op.target.container)
            && !self.leaves_other_value(op)
        {
            let in_origins = origin_maps.iter().flat_map(|map| self.merged.values(&Target::field(*map, key)));
            values.extend(in_origins.filter(|id| self.is_shown(self.merged, **id)));
        }
        values
    }

    /// Whether the author still sees another plain value at the operation's target.
    fn leaves_other_value(&self, op: &Op) -> bool {
        self.plain.values(&op.target).iter().any(|id| *id != op.id && self.is_shown(self.plain, *id))
    }

    /// The merged values that the author still sees in a plain list.
    fn shown_in(&self, list: Id) -> BTreeSet<Id> {
        let shown = self.plain.children(list).filter(|id| self.is_shown(self.plain, *id));
        shown.map(|id| self.copies.origin(id)).collect()
    }

    /// Whether the author has seen the value, and nothing that overwrites it.
    fn is_shown(&self, tree: &Tree, id: Id) -> bool {
        (self.seen)(id) && tree.node(id).is_some_and(|node| !node.overwritten_by.iter().any(|by| (self.seen)(by.id)))
    }

    fn merged_container(&self, plain: Id) -> Id {
        if plain == Id::ROOT { self.root } else { self.copies.origin(plain) }
    }
}
