//! Applies a change to the flat form of a document, whose only head it must follow.
//!
//! The flat form has one *slot* for each field and element, and must give the same result as a full state. A full state
//! has two trees: the *merged* tree holds what the authors meant, and the *plain* tree what Automerge, and so an
//! earlier release, reads. A change's operations say what happens in the plain tree. Its *note* gives an operation
//! *roles* where the merged tree differs, and lists the merged values that it overwrites.
//!
//! This module accepts a change only if the same happens in both trees, and one value remains in each slot. Otherwise
//! it returns `None`. That does not make the change invalid: the caller builds the full state, which decides.
//!
//! A *serial* is a short number for an operation's id. A value is *copied* if its ids in the two trees differ. An
//! element's *identity* is a hash that equal concurrent insertions share.
//!
//! A *row* is one decoded operation. Its *predecessor* is the value that it replaces, removes or increments, and its
//! *target* is the container and the key that it writes. A *position* names an element by the id of its insertion.

use super::ids::Serial;
use super::read::Subtree;
use super::slots::{ElementPosition, IdPair, Identity, Size, SlotIndex, Slots};
use crate::documents::DOCUMENT_BYTES_MAX;
use crate::documents::automerge::identity::Digest;
use crate::documents::automerge::note::{self, Note, OpRole};
use crate::documents::automerge::op::{Id, Target};
use crate::documents::automerge::rows::{Encoded, Literal, Reference, Row, RowAction, RowKey};

/// The operations that carry a note, at the end of a change.
const NOTE_OPS: u32 = 2;
const _: () = assert!(NOTE_OPS as usize == note::OPS);
/// How often a change may pass all elements in search of its positions. Our own changes need it twice.
const PASSES_MAX: usize = 8;

/// The index of a change's own author in its table of actors.
const OWN_ACTOR: u32 = 0;

/// The roles of one operation, each with that operation's index.
type Roles<'a> = &'a [(u32, OpRole)];

/// Reads the note, with the id of its operation. Returns `Some(None)` if the change has none, and `None` if it needs a
/// full state. [`change`] confirms that the last two operations carry the note.
pub(super) fn note(change: &Encoded<'_>) -> Option<Option<(Id, Note)>> {
    // A note ends with a delete, which has a predecessor.
    if !change.has_predecessors() {
        return Some(None);
    }

    let note = Note::read(change.closing_text()?)?.ok()?;
    if note.replays.is_some() {
        return None;
    }
    let note_id = change.first.plus(change.len().checked_sub(NOTE_OPS)?)?;
    Some(Some((note_id, note)))
}

/// Applies all operations. Without a note, the change must be the document's first or be empty.
pub(super) fn change(slots: &mut Slots, change: &Encoded<'_>, note: Option<&Note>) -> Option<()> {
    let count = change.len().checked_sub(if note.is_some() { NOTE_OPS } else { 0 })?;
    let first = slots.assign_serials(change.first, change.len())?;
    // A few bytes can claim many operations, so the count alone must not decide the allocation.
    slots.reserve(Size { nodes: (count as usize).min(change.text_bytes()), bytes: change.text_bytes() });

    let mut applying = Applying {
        slots,
        change,
        first,
        count,
        has_note: note.is_some(),
        overwritten: Vec::new(),
        predecessors: Vec::new(),
        inserted: Vec::new(),
        steps: 0,
    };
    let mut rows = change.rows();
    let mut unused_roles = note.map_or(&[][..], |note| &note.roles);
    for index in 0..count {
        let role_count = unused_roles.iter().take_while(|(at, _)| *at == index).count();
        let (roles, later_roles) = unused_roles.split_at(role_count);
        unused_roles = later_roles;
        applying.apply_row(Serial(first.0 + index), rows.next()?, roles)?;

        // Check the limits after every row, because run-length encoding can repeat a long key many times.
        let Size { nodes, bytes } = applying.slots.size();
        if bytes > DOCUMENT_BYTES_MAX || applying.steps > PASSES_MAX * (nodes + count as usize) {
            return None;
        }
    }

    // The last two operations must set and delete the note's text, in the field with the empty name.
    if let Some(note) = note {
        let note_row = |effect, predecessor| Row { container: None, address: RowKey::Field(""), effect, predecessor };
        let set = rows.next()?;
        let set_id = Reference { actor: OWN_ACTOR, counter: change.first.counter + count };
        let sets_text = matches!(set.effect, RowAction::Set(Literal::Text(_))) && set == note_row(set.effect, None);
        if !sets_text || rows.next()? != note_row(RowAction::Delete, Some(set_id)) {
            return None;
        }
        applying.finish(note)?;
    }
    (unused_roles.is_empty() && rows.is_finished()).then_some(())
}

