//! Turns a full state into the *slots* of the flat form: one for each field and element.
//!
//! A full state has two trees: the *merged* tree holds what the authors meant, and the *plain* tree what Automerge, and
//! so an earlier release, reads. This module walks the *view*, which is the merged tree as JSON, beside the plain tree.
//! It returns `None` unless both show the same values, and none has a *rival* that lost a conflict.
//!
//! Each value has an id in both trees. The walk collects these ids first, because slots store them as short numbers,
//! their *serials*, which must be assigned in ascending order.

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
    walk.visit_object(&view, None, Id::ROOT)?;
    while let Some((parent, item)) = walk.unvisited.pop_front() {
        let container = walk.found[parent].value;
        match &item.content {
            Content::Object(object) => walk.visit_object(object, Some(parent), container.plain)?,
            Content::Array(array) => walk.visit_array(array, parent, container)?,
            Content::Scalar(_) | Content::Incremented { .. } => {}
        }
    }

    // Assign the serials, to one run of consecutive ids at a time.
    let mut ids: Vec<Id> = walk.found.iter().flat_map(PendingSlot::ids).collect();
    ids.sort_unstable();
    ids.dedup();
    let mut slots = Slots::default();
    for run in ids.chunk_by(|id, next| id.plus(1) == Some(*next)) {
        if !is_seen(*run.last()?) {
            return None;
        }
        slots.assign_serials(run[0], u32::try_from(run.len()).ok()?)?;
    }

    // The walk has found each container before its contents, so a parent already has its slot.
    slots.reserve(Size { nodes: walk.found.len(), bytes: view.bytes() });
    let mut indexes: Vec<SlotIndex> = Vec::with_capacity(walk.found.len());
    for found in &walk.found {
        let parent = found.parent.map_or(SlotIndex::ROOT, |parent| indexes[parent]);
        indexes.push(found.add_to(&mut slots, parent)?);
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

/// The ids that one value or position has in the two trees.
#[derive(Clone, Copy)]
struct TreeIds {
    plain: Id,
    merged: Id,
}

/// A slot before its ids have serials.
struct PendingSlot<'a> {
    /// The index of its container in `found`. `None` for a top-level field.
    parent: Option<usize>,
    location: SlotLocation<'a>,
    value: TreeIds,
    literal: Literal<'a>,
}

/// Where a slot is in its container.
enum SlotLocation<'a> {
    Field(&'a str),
    Element {
        /// The position that holds the element's value.
        insertion: TreeIds,
        /// The merged position that shows it. It differs from the insertion after a move.
        shown_at: Id,
        /// The hash that equal concurrent insertions share.
        identity: Digest,
    },
}

impl<'a> FlattenWalk<'a> {
    /// Pairs the fields of `object` with the live fields of `plain_map`.
    fn visit_object(&mut self, object: &'a Object, parent: Option<usize>, plain_map: Id) -> Option<()> {
        let state = self.state;
        let mut plain_fields =
            state.plain.fields(plain_map).filter(|(_, values)| values.iter().any(|id| is_live(state, *id)));
        for (key, item) in &object.fields {
            let (_, values) = plain_fields.next().filter(|(plain_key, _)| *plain_key == key)?;
            self.visit_item(item, parent, SlotLocation::Field(key), values)?;
        }

        // The plain map must have no further field, and no removed field may have left a rival.
        (plain_fields.next().is_none() && object.removed.is_empty()).then_some(())
    }

    /// Pairs the elements of `array` with the live elements of the plain list.
    fn visit_array(&mut self, array: &'a Array, parent: usize, list: TreeIds) -> Option<()> {
        let state = self.state;
        let mut identities = BTreeSet::new();
        let positions = state.plain.sequence(list.plain).into_iter();
        let mut plain_elements = positions.filter(|(_, position)| position.values.iter().any(|id| is_live(state, *id)));

        for element in &array.elements {
            let (plain, position) = plain_elements.next()?;
            let ElementOrigin::Stored(stored) = &element.origin else { return None };
            // A slot cannot stand for several concurrent insertions.
            let [merged] = stored.insertions[..] else { return None };
            let (shown_at, _) = stored.position;
            let identity = stored.identity;

            // Both merged positions must be in this list, under an identity that no other element has.
            let agrees =
                |id: Id| state.merged.position(id).is_some_and(|at| (at.list, at.identity) == (list.merged, identity));
            if !agrees(merged) || !agrees(shown_at) || !identities.insert(identity) {
                return None;
            }

            let location = SlotLocation::Element { insertion: TreeIds { plain, merged }, shown_at, identity };
            self.visit_item(&element.item, Some(parent), location, &position.values)?;
        }

        (plain_elements.next().is_none() && array.removed.is_empty()).then_some(())
    }

    /// Records the slot of one field or element. `values` are the ones that it has in the plain tree.
    fn visit_item(
        &mut self,
        item: &'a Item,
        parent: Option<usize>,
        location: SlotLocation<'a>,
        values: &[Id],
    ) -> Option<()> {
        // Each tree must have exactly one value here.
        let state = self.state;
        let mut live = values.iter().copied().filter(|id| is_live(state, *id));
        let plain = live.next()?;
        let [merged] = item.stored[..] else { return None };
        if live.next().is_some() || !item.rivals.is_empty() {
            return None;
        }

        let literal = match &item.content {
            Content::Scalar(atom) => Literal::from_atom(atom)?,
            Content::Object(_) => Literal::Map,
            Content::Array(_) => Literal::List,
            Content::Incremented { .. } => return None,
        };
        let node = state.plain.node(plain)?;
        let plain_literal = if let Atom::Counter(_) = node.atom {
            node.total().map(Literal::Counter)
        } else {
            Literal::from_atom(&node.atom)
        };

        // The two values must be equal and stand only for each other. A *twin* is the same value from a retry.
        let is_one_to_one = state.copies.origins(&plain) == [merged] && !state.merged.node(merged)?.has_twins();
        if !is_one_to_one || plain_literal != Some(literal) {
            return None;
        }

        if node.atom.is_container() {
            self.unvisited.push_back((self.found.len(), item));
        }
        self.found.push(PendingSlot { parent, location, value: TreeIds { plain, merged }, literal });
        Some(())
    }
}

impl PendingSlot<'_> {
    /// The ids that need a serial. They often all equal that of the plain value, so that one is listed only once.
    fn ids(&self) -> impl Iterator<Item = Id> {
        let positions = match self.location {
            SlotLocation::Element { insertion: TreeIds { plain, merged }, shown_at, .. } => {
                Some([plain, merged, shown_at])
            }
            SlotLocation::Field(_) => None,
        };
        let TreeIds { plain, merged } = self.value;
        let others = std::iter::once(merged).chain(positions.into_iter().flatten()).filter(move |id| *id != plain);
        others.chain([plain])
    }

    fn add_to(&self, slots: &mut Slots, parent: SlotIndex) -> Option<SlotIndex> {
        let serial = |id: Id| slots.ids().serial(id);
        let id_pair =
            |TreeIds { plain, merged }: TreeIds| Some(IdPair { plain: serial(plain)?, merged: serial(merged)? });
        let value = id_pair(self.value)?;
        match self.location {
            SlotLocation::Field(key) => slots.add_field(parent, key, value, self.literal),
            SlotLocation::Element { insertion, shown_at, identity } => {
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
