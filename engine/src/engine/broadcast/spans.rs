//! Splits a span of a zone's ring into the spans that a node hands on.
//!
//! The ring is all node ids in order, wrapping around, and a [`Span`] is a range of it.
//!
//! A small zone gets one span for each member. In a large zone, the cuts follow a tree that depends only on the ids of the
//! members. So the writes of all authors use the same few sessions of each node, and a join moves only a few edges.
//!
//! Read the ids as digits of base 4. The ids with a common prefix form a cell, and its lowest member leads it. A node's
//! subtree is the largest cell that it leads, and its parent leads the next larger cell:
//!
//! ```text
//! ids:   01..  03..  10..  12..  13..  31..        01..
//!                                                 /  |  \
//! A write of 12.. goes to 10.., with the span   03.. 10.. 31..
//! "all but 12..". That node sends it to 13..,       /  \
//! and to 01.. with "all but the cell 1".          12..  13..
//! ```

use crate::documents::Document;
use crate::engine::context::Context;
use crate::identity::{NodeId, Span};

const DIGIT_BITS: u32 = 2;

/// A span with at least one live member.
#[derive(Clone, Copy, Debug)]
pub(super) struct Subspan {
    pub(super) span: Span,
    /// The span has members besides its forwarder.
    pub(super) is_shared: bool,
    /// This node's parent or child in the tree, if the span holds one.
    pub(super) relative: Option<NodeId>,
}

/// This node's position in the tree of its zone.
struct TreePosition {
    parent: Option<NodeId>,
    /// In ascending order.
    children: Vec<NodeId>,
    /// The first id after the subtree.
    end: NodeId,
}

/// Splits a span of this node's own zone.
pub(super) fn along_tree(cx: &Context<'_, impl Document>, span: Span) -> Vec<Subspan> {
    let zone = &cx.config.zone;
    let is_large = cx.membership.zones().any(|(other, members)| other == zone && members > direct_max(cx));
    if !is_large {
        return evenly(cx, span, zone, usize::MAX);
    }

    // Cut the span where the subtree of each child begins, and where this node's subtree ends.
    let TreePosition { parent, children, end } =
        tree_position(cx.node, |span| cx.membership.live_in_span(&span, zone).next());
    let mut subspans = Vec::new();
    for part in around(cx.node, span) {
        let cuts = children.iter().copied().chain([end]).filter(|cut| part.holds(cut) && *cut != part.from);
        let mut from = part.from;
        for to in cuts.chain([part.to]) {
            let mut members = cx.membership.live_in_span(&Span { from, to }, zone);
            if let Some(first) = members.next() {
                let span = Span { from: first, to };
                let relative = parent.iter().chain(&children).copied().find(|node| span.holds(node));
                subspans.push(Subspan { span, is_shared: members.next().is_some(), relative });
            }
            from = to;
        }
    }
    subspans
}

/// Splits a span into `fanout` spans of equal size, for a sender that needs that many direct recipients.
pub(super) fn evenly(cx: &Context<'_, impl Document>, span: Span, zone: &str, fanout: usize) -> Vec<Subspan> {
    let members_of = |part: Span| (part, cx.membership.live_in_span(&part, zone).collect::<Vec<_>>());
    let parts: Vec<_> = around(cx.node, span).into_iter().map(members_of).collect();
    let count: usize = parts.iter().map(|(_, members)| members.len()).sum();
    let size = if count <= direct_max(cx) { 1 } else { count.div_ceil(fanout.max(1)) };

    let mut subspans = Vec::new();
    for (part, members) in parts {
        let mut chunks = members.chunks(size).peekable();
        while let Some(chunk) = chunks.next() {
            let from = chunk[0];
            let to = chunks.peek().map_or(part.to, |next| next[0]);
            let span = Span { from, to };
            subspans.push(Subspan { span, is_shared: chunk.len() > 1, relative: None });
        }
    }
    subspans
}

/// Up to this many members each get a push of their own.
fn direct_max(cx: &Context<'_, impl Document>) -> usize {
    cx.config.membership.full_mesh / 2
}

/// Cuts a span at this node, because no subspan may contain it.
fn around(me: NodeId, span: Span) -> Vec<Span> {
    if span.from == span.to {
        vec![Span { from: me, to: me }]
    } else if span.holds(&me) && span.from != me {
        vec![Span { from: me, ..span }, Span { to: me, ..span }]
    } else {
        vec![span]
    }
}

/// Finds the parent and the children of `me`. `first_in` finds the first other member of a span.
fn tree_position(me: NodeId, first_in: impl Fn(Span) -> Option<NodeId>) -> TreePosition {
    // A span with equal bounds would be the whole ring, but here it is empty.
    let first_between = |from: NodeId, to: NodeId| if from == to { None } else { first_in(Span { from, to }) };

    // Begin with all ids, and narrow the cell until no lower member leads it.
    let lowest = NodeId([0; 16]);
    let mut subtree = Span { from: lowest, to: lowest };
    let mut parent = None;
    while let Some(leader) = first_between(subtree.from, me) {
        parent = Some(leader);
        subtree = cell_without(me, leader);
    }

    // Each child leads a cell, and the next child is the first member after that cell.
    let next_child = |child: &NodeId| first_between(cell_without(*child, me).to, subtree.to);
    let children = std::iter::successors(first_in(Span { from: me, ..subtree }), next_child).collect();
    TreePosition { parent, children, end: subtree.to }
}

/// The largest cell that holds `node` but not `other`.
fn cell_without(node: NodeId, other: NodeId) -> Span {
    let id = u128::from_be_bytes(node.0);
    let common_bits = (id ^ u128::from_be_bytes(other.0)).leading_zeros();

    // The cell's prefix ends with the first digit in which the two ids differ.
    let prefix_bits = (common_bits / DIGIT_BITS + 1) * DIGIT_BITS;
    let suffix_mask = u128::MAX.checked_shr(prefix_bits).unwrap_or(0);
    let first = id & !suffix_mask;
    let last = id | suffix_mask;
    Span { from: NodeId(first.to_be_bytes()), to: NodeId(last.wrapping_add(1).to_be_bytes()) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn all_members_agree_on_one_shallow_tree() {
        let hashed = (0..500u16).map(|n| NodeId(blake3::hash(&n.to_le_bytes()).as_bytes()[..16].try_into().unwrap()));
        let mut ids: Vec<NodeId> = hashed.chain([NodeId([0; 16]), NodeId([0xff; 16])]).collect();
        ids.sort();
        let position_of =
            |me: NodeId| tree_position(me, |span| ids.iter().copied().find(|id| *id != me && span.holds(id)));
        let mut edges = 0;
        for id in ids.iter().copied() {
            let children = position_of(id).children;
            assert!(children.len() < 20 && children.iter().all(|child| position_of(*child).parent == Some(id)));
            assert!(std::iter::successors(Some(id), |id| position_of(*id).parent).take(9).count() < 9);
            edges += children.len();
        }
        assert_eq!(edges, ids.len() - 1);
    }
}
