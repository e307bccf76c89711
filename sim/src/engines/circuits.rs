//! Relayed streams with real sessions, as in the server's driver. Unlike the driver, closing drops unsent data
//! immediately.
//!
//! A *circuit* carries an encrypted session through a third server. The engine routes its *steps*, and this module runs
//! the session at each end. A sender spends *credit* on each piece of data, and the receiver returns it with a `Room`
//! step.

use std::collections::{BTreeMap, VecDeque};

use bytes::{Buf, Bytes};
use knot_engine::documents::Document;
use knot_engine::membership::Closed;
use knot_engine::seal::ClusterKey;
use knot_engine::session::{Role, Session};
use knot_engine::{
    CIRCUIT_PIECE_BYTES, CIRCUIT_STEP_BYTES_MIN, CIRCUIT_WINDOW_BYTES, NodeId, SessionEvent, SessionId, Step, session,
};

use super::cluster::Cluster;
use super::queue::SimEvent;
use crate::checker::Facts;
use crate::draw::Draw;
use crate::models::network::{Plan, Process};
use crate::models::node::CLUSTER_KEY;

/// The open ends of all circuits.
#[derive(Debug)]
pub(super) struct Circuits {
    ends: BTreeMap<(Process, SessionId), End>,
    randoms: Draw,
}

/// One process's side of a circuit.
#[derive(Debug)]
struct End {
    session: Session,
    /// The peer, once the handshake has authenticated it.
    peer_id: Option<NodeId>,
    /// Output waiting for flow-control credit.
    waiting: VecDeque<Bytes>,
    /// Remaining credit in bytes.
    credit: usize,
}

impl End {
    /// The next piece of output, if there is enough credit.
    fn next_piece(&mut self) -> Option<Step> {
        if let Some(bytes) = self.session.poll_transmit() {
            self.waiting.push_back(bytes);
        }
        let first = self.waiting.front_mut()?;
        if self.credit < CIRCUIT_STEP_BYTES_MIN {
            return None;
        }

        let piece = Step::Bytes(first.split_to(first.len().min(self.credit).min(CIRCUIT_PIECE_BYTES)));
        self.credit -= piece.weight();
        if !first.has_remaining() {
            self.waiting.pop_front();
        }
        Some(piece)
    }

    fn queued(&self) -> usize {
        self.waiting.iter().map(Bytes::len).sum()
    }
}

impl Circuits {
    pub(super) fn new(seed: u64) -> Self {
        Self { ends: BTreeMap::new(), randoms: Draw::new(seed, "circuits") }
    }

    pub(super) fn has(&self, process: Process, session: SessionId) -> bool {
        self.ends.contains_key(&(process, session))
    }

    /// The authenticated peer.
    pub(super) fn peer_id(&self, process: Process, session: SessionId) -> Option<NodeId> {
        self.ends.get(&(process, session))?.peer_id
    }

    pub(super) fn process_died(&mut self, process: Process) {
        self.ends.retain(|(owner, _), _| *owner != process);
    }

    /// Creates an end. It starts the handshake if it `opens` the circuit.
    pub(super) fn open_circuit<D: Document>(
        &mut self,
        cluster: &mut Cluster<D>,
        process: Process,
        session: SessionId,
        opens: bool,
    ) {
        let node = &cluster.nodes[process.node];
        let Some(running) = &node.running else { return };
        let config = session::Config {
            keys: ClusterKey::new(CLUSTER_KEY).expect("a key of its length").into(),
            cluster: "sim".to_owned(),
            identity: running.engine.identity(),
            node_key: node.key.clone(),
            compression: true,
        };

        let role = if opens { Role::Initiator } else { Role::Responder };
        let machine = Session::new(role, config, self.randoms.bytes());
        let end = End { session: machine, peer_id: None, waiting: VecDeque::new(), credit: CIRCUIT_WINDOW_BYTES };
        self.ends.insert((process, session), end);
        self.pump_circuit(cluster, process, session);
    }

