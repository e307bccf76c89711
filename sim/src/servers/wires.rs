//! Sockets on top of level 1's links and streams.
//!
//! turmoil's network drops links rather than packets, has no asymmetry and never resumes a stream. Reusing level 1's
//! also makes faults identical at both levels. Deliveries happen between turmoil's ticks.

use std::collections::{BTreeMap, VecDeque};
use std::io;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use knot_engine::membership::Closed;
use knot_engine::{Instant, SessionEvent, SessionId};

use crate::blackbox::{CLUSTER_PORT, HTTP_PORT};
use crate::checker::content::leak_in;
use crate::draw::Draw;
use crate::models::network::{Delivery, Links, Plan, Process, Streams, arrivals};
use crate::observation::watch::{self, Kind, Observed, Observer};
use crate::primitives::shared::Shared;
use crate::results::recording::{Fate, Message, Recording};
use crate::scenario::{FaultKind, Scenario};

/// Receive queue length.
const DATAGRAMS_MAX: usize = 1_024;
const SEND_BUFFER_BYTES: usize = 256 << 10;
/// Rate of short reads and writes.
const SHORT_PER_MILLE: u64 = 50;
/// Longer than any canary.
const OVERLAP_BYTES: usize = 128;

pub(super) type End = (Process, SessionId);

pub(super) type Wires = Shared<Network>;

#[derive(Debug)]
pub(super) struct Network {
    links: Links,
    streams: Streams,
    due: BTreeMap<(Instant, u64), Delivery>,
    planned: u64,
    now: Instant,
    hosts: Vec<Host>,
    sockets: BTreeMap<End, Socket>,
    short: Draw,
    trace: blake3::Hasher,
    /// The sender and text of the first plaintext leak.
    leak: Option<(usize, &'static str)>,
    /// The traffic of leaves, by recipient and stream.
    received: BTreeMap<usize, BTreeMap<End, Vec<u8>>>,
    pub(super) recording: Recording,
}

/// Kernel state of one machine.
#[derive(Debug, Default)]
struct Host {
    starts: u32,
    running: bool,
    moves: u32,
    streams: u64,
    datagrams: VecDeque<Bytes>,
    waits_for_datagrams: Option<Waker>,
    /// By port.
    listeners: BTreeMap<u16, AcceptQueue>,
}

#[derive(Debug, Default)]
struct AcceptQueue {
    arrivals: VecDeque<SessionId>,
    waiter: Option<Waker>,
}

#[derive(Debug)]
struct Socket {
    peer: usize,
    /// The port that was dialled.
    port: u16,
    open: bool,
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
        self.reader.take().into_iter().chain(self.writer.take()).for_each(Waker::wake);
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
            hosts: scenario.nodes.iter().map(|_| Host::default()).collect(),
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

    /// Overlaps the previous result, so that no canary is split.
    pub(super) fn take_received(&mut self, node: usize) -> Vec<u8> {
        let mut all = Vec::new();
        for stream in self.received.entry(node).or_default().values_mut() {
            all.extend_from_slice(stream);
            stream.drain(..stream.len().saturating_sub(OVERLAP_BYTES));
        }
        all
    }

    pub(super) fn counts(&self) -> crate::models::network::Counts {
        self.links.counts
    }

    pub(super) fn address(&self, node: usize) -> SocketAddr {
        let [moves, high, low] =
            [self.hosts[node].moves as usize, node / 256, node].map(|part| u8::try_from(part % 256).unwrap_or(0));
        SocketAddr::new(IpAddr::V4(Ipv4Addr::new(10, moves, high, low)), CLUSTER_PORT)
    }

    fn at(&self, address: SocketAddr) -> Option<usize> {
        let IpAddr::V4(ip) = address.ip() else { return None };
        let [_, _, high, low] = ip.octets().map(usize::from);
        Some(high * 256 + low).filter(|node| *node < self.hosts.len() && self.address(*node).ip() == address.ip())
    }

    /// Gives a server a new address.
    pub(super) fn moves(&mut self, node: usize) {
        self.hosts[node].moves += 1;
    }

    pub(super) fn process_started(&mut self, node: usize) -> Process {
        let host = &mut self.hosts[node];
        *host = Host { starts: host.starts + 1, running: true, moves: host.moves, ..Host::default() };
        let process = Process { node, start: host.starts };
        self.recording.observe(self.local_now(), Observed::Starts { node });
        self.links.process_started(process);
        self.links_changed();
        process
    }

