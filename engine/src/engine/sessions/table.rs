//! The table of sessions: their peers, routes and queues, and which one is active for each peer.
//!
//! A session is direct, or a circuit through a third member. The parent module takes it through these states:
//!
//! | State | In the table |
//! |---|---|
//! | opening | The entry has no `peer` yet. |
//! | foreign | The handshake has shown another cluster id, so the session carries no data. Most skip this state. |
//! | active | The protocols send on it. A peer has at most one such session. |
//! | standby | The peer has another active session, which this one may replace. |
//! | closed | The entry is removed. |
//!
//! A direct session can connect and then stall, so that no data arrives. The driver reports that, and the engine then
//! prefers a circuit to that peer.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use super::COLLISION_PERIOD;
use super::zone_traffic::{ByteCounts, ZoneTraffic};
use crate::engine::releases::Abilities;
use crate::identity::{Address, Boot, NodeId, SessionId};
use crate::membership::Route;
use crate::time::Instant;

/// A session, from the dial or the accepted handshake until it closes.
#[derive(Debug, Default)]
pub(super) struct SessionEntry {
    pub(super) route: Route,
    /// Whether this node has opened the session.
    pub(super) outbound: bool,
    /// The peer that a circuit must lead to.
    pub(super) expected_peer: Option<NodeId>,
    /// The peer and its run. `None` until the handshake has ended.
    pub(super) peer: Option<(NodeId, Boot)>,
    /// The peer has another cluster id, and neither side has adopted the other's yet.
    pub(super) foreign: bool,
    /// What both ends can do.
    pub(super) abilities: Abilities,
    pub(super) bytes: ByteCounts,
    /// Unsent bytes in the driver.
    queued_bytes: usize,
    /// When the session became active.
    active_since: Option<Instant>,
    /// When a frame last arrived, or the driver last needed the session. Root announcements do not count.
    last_used: Option<Instant>,
}

impl SessionEntry {
    /// `None` for a circuit, whose bytes count on the sessions that carry it.
    pub(super) fn traffic(&self) -> Option<(NodeId, ByteCounts)> {
        if self.route == Route::Circuit {
            return None;
        }
        self.peer.map(|(peer, _)| (peer, self.bytes))
    }

    fn leads_to(&self, node: NodeId) -> bool {
        self.peer.is_some_and(|(peer, _)| peer == node)
    }

    pub(super) fn address(&self) -> Option<&Address> {
        match &self.route {
            Route::To(address) => Some(address),
            Route::Accepted | Route::Circuit => None,
        }
    }
}

#[derive(Debug, Default)]
pub(in crate::engine) struct Sessions {
    sessions: BTreeMap<SessionId, SessionEntry>,
    /// The active session of each peer.
    active: BTreeMap<NodeId, SessionId>,
    /// The members whose direct sessions are known to stall.
    pub(super) avoided: BTreeSet<NodeId>,
    /// The number of sessions to which the engine has given an id.
    opened: u64,
    /// The traffic of the sessions that have ended.
    pub(super) ended_traffic: ZoneTraffic,
    /// When to look for idle sessions.
    pub(super) idle_check_at: Option<Instant>,
}

impl Sessions {
    pub(in crate::engine) const fn poll_timeout(&self) -> Option<Instant> {
        self.idle_check_at
    }

    /// The active session of `peer`.
    pub(in crate::engine) fn of(&self, peer: NodeId) -> Option<SessionId> {
        self.active.get(&peer).copied()
    }

    /// The connected peers with their active sessions, in the order of their ids.
    pub(in crate::engine) fn peers(&self) -> impl Iterator<Item = (NodeId, SessionId)> {
        self.active.iter().map(|(peer, session)| (*peer, *session))
    }

    pub(in crate::engine) fn len(&self) -> usize {
        self.sessions.len()
    }

    pub(in crate::engine) fn queued_max(&self) -> usize {
        self.sessions.values().map(|session| session.queued_bytes).max().unwrap_or(0)
    }

    pub(in crate::engine) fn queued(&self, session: SessionId) -> usize {
        self.sessions.get(&session).map_or(0, |session| session.queued_bytes)
    }

    /// Counts a frame that the driver is about to queue.
    pub(in crate::engine) fn queue(&mut self, session: SessionId, bytes: usize) {
        if let Some(session) = self.sessions.get_mut(&session) {
            session.queued_bytes += bytes;
            session.bytes.sent += bytes as u64;
        }
    }

    /// The driver has sent frames, and reports that `queued` bytes are left.
    pub(in crate::engine) fn drained(&mut self, session: SessionId, queued: usize) {
        if let Some(session) = self.sessions.get_mut(&session) {
            session.queued_bytes = queued;
        }
    }

    /// When the session was last in use.
    pub(in crate::engine) fn used(&self, session: SessionId) -> Option<Instant> {
        self.sessions.get(&session).and_then(|session| session.last_used)
    }

    pub(in crate::engine) fn age(&self, session: SessionId, now: Instant) -> Duration {
        self.sessions
            .get(&session)
            .and_then(|session| session.active_since)
            .map_or(Duration::ZERO, |since| now.since(since))
    }

    /// What both ends of the session can do. That is nothing for an unknown session.
    pub(in crate::engine) fn abilities(&self, session: SessionId) -> Abilities {
        self.sessions.get(&session).map(|session| session.abilities).unwrap_or_default()
    }

