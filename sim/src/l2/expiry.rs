//! Expiry under faults: services register at three servers, and one server after another has a fault.
//!
//! The services never write to the server that has the fault, so every renewal is on the healthy side. The checker
//! knows only what the services sent and when, and reads all servers five times a second:
//!
//! 1. No server shows a document as deleted before the time to live of its last acknowledged renewal has passed. That
//!    includes the server with the fault, whose view may be old, and whose clock may be wrong.
//! 2. Without a fault, every server has deleted a document two seconds after that time.
//! 3. At the end, no document is left.

use std::collections::BTreeMap;
use std::fmt::Write as _;
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use knot_engine::{ExpiryFault, Faults, Instant};
use serde_json::json;
use tokio::task::JoinSet;
use tokio::time::sleep;

use super::Planted;
use super::cluster::is_success;
use super::simulation::Simulation;
use crate::checker::Invariant;
use crate::draw::Draw;
use crate::level::caught;
use crate::report::Report;
use crate::scenario::Scenario;
use crate::servers::{Request, joined, rows};
use crate::shared::Shared;

const SERVERS: Range<usize> = 0..3;
const SERVICES: u64 = 8;
const FAULTS: u64 = 3;
const FIRST_FAULT_MS: u64 = 20_000;
const FAULT_EVERY_MS: u64 = 55_000;
const END_MS: u64 = FIRST_FAULT_MS + FAULTS * FAULT_EVERY_MS;
/// Services leave a server this long before its fault.
const AVOIDED_MS: u64 = 2_000;
/// After a fault, servers may need this long to find each other.
const RECOVERS_MS: u64 = 25_000;
const DELETED_WITHIN: Duration = Duration::from_secs(2);
const POLL_INTERVAL: Duration = Duration::from_millis(200);
const LIST: &str = "/api/documents/services";

/// A mistake that the checker must find.
#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
#[value(rename_all = "snake_case")]
#[non_exhaustive]
pub enum Sabotage {
    /// A server deletes without asking the others for renewals.
    ExpiryUnchecked,
    /// A server goes by its own wall clock.
    OwnClockTrusted,
    /// A partitioned server deletes.
    MinorityExpires,
}

type Cluster = super::cluster::Cluster<Sabotage>;

/// What the services know of their registrations.
#[derive(Debug, Default)]
struct Registry {
    services: BTreeMap<u64, Registration>,
    renewals: u64,
}

#[derive(Clone, Copy, Debug)]
struct Registration {
    /// No server may have deleted the document between these two times.
    alive: (Instant, Instant),
    /// The latest deadline that any request can have set. `None` while one is on its way.
    ends: Option<Instant>,
}

/// The servers and faults of a seed.
#[must_use]
pub fn scenario(seed: u64) -> Scenario {
    let mut draw = Draw::new(seed, "expiry");
    let mut toml = format!(
        "quiet_at_ms = {END_MS}\nhasty = true\n\
         nodes = [{{ name = 'n0', zone = 'gb' }}, {{ name = 'n1', zone = 'gb' }}, {{ name = 'n2', zone = 'us' }}]\n"
    );
    for number in 0..FAULTS {
        let node = draw.index(SERVERS.end);
        let others: Vec<usize> = SERVERS.filter(|other| *other != node).collect();
        let kind = match draw.index(6) {
            0 | 1 => format!("'partition'\nleft = [{node}]\nright = {others:?}"),
            2 => format!("'clock'\nnode = {node}\noffset_s = {}", draw.pick(&[40, 3_600, -3_600, 31_536_000])),
            3 => format!("'restore'\nnode = {node}\ndown_ms = 1000"),
            4 => format!("'crash'\nnode = {node}\npower = true"),
            _ => format!("'streams_stall'\nnode = {node}"),
        };
        let (at_ms, for_ms) = (FIRST_FAULT_MS + number * FAULT_EVERY_MS, draw.between(5_000, 20_000));
        writeln!(toml, "[[faults]]\nat_ms = {at_ms}\nfor_ms = {for_ms}\nkind = {kind}").expect("a string grows");
    }
    Scenario { seed, ..Scenario::from_toml(&toml).expect("it is valid") }
}

/// Runs one seed.
#[must_use]
pub fn run(seed: u64, sabotage: Option<Sabotage>) -> Report {
    caught(scenario(seed), |scenario| play(scenario, sabotage))
}

fn play(scenario: Scenario, sabotage: Option<Sabotage>) -> Report {
    let faults = match sabotage {
        Some(Sabotage::ExpiryUnchecked) => ExpiryFault::ExpiryUnchecked.into(),
        Some(Sabotage::OwnClockTrusted) => ExpiryFault::OwnClockTrusted.into(),
        Some(Sabotage::MinorityExpires) => ExpiryFault::MinorityExpires.into(),
        None => Faults::default(),
    };
    let mut simulation = Simulation::new(scenario, Planted { faults, defect: None });
    let cluster = Arc::new(Cluster::new(&mut simulation, 0..0, sabotage));
    let registry = Shared::new(Registry::default());
    let shared = registry.clone();
    let mut report = simulation.run(async move {
        cluster.sleep_until_ms(FIRST_FAULT_MS / 2).await;
        let mut clients = JoinSet::new();
        for service in 0..SERVICES {
            clients.spawn(register(cluster.clone(), shared.clone(), service));
        }
        for node in SERVERS {
            clients.spawn(watch(cluster.clone(), shared.clone(), node));
        }
        while let Some(ended) = clients.join_next().await {
            joined(ended);
        }
        for node in SERVERS {
            if let Err(why) = cluster.until(node, &Request::get(LIST), |answer| answer.body["data"] == json!([])).await
            {
                cluster.violation(Invariant::Convergence, node, format!("a document never expires: {why}"));
            }
        }
    });
    (report.counts.faults, report.counts.acknowledged) = (FAULTS, registry.get().renewals);
    report
}

