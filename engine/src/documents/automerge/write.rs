//! Turns an edited [view](super::view) into operations and their [note](super::note).
//!
//! The *view* is the document as JSON, with the ids of its stored values. A full state has two trees: the *merged* tree
//! holds what the authors meant, and the *plain* tree what Automerge, and so an earlier release, reads. The operations
//! update the plain tree, and the *note* gives them *roles* where the merged tree differs.
//!
//! The writer walks the view beside the plain tree, and makes the plain tree read as the view. Usually the two differ
//! only by the edit, and each operation means what it says. After a move, or a merge that Automerge would read
//! differently, the writer also deletes and copies plain values. The note marks those operations as copies.
//!
//! If the copies do not fit into one change, the writer leaves the plain tree alone and puts the edit's values into the
//! scratch field. Earlier releases then miss the edit until a later change has room for it.
//!
//! The *scratch field* has the empty name, and the change deletes its own values there again. A *host* is a plain value
//! that already shows an item of the view. A *rival* is a value that has lost a conflict.
//!
//! Concurrent maps *unite*: they read as one object. An element's *identity* is a hash that equal concurrent insertions
//! share.
//!
//! For example, an edit moves `a` to the end of `[a, b]`. The plain `b` stays as a host. The writer inserts a second
//! `a` after it, with the roles `Move` and `Copy`, and deletes the first plain `a`.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use super::align::ascending;
use super::identity::Digest;
use super::note::OpRole;
use super::op::{Atom, Id, OpAction, OpKey, Target};
use super::state::FullState;
use super::tree::Node;
use super::view::{Array, Content, Element, ElementOrigin, Item, Object, StoredElement};
use super::written::Written;

/// Writes the operations, from the id `first` on. Without `updates_plain`, all values go into the scratch field.
pub(super) fn document(
    state: &FullState,
    root: &Object,
    overwritten: &[Id],
    first: Id,
    updates_plain: bool,
) -> Written {
    // A patch can edit inside a value that it later removes. A conflict must show that value without half of the edit.
    let all: BTreeSet<Id> = overwritten.iter().copied().collect();
    let container = |id: &Id| state.merged.node(*id).map(|node| node.target.container);
    let is_outermost = |id: &Id| !std::iter::successors(container(id), container).any(|outer| all.contains(&outer));
    let overwritten = all.iter().copied().filter(is_outermost).collect();

    let mut writer = ViewWriter { state, written: Written::new(first), overwritten };
    writer.write_object(root, Id::ROOT, if updates_plain { &[Id::ROOT] } else { &[] });
    writer.written.finish(writer.overwritten)
}

struct ViewWriter<'a> {
    state: &'a FullState,
    written: Written,
    /// The merged values that the change overwrites.
    overwritten: BTreeSet<Id>,
}

/// A field or element in both trees.
struct Destination {
    merged: Target,
    /// `None` for the scratch field.
    plain: Option<Target>,
    /// The live plain values, the winner last.
    plain_values: Vec<Id>,
}

/// The end of the part of an array that is written.
struct ArrayCursor {
    /// The merged list that holds the previous element.
    list: Id,
    /// The previous element's position in the merged tree. `None` at the start.
    after: Option<Id>,
    /// The previous element's identity.
    identity: Digest,
    /// The previous element's position in the plain tree.
    plain_after: Option<Id>,
}

