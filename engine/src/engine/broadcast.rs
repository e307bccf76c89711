//! Broadcast: forwards a push along a tree. A full mesh uses it to reach other zones, and a larger cluster for all pushes.
//!
//! The tree partitions a ring, as in El-Ansary et al., "Efficient Broadcast in Structured P2P Networks" (2003).
//!
//! 1. The sender splits its zone's ring of node ids into [spans]. Each other zone is one span.
//! 2. It sends the changes to one member of each span, its *forwarder*. It prefers a relative in the zone's tree, which
//!    is its parent or a child, and then a connected member, as long as they [respond](forwarders).
//! 3. The forwarder splits the rest of its span and forwards the changes at once. They are durable at their author, so
//!    they need not wait for the forwarder's disk.
//!
//! Spans are id ranges, so nodes with different member lists still agree on which forwarder covers a member. A span
//! lies within the one that it was split from and excludes the sender, which rules out cycles. Repair delivers whatever
//! times out.
//!
//! For example, node 0 of nodes 0 to 6 might send to 1 for the span 1-3, and to 4 for 4-6. Node 1 then forwards to 2
//! and 3, and node 4 to 5 and 6.
//!
//! If a forwarder has no session, the send waits in a queue while this node dials. After [`CONNECT_TIMEOUT`], it
//! chooses a forwarder again. The sender avoids a forwarder that has lately missed a dial or an acknowledgement. In a
//! full mesh, another one then gets its [latest relays](unconfirmed).

mod forwarders;
mod spans;
mod unconfirmed;

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use self::forwarders::Forwarders;
use self::spans::Subspan;
use self::unconfirmed::Unconfirmed;
use super::context::Context;
use crate::documents::{Document, DocumentId, Scope};
use crate::drain;
use crate::faults::planted;
use crate::identity::{NodeId, SessionId, Span};
use crate::membership::Status;
use crate::stats::Queue;
use crate::time::Instant;
use crate::wire::counts::WriteNumber;
use crate::wire::{DocumentChanges, Frame, changes_bytes};

/// The least number of spans in its own zone for an edit that waits for replicas.
const FANOUT: usize = 6;
/// Caps the spans of such an edit.
const FANOUT_MAX: usize = 64;
/// Such an edit goes to this many more members than must acknowledge it, in case some are slow.
const SPARE_RECIPIENTS: usize = 2;
const QUEUED_MAX: usize = 1_024;
const QUEUED_BYTES_MAX: usize = 16 << 20;
const CONNECT_TIMEOUT: Duration = Duration::from_secs(1);
/// How often a send may wait for a session before it is left to repair.
const TRIES_MAX: usize = 3;

pub(super) enum InEvent<'a> {
    Broadcast(Broadcast),
    /// A peer made this node the forwarder of `span`.
    Forward {
        from: NodeId,
        span: Span,
        changes: &'a [DocumentChanges],
        /// The number of the forwarded push.
        seq: u64,
        /// Whether its recipients must acknowledge it.
        ack: bool,
        /// The number of the first change.
        first: Option<WriteNumber>,
    },
    /// A peer has acknowledged the frame `seq`.
    Held {
        peer: NodeId,
        seq: u64,
    },
    SessionOpened {
        peer: NodeId,
        session: SessionId,
    },
    Timeout,
}

#[derive(Debug, PartialEq)]
pub(super) enum OutEvent {
    Connect(NodeId),
    /// A frame that requests an acknowledgement went out.
    Sent {
        seq: u64,
        session: SessionId,
    },
}

/// A push of this node's own changes.
#[derive(Debug)]
pub(super) struct Broadcast {
    pub(super) scope: Scope,
    /// The number by which acknowledgements name this push.
    pub(super) seq: u64,
    /// How many peers must store the changes before the client gets its answer.
    pub(super) acks_needed: usize,
    /// The zones to reach. `None` stands for all of them.
    pub(super) zones: Option<Vec<String>>,
    pub(super) changes: Vec<DocumentChanges>,
    /// The number of the first change.
    pub(super) first: Option<WriteNumber>,
}

