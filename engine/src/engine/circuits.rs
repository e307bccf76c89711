//! Circuits: reaches a member through another one, the *carrier*, when none of its addresses works, or
//! when its direct streams [carry no data](super::sessions).
//!
//! The design resembles libp2p's circuit relay. [`crate::circuit`] describes the messages and flow control.
//!
//! 1. The opener asks its directly connected peers one at a time, lowest round-trip time first.
//! 2. A peer with a direct session to the target forwards the request. Any other peer refuses.
//! 3. The target accepts, and both ends run an ordinary session over the circuit.
//!
//! Circuits never nest, which rules out loops. A circuit ends with either underlying session, because frames on a
//! replacement session could overtake those still in flight.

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

/// For a request's round trip, and again for the handshake.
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
    ends: BTreeMap<SessionId, End>,
    /// Keyed by the carrier's session, so carriers cannot affect each other's circuits.
    sessions: BTreeMap<(SessionId, CircuitId), SessionId>,
    carried: BTreeMap<CircuitId, Carried>,
    /// By target.
    searches: BTreeMap<NodeId, Search>,
    next_number: u64,
}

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

#[derive(Debug)]
struct Carried {
    /// Opener, then target.
    sides: [SessionId; 2],
    accepted: bool,
    /// Bytes from each side.
    in_flight: [usize; 2],
}

