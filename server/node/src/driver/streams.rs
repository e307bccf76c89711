//! The driver's table of open streams.

use std::collections::HashMap;

use bytes::Bytes;
use knot_engine::membership::Closed;
use knot_engine::seal::{KeyId, KeyRing};
use knot_engine::{Instant, NodeId, SessionEvent, SessionId};

use super::answered::Answered;
use super::stream::StreamHandle;
use crate::handle::ServerEngine;
use crate::links::Links;

/// Keeps [`Links`] equal to the open streams.
pub(crate) struct PeerStreams {
    open: HashMap<SessionId, StreamHandle>,
    links: Links,
}

impl PeerStreams {
    pub(super) fn new(links: Links) -> Self {
        Self { open: HashMap::new(), links }
    }

    pub(super) fn add(&mut self, session: SessionId, stream: StreamHandle) {
        self.links.handle_opened(session, stream.pipe, stream.address.clone(), stream.tunnel_opener.clone());
        self.open.insert(session, stream);
    }

    /// The stream closes when the result is dropped.
    pub(super) fn remove(&mut self, session: SessionId) -> Option<StreamHandle> {
        self.links.handle_closed(session);
        self.open.remove(&session)
    }

    pub(super) fn get(&self, session: SessionId) -> Option<&StreamHandle> {
        self.open.get(&session)
    }

    pub(super) fn get_mut(&mut self, session: SessionId) -> Option<&mut StreamHandle> {
        self.open.get_mut(&session)
    }

    /// `None` until the peer is authenticated.
    pub(super) fn peer(&self, session: SessionId) -> Option<NodeId> {
        self.get(session)?.peer
    }

    /// The address of any stream to `peer`.
    pub(super) fn address_of(&self, peer: NodeId) -> Option<&str> {
        self.open.values().find(|stream| stream.peer == Some(peer)).map(|stream| stream.address.as_str())
    }

    /// Queues a frame, and tells the engine how full the queue is or that the stream is lost.
    pub(super) fn send(&mut self, session: SessionId, frame: Bytes, engine: &mut ServerEngine, now: Instant) {
        let Some(stream) = self.open.get_mut(&session) else { return };
        stream.sent_bytes += frame.len() as u64;
        match stream.send(frame) {
            Some(queued) => engine.handle_session(session, SessionEvent::Writable { queued }, now),
            None => {
                // The peer is slow or gone. Repair catches it up later.
                self.remove(session);
                engine.handle_session(session, SessionEvent::Closed(Closed::Local), now);
            }
        }
    }

    /// Closes streams that use a removed key, and outgoing streams that do not use the primary key.
    pub(super) fn close_outdated(&mut self, keys: &KeyRing) {
        let outdated = self.select(|session, stream| {
            // Outgoing streams have even ids.
            let is_replaced = |key: KeyId| session.0.is_multiple_of(2) && key != keys.first().id();
            stream.key.is_some_and(|key| keys.by_id(key).is_none() || is_replaced(key))
        });
        for session in outdated {
            self.remove(session);
        }
    }

    /// Sends peers the digests of the handshakes that this server has answered, so that they refuse a replay too. A new
    /// peer gets the latest digests, and the others only the additions.
    pub(super) fn share_answered(&mut self, answered: &Answered, engine: &mut ServerEngine, now: Instant) {
        let news = answered.take_unshared();
        let sessions = self.select(|session, stream| {
            (news.is_some() || !stream.has_digests)
                && stream.peer.is_some_and(|peer| engine.stream_to(peer) == Some(session))
        });

        for session in sessions {
            let Some(stream) = self.get_mut(session) else { continue };
            let frame = if stream.has_digests { news.clone() } else { answered.latest() };
            stream.has_digests = true;
            if let Some(frame) = frame {
                self.send(session, frame, engine, now);
            }
        }
    }

    /// Keeps the sessions open that carry tunnels. The engine does not see their frames, and would take them for idle.
    pub(super) fn keep_tunnels(&self, engine: &mut ServerEngine, now: Instant) {
        for session in self.select(|_, stream| stream.tunnel_opener.is_in_use()) {
            if let Some(peer) = self.peer(session) {
                engine.keep_session(peer, now);
            }
        }
    }

    /// The sessions that pass a test. They are sorted, so that the hash order has no effect.
    fn select(&self, is_wanted: impl Fn(SessionId, &StreamHandle) -> bool) -> Vec<SessionId> {
        let wanted = self.open.iter().filter(|(session, stream)| is_wanted(**session, stream));
        let mut sessions: Vec<SessionId> = wanted.map(|(session, _)| *session).collect();
        sessions.sort_unstable();
        sessions
    }
}
