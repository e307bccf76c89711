//! The values of a document, overwritten ones included, as a tree of operations.
//!
//! A field or element holds every value that was written to it. A value is *live* until an operation overwrites it.
//! Overwriting a container also *covers* what its author had seen inside, so whatever is still uncovered in there was
//! written concurrently.
//!
//! A list is a tree of *positions* (RGA): each follows the position that its author saw before it, and of two that
//! follow the same one, the greater id comes first. An insertion creates a position that holds the element's values. A
//! move creates a *marker*: a position that only names the element (Kleppmann, "Moving Elements in List CRDTs", 2020).
//!
//! All mutations commute, and each costs a few lookups, apart from covering. Order is computed when reading.
//!
//! For example, A removes the object `{"x": 1}` while B adds `"y": 2` to it. The removal covers `x`, but not `y`. That
//! write is *stranded*, and reads list the object as a conflict.
//!
//! # Concurrent writes that read as one
//!
//! Such writes *unite*, as two objects in one field do. This tree stores them apart, with what a read needs to unite
//! them:
//!
//! | Two servers each | The tree records |
//! |---|---|
//! | create the list `[a]` in one field | equal *shapes*: hashes of the values as they were written |
//! | turn `[a]` into `[a, b]` | two positions with one *identity*, a hash that names the element |
//! | insert an element for one retried request | one identity too, and the values inside as *twins* |
//! | increment different counters for one retried request | one increment as a *repeat* of the other |
//!
//! Each change that carries out a retried request is an *attempt*. A *legacy* write comes from an earlier release. An
//! *atom* is a scalar, or an empty map or list. A parameter `seen` tells whether the author of the change that is being
//! applied had seen an operation.

use std::collections::BTreeMap;
use std::sync::Arc;

use serde::{Deserialize, Serialize};

use super::id_map::IdMap;
use super::identity::Digest;
use super::op::{Atom, Author, Id, OpKey, Target};
use super::retries::Increment;
use crate::documents::JSON_DEPTH_MAX;

#[derive(Clone, Debug, Default)]
pub(super) struct Tree {
    /// The top-level maps. Each creation of the document can have its own.
    roots: BTreeMap<Id, Fields>,
    nodes: IdMap<Node>,
    positions: IdMap<Position>,
    /// The positions with [`Tag::Current`], by list and identity.
    tagged: BTreeMap<(Id, Digest), Vec<Id>>,
}

/// The ids of all values that were written to each field of a map.
pub(super) type Fields = BTreeMap<Arc<str>, Vec<Id>>;

/// One written value.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) struct Node {
    /// The field or element that holds the value. [`Tree::add`] turns an [`OpKey::After`] into the new element.
    pub(super) target: Target,
    pub(super) atom: Atom,
    pub(super) overwritten_by: Vec<Writer>,
    pub(super) is_covered: bool,
    /// Written without a [note](super::note).
    pub(super) is_legacy: bool,
    /// A hash of what a container held when it was created, if that decides what it unites with.
    pub(super) shape: Option<Digest>,
    pub(super) tally: Option<Box<IncrementTally>>,
    /// The same value as other attempts of one request wrote it. They are overwritten and covered together.
    twins: Box<[Id]>,
    #[serde(skip)]
    children: Children,
    #[serde(skip)]
    depth: u8,
}

/// An operation that overwrote or incremented a value.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(super) struct Writer {
    pub(super) id: Id,
    pub(super) is_legacy: bool,
}

/// The increments of a number.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(super) struct IncrementTally {
    pub(super) sum: i64,
    /// Each author's latest increment, unless it is covered.
    pub(super) uncovered: BTreeMap<Author, Writer>,
    /// The repeats by their ids, each with its amount and the counters that the other attempts have incremented. If
    /// this counter unites with one of those, a read leaves the amount out, so that the request counts once.
    pub(super) repeats: BTreeMap<Id, (i64, Vec<Id>)>,
}

#[derive(Clone, Debug, Default)]
enum Children {
    #[default]
    None,
    Fields(Fields),
    Positions(Vec<Id>),
}