#[derive(Debug, Default)]
pub(super) struct BroadcastTree {
    forwarders: Forwarders,
    /// The sends that wait for a session, by forwarder.
    queued: BTreeMap<NodeId, Vec<SpanSend>>,
    queued_count: usize,
    unconfirmed: Unconfirmed,
    events: VecDeque<OutEvent>,
}

/// The content that the sends to all spans share.
#[derive(Debug)]
struct SharedContent {
    seq: u64,
    /// Whether the recipients must acknowledge the push.
    ack: bool,
    changes: Vec<DocumentChanges>,
    first: Option<WriteNumber>,
    bytes: usize,
}

/// A push on its way to one span.
#[derive(Debug)]
struct SpanSend {
    push: Arc<SharedContent>,
    zone: String,
    to: Subspan,
    /// The forwarders that were dialed. `deadline` applies to the last one.
    tried: Vec<NodeId>,
    deadline: Instant,
}

impl SpanSend {
    /// Whether `node` is another node than `me`, and has not been dialed for this send.
    fn may_try(&self, node: NodeId, me: NodeId) -> bool {
        node != me && !self.tried.contains(&node)
    }
}

impl BroadcastTree {
    pub(super) fn handle(&mut self, cx: &mut Context<'_, impl Document>, event: InEvent<'_>, now: Instant) {
        match event {
            InEvent::Broadcast(broadcast) => self.broadcast(cx, broadcast, now),
            InEvent::Forward { from, span, changes, seq, ack, first } => {
                let is_empty_test = ack && changes.is_empty();
                let received = changes.len();
                let changes = forwardable(cx, from, changes);
                // The numbers describe only the whole push.
                let first = if changes.len() == received { first } else { None };
                if is_empty_test || !changes.is_empty() {
                    self.forward(cx, span, SharedContent { seq, ack, bytes: bytes_of(&changes), changes, first }, now);
                }
            }
            InEvent::Held { peer, seq } => {
                if self.forwarders.on_held(peer, seq, now) {
                    self.unconfirmed.confirm(peer, seq);
                }
            }
            InEvent::SessionOpened { peer, session } => {
                for send in self.take_queued(peer) {
                    self.send_to_forwarder(cx, peer, session, send, now);
                }
            }
            InEvent::Timeout => self.on_timeout(cx, now),
        }
    }

    pub(super) fn poll_event(&mut self) -> Option<OutEvent> {
        drain::next(&mut self.events)
    }

    pub(super) fn poll_timeout(&self) -> Option<Instant> {
        let dials = self.queued.values().flatten().map(|send| send.deadline);
        let requests = self.unconfirmed.forwarders().filter_map(|forwarder| self.forwarders.due_at(forwarder));
        dials.chain(requests).min()
    }

    pub(super) fn queues(&self) -> [Queue; 2] {
        [
            Queue { name: "relays", depth: self.queued_count, limit: QUEUED_MAX },
            Queue { name: "relay_bytes", depth: queued_bytes(self.queued.values().flatten()), limit: QUEUED_BYTES_MAX },
        ]
    }

