//! Sockets for netcheck on the simulated network, in tokio's paused time.
//!
//! Netcheck's *prober* and *responder* are async code, whereas the network model only returns a `Plan` of future
//! deliveries. [`Fabric`] joins the two: it sleeps until each delivery is due, and passes it to a socket's channel.

use std::collections::BTreeMap;
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use knot_engine::membership::Closed;
use knot_engine::{Instant, SessionEvent, SessionId};
use knot_netcheck::{
    BoxFuture, CLUSTER_PORT, ConnectError, Datagrams, Identity, Key, Network, Pipe, Responder, Route, Segments, Service,
};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::sync::{Notify, mpsc, oneshot};

use crate::models::network::{Delivery, Links, Plan, Process, Streams};
use crate::primitives::jobs::lock;
use crate::scenario::FaultKind;

pub(super) const NODES: usize = 3;
const ADDRESSES: [[u8; 4]; NODES] = [[10, 0, 0, 1], [10, 0, 0, 2], [10, 0, 0, 3]];
const STREAM_BUFFER_BYTES: usize = 64 << 10;
const QUEUE_MAX: usize = 1_024;

type Connected = Result<Box<dyn Pipe>, ConnectError>;

/// The network that connects all hosts. [`Fabric::run`] delivers its traffic.
pub(super) struct Fabric {
    started: tokio::time::Instant,
    traffic: Mutex<Traffic>,
    /// Wakes [`Fabric::run`] when a delivery is scheduled.
    changed: Notify,
}

/// The mutable state of the network.
struct Traffic {
    links: Links,
    streams: Streams,
    /// The scheduled deliveries, by time and then in the order of scheduling.
    due: BTreeMap<(Instant, u64), Delivery>,
    /// The last number that was given to a delivery or a session.
    counter: u64,
    /// The probers that wait for a connection.
    connecting: BTreeMap<SessionId, oneshot::Sender<Connected>>,
    /// Passes the frames that arrive for a session to its pipe.
    readers: BTreeMap<SessionId, mpsc::Sender<Bytes>>,
    /// Passes the datagrams that arrive at a node to its [`PingSocket`].
    pongs: [Option<mpsc::Sender<Bytes>>; NODES],
    /// The latest sender to each node; only one probe runs at a time.
    pinged_by: [usize; NODES],
    crashed: Option<usize>,
    clock_offsets_ms: [i64; NODES],
}

/// One node's access to the network, for both its prober and its responder.
#[derive(Clone)]
pub(super) struct ProbeHost {
    pub(super) fabric: Arc<Fabric>,
    pub(super) node: usize,
}

/// The UDP socket with which a prober pings node `to`.
struct PingSocket {
    host: ProbeHost,
    to: usize,
    pongs: mpsc::Receiver<Bytes>,
}

pub(super) fn address(node: usize) -> SocketAddr {
    (ADDRESSES[node], CLUSTER_PORT).into()
}

fn node_at(to: SocketAddr) -> Option<usize> {
    (0..NODES).find(|node| address(*node) == to)
}

/// The only process of a node, because nodes never restart here.
fn process(node: usize) -> Process {
    Process { node, start: 1 }
}

impl Fabric {
    pub(super) fn new(mut links: Links) -> Arc<Self> {
        for node in 0..NODES {
            links.process_started(process(node));
        }

        let traffic = Traffic {
            links,
            streams: Streams::default(),
            due: BTreeMap::new(),
            counter: 0,
            connecting: BTreeMap::new(),
            readers: BTreeMap::new(),
            pongs: Default::default(),
            pinged_by: [0; NODES],
            crashed: None,
            clock_offsets_ms: [0; NODES],
        };
        Arc::new(Self { started: tokio::time::Instant::now(), traffic: Mutex::new(traffic), changed: Notify::new() })
    }

    /// Starts a fault, which never ends.
    #[expect(clippy::wildcard_enum_match_arm, reason = "the links handle the other faults")]
    pub(super) fn inject(&self, fault: &FaultKind) {
        self.with_traffic(|traffic, now, plan| match *fault {
            FaultKind::Reset { node } => traffic.streams.reset_all(node, now, plan),
            FaultKind::HalfOpen { node } => traffic.streams.forget_all(node, now, plan),
            FaultKind::Clock { node, offset_s } => traffic.clock_offsets_ms[node] = offset_s * 1_000,
            FaultKind::Crash { node, power, .. } => {
                traffic.links.process_died(node, !power);
                traffic.crashed = Some(node);
            }
            _ => traffic.links.set(fault, true),
        });
    }