/// A place in a list, created by an insertion or a move. It stays when its element is removed.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(super) struct Position {
    pub(super) list: Id,
    pub(super) after: Option<Id>,
    /// Insertions with one identity are one element.
    pub(super) identity: Digest,
    pub(super) tag: Tag,
    /// How many of the list's initial elements precede this position, itself included. If `[a, b]` has become
    /// `[a, x, b]`, the segments are 1, 1 and 2. A read interleaves lists that unite by sorting on this number.
    pub(super) segment: u32,
    /// For a marker, the insertions of the element that it moves.
    pub(super) moves: Vec<Id>,
    /// The later moves of a marker's element.
    pub(super) superseded_by: Vec<Id>,
    #[serde(skip)]
    pub(super) values: Vec<Id>,
}

/// Whether another insertion can have a position's identity. A position that can share it is *tagged*.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum Tag {
    /// The identity is unique in this list. Only another list's insertion can share it, if the two lists unite.
    #[default]
    None,
    /// A concurrent insertion with this identity is the same element.
    Current,
    /// A writer saw this element removed and gave its identity to a new one. If a concurrent replacement brings this
    /// element back, it is a separate one.
    Retired,
}

impl Position {
    /// Insertions with equal keys are one element.
    pub(super) fn key(&self) -> (Digest, bool) {
        (self.identity, self.tag == Tag::Retired)
    }
}

impl Node {
    pub(super) fn new(target: Target, atom: Atom, is_legacy: bool) -> Self {
        Self {
            target,
            atom,
            overwritten_by: Vec::new(),
            is_covered: false,
            is_legacy,
            shape: None,
            tally: None,
            twins: Box::default(),
            children: Children::None,
            depth: 0,
        }
    }

    /// The same value without its children.
    pub(super) fn alone(&self) -> Self {
        Self {
            overwritten_by: self.overwritten_by.clone(),
            is_covered: self.is_covered,
            shape: self.shape,
            tally: self.tally.clone(),
            twins: self.twins.clone(),
            ..Self::new(self.target.clone(), self.atom.clone(), self.is_legacy)
        }
    }

    pub(super) fn is_live(&self) -> bool {
        self.overwritten_by.is_empty()
    }

    pub(super) fn has_twins(&self) -> bool {
        !self.twins.is_empty()
    }

    /// The shape of the value when it was written. `None` for a container that has none.
    pub(super) fn first_shape(&self) -> Option<Digest> {
        self.shape.or_else(|| (!self.atom.is_container()).then(|| Digest::scalar_shape(&self.atom)))
    }

    /// The value of an integer or counter, with its increments.
    pub(super) fn total(&self) -> Option<i64> {
        let (Atom::Integer(start) | Atom::Counter(start)) = self.atom else { return None };
        Some(start.wrapping_add(self.tally.as_ref().map_or(0, |tally| tally.sum)))
    }
}

impl Tree {
    pub(super) fn add_root(&mut self, root: Id) {
        self.roots.entry(root).or_default();
    }

    /// Adds a value. [`OpKey::After`] also creates its position. `None` if the target does not exist.
    pub(super) fn add(&mut self, id: Id, mut node: Node) -> Option<()> {
        let container = node.target.container;
        node.depth = if self.roots.contains_key(&container) { 1 } else { self.nodes.get(&container)?.depth + 1 };
        let is_too_deep = node.atom.is_container() && usize::from(node.depth) >= JSON_DEPTH_MAX;
        if is_too_deep || self.nodes.contains_key(&id) || self.roots.contains_key(&id) {
            return None;
        }

        if let OpKey::After(after) = node.target.key {
            self.add_position(id, Position { list: container, after, ..Position::default() })?;
            node.target.key = OpKey::Element(id);
        }
        match &node.target.key {
            OpKey::Field(key) => push(self.fields_mut(container)?.entry(Arc::clone(key)).or_default(), id),
            OpKey::Element(element) => {
                let position = self.positions.get_mut(element)?;
                let is_marker = !position.moves.is_empty();
                if position.list != container || is_marker {
                    return None;
                }
                push(&mut position.values, id);
            }
            OpKey::After(_) => return None,
        }

        node.children = match node.atom {
            Atom::Map => Children::Fields(Fields::new()),
            Atom::List => Children::Positions(Vec::new()),
            Atom::Null
            | Atom::Bool(_)
            | Atom::Integer(_)
            | Atom::Unsigned(_)
            | Atom::Float(_)
            | Atom::Text(_)
            | Atom::Counter(_) => Children::None,
        };
        self.nodes.insert(id, node);
        Some(())
    }

