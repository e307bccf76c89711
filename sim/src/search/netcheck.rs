//! Runs netcheck's probes and diagnosis across a faulty link, and compares the result with the fault.
//!
//! Node 0 checks node 1. It gets the opposite direction only if it reaches node 1 directly or through node 2.

mod sockets;

use std::collections::BTreeMap;
use std::ops::{ControlFlow, Range};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use knot_netcheck::{Cause, Diagnosis, Limits, Pair, Party, Prober, Responder, Service, Target, Verdict, diagnose};

use self::sockets::{Fabric, NODES, ProbeHost, address};
use crate::draw::Draw;
use crate::models::network::Links;
use crate::primitives::jobs::{each, into_inner, lock};
use crate::scenario::{FaultKind, NetworkSpec, NodeSpec, Packets, Spread};

/// How long a probe holds its connection open.
const HOLD: Duration = Duration::from_secs(60);
const ROUND_TRIP_LIMIT_MS: u32 = 500;
/// The number of cases in [`GroundTruth::from_seed`].
const CASES: u64 = 19;

/// How well netcheck diagnosed one kind of fault.
#[derive(Debug, Default)]
pub(crate) struct Tally {
    pub(crate) runs: u64,
    /// The runs whose first finding was the expected one.
    pub(crate) right: u64,
    /// The runs in which a harmful fault got the verdict "healthy".
    pub(crate) falsely_healthy: u64,
    /// The runs that blamed the node without the fault.
    pub(crate) wrong_side: u64,
    /// How often each cause was named first.
    pub(crate) first_causes: BTreeMap<&'static str, u64>,
}

/// The fault that a link really has, and the cause that netcheck should name.
struct GroundTruth {
    name: &'static str,
    fault: Option<FaultKind>,
    cause: Option<Cause>,
}

/// Checks one link for each seed, and returns the results by the name of the fault.
pub(crate) fn campaign(seeds: Range<u64>, thorough: bool, jobs: usize) -> BTreeMap<&'static str, Tally> {
    let table = Mutex::new(BTreeMap::<_, Tally>::new());
    each(seeds, jobs, |seed| {
        let truth = GroundTruth::from_seed(seed);
        let runtime = tokio::runtime::Builder::new_current_thread().enable_time().start_paused(true).build();
        let diagnosis = runtime.expect("a runtime without I/O").block_on(check(seed, truth.fault.clone(), thorough));
        lock(&table).entry(truth.name).or_default().add(&truth, &diagnosis);
        ControlFlow::Continue(())
    });
    into_inner(table)
}

impl GroundTruth {
    /// Consecutive seeds take turns through the cases, and draw their parameters.
    fn from_seed(seed: u64) -> Self {
        let mut draw = Draw::new(seed, "netcheck fault");
        let node = draw.index(2);
        let left = vec![node];
        let right = vec![1 - node];
        let one_way = draw.chance(500);
        let per_mille = draw.between(150, 400);
        let packets = Packets { per_mille, left: left.clone(), right: right.clone(), one_way };
        let bytes_per_s = draw.between(2_000, 30_000);

        match seed % CASES {
            0 => Self::harmful("partition", Cause::Partitioned, FaultKind::Partition { left, right, one_way: false }),
            1 => {
                Self::harmful("partition, one way", Cause::OneWay, FaultKind::Partition { left, right, one_way: true })
            }
            2 => Self::harmful("datagrams_blocked", Cause::UdpBlocked, FaultKind::DatagramsBlocked { left, right }),
            3 => {
                let extra_ms = draw.between(50, 3_000);
                Self::harmful(
                    "gray",
                    Cause::Loss,
                    FaultKind::Gray { left, right, one_way, extra_ms, loss_per_mille: per_mille },
                )
            }
            4 => Self::harmful("loss", Cause::Loss, FaultKind::Loss(packets)),
            5 => Self::harmful("corrupt", Cause::Loss, FaultKind::Corrupt(packets)),
            6 => Self::harmful("lag", Cause::Slow, FaultKind::Lag { node, extra_ms: draw.between(300, 900) }),
            7 => {
                let queue_bytes = *draw.pick(&[2_000, 20_000]);
                Self::harmful("throttle", Cause::Bandwidth, FaultKind::Throttle { node, bytes_per_s, queue_bytes })
            }
            8 => Self::harmful("slow_reader", Cause::Bandwidth, FaultKind::SlowReader { node, bytes_per_s }),
            9 => Self::harmful("mtu", Cause::MtuBlackHole, FaultKind::Mtu { node, bytes: 200 + draw.index(1_000) }),
            10 => Self::harmful("reset", Cause::ConnectionCut, FaultKind::Reset { node }),
            11 => Self::harmful("half_open", Cause::ConnectionCut, FaultKind::HalfOpen { node }),
            12 => Self::harmful("streams_stall", Cause::PortFiltered, FaultKind::StreamsStall { node }),
            13 => Self::harmful("crash", Cause::PortClosed, FaultKind::Crash { node: 1, power: false, moves: false }),
            14 => Self::harmful("power cut", Cause::HostDown, FaultKind::Crash { node: 1, power: true, moves: false }),
            15 => Self::harmful(
                "clock",
                Cause::ClockSkew,
                FaultKind::Clock { node, offset_s: draw.between(61, 86_400).cast_signed() },
            ),
            16 => Self::harmless("duplicate", FaultKind::Duplicate(packets)),
            17 => Self::harmless("reorder", FaultKind::Reorder(packets)),
            _ => Self { name: "none", fault: None, cause: None },
        }
    }