impl ViewWriter<'_> {
    /// `map` is the object's id in the merged tree. `hosts` are the plain maps that show it, and the last one takes new
    /// fields. Without hosts, those go into the scratch field.
    fn write_object(&mut self, object: &Object, map: Id, hosts: &[Id]) {
        let mut plain_fields: BTreeMap<&Arc<str>, Vec<Id>> = BTreeMap::new();
        for (key, values) in hosts.iter().flat_map(|host| self.state.plain.fields(*host)) {
            plain_fields.entry(key).or_default().extend(values);
        }

        for (key, item) in &object.fields {
            let plain_values = self.live(&plain_fields.remove(key).unwrap_or_default());
            let plain = hosts.last().map(|host| Target::field(*host, key));
            self.write_item(item, &Destination { merged: Target::field(map, key), plain, plain_values });
        }

        // The view lacks the remaining fields.
        for values in plain_fields.into_values() {
            self.delete(&self.live(&values));
        }
    }

    /// `list` is the array's id in the merged tree, and `host` the plain list that shows it.
    ///
    /// | Element | In the plain list | In the merged list |
    /// |---|---|---|
    /// | new | is inserted | is inserted, and gets an identity |
    /// | moved by the edit | is inserted again | gets a new position, by the role `Move` |
    /// | unmoved, and in order in the plain list | stays | stays |
    /// | unmoved, but missing or out of order there | is inserted again | stays, by the role `Shows` |
    fn write_array(&mut self, array: &Array, list: Id, host: Option<Id>) {
        // Find the live plain elements, and those of them that can stay where they are.
        let sequence = host.map(|host| self.state.plain.sequence(host)).unwrap_or_default();
        let mut plain_elements: Vec<(Id, Vec<Id>)> =
            sequence.into_iter().map(|(id, at)| (id, self.live(&at.values))).collect();
        plain_elements.retain(|(_, values)| !values.is_empty());
        let mut staying = self.elements_that_stay(array, &plain_elements).into_iter().peekable();

        // A new element of an existing array needs an identity that no other element has.
        let is_existing_array = !self.written.is_own(list);
        let mut used_identities: BTreeSet<Digest> = BTreeSet::new();
        if is_existing_array && array.elements.iter().any(|element| as_stored(element).is_none()) {
            used_identities.extend(array.elements.iter().filter_map(as_stored).map(|stored| stored.identity));
        }

        let mut cursor = ArrayCursor { list, after: None, identity: Digest::default(), plain_after: None };
        for (index, element) in array.elements.iter().enumerate() {
            // In the plain list, the element keeps its position, or else the operation `id` inserts it.
            let id = self.written.next();
            let kept = staying.next_if(|(at, _)| *at == index).and_then(|(_, at)| plain_elements.get_mut(at));
            let kept = kept.map(|(position, values)| (*position, std::mem::take(values)));
            let key = kept.as_ref().map_or(OpKey::After(cursor.plain_after), |(position, _)| OpKey::Element(*position));
            let plain = host.map(|container| Target { container, key });
            let (position, plain_values) = kept.unwrap_or((id, Vec::new()));
            cursor.plain_after = Some(position);

            // In the merged list, a new or moved element follows the previous one.
            let after = Target { container: cursor.list, key: OpKey::After(cursor.after) };
            let Some(stored) = as_stored(element) else {
                self.write_item(&element.item, &Destination { merged: after, plain, plain_values });
                cursor.after = Some(id);
                if is_existing_array {
                    let shape = || element.item.shape();
                    cursor.identity = self.written.identify(id, &element.origin, cursor.identity, shape, |identity| {
                        used_identities.insert(identity)
                    });
                }
                continue;
            };

            if stored.is_moved {
                // Without a plain list, no insertion can carry the move. A copy of nothing adds no merged value.
                if host.is_none() {
                    self.put_placeholder();
                    self.written.role(id, OpRole::Copy(Vec::new()));
                }
                self.record_move(id, stored, after);
                cursor.after = Some(id);
            } else {
                let (merged_position, merged_list) = stored.position;
                let needs_plain_copy = host.is_some() && plain_values.is_empty();
                if needs_plain_copy {
                    self.written.role(id, OpRole::Shows(merged_position));
                }
                cursor.after = Some(merged_position);
                cursor.list = merged_list;
            }
            cursor.identity = stored.identity;
            self.write_item(&element.item, &Destination { merged: self.element_target(stored), plain, plain_values });
        }

        // The loop has taken the values of the plain elements that stay.
        for (_, values) in &plain_elements {
            self.delete(values);
        }
    }

    /// Notes that the operation `id` moves an element, and supersedes its earlier moves.
    fn record_move(&mut self, id: Id, stored: &StoredElement, to: Target) {
        let insertions = stored.insertions.clone();
        let supersedes = stored.markers.clone();
        self.written.role(id, OpRole::Move { insertions, supersedes, to });
        self.written.has_effect = true;
    }

    /// Finds the longest series of unmoved elements that the plain list already shows in the right order. Returns the
    /// index of each in `array` and in `plain_elements`.
    fn elements_that_stay(&self, array: &Array, plain_elements: &[(Id, Vec<Id>)]) -> Vec<(usize, usize)> {
        let winners = plain_elements.iter().enumerate().filter_map(|(at, (_, values))| Some((*values.last()?, at)));
        let plain_index_of: BTreeMap<Id, usize> = winners.map(|(id, at)| (self.state.copies.origin(id), at)).collect();
        let pairs = array.elements.iter().enumerate().filter_map(|(index, element)| {
            let stored = as_stored(element).filter(|stored| !stored.is_moved)?;
            stored.values.iter().find_map(|value| plain_index_of.get(value)).map(|at| (index, *at))
        });
        ascending(&pairs.collect::<Vec<_>>())
    }

    /// Where the merged tree stores an element's value: at its insertion, even after a move.
    fn element_target(&self, stored: &StoredElement) -> Target {
        let insertion = stored.insertions.first().copied().unwrap_or_default();
        let container = self.state.merged.position(insertion).map(|position| position.list).unwrap_or_default();
        Target { container, key: OpKey::Element(insertion) }
    }

    /// Writes what either tree lacks of an item, and then of its contents.
    fn write_item(&mut self, item: &Item, destination: &Destination) {
        let Some(stored) = item.stored.first().copied() else { return self.write_new_item(item, destination) };
        self.overwrite_outdated_rivals(item);
        let values = self.surviving_values(item);

        // Make the plain tree show the item: with the values that it has, or else with a copy.
        let id = self.written.next();
        let hosts = match (&destination.plain, self.reusable_hosts(item, &values, &destination.plain_values)) {
            (None, _) => Vec::new(),
            (Some(_), Some((hosts, surplus))) => {
                if let (Content::Incremented { by, .. }, Some(host)) = (&item.content, hosts.last()) {
                    self.increment(*host, *by);
                }
                self.delete(&surplus);
                hosts
            }
            (Some(plain), None) => {
                self.put(Some(plain), item.atom(), &destination.plain_values);
                self.written.role(id, OpRole::Copy(values));
                vec![id]
            }
        };

        // An increment needs a role, unless its operation adds directly to the merged counter.
        if let Content::Incremented { by, .. } = item.content {
            self.written.has_effect = true;
            if destination.plain.is_none() {
                self.put_placeholder();
            }
            if hosts != [stored] {
                self.written.role(id, OpRole::Increment { counter: stored, by });
            }
        }

        self.write_contents(item, stored, &hosts);
    }

    /// Overwrites the containers that read like the winner until this edit. They would otherwise become conflicts.
    fn overwrite_outdated_rivals(&mut self, item: &Item) {
        for rival in &item.rivals {
            let was_equal_container = rival.was_equal && rival.removed_by.is_none() && rival.item.atom().is_container();
            if was_equal_container && !rival.item.has_conflicts() && !item.equals(&rival.item.value()) {
                self.overwritten.extend(&rival.item.stored);
            }
        }
    }

    /// The merged values of the item, and then those of its rivals that are neither removed nor overwritten.
    fn surviving_values(&self, item: &Item) -> Vec<Id> {
        let rivals = item.rivals.iter().filter(|rival| rival.removed_by.is_none()).flat_map(|rival| &rival.item.stored);
        let rivals = rivals.filter(|id| !self.overwritten.contains(id));
        item.stored.iter().chain(rivals).copied().collect()
    }

    /// Writes a value that the merged tree does not have yet.
    fn write_new_item(&mut self, item: &Item, destination: &Destination) {
        self.written.has_effect = true;
        let id = self.written.next();
        let atom = if let Content::Incremented { from, .. } = item.content { Atom::Integer(from) } else { item.atom() };
        self.put(destination.plain.as_ref(), atom, &destination.plain_values);
        if destination.plain.as_ref() != Some(&destination.merged) {
            self.written.role(id, OpRole::Put(destination.merged.clone()));
        }

        // The client has read this number under the merge rules of an earlier release, so the merged tree lacked it.
        // The operation above has stored it. A second one increments it there, and sets the total in the plain tree.
        if let Content::Incremented { by, .. } = item.content {
            let copy = self.written.next();
            let target = destination.plain.clone().map(|target| target.written_by(id));
            match target {
                Some(target) => self.written.push(target, OpAction::Set(item.atom()), vec![id]),
                None => self.put_placeholder(),
            }
            self.written.role(copy, OpRole::Copy(vec![id]));
            self.written.role(copy, OpRole::Increment { counter: id, by });
        }
        self.write_contents(item, id, &[id]);

        // Only a conflict that an earlier release found gives a new value rivals.
        for rival in &item.rivals {
            let beside = Destination {
                merged: destination.merged.clone().written_by(id),
                plain: None,
                plain_values: Vec::new(),
            };
            let id = self.written.next();
            self.write_new_item(&rival.item, &beside);
            self.written.role(id, OpRole::Loses);
        }
    }

    fn write_contents(&mut self, item: &Item, container: Id, hosts: &[Id]) {
        match &item.content {
            Content::Object(object) => self.write_object(object, container, hosts),
            Content::Array(array) => self.write_array(array, container, hosts.last().copied()),
            Content::Scalar(_) | Content::Incremented { .. } => {}
        }
    }

    /// Decides whether the plain tree can keep `plain_values`, the live values of the item's field or element.
    /// `merged_values` belong to the item and its live rivals. A plain value's *origins* are the merged values that it
    /// stands for.
    ///
    /// Returns the hosts, and the plain values to delete. Returns `None` if the item needs a new copy, for one of two
    /// reasons:
    ///
    /// - The plain winner does not read as the item.
    /// - No remaining plain value stands for one of `merged_values`, so an earlier release could not overwrite it.
    fn reusable_hosts(&self, item: &Item, merged_values: &[Id], plain_values: &[Id]) -> Option<(Vec<Id>, Vec<Id>)> {
        let FullState { plain, copies, .. } = self.state;
        let winner = *plain_values.last()?;
        let node = plain.node(winner).filter(|_| item.stored.contains(&copies.origin(winner)))?;
        let reads_alike = match &item.content {
            Content::Incremented { from, .. } => matches!(node.atom, Atom::Counter(_)) && node.total() == Some(*from),
            Content::Scalar(Atom::Integer(total) | Atom::Counter(total)) => node.total() == Some(*total),
            Content::Scalar(_) | Content::Object(_) | Content::Array(_) => true,
        };

        let mut hosts = Vec::new();
        let mut surplus = Vec::new();
        let mut represented = Vec::new();
        for id in plain_values {
            let origin = copies.origin(*id);
            let shows_item = item.stored.contains(&origin);

            // Earlier releases unite all concurrent maps, so a map must be a host or be deleted. Any other loser stays
            // only if it shows a rival.
            let unites = node.atom == Atom::Map && plain.node(*id).is_some_and(|other| other.atom == Atom::Map);
            if *id == winner || unites && shows_item {
                hosts.push(*id);
            } else if unites || shows_item || !merged_values.contains(&origin) {
                surplus.push(*id);
                continue;
            }
            represented.extend(copies.origins(id));
        }

        (reads_alike && merged_values.iter().all(|value| represented.contains(value))).then_some((hosts, surplus))
    }

    /// Sets a plain value and overwrites `plain_values`, which may lie in several united maps.
    fn put(&mut self, target: Option<&Target>, atom: Atom, plain_values: &[Id]) {
        let is_there = |value: &Id| self.state.plain.node(*value).map(|node| &node.target) == target;
        let (preds, elsewhere): (Vec<Id>, Vec<Id>) = plain_values.iter().partition(|value| is_there(value));
        match target {
            Some(target) => self.written.push(target.clone(), OpAction::Set(atom), preds),
            None => self.written.push_scratch(OpAction::Set(atom)),
        }
        self.delete(&elsewhere);
    }

    /// Adds an operation to the scratch field that exists only to carry a role.
    fn put_placeholder(&mut self) {
        self.put(None, Atom::Null, &[]);
    }

    fn increment(&mut self, counter: Id, by: i64) {
        if let Some(node) = self.state.plain.node(counter) {
            self.written.push(node.target.clone(), OpAction::Increment(by), vec![counter]);
        }
    }

    /// The values belong to one element, or to one field of united maps.
    fn delete(&mut self, values: &[Id]) {
        let mut by_container: BTreeMap<Id, (&Target, Vec<Id>)> = BTreeMap::new();
        for (id, node) in values.iter().filter_map(|id| Some((*id, self.state.plain.node(*id)?))) {
            by_container.entry(node.target.container).or_insert((&node.target, Vec::new())).1.push(id);
        }
        for (target, preds) in by_container.into_values() {
            self.written.push(target.clone(), OpAction::Delete, preds);
        }
    }

    /// The live ones of these plain values, ascending.
    fn live(&self, values: &[Id]) -> Vec<Id> {
        let is_live = |id: &Id| self.state.plain.node(*id).is_some_and(Node::is_live);
        let mut live: Vec<Id> = values.iter().copied().filter(is_live).collect();
        live.sort_unstable();
        live
    }
}

fn as_stored(element: &Element) -> Option<&StoredElement> {
    if let ElementOrigin::Stored(stored) = &element.origin { Some(stored) } else { None }
}
