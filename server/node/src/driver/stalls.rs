//! Finds live members with which replication makes no progress.
//!
//! Failure detection uses small packets, so a member stays alive on a path that drops large ones. Unequal roots alone
//! prove nothing, because busy servers and a server that catches up differ all the time. A member is *stalled* if
//!
//! - the roots have differed for `STALLED_AFTER` while no data moved, or
//! - its stream timed out although it is alive and out of sync, or
//! - its answer to a [pulse], a question that queues behind the data, shows a full disk or a backlog. The remedies
//!   below would not help there.
//!
//! Time during which a member is suspected does not count, since that is how a plain partition begins. The exception
//! is a member that keeps accepting new streams. Without UDP, its pings wait behind the data that does not pass, so it
//! is suspected again soon after each handshake.
//!
//! A pause for the cap on catch-up traffic counts as progress, at either end, as long as pulses pass. So does a frame
//! that is still arriving.
//!
//! There are two remedies, in this order:
//!
//! 1. New streams to a stalled member use small TCP segments, which pass a path MTU black hole.
//! 2. If the stall goes on, the pair takes a *detour*: it moves to a circuit for `DETOUR_FOR`. The opener sends
//!    [`DETOUR_FRAME`] on it, and the other end switches. An earlier release skips that frame.
//!
//! A *stream* is the connection under a peer session. [`Stalls`] samples every member once a second, and performs the
//! remedies. Each member's [`Progress`] decides from those samples which remedies are due.

mod progress;

use std::collections::{BTreeMap, BTreeSet};
use std::io::ErrorKind;
use std::time::Duration;

use bytes::Bytes;
use knot_engine::membership::{Closed, Status};
use knot_engine::{Address, InSync, Instant, NodeId, SessionEvent, SessionId};

use self::progress::{ActiveSession, Progress, Sample};
use super::pulse;
use super::stream::{StreamError, StreamHandle};
use super::streams::PeerStreams;
use crate::handle::{ServerEngine, WallClock};
use crate::links::{Links, Pipe, Stall, StallReason};

/// A longer gap between samples means that this process was suspended, which is no fault of its peers.
const SAMPLE_GAP_MAX: Duration = Duration::from_secs(3);
const DETOUR_SEARCH_INTERVAL: Duration = Duration::from_secs(2);
/// Asks the receiver to prefer this circuit to the direct route. The frame is this kind without a body.
const DETOUR_FRAME: u8 = 67;
/// How long a replaced stream stays open. That is enough to connect and shake hands.
const ABANDONED_FOR: Duration = Duration::from_secs(5);
/// This many bytes in a sample count as data. Comparisons and pings send fewer.
const DATA_BYTES_MIN: u64 = 4 << 10;
/// Up to this size, every member has a stream to every other.
const FULL_MESH_MAX: usize = 32;

/// Watches the members. It has at most one entry for each that is live or has just had a stream.
pub(super) struct Stalls {
    links: Links,
    wall: WallClock,
    members: BTreeMap<NodeId, Progress>,
    /// The local sequence number at the last sample.
    sequence: u64,
    sampled_at: Instant,
}

/// One pass over the members. Its actions wait until the end, because they can close sessions.
struct Pass {
    /// The time since the previous pass.
    elapsed: Duration,
    /// Whether this server has stored an update in that time.
    has_stored: bool,
    /// Whether the cluster is so large that a member may have no stream to this server.
    is_partial_mesh: bool,
    pulses: Vec<(SessionId, Bytes)>,
    redials: Vec<(NodeId, SessionId)>,
}

impl Stalls {
    pub(super) fn new(links: Links, wall: WallClock) -> Self {
        Self { links, wall, members: BTreeMap::new(), sequence: 0, sampled_at: Instant::ZERO }
    }

    /// Samples every member, applies the remedies and publishes the stalls. Call it every second.
    pub(super) fn sample(&mut self, engine: &mut ServerEngine, streams: &mut PeerStreams, now: Instant) {
        let watched = self.watched_members(engine, now);
        let mut pass = Pass {
            elapsed: now.since(self.sampled_at).min(SAMPLE_GAP_MAX),
            has_stored: self.sequence != engine.sequence(),
            is_partial_mesh: watched.len() >= FULL_MESH_MAX,
            pulses: Vec::new(),
            redials: Vec::new(),
        };
        self.sampled_at = now;
        self.sequence = engine.sequence();

        for &node in &watched {
            self.sample_member(node, &mut pass, engine, streams, now);
        }
        for (session, frame) in pass.pulses {
            streams.send(session, frame, engine, now);
        }
        for (node, session) in pass.redials {
            self.redial(node, session, engine, streams, now);
        }

        let gone: Vec<NodeId> = self.members.keys().filter(|node| !watched.contains(node)).copied().collect();
        for node in gone {
            self.members.remove(&node);
            engine.allow_direct_route(node, now);
        }

        self.apply_detours(engine, now);
        self.publish(engine);
    }

