//! Turns the writes of one late change into operations on the present document, by the table of the [replay](super).
//!
//! A `Serial` names a value or position of the old log, unless it comes from `found`, the search for
//! [counterparts](super::counterparts). An `Id` always belongs to the present document.
//!
//! In a merge, a write into a removed value would be stranded, which makes that value a rival. A replay has seen every
//! change that its server holds, the removal included, so it cannot be stranded. It writes the value again [as a
//! rival](Draft::put_rival) instead, and a read reports the same conflict.

use std::collections::{BTreeMap, BTreeSet};

use super::attempts::OtherAttempts;
use super::counterparts::Counterparts;
use super::old_log::LateChange;
use super::permit::Permit;
use super::placement::{Anchor, Placement};
use super::retried_puts::RetriedPuts;
use super::unseen_duplicates::KnownDuplicates;
use super::unseen_writes::UnseenWrites;
use crate::documents::automerge::format::{Atom, Digest, Id, Literal, OpKey, Target};
use crate::documents::automerge::read::{Equality, Shown};
use crate::documents::automerge::state::DocumentState;
use crate::documents::automerge::trees::{Datum, Flag, Serial, Serials, TreeRef};
use crate::documents::automerge::write::{Draft, Drafted};
use crate::sometimes;

/// A stated identity takes over 20 bytes. After this many, a replay derives those that it can, so that it fits into a
/// change as its original did.
const STATED_IDENTITIES_MAX: usize = 1_024;

pub(super) struct Translation<'a> {
    change: &'a LateChange,
    old: TreeRef<'a>,
    present: TreeRef<'a>,
    found: Counterparts<'a>,
    draft: Draft<'a>,
    attempts: OtherAttempts<'a>,
    /// See [`Permit::yields`].
    yields: bool,
    /// The new id of each container that this change creates.
    containers: BTreeMap<Serial, Id>,
    placement: Placement<'a>,
    stated_identities: usize,
    /// The old values that this change writes as rivals.
    as_rivals: BTreeSet<Serial>,
    /// See [`Translation::with_previous`].
    previous: Option<&'a DocumentState>,
}

/// Where a rival of an old field or element goes.
struct RivalPlace {
    target: Target,
    /// What the rival follows, if it needs a position of its own.
    anchor: Option<Anchor>,
    /// The present slots that can hold such rivals.
    slots: Serials,
}

impl<'a> Translation<'a> {
    pub(super) fn new(
        change: &'a LateChange,
        mut found: Counterparts<'a>,
        permit: &Permit,
        retried_puts: &'a RetriedPuts,
    ) -> Self {
        Self {
            change,
            old: found.old.tree(),
            present: found.tree(),
            draft: Draft::new(found.present),
            attempts: OtherAttempts::new(change, &mut found, retried_puts),
            found,
            yields: permit.yields,
            containers: BTreeMap::new(),
            placement: Placement::new(change),
            stated_identities: 0,
            as_rivals: BTreeSet::new(),
            previous: None,
        }
    }

    /// A [branch](super::branch) grows between its replays. This is its state at the last one, whose rivals for removed
    /// values the change may outdate.
    pub(super) fn with_previous(self, previous: Option<&'a DocumentState>) -> Self {
        Self { previous, ..self }
    }

    /// Removes the [duplicates](super::unseen_duplicates) of the elements that the change removes or replaces.
    pub(super) fn remove_duplicates(&mut self, duplicates: &KnownDuplicates) {
        for duplicate in duplicates.removed_by(self.change, &mut self.found) {
            self.draft.overwrite(duplicate);
        }
    }

    /// Returns the operations, and the old values that they write as rivals.
    pub(super) fn run(mut self) -> (Drafted, BTreeSet<Serial>) {
        let change = self.change;
        if let Some(root) = change.created {
            self.create(root);
        }
        for value in &change.overwritten {
            self.overwrite(*value);
        }

        for &added in &change.added {
            if self.old.is_value(added) { self.put(added) } else { self.move_element(added) }
        }
        for &(counter, by) in &change.increments {
            self.increment(counter, by);
        }
        (self.draft.finish(), self.as_rivals)
    }