/// One change while its rows are applied. It collects what can be compared with the note only at the end.
struct Applying<'a> {
    slots: &'a mut Slots,
    change: &'a Encoded<'a>,
    /// The serial of the first operation. Lower serials belong to earlier changes.
    first: Serial,
    /// The number of operations, without those of the note.
    count: u32,
    has_note: bool,
    /// The merged values that the note must overwrite.
    overwritten: Vec<Serial>,
    /// The plain values that the operations replace or remove.
    predecessors: Vec<Serial>,
    inserted: Vec<Insertion<'a>>,
    /// The elements that searches have passed.
    steps: usize,
}

/// An insertion into a list of an earlier change. Its identity can depend on its contents, which follow it.
struct Insertion<'a> {
    element: SlotIndex,
    after: Option<SlotIndex>,
    roles: Roles<'a>,
}

impl<'a> Applying<'a> {
    /// Adds a field, inserts an element, or rewrites the value of an earlier change.
    #[inline]
    fn apply_row(&mut self, serial: Serial, row: Row<'_>, roles: Roles<'a>) -> Option<()> {
        let container = match row.container {
            Some(container) => self.slots.with_value(self.serial(container)?)?,
            None => SlotIndex::ROOT,
        };
        match (row.effect, row.address, row.predecessor) {
            // An earlier release has its own rules for counters.
            (RowAction::Set(Literal::Counter(_)), _, _) if !self.has_note => None,
            (RowAction::Set(literal), RowKey::Field(key), None) => {
                let is_copied = self.slots.id_pair(container).is_copied();
                let other_roles = check_target(roles, is_copied, || self.at(container).field_targets(key))?;
                if !other_roles.is_empty() {
                    return None;
                }
                self.slots.add_field(container, key, IdPair::same(serial), literal).map(drop)
            }
            (RowAction::Set(literal), RowKey::After(after), None) => {
                self.insert(serial, container, after, literal, roles)
            }
            (effect, address, Some(predecessor)) => {
                let predecessor = self.serial(predecessor)?;
                if predecessor >= self.first {
                    return None;
                }

                let slot = self.slots.with_value(predecessor)?;
                let is_at_address = match (address, self.slots.element_position(slot)) {
                    (RowKey::Field(key), None) => key == self.slots.key(slot),
                    (RowKey::Element(position), Some(element_position)) => {
                        self.serial(position)? == element_position.insertion.plain
                    }
                    (_, _) => false,
                };
                if !is_at_address || self.slots.parent(slot) != container {
                    return None;
                }
                self.rewrite(serial, slot, effect, roles)
            }
            (_, _, None) => None,
        }
    }

    /// Inserts an element behind the position `after`, or at the start of the list.
    #[inline]
    fn insert(
        &mut self,
        serial: Serial,
        list: SlotIndex,
        after: Option<Reference>,
        literal: Literal<'_>,
        roles: Roles<'a>,
    ) -> Option<()> {
        let (after, at) = match after {
            Some(position) => {
                let after = self.slots.with_position(self.serial(position)?)?;
                if self.slots.parent(after) != list {
                    return None;
                }
                (Some(after), self.slots.index_in_list(after, &mut self.steps)? + 1)
            }
            None => (None, 0),
        };

        let follows_moved = after
            .and_then(|after| self.slots.element_position(after))
            .is_some_and(|position| position.shown_at != position.insertion.plain);
        let id_pair = self.slots.id_pair(list);
        let roles =
            check_target(roles, id_pair.is_copied() || follows_moved, || self.at(list).insertion_targets(after))?;
        let element_position =
            |identity| ElementPosition { insertion: IdPair::same(serial), shown_at: serial, identity };

        // A list that this change has created must be filled in order.
        if id_pair.merged >= self.first {
            if !roles.is_empty() || at != self.slots.children(list).len() {
                return None;
            }
            let identity =
                if self.has_note { Identity::Initial(u32::try_from(at + 1).ok()?) } else { Identity::Unique };
            return self
                .slots
                .add_element(list, at, element_position(identity), IdPair::same(serial), literal)
                .map(drop);
        }

        // In an older list, the identity is provisional until `finish` knows the element's contents.
        self.slots.cache_identities(list)?;
        let element =
            self.slots.add_element(list, at, element_position(Identity::Unique), IdPair::same(serial), literal)?;
        self.inserted.push(Insertion { element, after, roles });
        Some(())
    }