    /// The other members that are live, or that count as failed although they keep accepting streams.
    fn watched_members(&self, engine: &ServerEngine, now: Instant) -> BTreeSet<NodeId> {
        let mut watched = BTreeSet::new();
        if engine.has_left() {
            return watched;
        }

        for member in engine.members() {
            let node = member.record.node;
            if node == engine.me().record.node || engine.evicted().contains(&node) {
                continue;
            }
            let is_live = member.status <= Status::Suspect;
            if is_live || (member.status == Status::Failed && self.accepts_streams(node, engine, now)) {
                watched.insert(node);
            }
        }
        watched
    }

    fn accepts_streams(&self, node: NodeId, engine: &ServerEngine, now: Instant) -> bool {
        let Some(progress) = self.members.get(&node) else { return false };
        progress.is_reconnecting(now) || engine.stream_to(node).is_some()
    }

    fn sample_member(
        &mut self,
        node: NodeId,
        pass: &mut Pass,
        engine: &ServerEngine,
        streams: &mut PeerStreams,
        now: Instant,
    ) {
        let session = engine.stream_to(node);
        let traffic = session.and_then(|session| streams.get_mut(session)).map(StreamHandle::take_traffic);
        let (sent, received) = traffic.unwrap_or_default();
        let has_carried_data = received > 0 && (pass.has_stored || sent.max(received) >= DATA_BYTES_MIN);

        let progress = self.members.entry(node).or_insert_with(|| Progress::new(now));
        let is_receiving = std::mem::take(&mut progress.is_receiving);
        let has_sign_of_progress = std::mem::take(&mut progress.has_sign_of_progress);
        let sample = match engine.in_sync_with(node) {
            _ if !is_alive(engine, node) => Sample::Suspected,
            Some(InSync::Yes) => Sample::InSync,
            // In a partial mesh, most members never report their roots to this server.
            None if pass.is_partial_mesh => Sample::InSync,
            _ if is_receiving || has_sign_of_progress || has_carried_data => Sample::Moving,
            Some(InSync::No { .. }) | None => Sample::Still,
        };

        let active = session.map(|session| ActiveSession { session, is_direct: engine.is_direct_to(node) });
        progress.handle_sample(sample, active, pass.elapsed, now);

        let Some(session) = session else { return };
        if is_receiving {
            pass.pulses.push((session, pulse::ARRIVING));
        }
        if sample != Sample::Suspected && progress.pulse.handle_tick(sample == Sample::InSync, pass.elapsed) {
            pass.pulses.push((session, pulse::QUESTION));
        }
        if sample == Sample::Still && progress.take_redial(now) == Some(session) {
            pass.redials.push((node, session));
        }
    }

    /// Tells the engine which direct routes to avoid.
    fn apply_detours(&mut self, engine: &mut ServerEngine, now: Instant) {
        for (node, progress) in &mut self.members {
            if progress.detour_until.is_none() {
                engine.allow_direct_route(*node, now);
            } else if progress.search_at <= now {
                progress.search_at = now + DETOUR_SEARCH_INTERVAL;
                engine.avoid_direct_route(*node, now);
            }
        }
    }

    /// Call when an established stream ends.
    pub(super) fn handle_stream_end(
        &mut self,
        session: SessionId,
        peer: NodeId,
        error: &StreamError,
        engine: &ServerEngine,
        now: Instant,
    ) {
        let has_timed_out = matches!(error, StreamError::Stalled | StreamError::WriteStalled)
            || matches!(error, StreamError::Io(error) if error.kind() == ErrorKind::TimedOut);
        let shows_stall = has_timed_out && is_alive(engine, peer) && engine.stream_to(peer) == Some(session);
        if shows_stall && let Some(progress) = self.members.get_mut(&peer) {
            progress.handle_stream_timeout(now);
            self.publish(engine);
        }
    }

    /// If the session is the circuit of a detour, asks the peer to switch to it. Call it after the engine has learnt of
    /// a handshake.
    pub(super) fn offer_detour(
        &self,
        session: SessionId,
        engine: &mut ServerEngine,
        streams: &mut PeerStreams,
        now: Instant,
    ) {
        let progress = peer_on_circuit(streams, session).and_then(|peer| self.members.get(&peer));
        if progress.is_some_and(|progress| progress.detour_until.is_some()) {
            streams.send(session, Bytes::from_static(&[DETOUR_FRAME]), engine, now);
        }
    }

