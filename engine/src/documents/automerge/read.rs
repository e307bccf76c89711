//! Chooses the winners and conflicts of a document: reads the merged [tree](super::tree) as a [view](super::view).
//!
//! The tree holds every written value. A value is *live* until it is overwritten. A write inside an overwritten
//! container is *uncovered* if the overwriting author had not seen it, and that container is then *stranded*. The rules
//! look only at live values and uncovered writes, which every snapshot keeps:
//!
//! - The live values of a field or element form groups that [*unite*](Kinship): each reads as one value. The group with
//!   the greatest id wins, and the others are *rivals*, which reads list as conflicts.
//! - A stranded value is a rival too. If A deletes an object while B sets a field in it, the object stays deleted, and
//!   reads list it as a conflict.
//! - Insertions with one *identity* hash are one element. A move gives it a further position, a *marker*. It is shown
//!   at the first of its markers in list order, or else at the first of its insertions. Taking the first keeps the
//!   order of an array that several servers have written alike.
//!
//! For example, three servers concurrently set a field to `7`, `{"a": 1}` and `{"b": 2}`, with ascending ids. The
//! objects unite and win as `{"a": 1, "b": 2}`, and `7` is a rival.
//!
//! A *counter* is a number that was incremented, and its *start* is the integer that was set before. An increment of a
//! missing field creates a counter without a start. A *legacy* value was written by an earlier release.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use super::identity::Digest;
use super::op::{Atom, Id};
use super::state::FullState;
use super::tree::{Node, Position, Tree};
use super::view::{Array, Content, Element, ElementOrigin, Item, Object, Rival, StoredElement};

/// Reads the whole document. Each creation of it is a *life* with its own top-level map, and concurrent lives unite.
pub(super) fn document(state: &FullState) -> Object {
    let history = &state.history;
    let tree = &state.merged;
    let lives = state.lives();
    let replacing = |life| lives.iter().filter(move |other| history.replaces(other, life));

    let shown = lives.iter().rev().filter(|life| replacing(life).next().is_none());
    let roots: Vec<Id> = shown.map(|life| life.root).collect();
    let mut object = ViewReader { tree, is_seen_by_recreation: &|_| false }.object(&roots);

    // If a life was deleted and replaced, the writes that the new creation had not seen become rivals.
    for life in lives.iter().rev() {
        let Some(removed_by) = replacing(life).map(|other| other.root).max() else { continue };
        let is_seen_by_recreation = |id: Id| replacing(life).any(|other| history.sees(&other.clock, id));
        let reader = ViewReader { tree, is_seen_by_recreation: &is_seen_by_recreation };
        for (key, values) in tree.fields(life.root) {
            let rivals = descending(values).into_iter().filter_map(|id| {
                let includes_legacy_writes = true;
                let written_by = tree.uncovered_at(id, includes_legacy_writes, &is_seen_by_recreation)?;
                Some(reader.rival(&[id], written_by, Some(removed_by)))
            });
            object.add_rivals(key, rivals.collect());
        }
    }
    object
}

impl Object {
    fn add_rivals(&mut self, key: &Arc<str>, rivals: Vec<Rival>) {
        match self.fields.get_mut(key) {
            Some(item) => item.rivals.extend(rivals),
            None if rivals.is_empty() => {}
            None => self.removed.entry(Arc::clone(key)).or_default().extend(rivals),
        }
    }
}

/// Concurrent values with equal kinship read as one.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Kinship {
    /// Objects in one field.
    Map,
    /// Arrays, and objects in one element, that were created equal.
    Shape(Digest),
    /// Numbers with this start, if one of them is a counter.
    Start(i64),
    /// Counters that began in a missing field.
    NoStart,
    /// A value that unites with no other.
    Alone(Id),
}

/// What holds a set of concurrent values. Objects unite more readily in a field: see [`Kinship`].
#[derive(Clone, Copy, PartialEq, Eq)]
enum ValueSlot {
    Field,
    Element,
}

struct ViewReader<'a> {
    tree: &'a Tree,
    /// Writes that count as covered, because a recreation of the document has seen them.
    is_seen_by_recreation: &'a dyn Fn(Id) -> bool,
}

