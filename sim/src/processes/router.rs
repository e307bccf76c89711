//! Routes IP packets between the namespaces over level 1's links. The kernel's TCP handles loss.
//!
//! [`Routes`] decides whether and when each packet arrives. The tasks of the [`Router`] read the packets from the TUN
//! devices, and write them to their destinations at those times. A *flow* is one TCP connection.

use std::collections::{BTreeMap, BTreeSet, BinaryHeap};
use std::sync::Arc;

use bytes::Bytes;
use knot_engine::Instant;
use tokio::sync::mpsc;
use tokio::task::JoinSet;
use tun_rs::AsyncDevice;

use super::namespaces::index_of;
use super::packet::{Datagram, Flow, Packet, Protocol, Segment};
use crate::checker::content::leak_in;
use crate::harness::{HTTP_PORT, joined, report_leak};
use crate::machine::unready::{IoContext, Unready};
use crate::models::network::{Delivery, Links, Plan};
use crate::observation::watch::{Kind, Observed, Observer};
use crate::primitives::shared::Shared;
use crate::results::recording::{Fate, Message, Recording};
use crate::results::report::Report;
use crate::scenario::{FaultKind, Scenario};

const PACKET_BYTES_MAX: usize = 1 << 16;
const IN_FLIGHT_MAX: usize = 1 << 16;

/// The links between the machines with their faults, and what has crossed them.
#[derive(Debug)]
pub(super) struct Routes {
    links: Links,
    /// The number of machines, which is also the index of the clients' namespace.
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
    /// The number of packets between machines, including the `lost` ones.
    packets: u64,
    lost: u64,
    /// The drops that the scenario did not cause, by reason.
    drops: BTreeMap<&'static str, u64>,
    pub(super) recording: Recording,
}

pub(super) type SharedRoutes = Shared<Routes>;

/// A packet that must reach the namespace `to` at this time.
struct Arrival {
    at: Instant,
    to: usize,
    bytes: Bytes,
}

/// A packet that waits for its time. `number` keeps simultaneous packets in the order of their routing.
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

    /// Begins or ends a fault of the network.
    pub(super) fn set_fault(&mut self, kind: &FaultKind, on: bool) {
        self.links.set(kind, on);
        if !on {
            return;
        }

        // These two faults hit only the flows that exist when they begin.
        if let FaultKind::Reset { node } = *kind {
            self.to_reset.extend(self.flows.iter().filter(|flow| has_end_on(flow, node)));
        } else if let FaultKind::HalfOpen { node } = *kind {
            self.half_open.extend(self.flows.iter().filter(|flow| has_end_on(flow, node)));
        }
    }

    /// Adds what the router has seen: a leak of plaintext, and the counts.
    pub(super) fn add_to_report(&self, report: &mut Report) {
        if let Some((node, plaintext)) = self.leak {
            report_leak(report, node, plaintext);
        }
        report.counts.datagrams = self.packets;
        report.counts.datagrams_lost = self.lost;
        report.counts.drops.extend(self.drops.iter().map(|(&why, &count)| (why.to_owned(), count)));
    }

    fn count_drop(&mut self, why: &'static str) {
        *self.drops.entry(why).or_default() += 1;
    }

    /// Decides what becomes of a packet. A lost packet has no arrival, and a duplicated one has several.
    fn route(&mut self, bytes: &Bytes) -> Vec<Arrival> {
        let now = self.now();
        let Some(packet) = Packet::read(bytes) else { return Vec::new() };
        let Some(from) = index_of(packet.from) else { return Vec::new() };
        let Some(to) = index_of(packet.to) else { return Vec::new() };

        // The clients have the last namespace, and their traffic bypasses the faults.
        let clients = self.servers;
        if from > clients || to > clients {
            return Vec::new();
        }
        if from == clients || to == clients {
            return vec![Arrival { at: now, to, bytes: bytes.clone() }];
        }

        // Leaves reach their servers over plain HTTP here.
        if !is_http(&packet) {
            self.scan_for_leak(from, bytes);
        }

        let arrivals = match &packet.protocol {
            Protocol::Segment(segment) => self.route_segment(from, to, segment, bytes, now),
            Protocol::Datagram(datagram) => self.route_datagram(from, to, datagram, bytes, now),
            Protocol::Other => self.send(from, to, bytes, now),
        };

        let kind = if let Protocol::Segment(_) = &packet.protocol { Kind::Stream } else { Kind::Opaque };
        let fate = if self.links.is_blocked(from, to) { Fate::Blocked } else { Fate::Lost };
        self.record(Message { sent: now, from, to, kind, bytes: bytes.len(), fate }, &arrivals);
        arrivals
    }

    fn record(&mut self, message: Message, arrivals: &[Arrival]) {
        self.packets += 1;
        self.lost += u64::from(arrivals.is_empty());

        // A reset also reaches the sender, and that is no copy of the message.
        let copies: Vec<Instant> =
            arrivals.iter().filter(|arrival| arrival.to == message.to).map(|arrival| arrival.at).collect();
        self.recording.send(message, &copies);
    }

    /// As at the other levels, the faults see only the payload. Each copy then gets its headers back.
    fn route_datagram(
        &mut self,
        from: usize,
        to: usize,
        datagram: &Datagram,
        bytes: &Bytes,
        now: Instant,
    ) -> Vec<Arrival> {
        let mut arrivals = self.send(from, to, &datagram.payload, now);
        for arrival in &mut arrivals {
            let is_intact = arrival.bytes == datagram.payload;
            arrival.bytes = if is_intact { bytes.clone() } else { datagram.with_payload(&arrival.bytes).into() };
        }
        arrivals
    }

    /// Sends bytes over a link, which may lose, duplicate, delay or corrupt them.
    fn send(&mut self, from: usize, to: usize, bytes: &Bytes, now: Instant) -> Vec<Arrival> {
        let mut plan = Plan::new();
        self.links.send_datagram((from, to), bytes, now, &mut plan);
        plan.into_iter().filter_map(datagram_arrival).collect()
    }

    fn route_segment(
        &mut self,
        from: usize,
        to: usize,
        segment: &Segment,
        bytes: &Bytes,
        now: Instant,
    ) -> Vec<Arrival> {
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
            let [to_receiver, to_sender] = segment.resets();
            // A reset that overtook data would be ignored by the kernel.
            let after_data = |pair| self.last.get(&pair).map_or(now, |last| now.max(*last));
            return vec![
                Arrival { at: after_data((from, to)), to, bytes: to_receiver.into() },
                Arrival { at: after_data((to, from)), to: from, bytes: to_sender.into() },
            ];
        }

        let Some(arrives) = self.links.carry_segment((from, to), bytes.len(), now) else { return Vec::new() };
        let last = self.last.entry((from, to)).or_insert(arrives);
        *last = arrives.max(*last);
        vec![Arrival { at: *last, to, bytes: bytes.clone() }]
    }

    fn scan_for_leak(&mut self, from: usize, bytes: &[u8]) {
        if self.leak.is_none() {
            self.leak = leak_in(bytes).map(|plaintext| (from, plaintext));
        }
    }
}

