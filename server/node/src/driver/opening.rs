//! Opens outgoing and relayed streams.

use std::net::SocketAddr;
use std::sync::Arc;

use knot_engine::session::{self, NoiseHandshake, Role, Session};
use knot_engine::{Address, NodeId, SessionId};

use super::Driver;
use super::answered::Answered;
use super::circuit::CircuitHandle;
use super::input::Input;
use super::reserve::Reserve;
use super::stream::{self, HANDSHAKE_TIMEOUT, StreamError, StreamHandle};
use crate::discovery;
use crate::endpoint::Endpoint;
use crate::links::Pipe;
use crate::net::Network;
use crate::websocket;

impl Driver {
    pub(super) fn open(&mut self, session: SessionId, address: Address) {
        let Some(config) = self.parts.session.clone() else { return };
        let (unpinned, ip) = discovery::unpin(&address);
        let endpoint: Result<Endpoint, String> = unpinned.parse();
        let is_websocket = endpoint.as_ref().is_ok_and(|endpoint| endpoint.websocket().is_some());
        let pipe = if is_websocket { Pipe::WebSocket } else { Pipe::Tcp };
        let (handle, outbox) = StreamHandle::new(config.peer_queue_bytes, pipe, address.to_string());
        self.add_stream(session, handle);
        let config = config.with(self.identity.borrow().clone());
        let machine = Session::new(Role::Initiator, config, self.parts.random.bytes());
        let (network, dialer, inputs) = (self.parts.network.clone(), self.parts.dialer.clone(), self.inputs.clone());
        let network = if self.needs_small_segments(&address) { network.with_small_segments() } else { network };
        let (reserve, lookup) = (self.reserve.clone(), self.look_up_first(&address));
        tokio::spawn(async move {
            if let Err(error) = lookup.await {
                let _ = inputs.send(Input::Ended(session, address.to_string(), Role::Initiator, error)).await;
                return;
            }
            let (peer, error) = match endpoint {
                Ok(Endpoint::Direct(host)) => match connect(&network, &host.to_string(), &reserve).await {
                    Ok((stream, at)) => {
                        let deadline = tokio::time::Instant::now() + HANDSHAKE_TIMEOUT;
                        let ended = stream::run(stream, session, machine, outbox, inputs.clone(), deadline, None).await;
                        (at.to_string(), ended)
                    }
                    Err(error) => (address.to_string(), StreamError::Connect(error)),
                },
                Ok(Endpoint::WebSocket(url)) => match dialer.dial(&network, &url, ip).await {
                    Ok((stream, deadline)) => {
                        let ended = stream::run(stream, session, machine, outbox, inputs.clone(), deadline, None).await;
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
    }

    pub(super) fn open_circuit(&mut self, session: SessionId, carrier: NodeId, opens: bool) {
        let Some(config) = self.parts.session.clone() else { return };
        let name =
            self.engine.member(&carrier).map_or_else(|| carrier.to_string(), |member| member.record.name.clone());
        let peer = format!("through {name}");
        let (handle, outbox) = StreamHandle::new(config.peer_queue_bytes, Pipe::Circuit { carrier }, peer.clone());
        self.add_stream(session, handle);
        let role = if opens { Role::Initiator } else { Role::Responder };
        let config = config.with(self.identity.borrow().clone());
        let random = self.parts.random.bytes();
        let machine = if opens {
            Session::new(role, config, random)
        } else {
            responder(config, random, &self.persistent.answered)
        };
        let inputs = self.inputs.clone();
        let (stream, circuit) = CircuitHandle::open(session, inputs.clone());
        self.circuits.insert(session, circuit);
        let deadline = tokio::time::Instant::now() + HANDSHAKE_TIMEOUT;
        tokio::spawn(async move {
            let ended = stream::run(stream, session, machine, outbox, inputs.clone(), deadline, None).await;
            let _ = inputs.send(Input::Ended(session, peer, role, ended)).await;
        });
    }
}

async fn connect<N: Network>(network: &N, to: &str, reserve: &Reserve) -> std::io::Result<(N::Stream, SocketAddr)> {
    loop {
        match websocket::connect(network, to).await {
            Err(error) if reserve.release_for(&error) => {}
            outcome => return outcome,
        }
    }
}

pub(super) fn responder(config: session::Config, random: [u8; 32], answered: &Answered) -> Session {
    let compression = config.compression;
    let handshake = NoiseHandshake::new(Role::Responder, config, random).answering_once(Arc::new(answered.clone()));
    Session::with_handshake(Box::new(handshake), compression)
}
