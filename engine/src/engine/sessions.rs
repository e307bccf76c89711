//! The session lifecycle: one active session per peer.
//!
//! A direct stream can connect and still carry no data. The driver notices that, and moves the pair to a circuit
//! without giving up the direct session first:
//!
//! 1. One end calls [`Engine::avoid_direct_route`]. It opens a circuit, which stands by at both ends.
//! 2. Its driver asks the other end, over that circuit, to call [`Engine::switch_to_circuit`]. Both ends have the
//!    circuit by then, so neither answers the end of the direct session with a new dial.
//! 3. While the circuit lasts, neither end dials the other until [`Engine::allow_direct_route`].
//!
//! If no member can carry the circuit, the direct session stays.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use super::zone_traffic::Bytes;
use super::{Engine, broadcast, circuits, repair, retention};
use crate::api::{Event, Output};
use crate::documents::Document;
use crate::faults::planted;
use crate::identity::{Address, Boot, ClusterId, NodeId, PeerIdentity, SessionId};
use crate::membership::{Closed, Route};
use crate::sometimes;
use crate::time::Instant;
use crate::wire::hint::{self, Hint};
use crate::wire::history::HistoryMessage;
use crate::wire::{BadFrame, Frame};

/// Sessions opened this close together are simultaneous. Covers connecting and the handshake.
const COLLISION_WINDOW: Duration = Duration::from_secs(7);
/// How much longer the higher node id waits before it opens a standby circuit. Two at once would close each other.
const CIRCUIT_COURTESY: Duration = Duration::from_secs(5);
const SWEEP_INTERVAL: Duration = Duration::from_secs(10);
const IDLE_TIMEOUT: Duration = Duration::from_secs(60);
const IDLE_TIMEOUT_CROWDED: Duration = Duration::from_secs(5);
/// Above this count, the shorter idle timeout applies.
const CROWDED_SESSIONS: usize = 128;

#[derive(Debug, Default)]
struct Session {
    route: Route,
    outbound: bool,
    /// The peer that a circuit must lead to.
    expected_peer: Option<NodeId>,
    /// Set by the handshake.
    peer: Option<(NodeId, Boot)>,
    /// The peer has another cluster id, and adoption is pending.
    foreign: bool,
    /// Both ends know [`Hint`]s.
    takes_hints: bool,
    bytes: Bytes,
    /// Unsent bytes in the driver.
    queued: usize,
    /// When the session became active.
    since: Option<Instant>,
    /// Root announcements do not count.
    used: Option<Instant>,
}

impl Session {
    /// `None` for a circuit, whose bytes count on the sessions that carry it.
    fn traffic(&self) -> Option<(NodeId, Bytes)> {
        self.peer.filter(|_| self.route != Route::Circuit).map(|(peer, _)| (peer, self.bytes))
    }

    fn address(&self) -> Option<&Address> {
        match &self.route {
            Route::To(address) => Some(address),
            Route::Accepted | Route::Circuit => None,
        }
    }
}

#[derive(Debug, Default)]
pub(super) struct Sessions {
    sessions: BTreeMap<SessionId, Session>,
    by_peer: BTreeMap<NodeId, SessionId>,
    /// Members whose direct streams carry no data.
    avoided: BTreeSet<NodeId>,
    opened: u64,
}

impl Sessions {
    pub(super) fn of(&self, peer: NodeId) -> Option<SessionId> {
        self.by_peer.get(&peer).copied()
    }

    pub(super) fn peers(&self) -> impl Iterator<Item = (NodeId, SessionId)> {
        self.by_peer.iter().map(|(peer, session)| (*peer, *session))
    }

    pub(super) fn len(&self) -> usize {
        self.sessions.len()
    }

    pub(super) fn queued_max(&self) -> usize {
        self.sessions.values().map(|session| session.queued).max().unwrap_or(0)
    }

    pub(super) fn queued(&self, session: SessionId) -> usize {
        self.sessions.get(&session).map_or(0, |session| session.queued)
    }

