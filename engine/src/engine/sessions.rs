//! The session lifecycle: one active session per peer.
//!
//! The protocols send only on the active session. A second one to the same run of the peer may stand by, and takes
//! over when the peer sends on it or the active one ends. The [`table`] holds the state of all sessions.
//!
//! After its handshake, a session passes through `on_opened`, which checks the peer and its cluster id, `establish`,
//! which chooses between two sessions, and `activate`. It ends in `close_session` if the engine closes it, or else
//! in `on_closed`.
//!
//! A direct session can connect and still carry no data. The driver notices that, and moves the pair to a circuit
//! without giving up the direct session first:
//!
//! 1. One end calls [`Engine::avoid_direct_route`]. It opens a circuit, which stands by at both ends.
//! 2. Its driver asks the other end, over that circuit, to call [`Engine::switch_to_circuit`]. Both ends have the
//!    circuit by then, so neither answers the end of the direct session with a new dial.
//! 3. While the circuit lasts, neither end dials the other until [`Engine::allow_direct_route`].
//!
//! If no member can carry the circuit, the direct session stays.
//!
//! In a partial mesh, a node closes the idle sessions to members that are not its neighbours.

mod table;
mod zone_traffic;

pub(super) use self::table::Sessions;

use std::time::Duration;

use self::table::SessionEntry;
use super::context::context;
use super::releases::Abilities;
use super::{Engine, broadcast, circuits, counting, repair, retention};
use crate::api::{Event, Output, ZoneBytes};
use crate::documents::Document;
use crate::faults::planted;
use crate::identity::{Address, ClusterId, NodeId, PeerIdentity, SessionId};
use crate::membership::Closed;
use crate::sometimes;
use crate::time::{Instant, take_due};
use crate::wire::counts::WriteNumber;
use crate::wire::{BadFrame, Frame, Incoming};

/// Sessions opened this close together are simultaneous. Covers connecting and the handshake.
const COLLISION_PERIOD: Duration = Duration::from_secs(7);
/// How much longer the higher node id waits before it opens a standby circuit. Two at once would close each other.
const HIGHER_ID_CIRCUIT_DELAY: Duration = Duration::from_secs(5);
const IDLE_CHECK_INTERVAL: Duration = Duration::from_secs(10);
const IDLE_TIMEOUT: Duration = Duration::from_secs(60);
const IDLE_TIMEOUT_CROWDED: Duration = Duration::from_secs(5);
/// Above this count, the shorter idle timeout applies.
const CROWDED_SESSIONS: usize = 128;

/// Of two simultaneous sessions, the one with the greater rank stays. Both ends compute the same rank.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct CollisionRank {
    is_direct: bool,
    is_opened_by_lower_id: bool,
}

impl<D: Document> Engine<D> {
    /// The number of connected peers.
    #[must_use]
    pub fn streams(&self) -> usize {
        self.sessions.peers().count()
    }

    /// The active session to `peer`.
    #[must_use]
    pub fn stream_to(&self, peer: NodeId) -> Option<SessionId> {
        self.sessions.of(peer)
    }

    /// Whether `peer` is connected without a circuit.
    #[must_use]
    pub fn is_direct_to(&self, peer: NodeId) -> bool {
        self.sessions.of(peer).is_some_and(|session| self.sessions.is_direct(session))
    }

    /// The traffic with each zone, including this node's own. Datagrams are not counted.
    #[must_use]
    pub fn bytes_by_zone(&self) -> Vec<ZoneBytes> {
        let mut traffic = self.sessions.ended_traffic.clone();
        traffic.add(&self.membership, self.sessions.traffic());
        traffic.into_list()
    }

