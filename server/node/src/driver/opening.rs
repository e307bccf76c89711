//! Opens outgoing and relayed streams.

use std::collections::HashMap;
use std::net::SocketAddr;
use std::sync::Arc;

use knot_engine::session::{self, NoiseHandshake, Role, Session};
use knot_engine::{Address, Instant, NodeId, PeerIdentity, Random, SessionId, Step};
use tokio::sync::{mpsc, watch};

use super::SessionConfig;
use super::acceptor::Acceptor;
use super::answered::Answered;
use super::circuit::CircuitHandle;
use super::environment::Startup;
use super::input::Input;
use super::observers::Observers;
use super::reserve::Reserve;
use super::stream::{self, HANDSHAKE_TIMEOUT, StreamError, StreamHandle};
use crate::discovery;
use crate::endpoint::Endpoint;
use crate::handle::ServerEngine;
use crate::links::Pipe;
use crate::net::{BoxedNetwork, Network};
use crate::websocket::{self, Dialer};

/// Starts the sessions of a cluster member. A standalone node has none.
pub(super) struct StreamOpener {
    config: SessionConfig,
    network: BoxedNetwork,
    dialer: Dialer,
    inputs: mpsc::Sender<Input>,
    /// The handshakes that were answered before, so that a replay is refused.
    answered: Answered,
    random: Random,
    /// How this node introduces itself in a handshake.
    identity: watch::Sender<PeerIdentity>,
    circuits: HashMap<SessionId, CircuitHandle>,
}

impl StreamOpener {
    /// `None` without a cluster.
    pub(super) fn new(Startup { engine, resources, inputs }: &Startup<'_>, answered: Answered) -> Option<Self> {
        Some(Self {
            config: resources.session.clone()?,
            network: resources.network.clone(),
            dialer: resources.dialer.clone(),
            inputs: (*inputs).clone(),
            answered,
            random: Random::new(&resources.seed, "sessions"),
            identity: watch::Sender::new(engine.identity()),
            circuits: HashMap::new(),
        })
    }

    /// Creates the counterpart for incoming streams.
    pub(super) fn acceptor(&self, observers: &Observers) -> Acceptor {
        Acceptor::new(
            self.config.clone(),
            self.identity.subscribe(),
            self.inputs.clone(),
            self.random.fork("accept"),
            self.answered.clone(),
            observers.reserve.clone(),
            observers.checker.as_ref().map(|checker| checker.responder.clone()),
        )
    }

    pub(super) fn set_identity(&self, identity: PeerIdentity) {
        self.identity.send_if_modified(|known| {
            let changed = *known != identity;
            *known = identity;
            changed
        });
    }

