//! Circuit flow control and limits, as relay and as endpoint, and the search for a relay.
//!
//! A circuit leads from an *opener* through a relay to a *target*. Its messages are *steps*:
//!
//! | Step | Meaning |
//! |---|---|
//! | `Open` | from the opener, asks for the circuit; from the target, accepts it |
//! | `Bytes` | data, which is *in flight* until the receiver credits it; more than a window of it ends the circuit |
//! | `Room` | credit for bytes that the receiver has consumed |
//! | `End` | refuses or closes the circuit |
//!
//! The seed picks one check. Scripted peers send steps to one real server, and a model predicts the steps that the
//! server must send in turn. In each `match` on a draw, the width of an arm is its weight.

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;
use knot_engine::membership::{Closed, Message, Standing, Update};
use knot_engine::wire::Frame;
use knot_engine::{CircuitId, Limits, NodeId, SessionEvent, SessionId, Step};

use crate::components::{Checked, check};
use crate::draw::Draw;
use crate::node::{TestNode, ZONE};

const PEERS: usize = 36;
const STEPS: usize = 250;
/// Bytes in flight per direction.
const WINDOW_BYTES: usize = 128 << 10;
/// An endpoint splits its data into steps of this size.
const PIECE_BYTES: usize = 16 << 10;
/// A smaller step of data counts as this many bytes.
const STEP_COST_MIN: usize = 1 << 10;
/// Bytes consumed before an endpoint grants credit.
const CREDIT_BYTES_MIN: usize = WINDOW_BYTES / 4;
const CIRCUITS_MAX: usize = 256;
const CIRCUITS_PER_PEER_MAX: usize = 32;
const UNKNOWN_NODE: NodeId = NodeId([9; 16]);
const RELAY_TIMEOUT: Duration = Duration::from_secs(5);

type SentStep = (SessionId, CircuitId, Step);

/// `sides` are the opener's and target's sessions at a relay, or the relay's and the local session at an endpoint.
#[derive(Debug)]
struct Circuit {
    sides: [SessionId; 2],
    /// Whether the target has accepted the circuit.
    answered: bool,
    /// The bytes in flight from each of `sides`.
    in_flight: [usize; 2],
    /// Bytes consumed locally and not yet credited.
    taken: usize,
}

/// The server under test, and a model of the circuits that it relays or terminates.
struct CircuitTest {
    server: TestNode,
    sessions_max: usize,
    peers: Vec<SessionId>,
    circuits: BTreeMap<CircuitId, Circuit>,
    last_number: u64,
}

pub(super) fn run(draw: &mut Draw) -> Checked {
    let mut test = CircuitTest::new(draw);
    match draw.index(6) {
        0 => test.check_limits(draw),
        1 | 2 => test.check_as_endpoint(draw),
        3 => check_search(draw),
        _ => test.check_as_relay(draw),
    }
}

impl CircuitTest {
    fn new(draw: &mut Draw) -> Self {
        let sessions = *draw.pick(&[PEERS + 1, PEERS + CIRCUITS_PER_PEER_MAX, Limits::default().sessions]);
        let mut server = TestNode::shuffled(draw, Limits { sessions, ..Limits::default() });
        let peers = (0..PEERS).map(|_| server.connect(ZONE)).collect();
        server.frames.clear();
        Self { server, sessions_max: sessions, peers, circuits: BTreeMap::new(), last_number: 0 }
    }

    fn next_id(&mut self, opener: NodeId, target: NodeId) -> CircuitId {
        self.last_number += 1;
        CircuitId { opener, target, number: self.last_number }
    }

    fn node(&self, session: SessionId) -> NodeId {
        self.server.peer_of(session).node
    }

    fn send(&mut self, session: SessionId, circuit: CircuitId, step: Step) {
        self.server.deliver(session, &Frame::Circuit { circuit, step });
    }

    /// Checks that the server has sent exactly these steps since the last call. `context` describes a failure.
    fn check_sent(&mut self, mut expected: Vec<SentStep>, context: impl FnOnce() -> String) -> Checked {
        self.server.settle();
        let mut actual: Vec<SentStep> =
            std::mem::take(&mut self.server.frames).into_iter().filter_map(circuit_step).collect();
        actual.sort_by_key(|(session, id, _)| (*session, *id));
        expected.sort_by_key(|(session, id, _)| (*session, *id));
        check!(actual == expected, context(), actual.len(), shown(&actual, &expected))
    }