    /// Reports that direct sessions to the member `peer` connect but carry no data.
    ///
    /// The engine looks for a circuit to stand by, which takes over when the direct session ends or the peer calls
    /// [`Engine::switch_to_circuit`]. Each call makes at most one search, so repeat it every few seconds.
    #[inline(never)]
    pub fn avoid_direct_route(&mut self, peer: NodeId, now: Instant) {
        if self.membership.admitted(&peer).is_none() {
            return;
        }
        self.sessions.avoided.insert(peer);

        // A younger direct session would win against the circuit as a simultaneous one.
        let age_min = COLLISION_PERIOD + if self.local.node < peer { Duration::ZERO } else { HIGHER_ID_CIRCUIT_DELAY };
        if self.sessions.of(peer).is_some_and(|session| self.sessions.age(session, now) > age_min) {
            self.run_circuits(circuits::InEvent::Unreachable(peer), now);
        }
        self.settle(now);
    }

    /// Makes an established circuit the active session of its peer, and avoids the direct route to that peer. Does
    /// nothing for any other session.
    #[inline(never)]
    pub fn switch_to_circuit(&mut self, session: SessionId, now: Instant) {
        let Some(peer) = self.sessions.peer(session) else { return };
        if self.sessions.is_direct(session) {
            return;
        }

        self.sessions.avoided.insert(peer);
        if self.sessions.of(peer) != Some(session) {
            self.activate(session, peer, now);
        }
        self.settle(now);
    }

    /// Undoes [`Engine::avoid_direct_route`] and [`Engine::switch_to_circuit`]. A pair on a circuit returns to the
    /// direct route with the next periodic attempt.
    #[inline(never)]
    pub fn allow_direct_route(&mut self, peer: NodeId, now: Instant) {
        if !self.sessions.avoided.remove(&peer) {
            return;
        }

        for session in self.sessions.all_of(peer) {
            let stands_by = self.sessions.of(peer) != Some(session);
            if stands_by && !self.sessions.is_direct(session) && self.sessions.is_outbound(session) {
                self.close_session(session, "standby circuit no longer needed", now);
            }
        }
        self.settle(now);
    }

    /// Reports that the driver needs a session to the member `peer` for frames of its own.
    ///
    /// A partial mesh then makes one attempt to connect, or keeps the session that it has. Repeat it every second.
    #[inline(never)]
    pub fn keep_session(&mut self, peer: NodeId, now: Instant) {
        match self.sessions.of(peer) {
            Some(session) => self.sessions.note_use(session, now),
            // Membership dials its neighbours anyway.
            None if self.membership.is_neighbour(&peer) => {}
            None => {
                self.membership.call(peer, now);
                self.settle(now);
            }
        }
    }

    /// Dials `address` for membership, which expects to find `peer` there.
    pub(super) fn connect(&mut self, address: Address, peer: Option<NodeId>, now: Instant) {
        if self.sessions.len() >= self.config.limits.sessions || self.sessions.is_dialing(&address) {
            return;
        }

        if let Some(peer) = peer {
            let has_best_route =
                self.sessions.of(peer).is_some_and(|active| self.count_better_addresses(active, peer) == 0);
            if has_best_route {
                return;
            }
            if self.sessions.stays_on_circuit(peer) {
                self.membership.on_connect_failed(&address, Closed::Local, now);
                return;
            }
        }

        let session = self.sessions.add_dialed(address.clone());
        self.outputs.push_back(Output::OpenSession { session, address });
        self.run_repair(repair::InEvent::PeersChanged, now);
    }

    /// Handles the end of a handshake, in which the peer has proved that it holds the cluster key.
    pub(super) fn on_opened(&mut self, id: SessionId, identity: PeerIdentity, now: Instant) {
        if !self.lifecycle.has_started() {
            self.close_session(id, "not started", now);
            return;
        }

        // The engine first hears of an accepted session here.
        if self.sessions.get(id).is_none() {
            if self.sessions.len() >= self.config.limits.sessions {
                self.close_session(id, "too many sessions", now);
                return;
            }
            self.sessions.insert(id, SessionEntry::default());
        }

        let peer = identity.node();
        if let Some(address) = self.sessions.address(id) {
            self.joining.on_dialed(&address, Some(peer));
        }
        if !self.admit_or_close(id, peer, now) {
            return;
        }

        let foreign = identity.cluster != self.local.record.cluster;
        if let Some(session) = self.sessions.get_mut(id) {
            session.peer = Some((peer, identity.boot));
            session.foreign = foreign;
            session.abilities = Abilities::of_session(identity.wire.min(self.faults.wire_version(self.local.node)));
        }

        if foreign {
            self.on_foreign_peer(id, peer, &identity, now);
        } else {
            self.establish(id, peer, now);
        }
    }

