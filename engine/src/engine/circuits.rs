//! Circuits: reaches a member through another one, the *carrier*, when none of its addresses works, or when its direct
//! sessions [carry no data](super::sessions).
//!
//! The design resembles libp2p's circuit relay. [`crate::circuit`] describes the messages and flow control.
//!
//! 1. The opener asks its directly connected peers one at a time, lowest round-trip time first.
//! 2. A peer with a direct session to the target forwards the request. Any other peer refuses.
//! 3. The target accepts, and both ends run an ordinary session over the circuit.
//!
//! Circuits never nest, which rules out loops. A circuit ends with either underlying session, because frames on a
//! replacement session could overtake those still in flight.
//!
//! Flow control uses credit. An end may have only a limited number of bytes in flight, and the other end returns credit
//! with `Step::Room` as it reads them. A [`Step`] is one message of a circuit, and its `weight` is the credit that it
//! uses or returns.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use super::context::Context;
use crate::api::Output;
use crate::circuit::{
    CIRCUIT_PIECE_BYTES, CIRCUIT_ROOM_BYTES, CIRCUIT_WINDOW_BYTES, CIRCUITS_MAX, CIRCUITS_OF_ONE_MAX, CircuitId, Step,
};
use crate::documents::Document;
use crate::faults::planted;
use crate::identity::{Boot, NodeId, SessionId};
use crate::sometimes;
use crate::time::Instant;
use crate::wire::Frame;

/// The time allowed for a request's round trip, and again for the handshake.
const OPEN_TIMEOUT: Duration = Duration::from_secs(5);
/// Carried traffic may fill a quarter of a peer's queue.
const QUEUE_SHARE: usize = 4;

pub(super) enum InEvent {
    /// No address of this member works, or its direct route is avoided.
    Unreachable(NodeId),
    HandshakeFailed {
        target: NodeId,
    },
    Frame {
        via: SessionId,
        peer: NodeId,
        id: CircuitId,
        step: Step,
    },
    /// The local session on a circuit wrote, read or closed.
    Local {
        session: SessionId,
        step: Step,
    },
    SessionClosed(SessionId),
    Timeout,
}

#[derive(Debug, Default)]
pub(super) struct Circuits {
    /// The circuits that end at this node, by the session that runs on them.
    ends: BTreeMap<SessionId, End>,
    /// Finds the key in `ends` for a frame. It includes the carrier's session, so that carriers cannot affect each
    /// other's circuits.
    sessions: BTreeMap<(SessionId, CircuitId), SessionId>,
    carried: BTreeMap<CircuitId, Carried>,
    /// The searches for a carrier, by target.
    searches: BTreeMap<NodeId, CarrierSearch>,
    next_number: u64,
}

/// This node's end of a circuit, as its opener or its target.
#[derive(Debug)]
struct End {
    id: CircuitId,
    /// The session to the carrier.
    via: SessionId,
    /// Bytes sent and not yet credited.
    in_flight: usize,
    /// Bytes received and not yet read.
    unread: usize,
    /// Bytes read and not yet credited.
    consumed: usize,
}

/// A circuit that this node carries between two peers.
#[derive(Debug)]
struct Carried {
    /// The sessions to the opener and to the target.
    sides: [SessionId; 2],
    /// Whether the target has answered with `Open`.
    accepted: bool,
    /// The bytes that each of the `sides` has sent, and the other has not yet credited.
    in_flight: [usize; 2],
}

/// The search for a carrier. It lasts until the target is connected or every peer was tried.
#[derive(Debug)]
struct CarrierSearch {
    /// The outstanding request.
    request: Option<(CircuitId, SessionId)>,
    tried: BTreeSet<NodeId>,
    deadline: Instant,
}

impl Circuits {
    /// Numbers circuits from `boot`, so a restart is unlikely to reuse an id.
    pub(super) fn new(boot: Boot) -> Self {
        let [a, b, c, d, e, f, g, h, ..] = boot.0;
        Self { next_number: u64::from_le_bytes([a, b, c, d, e, f, g, h]), ..Self::default() }
    }

    pub(super) fn handle(&mut self, cx: &mut Context<'_, impl Document>, event: InEvent, now: Instant) {
        match event {
            InEvent::Unreachable(target) => self.start_search(cx, target, now),
            InEvent::HandshakeFailed { target } => self.try_next_carrier(cx, target, now),
            InEvent::Frame { via, peer, id, step } => self.on_frame(cx, via, peer, id, step, now),
            InEvent::Local { session, step } => self.on_local_step(cx, session, step),
            InEvent::SessionClosed(session) => self.on_session_closed(cx, session),
            InEvent::Timeout => self.on_timeout(cx, now),
        }
    }

    pub(super) fn poll_timeout(&self) -> Option<Instant> {
        self.searches.values().map(|search| search.deadline).min()
    }