    pub(super) fn queue(&mut self, session: SessionId, bytes: usize) {
        if let Some(session) = self.sessions.get_mut(&session) {
            session.queued += bytes;
            session.bytes.sent += bytes as u64;
        }
    }

    pub(super) fn drained(&mut self, session: SessionId, queued: usize) {
        if let Some(session) = self.sessions.get_mut(&session) {
            session.queued = queued;
        }
    }

    pub(super) fn used(&self, session: SessionId) -> Option<Instant> {
        self.sessions.get(&session).and_then(|session| session.used)
    }

    pub(super) fn age(&self, session: SessionId, now: Instant) -> Duration {
        self.sessions.get(&session).and_then(|session| session.since).map_or(Duration::ZERO, |since| now.since(since))
    }

    pub(super) fn takes_hints(&self, session: SessionId) -> bool {
        self.sessions.get(&session).is_some_and(|session| session.takes_hints)
    }

    /// The bytes of the open sessions.
    pub(super) fn traffic(&self) -> impl Iterator<Item = (NodeId, Bytes)> {
        self.sessions.values().filter_map(Session::traffic)
    }

    pub(super) fn is_outbound(&self, session: SessionId) -> bool {
        self.sessions.get(&session).is_some_and(|session| session.outbound)
    }

    pub(super) fn is_direct(&self, session: SessionId) -> bool {
        self.sessions.get(&session).is_some_and(|session| session.route != Route::Circuit)
    }

    /// Whether `peer` has a direct session that is not known to stall.
    pub(super) fn can_carry(&self, peer: NodeId) -> bool {
        self.of(peer).is_some_and(|session| self.is_direct(session)) && !self.avoided.contains(&peer)
    }

    pub(super) fn needs_circuit(&self, peer: NodeId) -> bool {
        let has_circuit = || self.all_of(peer).into_iter().any(|session| !self.is_direct(session));
        self.of(peer).is_none() || self.avoided.contains(&peer) && !has_circuit()
    }

    fn stays_on_circuit(&self, peer: NodeId) -> bool {
        self.avoided.contains(&peer) && self.of(peer).is_some_and(|session| !self.is_direct(session))
    }

    pub(super) fn add_circuit(&mut self, expected_peer: NodeId, outbound: bool) -> SessionId {
        self.add(Session { route: Route::Circuit, outbound, expected_peer: Some(expected_peer), ..Session::default() })
    }

    fn add(&mut self, session: Session) -> SessionId {
        self.opened += 1;
        let id = SessionId(self.opened * 2);
        self.sessions.insert(id, session);
        id
    }

    fn address(&self, session: SessionId) -> Option<Address> {
        self.sessions.get(&session)?.address().cloned()
    }

    fn note_use(&mut self, session: SessionId, now: Instant) {
        if let Some(session) = self.sessions.get_mut(&session) {
            session.used = Some(now);
        }
    }

    pub(super) fn all_of(&self, node: NodeId) -> Vec<SessionId> {
        let is_peers = |session: &Session| session.peer.is_some_and(|(peer, _)| peer == node);
        self.sessions.iter().filter(|(_, session)| is_peers(session)).map(|(id, _)| *id).collect()
    }

    /// None until the session may carry data.
    fn peer(&self, session: SessionId) -> Option<NodeId> {
        let session = self.sessions.get(&session).filter(|session| !session.foreign)?;
        session.peer.map(|(peer, _)| peer)
    }

    /// An inactive session of `peer`, other than `id`.
    fn standby(&self, peer: NodeId, id: SessionId) -> Option<SessionId> {
        let open = self.of(peer);
        let is_peers = |session: &Session| !session.foreign && session.peer.is_some_and(|(node, _)| node == peer);
        let waits = |of: SessionId, session: &Session| of != id && Some(of) != open && is_peers(session);
        self.sessions.iter().find(|(of, session)| waits(**of, session)).map(|(of, _)| *of)
    }

