//! Routes IP packets between the namespaces over level 1's links. The kernel's TCP handles loss.

use std::collections::{BTreeMap, BTreeSet, BinaryHeap};
use std::sync::Arc;

use bytes::Bytes;
use knot_engine::Instant;
use tokio::sync::mpsc;
use tokio::task::JoinSet;
use tun_rs::AsyncDevice;

use super::namespaces::place_of;
use super::packet::{Carries, Flow, Packet, Segment};
use super::unready::{At, Unready};
use crate::blackbox::HTTP_PORT;
use crate::blackbox::joined;
use crate::checker::content::leak_in;
use crate::models::network::{Delivery, Links, Plan};
use crate::observation::watch::{Kind, Observed, Observer};
use crate::primitives::shared::Shared;
use crate::results::recording::{Fate, Message, Recording};
use crate::scenario::{FaultKind, Scenario};

const PACKET_BYTES_MAX: usize = 1 << 16;
const IN_FLIGHT_MAX: usize = 1 << 16;

#[derive(Debug)]
pub(super) struct Routes {
    links: Links,
    servers: usize,
    begun: tokio::time::Instant,
    flows: BTreeSet<Flow>,
    /// Flows to reset at their next segment.
    to_reset: BTreeSet<Flow>,
    /// Flows that drop every segment.
    half_open: BTreeSet<Flow>,
    /// The latest arrival per direction, which keeps segments in order.
    last: BTreeMap<(usize, usize), Instant>,
    /// The sender and text of the first plaintext leak.
    leak: Option<(usize, &'static str)>,
    packets: u64,
    lost: u64,
    drops: BTreeMap<&'static str, u64>,
    pub(super) recording: Recording,
}

pub(super) type SharedRoutes = Shared<Routes>;

/// Ordered by arrival time, then FIFO.
#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
struct InFlight {
    at: Instant,
    number: u64,
    to: usize,
    bytes: Bytes,
}

impl Routes {
    pub(super) fn new(scenario: &Scenario) -> Self {
        Self {
            links: Links::new(scenario.seed, &scenario.network, &scenario.nodes),
            servers: scenario.nodes.len(),
            begun: tokio::time::Instant::now(),
            flows: BTreeSet::new(),
            to_reset: BTreeSet::new(),
            half_open: BTreeSet::new(),
            last: BTreeMap::new(),
            leak: None,
            packets: 0,
            lost: 0,
            drops: BTreeMap::new(),
            recording: Recording::default(),
        }
    }

    pub(super) fn now(&self) -> Instant {
        Instant::ZERO + self.begun.elapsed()
    }

    pub(super) fn observe(&mut self, what: Observed) {
        self.recording.observe(self.now(), what);
    }

    pub(super) fn set(&mut self, kind: &FaultKind, on: bool) {
        self.links.set(kind, on);
        let of = |flows: &BTreeSet<Flow>, node: usize| -> Vec<Flow> {
            flows.iter().filter(|flow| flow.iter().any(|end| place_of(*end.ip()) == Some(node))).copied().collect()
        };
        if !on {
            return;
        }
        if let FaultKind::Reset { node } = kind {
            self.to_reset.extend(of(&self.flows, *node));
        } else if let FaultKind::HalfOpen { node } = kind {
            self.half_open.extend(of(&self.flows, *node));
        }
    }

    pub(super) fn leak(&self) -> Option<(usize, &'static str)> {
        self.leak
    }

    /// Packets between servers: total and lost.
    pub(super) fn counts(&self) -> [u64; 2] {
        [self.packets, self.lost]
    }

    /// Drops that the scenario did not cause.
    pub(super) fn drops(&self) -> impl Iterator<Item = (&'static str, u64)> {
        self.drops.iter().map(|(why, count)| (*why, *count))
    }

    fn drop_for(&mut self, why: &'static str) {
        *self.drops.entry(why).or_default() += 1;
    }

    /// Returns the resulting deliveries: time, destination and bytes.
    fn route(&mut self, bytes: &Bytes) -> Vec<(Instant, usize, Bytes)> {
        let now = self.now();
        let Some(packet) = Packet::read(bytes) else { return Vec::new() };
        let (Some(from), Some(to)) = (place_of(packet.from), place_of(packet.to)) else { return Vec::new() };
        if from.max(to) >= self.servers {
            // Client traffic bypasses faults.
            return if from.max(to) == self.servers { vec![(now, to, bytes.clone())] } else { Vec::new() };
        }
        self.packets += 1;
        // Leaves reach their servers over plain HTTP here.
        if !matches!(&packet.carries, Carries::Segment(it) if it.flow().iter().any(|end| end.port() == HTTP_PORT)) {
            self.scan_for_leak(from, bytes);
        }
        let kind = if let Carries::Segment(_) = &packet.carries { Kind::Stream } else { Kind::Opaque };
        let arrives = match packet.carries {
            Carries::Segment(segment) => self.route_segment((from, to), &segment, bytes, now),
            // As at the other levels, faults see only the payload.
            Carries::Datagram(datagram) => {
                let arrivals = self.send((from, to), &datagram.payload, now).into_iter();
                let whole = |payload: Bytes| match payload == datagram.payload {
                    true => bytes.clone(),
                    false => datagram.with(&payload).into(),
                };
                arrivals.map(|(at, to, payload)| (at, to, whole(payload))).collect()
            }
            Carries::Other => self.send((from, to), bytes, now),
        };
        self.lost += u64::from(arrives.is_empty());
        let fate = if self.links.is_blocked(from, to) { Fate::Blocked } else { Fate::Lost };
        let copies: Vec<Instant> = arrives.iter().filter(|(_, at, _)| *at == to).map(|(time, ..)| *time).collect();
        self.recording.send(Message { sent: now, from, to, kind, bytes: bytes.len(), fate }, &copies);
        arrives
    }

