//! Sockets on top of level 1's links and streams.
//!
//! Reusing those makes faults identical at both levels. Deliveries happen between two ticks.
//!
//! Each call into the links or the streams fills a [`Plan`] of future deliveries. The [`Network`] queues these by time,
//! and turns each into a change of a socket once it is due. A *canary* is a known text that no server may send
//! unencrypted.

use std::collections::{BTreeMap, VecDeque};
use std::io;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use knot_engine::membership::Closed;
use knot_engine::{Instant, SessionEvent, SessionId};

use super::current;
use crate::checker::content::leak_in;
use crate::draw::Draw;
use crate::harness::{CLUSTER_PORT, HTTP_PORT};
use crate::models::network::{Attempt, Delivery, Links, Plan, Process, Streams, arrivals};
use crate::observation::watch::{self, Kind, Observed, Observer};
use crate::primitives::shared::Shared;
use crate::results::recording::{Fate, Message, Recording};
use crate::scenario::{FaultKind, Scenario};

/// The length of a machine's receive queue. As in a kernel, further datagrams are lost.
const DATAGRAMS_MAX: usize = 1_024;
const SEND_BUFFER_BYTES: usize = 256 << 10;
/// How often a read or a write takes fewer bytes than it could.
const SHORT_PER_MILLE: u64 = 50;
/// How far two searches of a stream overlap. No secret is this long.
const OVERLAP_BYTES: usize = 128;
/// The side of a stream that has accepted it. Side 0 has dialled.
const ACCEPTING_SIDE: usize = 1;

/// Identifies a socket by its process, and by its number within that process.
pub(super) type SocketId = (Process, SessionId);

pub(super) type Wires = Shared<Network>;

/// The sockets of all machines, and the traffic between them.
#[derive(Debug)]
pub(super) struct Network {
    links: Links,
    streams: Streams,
    /// The future deliveries, by time and then in the order of their planning.
    due: BTreeMap<(Instant, u64), Delivery>,
    /// The number of deliveries that were planned so far.
    planned: u64,
    now: Instant,
    kernels: Vec<Kernel>,
    sockets: BTreeMap<SocketId, Socket>,
    /// Draws the short reads and writes.
    short: Draw,
    trace: blake3::Hasher,
    /// The sender and text of the first plaintext leak.
    leak: Option<(usize, &'static str)>,
    /// The traffic of leaves, by recipient and stream.
    received: BTreeMap<usize, BTreeMap<SocketId, Vec<u8>>>,
    pub(super) recording: Recording,
}

/// Kernel state of one machine.
#[derive(Debug, Default)]
struct Kernel {
    /// How many processes have started on the machine.
    starts: u32,
    running: bool,
    /// How often the machine has changed its address.
    moves: u32,
    /// How many sockets the current process has opened.
    streams: u64,
    datagrams: VecDeque<Bytes>,
    waits_for_datagrams: Option<Waker>,
    /// The connections that the process has yet to accept, by port.
    listeners: BTreeMap<u16, AcceptQueue>,
}

#[derive(Debug, Default)]
struct AcceptQueue {
    arrivals: VecDeque<SessionId>,
    waiter: Option<Waker>,
}

/// One end of a stream.
#[derive(Debug)]
struct Socket {
    peer: usize,
    /// The port that was dialled.
    port: u16,
    open: bool,
    /// The bytes that the process has yet to read.
    arrived: BytesMut,
    /// Bytes in the send buffer.
    queued: usize,
    ended: Option<Closed>,
    reader: Option<Waker>,
    writer: Option<Waker>,
}

impl Socket {
    fn new(peer: usize, port: u16) -> Self {
        Self { peer, port, open: false, arrived: BytesMut::new(), queued: 0, ended: None, reader: None, writer: None }
    }