    /// `None` if the list or the preceding position does not exist.
    pub(super) fn add_position(&mut self, id: Id, mut position: Position) -> Option<()> {
        if let Some(after) = position.after {
            let before = self.positions.get(&after).filter(|before| before.list == position.list && after < id)?;
            position.segment = position.segment.max(before.segment);
        }
        let Children::Positions(positions) = &mut self.nodes.get_mut(&position.list)?.children else { return None };
        if self.positions.contains_key(&id) {
            return None;
        }

        positions.push(id);
        if position.tag == Tag::Current {
            self.tagged.entry((position.list, position.identity)).or_default().push(id);
        }
        self.positions.insert(id, position);
        Some(())
    }

    /// Gives a new position an identity that concurrent insertions can share, and retires the `seen` ones that had it.
    pub(super) fn tag(&mut self, id: Id, identity: Digest, seen: &impl Fn(Id) -> bool) -> Option<()> {
        let position = self.positions.get_mut(&id)?;
        (position.identity, position.tag) = (identity, Tag::Current);
        let tagged = self.tagged.entry((position.list, identity)).or_default();
        for earlier in tagged.extract_if(.., |earlier| seen(*earlier)) {
            self.positions.get_mut(&earlier)?.tag = Tag::Retired;
        }
        tagged.push(id);
        Some(())
    }

    /// Marks a value and its twins as overwritten. Returns `None` if the value does not exist.
    pub(super) fn overwrite(&mut self, id: Id, by: Writer) -> Option<()> {
        for id in self.nodes.get(&id)?.twins.clone().into_iter().chain([id]) {
            if let Some(node) = self.nodes.get_mut(&id) {
                push(&mut node.overwritten_by, by);
            }
        }
        Some(())
    }

    /// Pairs a new element with the concurrent insertions of its identity. Each value inside it becomes the *twin* of
    /// the corresponding value there, so that a writer that removes one removes both.
    pub(super) fn pair_with_attempts(&mut self, id: Id) -> Option<()> {
        // List the element and all values inside it.
        let mut values = vec![id];
        let mut done = 0;
        while let Some(value) = values.get(done).copied() {
            values.extend(self.children(value));
            done += 1;
        }

        let position = self.positions.get(&id)?;
        let attempts = self.tagged.get(&(position.list, position.identity))?.clone();
        for attempt in attempts.into_iter().filter(|attempt| *attempt != id) {
            // Both attempts write the same run of operations, so twins are equally far from their insertions.
            let twin = |value: &Id| {
                let twin = attempt.plus(value.counter.checked_sub(id.counter)?)?;
                let (node, other) = (self.nodes.get(value)?, self.nodes.get(&twin)?);
                (node.atom == other.atom && node.shape == other.shape).then_some((*value, twin))
            };

            // Either every value has a twin in this attempt, or none is paired.
            let Some(pairs) = values.iter().map(twin).collect::<Option<Vec<_>>>() else { continue };
            for (value, twin) in pairs {
                let other = self.nodes.get_mut(&twin)?;
                other.twins = [&other.twins[..], &[value]].concat().into();

                // What has overwritten or covered the twin applies to the new value too.
                let overwritten_by = other.overwritten_by.clone();
                let is_covered = other.is_covered;
                let node = self.nodes.get_mut(&value)?;
                node.twins = [&node.twins[..], &[twin]].concat().into();
                node.overwritten_by.extend(overwritten_by);
                node.is_covered |= is_covered;
            }
        }
        Some(())
    }

