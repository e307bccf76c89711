//! Holds the two [trees](super) of a document, and applies the operations of a change to both.
//!
//! The plain tree takes each operation as Automerge does, and so finds the invalid ones. The merged tree takes it in
//! the same way, unless the change's note gives it a role. For example, a move is a delete and an inserted copy in the
//! plain tree, but only a marker in the merged tree.

use serde::{Deserialize, Serialize};

use super::copies::Copies;
use super::legacy_change::LegacyChange;
use super::pool::{IndexRange, Pool, Serial};
use super::steps::{StepAction, TreeStep, TreeSteps};
use super::tree::{Datum, Flag, FlagSet, Overwrite, SeenOps, SlotKey, Tag, Tree, TreeAddress, TreeRef, Writer};
use crate::documents::automerge::format::{Digest, Id, Increment, Literal, Note, OpKey, OpRole, Target};

#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(crate) struct TreePair {
    pub(crate) pool: Pool,
    pub(crate) merged: Tree,
    pub(crate) plain: Tree,
    pub(crate) copies: Copies,
}

/// What [`TreePair::apply_merged`] has found.
pub(crate) struct MergeOutcome {
    /// False if the trees hold only a part of the change, as when its note does not fit it.
    pub(crate) is_valid: bool,
    /// The last increment of a change with a note. Creating a counter is one too.
    pub(crate) increment: Option<Increment>,
}

/// The roles of one operation, each with that operation's index.
type Roles<'a> = &'a [(u32, OpRole)];

