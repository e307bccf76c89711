//! The simulated network: unreliable datagrams, and streams that are reliable and ordered until they break.
//!
//! A link is one direction between two servers. A blocked link drops datagrams and stalls streams. Retransmission backs
//! off, so a stream resumes some time after its link does.

mod faults;
mod stream;
#[cfg(test)]
mod tests;

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;
use knot_engine::membership::Closed;
use knot_engine::{Address, Instant, SessionEvent, SessionId};

use self::faults::Weather;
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
    pub(crate) start: u32,
}

/// A scheduled network event.
#[derive(Debug)]
pub(crate) enum Delivery {
    Datagram {
        to: usize,
        bytes: Bytes,
    },
    Session {
        to: Process,
        session: SessionId,
        event: SessionEvent,
    },
    Connect(Attempt),
    Opened {
        stream: u64,
        side: usize,
    },
    Arrive {
        stream: u64,
        side: usize,
        frame: Bytes,
    },
    Departed {
        stream: u64,
        side: usize,
        bytes: usize,
    },
    Break {
        stream: u64,
        side: usize,
        why: Closed,
    },
    /// Retransmits on a stream that has stalled `since`.
    Retry {
        stream: u64,
        since: Instant,
    },
    /// Times the stream out if it is still stalled.
    GiveUp {
        stream: u64,
        since: Instant,
    },
}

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

#[derive(Clone, Copy, Debug, Default)]
struct Host {
    up: bool,
    process: Option<u32>,
}

#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Counts {
    pub(crate) datagrams: u64,
    pub(crate) lost: u64,
    pub(crate) frames: u64,
    pub(crate) connects: u64,
    /// Frame bytes sent to a closed end.
    pub(crate) unread_bytes: u64,
}

#[derive(Debug)]
struct Link {
    /// The number of active faults that block the link.
    blocked: u32,
    datagrams_blocked: u32,
    lag: Duration,
    faults: Weather,
    datagrams: Draw,
    streams: Box<Draw>,
    /// When a rate-limited link is free again.
    busy_until: Instant,
}

/// Overlapping limits; the lowest applies.
#[derive(Clone, Debug, Default)]
struct Limits(Vec<u64>);