    /// Covers the values and increments inside `id` that the author of an overwrite had `seen`, but not `id` itself.
    pub(super) fn cover(&mut self, id: Id, seen: &impl Fn(Id) -> bool) {
        let mut next = vec![id];
        while let Some(inner) = next.pop() {
            next.extend(self.children(inner).filter(|child| seen(*child)));
            let Some(node) = self.nodes.get_mut(&inner) else { continue };
            if let Some(tally) = &mut node.tally {
                tally.uncovered.retain(|_, increment| !seen(increment.id));
            }
            if inner == id {
                continue;
            }

            node.is_covered = true;
            for twin in node.twins.clone() {
                if let Some(twin) = self.nodes.get_mut(&twin) {
                    twin.is_covered = true;
                }
            }
        }
    }

    /// Adds `amount` to a number, and records `by` as an uncovered write. Returns `None` unless `id` is an integer or
    /// counter.
    pub(super) fn increment(&mut self, id: Id, amount: i64, by: Option<Writer>) -> Option<()> {
        let node = self.nodes.get_mut(&id).filter(|node| node.total().is_some())?;
        let tally = node.tally.get_or_insert_default();
        tally.sum = tally.sum.wrapping_add(amount);
        tally.uncovered.extend(by.map(|by| (by.id.author, by)));
        Some(())
    }

    /// Records an increment as a repeat: another attempt of its request has incremented the counter `original`.
    pub(super) fn repeat(&mut self, Increment { id, counter, by }: Increment, original: Id) {
        if let Some(node) = self.nodes.get_mut(&counter) {
            let tally = node.tally.get_or_insert_default();
            let (_, originals) = tally.repeats.entry(id).or_insert((by, Vec::new()));
            originals.push(original);
        }
    }

    pub(super) fn node(&self, id: Id) -> Option<&Node> {
        self.nodes.get(&id)
    }

    pub(super) fn position(&self, id: Id) -> Option<&Position> {
        self.positions.get(&id)
    }

    pub(super) fn position_mut(&mut self, id: Id) -> Option<&mut Position> {
        self.positions.get_mut(&id)
    }

    pub(super) fn set_shape(&mut self, id: Id, shape: Digest) {
        if let Some(node) = self.nodes.get_mut(&id) {
            node.shape = Some(shape);
        }
    }

    /// The values of each field of a map.
    pub(super) fn fields(&self, map: Id) -> impl Iterator<Item = (&Arc<str>, &Vec<Id>)> {
        self.fields_of(map).into_iter().flatten()
    }

    /// All values of a field or element.
    pub(super) fn values(&self, Target { container, key }: &Target) -> &[Id] {
        let values = match key {
            OpKey::Field(key) => self.fields_of(*container).and_then(|fields| fields.get(key)),
            OpKey::Element(element) => self.positions.get(element).map(|position| &position.values),
            OpKey::After(_) => None,
        };
        values.map_or(&[], Vec::as_slice)
    }

    /// The positions of a list in the order of their application.
    pub(super) fn positions(&self, list: Id) -> &[Id] {
        match self.nodes.get(&list).map(|node| &node.children) {
            Some(Children::Positions(positions)) => positions,
            Some(Children::Fields(_) | Children::None) | None => &[],
        }
    }

    /// The positions of a list in list order, those of removed elements included.
    pub(super) fn sequence(&self, list: Id) -> Vec<(Id, &Position)> {
        let mut positions: Vec<(Id, &Position)> =
            self.positions(list).iter().filter_map(|id| Some((*id, self.positions.get(id)?))).collect();
        // A list that was only appended to is in order already.
        if positions.is_sorted_by(|(id, _), (_, next)| next.after == Some(*id)) {
            return positions;
        }

        // Walk the tree depth first. The stack yields the follower with the greatest id first.
        positions.sort_by_key(|(id, position)| (position.after, *id));
        let followers = |after: Option<Id>| {
            let first = positions.partition_point(|(_, position)| position.after < after);
            positions.get(first..).unwrap_or_default().iter().take_while(move |(_, position)| position.after == after)
        };
        let mut order = Vec::with_capacity(positions.len());
        let mut next: Vec<_> = followers(None).collect();
        while let Some((id, position)) = next.pop() {
            order.push((*id, *position));
            next.extend(followers(Some(*id)));
        }
        order
    }

