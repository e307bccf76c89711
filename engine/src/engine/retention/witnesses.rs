//! Decides which peers can confirm doubtful documents, and which must not receive them.
//!
//! After a store has lost commits, only a full sync with a witness ends the doubts about its documents. Until then,
//! this node withholds the scope from peers that have never fetched it.
//!
//! A peer that was away when the lost commits were written would confirm outdated documents. So a sync ends doubts only
//! if this node is then known to hold all the writes that it has [counted](crate::engine::counting).
//!
//! Peers describe themselves with [`SenderFlags`] in their [retention](crate::engine::retention) reports. One flag
//! concerns something else: the sender lacks writes to its zone. That tells the servers of other zones that it is no
//! full copy.

use std::collections::BTreeMap;

use crate::documents::{Document, Scope};
use crate::engine::context::Context;
use crate::identity::NodeId;
use crate::replication::Replica;
use crate::wire::Wanted;
use crate::wire::report::SenderFlags;

#[derive(Debug, Default)]
pub(in crate::engine) struct Witnesses {
    /// Peers that have reported in their current session.
    peers: BTreeMap<(Scope, NodeId), SenderFlags>,
    /// What this node lacked at the last call of [`Witnesses::take_changed_flags`].
    own_flags: OwnFlags,
}

/// What this node may lack. The arrays have one entry for the global scope, and one for that of the zone.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
struct OwnFlags {
    has_doubts: [bool; 2],
    has_lost_commits: [bool; 2],
    lacks_zone: bool,
}

impl Witnesses {
    pub(in crate::engine) fn handle_report(&mut self, peer: NodeId, scope: &Scope, flags: SenderFlags) {
        self.peers.insert((scope.clone(), peer), flags);
    }

    /// Whether the peer has reported, and has not said that it may lack documents of its zone.
    pub(in crate::engine) fn holds_zone(&self, peer: NodeId) -> bool {
        self.peers.get(&(Scope::Global, peer)).is_some_and(|flags| !flags.lacks_zone)
    }

    pub(in crate::engine) fn forget(&mut self, peer: NodeId, scope: &Scope) {
        self.peers.remove(&(scope.clone(), peer));
    }

    pub(in crate::engine) fn retain(&mut self, is_connected: impl Fn(NodeId) -> bool) {
        self.peers.retain(|(_, peer), _| is_connected(*peer));
    }

    /// Whether what this node reports about itself has changed since the last call.
    pub(in crate::engine) fn take_changed_flags(&mut self, cx: &Context<'_, impl Document>, lacks_zone: bool) -> bool {
        let flags = OwnFlags {
            has_doubts: cx.scopes.each_ref().map(|scope| cx.replica.has_doubts(scope)),
            has_lost_commits: cx.scopes.each_ref().map(|scope| cx.replica.has_lost_commits(scope)),
            lacks_zone,
        };
        std::mem::replace(&mut self.own_flags, flags) != flags
    }

    /// Whether to ignore a request. A doubt does not replicate, so a peer on its first fetch would serve doubtful
    /// documents as if they were certain.
    pub(in crate::engine) fn withholds(&self, cx: &Context<'_, impl Document>, peer: NodeId, wanted: &Wanted) -> bool {
        let is_withheld = |scope: &Scope| self.withholds_scope(cx, peer, scope);
        match wanted {
            Wanted::Range { scope, .. } => is_withheld(scope),
            Wanted::Documents { documents, .. } => {
                cx.scopes.iter().any(|scope| is_withheld(scope) && documents.iter().any(|(id, _)| id.scope() == scope))
            }
        }
    }

    pub(in crate::engine) fn withholds_scope(
        &self,
        cx: &Context<'_, impl Document>,
        peer: NodeId,
        scope: &Scope,
    ) -> bool {
        cx.replica.has_doubts(scope) && self.has_never_fetched(peer, scope)
    }

    /// Whether a peer [withholds](Self::withholds) a scope that this node has fetched from no other server either.
    pub(in crate::engine) fn is_kept_waiting(
        &self,
        replica: &Replica<impl Document>,
        is_connected: impl Fn(NodeId) -> bool,
    ) -> bool {
        let has_no_source = |scope| replica.scope_state(scope).is_some_and(|state| state.sources().is_empty());
        self.peers.iter().any(|((scope, peer), flags)| flags.has_doubts && is_connected(*peer) && has_no_source(scope))
    }

    /// Whether the peer may never have fetched this node's data of the scope.
    fn has_never_fetched(&self, peer: NodeId, scope: &Scope) -> bool {
        match self.peers.get(&(scope.clone(), peer)) {
            Some(flags) => flags.has_never_fetched,
            // If the global report has arrived, that of the zone is still to come, so assume the worst. A peer with
            // neither report counts as having fetched, because release 4524b05 sends none.
            None => self.peers.contains_key(&(Scope::Global, peer)),
        }
    }

    /// Whether the peer can confirm this node's doubtful documents.
    pub(in crate::engine) fn is_witness(&self, peer: NodeId, scope: &Scope) -> bool {
        !self.has_never_fetched(peer, scope)
            && self.peers.get(&(scope.clone(), peer)).is_none_or(|flags| !flags.has_doubts)
    }

    /// Whether a connected peer that holds the scope can confirm the local documents.
    pub(in crate::engine) fn has_witness(&self, cx: &Context<'_, impl Document>, scope: &Scope) -> bool {
        // A node with damage in its very first run has lost its id together with its data. No peer has fetched from
        // the new id, so none is a witness. Unless documents are doubtful, any peer that holds the scope will do.
        let is_first_run = cx.membership.me().record.incarnation.starts == 1;
        let accepts_any_holder = is_first_run && cx.replica.is_healing() && !cx.replica.has_doubts(scope);
        cx.holders(scope).iter().any(|(peer, _)| accepts_any_holder || self.is_witness(*peer, scope))
    }
}
