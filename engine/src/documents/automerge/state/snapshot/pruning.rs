//! Reduces the trees of a state to what later changes can still need.
//!
//! Some later changes may be concurrent with applied ones. The [`Viewers`] are the clocks of what they have seen, and an
//! operation is *settled* if all of those include it.
//!
//! For example, A deletes the object `address`. If a later change of B has seen the object but not that delete, it may
//! write to `address.city`, so the object stays. If B has seen the delete too, it goes. If B has seen neither, the
//! [`Audience`] decides.

use std::collections::{BTreeMap, BTreeSet};

use super::pruned::{MergedParts, Node, Position, PrunedCopies};
use super::viewers::{ViewerSet, Viewers};
use crate::documents::automerge::format::{Atom, Id, Op, OpAction, OpKey};
use crate::documents::automerge::trees::{Datum, Flag, IncrementTally, Serial, TreePair, TreeRef, Writer};

/// What the later changes have seen of the applied ones.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Audience {
    /// All that one of the viewers has seen, and anything else. A value goes only if all its overwrites are settled.
    ///
    /// A snapshot assumes this, because it may be all that a server has: a missing value could not be restored.
    AtLeast,
    /// What one or several of the viewers have seen, and nothing else. A value goes if it is live for none of them.
    Exactly,
}

/// A walk over a tree that finds what must stay.
struct Pruning<'a> {
    tree: TreeRef<'a>,
    audience: Audience,
    viewers: &'a Viewers,
    /// The document was created more than once, and a creation may have replaced another.
    has_several_lives: bool,
    /// By serial, the values and positions that stay in any case.
    pinned: Vec<bool>,
    /// By serial, the values that stay.
    kept: Vec<bool>,
    /// The positions that stay, each with the one that it then follows.
    positions: BTreeMap<Serial, Option<Id>>,
}

/// Returns the operations that rebuild the plain tree, ascending, and all else. `roots` are the top-level maps to keep.
pub(super) fn prune(
    trees: &TreePair,
    roots: &BTreeSet<Id>,
    audience: Audience,
    viewers: &Viewers,
) -> (Vec<Op>, MergedParts) {
    let mut plain = Pruning::new(trees.plain(), audience, viewers);
    if trees.plain.datum(Serial::ROOT).is_container() {
        plain.keep_contents(Serial::ROOT, viewers.none());
    }

    let mut merged = Pruning { has_several_lives: roots.len() > 1, ..Pruning::new(trees.merged(), audience, viewers) };
    let copies = pin_origins(trees, &plain, &mut merged);
    for root in roots.iter().filter_map(|root| trees.pool.serial(*root)) {
        merged.keep_contents(root, viewers.none());
    }

    let mut parts = MergedParts { copies, ..MergedParts::default() };
    let values = by_id(trees.merged(), merged.kept_values());
    parts.tree.nodes.reserve_exact(values.len());
    for (id, value) in values {
        // An earlier snapshot may have emptied the plain value of a moved text.
        let datum = trees.merged.datum(value);
        let is_in_plain = plain.kept[value.index()] && datum.is_same(trees.plain.datum(value), &trees.pool);
        let is_shared_text = is_in_plain && matches!(datum, Datum::Text(_));
        let atom = if is_shared_text { Atom::Null } else { trees.merged().literal(value).atom() };
        parts.shared_texts.extend(is_shared_text.then_some(id));
        parts.tree.nodes.push((id, merged.node(value, atom)));
    }

    let positions = by_id(trees.merged(), merged.positions.keys().copied());
    parts.tree.positions = positions.into_iter().map(|(id, position)| (id, merged.position(position))).collect();
    (plain.ops(), parts)
}

/// Pins the merged values and positions that release 0.1.0 can still write to, because the plain tree shows them.
/// Returns what the kept parts of the plain tree stand for.
fn pin_origins(trees: &TreePair, plain: &Pruning<'_>, merged: &mut Pruning<'_>) -> PrunedCopies {
    let TreePair { pool, copies, .. } = trees;
    let mut pin = |operation: Serial| {
        for serial in trees.merged.position_of(operation).into_iter().chain([operation]) {
            merged.pinned[serial.index()] = true;
        }
    };

    let mut kept = PrunedCopies::default();
    for value in plain.kept_operations() {
        kept.values.extend(copies.get(value).map(|origins| (pool.id(value), pool.ids(origins))));
        if plain.may_be_shown(value) {
            copies.origins(&value).iter().copied().for_each(&mut pin);
        }
    }
    for position in plain.positions.keys() {
        if let Some(origin) = copies.position(*position) {
            kept.positions.insert(pool.id(*position), pool.id(origin));
            pin(origin);
        }
    }
    kept
}

