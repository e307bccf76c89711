//! Keeps this node's place in the spanning tree of each scope, and tells its neighbours.
//!
//! [`tree`](super::tree) explains the protocol. Each neighbour gets its own [`TreeReport`]: this node's route to the
//! top, with the tally of its subtree for its parent, or the total for a child.

use std::time::Duration;

use super::send::PeerSession;
use super::tree::SpanningTree;
use crate::documents::{Document, Scope};
use crate::engine::context::{Context, scope_index};
use crate::identity::{NodeId, SessionId};
use crate::replication::Report;
use crate::time::{Instant, take_due};
use crate::wire::history::TreeReport;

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

    pub(super) fn handle_tree_report(&mut self, scope: &Scope, peer: NodeId, tree_report: TreeReport) {
        if let Some(tree) = self.tree_mut(scope) {
            tree.handle_tree_report(peer, tree_report);
        }
    }

    pub(super) fn forget(&mut self, peer: NodeId) {
        for tree in self.trees.iter_mut().flatten() {
            tree.retain(|other| other != peer);
        }
    }

    /// Chooses this node's parent and, at the top, records the round that all members have reached.
    ///
    /// Returns the peers whose tree report differs from the last that they were sent.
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

        peers.retain(|&(peer, session)| self.has_new_tree_report_for(cx, scope, peer, session));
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
    fn tree_report(
        &self,
        cx: &Context<'_, impl Document>,
        scope: &Scope,
        peer: NodeId,
        session: SessionId,
    ) -> Option<TreeReport> {
        let tree = self.tree(scope)?;
        if !knows_trees(cx, session) {
            return None;
        }

        let state = if has_losses(cx, scope) { None } else { cx.replica.scope_state(scope) };
        Some(tree.tree_report(cx.node, peer, state.map(|state| state.rounds())))
    }

    fn has_new_tree_report_for(
        &self,
        cx: &Context<'_, impl Document>,
        scope: &Scope,
        peer: NodeId,
        session: SessionId,
    ) -> bool {
        let Some(tree_report) = self.tree_report(cx, scope, peer, session) else { return false };
        self.tree(scope).is_some_and(|tree| !tree.has_told(peer, &tree_report))
    }

    /// The part about the tree in a report that the peer is about to get. `None` unless the peer takes part in a tree.
    pub(super) fn take_tree_report(
        &mut self,
        cx: &Context<'_, impl Document>,
        scope: &Scope,
        (peer, session): PeerSession,
    ) -> Option<TreeReport> {
        let tree_report = self.tree_report(cx, scope, peer, session)?;
        self.tree_mut(scope)?.on_told(peer, tree_report);
        Some(tree_report)
    }
}

fn knows_trees(cx: &Context<'_, impl Document>, session: SessionId) -> bool {
    cx.sessions.abilities(session).sends_tallies
}

/// Whether this node may have lost data of the scope. It then reports no rounds, so that no peer relies on its copy.
pub(in crate::engine) fn has_losses(cx: &Context<'_, impl Document>, scope: &Scope) -> bool {
    cx.replica.is_healing() || cx.replica.has_doubts(scope) || cx.replica.has_lost_commits(scope)
}