    /// Replays a creation of the document. It replaces the present fields if its author had seen them deleted.
    /// Otherwise the two creations were concurrent, and their fields unite.
    fn create(&mut self, root: Serial) {
        self.containers.insert(root, Id::ROOT);
        let present = self.found.present;
        if !present.exists() {
            return self.draft.begin_life();
        }

        let replaced = self.found.old.replaced_by(root);
        let is_replaced = |shown: &Serial| replaced.iter().any(|root| self.found.shows_only(*root, *shown));
        if !present.roots.shown.iter().all(is_replaced) {
            self.draft.join_life();
            let old = self.old.tree;
            for value in replaced.iter().flat_map(|root| old.children(*root)) {
                self.overwrite(value);
            }
            return;
        }

        sometimes!("late recreation replaces");
        self.draft.begin_life();
        let mut search = UnseenWrites::new(&mut self.found, &replaced);
        let roots = present.roots.lives.iter().filter_map(|life| self.present.pool.serial(life.root));
        let fields = roots.flat_map(|root| self.present.tree.children(root));
        for value in fields.filter(|value| search.finds_at(*value)).collect::<Vec<_>>() {
            self.draft.keep_as_rival(&[value], &mut |inner| search.finds_at(inner));
        }
    }

    fn overwrite(&mut self, value: Serial) {
        let mut counterparts = self.found.values(value);
        counterparts.extend(self.conflict_of_replaced_life(value));
        if counterparts.is_empty() {
            return self.renew_rival_around(value);
        }
        counterparts.retain(|counterpart| !self.draft.overwrites(*counterpart));
        if counterparts.is_empty() {
            return;
        }

        let mut search = UnseenWrites::new(&mut self.found, &[value]);
        if counterparts.iter().any(|counterpart| search.finds_at(*counterpart)) {
            // A counterpart that is a conflict already can simply stay one.
            sometimes!("late removal strands a write");
            counterparts.retain(|counterpart| self.present.is_live(*counterpart));
            self.draft.keep_as_rival(&counterparts, &mut |inner| search.finds_at(inner));
        }
        for counterpart in counterparts {
            self.draft.overwrite(counterpart);
        }
    }

    /// The value itself, if it is a field of a deleted life that reads still list beside the new document.
    fn conflict_of_replaced_life(&self, value: Serial) -> Option<Serial> {
        let same = self.present.find(self.old.id(value))?;
        let mut lives = self.found.present.roots.replaced.iter();
        let is_kept = self.present.is_live(same) || self.present.is_stranded(same);
        (is_kept && lives.any(|life| life.root == self.present.container(same))).then_some(same)
    }

    fn put(&mut self, value: Serial) {
        let parent = self.old.container(value);
        let slot = self.old.slot_of(value);
        let Some(container) = self.destination(parent) else {
            // The contents of a new value follow that value. Two attempts of a JSON Patch insert one element, so the
            // other attempt stands for this one.
            let is_inserted = self.attempts.is_retried_patch() && self.old.is_position(value);
            if !self.is_own(parent) && !is_inserted && self.found.old.stays_uncovered(value) {
                self.strand(value);
            }
            return;
        };
        if matches!(self.old.datum(value), Datum::Counter(_)) && self.attempts.has_counted_in(parent, &mut self.found) {
            return;
        }

        let id = if !self.old.is_position(slot) {
            Some(self.write(value, Target::field(container, &self.old.name(slot).into())))
        } else if slot == value {
            self.insert(value, container)
        } else {
            self.replace(value, container)
        };
        if let Some(id) = id
            && self.old.datum(value).is_container()
        {
            self.containers.insert(value, id);
        }
    }