    pub(super) fn carried(&self) -> usize {
        self.carried.len()
    }

    pub(super) fn ends(&self) -> usize {
        self.ends.len()
    }

    fn start_search(&mut self, cx: &mut Context<'_, impl Document>, target: NodeId, now: Instant) {
        planted!(cx.faults, CircuitUnsought, return);
        if self.searches.contains_key(&target) {
            return;
        }
        let search = CarrierSearch { request: None, tried: BTreeSet::new(), deadline: now };
        self.searches.insert(target, search);
        self.try_next_carrier(cx, target, now);
    }

    fn try_next_carrier(&mut self, cx: &mut Context<'_, impl Document>, target: NodeId, now: Instant) {
        let is_needed = self.should_open_circuit(cx, target);
        let Some(search) = self.searches.get_mut(&target) else { return };
        let carrier = if is_needed { search.nearest_untried(cx, target) } else { None };
        let Some((peer, session)) = carrier else {
            self.searches.remove(&target);
            return;
        };

        let id = CircuitId { opener: cx.node, target, number: self.next_number };
        self.next_number = self.next_number.wrapping_add(1);

        search.request = Some((id, session));
        search.tried.insert(peer);
        search.deadline = now + OPEN_TIMEOUT;
        send_step(cx, session, id, Step::Open);
    }

    fn should_open_circuit(&self, cx: &Context<'_, impl Document>, target: NodeId) -> bool {
        cx.sessions.needs_circuit(target) && self.has_room_for_circuit(cx)
    }

    fn on_timeout(&mut self, cx: &mut Context<'_, impl Document>, now: Instant) {
        let overdue = self.searches.iter().filter(|(_, search)| search.deadline <= now);
        let targets: Vec<NodeId> = overdue.map(|(target, _)| *target).collect();

        for target in targets {
            let request = self.searches.get_mut(&target).and_then(|search| search.request.take());
            if let Some((id, session)) = request {
                sometimes!("circuit unanswered");
                send_step(cx, session, id, Step::End);
            }
            self.try_next_carrier(cx, target, now);
        }
    }

    fn has_room_for_circuit(&self, cx: &Context<'_, impl Document>) -> bool {
        self.ends.len() < CIRCUITS_MAX && cx.sessions.len() < cx.config.limits.sessions && !cx.has_left
    }

    /// Passes a step to the role that this node has in its circuit.
    fn on_frame(
        &mut self,
        cx: &mut Context<'_, impl Document>,
        via: SessionId,
        peer: NodeId,
        id: CircuitId,
        step: Step,
        now: Instant,
    ) {
        if !cx.sessions.is_direct(via) {
            // Circuits never nest.
            refuse(cx, via, id, &step);
        } else if let Some(session) = self.sessions.get(&(via, id)).copied() {
            self.on_remote_step(cx, session, step);
        } else if self.awaits_reply(id, via) {
            self.on_reply(cx, via, peer, id, &step, now);
        } else if self.carried.contains_key(&id) {
            self.carry(cx, via, id, step);
        } else if step != Step::Open || id.opener == id.target || id.opener == cx.node {
            // The circuit is unknown, and this is no valid request for a new one.
            refuse(cx, via, id, &step);
        } else if id.target == cx.node && id.opener != peer {
            self.accept(cx, via, peer, id);
        } else if id.target != cx.node && id.opener == peer {
            self.start_carrying(cx, via, id);
        } else {
            refuse(cx, via, id, &step);
        }
    }

    /// Accepts a circuit as its target. It replaces the opener's earlier circuit through the same carrier.
    ///
    /// The carrier could name a false opener, but the handshake on the circuit verifies the claim.
    fn accept(&mut self, cx: &mut Context<'_, impl Document>, via: SessionId, carrier: NodeId, id: CircuitId) {
        let of_carrier = self.ends.iter().filter(|(_, end)| end.via == via && end.id.target == cx.node);
        let ends = of_carrier.map(|(session, end)| (*session, end.id.opener));
        let (former, others): (Vec<_>, Vec<_>) = ends.partition(|(_, opener)| *opener == id.opener);
        for (session, _) in former {
            self.abort(cx, session);
        }

        let is_known = cx.membership.admitted(&id.opener).is_some();
        if !is_known || others.len() >= CIRCUITS_OF_ONE_MAX || !self.has_room_for_circuit(cx) {
            refuse(cx, via, id, &Step::Open);
            return;
        }

        send_step(cx, via, id, Step::Open);
        self.open_end(cx, via, carrier, id);
    }

