//! Decides which peers can confirm doubtful documents, and which must not receive them.
//!
//! A store that has lost commits holds *doubtful* documents: they look intact, but a lost commit may have changed them.
//! A *witness* is a peer that has fetched this node's data before, and has no doubts itself. A full sync with a witness
//! ends the doubts. Until then, this node withholds the scope from peers that have never fetched it.
//!
//! Peers describe themselves with [`SenderFlags`] in their [retention](super::retention) reports. A report is a list of
//! members and their stability rounds, so each flag travels as an extra entry with a reserved node id.
//!
//! One flag concerns another gap: the sender is [behind](super::completeness) a member of its zone that is down. That
//! tells the servers of other zones that the sender is no copy of that member.

use std::collections::BTreeMap;

use super::context::Context;
use crate::documents::{Document, Scope};
use crate::identity::NodeId;
use crate::replication::{Replica, RoundList};
use crate::wire::Wanted;

// The report entries that stand for the fields of `SenderFlags`. Earlier releases ignore them.
const HAS_NEVER_FETCHED: (NodeId, u64) = (NodeId([0xff; 16]), 0);
const HAS_DOUBTS: (NodeId, u64) = (NodeId([0xfe; 16]), 0);
const LACKS_ZONE: (NodeId, u64) = (NodeId([0xfd; 16]), 0);

#[derive(Debug, Default)]
pub(super) struct Witnesses {
    /// Peers that have reported in their current session.
    peers: BTreeMap<(Scope, NodeId), SenderFlags>,
    /// What this node lacked at the last call of [`Witnesses::take_changed_flags`].
    own_gaps: Gaps,
}

/// What this node may lack. The arrays have one entry for the global scope, and one for that of the zone.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
struct Gaps {
    has_doubts: [bool; 2],
    has_lost_commits: [bool; 2],
    lacks_zone: bool,
}

/// What a report says about its sender.
#[derive(Debug)]
pub(super) struct SenderFlags {
    /// The sender has never fetched the receiver's data of this scope.
    pub(super) has_never_fetched: bool,
    /// The sender has doubtful documents in this scope.
    pub(super) has_doubts: bool,
    /// The sender is behind a member of its zone that is down. Only the report of the global scope says so.
    pub(super) lacks_zone: bool,
}

impl SenderFlags {
    /// Adds the flags to a report. [`Witnesses::handle_report`] takes them off in the reverse order.
    pub(super) fn append_to(self, report: &mut RoundList) {
        if self.lacks_zone {
            report.push(LACKS_ZONE);
        }
        if self.has_doubts {
            report.push(HAS_DOUBTS);
        }
        if self.has_never_fetched {
            report.push(HAS_NEVER_FETCHED);
        }
    }
}

impl Witnesses {
    /// Takes the peer's [`SenderFlags`] from the end of its report.
    pub(super) fn handle_report(&mut self, peer: NodeId, scope: &Scope, report: &mut RoundList) {
        let has_never_fetched = report.pop_if(|last| *last == HAS_NEVER_FETCHED).is_some();
        let has_doubts = report.pop_if(|last| *last == HAS_DOUBTS).is_some();
        let lacks_zone = report.pop_if(|last| *last == LACKS_ZONE).is_some();
        self.peers.insert((scope.clone(), peer), SenderFlags { has_never_fetched, has_doubts, lacks_zone });
    }

    /// Whether the peer has reported, and has not said that it may lack documents of its zone.
    pub(super) fn holds_zone(&self, peer: NodeId) -> bool {
        self.peers.get(&(Scope::Global, peer)).is_some_and(|flags| !flags.lacks_zone)
    }

    pub(super) fn forget(&mut self, peer: NodeId, scope: &Scope) {
        self.peers.remove(&(scope.clone(), peer));
    }

    pub(super) fn retain(&mut self, is_connected: impl Fn(NodeId) -> bool) {
        self.peers.retain(|(_, peer), _| is_connected(*peer));
    }

    /// Whether what this node reports about itself has changed since the last call.
    pub(super) fn take_changed_flags(&mut self, cx: &Context<'_, impl Document>, lacks_zone: bool) -> bool {
        let gaps = Gaps {
            has_doubts: cx.scopes.each_ref().map(|scope| cx.replica.has_doubts(scope)),
            has_lost_commits: cx.scopes.each_ref().map(|scope| cx.replica.has_lost_commits(scope)),
            lacks_zone,
        };
        std::mem::replace(&mut self.own_gaps, gaps) != gaps
    }

    /// Whether to ignore a request. A doubt does not replicate, so a peer on its first fetch would serve doubtful
    /// documents as if they were certain.
    pub(super) fn withholds(&self, cx: &Context<'_, impl Document>, peer: NodeId, wanted: &Wanted) -> bool {
        let is_withheld = |scope: &Scope| cx.replica.has_doubts(scope) && self.has_never_fetched(peer, scope);
        match wanted {
            Wanted::Range { scope, .. } => is_withheld(scope),
            Wanted::Documents { documents, .. } => {
                cx.scopes.iter().any(|scope| is_withheld(scope) && documents.iter().any(|(id, _)| id.scope() == scope))
            }
        }
    }

    /// Whether a peer [withholds](Self::withholds) a scope that this node has fetched from no other server either.
    pub(super) fn is_kept_waiting(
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
    pub(super) fn is_witness(&self, peer: NodeId, scope: &Scope) -> bool {
        !self.has_never_fetched(peer, scope)
            && self.peers.get(&(scope.clone(), peer)).is_none_or(|flags| !flags.has_doubts)
    }

    /// Whether a connected peer that holds the scope can confirm the local documents.
    pub(super) fn has_witness(&self, cx: &Context<'_, impl Document>, scope: &Scope) -> bool {
        // A node with damage in its very first run has lost its id together with its data. No peer has fetched from
        // the new id, so none is a witness. Unless documents are doubtful, any peer that holds the scope will do.
        let is_first_run = cx.membership.me().record.incarnation.starts == 1;
        let accepts_any_holder = is_first_run && cx.replica.is_healing() && !cx.replica.has_doubts(scope);
        cx.holders(scope).iter().any(|(peer, _)| accepts_any_holder || self.is_witness(*peer, scope))
    }
}