    /// Performs each delivery when it is due. It never returns.
    pub(super) async fn run(self: Arc<Self>, responders: [Responder; NODES]) {
        loop {
            let next = lock(&self.traffic).due.first_key_value().map(|((at, _), _)| *at);
            let wait = next.map_or(Duration::MAX, |at| at.since(self.now()));
            if !wait.is_zero() {
                let _ = tokio::time::timeout(wait, self.changed.notified()).await;
                continue;
            }

            let Some((_, delivery)) = lock(&self.traffic).due.pop_first() else { continue };
            if let Delivery::Datagram { to, bytes } = delivery {
                self.on_datagram(&responders[to], to, bytes);
            } else {
                self.with_traffic(|traffic, now, plan| {
                    traffic.on_stream_event(&self, &responders, delivery, now, plan)
                });
            }
        }
    }

    fn now(&self) -> Instant {
        Instant::ZERO + self.started.elapsed()
    }

    /// Runs `action` under the lock, and schedules the deliveries that it has planned.
    fn with_traffic<T>(&self, action: impl FnOnce(&mut Traffic, Instant, &mut Plan) -> T) -> T {
        let mut traffic = lock(&self.traffic);
        let mut plan = Plan::new();
        let result = action(&mut traffic, self.now(), &mut plan);

        for (at, delivery) in plan {
            let order = traffic.next_number();
            traffic.due.insert((at, order), delivery);
            self.changed.notify_one();
        }
        result
    }

    /// Treats a datagram as a pong if the node is probing, and otherwise as a ping for its responder.
    fn on_datagram(&self, responder: &Responder, node: usize, bytes: Bytes) {
        self.with_traffic(|traffic, now, plan| {
            let from = traffic.pinged_by[node];
            if let Some(socket) = &traffic.pongs[node]
                && !socket.is_closed()
            {
                let _ = socket.try_send(bytes);
            } else if traffic.crashed != Some(node)
                && let Some(pong) = responder.handle_datagram(&bytes, address(from))
            {
                traffic.links.send_datagram((node, from), &pong.into(), now, plan);
            }
        });
    }

    /// Returns a byte stream for one `end` of a simulated stream. A task copies between the two until either closes.
    fn pipe(self: Arc<Self>, end: (Process, SessionId), mut frames: mpsc::Receiver<Bytes>) -> Box<dyn Pipe> {
        let (outer, mut inner) = tokio::io::duplex(STREAM_BUFFER_BYTES);
        tokio::spawn(async move {
            loop {
                let mut written = BytesMut::with_capacity(STREAM_BUFFER_BYTES);
                tokio::select! {
                    biased;
                    frame = frames.recv() => match frame {
                        Some(frame) if inner.write_all(&frame).await.is_ok() => continue,
                        _ => break,
                    },
                    read = inner.read_buf(&mut written) => if !matches!(read, Ok(1..)) { break },
                }
                self.with_traffic(|traffic, now, plan| {
                    traffic.streams.send(&mut traffic.links, end, written.freeze(), now, plan)
                });
            }
            self.with_traffic(|traffic, now, plan| traffic.streams.close(&mut traffic.links, end, now, plan));
        });
        Box::new(outer)
    }
}

impl Traffic {
    fn next_number(&mut self) -> u64 {
        self.counter += 1;
        self.counter
    }

    /// Applies an event of the stream model to the pipes. Events of streams that have ended are ignored.
    fn on_stream_event(
        &mut self,
        fabric: &Arc<Fabric>,
        responders: &[Responder],
        delivery: Delivery,
        now: Instant,
        plan: &mut Plan,
    ) {
        match delivery {
            Delivery::Connect(attempt) => {
                let Some(process) = Streams::on_connect(&mut self.links, &attempt, now, plan) else { return };
                let acceptor = (process, SessionId(self.next_number()));
                self.streams.open(&mut self.links, (attempt.from, attempt.session), acceptor, now, plan);
            }
            Delivery::Session { session, event, .. } => self.on_connect_failed(session, &event),
            Delivery::Opened { stream, side } => self.on_opened(fabric, responders, stream, side),
            Delivery::Arrive { stream, side, frame } => {
                let arrived = self.streams.on_arrive(&mut self.links, (stream, side), frame, now, plan);
                if let Some((_, session, frame)) = arrived
                    && let Some(reader) = self.readers.get(&session)
                {
                    let _ = reader.try_send(frame);
                }
            }
            Delivery::Break { stream, side, .. } => {
                // Dropping the sender ends the task of the pipe.
                if let Some((_, session)) = self.streams.on_break(stream, side) {
                    self.readers.remove(&session);
                }
            }
            Delivery::Retry { stream, since } => self.streams.on_retry(&mut self.links, (stream, since), now, plan),
            Delivery::GiveUp { stream, since } => self.streams.on_give_up(stream, since, now, plan),
            Delivery::Departed { .. } | Delivery::Datagram { .. } => {}
        }
    }