    /// All values directly inside a container.
    pub(super) fn children(&self, container: Id) -> impl Iterator<Item = Id> {
        let elements = self.positions(container).iter().filter_map(|id| self.positions.get(id));
        let fields = self.fields(container).flat_map(|(_, values)| values);
        fields.chain(elements.flat_map(|position| &position.values)).copied()
    }

    /// The greatest id of an uncovered write inside `id`. Legacy writes count only if `counts_legacy`.
    ///
    /// A write is `hidden`, and never counts, if a later creation of the document has seen it.
    pub(super) fn uncovered_in(&self, id: Id, counts_legacy: bool, hidden: &dyn Fn(Id) -> bool) -> Option<Id> {
        let counts = |by: &Writer| (counts_legacy || !by.is_legacy) && !hidden(by.id);
        let tally = self.nodes.get(&id)?.tally.iter().flat_map(|tally| tally.uncovered.values());
        let increments = tally.filter(|by| counts(by)).map(|by| by.id);
        let inner = self.children(id).filter_map(|child| self.uncovered_at(child, counts_legacy, hidden));
        increments.chain(inner).max()
    }

    /// Like [`Tree::uncovered_in`], but counts the value itself too.
    pub(super) fn uncovered_at(&self, id: Id, counts_legacy: bool, hidden: &dyn Fn(Id) -> bool) -> Option<Id> {
        let node = self.nodes.get(&id)?;
        if !node.is_live() {
            return self.stranded_in(id, hidden);
        }
        let counts = !node.is_covered && (counts_legacy || !node.is_legacy) && !hidden(id);
        self.uncovered_in(id, counts_legacy, hidden).or(counts.then_some(id))
    }

    /// The greatest id of a stranded write inside the overwritten value `id`: one that no overwrite has seen.
    pub(super) fn stranded_in(&self, id: Id, hidden: &dyn Fn(Id) -> bool) -> Option<Id> {
        let node = self.nodes.get(&id)?;

        // A value that is written only to be listed as a conflict (`OpRole::Loses`) overwrites itself.
        let was_written_as_loser = matches!(node.overwritten_by[..], [by] if by.id == id);
        if was_written_as_loser && !node.is_covered && !hidden(id) {
            return Some(id);
        }

        let can_hold_writes = node.atom.is_container() || node.tally.is_some();
        if !can_hold_writes {
            return None;
        }

        // An earlier release trims a legacy write away if all overwrites are legacy too. Such a write must not count
        // here either, or the result would depend on which release has trimmed.
        let counts_legacy = node.overwritten_by.iter().any(|by| !by.is_legacy);
        self.uncovered_in(id, counts_legacy, hidden)
    }

    /// The number of values, overwritten ones included.
    pub(super) const fn len(&self) -> usize {
        self.nodes.len()
    }

    /// Approximate heap bytes, without text.
    pub(super) fn weight(&self) -> usize {
        const NODE_BYTES: usize = 360;
        const POSITION_BYTES: usize = 280;
        self.nodes.len() * NODE_BYTES + self.positions.len() * POSITION_BYTES
    }

    fn fields_of(&self, map: Id) -> Option<&Fields> {
        match self.nodes.get(&map).map(|node| &node.children) {
            Some(Children::Fields(fields)) => Some(fields),
            Some(Children::Positions(_) | Children::None) => None,
            None => self.roots.get(&map),
        }
    }

    fn fields_mut(&mut self, map: Id) -> Option<&mut Fields> {
        match self.nodes.get_mut(&map).map(|node| &mut node.children) {
            Some(Children::Fields(fields)) => Some(fields),
            Some(Children::Positions(_) | Children::None) => None,
            None => self.roots.get_mut(&map),
        }
    }
}

/// Most of these lists hold one item, and a `Vec` would reserve four.
fn push<T>(list: &mut Vec<T>, item: T) {
    if list.is_empty() {
        list.reserve_exact(1);
    }
    list.push(item);
}