impl TreePair {
    pub(crate) const fn merged(&self) -> TreeRef<'_> {
        self.merged.with(&self.pool)
    }

    pub(crate) const fn plain(&self) -> TreeRef<'_> {
        self.plain.with(&self.pool)
    }

    /// Makes room for the new ids of the pool in the merged tree, and returns this top-level map of it.
    pub(crate) fn prepare(&mut self, root: Id) -> Serial {
        let root = self.pool.serial(root).unwrap_or_else(|| {
            let serial = self.pool.next();
            self.pool.add_ids(root, 1);
            serial
        });

        self.merged.grow(&self.pool);
        self.merged.add_root(root);
        root
    }

    /// Applies a document's first change to the merged tree alone, if it only adds values. That tree then checks all
    /// that the plain one would, and [`Tree::to_plain`] gives the plain one. `None` leaves the trees empty.
    pub(crate) fn apply_creation(
        &mut self,
        change: &TreeSteps,
        note: Option<&Note>,
        root: Serial,
    ) -> Option<MergeOutcome> {
        if !change.preds.is_empty() || note.is_some_and(|note| !note.roles.is_empty() || !note.overwrites.is_empty()) {
            return None;
        }

        let outcome = self.apply_merged(change, note, root, SeenOps::All, &|_, _| false);
        if self.merged.size_max(&[root]).nodes == change.steps.len() {
            return Some(outcome);
        }
        self.merged = Tree::default();
        self.prepare(self.pool.id(root));
        None
    }

    /// Applies operations to the plain tree, and drops the invalid ones from `change`. Returns whether all were valid.
    pub(crate) fn apply_plain(&mut self, change: &mut TreeSteps, seen: SeenOps<'_>) -> bool {
        self.plain.grow(&self.pool);
        self.plain.add_root(Serial::ROOT);

        let TreeSteps { steps, preds, serials } = change;
        let submitted = steps.len();
        steps.retain(|step| self.apply_plain_step(step, &preds[step.preds.range()], *serials, seen).is_some());
        steps.len() == submitted
    }

    /// Applies the operations that the plain tree has taken to the merged tree: by their note, or else as an edit of
    /// release 0.1.0. Top-level fields go into `root`.
    ///
    /// `lacks_receipt` selects the earlier insertions, by id and identity, whose changes have no receipt.
    pub(crate) fn apply_merged(
        &mut self,
        change: &TreeSteps,
        note: Option<&Note>,
        root: Serial,
        seen: SeenOps<'_>,
        lacks_receipt: &dyn Fn(Id, Digest) -> bool,
    ) -> MergeOutcome {
        let Self { pool, merged, plain, copies } = self;
        let Some(note) = note else {
            LegacyChange { merged, plain: plain.with(pool), copies, change, root, seen }.apply();
            return MergeOutcome { is_valid: true, increment: None };
        };

        let mut merging = Merging { tree: merged, pool, copies, own: change.serials, root, seen, increment: None };
        let is_valid = merging.apply(change, note, lacks_receipt).is_some();
        MergeOutcome { is_valid, increment: merging.increment }
    }

    /// Whether the merged tree holds what the note of a change names, as its author saw it.
    pub(crate) fn can_follow(&self, change: &TreeSteps, note: &Note, seen: SeenOps<'_>) -> bool {
        let tree = self.merged();
        let exists = |serial: Serial| {
            change.serials.contains(serial) || tree.is_value(serial) || tree.position_of(serial).is_some()
        };
        let is_live = |id: &Id| tree.find(*id).is_none_or(|value| !tree.removers(value).any(|by| seen.has_id(by)));
        let writes_to_live = |role: &OpRole| match role {
            OpRole::Put(target) => is_live(&target.container),
            OpRole::Copy(values) => values.iter().all(is_live),
            OpRole::Increment { counter, .. } => is_live(counter),
            OpRole::Move { .. } | OpRole::Shows(_) | OpRole::Follows(_) | OpRole::Identity(_) | OpRole::Loses => true,
        };
        note.references().all(|id| self.pool.serial(id).is_some_and(exists))
            && note.roles.iter().all(|(_, role)| writes_to_live(role))
    }

    /// Approximate heap bytes.
    pub(crate) fn weight(&self) -> usize {
        self.pool.weight() + self.merged.weight() + self.plain.weight() + self.copies.weight()
    }

    /// Applies an operation as Automerge does. `own` are the serials of its change. `None` leaves the tree unchanged.
    #[inline(always)]
    fn apply_plain_step(
        &mut self,
        step: &TreeStep,
        preds: &[Serial],
        own: IndexRange,
        seen: SeenOps<'_>,
    ) -> Option<()> {
        let Self { pool, plain, .. } = self;
        let is_seen = |serial: Serial| own.contains(serial) || serial == Serial::ROOT || seen.has(serial, pool);
        let is_position_seen = match step.at.key {
            SlotKey::Element(position) | SlotKey::After(Some(position)) => is_seen(position),
            SlotKey::Field(_) | SlotKey::After(None) => true,
        };
        let are_preds_valid = preds.iter().all(|pred| plain.with(pool).is_at(*pred, step.at) && is_seen(*pred));
        if !is_seen(step.at.container) || !is_position_seen || !are_preds_valid {
            return None;
        }

        if let StepAction::Set(datum) = step.action {
            plain.add(
                pool,
                step.serial,
                step.at,
                datum,
                FlagSet::NONE.with(Flag::WithContainer, own.contains(step.at.container)),
            )?;
        } else if preds.is_empty() {
            return None;
        }

        for pred in preds {
            if let StepAction::Increment(by) = step.action
                && plain.is_counter(*pred)
            {
                plain.increment(*pred, by, None);
            } else {
                plain.overwrite(pool, *pred, Overwrite { by: step.serial, is_legacy: true });
            }
        }
        Some(())
    }
}

/// Applies a change with a note to the merged tree. A method returns `None` if the note does not fit the change or the
/// tree.
struct Merging<'a> {
    tree: &'a mut Tree,
    pool: &'a mut Pool,
    copies: &'a mut Copies,
    /// The serials of the change.
    own: IndexRange,
    /// The map that the change's top-level fields go into.
    root: Serial,
    seen: SeenOps<'a>,
    increment: Option<Increment>,
}