    /// The peer has shown an ability that its wire version does not tell.
    pub(in crate::engine) fn note_keeps_notes(&mut self, session: SessionId) {
        if let Some(session) = self.sessions.get_mut(&session) {
            session.abilities.keeps_notes = true;
        }
    }

    /// The bytes of the open sessions.
    pub(super) fn traffic(&self) -> impl Iterator<Item = (NodeId, ByteCounts)> {
        self.sessions.values().filter_map(SessionEntry::traffic)
    }

    pub(in crate::engine) fn is_outbound(&self, session: SessionId) -> bool {
        self.sessions.get(&session).is_some_and(|session| session.outbound)
    }

    pub(in crate::engine) fn is_direct(&self, session: SessionId) -> bool {
        self.sessions.get(&session).is_some_and(|session| session.route != Route::Circuit)
    }

    /// Whether a circuit can pass through the active session of `peer`: it is direct, and not known to stall.
    pub(in crate::engine) fn can_carry(&self, peer: NodeId) -> bool {
        self.of(peer).is_some_and(|session| self.is_direct(session)) && !self.avoided.contains(&peer)
    }

    /// Whether `peer` has no session, or only direct ones that are known to stall.
    pub(in crate::engine) fn needs_circuit(&self, peer: NodeId) -> bool {
        if self.of(peer).is_none() {
            return true;
        }
        self.avoided.contains(&peer) && self.all_of(peer).into_iter().all(|session| self.is_direct(session))
    }

    /// Whether `peer` is on a circuit that no direct session should replace, because that would stall.
    pub(super) fn stays_on_circuit(&self, peer: NodeId) -> bool {
        self.avoided.contains(&peer) && self.of(peer).is_some_and(|session| !self.is_direct(session))
    }

    pub(in crate::engine) fn add_circuit(&mut self, expected_peer: NodeId, outbound: bool) -> SessionId {
        self.add(SessionEntry {
            route: Route::Circuit,
            outbound,
            expected_peer: Some(expected_peer),
            ..SessionEntry::default()
        })
    }

    pub(super) fn add_dialed(&mut self, address: Address) -> SessionId {
        self.add(SessionEntry { route: Route::To(address), outbound: true, ..SessionEntry::default() })
    }

    /// Adds a session under the next even id. The driver uses the odd ids, for the sessions that it accepts.
    fn add(&mut self, session: SessionEntry) -> SessionId {
        self.opened += 1;
        let id = SessionId(self.opened * 2);
        self.sessions.insert(id, session);
        id
    }

    /// Adds a session that already has an id.
    pub(super) fn insert(&mut self, id: SessionId, session: SessionEntry) {
        self.sessions.insert(id, session);
    }

    pub(super) fn remove(&mut self, id: SessionId) -> Option<SessionEntry> {
        self.sessions.remove(&id)
    }

    pub(super) fn get(&self, id: SessionId) -> Option<&SessionEntry> {
        self.sessions.get(&id)
    }

    pub(super) fn get_mut(&mut self, id: SessionId) -> Option<&mut SessionEntry> {
        self.sessions.get_mut(&id)
    }

    pub(super) fn set_active(&mut self, peer: NodeId, id: SessionId, now: Instant) {
        self.active.insert(peer, id);
        if let Some(session) = self.sessions.get_mut(&id) {
            session.active_since = Some(now);
            session.last_used = Some(now);
        }
    }

    pub(super) fn clear_active(&mut self, peer: NodeId) {
        let was_active = self.active.remove(&peer).is_some();
        assert!(was_active, "the protocols hear only once that a session has ended");
    }

    /// Whether a dial of `address` has yet to finish its handshake.
    pub(super) fn is_dialing(&self, address: &Address) -> bool {
        self.sessions.values().any(|session| session.peer.is_none() && session.address() == Some(address))
    }

    pub(super) fn address(&self, session: SessionId) -> Option<Address> {
        self.sessions.get(&session)?.address().cloned()
    }

    pub(super) fn note_use(&mut self, session: SessionId, now: Instant) {
        if let Some(session) = self.sessions.get_mut(&session) {
            session.last_used = Some(now);
        }
    }

    pub(in crate::engine) fn all_of(&self, node: NodeId) -> Vec<SessionId> {
        self.sessions.iter().filter(|(_, session)| session.leads_to(node)).map(|(id, _)| *id).collect()
    }

    /// The session's peer. `None` until the session may carry data.
    pub(super) fn peer(&self, session: SessionId) -> Option<NodeId> {
        let session = self.sessions.get(&session).filter(|session| !session.foreign)?;
        session.peer.map(|(peer, _)| peer)
    }

    /// An inactive session of `peer`, other than `id`.
    pub(super) fn standby(&self, peer: NodeId, id: SessionId) -> Option<SessionId> {
        let active = self.of(peer);
        let established = self.sessions.iter().filter(|(_, session)| !session.foreign && session.leads_to(peer));
        established.map(|(other, _)| *other).find(|other| *other != id && Some(*other) != active)
    }

    /// Whether the session is so young that a second one means that both ends have dialed at the same time.
    pub(super) fn is_fresh(&self, session: SessionId, now: Instant) -> bool {
        let since = self.sessions.get(&session).and_then(|session| session.active_since);
        since.is_some_and(|since| now.since(since) < COLLISION_PERIOD)
    }

    /// Whether `node` has opened the session. It must be one of the two ends: the peer, or this node, `me`.
    pub(super) fn is_opened_by(&self, session: SessionId, node: NodeId, me: NodeId) -> bool {
        self.is_outbound(session) == (node == me)
    }
}
