//! The tree of rounds: how a large cluster learns that all members have entered a round.
//!
//! A node enters the next stability round once it holds all that every member held on entering the current one. A
//! small cluster exchanges lists with the round of every member. A large one sends [tallies](Tally) of a fixed size
//! instead: the sum of some members' ids, with the lowest round among them. The nodes add these up along a tree of
//! their sessions:
//!
//! 1. The member with the lowest id is at the top. Each node tells its neighbours its hops to the top, and takes the
//!    nearest of them as its parent.
//! 2. A node adds itself to the tallies of its children, and sends the sum to its parent.
//! 3. Once the sum at the top equals that of all members, the top sends it down again.
//!
//! ```text
//!          A     1. C and D tell B "C, round 7" and "D, round 8".
//!          |     2. B, in round 7, tells A "B+C+D, round 7".
//!          B     3. A, in round 8, has "A+B+C+D, round 7". Those are all members.
//!         / \    4. That tally goes to B, and on to C and D. B and C may enter round 8.
//!        C   D
//! ```
//!
//! A node counts a tally only once it holds the sender's data. Safety does not depend on the tree: a broken one gives a
//! wrong sum, which nobody accepts. The nodes go back to lists if an earlier release takes part, or if a round is
//! overdue although no member is down.
//!
//! A [`TreeReport`] is what a node tells one neighbour: its route to the top, and the tally that goes in that
//! direction.

use std::collections::BTreeMap;
use std::time::Duration;

use crate::identity::NodeId;
use crate::replication::{Rounds, Tally};
use crate::wire::history::TreeReport;

/// A cluster of 10,000 needs about 7 hops. If the top is gone, nodes take each other as parents and their hops keep
/// rising. This limit ends such a loop.
const HOPS_MAX: u8 = 32;
/// The nodes go back to lists once a round has taken this much longer than its two intervals.
pub(super) const LISTS_AFTER: Duration = Duration::from_secs(30);

/// This node's place in the tree of one scope.
#[derive(Debug, Default)]
pub(super) struct SpanningTree {
    /// The last one that each neighbour has sent in its current session.
    heard: BTreeMap<NodeId, TreeReport>,
    /// The last one that this node has sent to each neighbour in that session.
    told: BTreeMap<NodeId, TreeReport>,
    /// The top, and this node's hops to it. `None` while no neighbour leads there.
    route_to_top: Option<(NodeId, u8)>,
    parent: Option<NodeId>,
    /// Whether a neighbour runs an earlier release, which takes no part in the tree.
    has_earlier_neighbour: bool,
}

impl SpanningTree {
    pub(super) fn handle_tree_report(&mut self, peer: NodeId, tree_report: TreeReport) {
        self.heard.insert(peer, tree_report);
    }

    pub(super) fn retain(&mut self, is_kept: impl Fn(NodeId) -> bool) {
        self.heard.retain(|peer, _| is_kept(*peer));
        self.told.retain(|peer, _| is_kept(*peer));
    }

    /// Keeps the parent unless another neighbour is nearer to the top.
    pub(super) fn choose_parent(&mut self, me: NodeId, rounds: &Rounds, has_earlier_neighbour: bool) {
        self.has_earlier_neighbour = has_earlier_neighbour;

        let top = rounds.first(me);
        if top == me {
            self.route_to_top = Some((top, 0));
            self.parent = None;
            return;
        }

        let candidates = self.heard.iter().filter_map(|(peer, tree_report)| {
            let (their_top, hops) = tree_report.route_to_top?;
            (their_top == top && hops < HOPS_MAX).then_some((*peer, hops))
        });
        let nearest = candidates.min_by_key(|&(peer, hops)| (hops, self.parent != Some(peer), peer));
        self.route_to_top = nearest.map(|(_, hops)| (top, hops + 1));
        self.parent = nearest.map(|(peer, _)| peer);
    }

    /// The tally of this node and all nodes below it.
    pub(super) fn subtree(&self, me: NodeId, rounds: &Rounds) -> Tally {
        rounds.subtree(me, self.children().map(|(child, _)| *child))
    }

    /// Whether the tree may lack members, because an earlier release is among them or in the way to the top.
    pub(super) fn borders_earlier_release(&self) -> bool {
        let above = self.parent.and_then(|parent| self.heard.get(&parent));
        self.subtree_borders_earlier_release() || above.is_some_and(|tree_report| tree_report.borders_earlier_release)
    }

    pub(super) const fn has_route_to_top(&self) -> bool {
        self.route_to_top.is_some()
    }

    /// What to tell `peer`: the parent gets the tally of this subtree, and a child that of all members. A node that has
    /// lost data has no `rounds` to report.
    pub(super) fn tree_report(&self, me: NodeId, peer: NodeId, rounds: Option<&Rounds>) -> TreeReport {
        let route_only = TreeReport { route_to_top: self.route_to_top, ..TreeReport::default() };
        let is_child = self.heard.get(&peer).is_some_and(|tree_report| tree_report.subtree.is_some());
        if self.parent == Some(peer) {
            let subtree = rounds.map(|rounds| self.subtree(me, rounds));
            TreeReport { subtree, borders_earlier_release: self.subtree_borders_earlier_release(), ..route_only }
        } else if is_child {
            TreeReport {
                all: rounds.and_then(|rounds| rounds.all(me)),
                borders_earlier_release: self.borders_earlier_release(),
                ..route_only
            }
        } else {
            route_only
        }
    }

    pub(super) fn has_told(&self, peer: NodeId, tree_report: &TreeReport) -> bool {
        self.told.get(&peer) == Some(tree_report)
    }

    pub(super) fn on_told(&mut self, peer: NodeId, tree_report: TreeReport) {
        self.told.insert(peer, tree_report);
    }

    /// The neighbours that have taken this node as their parent. A node sends its subtree only to its parent.
    fn children(&self) -> impl Iterator<Item = (&NodeId, &TreeReport)> {
        self.heard.iter().filter(|(peer, tree_report)| tree_report.subtree.is_some() && self.parent != Some(**peer))
    }

    fn subtree_borders_earlier_release(&self) -> bool {
        self.has_earlier_neighbour || self.children().any(|(_, tree_report)| tree_report.borders_earlier_release)
    }
}
