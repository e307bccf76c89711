//! Circuit flow control and limits, as relay and as endpoint, and the search for a relay.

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
const WINDOW: usize = 128 << 10;
const PIECE: usize = 16 << 10;
const STEP_COST_MIN: usize = 1 << 10;
/// Bytes consumed before an endpoint grants credit.
const ROOM: usize = WINDOW / 4;
const CIRCUITS_MAX: usize = 256;
const CIRCUITS_PER_PEER_MAX: usize = 32;
const RELAY_TIMEOUT: Duration = Duration::from_secs(5);

type SentStep = (SessionId, CircuitId, Step);

/// `sides` are the opener's and target's sessions at a relay, or the relay's and the local session at an endpoint.
#[derive(Debug)]
struct Circuit {
    sides: [SessionId; 2],
    answered: bool,
    in_flight: [usize; 2],
    /// Bytes consumed locally and not yet credited.
    taken: usize,
}

/// The server under test, and a model of the circuits that it relays or terminates.
struct Carrier {
    server: TestNode,
    sessions: usize,
    peers: Vec<SessionId>,
    circuits: BTreeMap<CircuitId, Circuit>,
    numbers: u64,
}

pub(super) fn run(draw: &mut Draw) -> Checked {
    let mut carrier = Carrier::new(draw);
    match draw.index(6) {
        0 => carrier.check_limits(draw),
        1 | 2 => carrier.check_as_endpoint(draw),
        3 => check_search(draw),
        _ => carrier.check_as_relay(draw),
    }
}

impl Carrier {
    fn new(draw: &mut Draw) -> Self {
        let sessions = *draw.pick(&[PEERS + 1, PEERS + CIRCUITS_PER_PEER_MAX, Limits::default().sessions]);
        let mut server = TestNode::shuffled(draw, Limits { sessions, ..Limits::default() });
        let peers = (0..PEERS).map(|_| server.connect(ZONE)).collect();
        server.frames.clear();
        Self { server, sessions, peers, circuits: BTreeMap::new(), numbers: 0 }
    }

    fn id(&mut self, opener: NodeId, target: NodeId) -> CircuitId {
        self.numbers += 1;
        CircuitId { opener, target, number: self.numbers }
    }

    fn node(&self, session: SessionId) -> NodeId {
        self.server.peer_of(session).node
    }

    fn send(&mut self, session: SessionId, circuit: CircuitId, step: Step) {
        self.server.deliver(session, &Frame::Circuit { circuit, step });
    }

    fn check_sent(&mut self, mut expected: Vec<SentStep>, context: impl FnOnce() -> String) -> Checked {
        self.server.settle();
        let mut actual: Vec<SentStep> =
            std::mem::take(&mut self.server.frames).into_iter().filter_map(circuit_step).collect();
        actual.sort_by_key(|(session, id, _)| (*session, *id));
        expected.sort_by_key(|(session, id, _)| (*session, *id));
        check!(actual == expected, context(), actual.len(), shown(&actual, &expected))
    }

