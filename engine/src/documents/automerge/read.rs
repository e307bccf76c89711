//! Chooses the winners and conflicts of a document: reads the merged [tree](super::tree) as a [view](super::view).
//!
//! The tree holds every written value. A value is *live* until it is overwritten. A write inside an overwritten
//! container is *uncovered*, or *stranded*, if the overwriting author had not seen it. The rules look only at those two
//! kinds, which every snapshot keeps:
//!
//! - The live values of a field or element form groups that [*unite*](Kinship): each reads as one value. The group with
//!   the greatest id wins, and the others are *rivals*, which reads list as conflicts.
//! - An overwritten value with an uncovered write inside is a rival too.
//! - Insertions with one *identity* hash are one element. A move gives it a further position, a *marker*. It is shown
//!   at the first of its markers in list order, or else at the first of its insertions. Taking the first keeps the
//!   order of one body that several servers wrote.
//!
//! For example, three servers concurrently set a field to `7`, `{"a": 1}` and `{"b": 2}`, with ascending ids. The
//! objects unite and win as `{"a": 1, "b": 2}`, and `7` is a rival.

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
    let (history, tree, lives) = (&state.history, &state.merged, state.lives());
    let replacing = |life| lives.iter().filter(move |other| history.replaces(other, life));
    let shown = lives.iter().rev().filter(|life| replacing(life).next().is_none());
    let mut object = ViewReader { tree, hidden: &|_| false }.object(&shown.map(|life| life.root).collect::<Vec<_>>());

    // If a life was deleted and replaced, the writes that the new creation had not seen become rivals.
    for life in lives.iter().rev() {
        let Some(removed_by) = replacing(life).map(|other| other.root).max() else { continue };
        let hidden = |id: Id| replacing(life).any(|other| history.sees(&other.clock, id));
        let reader = ViewReader { tree, hidden: &hidden };
        for (key, values) in tree.fields(life.root) {
            let rivals = descending(values).into_iter().filter_map(|id| {
                let written_by = tree.uncovered_at(id, true, &hidden)?;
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
    Missing,
    Alone(Id),
}

struct ViewReader<'a> {
    tree: &'a Tree,
    /// Writes that count as covered, because a recreation of the document has seen them.
    hidden: &'a dyn Fn(Id) -> bool,
}

/// An element while its list is read.
#[derive(Default)]
struct Gathered {
    values: Vec<Id>,
    insertions: Vec<Id>,
    markers: Vec<Id>,
    /// The index in the sequence of the position that shows it.
    shown_at: Option<usize>,
}

impl ViewReader<'_> {
    /// Reads the union of `maps`, of which the greatest is first.
    fn object(&self, maps: &[Id]) -> Object {
        let mut object = Object::default();
        let mut read = |key: &Arc<str>, values: &[Id]| match self.field_or_element(values, false) {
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

    /// Reads the union of `lists`, of which the greatest is first.
    fn array(&self, lists: &[Id]) -> Array {
        let mut sequence: Vec<(Id, &Position)> = lists.iter().flat_map(|list| self.tree.sequence(*list)).collect();
        if lists.len() > 1 {
            sequence.sort_by_key(|(_, position)| position.segment);
        }

        // Gather the insertions of each element.
        let mut gathered: BTreeMap<(Digest, bool), Gathered> = BTreeMap::new();
        for (index, (id, position)) in sequence.iter().enumerate().filter(|(_, (_, at))| !at.values.is_empty()) {
            let element = gathered.entry(position.key()).or_default();
            element.values.extend(&position.values);
            if position.values.iter().any(|value| self.tree.node(*value).is_some_and(Node::is_live)) {
                element.insertions.push(*id);
                element.shown_at.get_or_insert(index);
            }
        }

        // Show a moved element at its first marker that no later move has superseded.
        for (index, (id, marker)) in sequence.iter().enumerate().filter(|(_, (_, at))| at.superseded_by.is_empty()) {
            for (insertion, position) in marker.moves.iter().filter_map(|id| Some((id, self.tree.position(*id)?))) {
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

        // Read the elements in list order.
        let mut gathered: Vec<_> = gathered.into_iter().collect();
        gathered.sort_by_key(|(_, element)| element.shown_at);
        let mut array = Array::default();
        for ((identity, _), Gathered { values, insertions, markers, shown_at }) in gathered {
            match (self.field_or_element(&values, true), shown_at.and_then(|index| sequence.get(index))) {
                (Ok(item), Some((id, position))) => {
                    let (position, values) = ((*id, position.list), item.stored.clone());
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

    /// Reads all values of a field or element. Returns only rivals if none is live.
    fn field_or_element(&self, values: &[Id], is_element: bool) -> Result<Item, Vec<Rival>> {
        if matches!(values, [only] if self.tree.node(*only).is_some_and(Node::is_live)) {
            return Ok(self.item(values));
        }
        let (mut live, mut stranded) = (Vec::new(), Vec::new());
        for (id, node) in values.iter().filter_map(|id| Some((*id, self.tree.node(*id)?))) {
            if node.is_live() {
                live.push((id, node));
            } else if let Some(written_by) = self.tree.stranded_in(id, self.hidden) {
                stranded.push(self.rival(&[id], written_by, node.overwritten_by.iter().map(|by| by.id).max()));
            }
        }
        stranded.sort_by_key(|rival| Reverse(rival.item.stored.first().copied()));
        let mut item = match &live[..] {
            [] => return Err(stranded),
            [(only, _)] => self.item(&[*only]),
            _ => {
                let mut groups = groups(live, is_element).into_iter();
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

    fn rival(&self, group: &[Id], written_by: Id, removed_by: Option<Id>) -> Rival {
        let is_current = group.iter().any(|id| self.tree.uncovered_at(*id, false, self.hidden).is_some());
        Rival { item: self.item(group), written_by, removed_by, is_current, was_equal: false }
    }

    /// Reads a group of values that unite, of which the greatest is first.
    fn item(&self, group: &[Id]) -> Item {
        let nodes = || group.iter().filter_map(|id| self.tree.node(*id));
        let content = match nodes().next().map_or(&Atom::Null, |node| &node.atom) {
            Atom::Map => Content::Object(self.object(group)),
            Atom::List => Content::Array(self.array(group)),
            Atom::Integer(_) | Atom::Counter(_) if nodes().any(is_counter) => {
                // The numbers of a group share their start, which counts once.
                let start = nodes().find_map(start).unwrap_or(0);
                let added = nodes().map(|node| node.total().unwrap_or(0).wrapping_sub(self::start(node).unwrap_or(0)));
                let repeats = nodes().flat_map(|node| &node.tally).flat_map(|tally| tally.repeats.values());
                let repeats = repeats.filter(|(_, originals)| originals.iter().any(|id| group.contains(id)));
                let total = added.chain(repeats.map(|(by, _)| by.wrapping_neg())).fold(start, i64::wrapping_add);
                Content::Scalar(Atom::Counter(total))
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
}

/// Sorts concurrent values into groups that unite. The winner is first.
fn groups(mut live: Vec<(Id, &Node)>, is_element: bool) -> Vec<Vec<Id>> {
    live.sort_by_key(|(id, _)| Reverse(*id));
    let counted: BTreeSet<i64> =
        live.iter().filter(|(_, node)| is_counter(node)).filter_map(|(_, n)| start(n)).collect();
    let kinship = |id: Id, node: &Node| match (&node.atom, node.shape) {
        (Atom::Map, _) if !is_element || node.is_legacy => Kinship::Map,
        (Atom::Map | Atom::List, Some(shape)) => Kinship::Shape(shape),
        (Atom::Integer(start), _) if counted.contains(start) => Kinship::Start(*start),
        // An earlier release did not record a counter's start.
        (Atom::Counter(_), _) if !node.is_legacy => Kinship::Missing,
        (_, _) => Kinship::Alone(id),
    };
    let mut kinships: Vec<Kinship> = live.iter().map(|(id, node)| kinship(*id, node)).collect();

    // Counters that began in a missing field join the greatest other counter, or else the numbers that start at zero.
    let has_missing = kinships.contains(&Kinship::Missing);
    let is_host = |(kinship, (_, node)): &(&Kinship, &(Id, &Node))| {
        **kinship != Kinship::Missing && (matches!(kinship, Kinship::Start(_)) || is_counter(node))
    };
    let host = kinships.iter().zip(&live).find(is_host).map_or(Kinship::Start(0), |(kinship, _)| *kinship);
    for (kinship, (_, node)) in kinships.iter_mut().zip(&live).filter(|_| has_missing) {
        if *kinship == Kinship::Missing || host == Kinship::Start(0) && node.atom == Atom::Integer(0) {
            *kinship = host;
        }
    }
    let mut indexes: BTreeMap<Kinship, usize> = BTreeMap::new();
    let mut groups: Vec<Vec<Id>> = Vec::new();
    for (kinship, (id, _)) in kinships.iter().zip(&live) {
        match groups.get_mut(*indexes.entry(*kinship).or_insert(usize::MAX)) {
            Some(group) => group.push(*id),
            None => {
                indexes.insert(*kinship, groups.len());
                groups.push(vec![*id]);
            }
        }
    }
    // If a plain number won, its first increment would also bring in the counters without a start.
    if has_missing
        && live.first().is_some_and(|(_, winner)| start(winner).is_some())
        && let Some(before) = indexes.get(&host).and_then(|index| groups.get_mut(..=*index))
    {
        before.rotate_right(1);
    }
    groups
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
