//! Counts open sessions, and remembers those to `strangers`: peers whose record is not in the table.
//!
//! A session opens before its first message brings the peer's record, and it can outlive the entry of a reaped member.

use std::collections::BTreeMap;

use super::route::Route;
use crate::identity::NodeId;

/// Limit on sessions to strangers. Further ones are not counted.
pub(crate) const STRANGERS_MAX: usize = 1_024;

#[derive(Clone, Debug, Default)]
pub(super) struct OpenSessions {
    /// The number of open sessions, including those to strangers.
    open: usize,
    strangers: BTreeMap<NodeId, Route>,
}

impl OpenSessions {
    pub(super) const fn is_empty(&self) -> bool {
        self.open == 0
    }

    /// Strangers do not count, because a host may accept sessions for a hung process.
    pub(super) fn reaches_a_member(&self) -> bool {
        self.open > self.strangers.len()
    }

    pub(super) fn strangers(&self) -> usize {
        self.strangers.len()
    }

    pub(super) fn is_stranger(&self, peer: &NodeId) -> bool {
        self.strangers.contains_key(peer)
    }

    pub(super) const fn open_to_member(&mut self) {
        self.open += 1;
    }

    pub(super) fn open_to_stranger(&mut self, peer: NodeId, route: Route) {
        if self.strangers.len() < STRANGERS_MAX && self.strangers.insert(peer, route).is_none() {
            self.open += 1;
        }
    }

    pub(super) const fn close_to_member(&mut self) {
        self.open = self.open.saturating_sub(1);
    }

    /// Returns whether `peer` was a stranger.
    pub(super) fn close_to_stranger(&mut self, peer: &NodeId) -> bool {
        let was_open = self.strangers.remove(peer).is_some();
        self.open = self.open.saturating_sub(usize::from(was_open));
        was_open
    }

    /// The record of `peer` has arrived. Returns the route of its session, which now counts as a member's.
    pub(super) fn introduce(&mut self, peer: &NodeId) -> Option<Route> {
        self.strangers.remove(peer)
    }

    /// A member with an open session was reaped.
    pub(super) fn demote_to_stranger(&mut self, peer: NodeId, route: Route) {
        self.close_to_member();
        self.open_to_stranger(peer, route);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_session_counts_once_while_its_peer_enters_and_leaves_the_table() {
        let (mut sessions, peer) = (OpenSessions::default(), NodeId([1; 16]));
        sessions.open_to_stranger(peer, Route::Accepted);
        sessions.open_to_stranger(peer, Route::Circuit);
        assert!(!sessions.is_empty() && !sessions.reaches_a_member());
        assert_eq!(sessions.introduce(&peer), Some(Route::Circuit));
        assert!(sessions.reaches_a_member() && !sessions.close_to_stranger(&peer));
        sessions.demote_to_stranger(peer, Route::Circuit);
        assert!(!sessions.reaches_a_member() && sessions.close_to_stranger(&peer));
        assert!(sessions.is_empty());
    }
}