fn by_id(tree: TreeRef<'_>, serials: impl Iterator<Item = Serial>) -> Vec<(Id, Serial)> {
    let mut sorted: Vec<_> = serials.map(|serial| (tree.id(serial), serial)).collect();
    sorted.sort();
    sorted
}

impl<'a> Pruning<'a> {
    fn new(tree: TreeRef<'a>, audience: Audience, viewers: &'a Viewers) -> Self {
        let none = vec![false; tree.pool.next().index()];
        Self {
            tree,
            audience,
            viewers,
            has_several_lives: false,
            pinned: none.clone(),
            kept: none,
            positions: BTreeMap::new(),
        }
    }

    /// Keeps what is needed inside a container, at all levels.
    ///
    /// `unaware` are the viewers that have not seen an overwrite of this container, or of one around it.
    fn keep_contents(&mut self, container: Serial, unaware: &ViewerSet) {
        let Self { tree, viewers, .. } = *self;
        for value in tree.children(container) {
            let unaware = tree.removers(value).fold(unaware.clone(), |unaware, by| unaware.union(viewers.lacking(by)));
            // A removed value also stays while it holds a concurrent write, which reads list as a conflict.
            let is_needed = tree.is_live(value)
                || self.pinned[value.index()]
                || self.may_be_named(value, &unaware)
                || tree.is_stranded(value);
            if is_needed {
                self.kept[value.index()] = true;
                self.keep_contents(value, &unaware);
            }
        }
        if let Datum::List(_) = tree.datum(container) {
            self.keep_positions(container);
        }
    }

    /// Whether a later change may still see an overwritten value, as live or as a conflict. `unaware` are the viewers
    /// that have not seen an overwrite of it, or of a container around it.
    fn may_be_named(&self, value: Serial, unaware: &ViewerSet) -> bool {
        if unaware.is_empty() {
            return false;
        }
        if self.audience == Audience::AtLeast || self.may_be_shown(value) {
            return true;
        }

        // The overwrite that a viewer lacks may have resolved a conflict, which that viewer therefore still lists.
        let is_known_to_unaware = !unaware.is_subset(self.viewers.lacking(self.tree.id(value)));
        is_known_to_unaware && self.tree.has(value, Flag::MayStrand)
    }

    /// Whether a value may be live in the version that a later change builds on.
    fn may_be_shown(&self, value: Serial) -> bool {
        let mut removers = self.tree.removers(value);
        match self.audience {
            _ if self.tree.is_live(value) => true,
            Audience::AtLeast => !removers.any(|by| self.viewers.is_settled(by)),
            Audience::Exactly => self.viewers.is_live_for_any(self.tree.id(value), removers),
        }
    }

    /// Keeps the needed positions of a list whose values are already pruned.
    ///
    /// A concurrent insertion finds its place by skipping the positions with greater ids. An empty position can decide
    /// where it stops, and then stays too.
    fn keep_positions(&mut self, list: Serial) {
        let tree = self.tree;
        let is_settled = |position: &Serial| self.viewers.is_settled(tree.id(*position));

        let mut kept = Vec::new();
        let mut lowest_dropped: Option<(Id, Serial)> = None;
        let mut positions = tree.slots(list).peekable();
        while let Some(position) = positions.next() {
            let is_needed = self.has_kept_value(position)
                || self.pinned[position.index()]
                || self.is_needed_marker(position, list)
                || (self.audience == Audience::AtLeast
                    && !(is_settled(&position) && positions.peek().is_none_or(is_settled)));

            let id = tree.id(position);
            if !is_needed {
                lowest_dropped = Some(lowest_dropped.map_or((id, position), |lowest| lowest.min((id, position))));
                continue;
            }

            // An insertion stops among the dropped positions exactly if it stops at their lowest. That matters only if
            // it could skip this one, which it has then not seen.
            if let Some(lowest) = lowest_dropped.take()
                && lowest.0 < id
                && !is_settled(&position)
            {
                kept.push(lowest);
            }
            kept.push((id, position));
        }

        // A position may have followed one that is dropped. It now follows the nearest earlier one with a lower id,
        // which keeps the order.
        let mut before: Vec<Id> = Vec::new();
        for (id, position) in kept {
            before.truncate(before.partition_point(|earlier| *earlier < id));
            self.positions.insert(position, before.last().copied());
            before.push(id);
        }
    }

    fn has_kept_value(&self, position: Serial) -> bool {
        self.tree.values(position).any(|value| self.kept[value.index()])
    }

    /// Whether the position is the destination of a move that a later change can still see as the element's last.
    fn is_needed_marker(&self, position: Serial, list: Serial) -> bool {
        let later_moves = self.tree.superseded_by(position).iter().copied();
        let is_superseded = match self.audience {
            _ if later_moves.len() == 0 => false,
            Audience::AtLeast => later_moves.clone().all(|by| self.viewers.is_settled(by)),
            Audience::Exactly => !self.viewers.is_live_for_any(self.tree.id(position), later_moves),
        };
        if is_superseded {
            return false;
        }

        // Concurrent lists can read as one, so the moved element may be in another list. The walk may not have reached
        // that list yet, so its elements count as kept.
        let mut insertions =
            self.tree.marker(position).into_iter().flatten().filter_map(|insertion| self.tree.position_of(*insertion));
        insertions.any(|insertion| self.has_kept_value(insertion) || self.tree.container(insertion) != list)
    }