    /// Handles a carrier's answer to this node's request. Any step but `Open` is a refusal.
    fn on_reply(
        &mut self,
        cx: &mut Context<'_, impl Document>,
        via: SessionId,
        carrier: NodeId,
        id: CircuitId,
        step: &Step,
        now: Instant,
    ) {
        if *step != Step::Open {
            planted!(cx.faults, CircuitAskedOnce, self.searches.remove(&id.target));
            self.try_next_carrier(cx, id.target, now);
            return;
        }

        if !self.should_open_circuit(cx, id.target) {
            sometimes!("circuit no longer needed");
            self.searches.remove(&id.target);
            send_step(cx, via, id, Step::End);
            return;
        }

        if let Some(search) = self.searches.get_mut(&id.target) {
            search.request = None;
            // Outlasts the handshake timeout.
            search.deadline = now + 2 * OPEN_TIMEOUT;
        }
        self.open_end(cx, via, carrier, id);
    }

    /// Creates this node's end of an accepted circuit, and asks the driver to run a session on it.
    fn open_end(&mut self, cx: &mut Context<'_, impl Document>, via: SessionId, carrier: NodeId, id: CircuitId) {
        let opens = id.opener == cx.node;
        let session = cx.sessions.add_circuit(if opens { id.target } else { id.opener }, opens);
        let is_new = self.sessions.insert((via, id), session).is_none();
        assert!(is_new, "a frame of an open circuit never opens it again");
        self.ends.insert(session, End { id, via, in_flight: 0, unread: 0, consumed: 0 });
        sometimes!("circuit");
        cx.outputs.push_back(Output::OpenCircuit { session, carrier, opens });
    }

    /// Passes a step from the other end to the local session. A step that breaks the protocol ends the circuit.
    fn on_remote_step(&mut self, cx: &mut Context<'_, impl Document>, session: SessionId, step: Step) {
        let Some(end) = self.ends.get_mut(&session) else { return };
        let weight = step.weight();
        let is_valid = match &step {
            Step::Bytes(_) => {
                end.unread += weight;
                end.unread + end.consumed <= CIRCUIT_WINDOW_BYTES
            }
            Step::Room(_) => return_credit(&mut end.in_flight, weight),
            Step::End => {
                self.remove_end(session);
                true
            }
            Step::Open => false,
        };

        if is_valid {
            cx.outputs.push_back(Output::Circuit { session, step });
        } else {
            cx.stats.dropped("circuit beyond its window");
            self.abort(cx, session);
        }
    }

    fn abort(&mut self, cx: &mut Context<'_, impl Document>, session: SessionId) {
        if let Some(end) = self.remove_end(session) {
            send_step(cx, end.via, end.id, Step::End);
            cx.outputs.push_back(Output::Circuit { session, step: Step::End });
        }
    }

    /// Sends what the local session has written, and returns credit once it has read enough.
    fn on_local_step(&mut self, cx: &mut Context<'_, impl Document>, session: SessionId, step: Step) {
        let Some(end) = self.ends.get_mut(&session) else { return };
        let End { via, id, .. } = *end;

        match step {
            Step::Bytes(mut bytes) => {
                while !bytes.is_empty() {
                    let piece = Step::Bytes(bytes.split_to(bytes.len().min(CIRCUIT_PIECE_BYTES)));
                    end.in_flight += piece.weight();
                    send_step(cx, via, id, piece);
                }
            }
            Step::Room(_) => {
                let consumed = step.weight().min(end.unread);
                end.unread -= consumed;
                end.consumed += consumed;
                if end.consumed >= CIRCUIT_ROOM_BYTES {
                    let room = u32::try_from(std::mem::take(&mut end.consumed)).unwrap_or(u32::MAX);
                    send_step(cx, via, id, Step::Room(room));
                }
            }
            Step::End => {
                self.remove_end(session);
                send_step(cx, via, id, Step::End);
            }
            Step::Open => {}
        }
    }

    /// Forwards a request to its target, or refuses it. It replaces an earlier circuit between the same pair.
    fn start_carrying(&mut self, cx: &mut Context<'_, impl Document>, opener: SessionId, id: CircuitId) {
        let of_opener = self.carried.iter().filter(|(known, _)| known.opener == id.opener);
        let of_opener = of_opener.map(|(known, carried)| (*known, carried.sides));
        let (former, others): (Vec<_>, Vec<_>) = of_opener.partition(|(known, _)| known.target == id.target);
        for (former, sides) in former {
            self.carried.remove(&former);
            for side in sides {
                send_step(cx, side, former, Step::End);
            }
        }

        let has_room = self.carried.len() < CIRCUITS_MAX && others.len() < CIRCUITS_OF_ONE_MAX;
        let may_carry = has_room && !cx.has_left && cx.sessions.can_carry(id.target);
        if may_carry && let Some(target) = cx.sessions.of(id.target) {
            self.carried.insert(id, Carried { sides: [opener, target], accepted: false, in_flight: [0, 0] });
            send_step(cx, target, id, Step::Open);
        } else {
            refuse(cx, opener, id, &Step::Open);
        }
    }