/// Renews one document, and sometimes lets it lapse.
async fn register(cluster: Arc<Cluster>, registry: Shared<Registry>, service: u64) {
    let mut draw = Draw::new(cluster.scenario.seed * SERVICES + service, "service");
    let ttl = Duration::from_secs(draw.between(2, 6));
    let request =
        Request::json("PUT", &format!("{LIST}/{service}?ttl={}s", ttl.as_secs()), &json!({"tags": [service]}));
    while cluster.now() < at_ms(END_MS) {
        let sent = cluster.now();
        let healthy: Vec<usize> = SERVERS.filter(|node| faulty(&cluster.scenario, sent) != Some(*node)).collect();
        let node = *draw.pick(&healthy);
        let before = registry.get().services.get_mut(&service).map(|known| {
            known.ends = None;
            known.alive
        });
        let answer = cluster.ask(node, &request).await.filter(is_success);
        let (now, mut alive) = (cluster.now(), before.unwrap_or_default());
        if let Some(answer) = answer {
            let is_continuous = now < alive.1;
            if is_continuous && alive.0 <= sent && answer.status == 201 {
                cluster.violation(
                    Invariant::AcknowledgedKept,
                    node,
                    format!("service {service} was renewed and has expired"),
                );
            }
            // After a lapse, a server rightly shows the delete until the new document has reached it.
            let shown_from =
                if faulty(&cluster.scenario, now).is_some() { calm_from(&cluster.scenario, now) } else { now };
            alive = (if is_continuous { alive.0 } else { shown_from + DELETED_WITHIN }, sent + ttl);
            registry.get().renewals += 1;
        }
        registry.get().services.insert(service, Registration { alive, ends: Some(now + ttl) });
        // Every second service renews for ever.
        let lapses = service % 2 == 1 && draw.index(10) == 0;
        let wait_percent = if lapses { draw.between(100, 300) } else { draw.between(20, 80) };
        sleep(ttl * u32::try_from(wait_percent).unwrap_or(0) / 100).await;
    }
}

async fn watch(cluster: Arc<Cluster>, registry: Shared<Registry>, node: usize) {
    while cluster.now() < at_ms(END_MS) {
        sleep(POLL_INTERVAL).await;
        let (sent, known) = (cluster.now(), registry.get().services.clone());
        let Some(answer) = cluster.ask(node, &Request::get(LIST)).await.filter(is_success) else { continue };
        let now = cluster.now();
        for (service, Registration { alive, ends }) in known {
            let is_listed = rows(&answer.body["data"]).any(|row| row["key"] == json!(service.to_string()));
            if !is_listed
                && alive.0 <= sent
                && now < alive.1
                && !is_restored_to_before(&cluster.scenario, node, alive.0, now)
            {
                cluster.violation(
                    Invariant::AcknowledgedKept,
                    node,
                    format!("service {service} was renewed and has expired"),
                );
            }
            let is_overdue =
                ends.is_some_and(|ends| ends + DELETED_WITHIN < sent && calm_from(&cluster.scenario, ends) == ends);
            let is_unchanged = registry.get().services[&service].ends == ends;
            if is_listed && is_overdue && is_unchanged && faulty(&cluster.scenario, now).is_none() {
                cluster.violation(Invariant::SpreadInTime, node, format!("service {service} outlives its deadline"));
            }
        }
    }
}

/// The time from just before each fault until the cluster has recovered, and the server that has it.
fn disturbances(scenario: &Scenario) -> impl Iterator<Item = (Range<Instant>, usize)> {
    scenario.faults.iter().filter_map(|fault| {
        let fields = json!(fault);
        let node = fields["node"].as_u64().or_else(|| fields["left"][0].as_u64())?;
        Some((at_ms(fault.at_ms - AVOIDED_MS)..at_ms(fault.ends_at_ms()? + RECOVERS_MS), node.try_into().ok()?))
    })
}

fn faulty(scenario: &Scenario, at: Instant) -> Option<usize> {
    disturbances(scenario).find(|(time, _)| time.contains(&at)).map(|(_, node)| node)
}

fn calm_from(scenario: &Scenario, at: Instant) -> Instant {
    disturbances(scenario).find(|(time, _)| time.contains(&at)).map_or(at, |(time, _)| time.end)
}

/// Whether the server's disk may be from a time when the document was rightly deleted.
fn is_restored_to_before(scenario: &Scenario, node: usize, alive_from: Instant, now: Instant) -> bool {
    disturbances(scenario).any(|(time, of)| of == node && time.contains(&now) && time.start < alive_from)
}

const fn at_ms(milliseconds: u64) -> Instant {
    Instant::from_micros(milliseconds * 1_000)
}