/// The result of [`Position::key`], which all insertions of one element share: their identity, and whether that has
/// passed to a new element since this one was removed. The flag keeps the two apart if the removed one comes back.
type ElementKey = (Digest, bool);

/// An element while its list is read.
#[derive(Default)]
struct ElementParts {
    values: Vec<Id>,
    /// The insertions that have a live value. The one that is shown comes first.
    insertions: Vec<Id>,
    markers: Vec<Id>,
    /// The index in the sequence of the position that shows it.
    shown_at: Option<usize>,
}

impl ViewReader<'_> {
    /// Reads the union of `maps`, of which the one with the greatest id is first.
    fn object(&self, maps: &[Id]) -> Object {
        let mut object = Object::default();
        let mut read = |key: &Arc<str>, values: &[Id]| match self.field_or_element(values, ValueSlot::Field) {
            Ok(item) => drop(object.fields.insert(Arc::clone(key), item)),
            Err(rivals) => object.add_rivals(key, rivals),
        };
        if let [map] = maps {
            self.tree.fields(*map).for_each(|(key, values)| read(key, values));
        } else {
            let mut united: BTreeMap<&Arc<str>, Vec<Id>> = BTreeMap::new();
            for (key, values) in maps.iter().flat_map(|map| self.tree.fields(*map)) {
                united.entry(key).or_default().extend(values);
            }
            united.into_iter().for_each(|(key, values)| read(key, &values));
        }
        object
    }

    /// Reads the union of `lists`, of which the one with the greatest id is first.
    fn array(&self, lists: &[Id]) -> Array {
        let mut sequence: Vec<(Id, &Position)> = lists.iter().flat_map(|list| self.tree.sequence(*list)).collect();
        if lists.len() > 1 {
            // The lists were created with the same elements, which divide each into segments. The stable sort puts
            // together what the lists hold in the same segment.
            sequence.sort_by_key(|(_, position)| position.segment);
        }

        let mut gathered = self.gather_insertions(&sequence);
        self.apply_moves(&sequence, &mut gathered);

        // Read the elements in list order.
        let mut gathered: Vec<_> = gathered.into_iter().collect();
        gathered.sort_by_key(|(_, element)| element.shown_at);
        let mut array = Array::default();
        for ((identity, _), ElementParts { values, insertions, markers, shown_at }) in gathered {
            match (self.field_or_element(&values, ValueSlot::Element), shown_at.and_then(|index| sequence.get(index))) {
                (Ok(item), Some((id, position))) => {
                    let position = (*id, position.list);
                    let values = item.stored.clone();
                    let stored = StoredElement { identity, position, insertions, markers, values, is_moved: false };
                    array.elements.push(Element { item, origin: ElementOrigin::Stored(Box::new(stored)) });
                }
                (Ok(_), None) => unreachable!("an element with a live value has a position"),
                (Err(rivals), _) => array.removed.extend(rivals),
            }
        }
        array.removed.sort_by_key(|rival| rival.item.stored.first().copied());
        array
    }

    /// Groups the insertions by element, and shows each element at its first live insertion.
    fn gather_insertions(&self, sequence: &[(Id, &Position)]) -> BTreeMap<ElementKey, ElementParts> {
        let mut gathered: BTreeMap<ElementKey, ElementParts> = BTreeMap::new();
        for (index, (id, position)) in sequence.iter().enumerate() {
            if position.values.is_empty() {
                continue;
            }

            let element = gathered.entry(position.key()).or_default();
            element.values.extend(&position.values);
            if position.values.iter().any(|value| self.tree.node(*value).is_some_and(Node::is_live)) {
                element.insertions.push(*id);
                element.shown_at.get_or_insert(index);
            }
        }
        gathered
    }

    /// Shows each moved element at its first marker that no later move has superseded.
    fn apply_moves(&self, sequence: &[(Id, &Position)], gathered: &mut BTreeMap<ElementKey, ElementParts>) {
        for (index, (id, marker)) in sequence.iter().enumerate() {
            if !marker.superseded_by.is_empty() {
                continue;
            }

            // A marker names the insertions of its element, and moves the first that is still live.
            for insertion in &marker.moves {
                let Some(position) = self.tree.position(*insertion) else { continue };
                let Some(element) = gathered.get_mut(&position.key()) else { continue };
                let Some(moved) = element.insertions.iter().position(|live| live == insertion) else { continue };
                if element.markers.is_empty() {
                    element.insertions.swap(0, moved);
                    element.shown_at = Some(index);
                }
                element.markers.push(*id);
                break;
            }
        }
    }

    /// Reads all values of a field or element as the winner with its rivals.
    ///
    /// `Err` is no failure: no value is live, so the field or element is absent, and only its stranded values are left.
    fn field_or_element(&self, values: &[Id], slot: ValueSlot) -> Result<Item, Vec<Rival>> {
        if matches!(values, [only] if self.tree.node(*only).is_some_and(Node::is_live)) {
            return Ok(self.item(values));
        }

        let mut live = Vec::new();
        let mut stranded = Vec::new();
        for (id, node) in values.iter().filter_map(|id| Some((*id, self.tree.node(*id)?))) {
            if node.is_live() {
                live.push((id, node));
            } else if let Some(written_by) = self.tree.stranded_in(id, self.is_seen_by_recreation) {
                stranded.push(self.rival(&[id], written_by, node.overwritten_by.iter().map(|by| by.id).max()));
            }
        }
        stranded.sort_by_key(|rival| Reverse(rival.item.stored.first().copied()));

        let mut item = match &live[..] {
            [] => return Err(stranded),
            [(only, _)] => self.item(&[*only]),
            _ => {
                let mut groups = groups(live, slot).into_iter();
                let mut item = self.item(&groups.next().unwrap_or_default());
                item.rivals.extend(groups.filter_map(|group| Some(self.rival(&group, *group.first()?, None))));
                item
            }
        };
        item.rivals.extend(stranded);

        if !item.rivals.is_empty() {
            let value = item.value();
            item.rivals.iter_mut().for_each(|rival| rival.was_equal = rival.item.equals(&value));
        }
        Ok(item)
    }

    /// Reads a group that has lost. `written_by` is the write that makes it a conflict, and `removed_by` the operation
    /// that has overwritten it, if any.
    fn rival(&self, group: &[Id], written_by: Id, removed_by: Option<Id>) -> Rival {
        // A rival is current if it holds an uncovered write that does not come from an earlier release.
        let includes_legacy_writes = false;
        let is_current = group
            .iter()
            .any(|id| self.tree.uncovered_at(*id, includes_legacy_writes, self.is_seen_by_recreation).is_some());
        Rival { item: self.item(group), written_by, removed_by, is_current, was_equal: false }
    }

    /// Reads a group of values that unite, of which the one with the greatest id is first.
    fn item(&self, group: &[Id]) -> Item {
        let nodes = || group.iter().filter_map(|id| self.tree.node(*id));
        let content = match nodes().next().map_or(&Atom::Null, |node| &node.atom) {
            Atom::Map => Content::Object(self.object(group)),
            Atom::List => Content::Array(self.array(group)),
            Atom::Integer(_) | Atom::Counter(_) if nodes().any(is_counter) => {
                Content::Scalar(Atom::Counter(self.counter_total(group)))
            }
            scalar @ (Atom::Null
            | Atom::Bool(_)
            | Atom::Integer(_)
            | Atom::Unsigned(_)
            | Atom::Float(_)
            | Atom::Text(_)
            | Atom::Counter(_)) => Content::Scalar(scalar.clone()),
        };
        Item { content, stored: group.to_vec(), rivals: Vec::new() }
    }

    /// The value of united numbers: their shared start, which counts once, plus the increments of each.
    fn counter_total(&self, group: &[Id]) -> i64 {
        let nodes = || group.iter().filter_map(|id| self.tree.node(*id));
        let mut total = nodes().find_map(start).unwrap_or(0);
        for node in nodes() {
            let added = node.total().unwrap_or(0).wrapping_sub(start(node).unwrap_or(0));
            total = total.wrapping_add(added);

            // A retried increment does not count if another attempt of its request went to a counter of this group.
            let Some(tally) = &node.tally else { continue };
            for (amount, other_counters) in tally.repeats.values() {
                if other_counters.iter().any(|id| group.contains(id)) {
                    total = total.wrapping_sub(*amount);
                }
            }
        }
        total
    }
}