    /// Returns whether this node may talk to `peer` on the session. If not, it closes the session.
    fn admit_or_close(&mut self, id: SessionId, peer: NodeId, now: Instant) -> bool {
        let expected_peer = self.sessions.get(id).and_then(|session| session.expected_peer);
        if expected_peer.is_some_and(|expected| expected != peer) {
            self.stats.dropped("circuit to another than was asked for");
            self.close_session(id, "unexpected peer on the circuit", now);
            return false;
        }

        if peer == self.local.node {
            sometimes!("connected to itself");
            self.close_as_failed_dial(id, "connected to itself", now);
            return false;
        }

        let is_evicted = self.membership.evicted().contains(&peer);
        planted!(self.faults, EvictedLetIn, let is_evicted = false);
        if is_evicted {
            sometimes!("evicted node refused");
            let address = self.sessions.address(id);
            self.reject_evicted(id, peer, now);
            self.emit(Event::EvictedCame { node: peer });
            if let Some(address) = address {
                self.membership.on_connect_failed(&address, Closed::Local, now);
            }
            return false;
        }

        true
    }

    /// Closes a session. If this node has dialed it, membership hears that the dial has failed.
    fn close_as_failed_dial(&mut self, id: SessionId, why: &'static str, now: Instant) {
        let address = self.sessions.address(id);
        self.close_session(id, why, now);
        if let Some(address) = address {
            self.membership.on_connect_failed(&address, Closed::Local, now);
        }
    }

    /// Handles a peer with another cluster id. Only an empty server may change its id, so data never mixes.
    ///
    /// If this node is the one to change, it leaves the session open and waits for the peer's [`Frame::Adopt`].
    fn on_foreign_peer(&mut self, id: SessionId, peer: NodeId, identity: &PeerIdentity, now: Instant) {
        let theirs = identity.cluster;
        let they_are_empty = identity.empty;

        // Between two empty servers, the lower cluster id wins.
        let we_are_empty = self.is_empty();
        if they_are_empty && (!we_are_empty || self.local.record.cluster < theirs) {
            self.send(id, &Frame::Adopt { cluster: self.local.record.cluster, secret: self.local.record.secret });
            if let Some(session) = self.sessions.get_mut(id) {
                session.foreign = false;
            }
            self.establish(id, peer, now);
        } else if !we_are_empty {
            self.emit(Event::ForeignCluster { node: peer, theirs, ours: self.local.record.cluster });
            self.close_session(id, "another cluster's data", now);
        }
    }

    /// Whether this node may take over another cluster's identity. A member whose peers have written must not, even if
    /// their zone keeps the documents from it: they would only bring it back.
    pub(super) fn is_empty(&self) -> bool {
        self.replica.is_empty() && !self.counting.has_writing_peer(&self.membership)
    }

    /// Takes over the cluster identity that a peer has offered.
    fn adopt(&mut self, id: SessionId, cluster: ClusterId, secret: [u8; 32], now: Instant) {
        let Some(session) = self.sessions.get_mut(id) else { return };
        if !session.foreign {
            // Each side considered the other empty. Reconnecting resolves it.
            self.close_session(id, "both sides offered their cluster", now);
            return;
        }
        let Some((peer, _)) = session.peer else { return };
        session.foreign = false;

        // A write may have arrived since the handshake.
        if !self.replica.is_empty() {
            self.close_session(id, "another cluster's data", now);
            return;
        }

        self.set_cluster(cluster, secret);
        sometimes!("cluster adopted");
        self.emit(Event::Adopted(cluster));

        // The other sessions belong to the old cluster.
        let others: Vec<(NodeId, SessionId)> = self.sessions.peers().filter(|(_, other)| *other != id).collect();
        for (other, session) in others {
            self.close_session(session, "this node has joined another cluster", now);
            self.membership.on_session_closed(other, Closed::Local, now);
        }
        self.establish(id, peer, now);
    }