    /// Forwards a step to the other side. A stream cannot skip bytes, so a step that cannot go on ends the circuit.
    fn carry(&mut self, cx: &mut Context<'_, impl Document>, from: SessionId, id: CircuitId, step: Step) {
        let Some(Carried { sides, accepted, in_flight }) = self.carried.get_mut(&id) else { return };
        let [from_opener, from_target] = in_flight;
        let (to, sent, received) = match *sides {
            [opener, target] if from == opener => (target, from_opener, from_target),
            [opener, target] if from == target => (opener, from_target, from_opener),
            _ => return,
        };

        let weight = step.weight();
        let is_valid = match &step {
            Step::Bytes(_) => {
                *sent += weight;
                *sent <= CIRCUIT_WINDOW_BYTES
            }
            Step::Room(_) => return_credit(received, weight),
            // Only the target accepts, and only once.
            Step::Open => from != sides[0] && !std::mem::replace(accepted, true),
            Step::End => true,
        };

        let has_room = cx.sessions.queued(to) <= cx.config.limits.peer_queue_bytes / QUEUE_SHARE;
        if !is_valid || !has_room {
            cx.stats.dropped(if is_valid { "circuit without room" } else { "circuit beyond its window" });
            self.carried.remove(&id);
            send_step(cx, from, id, Step::End);
            send_step(cx, to, id, Step::End);
            return;
        }

        if step == Step::End {
            self.carried.remove(&id);
        }
        send_step(cx, to, id, step);
    }

    fn on_session_closed(&mut self, cx: &mut Context<'_, impl Document>, lost: SessionId) {
        planted!(cx.faults, CircuitKept, return);

        let gone = self.carried.iter().filter(|(_, carried)| carried.sides.contains(&lost));
        let gone: Vec<(CircuitId, [SessionId; 2])> = gone.map(|(id, carried)| (*id, carried.sides)).collect();
        for (id, sides) in gone {
            sometimes!("circuit lost its carrier's stream");
            self.carried.remove(&id);
            for side in sides {
                if side != lost {
                    send_step(cx, side, id, Step::End);
                }
            }
        }

        let ends = self.ends.iter().filter(|(_, end)| end.via == lost);
        let ends: Vec<SessionId> = ends.map(|(session, _)| *session).collect();
        for session in ends {
            self.remove_end(session);
            cx.outputs.push_back(Output::Circuit { session, step: Step::End });
        }

        // A request on that session gets no answer, so the next timeout tries another carrier.
        for search in self.searches.values_mut() {
            if search.request.take_if(|(_, session)| *session == lost).is_some() {
                search.deadline = Instant::ZERO;
            }
        }
    }

    fn remove_end(&mut self, session: SessionId) -> Option<End> {
        let end = self.ends.remove(&session)?;
        let indexed = self.sessions.remove(&(end.via, end.id));
        assert!(indexed == Some(session), "each end is indexed by its circuit");
        Some(end)
    }

    fn awaits_reply(&self, id: CircuitId, via: SessionId) -> bool {
        self.searches.get(&id.target).is_some_and(|search| search.request == Some((id, via)))
    }
}

impl CarrierSearch {
    /// The possible carrier with the lowest round-trip time that has not been asked yet.
    fn nearest_untried(&self, cx: &Context<'_, impl Document>, target: NodeId) -> Option<(NodeId, SessionId)> {
        let untried = cx.sessions.peers().filter(|(peer, _)| *peer != target && !self.tried.contains(peer));
        let carriers = untried.filter(|(peer, _)| cx.sessions.can_carry(*peer));
        carriers.min_by_key(|(peer, _)| {
            let rtt = cx.membership.member(peer).and_then(|member| member.rtt);
            (rtt.unwrap_or(Duration::MAX), *peer)
        })
    }
}

/// Takes `credit` off the bytes in flight. Returns false if the peer has credited more than it was sent.
fn return_credit(in_flight: &mut usize, credit: usize) -> bool {
    let is_valid = credit <= *in_flight;
    *in_flight = in_flight.saturating_sub(credit);
    is_valid
}

/// Answers a step with `End`. It does not answer an `End`, because two nodes would then do so forever.
fn refuse(cx: &mut Context<'_, impl Document>, via: SessionId, id: CircuitId, step: &Step) {
    if *step != Step::End {
        sometimes!("circuit refused", *step == Step::Open);
        send_step(cx, via, id, Step::End);
    }
}

fn send_step(cx: &mut Context<'_, impl Document>, session: SessionId, circuit: CircuitId, step: Step) {
    cx.send(session, &Frame::Circuit { circuit, step });
}

#[cfg(test)]
mod tests;