    fn wake(&mut self) {
        wake(&mut self.reader);
        wake(&mut self.writer);
    }
}

impl Network {
    pub(super) fn new(scenario: &Scenario) -> Self {
        Self {
            links: Links::new(scenario.seed, &scenario.network, &scenario.nodes),
            streams: Streams::default(),
            due: BTreeMap::new(),
            planned: 0,
            now: Instant::ZERO,
            kernels: scenario.nodes.iter().map(|_| Kernel::default()).collect(),
            sockets: BTreeMap::new(),
            short: Draw::new(scenario.seed, "short reads and writes"),
            trace: blake3::Hasher::new(),
            leak: None,
            received: BTreeMap::new(),
            recording: Recording::default(),
        }
    }

    /// A hash of all traffic and its timing.
    pub(super) fn trace(&self) -> String {
        self.trace.finalize().to_hex().to_string()
    }

    pub(super) fn leak(&self) -> Option<(usize, &'static str)> {
        self.leak
    }

    /// The bytes that a leaf has received since the last call. They overlap the previous result, so that no secret is
    /// split.
    pub(super) fn take_received(&mut self, node: usize) -> Vec<u8> {
        let mut all = Vec::new();
        for stream in self.received.entry(node).or_default().values_mut() {
            all.extend_from_slice(stream);
            stream.drain(..stream.len().saturating_sub(OVERLAP_BYTES));
        }
        all
    }

    pub(super) fn counts(&self) -> crate::models::network::TrafficCounts {
        self.links.counts
    }

    /// The machine's current address. The second byte counts its moves, and the last two are its number.
    pub(super) fn address(&self, node: usize) -> SocketAddr {
        let [moves, high, low] =
            [self.kernels[node].moves as usize, node / 256, node].map(|part| u8::try_from(part % 256).unwrap_or(0));
        SocketAddr::new(IpAddr::V4(Ipv4Addr::new(10, moves, high, low)), CLUSTER_PORT)
    }

    /// The machine that has this address now. An address from before a move leads nowhere.
    fn node_at(&self, address: SocketAddr) -> Option<usize> {
        let IpAddr::V4(ip) = address.ip() else { return None };
        let [_, _, high, low] = ip.octets().map(usize::from);
        let node = high * 256 + low;
        let is_current = node < self.kernels.len() && self.address(node).ip() == address.ip();
        is_current.then_some(node)
    }

    /// Gives a server a new address.
    pub(super) fn change_address(&mut self, node: usize) {
        self.kernels[node].moves += 1;
    }

    pub(super) fn process_started(&mut self, node: usize) -> Process {
        let kernel = &mut self.kernels[node];
        *kernel = Kernel { starts: kernel.starts + 1, running: true, moves: kernel.moves, ..Kernel::default() };
        let process = Process { node, start: kernel.starts };

        self.recording.observe(self.local_now(), Observed::Starts { node });
        self.links.process_started(process);
        self.links_changed();
        process
    }

    pub(super) fn process_died(&mut self, node: usize, how: watch::End) {
        let now = self.local_now();
        let kernel = &mut self.kernels[node];
        self.links.process_died(node, how != watch::End::Power);

        if std::mem::take(&mut kernel.running) {
            self.recording.observe(now, Observed::Ends { node, how });
            let process = Process { node, start: kernel.starts };
            let mut plan = Plan::new();
            self.streams.process_died(&mut self.links, process, self.now, &mut plan);
            self.schedule(plan);
            self.sockets.retain(|(owner, _), _| *owner != process);
        }
    }

    /// Begins or ends a fault of the links.
    pub(super) fn set_fault(&mut self, kind: &FaultKind, on: bool) {
        self.links.set(kind, on);
        self.links_changed();
    }

    pub(super) fn heal(&mut self, core: &[usize]) {
        self.links.heal(core);
        self.links_changed();
    }

    pub(super) fn reset(&mut self, node: usize) {
        let mut plan = Plan::new();
        self.streams.reset_all(node, self.now, &mut plan);
        self.schedule(plan);
    }

    /// Makes a server's streams half-open.
    pub(super) fn make_half_open(&mut self, node: usize) {
        let mut plan = Plan::new();
        self.streams.forget_all(node, self.now, &mut plan);
        self.schedule(plan);
    }