    fn kept_values(&self) -> impl Iterator<Item = Serial> {
        (0..).zip(&self.kept).filter(|(_, is_kept)| **is_kept).map(|(serial, _)| Serial(serial))
    }

    /// The values of the plain tree that need an operation. Automerge has no position without an insertion, so those of
    /// kept positions stay too, emptied.
    fn kept_operations(&self) -> impl Iterator<Item = Serial> {
        self.kept_values().chain(self.positions.keys().copied().filter(|position| !self.kept[position.index()]))
    }

    /// The operations that rebuild the kept parts of the plain tree, ascending.
    fn ops(&self) -> Vec<Op> {
        let tree = self.tree;
        let values = by_id(tree, self.kept_operations());

        let mut ops = Vec::with_capacity(values.len());
        for &(id, value) in &values {
            let mut target = tree.target(value);
            if let Some(after) = self.positions.get(&value) {
                target.key = OpKey::After(*after);
            }
            let atom = match tree.total(value) {
                _ if !self.kept[value.index()] => Atom::Null,
                Some(total) if tree.is_counter(value) => Atom::Counter(total),
                Some(_) | None => tree.literal(value).atom(),
            };
            ops.push(Op { id, target, action: OpAction::Set(atom), preds: Vec::new() });
        }

        // An overwriting operation whose own value is not kept becomes a delete.
        let mut deletes = BTreeMap::new();
        for (id, value) in values {
            for by in tree.removers(value) {
                let delete = || Op { id: by, target: tree.target(value), action: OpAction::Delete, preds: Vec::new() };
                match ops.binary_search_by_key(&by, |op| op.id) {
                    Ok(index) => ops[index].preds.push(id),
                    Err(_) => deletes.entry(by).or_insert_with(delete).preds.push(id),
                }
            }
        }
        ops.extend(deletes.into_values());
        ops.sort_unstable_by_key(|op| op.id);
        ops
    }

    fn node(&self, value: Serial, atom: Atom) -> Node {
        let tree = self.tree;
        let overwrites = tree.overwrites_of(value);
        let mut overwritten_by: Vec<_> =
            overwrites.map(|overwrite| Writer { id: tree.id(overwrite.by), is_legacy: overwrite.is_legacy }).collect();
        overwritten_by.reverse();

        Node {
            target: tree.target(value),
            atom,
            overwritten_by,
            is_covered: tree.has(value, Flag::Covered),
            is_legacy: tree.has(value, Flag::Legacy),
            shape: tree.shape(value),
            tally: tree.tally(value).map(|tally| Box::new(self.pruned_tally(tree.id(value), tally.clone()))),
            duplicates: tree.pool.ids(&tree.duplicates(value)),
        }
    }

    fn position(&self, position: Serial) -> Position {
        let tree = self.tree;
        Position {
            list: tree.id(tree.container(position)),
            after: self.positions[&position],
            identity: tree.identity(position),
            tag: tree.tag_of(position),
            segment: tree.segment(position),
            moves: tree.pool.ids(tree.marker(position).unwrap_or_default()),
            superseded_by: tree.superseded_by(position).to_vec(),
        }
    }

    /// Forgets what is no longer needed about single increments of a counter. Its value stays the same.
    fn pruned_tally(&self, counter: Id, mut tally: IncrementTally) -> IncrementTally {
        // A write that covers one settled increment covers all of them, so two stand for the rest: the latest by
        // release 0.1.0, and the latest by this one. But a recreation covers nothing: each read asks which increments
        // it has seen.
        if !self.has_several_lives {
            let settled = || tally.uncovered.values().filter(|by| self.viewers.is_settled(by.id));
            let latest = [true, false].map(|is_legacy| settled().filter(|by| by.is_legacy == is_legacy).max().copied());
            tally.uncovered.retain(|_, by| !self.viewers.is_settled(by.id) || latest.contains(&Some(*by)));
        }

        // A retried request can increment twice, and reads subtract the duplicate. If the increment that counts went to
        // this same counter, they always will, so subtract it for good.
        let is_final = |attempt: &Id, (_, counted_in): &mut (i64, Vec<Id>)| {
            self.viewers.is_settled(*attempt) && counted_in.contains(&counter)
        };
        for (_, (amount, _)) in tally.duplicates.extract_if(.., is_final) {
            tally.sum = tally.sum.wrapping_sub(amount);
        }
        tally
    }
}