/// Lasts until the target is connected or every peer was tried.
#[derive(Debug)]
struct Search {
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
        let search = Search { request: None, tried: BTreeSet::new(), deadline: now };
        self.searches.insert(target, search);
        self.try_next_carrier(cx, target, now);
    }

    fn try_next_carrier(&mut self, cx: &mut Context<'_, impl Document>, target: NodeId, now: Instant) {
        let Some(search) = self.searches.get(&target) else { return };
        let is_possible = |(peer, _): &(NodeId, SessionId)| {
            *peer != target && !search.tried.contains(peer) && cx.sessions.can_carry(*peer)
        };
        let distance = |(peer, _): &(NodeId, SessionId)| {
            let rtt = cx.membership.member(peer).and_then(|member| member.rtt);
            (rtt.unwrap_or(Duration::MAX), *peer)
        };
        let is_needed = cx.sessions.needs_circuit(target) && self.has_room_for_circuit(cx);
        let nearest = cx.sessions.peers().filter(is_possible).min_by_key(distance);
        let Some((peer, session)) = nearest.filter(|_| is_needed) else {
            self.searches.remove(&target);
            return;
        };
        let number = self.next_number;
        self.next_number = number.wrapping_add(1);
        let id = CircuitId { opener: cx.node, target, number };
        if let Some(search) = self.searches.get_mut(&target) {
            search.request = Some((id, session));
            search.tried.insert(peer);
            search.deadline = now + OPEN_TIMEOUT;
        }
        send_step(cx, session, id, Step::Open);
    }

    fn on_timeout(&mut self, cx: &mut Context<'_, impl Document>, now: Instant) {
        let late = |search: &Search| search.deadline <= now;
        let targets: Vec<NodeId> =
            self.searches.iter().filter(|(_, search)| late(search)).map(|(target, _)| *target).collect();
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
            refuse(cx, via, id, &step);
        } else if let Some(session) = self.sessions.get(&(via, id)).copied() {
            self.on_remote_step(cx, session, step);
        } else if self.search_for(&id, via).is_some() {
            self.on_reply(cx, via, peer, id, &step, now);
        } else if self.carried.contains_key(&id) {
            self.carry(cx, via, id, step);
        } else if step != Step::Open || id.opener == id.target || id.opener == cx.node {
            refuse(cx, via, id, &step);
        } else if id.target == cx.node && id.opener != peer {
            self.accept(cx, via, peer, id);
        } else if id.target != cx.node && id.opener == peer {
            self.start_carrying(cx, via, id);
        } else {
            refuse(cx, via, id, &step);
        }
    }

    /// The handshake verifies the claimed opener. Replaces its earlier circuit through the same carrier.
    fn accept(&mut self, cx: &mut Context<'_, impl Document>, via: SessionId, carrier: NodeId, id: CircuitId) {
        let of_carrier = self.ends.iter().filter(|(_, end)| end.via == via && end.id.target == cx.node);
        let ends = of_carrier.map(|(session, end)| (*session, end.id.opener));
        let (former, others): (Vec<_>, Vec<_>) = ends.partition(|(_, opener)| *opener == id.opener);
        former.into_iter().for_each(|(session, _)| self.abort(cx, session));
        let is_known = cx.membership.admitted(&id.opener).is_some();
        if !is_known || others.len() >= CIRCUITS_OF_ONE_MAX || !self.has_room_for_circuit(cx) {
            refuse(cx, via, id, &Step::Open);
            return;
        }
        send_step(cx, via, id, Step::Open);
        self.open_end(cx, via, carrier, id);
    }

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
        if !cx.sessions.needs_circuit(id.target) || !self.has_room_for_circuit(cx) {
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

    fn open_end(&mut self, cx: &mut Context<'_, impl Document>, via: SessionId, carrier: NodeId, id: CircuitId) {
        let opens = id.opener == cx.node;
        let session = cx.sessions.add_circuit(if opens { id.target } else { id.opener }, opens);
        self.sessions.insert((via, id), session);
        self.ends.insert(session, End { id, via, in_flight: 0, unread: 0, consumed: 0 });
        sometimes!("circuit");
        cx.outputs.push_back(Output::OpenCircuit { session, carrier, opens });
    }

    fn on_remote_step(&mut self, cx: &mut Context<'_, impl Document>, session: SessionId, step: Step) {
        let Some(end) = self.ends.get_mut(&session) else { return };
        let weight = step.weight();
        let is_valid = match &step {
            Step::Bytes(_) => {
                end.unread += weight;
                end.unread + end.consumed <= CIRCUIT_WINDOW_BYTES
            }
            Step::Room(_) => {
                let rest = end.in_flight.checked_sub(weight);
                end.in_flight = rest.unwrap_or_default();
                rest.is_some()
            }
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

    fn on_local_step(&mut self, cx: &mut Context<'_, impl Document>, session: SessionId, step: Step) {
        let Some(end) = self.ends.get_mut(&session) else { return };
        let (via, id) = (end.via, end.id);
        match step {
            Step::Bytes(mut bytes) => {
                while !bytes.is_empty() {
                    let piece = Step::Bytes(bytes.split_to(bytes.len().min(CIRCUIT_PIECE_BYTES)));
                    if let Some(end) = self.ends.get_mut(&session) {
                        end.in_flight += piece.weight();
                    }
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

    /// Replaces an earlier circuit between the same pair.
    fn start_carrying(&mut self, cx: &mut Context<'_, impl Document>, opener: SessionId, id: CircuitId) {
        let of_opener = self.carried.iter().filter(|(known, _)| known.opener == id.opener);
        let of_opener = of_opener.map(|(known, carried)| (*known, carried.sides));
        let (former, others): (Vec<_>, Vec<_>) = of_opener.partition(|(known, _)| known.target == id.target);
        for (former, sides) in former {
            self.carried.remove(&former);
            sides.into_iter().for_each(|side| send_step(cx, side, former, Step::End));
        }
        let target = cx.sessions.of(id.target).filter(|_| cx.sessions.can_carry(id.target));
        let has_room = self.carried.len() < CIRCUITS_MAX && others.len() < CIRCUITS_OF_ONE_MAX;
        let Some(target) = target.filter(|_| has_room && !cx.has_left) else {
            refuse(cx, opener, id, &Step::Open);
            return;
        };
        let carried = Carried { sides: [opener, target], accepted: false, in_flight: [0, 0] };
        self.carried.insert(id, carried);
        send_step(cx, target, id, Step::Open);
    }

    fn carry(&mut self, cx: &mut Context<'_, impl Document>, from: SessionId, id: CircuitId, step: Step) {
        let Some(Carried { sides, accepted, in_flight }) = self.carried.get_mut(&id) else { return };
        let [from_opener, from_target] = in_flight;
        let (to, mine, theirs) = match *sides {
            [opener, target] if from == opener => (target, from_opener, from_target),
            [opener, target] if from == target => (opener, from_target, from_opener),
            _ => return,
        };
        let weight = step.weight();
        let is_valid = match &step {
            Step::Bytes(_) => {
                *mine += weight;
                *mine <= CIRCUIT_WINDOW_BYTES
            }
            Step::Room(_) => {
                let rest = theirs.checked_sub(weight);
                *theirs = rest.unwrap_or_default();
                rest.is_some()
            }
            // Only the target accepts, and only once.
            Step::Open => from != sides[0] && !std::mem::replace(accepted, true),
            Step::End => true,
        };
        let has_room = cx.sessions.queued(to) <= cx.config.limits.peer_queue_bytes / QUEUE_SHARE;
        if !is_valid || !has_room {
            cx.stats.dropped(if is_valid { "circuit without room" } else { "circuit beyond its window" });
            self.carried.remove(&id);
            [from, to].into_iter().for_each(|side| send_step(cx, side, id, Step::End));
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
            sides.into_iter().filter(|side| *side != lost).for_each(|side| send_step(cx, side, id, Step::End));
        }
        let ends = self.ends.iter().filter(|(_, end)| end.via == lost);
        let ends: Vec<SessionId> = ends.map(|(session, _)| *session).collect();
        for session in ends {
            self.remove_end(session);
            cx.outputs.push_back(Output::Circuit { session, step: Step::End });
        }
        for search in self.searches.values_mut() {
            if search.request.take_if(|(_, session)| *session == lost).is_some() {
                search.deadline = Instant::ZERO;
            }
        }
    }

    fn remove_end(&mut self, session: SessionId) -> Option<End> {
        let end = self.ends.remove(&session)?;
        self.sessions.remove(&(end.via, end.id));
        Some(end)
    }

    fn search_for(&mut self, id: &CircuitId, via: SessionId) -> Option<&mut Search> {
        self.searches.get_mut(&id.target).filter(|search| search.request == Some((*id, via)))
    }
}

/// Never answers `End`, which would loop.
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