    /// Splits each zone that should get this node's changes into spans, and sends to their forwarders.
    fn broadcast(&mut self, cx: &mut Context<'_, impl Document>, broadcast: Broadcast, now: Instant) {
        let Broadcast { scope, seq, acks_needed, zones: only, changes, first } = broadcast;
        let whole_ring = Span { from: cx.node, to: cx.node };
        let ack = acks_needed > 0;

        let mut zones = Vec::new();
        for (zone, members) in cx.membership.zones() {
            if only.as_ref().is_none_or(|only| only.iter().any(|wanted| wanted == zone)) {
                zones.push((zone.to_owned(), members));
            }
        }

        // Acknowledgements travel one hop, so the author needs enough direct recipients, plus spares for slow ones.
        let recipients = (acks_needed + SPARE_RECIPIENTS).min(FANOUT_MAX);
        let remote_fanout = if ack { recipients.div_ceil(zones.len().max(1)) } else { 1 };

        let push = Arc::new(SharedContent { seq, ack, bytes: bytes_of(&changes), changes, first });
        for (zone, members) in zones {
            let is_held = scope.is_held_in(&zone);
            planted!(cx.faults, ScopeIgnored, let is_held = true);
            let spans = if zone == cx.config.zone && ack {
                spans::evenly(cx, whole_ring, &zone, FANOUT.max(recipients))
            } else if zone == cx.config.zone {
                spans::along_tree(cx, whole_ring)
            } else if !is_held {
                Vec::new()
            } else if remote_fanout > 1 {
                spans::evenly(cx, whole_ring, &zone, remote_fanout)
            } else {
                // The push crosses to that zone once, and its forwarder passes it on to any other members.
                vec![Subspan { span: whole_ring, is_shared: members > 1, relative: None }]
            };
            self.send_to_spans(cx, &push, &zone, spans, now);
        }
    }

    /// Passes a peer's changes on to the rest of `span`, whose forwarder this node is.
    fn forward(&mut self, cx: &mut Context<'_, impl Document>, span: Span, push: SharedContent, now: Instant) {
        planted!(cx.faults, RelayNotTaken, return);
        if cx.has_left {
            return;
        }

        let zone = &cx.config.zone;
        let spans = spans::along_tree(cx, span);
        self.send_to_spans(cx, &Arc::new(push), zone, spans, now);
    }

    fn send_to_spans(
        &mut self,
        cx: &mut Context<'_, impl Document>,
        push: &Arc<SharedContent>,
        zone: &str,
        spans: Vec<Subspan>,
        now: Instant,
    ) {
        for to in spans {
            let send = SpanSend { push: Arc::clone(push), zone: zone.to_owned(), to, tried: Vec::new(), deadline: now };
            self.send_to_span(cx, send, now);
        }
    }

    /// Sends the push to a forwarder of its span, or queues it until that forwarder is connected.
    fn send_to_span(&mut self, cx: &mut Context<'_, impl Document>, mut send: SpanSend, now: Instant) {
        // Without another candidate, retry the last forwarder.
        let Some(forwarder) = self.choose_forwarder(cx, &send, now).or(send.tried.last().copied()) else { return };
        if let Some(session) = cx.sessions.of(forwarder) {
            self.send_to_forwarder(cx, forwarder, session, send, now);
            return;
        }

        if !self.has_room_for(&send) {
            cx.stats.dropped("push without room");
            return;
        }

        send.tried.push(forwarder);
        send.deadline = now + CONNECT_TIMEOUT;
        self.queued_count += 1;
        self.queued.entry(forwarder).or_default().push(send);
        self.events.push_back(OutEvent::Connect(forwarder));
    }

    /// Prefers a member that has not failed as a forwarder, then a relative in the tree, a connected member, an
    /// unsuspected one and a direct session.
    fn choose_forwarder(&self, cx: &Context<'_, impl Document>, send: &SpanSend, now: Instant) -> Option<NodeId> {
        if let Some(relative) = send.to.relative
            && is_reachable(cx, relative)
            && send.may_try(relative, cx.node)
            && self.is_healthy(cx, relative, now)
        {
            return Some(relative);
        }

        let connected = self.best_connected_forwarder(cx, send, now);
        if let Some(peer) = connected
            && (self.forwarders.failed_at(peer, now).is_none() || cx.membership.is_full_mesh())
        {
            return Some(peer);
        }

        // Dialing a healthy member is better than using a connected one that has failed as a forwarder.
        let untried =
            || cx.membership.live_in_span(&send.to.span, &send.zone).filter(|node| send.may_try(*node, cx.node));
        let healthy = untried().find(|node| self.is_healthy(cx, *node, now));
        healthy.or(connected).or(untried().next())
    }

