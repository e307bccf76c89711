//! Keeps this node's place in the spanning tree of each scope, and tells its neighbours.
//!
//! A *report* tells a peer how far the members have come in the stability rounds. In a large cluster, reports cannot
//! list every member. They carry *tallies* instead: the sum of some members' ids, with the lowest round among them.
//! Tallies add up along a [tree](super::tree) to the member at its *top*, which sends the total down again.
//!
//! A *branch* is the part of a report that differs for each receiver. It holds the sender's route to the top, with the
//! tally of its subtree for its parent, or the total for a child.

use std::time::Duration;

use super::send::PeerSession;
use super::tree::SpanningTree;
use crate::documents::{Document, Scope};
use crate::engine::context::{Context, scope_index};
use crate::identity::{NodeId, SessionId};
use crate::replication::Report;
use crate::time::{Instant, take_due};
use crate::wire::history::Branch;

/// Gathers changes of a tree into one report.
const TREE_DELAY: Duration = Duration::from_millis(20);

#[derive(Debug, Default)]
pub(super) struct Trees {
    /// The tree of each scope, in the order of [`Context::scopes`]. `None` in a small cluster.
    trees: Option<[SpanningTree; 2]>,
    /// When to call [`Trees::update`].
    update_at: Option<Instant>,
}

impl Trees {
    pub(super) const fn is_enabled(&self) -> bool {
        self.trees.is_some()
    }

    pub(super) fn set_enabled(&mut self, is_enabled: bool) {
        if is_enabled {
            self.trees.get_or_insert_default();
        } else {
            self.trees = None;
        }
    }

    pub(super) const fn poll_timeout(&self) -> Option<Instant> {
        self.update_at
    }

    /// Returns whether an update is due, and if so clears its timer.
    pub(super) fn take_due_update(&mut self, now: Instant) -> bool {
        take_due(&mut self.update_at, now)
    }

    pub(super) fn handle_branch(&mut self, scope: &Scope, peer: NodeId, branch: Branch) {
        if let Some(tree) = self.tree_mut(scope) {
            tree.handle_branch(peer, branch);
        }
    }

    pub(super) fn forget(&mut self, peer: NodeId) {
        for tree in self.trees.iter_mut().flatten() {
            tree.retain(|other| other != peer);
        }
    }

    /// Chooses this node's parent and, at the top, records the round that all members have reached.
    ///
    /// Returns the peers whose branch differs from the last that they were sent.
    pub(super) fn update(
        &mut self,
        cx: &mut Context<'_, impl Document>,
        scope: &Scope,
        now: Instant,
    ) -> Vec<PeerSession> {
        let mut peers = cx.holders(scope);
        let Some(tree) = self.tree_mut(scope) else { return Vec::new() };
        let Some(state) = cx.replica.scope_state(scope) else { return Vec::new() };

        tree.retain(|peer| cx.sessions.of(peer).is_some());

        // An earlier release sends no tallies. The tree spreads that news, so that the members go back to lists.
        let borders_earlier_release = peers.iter().any(|(_, session)| !knows_trees(cx, *session));
        tree.choose_parent(cx.node, state.rounds(), borders_earlier_release);

        // The top has no parent to send it the total, so each node reports its own subtree to itself. The replica
        // accepts that tally only if it covers all members, which it does only at the top.
        let own = Report { all: Some(tree.subtree(cx.node, state.rounds())), ..Report::default() };
        cx.replica.collect(scope, cx.node, &own, now);

        peers.retain(|&(peer, session)| self.has_new_branch_for(cx, scope, peer, session));
        peers
    }

    pub(super) fn tree(&self, scope: &Scope) -> Option<&SpanningTree> {
        Some(&self.trees.as_ref()?[scope_index(scope)])
    }

    fn tree_mut(&mut self, scope: &Scope) -> Option<&mut SpanningTree> {
        Some(&mut self.trees.as_mut()?[scope_index(scope)])
    }

    /// Call when a tree or a tally may have changed.
    pub(super) fn schedule_update(&mut self, now: Instant) {
        if self.trees.is_some() {
            self.update_at.get_or_insert(now + TREE_DELAY);
        }
    }

    /// What to tell the peer about the tree. `None` unless the peer takes part in one.
    fn branch(
        &self,
        cx: &Context<'_, impl Document>,
        scope: &Scope,
        peer: NodeId,
        session: SessionId,
    ) -> Option<Branch> {
        let tree = self.tree(scope)?;
        if !knows_trees(cx, session) {
            return None;
        }

        let state = if has_losses(cx, scope) { None } else { cx.replica.scope_state(scope) };
        Some(tree.branch(cx.node, peer, state.map(|state| state.rounds())))
    }

    fn has_new_branch_for(
        &self,
        cx: &Context<'_, impl Document>,
        scope: &Scope,
        peer: NodeId,
        session: SessionId,
    ) -> bool {
        let Some(branch) = self.branch(cx, scope, peer, session) else { return false };
        self.tree(scope).is_some_and(|tree| !tree.has_told(peer, &branch))
    }

    /// The branch for a report that the peer is about to get. `None` unless the peer takes part in a tree.
    pub(super) fn take_branch(
        &mut self,
        cx: &Context<'_, impl Document>,
        scope: &Scope,
        (peer, session): PeerSession,
    ) -> Option<Branch> {
        let branch = self.branch(cx, scope, peer, session)?;
        self.tree_mut(scope)?.on_told(peer, branch);
        Some(branch)
    }
}

fn knows_trees(cx: &Context<'_, impl Document>, session: SessionId) -> bool {
    cx.sessions.abilities(session).sends_tallies
}

/// Whether this node may have lost data of the scope. It then reports no rounds, so that no peer relies on its copy.
pub(in crate::engine) fn has_losses(cx: &Context<'_, impl Document>, scope: &Scope) -> bool {
    cx.replica.is_healing() || cx.replica.has_doubts(scope) || cx.replica.has_lost_commits(scope)
}