    fn open(&mut self, opener: SessionId, target: NodeId) -> Checked {
        let from = self.node(opener);
        let id = self.id(from, target);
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

    fn check_limits(&mut self, draw: &mut Draw) -> Checked {
        let openers = self.peers[..CIRCUITS_MAX / CIRCUITS_PER_PEER_MAX + 1].to_vec();
        let targets: Vec<NodeId> = self.peers.iter().map(|peer| self.node(*peer)).collect();
        let is_end = draw.chance(300);
        for opener in openers {
            for target in &targets {
                if is_end && *target != self.node(opener) {
                    self.offer(opener, *target)?;
                } else if !is_end {
                    self.open(opener, *target)?;
                }
            }
        }
        Ok(())
    }

    fn check_as_relay(&mut self, draw: &mut Draw) -> Checked {
        let few = self.peers[..4].to_vec();
        let nodes: Vec<NodeId> = few.iter().map(|peer| self.node(*peer)).chain([NodeId([9; 16])]).collect();
        for _ in 0..STEPS {
            let peer = *draw.pick(&few);
            let known = self.any(draw);
            match (known, draw.index(30)) {
                (None, _) | (_, 0 | 1) => self.open(peer, *draw.pick(&nodes))?,
                (_, 2) => self.check_stray(draw, peer)?,
                (Some(id), _) => self.check_step(draw, id)?,
            }
        }
        Ok(())
    }

    fn any(&self, draw: &mut Draw) -> Option<CircuitId> {
        let known: Vec<CircuitId> = self.circuits.keys().copied().collect();
        (!known.is_empty()).then(|| *draw.pick(&known))
    }

    /// A step on an unknown circuit is answered with `End`, unless it is an `End`.
    fn check_stray(&mut self, draw: &mut Draw, peer: SessionId) -> Checked {
        let from = self.node(peer);
        let other = NodeId([8; 16]);
        let me = self.server.engine.me().record.node;
        let (opener, target) = *draw.pick(&[(from, other), (other, from), (me, other), (other, other), (from, me)]);
        let id = self.id(opener, target);
        let step = if (opener, target) == (from, other) { step(draw) } else { Step::Open };
        let expected = if step == Step::End { Vec::new() } else { vec![(peer, id, Step::End)] };
        self.send(peer, id, step);
        self.check_sent(expected, || "stray step".to_owned())
    }

    /// A relay forwards a step, or ends the circuit if the step is invalid or the receiver's queue is too long.
    fn check_step(&mut self, draw: &mut Draw, id: CircuitId) -> Checked {
        let circuit = self.circuits.get_mut(&id).ok_or("unknown circuit")?;
        let at = draw.index(2);
        let [from, to] = [circuit.sides[at], circuit.sides[1 - at]];
        let step = step(draw);
        let is_allowed = match &step {
            Step::Bytes(bytes) => {
                circuit.in_flight[at] += bytes.len().max(STEP_COST_MIN);
                circuit.in_flight[at] <= WINDOW
            }
            Step::Room(taken) => apply_credit(&mut circuit.in_flight[1 - at], *taken as usize),
            Step::Open => at == 1 && !std::mem::replace(&mut circuit.answered, true),
            Step::End => true,
        };

        let share = Limits::default().peer_queue_bytes / 4;
        let queued = *draw.pick(&[0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, share, share, share, share + 1]);
        let actual = format!("{at} does {} on {circuit:?}, and {queued} bytes wait", name(&step));
        let expected = if is_allowed && queued <= share {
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
        self.check_sent(expected, || actual)
    }

    /// A relay offers a circuit that ends here.
    fn offer(&mut self, carrier: SessionId, opener: NodeId) -> Result<Option<CircuitId>, String> {
        let me = self.server.engine.me().record.node;
        let id = self.id(opener, me);
        let mut expected = Vec::new();
        let former = self.circuits.extract_if(.., |known, ends| known.opener == opener && ends.sides[0] == carrier);
        expected.extend(former.map(|(known, _)| (carrier, known, Step::End)));

        let of_carrier = self.circuits.values().filter(|ends| ends.sides[0] == carrier).count();
        let is_known = self.server.engine.member(&opener).is_some();
        let sessions = self.server.depth("sessions").ok_or("sessions are not counted")?;
        let has_room = self.circuits.len() < CIRCUITS_MAX && sessions < self.sessions;
        let is_taken = is_known && of_carrier < CIRCUITS_PER_PEER_MAX && has_room;
        expected.push((carrier, id, if is_taken { Step::Open } else { Step::End }));

        self.server.circuits.clear();
        self.send(carrier, id, Step::Open);
        let count = self.circuits.len();
        self.check_sent(expected, || format!("offer with {of_carrier} of {count} circuits from this relay"))?;

        let begun = self.server.circuits.last().copied();
        check!(begun.is_some() == is_taken, is_taken, begun)?;
        let Some((session, through, opens)) = begun else { return Ok(None) };
        check!(through == self.node(carrier) && !opens)?;
        let circuit = Circuit { sides: [carrier, session], answered: true, in_flight: [0; 2], taken: 0 };
        self.circuits.insert(id, circuit);
        Ok(Some(id))
    }

    fn check_as_endpoint(&mut self, draw: &mut Draw) -> Checked {
        let carriers = self.peers[..2].to_vec();
        let openers = [self.node(self.peers[2]), self.node(self.peers[3]), NodeId([9; 16])];
        for _ in 0..STEPS {
            match (self.any(draw), draw.index(30)) {
                (None, _) | (_, 0) => drop(self.offer(*draw.pick(&carriers), *draw.pick(&openers))?),
                (Some(id), at) if at < 15 => self.check_remote_step(draw, id)?,
                (Some(id), _) => self.check_local_step(draw, id)?,
            }
        }
        Ok(())
    }

    fn check_remote_step(&mut self, draw: &mut Draw, id: CircuitId) -> Checked {
        let Circuit { sides: [carrier, session], in_flight: [far, own], taken, .. } =
            self.circuits.get_mut(&id).ok_or("unknown circuit")?;
        let carrier = *carrier;
        let session = *session;
        let step = step(draw);
        let is_allowed = match &step {
            Step::Bytes(bytes) => {
                *far += bytes.len().max(STEP_COST_MIN);
                *far + *taken <= WINDOW
            }
            Step::Room(room) => apply_credit(own, *room as usize),
            Step::Open => false,
            Step::End => true,
        };
        let actual = format!("remote {}: {far} and {own} in flight, {taken} consumed", name(&step));
        let (heard, expected) =
            if is_allowed { (step.clone(), None) } else { (Step::End, Some((carrier, id, Step::End))) };
        if heard == Step::End {
            self.circuits.remove(&id);
        }

        self.server.steps.clear();
        self.send(carrier, id, step);
        self.check_sent(expected.into_iter().collect(), || actual.clone())?;
        let steps = &self.server.steps;
        check!(*steps == [(session, heard)], actual, steps.len())
    }

    fn check_local_step(&mut self, draw: &mut Draw, id: CircuitId) -> Checked {
        let Circuit { sides: [carrier, session], in_flight: [far, own], taken, .. } =
            self.circuits.get_mut(&id).ok_or("unknown circuit")?;
        let carrier = *carrier;
        let session = *session;
        let (step, expected) = match draw.index(20) {
            0 => (Step::End, vec![Step::End]),
            1..10 => {
                let bytes = Bytes::from(vec![7; draw.index(3 * PIECE)]);
                let pieces: Vec<Step> = bytes.chunks(PIECE).map(|piece| Step::Bytes(bytes.slice_ref(piece))).collect();
                *own += bytes.chunks(PIECE).map(|piece| piece.len().max(STEP_COST_MIN)).sum::<usize>();
                (Step::Bytes(bytes), pieces)
            }
            _ => {
                let room = draw.index(*far + 2);
                let read = room.min(*far);
                *far -= read;
                *taken += read;
                let grants_credit = *taken >= ROOM;
                let actual = grants_credit.then(|| Step::Room(u32::try_from(std::mem::take(taken)).unwrap_or(0)));
                (Step::Room(u32::try_from(room).unwrap_or(0)), actual.into_iter().collect())
            }
        };

        let actual = format!("local {}: {far} and {own} in flight, {taken} consumed", name(&step));
        if step == Step::End {
            self.circuits.remove(&id);
        }
        self.server.engine.handle_session(session, SessionEvent::Circuit(step), self.server.now);
        self.check_sent(expected.into_iter().map(|step| (carrier, id, step)).collect(), || actual)
    }
}

/// If no address of a member works, connected peers are asked to relay, one at a time.
fn check_search(draw: &mut Draw) -> Checked {
    let mut server = TestNode::shuffled(draw, Limits::default());
    let mut peers: Vec<SessionId> = (0..1 + draw.index(3)).map(|_| server.connect(ZONE)).collect();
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

fn step(draw: &mut Draw) -> Step {
    match draw.index(40) {
        0 => Step::End,
        1 | 2 => Step::Open,
        3..12 => Step::Room(*draw.pick(&[32 << 10, 32 << 10, 48 << 10, 128 << 10])),
        _ => Step::Bytes(vec![7; *draw.pick(&[1, STEP_COST_MIN, STEP_COST_MIN + 1, PIECE, PIECE, PIECE])].into()),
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