    fn on_connect_failed(&mut self, session: SessionId, event: &SessionEvent) {
        let Some(opener) = self.connecting.remove(&session) else { return };
        let is_refused = matches!(event, SessionEvent::Closed(Closed::Refused));
        let error = if is_refused { ConnectError::Refused } else { ConnectError::TimedOut };
        let _ = opener.send(Err(error));
    }

    /// Creates the pipe for one end of a stream, and hands it to the prober that connected or to the responder.
    fn on_opened(&mut self, fabric: &Arc<Fabric>, responders: &[Responder], stream: u64, side: usize) {
        let Some((process, session)) = self.streams.on_opened(stream, side) else { return };
        let (reader, frames) = mpsc::channel(QUEUE_MAX);
        self.readers.insert(session, reader);
        let pipe = fabric.clone().pipe((process, session), frames);

        if let Some(opener) = self.connecting.remove(&session) {
            let _ = opener.send(Ok(pipe));
        } else if let Some(opening_node) = self.streams.node_of(stream, 0) {
            let responder = responders[process.node].clone();
            let from = address(opening_node);
            tokio::spawn(async move { responder.serve(pipe, from, ()).await });
        }
    }
}

impl Network for ProbeHost {
    fn resolve<'a>(&'a self, host: &'a str, port: u16) -> BoxFuture<'a, io::Result<Vec<SocketAddr>>> {
        Box::pin(async move { Ok(vec![(host.parse::<IpAddr>().map_err(io::Error::other)?, port).into()]) })
    }

    fn route(&self, _: SocketAddr) -> Option<Route> {
        Some(Route { source: address(self.node).ip(), mtu: None })
    }

    fn connect(&self, to: SocketAddr, _: Segments) -> BoxFuture<'_, Connected> {
        let (opener, connected) = oneshot::channel();
        self.fabric.with_traffic(|traffic, now, plan| {
            let session = SessionId(traffic.next_number());
            traffic.connecting.insert(session, opener);
            traffic.streams.connect(&mut traffic.links, (process(self.node), session), node_at(to), now, plan);
        });
        Box::pin(async { connected.await.unwrap_or(Err(ConnectError::TimedOut)) })
    }

    fn datagrams(&self, to: SocketAddr) -> io::Result<Box<dyn Datagrams>> {
        let to = node_at(to).ok_or(io::ErrorKind::HostUnreachable)?;
        let (socket, pongs) = mpsc::channel(QUEUE_MAX);
        let mut traffic = lock(&self.fabric.traffic);
        traffic.pongs[self.node] = Some(socket);
        traffic.pinged_by[to] = self.node;
        Ok(Box::new(PingSocket { host: self.clone(), to, pongs }))
    }

    fn unix_ms(&self) -> i64 {
        (self.fabric.now().as_micros() / 1_000).cast_signed() + lock(&self.fabric.traffic).clock_offsets_ms[self.node]
    }
}

impl Service for ProbeHost {
    fn keys(&self) -> Vec<Key> {
        vec![Key::derive(b"simulated")]
    }

    fn identity(&self) -> Identity {
        Identity { id: self.node.to_string(), ..Identity::default() }
    }

    fn unix_ms(&self) -> i64 {
        Network::unix_ms(self)
    }

    fn answer<'a>(&'a self, _: &'a Identity, _: SocketAddr, request: Vec<u8>) -> BoxFuture<'a, Vec<u8>> {
        Box::pin(async { request })
    }
}

impl Datagrams for PingSocket {
    fn send(&mut self, bytes: &[u8]) -> io::Result<()> {
        let link = (self.host.node, self.to);
        let bytes = Bytes::copy_from_slice(bytes);
        self.host.fabric.with_traffic(|traffic, now, plan| traffic.links.send_datagram(link, &bytes, now, plan));
        Ok(())
    }

    fn receive<'a>(&'a mut self, buffer: &'a mut [u8]) -> BoxFuture<'a, io::Result<usize>> {
        Box::pin(async move {
            let pong = self.pongs.recv().await.ok_or(io::ErrorKind::BrokenPipe)?;
            buffer[..pong.len()].copy_from_slice(&pong);
            Ok(pong.len())
        })
    }
}