    /// The best forwarder among the members of the span whose sessions have room.
    fn best_connected_forwarder(
        &self,
        cx: &Context<'_, impl Document>,
        send: &SpanSend,
        now: Instant,
    ) -> Option<NodeId> {
        let candidates = cx.sessions.peers().filter(|&(peer, session)| {
            let is_in_span = send.to.span.holds(&peer) && is_live_in_zone(cx, peer, &send.zone);
            is_in_span && send.may_try(peer, cx.node) && !cx.is_congested(session)
        });

        let (best, _) = candidates.min_by_key(|&(peer, session)| {
            let is_suspected = !cx.membership.is_alive(&peer);
            let is_on_circuit = !cx.sessions.is_direct(session);
            (self.forwarders.failed_at(peer, now), is_suspected, is_on_circuit)
        })?;
        Some(best)
    }

    /// Whether the member is alive, and has not failed as a forwarder lately.
    fn is_healthy(&self, cx: &Context<'_, impl Document>, node: NodeId, now: Instant) -> bool {
        cx.membership.is_alive(&node) && self.forwarders.failed_at(node, now).is_none()
    }

    /// Sends a `Relay` if the forwarder has other members to forward to, and otherwise a plain `Push`.
    fn send_to_forwarder(
        &mut self,
        cx: &mut Context<'_, impl Document>,
        forwarder: NodeId,
        session: SessionId,
        send: SpanSend,
        now: Instant,
    ) {
        if cx.is_congested(session) {
            cx.stats.dropped("push without room");
            return;
        }

        let SharedContent { seq, ack, .. } = *send.push;
        let changes = send.push.changes.clone();
        let must_forward = send.to.is_shared;
        let frame = if must_forward {
            let round_trip = || cx.membership.member(&forwarder).and_then(|member| member.rtt);
            // The frame may ask for an acknowledgement only to test whether the forwarder responds.
            let is_ack_test = self.forwarders.request_ack(forwarder, seq, round_trip, now);
            Frame::Relay { seq, ack: is_ack_test || ack, span: send.to.span, changes }
        } else {
            Frame::Push { seq, ack, changes }
        };

        cx.send_push(session, frame.kind(), &frame.encode(), send.push.first);
        if ack {
            self.events.push_back(OutEvent::Sent { seq, session });
        }
        if must_forward && cx.membership.is_full_mesh() {
            self.unconfirmed.push(forwarder, send);
        }
    }

    /// Retries or gives up the sends whose forwarders have not connected in time.
    fn on_timeout(&mut self, cx: &mut Context<'_, impl Document>, now: Instant) {
        if self.poll_timeout().is_none_or(|at| at > now) {
            return;
        }

        let is_due = |forwarder: &NodeId| self.forwarders.due_at(*forwarder).is_some_and(|at| at <= now);
        let due: Vec<NodeId> = self.unconfirmed.forwarders().filter(is_due).collect();
        for forwarder in due {
            if self.forwarders.failed_at(forwarder, now).is_none()
                && let Some(session) = cx.sessions.of(forwarder)
            {
                self.send_empty_relay(cx, forwarder, session, now);
            } else {
                self.take_over_from(cx, forwarder, now);
            }
        }

        for send in self.take_expired_sends(now) {
            if let Some(relative) = send.to.relative
                && send.tried.last() == Some(&relative)
            {
                self.forwarders.on_unreachable(relative, send.push.seq, now);
            }
            if send.tried.len() >= TRIES_MAX {
                cx.stats.dropped("push that reached nobody");
            } else {
                self.send_to_span(cx, send, now);
            }
        }
    }