    /// Dials `address` on a task of its own, which reports through the inputs.
    pub(super) fn open(
        &mut self,
        session: SessionId,
        address: Address,
        observers: &Observers,
        engine: &ServerEngine,
        now: Instant,
    ) -> StreamHandle {
        // A seed such as `wss://knot.internal at 10.0.0.2` is pinned to one IP of its name.
        let (unpinned, ip) = discovery::unpin(&address);
        let endpoint: Result<Endpoint, String> = unpinned.parse();
        let is_websocket = endpoint.as_ref().is_ok_and(|endpoint| endpoint.websocket().is_some());
        let pipe = if is_websocket { Pipe::WebSocket } else { Pipe::Tcp };
        let (handle, outbox) = StreamHandle::new(self.config.peer_queue_bytes, pipe, address.to_string());
        let config = self.handshake_config();
        let protocol = Session::new(Role::Initiator, config, self.random.bytes());

        let mut network = self.network.clone();
        // After a stall, small TCP segments may pass a path that drops large packets.
        if observers.stalls.needs_small_segments(&address, engine, now) {
            network = network.with_small_segments();
        }
        let dialer = self.dialer.clone();
        let inputs = self.inputs.clone();
        let reserve = observers.reserve.clone();
        let lookup = observers.seeds.look_up_first(&address);

        tokio::spawn(async move {
            if let Err(error) = lookup.await {
                let _ = inputs.send(Input::Ended(session, address.to_string(), Role::Initiator, error)).await;
                return;
            }

            // Every path ends with an error, because `stream::run` returns only when the stream is over.
            let (peer, error) = match endpoint {
                Ok(Endpoint::Direct(host)) => match connect(&network, &host.to_string(), &reserve).await {
                    Ok((stream, at)) => {
                        let deadline = tokio::time::Instant::now() + HANDSHAKE_TIMEOUT;
                        let ended =
                            stream::run(stream, session, protocol, outbox, inputs.clone(), deadline, None).await;
                        (at.to_string(), ended)
                    }
                    Err(error) => (address.to_string(), StreamError::Connect(error)),
                },
                Ok(Endpoint::WebSocket(url)) => match dialer.dial(&network, &url, ip).await {
                    Ok((stream, deadline)) => {
                        let ended =
                            stream::run(stream, session, protocol, outbox, inputs.clone(), deadline, None).await;
                        (address.to_string(), ended)
                    }
                    Err(error) => (address.to_string(), StreamError::Dial(error)),
                },
                Err(error) => {
                    let error = std::io::Error::new(std::io::ErrorKind::InvalidInput, error);
                    (address.to_string(), StreamError::Connect(error))
                }
            };

            let _ = inputs.send(Input::Ended(session, peer, Role::Initiator, error)).await;
        });
        handle
    }

    /// Starts one end of a session that the relay `carrier` forwards. The end that `opens` it begins the handshake.
    pub(super) fn open_circuit(
        &mut self,
        session: SessionId,
        carrier: NodeId,
        opens: bool,
        engine: &ServerEngine,
    ) -> StreamHandle {
        let name = engine.member(&carrier).map_or_else(|| carrier.to_string(), |member| member.record.name.clone());
        let peer = format!("through {name}");
        let (handle, outbox) = StreamHandle::new(self.config.peer_queue_bytes, Pipe::Circuit { carrier }, peer.clone());

        let role = if opens { Role::Initiator } else { Role::Responder };
        let config = self.handshake_config();
        let random = self.random.bytes();
        let protocol =
            if opens { Session::new(role, config, random) } else { responder(config, random, &self.answered) };

        let inputs = self.inputs.clone();
        let (stream, circuit) = CircuitHandle::open(session, inputs.clone());
        self.circuits.insert(session, circuit);
        let deadline = tokio::time::Instant::now() + HANDSHAKE_TIMEOUT;
        tokio::spawn(async move {
            let ended = stream::run(stream, session, protocol, outbox, inputs.clone(), deadline, None).await;
            let _ = inputs.send(Input::Ended(session, peer, role, ended)).await;
        });
        handle
    }

    fn handshake_config(&self) -> session::Config {
        self.config.clone().for_handshake(self.identity.borrow().clone())
    }

    /// Passes a message of a circuit, which has arrived from the relay, to its session.
    pub(super) fn feed_circuit(&mut self, session: SessionId, step: Step) {
        if self.circuits.get(&session).is_some_and(|circuit| !circuit.send(step)) {
            self.close_circuit(session);
        }
    }

    pub(super) fn close_circuit(&mut self, session: SessionId) {
        self.circuits.remove(&session);
    }
}

/// Opens a TCP stream. If the process is out of file descriptors, it retries with one from the reserve.
async fn connect<N: Network>(network: &N, to: &str, reserve: &Reserve) -> std::io::Result<(N::Stream, SocketAddr)> {
    loop {
        match websocket::connect(network, to).await {
            Err(error) if reserve.release_for(&error) => {}
            outcome => return outcome,
        }
    }
}

/// The responding end of a session, which refuses a first message that was answered before.
pub(super) fn responder(config: session::Config, random: [u8; 32], answered: &Answered) -> Session {
    let compression = config.compression;
    let handshake = NoiseHandshake::new(Role::Responder, config, random).answering_once(Arc::new(answered.clone()));
    Session::with_handshake(Box::new(handshake), compression)
}