    /// Returns `None` if a retry has inserted the element.
    fn insert(&mut self, value: Serial, list: Id) -> Option<Id> {
        if self.is_own(self.old.container(value)) {
            return Some(self.write_element(value, value, list));
        }
        if self.attempts.has_inserted(value, &mut self.found) {
            sometimes!("late insertion found retried");
            for duplicate in self.attempts.overtaking_duplicate(value, &mut self.found) {
                self.draft.overwrite(duplicate);
            }
            return None;
        }

        // Equal concurrent insertions are one element, which has a value from each.
        if let Some(slot) = self.remaining_slot(value) {
            sometimes!("late insertion unites");
            return Some(self.write(value, self.present.target(slot)));
        }

        if self.attempts.adopt_from_later_put(value, &mut self.found).is_some() {
            return None;
        }
        Some(self.write_element(value, value, list))
    }

    /// Sets an existing element. That wins against its concurrent removal, so it may have to be inserted again.
    /// Returns `None` if a retry has put the value into another element.
    fn replace(&mut self, value: Serial, list: Id) -> Option<Id> {
        let slot = self.old.slot_of(value);

        // One body of a PUT can replace an element on one server, and insert it on another.
        let needs_element = !self.old.is_written_as_rival(value) && self.remaining_slot(slot).is_none();
        if needs_element && self.attempts.has_inserted_instead(value, &mut self.found) {
            return None;
        }

        if let Some(target) = self.element(slot) {
            return Some(self.write(value, target));
        }

        sometimes!("late replacement restores");
        let has_moved_it = |marker: &Serial| {
            self.old.marker(*marker).is_some_and(|moved| moved.contains(&slot))
                && self.old.id(*marker) <= self.old.id(value)
        };
        let markers = self.old.slots(self.old.container(slot)).filter(has_moved_it);
        let shown_at = markers.max_by_key(|marker| self.old.id(*marker)).unwrap_or(slot);
        Some(self.write_element(value, shown_at, list))
    }

    /// A present insertion of an old element, if it has a value that this change does not overwrite.
    fn remaining_slot(&mut self, slot: Serial) -> Option<Serial> {
        let mut slots = self.found.live_slots(slot).into_iter();
        slots.find(|slot| self.present.live_values(*slot).any(|value| !self.draft.overwrites(value)))
    }

    /// Inserts a value where the old list has `position`.
    fn write_element(&mut self, value: Serial, position: Serial, list: Id) -> Id {
        let anchor = self.placement.anchor(position, list, &mut self.found);
        let id = self.write(value, anchor.target());

        // The first elements of a list derive their identities from their order.
        let needs_identity = !self.is_own(self.old.container(value)) && !self.old.is_written_as_rival(value);
        let identity = needs_identity.then(|| self.identify(id, value, anchor));
        self.placement.record(position, anchor, id, identity);
        id
    }

    /// Gives the insertion `id` the identity of an old element, and returns that.
    fn identify(&mut self, id: Id, value: Serial, anchor: Anchor) -> Digest {
        let identity = self.found.old.replayed_identity(value);
        let follows_anchor = || {
            let (Some(neighbour), Some(shape)) = (anchor.identity, self.old.first_shape(value)) else { return false };
            identity == Digest::following(neighbour, shape, 0)
        };

        if self.stated_identities >= STATED_IDENTITIES_MAX && !self.change.keeps_receipt && follows_anchor() {
            self.draft.identify_by_neighbour(id);
        } else {
            self.draft.identify(id, identity);
            self.stated_identities += 1;
        }
        identity
    }

    fn write(&mut self, value: Serial, target: Target) -> Id {
        let literal = self.old.literal(value);
        if self.old.is_written_as_rival(value) || (self.yields && self.has_rival(value)) {
            return self.draft.put_rival(target, literal.atom());
        }

        // Release 0.1.0 turns an integer into a counter by overwriting it with the total, which is no amount to add.
        if let Literal::Counter(total) = literal
            && self.old.has(value, Flag::Legacy)
            && !self.change.overwritten.is_empty()
        {
            return self.draft.put(target, Atom::Integer(total));
        }
        self.draft.put(target, literal.atom())
    }

