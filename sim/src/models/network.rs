//! The simulated network: unreliable datagrams, and streams that are reliable and ordered until they break.
//!
//! A link is one direction between two servers. A blocked link drops datagrams and stalls streams. Retransmission backs
//! off, so a stream resumes some time after its link does.
//!
//! A packet meets three sets of conditions: the *uplink* of each server, the *path* between their zones, and the faults
//! of the link itself. The network has no event loop. Its methods append future events to a [`Plan`], which the caller
//! schedules.

mod faults;
mod stream;
#[cfg(test)]
mod tests;

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;
use knot_engine::membership::Closed;
use knot_engine::{Address, Instant, SessionEvent, SessionId};

use self::faults::PacketFaults;
pub(crate) use self::stream::Streams;
use crate::draw::Draw;
use crate::scenario::{NetworkSpec, NodeSpec, Spread};

/// When a connection attempt fails.
pub const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);
/// How long stream data may stay unacknowledged. Matches the server.
pub const STREAM_TIMEOUT: Duration = Duration::from_secs(20);
/// When an idle end detects a dead peer. Matches the server.
pub(crate) const KEEPALIVE: Duration = Duration::from_secs(30);
/// The initial retransmission delay; it doubles with each consecutive loss.
pub const RETRANSMIT: Duration = Duration::from_millis(200);
/// The datagram buffer of a rate-limited link.
const LINK_QUEUE_BYTES: u64 = 64 << 10;
const LOOPBACK: Duration = Duration::from_micros(20);
/// The cap on combined loss, per thousand.
const LOSS_MAX: u64 = 950;

/// One run of a server's process.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Process {
    pub(crate) node: usize,
    /// How often the server has started, including this time.
    pub(crate) start: u32,
}

/// A scheduled network event.
#[derive(Debug)]
pub(crate) enum Delivery {
    /// A datagram reaches a server.
    Datagram { to: usize, bytes: Bytes },
    /// A process learns that its connection attempt has failed.
    Session { to: Process, session: SessionId, event: SessionEvent },
    /// A connection attempt reaches its target.
    Connect(Attempt),
    /// One side learns that its stream is open.
    Opened { stream: u64, side: usize },
    /// A frame reaches `side`.
    Arrive { stream: u64, side: usize, frame: Bytes },
    /// A frame has left the send queue of `side`.
    Departed { stream: u64, side: usize, bytes: usize },
    /// One side learns that its stream is closed.
    Break { stream: u64, side: usize, why: Closed },
    /// Retransmits on a stream that has stalled `since`.
    Retry { stream: u64, since: Instant },
    /// Times the stream out if it is still stalled.
    GiveUp { stream: u64, since: Instant },
}

/// An attempt to open a stream.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Attempt {
    pub(crate) from: Process,
    pub(crate) session: SessionId,
    pub(crate) to: usize,
    pub(crate) begun: Instant,
}

/// Events to schedule.
pub(crate) type Plan = Vec<(Instant, Delivery)>;

/// The arrival time of each copy of a datagram.
pub(crate) fn arrivals(plan: &Plan) -> Vec<Instant> {
    let copies = plan.iter().filter(|(_, delivery)| matches!(delivery, Delivery::Datagram { .. }));
    copies.map(|(at, _)| *at).collect()
}

/// A machine. If it is up but has no process, it refuses connections.
#[derive(Clone, Copy, Debug, Default)]
struct Host {
    up: bool,
    /// The start count of the running process.
    process: Option<u32>,
}

/// The traffic of a run.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct TrafficCounts {
    pub(crate) datagrams: u64,
    pub(crate) lost: u64,
    pub(crate) frames: u64,
    pub(crate) connects: u64,
    /// Frame bytes sent to a closed end.
    pub(crate) unread_bytes: u64,
}

/// The faults and the random draws of one direction between two servers.
#[derive(Debug)]
struct Link {
    /// The number of active faults that block the link.
    blocked: u32,
    datagrams_blocked: u32,
    lag: Duration,
    faults: PacketFaults,
    datagrams: Draw,
    streams: Box<Draw>,
    /// When a rate-limited link is free again.
    busy_until: Instant,
}

/// Overlapping limits; the lowest applies.
#[derive(Clone, Debug, Default)]
struct Limits(Vec<u64>);

impl Limits {
    /// Applies a limit, or lifts it if `on` is false.
    fn set(&mut self, limit: u64, on: bool) {
        if on {
            self.0.push(limit);
        } else if let Some(at) = self.0.iter().position(|known| *known == limit) {
            self.0.remove(at);
        }
    }