    fn links_changed(&mut self) {
        let mut plan = Plan::new();
        self.streams.on_links_changed(&self.links, self.now, &mut plan);
        self.schedule(plan);
    }

    fn schedule(&mut self, plan: Plan) {
        for (at, delivery) in plan {
            self.planned += 1;
            self.due.insert((at, self.planned), delivery);
        }
    }

    /// Carries out all deliveries that are due by this time.
    pub(super) fn advance(&mut self, until: Duration) {
        let until = Instant::ZERO + until;
        while let Some(next) = self.due.first_entry()
            && next.key().0 <= until
        {
            let ((at, _), delivery) = next.remove_entry();
            self.now = self.now.max(at);
            self.deliver(delivery);
        }
        self.now = until;
    }

    fn deliver(&mut self, delivery: Delivery) {
        let now = self.now;
        let mut plan = Plan::new();
        match delivery {
            Delivery::Datagram { to, bytes } => {
                let kernel = &mut self.kernels[to];
                if kernel.running && kernel.datagrams.len() < DATAGRAMS_MAX {
                    kernel.datagrams.push_back(bytes);
                    wake(&mut kernel.waits_for_datagrams);
                }
            }
            Delivery::Session { to, session, event } => {
                if let SessionEvent::Closed(why) = event {
                    self.on_closed((to, session), why);
                }
            }
            Delivery::Connect(attempt) => self.on_connect(&attempt, &mut plan),
            Delivery::Opened { stream, side } => {
                if let Some(end) = self.streams.on_opened(stream, side) {
                    self.on_opened(end, side);
                }
            }
            Delivery::Arrive { stream, side, frame } => self.on_arrive(stream, side, frame, &mut plan),
            Delivery::Departed { stream, side, bytes } => {
                if let Some((process, session, queued)) = self.streams.on_departed(stream, side, bytes)
                    && let Some(socket) = self.sockets.get_mut(&(process, session))
                {
                    socket.queued = queued;
                    wake(&mut socket.writer);
                }
            }
            Delivery::Break { stream, side, why } => {
                if let Some(end) = self.streams.on_break(stream, side) {
                    self.recording.observe(now, Observed::StreamEnds { end: (stream, side) });
                    self.on_closed(end, why);
                }
            }
            Delivery::Retry { stream, since } => {
                self.streams.on_retry(&mut self.links, (stream, since), now, &mut plan);
            }
            Delivery::GiveUp { stream, since } => self.streams.on_give_up(stream, since, now, &mut plan),
        }
        self.schedule(plan);
    }

    /// A connection attempt reaches its machine. It opens a stream if the dialler still waits and a process accepts.
    fn on_connect(&mut self, attempt: &Attempt, plan: &mut Plan) {
        let dialler = (attempt.from, attempt.session);
        let Some(&Socket { port, .. }) = self.sockets.get(&dialler) else { return };
        let Some(process) = Streams::on_connect(&mut self.links, attempt, self.now, plan) else { return };

        let acceptor = (process, self.next_stream(process.node));
        self.sockets.insert(acceptor, Socket::new(attempt.from.node, port));
        self.streams.open(&mut self.links, dialler, acceptor, self.now, plan);
    }

    /// Bytes reach one side of a stream.
    fn on_arrive(&mut self, stream: u64, side: usize, frame: Bytes, plan: &mut Plan) {
        let end = (stream, side);
        let arrived = self.streams.on_arrive(&mut self.links, end, frame, self.now, plan);
        let Some((process, session, bytes)) = arrived else { return };

        self.recording.observe(self.now, Observed::FrameArrives { end });
        if let Some(socket) = self.sockets.get_mut(&(process, session)) {
            socket.arrived.extend_from_slice(&bytes);
            wake(&mut socket.reader);
        }
    }

    fn next_stream(&mut self, node: usize) -> SessionId {
        self.kernels[node].streams += 1;
        SessionId(self.kernels[node].streams)
    }