/// Sorts concurrent values into groups that unite. The winner is first.
fn groups(mut live: Vec<(Id, &Node)>, slot: ValueSlot) -> Vec<Vec<Id>> {
    live.sort_by_key(|(id, _)| Reverse(*id));
    let mut kinships = kinships_of(&live, slot);
    let joined = join_counters_without_start(&mut kinships, &live);

    let mut indexes: BTreeMap<Kinship, usize> = BTreeMap::new();
    let mut groups: Vec<Vec<Id>> = Vec::new();
    for (kinship, (id, _)) in kinships.iter().zip(&live) {
        let index = *indexes.entry(*kinship).or_insert(groups.len());
        match groups.get_mut(index) {
            Some(group) => group.push(*id),
            None => groups.push(vec![*id]),
        }
    }

    // Move the group of the counters without a start to the front if an integer would win. For example, A adds 2 to a
    // missing field while B sets it to 10. If 10 won, adding 1 would make it a counter, which A's would then join: the
    // field would jump from 10 to 13.
    if let Some(joined) = joined
        && live.first().is_some_and(|(_, greatest)| start(greatest).is_some())
        && let Some(up_to_joined) = indexes.get(&joined).and_then(|index| groups.get_mut(..=*index))
    {
        up_to_joined.rotate_right(1);
    }
    groups
}