impl Limits {
    fn add(&mut self, limit: u64, on: bool) {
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
struct Access {
    lag: Duration,
    rates: Limits,
    queues: Limits,
    mtus: Limits,
    reads: Limits,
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

#[derive(Debug)]
pub(crate) struct Links {
    spec: NetworkSpec,
    zones: Vec<usize>,
    /// Indexed by source zone, then destination zone.
    paths: Vec<Vec<Path>>,
    hosts: Vec<Host>,
    /// Indexed by sender; created on first use.
    links: Vec<BTreeMap<usize, Link>>,
    seed: u64,
    access: Vec<Access>,
    /// Applies to all links.
    faults: Weather,
    pub(crate) counts: Counts,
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
            access: vec![Access::default(); nodes.len()],
            faults: Weather::default(),
            counts: Counts::default(),
        }
    }

    fn link(&mut self, from: usize, to: usize) -> &mut Link {
        let (seed, hosts) = (self.seed, self.hosts.len());
        self.links[from].entry(to).or_insert_with(|| {
            let pair = from * hosts + to;
            Link {
                blocked: 0,
                datagrams_blocked: 0,
                lag: Duration::ZERO,
                faults: Weather::default(),
                datagrams: Draw::new(seed, &format!("datagrams {pair}")),
                streams: Box::new(Draw::new(seed, &format!("streams {pair}"))),
                busy_until: Instant::ZERO,
            }
        })
    }

    fn has(&self, from: usize, to: usize) -> Option<&Link> {
        self.links[from].get(&to)
    }

    fn path(&self, from: usize, to: usize) -> Path {
        self.paths[self.zones[from]][self.zones[to]]
    }

    pub(crate) fn is_blocked(&self, from: usize, to: usize) -> bool {
        self.has(from, to).is_some_and(|link| link.blocked > 0)
    }

    fn stalls(&self, one: usize, other: usize) -> bool {
        let stalled = |node: usize| self.access[node].streams_stalled > 0;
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
        let lag = self.has(from, to).map_or(Duration::ZERO, |link| link.lag);
        self.path(from, to).latency + self.access[from].lag + self.access[to].lag + lag
    }

    fn faults(&self, from: usize, to: usize) -> Weather {
        self.has(from, to).map_or(self.faults, |link| link.faults.and(self.faults))
    }

    fn loss_in(&self, faults: Weather, from: usize, to: usize) -> u64 {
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

    /// When a packet's last byte leaves, given the rate limits.
    fn departs(&mut self, from: usize, to: usize, bytes: usize, now: Instant) -> Instant {
        let takes = |rate: u64| Duration::from_micros((bytes as u64).saturating_mul(1_000_000) / rate.max(1));
        let mut at = now;
        let access = &mut self.access[from];
        if let Some(rate) = access.rates.least() {
            at = access.busy_until.max(at) + takes(rate);
            access.busy_until = at;
        }
        if let Some(rate) = self.path(from, to).bytes_per_s {
            let link = self.link(from, to);
            at = link.busy_until.max(at) + takes(rate);
            link.busy_until = at;
        }
        at
    }

    fn is_queue_full(&self, from: usize, to: usize, bytes: usize, now: Instant) -> bool {
        let waits = |busy_until: Instant, rate: u64| {
            let micros = u64::try_from(busy_until.since(now).as_micros()).unwrap_or(u64::MAX);
            micros.saturating_mul(rate) / 1_000_000 + bytes as u64
        };
        let access = &self.access[from];
        let own = access.rates.least().map(|rate| waits(access.busy_until, rate));
        let busy_until = self.has(from, to).map_or(Instant::ZERO, |link| link.busy_until);
        let shared = self.path(from, to).bytes_per_s.map(|rate| waits(busy_until, rate));
        own.is_some_and(|waiting| waiting > access.queues.least().unwrap_or(LINK_QUEUE_BYTES))
            || shared.is_some_and(|waiting| waiting > LINK_QUEUE_BYTES)
    }

    fn drops(&self, from: usize, to: usize, bytes: usize, now: Instant) -> bool {
        let is_blocked = |link: &Link| link.blocked > 0 || link.datagrams_blocked > 0;
        let too_long = |node: usize| self.access[node].mtus.least().is_some_and(|most| bytes as u64 > most);
        self.has(from, to).is_some_and(is_blocked)
            || too_long(from)
            || too_long(to)
            || self.is_queue_full(from, to, bytes, now)
    }

    pub(crate) fn send_datagram(&mut self, (from, to): (usize, usize), bytes: &Bytes, now: Instant, plan: &mut Plan) {
        self.counts.datagrams += 1;
        if from == to {
            let bytes = bytes.clone();
            plan.push((now + LOOPBACK, Delivery::Datagram { to, bytes }));
            return;
        }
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
    #[cfg(feature = "l3")]
    pub(crate) fn carry_segment(&mut self, (from, to): (usize, usize), bytes: usize, now: Instant) -> Option<Instant> {
        let stalled = |node: usize| self.access[node].streams_stalled > 0;
        let dropped = self.is_blocked(from, to) || stalled(from) || stalled(to);
        let mut draw = Draw::clone(&self.link(from, to).streams);
        let lost = draw.chance(self.loss_between(from, to));
        let arrives = (!lost && !dropped && !self.is_queue_full(from, to, bytes, now)).then(|| {
            let departs = self.departs(from, to, bytes, now);
            departs + self.with_jitter(self.base_latency(from, to), &mut draw)
        });
        *self.link(from, to).streams = draw;
        arrives
    }

    /// Includes retransmissions.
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
    let path = |from: &str, to: &str| {
        let usual = if from == to { spec.near_us } else { spec.far_us };
        let mut path = Path { latency: Duration::from_micros(usual), loss: 0, bytes_per_s: None };
        for link in &spec.links {
            let [one, other] = &link.between;
            let forth = one == from && other == to;
            if forth || (one == to && other == from) {
                let micros = if forth { link.one_way_us } else { link.back_us.unwrap_or(link.one_way_us) };
                path = Path {
                    latency: Duration::from_micros(micros),
                    loss: link.loss_per_mille,
                    bytes_per_s: link.bytes_per_s,
                };
            }
        }
        path
    };
    zones.iter().map(|from| zones.iter().map(|to| path(from, to)).collect()).collect()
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
pub(crate) fn named_by(address: &Address) -> Option<(usize, Option<u32>)> {
    let host = address.0.strip_suffix(":7000")?;
    if let Some(node) = host.strip_prefix('n').and_then(|host| host.strip_suffix(".sim")) {
        return Some((node.parse().ok()?, None));
    }
    let (moves, node) = host.strip_prefix("10.")?.split_once('.')?;
    Some((node.strip_prefix("0.")?.parse().ok()?, Some(moves.parse().ok()?)))
}