    /// A peer asks the server to relay a circuit. The server must pass that on if it has room and knows the target.
    fn open(&mut self, opener: SessionId, target: NodeId) -> Checked {
        let from = self.node(opener);
        let id = self.next_id(from, target);
        let mut expected = Vec::new();
        // A new circuit between the same pair replaces the old one.
        let former = self.circuits.extract_if(.., |known, _| (known.opener, known.target) == (from, target));
        for (known, Circuit { sides, .. }) in former {
            expected.extend(sides.map(|side| (side, known, Step::End)));
        }

        let of_opener = self.circuits.keys().filter(|known| known.opener == from).count();
        let has_room = self.circuits.len() < CIRCUITS_MAX && of_opener < CIRCUITS_PER_PEER_MAX;
        let to = self.peers.iter().copied().find(|peer| self.node(*peer) == target && *peer != opener);
        match to {
            Some(to) if has_room => {
                let circuit = Circuit { sides: [opener, to], answered: false, in_flight: [0; 2], taken: 0 };
                self.circuits.insert(id, circuit);
                expected.push((to, id, Step::Open));
            }
            Some(_) | None => expected.push((opener, id, Step::End)),
        }

        self.send(opener, id, Step::Open);
        let count = self.circuits.len();
        self.check_sent(expected, || format!("open with {of_opener} of {count} circuits from this opener"))
    }

    /// Opens more circuits than the limits allow, with the server either as their relay or as their target.
    fn check_limits(&mut self, draw: &mut Draw) -> Checked {
        let openers = self.peers[..CIRCUITS_MAX / CIRCUITS_PER_PEER_MAX + 1].to_vec();
        let targets: Vec<NodeId> = self.peers.iter().map(|peer| self.node(*peer)).collect();
        let is_endpoint = draw.chance(300);
        for opener in openers {
            for target in &targets {
                if is_endpoint && *target != self.node(opener) {
                    self.offer(opener, *target)?;
                } else if !is_endpoint {
                    self.open(opener, *target)?;
                }
            }
        }
        Ok(())
    }

    fn check_as_relay(&mut self, draw: &mut Draw) -> Checked {
        let few = self.peers[..4].to_vec();
        let nodes: Vec<NodeId> = few.iter().map(|peer| self.node(*peer)).chain([UNKNOWN_NODE]).collect();
        for _ in 0..STEPS {
            let peer = *draw.pick(&few);
            let known = self.pick_circuit(draw);
            match (known, draw.index(30)) {
                (None, _) | (_, 0 | 1) => self.open(peer, *draw.pick(&nodes))?,
                (_, 2) => self.check_stray(draw, peer)?,
                (Some(id), _) => self.check_step(draw, id)?,
            }
        }
        Ok(())
    }

    fn pick_circuit(&self, draw: &mut Draw) -> Option<CircuitId> {
        let known: Vec<CircuitId> = self.circuits.keys().copied().collect();
        (!known.is_empty()).then(|| *draw.pick(&known))
    }

    /// A step on an unknown circuit is answered with `End`, unless it is an `End`.
    fn check_stray(&mut self, draw: &mut Draw, peer: SessionId) -> Checked {
        let from = self.node(peer);
        let other = NodeId([8; 16]);
        let me = self.server.engine.me().record.node;
        let (opener, target) = *draw.pick(&[(from, other), (other, from), (me, other), (other, other), (from, me)]);
        let id = self.next_id(opener, target);
        let step = if (opener, target) == (from, other) { draw_step(draw) } else { Step::Open };
        let expected = if step == Step::End { Vec::new() } else { vec![(peer, id, Step::End)] };
        self.send(peer, id, step);
        self.check_sent(expected, || "stray step".to_owned())
    }

    /// A relay forwards a step, or ends the circuit if the step is invalid or the receiver's queue is too long.
    fn check_step(&mut self, draw: &mut Draw, id: CircuitId) -> Checked {
        let circuit = self.circuits.get_mut(&id).ok_or("unknown circuit")?;
        let at = draw.index(2);
        let [from, to] = [circuit.sides[at], circuit.sides[1 - at]];
        let step = draw_step(draw);
        let is_allowed = match &step {
            Step::Bytes(bytes) => {
                circuit.in_flight[at] += bytes.len().max(STEP_COST_MIN);
                circuit.in_flight[at] <= WINDOW_BYTES
            }
            Step::Room(taken) => apply_credit(&mut circuit.in_flight[1 - at], *taken as usize),
            Step::Open => at == 1 && !std::mem::replace(&mut circuit.answered, true),
            Step::End => true,
        };

        // Circuits may fill a quarter of the receiver's queue. It is mostly empty, and else at or just over that limit.
        let limit = Limits::default().peer_queue_bytes / 4;
        let queued = *draw.pick(&[0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, limit, limit, limit, limit + 1]);
        let context = format!("{at} does {} on {circuit:?}, and {queued} bytes wait", name(&step));
        let expected = if is_allowed && queued <= limit {
            if step == Step::End {
                self.circuits.remove(&id);
            }
            vec![(to, id, step.clone())]
        } else {
            self.circuits.remove(&id);
            vec![(from, id, Step::End), (to, id, Step::End)]
        };

        let now = self.server.now;
        self.server.engine.handle_session(to, SessionEvent::Writable { queued }, now);
        self.send(from, id, step);
        self.server.engine.handle_session(to, SessionEvent::Writable { queued: 0 }, now);
        self.check_sent(expected, || context)
    }