    fn least(&self) -> Option<u64> {
        self.0.iter().min().copied()
    }
}

/// Faults on one server's uplink.
#[derive(Clone, Debug, Default)]
struct Uplink {
    lag: Duration,
    /// Limits on the bytes sent per second.
    rates: Limits,
    /// Limits on the bytes that wait to be sent.
    queues: Limits,
    /// Limits on the size of a datagram.
    mtus: Limits,
    /// Limits on the bytes read from a stream per second.
    reads: Limits,
    /// The number of active faults that stall its streams.
    streams_stalled: u32,
    busy_until: Instant,
}

/// Baseline conditions between two zones.
#[derive(Clone, Copy, Debug)]
struct Path {
    latency: Duration,
    loss: u64,
    bytes_per_s: Option<u64>,
}

/// The hosts, and the conditions between each two of them.
#[derive(Debug)]
pub(crate) struct Links {
    spec: NetworkSpec,
    /// The zone index of each server.
    zones: Vec<usize>,
    /// Indexed by source zone, then destination zone.
    paths: Vec<Vec<Path>>,
    hosts: Vec<Host>,
    /// The links by sender and receiver, each created on first use.
    links: Vec<BTreeMap<usize, Link>>,
    seed: u64,
    uplinks: Vec<Uplink>,
    /// The faults that apply to all links.
    faults: PacketFaults,
    pub(crate) counts: TrafficCounts,
}

impl Links {
    pub(crate) fn new(seed: u64, spec: &NetworkSpec, nodes: &[NodeSpec]) -> Self {
        let names = crate::scenario::zones(nodes);
        let zone_of: BTreeMap<&str, usize> = names.iter().zip(0..).map(|(name, zone)| (*name, zone)).collect();
        Self {
            spec: spec.clone(),
            zones: nodes.iter().filter_map(|node| zone_of.get(node.zone.as_str()).copied()).collect(),
            paths: paths(spec, &names),
            hosts: vec![Host::default(); nodes.len()],
            links: nodes.iter().map(|_| BTreeMap::new()).collect(),
            seed,
            uplinks: vec![Uplink::default(); nodes.len()],
            faults: PacketFaults::default(),
            counts: TrafficCounts::default(),
        }
    }

    fn link(&mut self, from: usize, to: usize) -> &mut Link {
        let seed = self.seed;
        let hosts = self.hosts.len();
        self.links[from].entry(to).or_insert_with(|| {
            let pair = from * hosts + to;
            Link {
                blocked: 0,
                datagrams_blocked: 0,
                lag: Duration::ZERO,
                faults: PacketFaults::default(),
                datagrams: Draw::new(seed, &format!("datagrams {pair}")),
                streams: Box::new(Draw::new(seed, &format!("streams {pair}"))),
                busy_until: Instant::ZERO,
            }
        })
    }

    /// The link, if it has been used. An unused link has no faults of its own.
    fn existing_link(&self, from: usize, to: usize) -> Option<&Link> {
        self.links[from].get(&to)
    }

    fn path(&self, from: usize, to: usize) -> Path {
        self.paths[self.zones[from]][self.zones[to]]
    }

    pub(crate) fn is_blocked(&self, from: usize, to: usize) -> bool {
        self.existing_link(from, to).is_some_and(|link| link.blocked > 0)
    }

    /// Whether streams between two servers stall. A stream needs both directions.
    pub(crate) fn stalls(&self, one: usize, other: usize) -> bool {
        let stalled = |node: usize| self.uplinks[node].streams_stalled > 0;
        self.is_blocked(one, other) || self.is_blocked(other, one) || stalled(one) || stalled(other)
    }

    pub(crate) fn process_started(&mut self, process: Process) {
        self.hosts[process.node] = Host { up: true, process: Some(process.start) };
    }

    pub(crate) fn process_died(&mut self, node: usize, host_stays_up: bool) {
        self.hosts[node] = Host { up: host_stays_up, process: None };
    }

    fn runs(&self, process: Process) -> bool {
        self.hosts[process.node].process == Some(process.start)
    }

    /// One-way latency without jitter.
    pub(crate) fn base_latency(&self, from: usize, to: usize) -> Duration {
        let lag = self.existing_link(from, to).map_or(Duration::ZERO, |link| link.lag);
        self.path(from, to).latency + self.uplinks[from].lag + self.uplinks[to].lag + lag
    }

    fn faults(&self, from: usize, to: usize) -> PacketFaults {
        self.existing_link(from, to).map_or(self.faults, |link| link.faults.and(self.faults))
    }