    /// Asks a forwarder to acknowledge an empty relay, which confirms the relays before it.
    fn send_empty_relay(
        &mut self,
        cx: &mut Context<'_, impl Document>,
        forwarder: NodeId,
        session: SessionId,
        now: Instant,
    ) {
        let Some(span) = self.unconfirmed.last_span(forwarder) else { return };
        let seq = cx.ids.next_seq();
        let round_trip = || cx.membership.member(&forwarder).and_then(|member| member.rtt);
        if self.forwarders.request_ack(forwarder, seq, round_trip, now) {
            cx.send(session, &Frame::Relay { seq, ack: true, span, changes: Vec::new() });
        }
    }

    /// Sends the latest relays of a failed forwarder to another one.
    fn take_over_from(&mut self, cx: &mut Context<'_, impl Document>, failed: NodeId, now: Instant) {
        for send in self.unconfirmed.take(failed) {
            // If every forwarder fails, the link is probably congested, and more traffic would make that worse.
            if let Some(forwarder) = self.best_connected_forwarder(cx, &send, now)
                && self.is_healthy(cx, forwarder, now)
                && let Some(session) = cx.sessions.of(forwarder)
            {
                self.send_to_forwarder(cx, forwarder, session, send, now);
            }
        }
    }

    fn has_room_for(&self, send: &SpanSend) -> bool {
        self.queued_count < QUEUED_MAX && queued_bytes(self.queued.values().flatten().chain([send])) <= QUEUED_BYTES_MAX
    }

    fn take_queued(&mut self, peer: NodeId) -> Vec<SpanSend> {
        let sends = self.queued.remove(&peer).unwrap_or_default();
        self.queued_count -= sends.len();
        assert!(self.queued.is_empty() == (self.queued_count == 0), "only queued sends are counted");
        sends
    }

    fn take_expired_sends(&mut self, now: Instant) -> Vec<SpanSend> {
        let mut late = Vec::new();
        self.queued.retain(|_, sends| {
            late.extend(sends.extract_if(.., |send| send.deadline <= now));
            !sends.is_empty()
        });
        self.queued_count -= late.len();
        assert!(self.queued.is_empty() == (self.queued_count == 0), "only queued sends are counted");
        late
    }
}

fn forwardable(cx: &Context<'_, impl Document>, from: NodeId, changes: &[DocumentChanges]) -> Vec<DocumentChanges> {
    changes.iter().filter(|changes| may_forward(cx, from, &changes.document)).cloned().collect()
}

/// Whether this node passes on to its zone what `from` has sent of a document.
fn may_forward(cx: &Context<'_, impl Document>, from: NodeId, document: &DocumentId) -> bool {
    let scope = document.scope();
    // While the sender knows purges that this node lacks, a name can stand for another document there.
    let has_same_purges = cx.replica.scope_state(scope).is_none_or(|state| !state.is_comparing(from));
    scope.is_held_in(&cx.config.zone) && document.check().is_ok() && has_same_purges
}

fn is_live_in_zone(cx: &Context<'_, impl Document>, node: NodeId, zone: &str) -> bool {
    let member = cx.membership.record_and_status(&node);
    member.is_some_and(|(record, status)| record.zone == zone && status <= Status::Suspect)
}

/// Whether a frame can go to `node` now, or after a dial.
fn is_reachable(cx: &Context<'_, impl Document>, node: NodeId) -> bool {
    match cx.sessions.of(node) {
        Some(session) => !cx.is_congested(session),
        // A full mesh already has a session to every member that it can reach.
        None => !cx.membership.is_full_mesh(),
    }
}

fn bytes_of(changes: &[DocumentChanges]) -> usize {
    changes.iter().map(changes_bytes).sum()
}

/// Sends of one push share its bytes.
fn queued_bytes<'a>(sends: impl Iterator<Item = &'a SpanSend>) -> usize {
    let pushes: BTreeMap<u64, usize> = sends.map(|send| (send.push.seq, send.push.bytes)).collect();
    pushes.values().sum()
}

#[cfg(test)]
mod tests;