    /// A fault for which netcheck must name `cause` first.
    fn harmful(name: &'static str, cause: Cause, fault: FaultKind) -> Self {
        Self { name, fault: Some(fault), cause: Some(cause) }
    }

    /// A fault that netcheck must not report.
    fn harmless(name: &'static str, fault: FaultKind) -> Self {
        Self { name, fault: Some(fault), cause: None }
    }

    /// The node that no finding may blame, if the fault lies with the other one.
    fn innocent_node(&self) -> Option<usize> {
        match &self.fault {
            Some(FaultKind::Partition { left, one_way: true, .. }) => left.first().copied(),
            Some(
                FaultKind::Crash { node, .. }
                | FaultKind::Lag { node, .. }
                | FaultKind::Throttle { node, .. }
                | FaultKind::SlowReader { node, .. }
                | FaultKind::Mtu { node, .. }
                | FaultKind::Reset { node }
                | FaultKind::HalfOpen { node }
                | FaultKind::StreamsStall { node }
                | FaultKind::Clock { node, .. },
            ) => Some(1 - node),
            _ => None,
        }
    }
}

impl Tally {
    fn add(&mut self, truth: &GroundTruth, diagnosis: &Diagnosis) {
        let first = diagnosis.findings.first().map(|finding| finding.cause);
        let is_blamed = |node: usize| diagnosis.findings.iter().any(|finding| finding.at == Some(node.to_string()));

        self.runs += 1;
        self.right += u64::from(first == truth.cause);
        self.falsely_healthy += u64::from(truth.cause.is_some() && diagnosis.verdict == Verdict::HEALTHY);
        self.wrong_side += u64::from(truth.innocent_node().is_some_and(is_blamed));
        *self.first_causes.entry(first.map_or("well", Cause::code)).or_default() += 1;
    }
}

/// Probes the link between nodes 0 and 1, and returns netcheck's diagnosis.
async fn check(seed: u64, fault: Option<FaultKind>, thorough: bool) -> Diagnosis {
    let fabric = faulty_network(seed, fault);
    let hosts: [_; NODES] = std::array::from_fn(|node| Arc::new(ProbeHost { fabric: fabric.clone(), node }));
    let responders = hosts.clone().map(|host| Responder::new(host));
    tokio::spawn(fabric.run(responders.clone()));

    let [near, far, relay] = hosts.map(|host| Prober {
        network: host.clone(),
        thorough,
        hold: HOLD,
        ..Prober::new(host.keys().pop(), host.identity())
    });
    let target = |node| Target { host: address(node).ip().to_string(), port: address(node).port(), web: None };

    let limits = Limits { round_trip_ms: ROUND_TRIP_LIMIT_MS, ..Limits::default() };
    let mut pair = Pair { from: Party::named("0"), to: Party::named("1"), limits, ..Pair::default() };
    let (mut forward, channel) = near.probe(&target(1)).await;

    // Without a direct connection, try to reach node 1 through node 2.
    if channel.is_none() && near.connect(&target(2)).await.is_some() {
        pair.relayed = relay.connect(&target(1)).await.is_some();
        pair.alive = Some(pair.relayed);
    }

    // Node 1 probes the opposite direction only if node 0 can ask it to.
    if channel.is_some() || pair.relayed {
        let (mut backward, _) = far.probe(&target(0)).await;
        forward.set_delivered(responders[1].heard(forward.run));
        backward.set_delivered(responders[0].heard(backward.run));
        pair.backward.push(backward);
    }

    pair.forward.push(forward);
    diagnose(&pair)
}

/// Draws a healthy network, and injects the fault into it.
fn faulty_network(seed: u64, fault: Option<FaultKind>) -> Arc<Fabric> {
    let mut draw = Draw::new(seed, "netcheck network");
    let spec = NetworkSpec {
        near_us: *draw.pick(&[200, 5_000, 40_000, 120_000]),
        jitter_percent: draw.between(0, 20),
        spread: *draw.pick(&[Spread::Even, Spread::Tail]),
        loss_per_mille: draw.between(0, 2),
        ..NetworkSpec::default()
    };
    let fabric = Fabric::new(Links::new(seed, &spec, &["0", "1", "2"].map(|name| NodeSpec::new(name, "zone"))));

    match fault {
        Some(fault @ (FaultKind::Reset { .. } | FaultKind::HalfOpen { .. })) => {
            // These faults hit only open streams, so they come while the probe holds its connection.
            let fabric = fabric.clone();
            let delay = Duration::from_millis(draw.between(1_000, 55_000));
            tokio::spawn(async move {
                tokio::time::sleep(delay).await;
                fabric.inject(&fault);
            });
        }
        Some(fault) => fabric.inject(&fault),
        None => {}
    }
    fabric
}
