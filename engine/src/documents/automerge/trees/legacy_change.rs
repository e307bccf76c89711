//! Applies a change without a note to the merged tree. That is a legacy change, or else one that any release may write
//! without a note, such as a first creation.
//!
//! Such a change names the values of the plain tree, which can be [copies](super::copies). For example, the plain tree
//! shows a moved element as a copy, while the merged tree keeps the element itself. If release 0.1.0 then edits the
//! copy, this module redirects the edit to that element. Without copies, both trees get the same operations.

use std::collections::{BTreeMap, BTreeSet};

use super::copies::Copies;
use super::pool::Serial;
use super::steps::{StepAction, TreeStep, TreeSteps};
use super::tree::{Datum, Flag, FlagSet, Overwrite, SeenOps, SlotKey, Tree, TreeAddress, TreeRef, Writer};

/// Applies one change without a note to the merged tree.
pub(crate) struct LegacyChange<'a> {
    pub(crate) merged: &'a mut Tree,
    /// The plain tree, which already holds the change.
    pub(crate) plain: TreeRef<'a>,
    pub(crate) copies: &'a Copies,
    pub(crate) change: &'a TreeSteps,
    /// The map that the change's top-level fields go into.
    pub(crate) root: Serial,
    pub(crate) seen: SeenOps<'a>,
}