    fn set_cluster(&mut self, cluster: ClusterId, secret: [u8; 32]) {
        self.local.record.cluster = cluster;
        self.local.record.secret = secret;
        self.replica.adopt(secret);
        planted!(self.faults, AdoptionUnkept, return);
        self.replica.save_node(&self.local.record);
    }

    /// Activates a session, unless the same run of the peer already has one.
    ///
    /// Otherwise the first matching row applies. Two sessions collide if they are simultaneous and differ in their
    /// [`CollisionRank`]. Without a collision the opener decides, since only it knows why it has connected again.
    ///
    /// | The new session | Result |
    /// |---|---|
    /// | loses a collision | It is closed. |
    /// | was opened by the peer | It stands by until its first frame. |
    /// | wins a collision, or has a better route | It replaces the old one. |
    /// | is a circuit beside an avoided direct route | It stands by. |
    /// | is any other | It is closed. |
    fn establish(&mut self, id: SessionId, peer: NodeId, now: Instant) {
        let Some(old) = self.sessions.of(peer).filter(|old| self.same_boot(*old, id)) else {
            self.activate(id, peer, now);
            return;
        };

        let old_rank = self.collision_rank(old, peer);
        let new_rank = self.collision_rank(id, peer);
        let collided = self.sessions.is_fresh(old, now) && old_rank != new_rank;
        sometimes!("sessions collided", collided);
        if collided && old_rank > new_rank {
            self.close_session(id, "duplicate session", now);
            return;
        }

        let is_outbound = self.sessions.is_outbound(id);
        let is_better = self.count_better_addresses(id, peer) < self.count_better_addresses(old, peer)
            && !self.sessions.stays_on_circuit(peer);
        let is_standby_circuit =
            self.sessions.avoided.contains(&peer) && self.sessions.is_direct(old) && !self.sessions.is_direct(id);

        if is_outbound && (collided || is_better) {
            sometimes!("better way found", is_better && !collided);
            self.activate(id, peer, now);
        } else if is_outbound && !is_standby_circuit {
            sometimes!("peer by another name");
            self.close_as_failed_dial(id, "already connected at another address", now);
        } else if let Some(other) = self.sessions.standby(peer, id) {
            // The new session stands by, and a peer has only one that does.
            sometimes!("session may not wait");
            self.close_session(other, "replaced by a newer standby session", now);
        }
    }

    fn collision_rank(&self, id: SessionId, peer: NodeId) -> CollisionRank {
        CollisionRank {
            is_direct: self.sessions.is_direct(id),
            is_opened_by_lower_id: self.sessions.is_opened_by(id, self.local.node.min(peer), self.local.node),
        }
    }

    /// Makes a session the active one of its peer, and tells the protocols.
    fn activate(&mut self, id: SessionId, peer: NodeId, now: Instant) {
        if let Some(old) = self.sessions.of(peer) {
            sometimes!("session replaced");
            self.close_session(old, "replaced by a newer session", now);
        }
        self.sessions.set_active(peer, id, now);
        self.schedule_idle_check(now);

        let route = self.sessions.get(id).map(|session| session.route.clone()).unwrap_or_default();
        self.membership.on_session_opened(peer, route, now);
        self.run_repair(repair::InEvent::SessionOpened { peer, session: id }, now);
        self.run_retention(retention::InEvent::SessionOpened { peer, session: id }, now);
        self.counting.handle_contact(&context!(self), now);
        self.run_counting(counting::InEvent::SessionOpened(peer), now);
        self.abilities.handle_session_opened(&mut context!(self), peer, now);
        self.run_expiry(super::expiry::InEvent::SessionOpened(peer), now);
        self.run_broadcast(broadcast::InEvent::SessionOpened { peer, session: id }, now);
    }

