//! The parts of a node that a protocol borrows while it handles an event.

pub(super) use crate::documents::scope_index;

use std::collections::VecDeque;

use bytes::Bytes;

use super::counting::Peers;
use super::repair::Repair;
use super::sessions::Sessions;
use crate::api::{Event, Output};
use crate::config::Config;
use crate::documents::{Document, Scope};
use crate::faults::{Faults, planted};
use crate::identity::{NodeId, SessionId};
use crate::membership::Membership;
use crate::replication::{Replica, Ticket};
use crate::stats::Stats;
use crate::wire::counts::WriteNumber;
use crate::wire::hint::Hint;
use crate::wire::{Frame, Root};

/// What the engine lends to a protocol for one event.
///
/// Frames go straight to the output queue, so each backpressure check counts the frames sent before it.
pub(super) struct Context<'a, D> {
    pub(super) config: &'a Config,
    pub(super) faults: Faults,
    pub(super) node: NodeId,
    /// The global scope, then that of this node's zone. See [`scope_index`].
    pub(super) scopes: &'a [Scope; 2],
    pub(super) has_left: bool,
    pub(super) membership: &'a Membership,
    pub(super) replica: &'a mut Replica<D>,
    pub(super) sessions: &'a mut Sessions,
    pub(super) ids: &'a mut IdCounters,
    pub(super) outputs: &'a mut VecDeque<Output<D>>,
    pub(super) stats: &'a mut Stats,
}

/// Borrows a [`Context`] from an engine. Unlike a method, this leaves the protocols free to be borrowed.
macro_rules! context {
    ($engine:expr) => {
        $crate::engine::context::Context {
            config: &$engine.config,
            faults: $engine.faults,
            node: $engine.local.node,
            scopes: &$engine.local.scopes,
            has_left: $engine.lifecycle.has_left(),
            membership: &$engine.membership,
            replica: &mut $engine.replica,
            sessions: &mut $engine.sessions,
            ids: &mut $engine.ids,
            outputs: &mut $engine.outputs,
            stats: &mut $engine.stats,
        }
    };
}
pub(super) use context;

impl<D: Document> Context<'_, D> {
    pub(super) fn send(&mut self, session: SessionId, frame: &Frame) {
        self.send_encoded(session, frame.kind(), frame.encode());
    }

    /// Sends an encoded push or relay. A peer that counts writes also gets the number of its `first` change.
    pub(super) fn send_push(
        &mut self,
        session: SessionId,
        kind: &'static str,
        bytes: &Bytes,
        first: Option<WriteNumber>,
    ) {
        let first = first.filter(|_| self.sessions.abilities(session).counts_writes);
        self.send_encoded(session, kind, first.map_or_else(|| bytes.clone(), |first| Frame::with_number(bytes, first)));
    }

    pub(super) fn send_hint(&mut self, session: SessionId, scope: &Scope, hint: &Hint) {
        self.send_encoded(session, Hint::NAME, hint.encode(scope));
    }

    pub(super) fn send_encoded(&mut self, session: SessionId, kind: &'static str, bytes: Bytes) {
        self.stats.sent(kind, bytes.len());
        self.sessions.queue(session, bytes.len());
        self.outputs.push_back(Output::SendFrame { session, frame: bytes });
    }

    pub(super) fn emit(&mut self, event: Event) {
        self.outputs.push_back(Output::Event(event));
    }

    pub(super) fn peers<'a>(&'a self, repair: &'a Repair) -> Peers<'a> {
        Peers { membership: self.membership, sessions: self.sessions, repair, faults: self.faults }
    }

    /// Whether the session's queue in the driver is over its limit.
    pub(super) fn is_congested(&self, session: SessionId) -> bool {
        self.sessions.queued(session) > self.config.limits.peer_queue_bytes
    }

    /// The connected peers that replicate `scope`.
    pub(super) fn holders(&self, scope: &Scope) -> Vec<(NodeId, SessionId)> {
        planted!(self.faults, ScopeIgnored, return self.sessions.peers().collect());
        let holds = |peer: &NodeId| self.membership.record(peer).is_some_and(|record| scope.is_held_in(&record.zone));
        self.sessions.peers().filter(|(peer, _)| holds(peer)).collect()
    }

    /// Whether `peer` may receive documents of `scope`. Counts a refusal.
    pub(super) fn is_entitled(&mut self, peer: NodeId, scope: &Scope) -> bool {
        let zone = self.membership.record(&peer).map(|record| record.zone.as_str());
        let entitled = zone.is_some_and(|zone| scope.is_held_in(zone)) && scope.is_held_in(&self.config.zone);
        if !entitled {
            self.stats.dropped("request for a scope that the peer does not hold");
        }
        entitled
    }

    /// Whether both this node and `peer` replicate `scope`.
    pub(super) fn shares(&self, peer: NodeId, scope: &Scope) -> bool {
        shared_scopes(self.scopes, self.membership, peer).any(|shared| shared == scope)
    }

    /// The local roots of the scopes shared with `peer`.
    pub(super) fn roots_for(&self, peer: NodeId) -> Vec<Root> {
        let root = |scope: &Scope| Root { sum: self.replica.index().root(scope), scope: scope.clone() };
        shared_scopes(self.scopes, self.membership, peer).map(root).collect()
    }
}

/// The position of the zone's scope in [`Context::scopes`].
pub(super) const ZONE_SCOPE: usize = 1;

/// Selects the scopes that `peer` replicates. A peer whose zone is not known yet shares only the global scope.
pub(super) fn shared_scopes<'a>(
    scopes: &'a [Scope],
    membership: &'a Membership,
    peer: NodeId,
) -> impl Iterator<Item = &'a Scope> {
    let record = membership.record(&peer);
    scopes.iter().filter(move |scope| match record {
        Some(record) => scope.is_held_in(&record.zone),
        None => **scope == Scope::Global,
    })
}

/// Numbers that must be unique across the parts.
#[derive(Debug, Default)]
pub(super) struct IdCounters {
    /// The number of the last push.
    seq: u64,
    /// The number of the last delivery or search that the replica was given.
    ticket: u64,
    /// The number of the last edit or read.
    request: u64,
}

impl IdCounters {
    pub(super) fn next_request(&mut self) -> u64 {
        self.request += 1;
        self.request
    }

    pub(super) fn next_seq(&mut self) -> u64 {
        self.seq += 1;
        self.seq
    }

    pub(super) fn next_ticket(&mut self) -> Ticket {
        self.ticket += 1;
        Ticket(self.ticket)
    }
}