    /// A relay offers a circuit that ends here.
    fn offer(&mut self, relay: SessionId, opener: NodeId) -> Result<Option<CircuitId>, String> {
        let me = self.server.engine.me().record.node;
        let id = self.next_id(opener, me);
        let mut expected = Vec::new();
        let former = self.circuits.extract_if(.., |known, ends| known.opener == opener && ends.sides[0] == relay);
        expected.extend(former.map(|(known, _)| (relay, known, Step::End)));

        let of_relay = self.circuits.values().filter(|ends| ends.sides[0] == relay).count();
        let is_known = self.server.engine.member(&opener).is_some();
        let sessions = self.server.depth("sessions").ok_or("sessions are not counted")?;
        let has_room = self.circuits.len() < CIRCUITS_MAX && sessions < self.sessions_max;
        let is_taken = is_known && of_relay < CIRCUITS_PER_PEER_MAX && has_room;
        expected.push((relay, id, if is_taken { Step::Open } else { Step::End }));

        self.server.circuits.clear();
        self.send(relay, id, Step::Open);
        let count = self.circuits.len();
        self.check_sent(expected, || format!("offer with {of_relay} of {count} circuits from this relay"))?;

        let begun = self.server.circuits.last().copied();
        check!(begun.is_some() == is_taken, is_taken, begun)?;
        let Some((session, through, opens)) = begun else { return Ok(None) };
        check!(through == self.node(relay) && !opens)?;
        let circuit = Circuit { sides: [relay, session], answered: true, in_flight: [0; 2], taken: 0 };
        self.circuits.insert(id, circuit);
        Ok(Some(id))
    }

    fn check_as_endpoint(&mut self, draw: &mut Draw) -> Checked {
        let relays = self.peers[..2].to_vec();
        let openers = [self.node(self.peers[2]), self.node(self.peers[3]), UNKNOWN_NODE];
        for _ in 0..STEPS {
            match (self.pick_circuit(draw), draw.index(30)) {
                (None, _) | (_, 0) => drop(self.offer(*draw.pick(&relays), *draw.pick(&openers))?),
                (Some(id), at) if at < 15 => self.check_remote_step(draw, id)?,
                (Some(id), _) => self.check_local_step(draw, id)?,
            }
        }
        Ok(())
    }

    /// A step arrives from the relay. The server must pass it to its session, or end the circuit if it is invalid.
    fn check_remote_step(&mut self, draw: &mut Draw, id: CircuitId) -> Checked {
        let Circuit { sides: [relay, session], in_flight: [inbound, outbound], taken, .. } =
            self.circuits.get_mut(&id).ok_or("unknown circuit")?;
        let relay = *relay;
        let session = *session;
        let step = draw_step(draw);
        let is_allowed = match &step {
            Step::Bytes(bytes) => {
                *inbound += bytes.len().max(STEP_COST_MIN);
                *inbound + *taken <= WINDOW_BYTES
            }
            Step::Room(room) => apply_credit(outbound, *room as usize),
            Step::Open => false,
            Step::End => true,
        };
        let context = format!("remote {}: {inbound} and {outbound} in flight, {taken} consumed", name(&step));
        let (heard, expected) =
            if is_allowed { (step.clone(), None) } else { (Step::End, Some((relay, id, Step::End))) };
        if heard == Step::End {
            self.circuits.remove(&id);
        }

        self.server.steps.clear();
        self.send(relay, id, step);
        self.check_sent(expected.into_iter().collect(), || context.clone())?;
        let steps = &self.server.steps;
        check!(*steps == [(session, heard)], context, steps.len())
    }

    /// The local session closes, writes or reads. The server must split the writes, and collect the reads into credit.
    fn check_local_step(&mut self, draw: &mut Draw, id: CircuitId) -> Checked {
        let Circuit { sides: [relay, session], in_flight: [inbound, outbound], taken, .. } =
            self.circuits.get_mut(&id).ok_or("unknown circuit")?;
        let relay = *relay;
        let session = *session;
        let (step, expected) = match draw.index(20) {
            0 => (Step::End, vec![Step::End]),
            1..10 => {
                let bytes = Bytes::from(vec![7; draw.index(3 * PIECE_BYTES)]);
                let pieces: Vec<Step> =
                    bytes.chunks(PIECE_BYTES).map(|piece| Step::Bytes(bytes.slice_ref(piece))).collect();
                *outbound += bytes.chunks(PIECE_BYTES).map(|piece| piece.len().max(STEP_COST_MIN)).sum::<usize>();
                (Step::Bytes(bytes), pieces)
            }
            _ => {
                // The session may claim to have read one byte more than has arrived.
                let room = draw.index(*inbound + 2);
                let read = room.min(*inbound);
                *inbound -= read;
                *taken += read;
                let grants_credit = *taken >= CREDIT_BYTES_MIN;
                let credit = grants_credit.then(|| Step::Room(u32::try_from(std::mem::take(taken)).unwrap_or(0)));
                (Step::Room(u32::try_from(room).unwrap_or(0)), credit.into_iter().collect())
            }
        };

        let context = format!("local {}: {inbound} and {outbound} in flight, {taken} consumed", name(&step));
        if step == Step::End {
            self.circuits.remove(&id);
        }
        self.server.engine.handle_session(session, SessionEvent::Circuit(step), self.server.now);
        self.check_sent(expected.into_iter().map(|step| (relay, id, step)).collect(), || context)
    }
}

