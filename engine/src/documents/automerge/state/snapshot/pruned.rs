//! The parts of a [tree](crate::documents::automerge::trees::Tree) as a snapshot stores them, and their way back into
//! trees.
//!
//! These types are a stored format: their fields and the order of those can never change.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

use crate::documents::automerge::format::{Atom, Digest, Id, Literal, Op, OpKey, Target};
use crate::documents::automerge::trees::{
    Datum, Flag, FlagSet, IncrementTally, Overwrite, Pool, SeenOps, Serial, SlotKey, Tag, TreeAddress, TreePair,
    TreeSteps, Writer, narrow,
};

/// The kept parts of a tree, by ascending id. Each refers only to lower ids, or to the position with its own id.
#[derive(Default, Serialize, Deserialize)]
pub(super) struct Pruned {
    pub(super) nodes: Vec<(Id, Node)>,
    pub(super) positions: Vec<(Id, Position)>,
}

/// One written value.
#[derive(Serialize, Deserialize)]
pub(super) struct Node {
    /// The field or element that holds the value.
    pub(super) target: Target,
    pub(super) atom: Atom,
    pub(super) overwritten_by: Vec<Writer>,
    pub(super) is_covered: bool,
    pub(super) is_legacy: bool,
    pub(super) shape: Option<Digest>,
    pub(super) tally: Option<Box<IncrementTally>>,
    pub(super) duplicates: Vec<Id>,
}

/// A place in a list, created by an insertion or a move.
#[derive(Serialize, Deserialize)]
pub(super) struct Position {
    pub(super) list: Id,
    pub(super) after: Option<Id>,
    pub(super) identity: Digest,
    pub(super) tag: Tag,
    pub(super) segment: u32,
    /// For a marker, the insertions of the element that it moves.
    pub(super) moves: Vec<Id>,
    pub(super) superseded_by: Vec<Id>,
}

/// Maps the values and positions of the plain tree to the merged ones.
#[derive(Default, Serialize, Deserialize)]
pub(super) struct PrunedCopies {
    pub(super) values: BTreeMap<Id, Vec<Id>>,
    pub(super) positions: BTreeMap<Id, Id>,
}

/// All that a snapshot holds of the trees besides the plain operations.
#[derive(Default, Serialize, Deserialize)]
pub(super) struct MergedParts {
    pub(super) tree: Pruned,
    /// Texts are left out of `tree` if the plain tree has them. Ascending.
    pub(super) shared_texts: Vec<Id>,
    pub(super) copies: PrunedCopies,
}

/// Builds both trees from untrusted parts. `roots` are the top-level maps of the merged one.
pub(super) fn restore(plain: Vec<Op>, parts: MergedParts, roots: &BTreeSet<Id>) -> Option<TreePair> {
    let MergedParts { tree: Pruned { nodes, positions }, shared_texts, copies } = parts;
    let merged_ids = nodes.iter().map(|(id, _)| *id).chain(positions.iter().map(|(id, _)| *id));
    let (mut trees, mut steps) = empty_trees(plain, merged_ids);
    for root in roots {
        trees.prepare(*root);
    }
    if !trees.apply_plain(&mut steps, SeenOps::All) {
        return None;
    }

    // Add the parts in the order of their ids, so that each finds what it refers to.
    let mut positions = positions.into_iter().peekable();
    for (id, node) in nodes {
        let is_insertion = |(at, position): &(Id, Position)| *at == id && position.moves.is_empty();
        while let Some((at, position)) = positions.next_if(|next| next.0 <= id && !is_insertion(next)) {
            add_empty_position(&mut trees, at, position)?;
        }
        let position = positions.next_if(is_insertion).map(|(_, position)| position);
        add_node(&mut trees, id, node, position, shared_texts.binary_search(&id).is_ok())?;
    }
    positions.try_for_each(|(id, position)| add_empty_position(&mut trees, id, position))?;

    let pool = &mut trees.pool;
    for (copy, origins) in copies.values {
        trees.copies.add_value(pool, pool.serial(copy)?, &origins);
    }
    for (copy, origin) in copies.positions {
        trees.copies.add_position(pool, pool.serial(copy)?, origin);
    }
    Some(trees)
}