    /// Replaces, removes or increments the value in a slot.
    fn rewrite(&mut self, serial: Serial, slot: SlotIndex, effect: RowAction<'_>, roles: Roles<'_>) -> Option<()> {
        let id_pair = self.slots.id_pair(slot);
        let merged = self.slots.ids().id(id_pair.merged);

        // An increment must be alone in its change. If the change also removed the counter, it would be a conflict.
        let is_alone = self.count == 1;
        let adds = |role: &OpRole, by: i64| is_alone && *role == OpRole::Increment { counter: merged, by };
        match (effect, self.slots.literal(slot), roles) {
            (RowAction::Increment(by), Literal::Counter(total), []) if is_alone && !id_pair.is_copied() => {
                self.slots.set_counter(slot, id_pair.plain, total.wrapping_add(by))
            }
            // A copied counter needs a role that names it in the merged tree.
            (RowAction::Increment(by), Literal::Counter(total), [(_, role)]) if adds(role, by) => {
                self.slots.set_counter(slot, id_pair.plain, total.wrapping_add(by))
            }
            // The first increment of an integer replaces it with a counter, but only in the plain tree.
            (
                RowAction::Set(Literal::Counter(total)),
                Literal::Integer(from),
                [(_, OpRole::Copy(values)), (_, role)],
            ) if values[..] == [merged] && adds(role, total.wrapping_sub(from)) => {
                self.predecessors.push(id_pair.plain);
                self.slots.set_counter(slot, serial, total)
            }
            (RowAction::Set(literal), _, _) => {
                let is_copied = self.slots.id_pair(self.slots.parent(slot)).is_copied()
                    || self
                        .slots
                        .element_position(slot)
                        .is_some_and(|element_position| element_position.insertion.is_copied());
                let other_roles = check_target(roles, is_copied, || self.at(slot).targets())?;
                if !other_roles.is_empty() {
                    return None;
                }

                self.overwrite(id_pair);
                self.slots.replace(slot, IdPair::same(serial), literal, self.first)
            }
            (RowAction::Delete, _, []) => {
                self.overwrite(id_pair);
                self.slots.remove(slot, self.first, &mut self.steps)
            }
            (RowAction::Increment(_) | RowAction::Delete, _, _) => None,
        }
    }

    fn overwrite(&mut self, value: IdPair) {
        self.overwritten.push(value.merged);
        self.predecessors.push(value.plain);
    }

    /// Checks what the note overwrites, and gives the inserted elements their identities.
    fn finish(mut self, note: &Note) -> Option<()> {
        // A note overwrites the values that it lists and, unless it says otherwise, all predecessors.
        let mut overwritten_by_note = if note.ignores_preds { Vec::new() } else { self.predecessors };
        for id in &note.overwrites {
            overwritten_by_note.push(self.slots.ids().serial(*id)?);
        }

        if note.recreates {
            // The merged tree gets a new top-level map, so the plain one must lose all its old values.
            let is_new = |field: SlotIndex| self.slots.id_pair(field).merged >= self.first;
            if !self.slots.children(SlotIndex::ROOT).iter().all(is_new) {
                return None;
            }
            self.overwritten.clear();
        }

        overwritten_by_note.sort_unstable();
        self.overwritten.sort_unstable();
        if overwritten_by_note != self.overwritten {
            return None;
        }

        for Insertion { element, after, roles } in self.inserted {
            let identity = match roles {
                [] => self.slots.identity(element),
                [(_, OpRole::Identity(tag))] => *tag,
                [(_, OpRole::Follows(attempt))] => {
                    let neighbour = after.map(|after| self.slots.identity(after)).unwrap_or_default();
                    Digest::following(neighbour, Subtree::root(self.slots).at(element).shape(), *attempt)
                }
                _ => return None,
            };
            self.slots.identify(element, identity)?;
        }
        Some(())
    }

    /// The serial of a referenced operation. Those of this change are consecutive, and need no lookup.
    #[inline]
    fn serial(&self, reference: Reference) -> Option<Serial> {
        match reference.counter.checked_sub(self.change.first.counter) {
            Some(offset) if reference.actor == OWN_ACTOR => self.first.0.checked_add(offset).map(Serial),
            Some(_) | None => self.slots.ids().serial(self.change.id(reference)?),
        }
    }

    fn at(&self, index: SlotIndex) -> Subtree<'_> {
        Subtree::root(self.slots).at(index)
    }
}

/// Checks that an operation writes the same slot in both trees, and returns its remaining roles.
///
/// `targets` gives that slot's target in each tree. If they differ, [`OpRole::Put`] must name the merged one.
#[inline]
fn check_target(roles: Roles<'_>, targets_differ: bool, targets: impl FnOnce() -> [Target; 2]) -> Option<Roles<'_>> {
    match roles {
        [(_, OpRole::Put(target)), rest @ ..] => {
            let [_plain, merged] = targets();
            (merged == *target).then_some(rest)
        }
        _ => (!targets_differ).then_some(roles),
    }
}