    /// The combined loss of the network, the path and `faults`, per thousand.
    fn loss_in(&self, faults: PacketFaults, from: usize, to: usize) -> u64 {
        (self.spec.loss_per_mille + self.path(from, to).loss + faults.loss).min(LOSS_MAX)
    }

    fn loss_between(&self, from: usize, to: usize) -> u64 {
        self.loss_in(self.faults(from, to), from, to)
    }

    fn with_jitter(&self, base: Duration, draw: &mut Draw) -> Duration {
        let micros = u64::try_from(base.as_micros()).unwrap_or(u64::MAX);
        let jitter = micros * self.spec.jitter_percent / 100;
        base + Duration::from_micros(match self.spec.spread {
            Spread::Even => draw.between(0, jitter + 1),
            Spread::Tail => draw.exponential(jitter),
        })
    }

    /// Queues a packet behind the rate limits of the uplink and the path. Returns when its last byte leaves.
    fn departs(&mut self, from: usize, to: usize, bytes: usize, now: Instant) -> Instant {
        let takes = |rate: u64| Duration::from_micros((bytes as u64).saturating_mul(1_000_000) / rate.max(1));
        let mut at = now;

        let uplink = &mut self.uplinks[from];
        if let Some(rate) = uplink.rates.least() {
            at = uplink.busy_until.max(at) + takes(rate);
            uplink.busy_until = at;
        }

        if let Some(rate) = self.path(from, to).bytes_per_s {
            let link = self.link(from, to);
            at = link.busy_until.max(at) + takes(rate);
            link.busy_until = at;
        }
        at
    }

    /// Whether a packet would overflow the queue of a rate-limited uplink or path.
    fn is_queue_full(&self, from: usize, to: usize, bytes: usize, now: Instant) -> bool {
        let queued_bytes = |busy_until: Instant, rate: u64| {
            let micros = u64::try_from(busy_until.since(now).as_micros()).unwrap_or(u64::MAX);
            micros.saturating_mul(rate) / 1_000_000 + bytes as u64
        };

        let uplink = &self.uplinks[from];
        if let Some(rate) = uplink.rates.least()
            && queued_bytes(uplink.busy_until, rate) > uplink.queues.least().unwrap_or(LINK_QUEUE_BYTES)
        {
            return true;
        }

        let Some(rate) = self.path(from, to).bytes_per_s else { return false };
        let busy_until = self.existing_link(from, to).map_or(Instant::ZERO, |link| link.busy_until);
        queued_bytes(busy_until, rate) > LINK_QUEUE_BYTES
    }

    /// Whether a datagram is certain to be dropped: it is blocked, exceeds an MTU or meets a full queue.
    fn drops(&self, from: usize, to: usize, bytes: usize, now: Instant) -> bool {
        let is_blocked = |link: &Link| link.blocked > 0 || link.datagrams_blocked > 0;
        let too_long = |node: usize| self.uplinks[node].mtus.least().is_some_and(|mtu| bytes as u64 > mtu);
        self.existing_link(from, to).is_some_and(is_blocked)
            || too_long(from)
            || too_long(to)
            || self.is_queue_full(from, to, bytes, now)
    }

    /// Plans the arrivals of a datagram: none if it is lost, and two if it is duplicated.
    pub(crate) fn send_datagram(&mut self, (from, to): (usize, usize), bytes: &Bytes, now: Instant, plan: &mut Plan) {
        self.counts.datagrams += 1;
        if from == to {
            let bytes = bytes.clone();
            plan.push((now + LOOPBACK, Delivery::Datagram { to, bytes }));
            return;
        }

        // The generator is copied and written back, because the steps between borrow `self`.
        let mut draw = self.link(from, to).datagrams.clone();
        let faults = self.faults(from, to);
        let lost = draw.chance(self.loss_in(faults, from, to));

        if lost || self.drops(from, to, bytes.len(), now) {
            self.counts.lost += 1;
        } else {
            let departs = self.departs(from, to, bytes.len(), now);
            let base = self.base_latency(from, to);
            let copies = 1 + usize::from(draw.chance(self.spec.duplicate_per_mille + faults.duplicate));
            for _ in 0..copies {
                let mut wait = self.with_jitter(base, &mut draw);
                if draw.chance(self.spec.reorder_per_mille + faults.reorder) {
                    wait += Duration::from_micros(draw.between(1_000, 60_000));
                }
                let bytes = if draw.chance(faults.corrupt) { corrupted(bytes, &mut draw) } else { bytes.clone() };
                plan.push((departs + wait, Delivery::Datagram { to, bytes }));
            }
        }
        self.link(from, to).datagrams = draw;
    }