impl Merging<'_> {
    fn apply(&mut self, change: &TreeSteps, note: &Note, lacks_receipt: &dyn Fn(Id, Digest) -> bool) -> Option<()> {
        self.remove_overwritten(change, note)?;

        let mut unused_roles = note.roles.as_slice();
        let mut to_identify = Vec::new();
        for (index, step) in (0..).zip(&change.steps) {
            let own_roles = unused_roles.iter().take_while(|(at, _)| *at == index).count();
            let roles;
            (roles, unused_roles) = unused_roles.split_at(own_roles);
            self.apply_step(step, change.preds_of(step), roles)?;

            let only_fills_new_container = roles.is_empty() && self.own.contains(step.at.container);
            if !only_fills_new_container && let Some(position) = self.tree.position_of(step.serial) {
                to_identify.push((step.serial, position, roles));
            }
        }

        // Equal concurrent insertions are recognised by hashes of their contents, which are complete only now.
        for (operation, position, roles) in to_identify {
            self.identify(position, roles);
            if note.receipt.is_some() && roles.iter().any(|(_, role)| matches!(role, OpRole::Identity(_))) {
                // Another attempt may have inserted this element too. Both are then overwritten together.
                self.tree.pair_with_attempts(self.pool, operation, position, lacks_receipt);
            }
        }
        unused_roles.is_empty().then_some(())
    }

    /// Overwrites the old values. That also covers what the author had seen inside them, so that only concurrent
    /// writes in there become conflicts.
    fn remove_overwritten(&mut self, change: &TreeSteps, note: &Note) -> Option<()> {
        let mut overwritten: Vec<Serial> = note.overwrites.iter().map(|id| self.pool.serial_or_invalid(*id)).collect();
        if !note.ignores_preds && !change.preds.is_empty() {
            let preds = change.steps.iter().filter(|step| !step.is_increment()).flat_map(|step| change.preds_of(step));
            overwritten.extend(preds.filter(|pred| !self.own.contains(**pred)));
        }
        overwritten.sort_unstable();
        overwritten.dedup();

        let overwrite = Overwrite { by: Serial(self.own.start), is_legacy: false };
        overwritten.into_iter().try_for_each(|value| self.tree.remove(self.pool, value, overwrite, self.seen))
    }

    #[inline(always)]
    fn apply_step(&mut self, step: &TreeStep, preds: &[Serial], roles: Roles<'_>) -> Option<()> {
        if !roles.iter().any(|(_, role)| role.replaces_meaning()) {
            match step.action {
                StepAction::Set(_) => self.put(step, step.at)?,
                StepAction::Increment(by) => self.add_increment(step.serial, self.pool.id(*preds.first()?), by)?,
                StepAction::Delete => {}
            }
        }
        roles.iter().try_for_each(|(_, role)| self.apply_role(step, role))
    }

    fn apply_role(&mut self, step: &TreeStep, role: &OpRole) -> Option<()> {
        let serial = step.serial;
        match role {
            OpRole::Put(target) => {
                let at = TreeAddress::from_target(target, self.pool, Pool::serial_or_invalid);
                self.put(step, at)?;
            }
            OpRole::Copy(values) => self.copies.add_value(self.pool, serial, values),
            OpRole::Shows(position) => self.copies.add_position(self.pool, serial, *position),
            OpRole::Increment { counter, by } => self.add_increment(serial, *counter, *by)?,
            OpRole::Move { insertions, supersedes, to } => self.add_marker(serial, insertions, supersedes, to)?,
            OpRole::Loses if self.tree.is_value(serial) => {
                self.tree.remove_uncovered(self.pool, serial, Overwrite { by: serial, is_legacy: false });
            }
            OpRole::Loses => return None,
            OpRole::Follows(_) | OpRole::Identity(_) => {}
        }
        Some(())
    }

    #[inline(always)]
    fn put(&mut self, step: &TreeStep, at: TreeAddress) -> Option<()> {
        let StepAction::Set(datum) = step.action else { return None };
        let container = if at.container == Serial::ROOT { self.root } else { at.container };
        let is_with_container = self.own.contains(container);
        let is_element = !matches!(at.key, SlotKey::Field(_));

        // Lists, and maps in lists, unite only if their shapes are equal. A shape needs those of its contents.
        let is_shaped = datum.is_container()
            && (is_element
                || matches!(datum, Datum::List(_))
                || (is_with_container && self.tree.has(container, Flag::Shaped)));
        let flags = FlagSet::NONE.with(Flag::WithContainer, is_with_container).with(Flag::Shaped, is_shaped);
        self.tree.add(self.pool, step.serial, TreeAddress { container, ..at }, datum, flags)?;

        if let Datum::Counter(_) = datum
            && let Literal::Counter(by) = datum.literal(self.pool)
        {
            let id = self.pool.id(step.serial);
            self.increment = Some(Increment { id, counter: id, by });
        }

        // The segment numbers the elements that a list is created with, from 1. Their identities derive from it.
        if is_with_container && let Some(position) = self.tree.position_of(step.serial) {
            self.tree.set_segment(position, if is_element { self.tree.slot_count(container) } else { 0 });
            self.tree.set(position, Flag::Initial);
        }
        Some(())
    }

    fn add_increment(&mut self, operation: Serial, counter: Id, by: i64) -> Option<()> {
        let id = self.pool.id(operation);
        self.increment = Some(Increment { id, counter, by });
        self.tree.increment(self.pool.serial(counter)?, by, Some(Writer { id, is_legacy: false }))
    }

    /// Adds the marker of a move, which supersedes the earlier markers of its element.
    fn add_marker(&mut self, operation: Serial, insertions: &[Id], supersedes: &[Id], to: &Target) -> Option<()> {
        let OpKey::After(after) = to.key else { return None };
        let after = after.map(|after| self.pool.serial_or_invalid(after));
        let list = self.pool.serial(to.container)?;

        // An insertion of this change has no identity yet.
        let moved = self.position(*insertions.first()?)?;
        let identity =
            if self.own.contains(moved) { Digest::default() } else { self.tree.with(self.pool).identity(moved) };
        let marker = self.tree.add_marker(self.pool, operation, insertions, list, after)?;
        self.tree.set_identity(self.pool, marker, identity, Tag::None);

        for earlier in supersedes {
            self.tree.supersede(self.position(*earlier)?, self.pool.id(operation));
        }
        Some(())
    }

    /// Gives a new position its identity. The position
    /// before it already has one.
    ///
    /// | The position | Its identity comes from |
    /// |---|---|
    /// | is the marker of a move | the moved element, and is set already |
    /// | has the role `Follows` | its left neighbour and its shape |
    /// | has the role `Identity` | that role |
    /// | is in a list that this change creates | its index there |
    /// | is any other | its id, so it is unique |
    fn identify(&mut self, position: Serial, roles: Roles<'_>) {
        if self.tree.marker(position).is_some() {
            return self.tree.mark_moved(position);
        }

        let tree = self.tree.with(self.pool);
        let role =
            roles.iter().map(|(_, role)| role).find(|role| matches!(role, OpRole::Follows(_) | OpRole::Identity(_)));
        let identity = match role {
            Some(OpRole::Follows(collisions)) => tree.identity_by_neighbour(position, position, *collisions),
            Some(OpRole::Identity(identity)) => *identity,
            Some(_) | None => return self.tree.leave_untagged(self.pool, position),
        };
        self.tree.tag(self.pool, position, identity, self.seen);
    }

    fn position(&self, operation: Id) -> Option<Serial> {
        self.tree.position_of(self.pool.serial(operation)?)
    }
}