    /// Whether the field of a new value keeps another value, with which it does not unite.
    fn has_rival(&mut self, value: Serial) -> bool {
        let slot = self.old.slot_of(value);
        let unites = matches!(self.old.datum(value), Datum::Map(_) | Datum::Counter(_));
        if unites || self.old.is_position(slot) || self.is_own(self.old.container(value)) {
            return false;
        }
        self.present.live_descending(&self.found.slots(slot)).iter().any(|rival| !self.draft.overwrites(*rival))
    }

    /// A move loses against the removal of its element or array.
    fn move_element(&mut self, marker: Serial) {
        let Some(list) = self.destination(self.old.container(marker)) else {
            return self.renew_rival_around(self.old.container(marker));
        };
        let (insertions, mut markers) = self.found.moved_element(marker);
        if insertions.is_empty() {
            return;
        }

        sometimes!("late move replayed");
        let concurrent = self.placement.concurrent_moves(marker, &mut self.found);
        markers.retain(|superseded| !concurrent.contains(superseded));

        let anchor = self.placement.anchor(marker, list, &mut self.found);
        let id = self.draft.move_element(&insertions, &markers, anchor.target());
        self.placement.record(marker, anchor, id, None);
    }

    fn increment(&mut self, counter: Serial, by: i64) {
        if self.attempts.has_counted_in(counter, &mut self.found) {
            sometimes!("late increment found retried");
            return;
        }
        if let Some(counterpart) = self.found.containers(counter).first() {
            return self.draft.increment(*counterpart, by);
        }

        // Two counters that have begun in a missing field add up.
        if self.has_not_arrived(counter)
            && let Some(map) = self.destination(self.old.container(counter))
        {
            self.draft.put(Target::field(map, &self.old.name(self.old.slot_of(counter)).into()), Atom::Counter(by));
        } else if self.found.old.has_uncovered_increment(counter, &self.change.actor()) {
            self.strand(counter);
        }
    }

    /// Whether a late change has begun this counter in a field, and the document has never had it.
    fn has_not_arrived(&mut self, counter: Serial) -> bool {
        let slot = self.old.slot_of(counter);
        let Some(begun_by) = self.found.old.change_of(counter).filter(|change| change.counts) else { return false };
        if self.old.is_position(slot) {
            return false;
        }

        // Its author has yet to replay it.
        if !begun_by.is_recorded_in(self.found.present) {
            return true;
        }

        // The retry of its first increment has added to another counter, so its replay has begun none.
        let live = self.present.live_descending(&self.found.slots(slot));
        self.found.has_arrived_unlinked(counter) && live.iter().any(|other| self.present.is_counter(*other))
    }

    /// Shows the outermost removed value around a stranded write as a conflict. That rival has all late edits of that
    /// value, so one suffices.
    fn strand(&mut self, write: Serial) {
        // A late recreation that has seen the write discards it anyway.
        let log = self.found.old;
        if log.state().exists() && !log.keeps(self.change, log.root_of(write)) {
            return;
        }

        let old = self.old;
        let removed = self.outermost_removed(write);
        if self.found.is_shown_as_rival(removed) || !self.as_rivals.insert(removed) {
            return;
        }

        sometimes!("late write stranded");
        self.remove_previous_rival(removed);
        let slot = old.slot_of(removed);
        let RivalPlace { mut target, mut anchor, slots } = self.place_of_rival(slot);
        let mut listed: Vec<Serial> = self.present.stranded_values(&slots).collect();
        listed.retain(|value| !self.draft.overwrites(*value));
        for value in log.as_conflict(removed) {
            // Another server may have replayed an earlier edit of this value, and so have written the rival.
            if listed.iter().any(|listed| Shown::new(self.present, &[*listed]).equals(&value, Equality::Value)) {
                continue;
            }

            // With its identity, the conflict stays at the element if another late edit brings that back.
            let id = self.draft.put_rival_value(target.clone(), &value);
            if !self.change.keeps_receipt
                && let Some(anchor) = anchor.take()
            {
                self.draft.identify(id, old.identity(slot));
                self.placement.record(slot, anchor, id, Some(old.identity(slot)));
                target.key = OpKey::Element(id);
            }
        }
    }