/// The kinship of each of these concurrent values.
fn kinships_of(live: &[(Id, &Node)], slot: ValueSlot) -> Vec<Kinship> {
    let counter_starts: BTreeSet<i64> =
        live.iter().filter(|(_, node)| is_counter(node)).filter_map(|(_, node)| start(node)).collect();
    let kinship = |id: Id, node: &Node| match (&node.atom, node.shape) {
        (Atom::Map, _) if slot == ValueSlot::Field || node.is_legacy => Kinship::Map,
        (Atom::Map | Atom::List, Some(shape)) => Kinship::Shape(shape),
        (Atom::Integer(start), _) if counter_starts.contains(start) => Kinship::Start(*start),
        // A legacy counter stays alone, because earlier releases did not record a counter's start.
        (Atom::Counter(_), _) if !node.is_legacy => Kinship::NoStart,
        (_, _) => Kinship::Alone(id),
    };
    live.iter().map(|(id, node)| kinship(*id, node)).collect()
}

/// Lets the counters without a start join the greatest other counter, or else the numbers that start at zero. Returns
/// their new kinship, or `None` if there are no such counters.
fn join_counters_without_start(kinships: &mut [Kinship], live: &[(Id, &Node)]) -> Option<Kinship> {
    if !kinships.contains(&Kinship::NoStart) {
        return None;
    }

    let other_counter = kinships.iter().zip(live).find(|(kinship, (_, node))| {
        **kinship != Kinship::NoStart && (matches!(kinship, Kinship::Start(_)) || is_counter(node))
    });
    let joined = other_counter.map_or(Kinship::Start(0), |(kinship, _)| *kinship);

    for (kinship, (_, node)) in kinships.iter_mut().zip(live) {
        let shares_start_of_zero = joined == Kinship::Start(0) && node.atom == Atom::Integer(0);
        if *kinship == Kinship::NoStart || shares_start_of_zero {
            *kinship = joined;
        }
    }
    Some(joined)
}

const fn is_counter(node: &Node) -> bool {
    node.tally.is_some() || matches!(node.atom, Atom::Counter(_))
}

/// The integer that was set, before any increments.
pub(super) const fn start(node: &Node) -> Option<i64> {
    if let Atom::Integer(start) = node.atom { Some(start) } else { None }
}

fn descending(values: &[Id]) -> Vec<Id> {
    let mut values = values.to_vec();
    values.sort_unstable_by_key(|id| Reverse(*id));
    values
}