    fn on_opened(&mut self, end: SocketId, side: usize) {
        let Some(socket) = self.sockets.get_mut(&end) else { return };
        socket.open = true;
        socket.wake();

        if side == ACCEPTING_SIDE {
            let (process, session) = end;
            let queue = self.kernels[process.node].listeners.entry(socket.port).or_default();
            queue.arrivals.push_back(session);
            wake(&mut queue.waiter);
        }
    }

    fn on_closed(&mut self, end: SocketId, why: Closed) {
        if let Some(socket) = self.sockets.get_mut(&end) {
            socket.ended = Some(why);
            socket.wake();
        }
    }

    /// The caller's clock, less than one tick ahead of the deliveries.
    fn local_now(&self) -> Instant {
        current::time().unwrap_or(self.now)
    }

    /// Adds sent bytes to the trace, and searches them for canaries.
    fn tap(&mut self, from: usize, bytes: &[u8]) {
        self.trace.update(&self.local_now().as_micros().to_le_bytes());
        self.trace.update(&(from as u64).to_le_bytes());
        self.trace.update(bytes);
        if self.leak.is_none() {
            self.leak = leak_in(bytes).map(|plaintext| (from, plaintext));
        }
    }

    pub(super) fn send_datagram(&mut self, from: Process, bytes: &[u8], to: SocketAddr) {
        if !self.is_running(from) {
            return;
        }
        self.tap(from.node, bytes);

        let Some(to) = self.node_at(to) else { return };
        let mut plan = Plan::new();
        let now = self.local_now();
        self.links.send_datagram((from.node, to), &Bytes::copy_from_slice(bytes), now, &mut plan);

        // The fate applies only if no copy arrives.
        let fate = if self.links.is_blocked(from.node, to) { Fate::Blocked } else { Fate::Lost };
        let from = from.node;
        let bytes = bytes.len();
        self.recording.send(Message { sent: now, from, to, kind: Kind::Opaque, bytes, fate }, &arrivals(&plan));
        self.schedule(plan);
    }

    pub(super) fn poll_datagram(
        &mut self,
        process: Process,
        into: &mut [u8],
        context: &mut Context<'_>,
    ) -> Poll<usize> {
        let kernel = &mut self.kernels[process.node];
        match kernel.datagrams.pop_front() {
            Some(bytes) => {
                let len = bytes.len().min(into.len());
                into[..len].copy_from_slice(&bytes[..len]);
                Poll::Ready(len)
            }
            None => {
                kernel.waits_for_datagrams = Some(context.waker().clone());
                Poll::Pending
            }
        }
    }

    pub(super) fn poll_accept(
        &mut self,
        process: Process,
        port: u16,
        context: &mut Context<'_>,
    ) -> Poll<(SocketId, SocketAddr)> {
        let queue = self.kernels[process.node].listeners.entry(port).or_default();
        let Some(session) = queue.arrivals.pop_front() else {
            queue.waiter = Some(context.waker().clone());
            return Poll::Pending;
        };

        let end = (process, session);
        let peer = self.sockets.get(&end).map_or(process.node, |socket| socket.peer);
        Poll::Ready((end, self.address(peer)))
    }

    /// Begins to connect, and returns the new socket.
    pub(super) fn connect(&mut self, process: Process, to: SocketAddr) -> SocketId {
        let end = (process, self.next_stream(process.node));
        let port = to.port();
        let to = self.node_at(to);
        self.sockets.insert(end, Socket::new(to.unwrap_or(process.node), port));
        let mut plan = Plan::new();
        let now = self.local_now();
        self.streams.connect(&mut self.links, end, to, now, &mut plan);
        self.schedule(plan);
        end
    }

    pub(super) fn poll_connected(&mut self, end: SocketId, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        let Some(socket) = self.sockets.get_mut(&end) else { return Poll::Ready(Err(not_connected())) };
        match socket.ended {
            Some(why) => Poll::Ready(Err(error(why))),
            None if socket.open => Poll::Ready(Ok(())),
            None => {
                socket.writer = Some(context.waker().clone());
                Poll::Pending
            }
        }
    }