fn datagram_arrival((at, delivery): (Instant, Delivery)) -> Option<Arrival> {
    if let Delivery::Datagram { to, bytes } = delivery { Some(Arrival { at, to, bytes }) } else { None }
}

fn has_end_on(flow: &Flow, node: usize) -> bool {
    flow.iter().any(|end| index_of(*end.ip()) == Some(node))
}

fn is_http(packet: &Packet) -> bool {
    let Protocol::Segment(segment) = &packet.protocol else { return false };
    segment.flow().iter().any(|end| end.port() == HTTP_PORT)
}

/// Forwards packets until dropped.
#[derive(Debug)]
pub(super) struct Router {
    tasks: JoinSet<Unready>,
}

impl Router {
    /// Starts one task that reads each device, and one that writes to all. The caller must be inside a tokio runtime.
    pub(super) fn start(devices: Vec<AsyncDevice>, routes: &SharedRoutes) -> Self {
        let devices: Arc<[AsyncDevice]> = devices.into();
        let (sender, arrivals) = mpsc::channel(IN_FLIGHT_MAX);
        let mut tasks = JoinSet::new();
        for index in 0..devices.len() {
            tasks.spawn(read_device(devices.clone(), index, routes.clone(), sender.clone()));
        }
        tasks.spawn(deliver(devices, routes.clone(), arrivals));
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

/// Routes each packet that one namespace sends. Returns only if the device fails.
async fn read_device(
    devices: Arc<[AsyncDevice]>,
    index: usize,
    routes: SharedRoutes,
    sender: mpsc::Sender<Arrival>,
) -> Unready {
    let mut buffer = vec![0; PACKET_BYTES_MAX];
    loop {
        let length = match devices[index].recv(&mut buffer).await.at(format!("the line of server {index}")) {
            Ok(length) => length,
            Err(broken) => return broken,
        };

        let packet = Bytes::copy_from_slice(&buffer[..length]);
        let arrivals = routes.lock().route(&packet);
        for arrival in arrivals {
            if sender.try_send(arrival).is_err() {
                routes.lock().count_drop(NO_ROOM);
            }
        }
    }
}

/// Holds each routed packet until its time, and then writes it to its device. It never returns.
async fn deliver(devices: Arc<[AsyncDevice]>, routes: SharedRoutes, mut arrivals: mpsc::Receiver<Arrival>) -> Unready {
    let begun = routes.lock().begun;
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
                    && devices[packet.to].send(&packet.bytes).await.is_err()
                {
                    routes.lock().count_drop(NOT_TAKEN);
                }
            }
            arrival = arrivals.recv() => {
                // The readers report their own failure.
                let Some(Arrival { at, to, bytes }) = arrival else { return std::future::pending().await };
                number += 1;
                if in_flight.len() < IN_FLIGHT_MAX {
                    in_flight.push(std::cmp::Reverse(InFlight { at, number, to, bytes }));
                } else {
                    routes.lock().count_drop(NO_ROOM);
                }
            }
        }
    }
}
