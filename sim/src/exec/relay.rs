//! Carries the datagrams and streams between servers over the simulator's links.
//!
//! A stream is two TCP connections on loopback, so the relay plays the part of TCP: it delays bytes in order, holds them
//! while the link is blocked, and gives up after [`STREAM_TIMEOUT`]. `sockets` describes how a stream begins.

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use knot_engine::Instant;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::tcp::{ReadHalf, WriteHalf};
use tokio::net::{TcpListener, TcpStream, UdpSocket};
use tokio::sync::{broadcast, mpsc};
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};

use super::site::{LoopbackSite, loopback};
use crate::harness::site::Site as _;
use crate::machine::unready::{IoContext, Unready};
use crate::models::network::{CONNECT_TIMEOUT, Delivery, Links, Plan, STREAM_TIMEOUT};
use crate::primitives::shared::Shared;
use crate::scenario::{FaultKind, Scenario};

const CHUNK_BYTES: usize = 64 << 10;
/// With [`CHUNK_BYTES`], this limits the bytes in flight in one direction of a stream to 16 MiB.
const CHUNKS_MAX: usize = 256;
/// Further datagrams are dropped.
const DATAGRAMS_IN_FLIGHT_MAX: usize = 1 << 16;
/// Further streams are refused.
const STREAMS_MAX: usize = 4_096;
const BREAKS_MAX: usize = 256;
/// How often waiting bytes look whether their fault has ended.
const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// Forwards until it is dropped.
#[derive(Debug)]
pub(super) struct Relay {
    pub(super) streams: SocketAddr,
    pub(super) datagrams: SocketAddr,
    routes: Routes,
    _tasks: JoinSet<()>,
}

/// What all tasks of the relay share.
#[derive(Clone, Debug)]
struct Routes {
    links: Shared<Links>,
    site: Arc<LoopbackSite>,
    addresses: Arc<[SocketAddr]>,
    /// For each server, when the latest fault that has delayed its bytes ended.
    relieved: Shared<Vec<Instant>>,
    /// Announces the faults that hit the streams which exist at that moment.
    breaks: broadcast::Sender<FaultKind>,
}

/// A sender and a receiver.
type Link = (usize, usize);

/// The times of some bytes on a link, under the faults that were active when they were sent.
#[derive(Clone, Copy)]
struct Flight {
    sent: Instant,
    arrives: Instant,
}

impl Relay {
    pub(super) async fn start(scenario: &Scenario, site: &Arc<LoopbackSite>) -> Result<Self, Unready> {
        let listener = TcpListener::bind(loopback(0)).await.at("the relay")?;
        let socket = UdpSocket::bind(loopback(0)).await.at("the relay")?;
        let streams = listener.local_addr().at("the relay")?;
        let datagrams = socket.local_addr().at("the relay")?;

        let routes = Routes {
            links: Shared::new(Links::new(scenario.seed, &scenario.network, &scenario.nodes)),
            site: site.clone(),
            addresses: site.cluster_addresses().into(),
            relieved: Shared::new(vec![Instant::ZERO; scenario.nodes.len()]),
            breaks: broadcast::Sender::new(BREAKS_MAX),
        };
        let mut tasks = JoinSet::new();
        tasks.spawn(routes.clone().forward_datagrams(Arc::new(socket)));
        tasks.spawn(routes.clone().accept_streams(listener));
        Ok(Self { streams, datagrams, routes, _tasks: tasks })
    }

    /// Begins or ends a fault of the network.
    pub(super) fn set_fault(&self, kind: &FaultKind, on: bool) {
        self.routes.links.lock().set(kind, on);
        if on && matches!(kind, FaultKind::Reset { .. } | FaultKind::HalfOpen { .. }) {
            // There may be no stream.
            let _ = self.routes.breaks.send(kind.clone());
        }

        let delays = matches!(
            kind,
            FaultKind::Lag { .. } | FaultKind::Gray { .. } | FaultKind::Throttle { .. } | FaultKind::Loss(_)
        );
        if delays && !on {
            self.routes.relieve(&kind.nodes());
        }
    }
}

impl Routes {
    fn link(&self, [from, to]: [u8; 2]) -> Option<Link> {
        (usize::from(from.max(to)) < self.addresses.len()).then_some((from.into(), to.into()))
    }

    /// Lets the waiting bytes of these servers pass, or those of all if `nodes` is empty. Otherwise a slow link would
    /// outlast its fault by as long as its queue takes.
    fn relieve(&self, nodes: &[usize]) {
        for node in (0..self.addresses.len()).filter(|node| nodes.is_empty() || nodes.contains(node)) {
            self.relieved.lock()[node] = self.site.now();
            self.links.lock().clear_queues(node);
        }
    }

    async fn forward_datagrams(self, socket: Arc<UdpSocket>) {
        let mut buffer = vec![0; CHUNK_BYTES];
        let mut in_flight = JoinSet::new();
        loop {
            let Ok(length) = socket.recv(&mut buffer).await else { continue };
            let Some((header, payload)) = buffer[..length].split_first_chunk() else { continue };
            let Some(link) = self.link(*header) else { continue };
            while in_flight.try_join_next().is_some() {}

            let mut plan = Plan::new();
            self.links.lock().send_datagram(link, &Bytes::copy_from_slice(payload), self.site.now(), &mut plan);
            for (at, delivery) in plan {
                if let Delivery::Datagram { to, bytes } = delivery
                    && in_flight.len() < DATAGRAMS_IN_FLIGHT_MAX
                {
                    in_flight.spawn(deliver(self.site.clone(), socket.clone(), at, self.addresses[to], bytes));
                }
            }
        }
    }

