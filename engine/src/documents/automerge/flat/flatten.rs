//! Turns a full state into the *slots* of the flat form: one for each field and element.
//!
//! A full state has two trees: the *merged* tree holds what the authors meant, and the *plain* tree what Automerge, and
//! so an earlier release, reads. This module walks the *view*, which is the merged tree as JSON, beside the plain tree.
//! It returns `None` unless both show the same values, and none has a *rival* that lost a conflict. A `host` is the
//! plain map or list that corresponds to a container of the view.

use std::collections::{BTreeSet, VecDeque};

use super::slots::{ElementPosition, IdPair, Identity, Size, SlotIndex, Slots};
use crate::documents::automerge::identity::Digest;
use crate::documents::automerge::op::{Atom, Id};
use crate::documents::automerge::read;
use crate::documents::automerge::rows::Literal;
use crate::documents::automerge::state::FullState;
use crate::documents::automerge::tree::Node;
use crate::documents::automerge::view::{Array, Content, ElementOrigin, Item, Object};

/// Builds the slots. `is_seen` tells whether the document's head has seen an operation, and must hold for every id that
/// the slots name.
pub(super) fn slots(state: &FullState, is_seen: impl Fn(Id) -> bool) -> Option<Slots> {
    let view = read::document(state);
    let mut walk = FlattenWalk { state, found: Vec::new(), unvisited: VecDeque::new() };
    walk.object(&view, None, Id::ROOT)?;
    while let Some((number, item)) = walk.unvisited.pop_front() {
        let [plain, merged] = walk.found[number].value;
        match &item.content {
            Content::Object(object) => walk.object(object, Some(number), plain)?,
            Content::Array(array) => walk.array(array, number, [plain, merged])?,
            Content::Scalar(_) | Content::Incremented { .. } => {}
        }
    }

    // Slots store short numbers for ids, which must be assigned in ascending order.
    let mut ids: Vec<Id> = walk.found.iter().flat_map(PendingSlot::ids).collect();
    ids.sort_unstable();
    ids.dedup();
    let mut slots = Slots::default();
    for run in ids.chunk_by(|id, next| id.plus(1) == Some(*next)) {
        is_seen(*run.last()?).then(|| slots.assign_serials(run[0], u32::try_from(run.len()).ok()?))??;
    }
    slots.reserve(Size { nodes: walk.found.len(), bytes: view.bytes() });
    let mut indexes: Vec<SlotIndex> = Vec::with_capacity(walk.found.len());
    for found in &walk.found {
        indexes.push(found.add_to(&mut slots, found.parent.map_or(SlotIndex::ROOT, |parent| indexes[parent]))?);
    }
    Some(slots)
}

/// Visits the view breadth first, so that the slots of a container become neighbours.
struct FlattenWalk<'a> {
    state: &'a FullState,
    found: Vec<PendingSlot<'a>>,
    /// Containers, with their indexes in `found`.
    unvisited: VecDeque<(usize, &'a Item)>,
}

/// A slot before its ids have numbers. Of a pair of ids, the plain one is first.
struct PendingSlot<'a> {
    parent: Option<usize>,
    heading: Heading<'a>,
    value: [Id; 2],
    literal: Literal<'a>,
}

/// Where a slot is in its container. [`ElementPosition`] explains the fields of an element.
enum Heading<'a> {
    Field(&'a str),
    Element { insertion: [Id; 2], shown_at: Id, identity: Digest },
}

impl<'a> FlattenWalk<'a> {
    fn object(&mut self, object: &'a Object, parent: Option<usize>, host: Id) -> Option<()> {
        let state = self.state;
        let mut held = state.plain.fields(host).filter(|(_, values)| values.iter().any(|id| is_live(state, *id)));
        for (key, item) in &object.fields {
            let (_, values) = held.next().filter(|(plain, _)| *plain == key)?;
            self.item(item, parent, Heading::Field(key), values)?;
        }
        (held.next().is_none() && object.removed.is_empty()).then_some(())
    }

    fn array(&mut self, array: &'a Array, parent: usize, [host, list]: [Id; 2]) -> Option<()> {
        let (state, mut identities) = (self.state, BTreeSet::new());
        let mut held = state.plain.sequence(host).into_iter();
        let mut next = || held.find(|(_, position)| position.values.iter().any(|id| is_live(state, *id)));
        for element in &array.elements {
            let (ElementOrigin::Stored(stored), (plain, position)) = (&element.origin, next()?) else { return None };
            let (&[insertion], (shown_at, _), identity) = (&stored.insertions[..], stored.position, stored.identity)
            else {
                return None;
            };
            let agrees =
                |id: Id| state.merged.position(id).is_some_and(|at| (at.list, at.identity) == (list, identity));
            (agrees(insertion) && agrees(shown_at) && identities.insert(identity)).then_some(())?;
            let heading = Heading::Element { insertion: [plain, insertion], shown_at, identity };
            self.item(&element.item, Some(parent), heading, &position.values)?;
        }
        (next().is_none() && array.removed.is_empty()).then_some(())
    }

    /// `values` are those of the same field or element in the plain tree.
    fn item(&mut self, item: &'a Item, parent: Option<usize>, heading: Heading<'a>, values: &[Id]) -> Option<()> {
        let state = self.state;
        let mut live = values.iter().copied().filter(|id| is_live(state, *id));
        let (Some(plain), None, &[merged], []) = (live.next(), live.next(), &item.stored[..], &item.rivals[..]) else {
            return None;
        };
        let literal = match &item.content {
            Content::Scalar(atom) => Literal::from_atom(atom)?,
            Content::Object(_) => Literal::Map,
            Content::Array(_) => Literal::List,
            Content::Incremented { .. } => return None,
        };
        let node = state.plain.node(plain)?;
        let shown = if let Atom::Counter(_) = node.atom {
            node.total().map(Literal::Counter)
        } else {
            Literal::from_atom(&node.atom)
        };
        let is_alone = state.copies.origins(&plain) == [merged] && !state.merged.node(merged)?.has_twins();
        (is_alone && shown == Some(literal)).then_some(())?;
        if node.atom.is_container() {
            self.unvisited.push_back((self.found.len(), item));
        }
        self.found.push(PendingSlot { parent, heading, value: [plain, merged], literal });
        Some(())
    }
}

impl PendingSlot<'_> {
    fn ids(&self) -> impl Iterator<Item = Id> {
        let positions = match self.heading {
            Heading::Element { insertion: [plain, merged], shown_at, .. } => Some([plain, merged, shown_at]),
            Heading::Field(_) => None,
        };
        let [plain, _] = self.value;
        let others = self.value.into_iter().chain(positions.into_iter().flatten()).filter(move |id| *id != plain);
        others.chain([plain])
    }

    fn add_to(&self, slots: &mut Slots, parent: SlotIndex) -> Option<SlotIndex> {
        let serial = |id: Id| slots.ids().serial(id);
        let id_pair = |[plain, merged]: [Id; 2]| Some(IdPair { plain: serial(plain)?, merged: serial(merged)? });
        let value = id_pair(self.value)?;
        match self.heading {
            Heading::Field(key) => slots.add_field(parent, key, value, self.literal),
            Heading::Element { insertion, shown_at, identity } => {
                let identity = Identity::Known(identity);
                let element_position =
                    ElementPosition { insertion: id_pair(insertion)?, shown_at: serial(shown_at)?, identity };
                slots.add_element(parent, slots.children(parent).len(), element_position, value, self.literal)
            }
        }
    }
}

fn is_live(state: &FullState, plain: Id) -> bool {
    state.plain.node(plain).is_some_and(Node::is_live)
}