impl LegacyChange<'_> {
    pub(crate) fn apply(&mut self) {
        let mut shown_by_list = BTreeMap::new();
        for step in &self.change.steps {
            let mut overwritten = match step.action {
                StepAction::Increment(by) => self.apply_increment(step, by),
                StepAction::Set(datum) => {
                    let overwritten = self.overwritten(step);
                    self.set(step, datum);
                    overwritten
                }
                StepAction::Delete => self.apply_delete(step, &mut shown_by_list),
            };

            overwritten.sort_unstable();
            overwritten.dedup();
            for value in overwritten {
                self.merged.remove(self.plain.pool, value, Overwrite { by: step.serial, is_legacy: true }, self.seen);
            }
        }
    }

    /// Returns the merged values to overwrite: in Automerge, an increment replaces all predecessors but counters.
    fn apply_increment(&mut self, step: &TreeStep, by: i64) -> Vec<Serial> {
        let preds = self.change.preds_of(step).iter();
        let (counters, others): (Vec<Serial>, Vec<Serial>) = preds.partition(|pred| self.plain.is_counter(**pred));
        self.increment_origins(step.serial, &counters, by);
        self.origins(&others)
    }

    /// Returns the merged values to overwrite. `shown_by_list` caches [`Self::shown_in`].
    fn apply_delete(&mut self, step: &TreeStep, shown_by_list: &mut BTreeMap<Serial, BTreeSet<Serial>>) -> Vec<Serial> {
        let overwritten = self.overwritten(step);
        let SlotKey::Element(element) = step.at.key else { return overwritten };
        let deletes_copy = self.change.preds_of(step).iter().any(|pred| self.copies.get(*pred).is_some());
        if !deletes_copy {
            return overwritten;
        }

        let list = step.at.container;
        let still_shown = shown_by_list.entry(list).or_insert_with(|| self.shown_in(list));
        if !overwritten.iter().any(|value| still_shown.contains(value)) {
            return overwritten;
        }

        // Concurrent moves leave several copies of an element, and the author has kept another one. So the element
        // stays, and only loses this position.
        if let Some(position) = self.merged.position_of(element) {
            self.merged.supersede(position, self.plain.id(step.serial));
        }
        Vec::new()
    }

    /// Adds the value to the merged tree. Returns `None`, and adds nothing, if that tree lacks its target.
    fn set(&mut self, step: &TreeStep, datum: Datum) -> Option<()> {
        let at = self.merged_address(step)?;
        let flags = FlagSet::NONE
            .with(Flag::Legacy, true)
            .with(Flag::WithContainer, self.change.serials.contains(at.container));
        self.merged.add(self.plain.pool, step.serial, at, datum, flags)?;

        // Insertions with one identity read as one element. In Automerge, each is an element of its own.
        if let SlotKey::After(_) = at.key {
            self.merged.leave_untagged(self.plain.pool, step.serial);
        }
        Some(())
    }

    /// Where a set writes in the merged tree.
    fn merged_address(&self, step: &TreeStep) -> Option<TreeAddress> {
        let container =
            if step.at.container == Serial::ROOT { self.root } else { self.copies.origin(step.at.container) };
        match step.at.key {
            SlotKey::Field(_) => Some(TreeAddress { container, ..step.at }),
            SlotKey::Element(_) => {
                let replaced = self.copies.origin(*self.change.preds_of(step).first()?);
                self.merged.is_value(replaced).then(|| self.merged.address(replaced))
            }
            // An insertion follows its left neighbour. If the merged tree has none, it goes to the front.
            SlotKey::After(after) => {
                let after =
                    after.and_then(|after| self.merged.position_of(self.copies.position(after).unwrap_or(after)));
                let container = after.map_or(container, |after| self.merged.container(after));
                Some(TreeAddress { container, key: SlotKey::After(after) })
            }
        }
    }

    /// Adds `by` to the origins of concurrent plain counters.
    ///
    /// Each legacy counter gets the amount, as in Automerge. Without any, only the origin with the greatest id does:
    /// other counters can read as one number with the increments of all, which would count the amount several times.
    fn increment_origins(&mut self, operation: Serial, counters: &[Serial], by: i64) {
        let origins: BTreeSet<Serial> = counters.iter().map(|counter| self.copies.origin(*counter)).collect();
        let is_legacy_counter = |value: &Serial| {
            matches!(self.merged.datum(*value), Datum::Counter(_)) && self.merged.has(*value, Flag::Legacy)
        };
        let mut targets: Vec<Serial> = origins.iter().copied().filter(is_legacy_counter).collect();
        if targets.is_empty() {
            targets.extend(origins.into_iter().max_by_key(|origin| self.plain.id(*origin)));
        }

        for target in targets {
            self.merged.increment(target, by, Some(Writer { id: self.plain.id(operation), is_legacy: true }));
        }
    }

    /// The merged values that a set or delete overwrites.
    fn overwritten(&self, step: &TreeStep) -> Vec<Serial> {
        let mut values = self.origins(self.change.preds_of(step));

        // A copied map lacks concurrent writes to its origins, so no predecessor names them. But release 0.1.0 reads
        // them as part of the copy. If the operation replaces the whole field, it replaces them too.
        if let SlotKey::Field(name) = step.at.key
            && let Some(origin_maps) = self.copies.get(step.at.container)
        {
            let name = self.plain.pool.text(name);
            let in_copy = self.shown_in_field(self.plain, &[step.at.container], name);
            if in_copy.iter().all(|value| *value == step.serial) {
                values.extend(self.shown_in_field(self.merged.with(self.plain.pool), origin_maps, name));
            }
        }
        values
    }

    fn origins(&self, values: &[Serial]) -> Vec<Serial> {
        values.iter().flat_map(|value| self.copies.origins(value)).copied().collect()
    }

    /// The values that the author still sees in a field of these maps.
    fn shown_in_field(&self, tree: TreeRef<'_>, maps: &[Serial], name: &str) -> Vec<Serial> {
        let values = tree.fields(maps, name).into_iter().flat_map(|slot| tree.values(slot));
        values.filter(|value| self.is_shown(tree, *value)).collect()
    }

    /// The merged values that the author still sees in a plain list.
    fn shown_in(&self, list: Serial) -> BTreeSet<Serial> {
        let shown = self.plain.children(list).filter(|value| self.is_shown(self.plain, *value));
        shown.map(|value| self.copies.origin(value)).collect()
    }

    /// Whether the author has seen the value, and nothing that overwrites it.
    fn is_shown(&self, tree: TreeRef<'_>, value: Serial) -> bool {
        self.seen.has(value, tree.pool) && !tree.removers(value).any(|by| self.seen.has_id(by))
    }
}