    fn deactivate(&mut self, peer: NodeId, now: Instant) {
        self.sessions.clear_active(peer);
        self.run_retention(retention::InEvent::SessionClosed, now);
        self.run_repair(repair::InEvent::SessionClosed { peer }, now);
    }

    /// Counts the peer's addresses that rank above the session's route.
    fn count_better_addresses(&self, id: SessionId, peer: NodeId) -> usize {
        let addresses = self.membership.record(&peer).map_or(&[][..], |record| &record.addresses);
        self.sessions.get(id).map_or(0, |session| session.route.better(addresses))
    }

    fn same_boot(&self, one: SessionId, other: SessionId) -> bool {
        let boot = |id: SessionId| self.sessions.get(id)?.peer.map(|(_, boot)| boot);
        planted!(self.faults, RestartUnnoticed, return true);
        boot(one) == boot(other)
    }

    /// Handles the driver's report that a session has ended, or has failed to open.
    pub(super) fn on_closed(&mut self, id: SessionId, why: Closed, now: Instant) {
        let Some(session) = self.sessions.remove(id) else {
            // An inbound handshake failed.
            self.stats.dropped("stream that did not verify");
            return;
        };
        self.sessions.ended_traffic.add(&self.membership, session.traffic());
        self.run_circuits(circuits::InEvent::SessionClosed(id), now);
        self.replica.forget_session(id);

        let Some((peer, _)) = session.peer else {
            self.on_open_failed(id, session, why, now);
            return;
        };
        if self.sessions.of(peer) != Some(id) {
            return;
        }

        self.deactivate(peer, now);
        match self.sessions.standby(peer, id) {
            Some(next) => {
                sometimes!("waiting session used");
                self.activate(next, peer, now);
            }
            None => self.membership.on_session_closed(peer, why, now),
        }
    }

    /// Tells the part that asked for a session that it has ended before its handshake did.
    fn on_open_failed(&mut self, id: SessionId, session: SessionEntry, why: Closed, now: Instant) {
        let dialed = session.address().cloned();
        let circuit_target = if session.outbound { session.expected_peer } else { None };
        planted!(self.faults, AttemptsLeak, self.sessions.insert(id, session));

        if let Some(address) = dialed {
            self.joining.on_dialed(&address, None);
            self.membership.on_connect_failed(&address, why, now);
        }
        if let Some(target) = circuit_target {
            self.run_circuits(circuits::InEvent::HandshakeFailed { target }, now);
        }
    }

    /// Closes a session and forgets it. The driver reports no further events for it.
    pub(super) fn close_session(&mut self, id: SessionId, why: &'static str, now: Instant) {
        self.outputs.push_back(Output::CloseSession { session: id, why });
        self.run_circuits(circuits::InEvent::SessionClosed(id), now);
        self.replica.forget_session(id);

        let Some(session) = self.sessions.remove(id) else { return };
        self.sessions.ended_traffic.add(&self.membership, session.traffic());
        if let Some((peer, _)) = session.peer
            && self.sessions.of(peer) == Some(id)
        {
            self.deactivate(peer, now);
        }
    }

    pub(super) fn on_frame(&mut self, id: SessionId, bytes: &[u8], now: Instant) {
        if let Some(session) = self.sessions.get_mut(id) {
            session.bytes.received += bytes.len() as u64;
        }

        let decoded = Incoming::decode(bytes);
        planted!(self.faults, UnknownRefused if matches!(decoded, Ok(None)), let decoded = Err(BadFrame));
        let incoming = match decoded {
            Ok(Some(incoming)) => incoming,
            Ok(None) => {
                sometimes!("later version spoke");
                self.stats.dropped("unknown frame kind");
                return;
            }
            Err(BadFrame) => {
                self.stats.dropped("malformed frame");
                self.on_protocol_violation(id, now);
                return;
            }
        };
        self.stats.received(incoming.kind(), bytes.len());

        if let Incoming::Frame(frame, first) = incoming {
            self.on_plain_frame(id, frame, first, now);
        } else if let Some(peer) = self.accept_sender(id, now) {
            self.on_peer_message(id, peer, incoming, now);
        }
    }