    pub(super) fn process_died(&mut self, node: usize, how: watch::End) {
        let now = self.local_now();
        let host = &mut self.hosts[node];
        self.links.process_died(node, how != watch::End::Power);
        if std::mem::take(&mut host.running) {
            self.recording.observe(now, Observed::Ends { node, how });
            let process = Process { node, start: host.starts };
            let mut plan = Plan::new();
            self.streams.process_died(&mut self.links, process, self.now, &mut plan);
            self.plan(plan);
            self.sockets.retain(|(owner, _), _| *owner != process);
        }
    }

    pub(super) fn set(&mut self, kind: &FaultKind, on: bool) {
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
        self.plan(plan);
    }

    /// Makes a server's streams half-open.
    pub(super) fn forget(&mut self, node: usize) {
        let mut plan = Plan::new();
        self.streams.forget_all(node, self.now, &mut plan);
        self.plan(plan);
    }

    fn links_changed(&mut self) {
        let mut plan = Plan::new();
        self.streams.on_links_changed(&self.links, self.now, &mut plan);
        self.plan(plan);
    }

    fn plan(&mut self, plan: Plan) {
        for (at, delivery) in plan {
            self.planned += 1;
            self.due.insert((at, self.planned), delivery);
        }
    }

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
                let host = &mut self.hosts[to];
                if host.running && host.datagrams.len() < DATAGRAMS_MAX {
                    host.datagrams.push_back(bytes);
                    host.waits_for_datagrams.take().into_iter().for_each(Waker::wake);
                }
            }
            Delivery::Session { to, session, event } => {
                if let SessionEvent::Closed(why) = event {
                    self.end((to, session), why);
                }
            }
            Delivery::Connect(attempt) => {
                if let Some(&Socket { port, .. }) = self.sockets.get(&(attempt.from, attempt.session))
                    && let Some(taker) = Streams::on_connect(&mut self.links, &attempt, now, &mut plan)
                {
                    let end = (taker, self.next_stream(taker.node));
                    self.sockets.insert(end, Socket::new(attempt.from.node, port));
                    self.streams.open(&mut self.links, (attempt.from, attempt.session), end, now, &mut plan);
                }
            }
            Delivery::Opened { stream, side } => {
                if let Some(end) = self.streams.on_opened(stream, side) {
                    self.opened(end, side);
                }
            }
            Delivery::Arrive { stream, side, frame } => {
                let end = (stream, side);
                if let Some((process, session, bytes)) =
                    self.streams.on_arrive(&mut self.links, end, frame, now, &mut plan)
                {
                    self.recording.observe(now, Observed::FrameArrives { end });
                    if let Some(socket) = self.sockets.get_mut(&(process, session)) {
                        socket.arrived.extend_from_slice(&bytes);
                        socket.reader.take().into_iter().for_each(Waker::wake);
                    }
                }
            }
            Delivery::Departed { stream, side, bytes } => {
                if let Some((process, session, queued)) = self.streams.on_departed(stream, side, bytes)
                    && let Some(socket) = self.sockets.get_mut(&(process, session))
                {
                    socket.queued = queued;
                    socket.writer.take().into_iter().for_each(Waker::wake);
                }
            }
            Delivery::Break { stream, side, why } => {
                if let Some(end) = self.streams.on_break(stream, side) {
                    self.recording.observe(now, Observed::StreamEnds { end: (stream, side) });
                    self.end(end, why);
                }
            }
            Delivery::Retry { stream, since } => {
                self.streams.on_retry(&mut self.links, (stream, since), now, &mut plan);
            }
            Delivery::GiveUp { stream, since } => self.streams.on_give_up(stream, since, now, &mut plan),
        }
        self.plan(plan);
    }

    fn next_stream(&mut self, node: usize) -> SessionId {
        self.hosts[node].streams += 1;
        SessionId(self.hosts[node].streams)
    }

    fn opened(&mut self, end: End, side: usize) {
        let Some(socket) = self.sockets.get_mut(&end) else { return };
        socket.open = true;
        socket.wake();
        if side == 1 {
            let queue = self.hosts[end.0.node].listeners.entry(socket.port).or_default();
            queue.arrivals.push_back(end.1);
            queue.waiter.take().into_iter().for_each(Waker::wake);
        }
    }

    fn end(&mut self, end: End, why: Closed) {
        if let Some(socket) = self.sockets.get_mut(&end) {
            socket.ended = Some(why);
            socket.wake();
        }
    }

    /// The caller's clock, less than one tick ahead of the deliveries.
    fn local_now(&self) -> Instant {
        turmoil::sim_elapsed().map_or(self.now, |elapsed| Instant::ZERO + elapsed)
    }

    fn tap(&mut self, from: usize, bytes: &[u8]) {
        self.trace.update(&self.local_now().as_micros().to_le_bytes());
        self.trace.update(&(from as u64).to_le_bytes());
        self.trace.update(bytes);
        if self.leak.is_none() {
            self.leak = leak_in(bytes).map(|canary| (from, canary));
        }
    }

    pub(super) fn send_datagram(&mut self, from: Process, bytes: &[u8], to: SocketAddr) {
        if !self.runs(from) {
            return;
        }
        self.tap(from.node, bytes);
        let Some(to) = self.at(to) else { return };
        let mut plan = Plan::new();
        let now = self.local_now();
        self.links.send_datagram((from.node, to), &Bytes::copy_from_slice(bytes), now, &mut plan);
        let fate = if self.links.is_blocked(from.node, to) { Fate::Blocked } else { Fate::Lost };
        let (from, bytes) = (from.node, bytes.len());
        self.recording.send(Message { sent: now, from, to, kind: Kind::Opaque, bytes, fate }, &arrivals(&plan));
        self.plan(plan);
    }

    pub(super) fn poll_datagram(
        &mut self,
        process: Process,
        into: &mut [u8],
        context: &mut Context<'_>,
    ) -> Poll<usize> {
        let host = &mut self.hosts[process.node];
        match host.datagrams.pop_front() {
            Some(bytes) => {
                let len = bytes.len().min(into.len());
                into[..len].copy_from_slice(&bytes[..len]);
                Poll::Ready(len)
            }
            None => {
                host.waits_for_datagrams = Some(context.waker().clone());
                Poll::Pending
            }
        }
    }

    pub(super) fn poll_accept(
        &mut self,
        process: Process,
        port: u16,
        context: &mut Context<'_>,
    ) -> Poll<(End, SocketAddr)> {
        let queue = self.hosts[process.node].listeners.entry(port).or_default();
        let Some(session) = queue.arrivals.pop_front() else {
            queue.waiter = Some(context.waker().clone());
            return Poll::Pending;
        };
        let end = (process, session);
        let peer = self.sockets.get(&end).map_or(process.node, |socket| socket.peer);
        Poll::Ready((end, self.address(peer)))
    }

    pub(super) fn connect(&mut self, process: Process, to: SocketAddr) -> End {
        let end = (process, self.next_stream(process.node));
        let (port, to) = (to.port(), self.at(to));
        self.sockets.insert(end, Socket::new(to.unwrap_or(process.node), port));
        let mut plan = Plan::new();
        let now = self.local_now();
        self.streams.connect(&mut self.links, end, to, now, &mut plan);
        self.plan(plan);
        end
    }

    pub(super) fn poll_connected(&mut self, end: End, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        let Some(socket) = self.sockets.get_mut(&end) else { return Poll::Ready(Err(gone())) };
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
    pub(super) fn poll_read(&mut self, end: End, most: usize, context: &mut Context<'_>) -> Poll<io::Result<Bytes>> {
        let Some(socket) = self.sockets.get_mut(&end) else { return Poll::Ready(Err(gone())) };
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

    pub(super) fn poll_write(&mut self, end: End, bytes: &[u8], context: &mut Context<'_>) -> Poll<io::Result<usize>> {
        let Some(socket) = self.sockets.get_mut(&end) else { return Poll::Ready(Err(gone())) };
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
        let (to, port) = (socket.peer, socket.port);
        let taken = Bytes::copy_from_slice(&bytes[..len]);
        if port == HTTP_PORT {
            // WebSocket keys and masks do not come from the seed.
            self.tap(end.0.node, &(len as u64).to_le_bytes());
            self.received.entry(to).or_default().entry(end).or_default().extend_from_slice(&taken);
        } else {
            self.tap(end.0.node, &taken);
        }
        let mut plan = Plan::new();
        let now = self.local_now();
        if let Some(far) = self.streams.far_end(end.0, end.1) {
            let (from, kind, fate) = (end.0.node, Kind::Stream, Fate::UnderWay);
            self.recording.send_on(far, Message { sent: now, from, to, kind, bytes: len, fate });
        }
        self.streams.send(&mut self.links, end, taken, now, &mut plan);
        self.plan(plan);
        Poll::Ready(Ok(len))
    }

    pub(super) fn close(&mut self, end: End) {
        if self.sockets.remove(&end).is_some() {
            let mut plan = Plan::new();
            let now = self.local_now();
            self.streams.close(&mut self.links, end, now, &mut plan);
            self.plan(plan);
        }
    }

    fn runs(&self, process: Process) -> bool {
        let host = &self.hosts[process.node];
        host.running && host.starts == process.start
    }
}

fn shortened(len: usize, draw: &mut Draw) -> usize {
    if len > 1 && draw.chance(SHORT_PER_MILLE) { 1 + draw.index(len - 1) } else { len }
}

fn gone() -> io::Error {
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