    fn is_fresh(&self, session: SessionId, now: Instant) -> bool {
        let since = self.sessions.get(&session).and_then(|session| session.since);
        since.is_some_and(|since| now.since(since) < COLLISION_WINDOW)
    }

    fn is_opened_by(&self, session: SessionId, node: NodeId, me: NodeId) -> bool {
        self.is_outbound(session) == (node == me)
    }
}

impl<D: Document> Engine<D> {
    /// Reports that direct streams to the member `peer` connect but carry no data.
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
        let age_min = COLLISION_WINDOW + if self.node < peer { Duration::ZERO } else { CIRCUIT_COURTESY };
        if self.sessions.of(peer).is_some_and(|session| self.sessions.age(session, now) > age_min) {
            self.run_circuits(circuits::InEvent::Unreachable(peer), now);
        }
        self.settle(now);
    }

    /// Makes an established circuit the active session of its peer, and avoids the direct route to that peer. Does
    /// nothing for any other session.
    #[inline(never)]
    pub fn switch_to_circuit(&mut self, session: SessionId, now: Instant) {
        let Some(peer) = self.sessions.peer(session).filter(|_| !self.sessions.is_direct(session)) else { return };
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
            None if self.membership.is_neighbour(&peer) => {}
            None => {
                self.membership.call(peer, now);
                self.settle(now);
            }
        }
    }

    pub(super) fn connect(&mut self, address: Address, peer: Option<NodeId>, now: Instant) {
        let connecting = |session: &Session| session.peer.is_none() && session.address() == Some(&address);
        if self.sessions.len() >= self.config.limits.sessions || self.sessions.sessions.values().any(connecting) {
            return;
        }
        let open = peer.and_then(|peer| Some((peer, self.sessions.of(peer)?)));
        if open.is_some_and(|(peer, open)| self.better_addresses(open, peer) == 0) {
            return;
        }
        if peer.is_some_and(|peer| self.sessions.stays_on_circuit(peer)) {
            self.membership.on_connect_failed(&address, Closed::Local, now);
            return;
        }
        let session =
            self.sessions.add(Session { route: Route::To(address.clone()), outbound: true, ..Session::default() });
        self.outputs.push_back(Output::OpenSession { session, address });
        self.run_repair(repair::InEvent::PeersChanged, now);
    }

    pub(super) fn on_opened(&mut self, id: SessionId, identity: PeerIdentity, now: Instant) {
        if !self.started {
            self.close_session(id, "not started", now);
            return;
        }
        if !self.sessions.sessions.contains_key(&id) {
            if self.sessions.len() >= self.config.limits.sessions {
                self.close_session(id, "too many sessions", now);
                return;
            }
            self.sessions.sessions.insert(id, Session::default());
        }
        let peer = identity.node();
        if let Some(address) = self.sessions.address(id) {
            self.joining.on_dialed(&address, Some(peer));
        }
        if self
            .sessions
            .sessions
            .get(&id)
            .and_then(|session| session.expected_peer)
            .is_some_and(|expected_peer| expected_peer != peer)
        {
            self.stats.dropped("circuit to another than was asked for");
            self.close_session(id, "unexpected peer on the circuit", now);
            return;
        }
        if peer == self.node {
            sometimes!("connected to itself");
            let address = self.sessions.address(id);
            self.close_session(id, "connected to itself", now);
            if let Some(address) = address {
                self.membership.on_connect_failed(&address, Closed::Local, now);
            }
            return;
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
            return;
        }
        let foreign = identity.cluster != self.record.cluster;
        let (theirs, they_are_empty) = (identity.cluster, identity.empty);
        if let Some(session) = self.sessions.sessions.get_mut(&id) {
            session.peer = Some((peer, identity.boot));
            session.foreign = foreign;
            session.takes_hints = identity.wire.min(self.faults.wire_version(self.node)) >= hint::FIRST_VERSION;
        }
        if !foreign {
            self.establish(id, peer, now);
            return;
        }
        // Between two empty servers, the lower cluster id wins.
        let we_are_empty = self.replica.is_empty();
        if they_are_empty && (!we_are_empty || self.record.cluster < theirs) {
            self.send(id, &Frame::Adopt { cluster: self.record.cluster, secret: self.record.secret });
            if let Some(session) = self.sessions.sessions.get_mut(&id) {
                session.foreign = false;
            }
            self.establish(id, peer, now);
        } else if !we_are_empty {
            self.emit(Event::ForeignCluster { node: peer, theirs, ours: self.record.cluster });
            self.close_session(id, "another cluster's data", now);
        }
    }

    fn adopt(&mut self, id: SessionId, cluster: ClusterId, secret: [u8; 32], now: Instant) {
        let Some(session) = self.sessions.sessions.get_mut(&id) else { return };
        if !session.foreign {
            // Each side considered the other empty. Reconnecting resolves it.
            self.close_session(id, "both sides offered their cluster", now);
            return;
        }
        let Some((peer, _)) = session.peer else { return };
        session.foreign = false;
        // These sessions belong to the old cluster.
        let others: Vec<(NodeId, SessionId)> = self.sessions.peers().filter(|(_, other)| *other != id).collect();
        if !self.replica.is_empty() {
            self.close_session(id, "another cluster's data", now);
            return;
        }
        self.set_cluster(cluster, secret);
        sometimes!("cluster adopted");
        self.emit(Event::Adopted(cluster));
        for (other, session) in others {
            self.close_session(session, "this node has joined another cluster", now);
            self.membership.on_session_closed(other, Closed::Local, now);
        }
        self.establish(id, peer, now);
    }

    fn set_cluster(&mut self, cluster: ClusterId, secret: [u8; 32]) {
        self.record.cluster = cluster;
        self.record.secret = secret;
        self.replica.adopt(secret);
        planted!(self.faults, AdoptionUnkept, return);
        self.replica.save_node(&self.record);
    }

    /// Activates a session, unless the same boot of the peer already has one.
    ///
    /// Between simultaneous sessions, a direct one wins, then the one opened by the lower node id. Otherwise the opener
    /// decides, since only it knows why it reconnected: an outbound session replaces a worse route or closes, and an
    /// inbound session stands by until its first frame. A circuit beside an avoided direct route stands by at both
    /// ends.
    fn establish(&mut self, id: SessionId, peer: NodeId, now: Instant) {
        let Some(old) = self.sessions.of(peer).filter(|old| self.same_boot(*old, id)) else {
            self.activate(id, peer, now);
            return;
        };
        let rank = |id| (self.sessions.is_direct(id), self.sessions.is_opened_by(id, self.node.min(peer), self.node));
        let collided = self.sessions.is_fresh(old, now) && rank(old) != rank(id);
        sometimes!("sessions collided", collided);
        let is_outbound = self.sessions.is_outbound(id);
        let is_better =
            self.better_addresses(id, peer) < self.better_addresses(old, peer) && !self.sessions.stays_on_circuit(peer);
        let is_standby_circuit =
            self.sessions.avoided.contains(&peer) && self.sessions.is_direct(old) && !self.sessions.is_direct(id);
        if collided && rank(old) > rank(id) {
            self.close_session(id, "duplicate session", now);
        } else if is_outbound && (collided || is_better) {
            sometimes!("better way found", is_better && !collided);
            self.activate(id, peer, now);
        } else if is_outbound && !is_standby_circuit {
            sometimes!("peer by another name");
            let address = self.sessions.address(id);
            self.close_session(id, "already connected at another address", now);
            if let Some(address) = address {
                self.membership.on_connect_failed(&address, Closed::Local, now);
            }
        } else if let Some(other) = self.sessions.standby(peer, id) {
            sometimes!("session may not wait");
            self.close_session(other, "replaced by a newer standby session", now);
        }
    }

    fn activate(&mut self, id: SessionId, peer: NodeId, now: Instant) {
        if let Some(old) = self.sessions.of(peer) {
            sometimes!("session replaced");
            self.close_session(old, "replaced by a newer session", now);
        }
        self.sessions.by_peer.insert(peer, id);
        if let Some(session) = self.sessions.sessions.get_mut(&id) {
            session.since = Some(now);
            session.used = Some(now);
        }
        self.schedule_sweep(now);
        let route = self.sessions.sessions.get(&id).map(|session| session.route.clone()).unwrap_or_default();
        self.membership.on_session_opened(peer, route, now);
        self.run_repair(repair::InEvent::SessionOpened { peer, session: id }, now);
        self.run_retention(retention::InEvent::SessionOpened { peer, session: id }, now);
        self.run_expiry(super::expiry::InEvent::SessionOpened(peer), now);
        self.run_broadcast(broadcast::InEvent::SessionOpened { peer, session: id }, now);
    }

    fn deactivate(&mut self, peer: NodeId, now: Instant) {
        self.sessions.by_peer.remove(&peer);
        self.run_repair(repair::InEvent::SessionClosed { peer }, now);
        self.run_retention(retention::InEvent::SessionClosed, now);
    }

    /// Counts the peer's addresses that rank above the session's route.
    fn better_addresses(&self, id: SessionId, peer: NodeId) -> usize {
        let addresses = self.membership.record(&peer).map_or(&[][..], |record| &record.addresses);
        self.sessions.sessions.get(&id).map_or(0, |session| session.route.better(addresses))
    }

    fn same_boot(&self, one: SessionId, other: SessionId) -> bool {
        let boot = |id: &SessionId| self.sessions.sessions.get(id)?.peer.map(|(_, boot)| boot);
        planted!(self.faults, RestartUnnoticed, return true);
        boot(&one) == boot(&other)
    }

    pub(super) fn on_closed(&mut self, id: SessionId, why: Closed, now: Instant) {
        let Some(session) = self.sessions.sessions.remove(&id) else {
            // An inbound handshake failed.
            self.stats.dropped("stream that did not verify");
            return;
        };
        self.zone_traffic.add(&self.membership, session.traffic());
        self.run_circuits(circuits::InEvent::SessionClosed(id), now);
        self.replica.forget_session(id);
        let Some((peer, _)) = session.peer else {
            let (to, expected_peer) = (session.address().cloned(), session.expected_peer.filter(|_| session.outbound));
            planted!(self.faults, AttemptsLeak, self.sessions.sessions.insert(id, session));
            if let Some(address) = to {
                self.joining.on_dialed(&address, None);
                self.membership.on_connect_failed(&address, why, now);
            }
            if let Some(expected_peer) = expected_peer {
                self.run_circuits(circuits::InEvent::HandshakeFailed { target: expected_peer }, now);
            }
            return;
        };
        if self.sessions.of(peer) == Some(id) {
            self.deactivate(peer, now);
            match self.sessions.standby(peer, id) {
                Some(next) => {
                    sometimes!("waiting session used");
                    self.activate(next, peer, now);
                }
                None => self.membership.on_session_closed(peer, why, now),
            }
        }
    }

    /// The driver reports no further events for the session.
    pub(super) fn close_session(&mut self, id: SessionId, why: &'static str, now: Instant) {
        self.outputs.push_back(Output::CloseSession { session: id, why });
        self.run_circuits(circuits::InEvent::SessionClosed(id), now);
        self.replica.forget_session(id);
        let Some(session) = self.sessions.sessions.remove(&id) else { return };
        self.zone_traffic.add(&self.membership, session.traffic());
        if let Some((peer, _)) = session.peer
            && self.sessions.of(peer) == Some(id)
        {
            self.deactivate(peer, now);
        }
    }

    pub(super) fn on_frame(&mut self, id: SessionId, bytes: &[u8], now: Instant) {
        if let Some(session) = self.sessions.sessions.get_mut(&id) {
            session.bytes.received += bytes.len() as u64;
        }
        match (HistoryMessage::decode(bytes), Hint::decode(bytes)) {
            (None, None) => self.on_plain_frame(id, bytes, now),
            (Some(Ok((scope, message))), _) => {
                self.stats.received(HistoryMessage::NAME, bytes.len());
                if let Some(peer) = self.sender(id, now) {
                    self.run_retention(retention::InEvent::Message { peer, session: id, scope, message }, now);
                }
            }
            (_, Some(Ok((scope, hint)))) => {
                self.stats.received(Hint::NAME, bytes.len());
                if let Some(peer) = self.sender(id, now) {
                    self.run_repair(repair::InEvent::Hint { peer, session: id, scope, hint }, now);
                }
            }
            (Some(Err(_)), _) | (_, Some(Err(_))) => {
                self.stats.dropped("malformed frame");
                self.on_protocol_violation(id, now);
            }
        }
    }

    fn on_plain_frame(&mut self, id: SessionId, bytes: &[u8], now: Instant) {
        let decoded = Frame::decode(bytes);
        planted!(self.faults, UnknownRefused if matches!(decoded, Ok(None)), let decoded = Err(BadFrame));
        let frame = match decoded {
            Ok(Some(frame)) => frame,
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
        self.stats.received(frame.kind(), bytes.len());
        if let Frame::Adopt { cluster, secret } = frame {
            self.adopt(id, cluster, secret, now);
            return;
        }
        if let Frame::Evicted = frame {
            if let Some(session @ Session { peer: Some((peer, _)), .. }) = self.sessions.sessions.get(&id) {
                let by = Some((*peer, session.address().cloned()));
                self.emit(Event::Evicted { by });
            }
            // The peer has closed the session or is misbehaving.
            self.on_protocol_violation(id, now);
            return;
        }
        let Some(peer) = self.sender(id, now) else { return };
        if !matches!(frame, Frame::Roots(_)) {
            self.sessions.note_use(id, now);
        }
        self.on_peer_frame(id, peer, frame, now);
    }

    /// Activates a standby session.
    fn sender(&mut self, id: SessionId, now: Instant) -> Option<NodeId> {
        let Some(peer) = self.sessions.peer(id) else {
            self.stats.dropped("frame before the session was established");
            return None;
        };
        if self.sessions.of(peer) != Some(id) {
            sometimes!("waiting session spoken on");
            self.activate(id, peer, now);
        }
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
    pub(super) fn schedule_sweep(&mut self, now: Instant) {
        if self.sweep_at.is_none() && !self.membership.is_full_mesh() {
            self.sweep_at = Some(now + SWEEP_INTERVAL);
        }
    }

    pub(super) fn close_idle_sessions(&mut self, now: Instant) {
        if self.sweep_at.is_none_or(|at| at > now) {
            return;
        }
        self.sweep_at = None;
        if self.membership.is_full_mesh() {
            return;
        }
        let idle = if self.sessions.len() > CROWDED_SESSIONS { IDLE_TIMEOUT_CROWDED } else { IDLE_TIMEOUT };
        let kept = |(peer, session): &(NodeId, SessionId)| {
            let used = self.sessions.used(*session).is_none_or(|used| now.since(used) < idle);
            used || self.membership.is_neighbour(peer) || !self.sessions.is_outbound(*session)
        };
        let (kept, unused): (Vec<_>, Vec<_>) = self.sessions.peers().partition(kept);
        for (peer, session) in unused {
            self.close_session(session, "idle", now);
            self.membership.on_session_closed(peer, Closed::Local, now);
        }
        let more = kept
            .iter()
            .any(|(peer, session)| self.sessions.is_outbound(*session) && !self.membership.is_neighbour(peer));
        if more {
            self.schedule_sweep(now);
        }
    }
}