    /// Handles a step from the other end.
    pub(super) fn on_circuit<D: Document>(
        &mut self,
        cluster: &mut Cluster<D>,
        process: Process,
        session: SessionId,
        step: Step,
    ) {
        let Some(end) = self.ends.get_mut(&(process, session)) else { return };
        match step {
            Step::Bytes(ref bytes) => {
                if end.session.handle_bytes(bytes).is_err() {
                    self.end_circuit(cluster, process, session, Closed::Local);
                    return;
                }
                queue_circuit_event(cluster, process, session, SessionEvent::Circuit(step.room_of()));
            }
            Step::Room(_) => end.credit += step.weight(),
            Step::End => {
                self.end_circuit(cluster, process, session, Closed::Eof);
                return;
            }
            Step::Open => {}
        }
        self.pump_circuit(cluster, process, session);
    }

    fn send_by_circuit<D: Document>(
        &mut self,
        cluster: &mut Cluster<D>,
        process: Process,
        session: SessionId,
        frame: &[u8],
    ) {
        let Some(end) = self.ends.get_mut(&(process, session)) else { return };
        if end.session.send_frame(frame).is_err() {
            self.end_circuit(cluster, process, session, Closed::Local);
            return;
        }

        self.pump_circuit(cluster, process, session);
        let queued = self.ends.get(&(process, session)).map_or(0, End::queued);
        queue_circuit_event(cluster, process, session, SessionEvent::Writable { queued });
    }

    /// Closes an end at its engine's request, after sending what the credit allows.
    pub(super) fn close_circuit<D: Document>(
        &mut self,
        cluster: &mut Cluster<D>,
        process: Process,
        session: SessionId,
    ) {
        self.pump_circuit(cluster, process, session);
        if self.ends.remove(&(process, session)).is_some() {
            queue_circuit_event(cluster, process, session, SessionEvent::Circuit(Step::End));
        }
    }

    /// Closes an end after an error or the peer's close, and tells its engine.
    fn end_circuit<D: Document>(
        &mut self,
        cluster: &mut Cluster<D>,
        process: Process,
        session: SessionId,
        why: Closed,
    ) {
        self.ends.remove(&(process, session));
        queue_circuit_event(cluster, process, session, SessionEvent::Closed(why));
        queue_circuit_event(cluster, process, session, SessionEvent::Circuit(Step::End));
    }

    /// Forwards the session's events and output.
    fn pump_circuit<D: Document>(&mut self, cluster: &mut Cluster<D>, process: Process, session: SessionId) {
        let Some(end) = self.ends.get_mut(&(process, session)) else { return };
        while let Some(event) = end.session.poll_event() {
            let event = match event {
                session::SessionEvent::Established(peer) => {
                    end.peer_id = Some(peer.node());
                    SessionEvent::Opened(peer)
                }
                session::SessionEvent::Frame(frame) => SessionEvent::Frame(frame),
            };
            queue_circuit_event(cluster, process, session, event);
        }

        let mut has_sent = false;
        while let Some(piece) = end.next_piece() {
            queue_circuit_event(cluster, process, session, SessionEvent::Circuit(piece));
            has_sent = true;
        }
        if has_sent {
            queue_circuit_event(cluster, process, session, SessionEvent::Writable { queued: end.queued() });
        }
    }

    /// Sends a frame on a direct or relayed stream, without checking it.
    pub(super) fn send<D: Document>(
        &mut self,
        cluster: &mut Cluster<D>,
        (process, session): (Process, SessionId),
        frame: Bytes,
        plan: &mut Plan,
    ) {
        if self.has(process, session) {
            self.send_by_circuit(cluster, process, session, &frame);
        } else {
            cluster.streams.send(&mut cluster.links, (process, session), frame, cluster.now, plan);
        }
    }

    /// The server at the other end of a direct or relayed stream.
    pub(super) fn peer_of<D: Document>(
        &self,
        cluster: &Cluster<D>,
        facts: &Facts,
        process: Process,
        session: SessionId,
    ) -> Option<usize> {
        let peer_id = || facts.machines.present(self.peer_id(process, session)?);
        cluster.streams.peer_of(process, session).or_else(peer_id)
    }
}

/// Queues an event until the engine's current outputs are drained.
fn queue_circuit_event<D: Document>(
    cluster: &mut Cluster<D>,
    process: Process,
    session: SessionId,
    event: SessionEvent,
) {
    cluster.schedule(cluster.now, SimEvent::Circuit(process, session, event));
}