    /// Returns empty bytes at EOF.
    pub(super) fn poll_read(
        &mut self,
        end: SocketId,
        most: usize,
        context: &mut Context<'_>,
    ) -> Poll<io::Result<Bytes>> {
        let Some(socket) = self.sockets.get_mut(&end) else { return Poll::Ready(Err(not_connected())) };
        if !socket.arrived.is_empty() {
            let len = shortened(socket.arrived.len().min(most), &mut self.short);
            return Poll::Ready(Ok(socket.arrived.split_to(len).freeze()));
        }

        match socket.ended {
            Some(Closed::Eof) => Poll::Ready(Ok(Bytes::new())),
            Some(why) => Poll::Ready(Err(error(why))),
            None => {
                socket.reader = Some(context.waker().clone());
                Poll::Pending
            }
        }
    }

    pub(super) fn poll_write(
        &mut self,
        end: SocketId,
        bytes: &[u8],
        context: &mut Context<'_>,
    ) -> Poll<io::Result<usize>> {
        let Some(socket) = self.sockets.get_mut(&end) else { return Poll::Ready(Err(not_connected())) };
        if socket.ended.is_some() {
            return Poll::Ready(Err(io::ErrorKind::BrokenPipe.into()));
        }
        let room = SEND_BUFFER_BYTES.saturating_sub(socket.queued);
        if room == 0 {
            socket.writer = Some(context.waker().clone());
            return Poll::Pending;
        }

        let len = shortened(bytes.len().min(room), &mut self.short);
        socket.queued += len;
        let to = socket.peer;
        let port = socket.port;
        self.transmit(end, to, port, Bytes::copy_from_slice(&bytes[..len]));
        Poll::Ready(Ok(len))
    }

    /// Records the bytes that a socket has accepted, and sends them to the machine `to`.
    fn transmit(&mut self, end: SocketId, to: usize, port: u16, bytes: Bytes) {
        let (process, session) = end;
        let from = process.node;
        if port == HTTP_PORT {
            // WebSocket keys and masks do not come from the seed, so only the length enters the trace.
            self.tap(from, &(bytes.len() as u64).to_le_bytes());
            self.received.entry(to).or_default().entry(end).or_default().extend_from_slice(&bytes);
        } else {
            self.tap(from, &bytes);
        }

        let now = self.local_now();
        if let Some(far) = self.streams.far_end(process, session) {
            let message = Message { sent: now, from, to, kind: Kind::Stream, bytes: bytes.len(), fate: Fate::InFlight };
            self.recording.send_on(far, message);
        }

        let mut plan = Plan::new();
        self.streams.send(&mut self.links, end, bytes, now, &mut plan);
        self.schedule(plan);
    }

    pub(super) fn close(&mut self, end: SocketId) {
        if self.sockets.remove(&end).is_some() {
            let mut plan = Plan::new();
            let now = self.local_now();
            self.streams.close(&mut self.links, end, now, &mut plan);
            self.schedule(plan);
        }
    }

    fn is_running(&self, process: Process) -> bool {
        let kernel = &self.kernels[process.node];
        kernel.running && kernel.starts == process.start
    }
}

/// The number of bytes that a read or a write takes of the `len` that it could.
fn shortened(len: usize, draw: &mut Draw) -> usize {
    if len > 1 && draw.chance(SHORT_PER_MILLE) { 1 + draw.index(len - 1) } else { len }
}

fn wake(waiter: &mut Option<Waker>) {
    if let Some(waker) = waiter.take() {
        waker.wake();
    }
}

fn not_connected() -> io::Error {
    io::ErrorKind::NotConnected.into()
}

fn error(why: Closed) -> io::Error {
    match why {
        Closed::Refused => io::ErrorKind::ConnectionRefused,
        Closed::Timeout => io::ErrorKind::TimedOut,
        Closed::Eof => io::ErrorKind::UnexpectedEof,
        Closed::Reset | Closed::Local => io::ErrorKind::ConnectionReset,
    }
    .into()
}