    fn send(&mut self, pair: (usize, usize), bytes: &Bytes, now: Instant) -> Vec<(Instant, usize, Bytes)> {
        let mut plan = Plan::new();
        self.links.send_datagram(pair, bytes, now, &mut plan);
        plan.into_iter().filter_map(datagram).collect()
    }

    fn route_segment(
        &mut self,
        (from, to): (usize, usize),
        segment: &Segment,
        bytes: &Bytes,
        now: Instant,
    ) -> Vec<(Instant, usize, Bytes)> {
        let flow = segment.flow();
        if segment.opens {
            // Reused ports start a new flow.
            self.to_reset.remove(&flow);
            self.half_open.remove(&flow);
        }
        self.flows.insert(flow);
        if self.half_open.contains(&flow) {
            return Vec::new();
        }
        if self.to_reset.remove(&flow) {
            let [ahead, back] = segment.resets();
            // A reset that overtook data would be ignored by the kernel.
            let behind = |pair| self.last.get(&pair).map_or(now, |last| now.max(*last));
            return vec![(behind((from, to)), to, ahead.into()), (behind((to, from)), from, back.into())];
        }
        let Some(arrives) = self.links.carry_segment((from, to), bytes.len(), now) else { return Vec::new() };
        let last = self.last.entry((from, to)).or_insert(arrives);
        *last = arrives.max(*last);
        vec![(*last, to, bytes.clone())]
    }

    fn scan_for_leak(&mut self, from: usize, bytes: &[u8]) {
        if self.leak.is_none() {
            self.leak = leak_in(bytes).map(|canary| (from, canary));
        }
    }
}

fn datagram((at, delivery): (Instant, Delivery)) -> Option<(Instant, usize, Bytes)> {
    if let Delivery::Datagram { to, bytes } = delivery { Some((at, to, bytes)) } else { None }
}

/// Forwards packets until dropped.
#[derive(Debug)]
pub(super) struct Router {
    tasks: JoinSet<Unready>,
}

impl Router {
    /// Needs a runtime.
    pub(super) fn start(lines: Vec<AsyncDevice>, routes: &SharedRoutes) -> Self {
        let lines: Arc<[AsyncDevice]> = lines.into();
        let (post, arrivals) = mpsc::channel(IN_FLIGHT_MAX);
        let mut tasks = JoinSet::new();
        for place in 0..lines.len() {
            tasks.spawn(read_device(lines.clone(), place, routes.clone(), post.clone()));
        }
        tasks.spawn(deliver(lines, routes.clone(), arrivals));
        Self { tasks }
    }

    /// Resolves only if a device fails.
    pub(super) async fn broken(&mut self) -> Unready {
        match self.tasks.join_next().await {
            Some(broken) => joined(broken),
            None => std::future::pending().await,
        }
    }
}

const NO_ROOM: &str = "packets over what the router holds";
const NOT_TAKEN: &str = "packets that a server's line did not take";

async fn read_device(
    lines: Arc<[AsyncDevice]>,
    place: usize,
    routes: SharedRoutes,
    post: mpsc::Sender<(Instant, usize, Bytes)>,
) -> Unready {
    let mut buffer = vec![0; PACKET_BYTES_MAX];
    loop {
        let length = match lines[place].recv(&mut buffer).await.at(format!("the line of server {place}")) {
            Ok(length) => length,
            Err(broken) => return broken,
        };
        let packet = Bytes::copy_from_slice(&buffer[..length]);
        let arrivals = routes.get().route(&packet);
        for arrival in arrivals {
            if post.try_send(arrival).is_err() {
                routes.get().drop_for(NO_ROOM);
            }
        }
    }
}

async fn deliver(
    lines: Arc<[AsyncDevice]>,
    routes: SharedRoutes,
    mut arrivals: mpsc::Receiver<(Instant, usize, Bytes)>,
) -> Unready {
    let begun = routes.get().begun;
    let mut in_flight: BinaryHeap<std::cmp::Reverse<InFlight>> = BinaryHeap::new();
    let mut number = 0;
    loop {
        let next = in_flight.peek().map(|first| begun + first.0.at.since(Instant::ZERO));
        let due = async {
            match next {
                Some(next) => tokio::time::sleep_until(next).await,
                None => std::future::pending().await,
            }
        };
        tokio::select! {
            biased;
            () = due => {
                if let Some(std::cmp::Reverse(packet)) = in_flight.pop()
                    && lines[packet.to].send(&packet.bytes).await.is_err()
                {
                    routes.get().drop_for(NOT_TAKEN);
                }
            }
            arrival = arrivals.recv() => {
                // The readers report their own failure.
                let Some((at, to, bytes)) = arrival else { return std::future::pending().await };
                number += 1;
                if in_flight.len() < IN_FLIGHT_MAX {
                    in_flight.push(std::cmp::Reverse(InFlight { at, number, to, bytes }));
                } else {
                    routes.get().drop_for(NO_ROOM);
                }
            }
        }
    }
}