    fn on_plain_frame(&mut self, id: SessionId, frame: Frame, first: Option<WriteNumber>, now: Instant) {
        // These two frames are valid before the session is established.
        if let Frame::Adopt { cluster, secret } = frame {
            self.adopt(id, cluster, secret, now);
            return;
        }
        if let Frame::Evicted = frame {
            if let Some(session @ SessionEntry { peer: Some((peer, _)), .. }) = self.sessions.get(id) {
                let by = Some((*peer, session.address().cloned()));
                self.emit(Event::Evicted { by });
            }
            // The peer has closed the session or is misbehaving.
            self.on_protocol_violation(id, now);
            return;
        }

        let Some(peer) = self.accept_sender(id, now) else { return };
        // Roots also travel on an otherwise unused session, so they must not keep it from becoming idle.
        if !matches!(frame, Frame::Roots(_)) {
            self.sessions.note_use(id, now);
        }
        self.on_peer_message(id, peer, Incoming::Frame(frame, first), now);
    }

    /// The peer that has sent a frame, if the session may carry data. A frame on a standby session activates it.
    fn accept_sender(&mut self, id: SessionId, now: Instant) -> Option<NodeId> {
        let Some(peer) = self.sessions.peer(id) else {
            self.stats.dropped("frame before the session was established");
            return None;
        };
        if self.sessions.of(peer) != Some(id) {
            sometimes!("waiting session spoken on");
            self.activate(id, peer, now);
        }
        self.counting.handle_contact(&context!(self), now);
        Some(peer)
    }

    fn on_protocol_violation(&mut self, id: SessionId, now: Instant) {
        let peer = self.sessions.peer(id).filter(|peer| self.sessions.of(*peer) == Some(id));
        self.close_session(id, "protocol violation", now);
        if let Some(peer) = peer {
            self.membership.on_session_closed(peer, Closed::Local, now);
        }
    }

    /// Only a partial mesh closes idle sessions, and only at the opener, which knows that they were temporary.
    pub(super) fn schedule_idle_check(&mut self, now: Instant) {
        if self.sessions.idle_check_at.is_none() && !self.membership.is_full_mesh() {
            self.sessions.idle_check_at = Some(now + IDLE_CHECK_INTERVAL);
        }
    }

    pub(super) fn close_idle_sessions(&mut self, now: Instant) {
        if !take_due(&mut self.sessions.idle_check_at, now) || self.membership.is_full_mesh() {
            return;
        }

        let timeout = if self.sessions.len() > CROWDED_SESSIONS { IDLE_TIMEOUT_CROWDED } else { IDLE_TIMEOUT };
        let (idle, kept): (Vec<_>, Vec<_>) = self.sessions.peers().partition(|&(peer, session)| {
            let is_idle = self.sessions.used(session).is_some_and(|used| now.since(used) >= timeout);
            is_idle && self.is_temporary(peer, session)
        });
        for (peer, session) in idle {
            self.close_session(session, "idle", now);
            self.membership.on_session_closed(peer, Closed::Local, now);
        }

        if kept.into_iter().any(|(peer, session)| self.is_temporary(peer, session)) {
            self.schedule_idle_check(now);
        }
    }

    /// Whether this node has opened the session to a member that is not its neighbour.
    fn is_temporary(&self, peer: NodeId, session: SessionId) -> bool {
        self.sessions.is_outbound(session) && !self.membership.is_neighbour(&peer)
    }
}