/// If no address of a member works, connected peers are asked to relay, one at a time.
fn check_search(draw: &mut Draw) -> Checked {
    let mut server = TestNode::shuffled(draw, Limits::default());
    let mut peers: Vec<SessionId> = (0..1 + draw.index(3)).map(|_| server.connect(ZONE)).collect();
    // The server learns of a member by gossip, and every dial to it will time out.
    let lost = server.new_peer(ZONE);
    let target = lost.1.node;
    let updates = vec![Update::Full { record: lost.1.clone(), standing: Standing::ALIVE }];
    server.receive(peers[0], &Frame::Membership(Message::Gossip { updates }, Vec::new()));

    // Without round-trip times, the order is by id.
    peers.sort_by_key(|peer| server.peer_of(*peer).node);
    let mut asked = None;
    for peer in peers {
        let mut waited = Duration::ZERO;
        let (session, id) = loop {
            for (call, _) in std::mem::take(&mut server.dials) {
                server.engine.handle_session(call, SessionEvent::Closed(Closed::Timeout), server.now);
                server.settle();
            }
            let steps: Vec<SentStep> =
                std::mem::take(&mut server.frames).into_iter().filter_map(circuit_step).collect();
            if let Some((session, id, _)) = steps.iter().find(|(.., step)| *step == Step::Open) {
                break (*session, *id);
            }
            check!(waited <= RELAY_TIMEOUT, peer)?;
            waited += Duration::from_millis(100);
            server.wait(Duration::from_millis(100));
        };
        check!(session == peer && id.target == target && Some(id) != asked, session, peer)?;
        asked = Some(id);

        // The peer ignores the request, refuses it, or agrees to relay.
        match draw.index(4) {
            0 => continue,
            1 => {
                server.receive(peer, &Frame::Circuit { circuit: id, step: Step::End });
                continue;
            }
            _ => {}
        }
        server.receive(peer, &Frame::Circuit { circuit: id, step: Step::Open });
        let begun = server.circuits.pop();
        let Some((circuit, through, true)) = begun else {
            return Err(format!("expected an outbound circuit, got {begun:?}"));
        };
        check!(through == server.peer_of(peer).node)?;
        server.answer(circuit, lost);
        return check!(server.engine.stream_to(target) == Some(circuit));
    }
    Ok(())
}

fn circuit_step((session, frame): (SessionId, Frame)) -> Option<SentStep> {
    let Frame::Circuit { circuit, step } = frame else { return None };
    Some((session, circuit, step))
}

fn draw_step(draw: &mut Draw) -> Step {
    match draw.index(40) {
        0 => Step::End,
        1 | 2 => Step::Open,
        3..12 => Step::Room(*draw.pick(&[32 << 10, 32 << 10, 48 << 10, 128 << 10])),
        _ => Step::Bytes(
            vec![7; *draw.pick(&[1, STEP_COST_MIN, STEP_COST_MIN + 1, PIECE_BYTES, PIECE_BYTES, PIECE_BYTES])].into(),
        ),
    }
}

/// Subtracts granted credit. Returns false if it exceeds the bytes in flight.
fn apply_credit(in_flight: &mut usize, room: usize) -> bool {
    let rest = in_flight.checked_sub(room);
    *in_flight = rest.unwrap_or_default();
    rest.is_some()
}

fn name(step: &Step) -> String {
    match step {
        Step::Bytes(bytes) => format!("{} bytes", bytes.len()),
        Step::Room(room) => format!("room for {room}"),
        Step::Open => "open".to_owned(),
        Step::End => "end".to_owned(),
    }
}

fn shown(actual: &[SentStep], expected: &[SentStep]) -> String {
    let list =
        |steps: &[SentStep]| steps.iter().map(|(to, _, step)| format!("{} to {to:?}", name(step))).collect::<Vec<_>>();
    format!("{:?}, expected {:?}", list(actual), list(expected))
}