/// Builds both trees from the operations of release 0.1.0, without the invalid ones.
pub(super) fn translate(plain: Vec<Op>) -> TreePair {
    let (mut trees, mut steps) = empty_trees(plain, std::iter::empty());
    let root = trees.prepare(Id::ROOT);
    trees.apply_plain(&mut steps, SeenOps::All);
    trees.apply_merged(&steps, None, root, SeenOps::All, &|_, _| false);
    trees
}

/// Gives all ids their serials, and converts the plain operations.
fn empty_trees(plain: Vec<Op>, other_ids: impl Iterator<Item = Id>) -> (TreePair, TreeSteps) {
    // In this order, the values that one change has put into a container have consecutive serials again.
    let mut ids: Vec<Id> = plain.iter().map(|op| op.id).chain(other_ids).collect();
    ids.sort_by_key(|id| (id.author, id.counter));
    ids.dedup();

    let mut pool = Pool::default();
    for run in ids.chunk_by(|id, next| id.plus(1) == Some(*next)) {
        pool.add_ids(run[0], narrow(run.len()));
    }

    let mut steps = TreeSteps::default();
    for op in plain {
        steps.push(&op, pool.serial_or_invalid(op.id), &mut pool, Pool::serial_or_invalid);
    }
    (TreePair { pool, ..TreePair::default() }, steps)
}

/// Adds a value to the merged tree, with the position that it has inserted.
fn add_node(trees: &mut TreePair, id: Id, node: Node, position: Option<Position>, has_shared_text: bool) -> Option<()> {
    let TreePair { pool, merged, plain, .. } = trees;
    let value = pool.serial(id)?;

    // The plain tree has usually put the same name and text into the pool.
    let plain_key = plain.is_value(value).then(|| plain.address(value).key);
    let key = match (&position, &node.target.key, plain_key) {
        (Some(position), _, _) => SlotKey::After(position.after.map(|after| pool.serial_or_invalid(after))),
        (None, OpKey::Field(name), Some(SlotKey::Field(known))) if pool.text(known) == &**name => SlotKey::Field(known),
        (None, _, _) => TreeAddress::from_target(&node.target, pool, Pool::serial_or_invalid).key,
    };
    let datum = match (has_shared_text, plain.datum(value)) {
        (true, text @ Datum::Text(_)) => text,
        (true, _) => return None,
        (false, _) => Datum::new(Literal::from_atom(&node.atom), pool),
    };
    let flags = FlagSet::NONE.with(Flag::Legacy, node.is_legacy).with(Flag::Covered, node.is_covered);
    merged.add(pool, value, TreeAddress { container: pool.serial(node.target.container)?, key }, datum, flags)?;

    if let Some(shape) = node.shape {
        merged.set_shape(value, shape);
    }
    if let Some(tally) = node.tally {
        *merged.tally_mut(value) = *tally;
    }
    for duplicate in node.duplicates {
        merged.add_duplicate(value, pool.intern(duplicate));
    }
    for Writer { id, is_legacy } in node.overwritten_by {
        let by = pool.intern(id);
        merged.remove_uncovered(pool, value, Overwrite { by, is_legacy });
    }

    if let Some(position) = position {
        complete_position(trees, value, position);
    }
    Some(())
}

/// Adds a marker, or an insertion whose first value is dropped.
fn add_empty_position(trees: &mut TreePair, id: Id, position: Position) -> Option<()> {
    let TreePair { pool, merged, .. } = trees;
    let mut serial = pool.serial(id)?;
    let list = pool.serial(position.list)?;
    let after = position.after.map(|after| pool.serial_or_invalid(after));

    if position.moves.is_empty() {
        merged.add_position(pool, serial, list, after)?;
    } else {
        serial = merged.add_marker(pool, serial, &position.moves, list, after)?;
        merged.mark_moved(serial);
    }
    complete_position(trees, serial, position);
    Some(())
}

fn complete_position(TreePair { pool, merged, .. }: &mut TreePair, serial: Serial, position: Position) {
    merged.set_segment(serial, merged.segment(serial).max(position.segment));
    merged.set_identity(pool, serial, position.identity, position.tag);
    position.superseded_by.into_iter().for_each(|by| merged.supersede(serial, by));
}