    async fn accept_streams(self, listener: TcpListener) {
        let mut streams = JoinSet::new();
        loop {
            let accepted = listener.accept().await;
            while streams.try_join_next().is_some() {}
            match accepted {
                Ok((dialer, _)) if streams.len() < STREAMS_MAX => drop(streams.spawn(self.clone().carry(dialer))),
                Ok(_) => {}
                // The process may have run out of files.
                Err(_) => sleep(POLL_INTERVAL).await,
            }
        }
    }

    /// Carries one stream until it ends. Returning closes both of its connections.
    async fn carry(self, mut dialer: TcpStream) -> io::Result<()> {
        let mut header = [0; 2];
        timeout(CONNECT_TIMEOUT, dialer.read_exact(&mut header)).await??;
        let link @ (from, to) = self.link(header).ok_or(io::ErrorKind::InvalidData)?;

        // A connection needs a round trip, and so does its refusal. The dialer sends nothing until it gives up.
        let mut target = tokio::select! {
            target = self.connect(link) => target?,
            _ = dialer.read_u8() => return Ok(()),
        };
        dialer.set_nodelay(true)?;
        target.set_nodelay(true)?;
        dialer.write_u8(0).await?;

        let is_half_open = {
            let (from_dialer, to_dialer) = dialer.split();
            let (from_target, to_target) = target.split();
            let both_ways = async {
                tokio::try_join!(self.pipe(link, from_dialer, to_target), self.pipe((to, from), from_target, to_dialer))
            };
            tokio::select! {
                _ = both_ways => false,
                kind = self.next_break(link) => matches!(kind, FaultKind::HalfOpen { .. }),
            }
        };

        if is_half_open {
            // The kernel on loopback acknowledges everything, so the relay applies its timeout.
            sleep(STREAM_TIMEOUT).await;
        }
        Ok(())
    }

    async fn connect(&self, link @ (from, to): Link) -> io::Result<TcpStream> {
        let cross = async |link| self.arrive(link, self.send(link, 0)).await;
        cross(link).await?;
        let target = TcpStream::connect(self.addresses[to]).await;
        cross((to, from)).await?;
        target
    }

    /// Copies one direction. The end of the stream crosses the link like its bytes, as an empty chunk.
    async fn pipe(&self, link: Link, mut from: ReadHalf<'_>, mut to: WriteHalf<'_>) -> io::Result<()> {
        let (sender, mut in_flight) = mpsc::channel(CHUNKS_MAX);
        let read = async {
            let mut buffer = vec![0; CHUNK_BYTES];
            loop {
                let length = from.read(&mut buffer).await.unwrap_or_default();
                let chunk = (self.send(link, length), buffer[..length].to_vec());
                if sender.send(chunk).await.is_err() || length == 0 {
                    return Ok(());
                }
            }
        };
        let write = async {
            while let Some((flight, bytes)) = in_flight.recv().await {
                self.arrive(link, flight).await?;
                if bytes.is_empty() {
                    break;
                }
                to.write_all(&bytes).await?;
            }
            to.shutdown().await
        };
        tokio::try_join!(read, write).map(drop)
    }

    fn send(&self, link: Link, bytes: usize) -> Flight {
        let sent = self.site.now();
        Flight { sent, arrives: self.links.lock().carry_bytes(link, bytes, sent) }
    }

    /// When the bytes arrive, as far as is known now.
    fn due(&self, (from, to): Link, flight: Flight) -> Instant {
        let relieved = [from, to].map(|node| self.relieved.lock()[node]).into_iter().max().unwrap_or(Instant::ZERO);
        if relieved <= flight.sent {
            return flight.arrives;
        }
        flight.arrives.min(relieved + self.links.lock().base_latency(from, to))
    }

    /// Waits until the bytes are due, and then for as long as the link stalls.
    async fn arrive(&self, link @ (from, to): Link, flight: Flight) -> io::Result<()> {
        while self.due(link, flight) > self.site.now() {
            self.site.sleep_until(self.due(link, flight).min(self.site.now() + POLL_INTERVAL)).await;
        }

        let unstalled = async {
            while self.links.lock().stalls(from, to) {
                sleep(POLL_INTERVAL).await;
            }
        };
        Ok(timeout(STREAM_TIMEOUT, unstalled).await?)
    }

    /// Waits for a fault that breaks the streams of either end.
    async fn next_break(&self, (from, to): Link) -> FaultKind {
        let mut breaks = self.breaks.subscribe();
        loop {
            if let Ok(kind) = breaks.recv().await
                && kind.nodes().iter().any(|node| [from, to].contains(node))
            {
                return kind;
            }
        }
    }
}

async fn deliver(site: Arc<LoopbackSite>, socket: Arc<UdpSocket>, at: Instant, to: SocketAddr, bytes: Bytes) {
    site.sleep_until(at).await;
    // Any datagram may be lost.
    let _ = socket.send_to(&bytes, to).await;
}