    /// The outermost old container around a value that has no counterpart, or else that value.
    fn outermost_removed(&mut self, value: Serial) -> Serial {
        let old = self.old;
        let around = old.ancestors(value).filter(|container| old.is_value(*container));
        around.take_while(|container| self.found.containers(*container).is_empty()).last().unwrap_or(value)
    }

    /// A removal or a move causes no conflict, but it changes the rival that an earlier edit of the branch has left.
    fn renew_rival_around(&mut self, value: Serial) {
        if self.previous.is_none() {
            return;
        }

        let removed = self.outermost_removed(value);
        if self.remove_previous_rival(removed) && self.old.is_live(removed) {
            self.strand(value);
        }
    }

    /// Returns whether the branch had written this removed value as a rival. Its client has read all that the rival
    /// holds.
    fn remove_previous_rival(&mut self, removed: Serial) -> bool {
        let Some(previous) = self.previous else { return false };
        let Some(earlier) = previous.trees.merged().find(self.old.id(removed)) else { return false };
        let outdated = previous.view_reader().as_conflict(&[earlier]);

        let slots = self.place_of_rival(self.old.slot_of(removed)).slots;
        let mut rivals: Vec<Serial> = self.present.stranded_values(&slots).collect();
        rivals.retain(|rival| {
            let shown = Shown::new(self.present, &[*rival]);
            self.found.is_by_seen_attempt(*rival) && outdated.iter().any(|value| shown.equals(value, Equality::Value))
        });

        for rival in &rivals {
            self.draft.overwrite(*rival);
        }
        !rivals.is_empty()
    }

    fn place_of_rival(&mut self, slot: Serial) -> RivalPlace {
        let parent = self.old.container(slot);
        let mut containers = self.found.containers(parent);
        if containers.is_empty() {
            // The edited life is replaced, and its fields are conflicts of the new one.
            containers = Serials::from(self.found.present.roots.shown.as_slice());
        }
        let container = self.destination(parent).unwrap_or(Id::ROOT);

        if !self.old.is_position(slot) {
            let name = self.old.name(slot);
            let slots = self.present.fields(&containers, name);
            return RivalPlace { target: Target::field(container, &name.into()), anchor: None, slots };
        }
        if let Some(target) = self.element(slot) {
            return RivalPlace { target, anchor: None, slots: self.found.slots(slot) };
        }
        let positions = containers.iter().flat_map(|list| self.present.tree.slots(*list));
        let removed = positions.filter(|position| !self.present.has_live_value(*position));
        let anchor = self.placement.anchor(slot, container, &mut self.found);
        RivalPlace { target: anchor.target(), anchor: Some(anchor), slots: removed.collect() }
    }

    /// The target that sets an old element, unless that is removed and has left no conflict.
    fn element(&mut self, slot: Serial) -> Option<Target> {
        if let Some(target) = self.placement.element(slot) {
            return Some(target);
        }

        let kept = self.found.shown_slot(slot).or_else(|| self.found.disputed_slot(slot));
        kept.map(|slot| self.present.target(slot))
    }

    /// The container that takes the new contents of an old one. `None` if that is removed.
    fn destination(&mut self, container: Serial) -> Option<Id> {
        if self.is_own(container) {
            return self.containers.get(&container).copied();
        }
        let counterpart = *self.found.containers(container).first()?;
        Some(if self.present.is_value(counterpart) { self.present.id(counterpart) } else { Id::ROOT })
    }

    /// Whether this change has created a value, position or top-level map.
    fn is_own(&self, serial: Serial) -> bool {
        self.change.created == Some(serial)
            || self.found.old.change_of(serial).is_some_and(|change| change.index == self.change.index)
    }
}