    /// When a real TCP segment arrives, or `None` if it is lost. The kernel retransmits.
    #[cfg(all(feature = "l3", target_os = "linux"))]
    pub(crate) fn carry_segment(&mut self, (from, to): (usize, usize), bytes: usize, now: Instant) -> Option<Instant> {
        let stalled = |node: usize| self.uplinks[node].streams_stalled > 0;
        let dropped = self.is_blocked(from, to) || stalled(from) || stalled(to);

        let mut draw = Draw::clone(&self.link(from, to).streams);
        let lost = draw.chance(self.loss_between(from, to));
        let arrives = if lost || dropped || self.is_queue_full(from, to, bytes, now) {
            None
        } else {
            let departs = self.departs(from, to, bytes, now);
            Some(departs + self.with_jitter(self.base_latency(from, to), &mut draw))
        };
        *self.link(from, to).streams = draw;
        arrives
    }

    /// When bytes of a relayed stream arrive, unless it [stalls](Self::stalls) by then.
    #[cfg(feature = "l3")]
    pub(crate) fn carry_bytes(&mut self, (from, to): (usize, usize), bytes: usize, now: Instant) -> Instant {
        self.departs(from, to, bytes, now) + self.stream_latency(from, to)
    }

    /// Forgets how long the queues behind a server's rate limits are.
    #[cfg(feature = "l3")]
    pub(crate) fn clear_queues(&mut self, node: usize) {
        self.uplinks[node].busy_until = Instant::ZERO;
        for link in self.links[node].values_mut() {
            link.busy_until = Instant::ZERO;
        }
    }

    /// Draws the one-way latency of stream data, including retransmissions.
    fn stream_latency(&mut self, from: usize, to: usize) -> Duration {
        if from == to {
            return LOOPBACK;
        }

        let mut draw = Draw::clone(&self.link(from, to).streams);
        let mut wait = self.with_jitter(self.base_latency(from, to), &mut draw);

        let loss = self.loss_between(from, to);
        let mut penalty = RETRANSMIT;
        while draw.chance(loss) && penalty < STREAM_TIMEOUT {
            wait += penalty;
            penalty *= 2;
        }
        *self.link(from, to).streams = draw;
        wait
    }
}

fn paths(spec: &NetworkSpec, zones: &[&str]) -> Vec<Vec<Path>> {
    zones.iter().map(|from| zones.iter().map(|to| path_between(spec, from, to)).collect()).collect()
}

/// The conditions between two zones. The last of the scenario's links that names both overrides the defaults.
fn path_between(spec: &NetworkSpec, from: &str, to: &str) -> Path {
    for link in spec.links.iter().rev() {
        let [one, other] = &link.between;
        let latency_us = if one == from && other == to {
            link.one_way_us
        } else if one == to && other == from {
            link.back_us.unwrap_or(link.one_way_us)
        } else {
            continue;
        };
        let latency = Duration::from_micros(latency_us);
        return Path { latency, loss: link.loss_per_mille, bytes_per_s: link.bytes_per_s };
    }

    let latency_us = if from == to { spec.near_us } else { spec.far_us };
    Path { latency: Duration::from_micros(latency_us), loss: 0, bytes_per_s: None }
}

/// Flips one bit.
fn corrupted(bytes: &Bytes, draw: &mut Draw) -> Bytes {
    let mut changed = bytes.to_vec();
    if !changed.is_empty() {
        let at = draw.index(changed.len());
        changed[at] ^= 1 << draw.index(8);
    }
    changed.into()
}

/// A DNS-like name that follows a server when it moves.
#[must_use]
pub(crate) fn seed_address(node: usize) -> Address {
    Address(format!("n{node}.sim:7000").into())
}

/// The IP address after `moves` moves.
#[must_use]
pub(crate) fn own_address(node: usize, moves: u32) -> Address {
    Address(format!("10.{moves}.0.{node}:7000").into())
}

/// Parses an address into a server and, for an IP address, its move count.
pub(crate) fn parse_address(address: &Address) -> Option<(usize, Option<u32>)> {
    let host = address.0.strip_suffix(":7000")?;
    if let Some(node) = host.strip_prefix('n').and_then(|host| host.strip_suffix(".sim")) {
        return Some((node.parse().ok()?, None));
    }
    let (moves, node) = host.strip_prefix("10.")?.split_once('.')?;
    Some((node.strip_prefix("0.")?.parse().ok()?, Some(moves.parse().ok()?)))
}