    /// Returns false for the frames of other protocols.
    pub(super) fn handle_frame(
        &mut self,
        session: SessionId,
        frame: &[u8],
        engine: &mut ServerEngine,
        streams: &mut PeerStreams,
        now: Instant,
    ) -> bool {
        match pulse::Frame::decode(frame) {
            Some(pulse::Frame::Question) => {
                streams.send(session, pulse::answer(engine.is_disk_full(), engine.waits_for_cap()), engine, now);
            }
            Some(pulse::Frame::Answer { is_disk_full, waits_for_cap }) => {
                if let Some(progress) = self.progress_on(session, streams) {
                    progress.pulse.handle_answer(is_disk_full);
                    progress.has_sign_of_progress |= waits_for_cap || engine.waits_for_cap();
                }
            }
            Some(pulse::Frame::Arriving) => {
                if let Some(progress) = self.progress_on(session, streams) {
                    progress.has_sign_of_progress = true;
                }
            }
            None if frame.first() == Some(&DETOUR_FRAME) => self.on_detour(session, engine, streams, now),
            None => return false,
        }
        true
    }

    pub(super) fn handle_partial_frame(&mut self, session: SessionId, streams: &PeerStreams) {
        if let Some(progress) = self.progress_on(session, streams) {
            progress.is_receiving = true;
        }
    }

    fn progress_on(&mut self, session: SessionId, streams: &PeerStreams) -> Option<&mut Progress> {
        self.members.get_mut(&streams.peer(session)?)
    }

    /// Reports a stream to the engine as lost, upon which the engine dials at once.
    fn redial(
        &mut self,
        node: NodeId,
        session: SessionId,
        engine: &mut ServerEngine,
        streams: &mut PeerStreams,
        now: Instant,
    ) {
        let stream = streams.remove(session);
        if let Some(progress) = self.members.get_mut(&node) {
            progress.abandoned = stream.map(|stream| (stream, now + ABANDONED_FOR));
        }
        engine.handle_session(session, SessionEvent::Closed(Closed::Timeout), now);
    }

    fn on_detour(&mut self, session: SessionId, engine: &mut ServerEngine, streams: &PeerStreams, now: Instant) {
        if let Some(peer) = peer_on_circuit(streams, session)
            && let Some(progress) = self.members.get_mut(&peer)
        {
            progress.begin_detour(now);
            engine.switch_to_circuit(session, now);
        }
    }

    /// Members whose circuit replaces a direct route that carries no data.
    pub(super) fn detoured(&self, engine: &ServerEngine) -> BTreeSet<NodeId> {
        let avoided = self.members.iter().filter(|(_, progress)| progress.detour_until.is_some());
        let is_relayed = |node: &NodeId| engine.stream_to(*node).is_some() && !engine.is_direct_to(*node);
        avoided.map(|(node, _)| *node).filter(is_relayed).collect()
    }

    /// The stalls that the API shows.
    pub(super) fn published(&self) -> Vec<Stall> {
        self.links.stalls()
    }

    pub(super) fn needs_small_segments(&self, address: &Address, engine: &ServerEngine, now: Instant) -> bool {
        let mut affected = self.members.iter().filter(|(_, progress)| now < progress.small_segments_until);
        affected.any(|(node, _)| {
            engine.record_and_status(node).is_some_and(|(record, _)| record.addresses.contains(address))
        })
    }

    /// Replaces the stalls that the API shows, and logs those that have begun or ended.
    fn publish(&self, engine: &ServerEngine) {
        let before = self.published();
        let wall = (self.wall)();

        let mut after = Vec::new();
        for (&node, progress) in &self.members {
            let Some(reason) = progress.reason() else { continue };
            let Some((record, Status::Alive | Status::Suspect)) = engine.record_and_status(&node) else { continue };

            let known = before.iter().find(|known| known.node == node);
            let name = record.name.clone();
            if known.is_none_or(|known| known.reason != reason) {
                let hint = format!("run `knot netcheck {name}`");
                tracing::warn!(name, hint, "replication with a live member is stalled: {}", explanation(reason));
            }
            let since = known.map_or(wall, |known| known.since);
            after.push(Stall { node, name, since, reason, differs_since: progress.differs_since });
        }

        for stall in &before {
            if self.members.get(&stall.node).is_some_and(|progress| progress.reason().is_none()) {
                tracing::info!(name = stall.name, "replication has resumed");
            }
        }
        self.links.set_stalls(after);
    }
}

fn explanation(reason: StallReason) -> &'static str {
    match reason {
        StallReason::NoProgress => "no data moves; new streams to it use small TCP segments, and then a relay",
        StallReason::DiskFull => "its disk is full",
        StallReason::Backlog => "data waits 20 s or longer on the way",
    }
}

fn peer_on_circuit(streams: &PeerStreams, session: SessionId) -> Option<NodeId> {
    streams.get(session).filter(|stream| matches!(stream.pipe, Pipe::Circuit { .. }))?.peer
}

fn is_alive(engine: &ServerEngine, node: NodeId) -> bool {
    engine.record_and_status(&node).is_some_and(|(_, status)| status == Status::Alive)
}
