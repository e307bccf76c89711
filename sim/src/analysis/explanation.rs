//! Describes a scenario in prose.

use serde::Serialize;

use crate::checker::settle_bound;
use crate::models::network::Links;
use crate::scenario::{Action, Scenario, Tuning, words};

/// A later start is listed as an event.
const LATE_START_MS: u64 = 1_000;

/// The output of `knot-sim explain`.
#[derive(Clone, Debug, Serialize)]
pub struct Explanation {
    /// The zones, sorted by name. Their order also labels `latencies_ms`.
    pub zones: Vec<Zone>,
    /// One-way latency without jitter, from the row's zone to the column's.
    pub latencies_ms: Vec<Vec<f64>>,
    /// Baseline network, disk and server settings.
    pub conditions: Vec<String>,
    /// Sentences that summarize the requests.
    pub clients: Vec<String>,
    /// The faults and late starts, in time order.
    pub events: Vec<Event>,
    /// Sentences that say what the run must guarantee.
    pub promises: Vec<String>,
}

/// One zone of a scenario.
#[derive(Clone, Debug, Serialize)]
pub struct Zone {
    /// The zone's name.
    pub zone: String,
    /// The names of its servers, in the scenario's order.
    pub servers: Vec<String>,
}

/// A fault or a late start.
#[derive(Clone, Debug, Serialize)]
pub struct Event {
    /// Time since the start of the run.
    pub at_ms: u64,
    /// How long it lasts; `None` if it is permanent.
    pub for_ms: Option<u64>,
    /// What happens, with servers by name.
    pub text: String,
}

impl Explanation {
    /// Describes a scenario without running it.
    #[must_use]
    pub fn of(scenario: &Scenario) -> Self {
        Self::with_tuning(scenario, &Tuning::default())
    }

    pub(crate) fn with_tuning(scenario: &Scenario, tuning: &Tuning) -> Self {
        let mut events = late_starts(scenario);
        events.extend(scenario.faults.iter().map(|fault| Event {
            at_ms: fault.at_ms,
            for_ms: fault.for_ms,
            text: words::fault(fault, &scenario.nodes, tuning),
        }));
        events.sort_by_key(|event| event.at_ms);

        Self {
            zones: zones(scenario),
            latencies_ms: latencies(scenario),
            conditions: conditions(scenario),
            clients: clients(scenario),
            events,
            promises: promises(scenario),
        }
    }
}

fn zones(scenario: &Scenario) -> Vec<Zone> {
    let servers = |zone: &str| {
        let members = scenario.nodes.iter().filter(|node| node.zone == zone);
        members.map(|node| node.name.clone()).collect()
    };
    scenario.zones().into_iter().map(|zone| Zone { zone: zone.to_owned(), servers: servers(zone) }).collect()
}

/// The one-way latency in milliseconds for each pair of zones.
fn latencies(scenario: &Scenario) -> Vec<Vec<f64>> {
    // Measure from a zone's first server to a zone's last, so that the diagonal shows the latency within the zone.
    let mut senders: Vec<usize> = Vec::new();
    let mut receivers: Vec<usize> = Vec::new();
    for zone in scenario.zones() {
        senders.extend(scenario.nodes.iter().position(|node| node.zone == zone));
        receivers.extend(scenario.nodes.iter().rposition(|node| node.zone == zone));
    }

    let links = Links::new(scenario.seed, &scenario.network, &scenario.nodes);
    let mut rows: Vec<Vec<f64>> = Vec::new();
    for from in senders {
        rows.push(receivers.iter().map(|to| links.base_latency(from, *to).as_secs_f64() * 1e3).collect());
    }
    rows
}

/// Describes what holds throughout the run: the network, the disks and unusual servers.
fn conditions(scenario: &Scenario) -> Vec<String> {
    let network = &scenario.network;
    let mut conditions = vec![format!("Jitter adds up to {} %.", network.jitter_percent)];
    for (per_mille, what) in [
        (network.loss_per_mille, "are lost"),
        (network.duplicate_per_mille, "arrive twice"),
        (network.reorder_per_mille, "are reordered"),
    ] {
        if per_mille > 0 {
            conditions.push(format!("Throughout, {} of datagrams {what}.", words::percent(per_mille)));
        }
    }

    let least = micros(scenario.disk.commit_min_us);
    let most = micros(scenario.disk.commit_max_us);
    conditions.push(format!("A commit to disk takes {least} to {most}."));

    for node in &scenario.nodes {
        if node.clock_offset_s != 0 {
            conditions.push(format!("The wall clock of {} is off by {} s.", node.name, node.clock_offset_s));
        }
        if node.clock_drift_ppm != 0 {
            conditions.push(format!("The clock of {} drifts by {} ppm.", node.name, node.clock_drift_ppm));
        }
        if node.own_cluster {
            conditions.push(format!("{} starts as a separate, empty cluster.", node.name));
        }
        if node.later_version {
            conditions.push(format!("{} runs a later version and sends unknown message types.", node.name));
        }
        if node.hostile {
            conditions.push(format!("{} is hostile and sends forged changes.", node.name));
        }
    }
    conditions
}

fn micros(micros: u64) -> String {
    if micros < 1_000 { format!("{micros} us") } else { words::millis(micros / 1_000) }
}

fn clients(scenario: &Scenario) -> Vec<String> {
    let scenario = scenario.clone().expanded();
    let operations = &scenario.operations;
    let Some((first, last)) = operations.first().zip(operations.last()) else {
        return vec!["No requests.".to_owned()];
    };

    let reads = operations.iter().filter(|operation| operation.action == Action::Read).count();
    let zoned = operations.iter().filter(|operation| operation.target.zone.is_some()).count();
    let waiting = operations.iter().filter(|operation| operation.replicas > 0).count();
    let documents: std::collections::BTreeSet<_> = operations.iter().map(|operation| &operation.target).collect();

    let mut sentences = vec![format!(
        "Between {} and {} clients make {} writes and {reads} reads of {} documents.",
        micros(first.at_us),
        micros(last.at_us),
        operations.len() - reads,
        documents.len()
    )];
    if zoned > 0 {
        sentences.push(format!("{zoned} of these target zone-scoped documents."));
    }
    if waiting > 0 {
        sentences.push(format!("{waiting} writes wait for replicas."));
    }
    sentences
}

fn late_starts(scenario: &Scenario) -> Vec<Event> {
    let late = scenario.nodes.iter().filter(|node| node.start_at_ms > LATE_START_MS);
    late.map(|node| Event {
        at_ms: node.start_at_ms,
        for_ms: None,
        text: format!("{} starts for the first time", node.name),
    })
    .collect()
}

/// Describes what every run must guarantee, and then the scenario's own deadlines.
fn promises(scenario: &Scenario) -> Vec<String> {
    let bound = settle_bound(scenario.nodes.len()).as_secs();
    let quiet = words::millis(scenario.quiet_at_ms);
    let healed = match scenario.core.as_slice() {
        [] => "there are no faults or writes".to_owned(),
        core => {
            let names = core.iter().filter_map(|node| scenario.nodes.get(*node)).map(|node| node.name.as_str());
            let names: Vec<&str> = names.collect();
            format!("there are no writes, and only {} are healed", names.join(", "))
        }
    };
    let kept = if scenario.loss_allowed { " unless the only disk that held it is gone" } else { "" };

    let mut promises = vec![
        format!(
            "Always: no write is acknowledged or sent before it is durable, none is lost once it is acknowledged{kept}, \
             no document leaves its zone, every value comes from a write, no healthy server that can be reached is \
             declared failed, every queue stays under its limit."
        ),
        format!(
            "From {quiet} on {healed}. Within {bound} s each of these servers must see every live server \
             and no other, and all must hold the same documents, each with every acknowledged write in its history."
        ),
        "Then the cluster must send only probes.".to_owned(),
    ];

    let deadlines = [
        (scenario.promises.settled_within_ms, "after the last fault all servers must have converged"),
        (scenario.promises.everywhere_within_ms, "after its acknowledgement each write must be everywhere"),
        (scenario.promises.noticed_within_ms, "after a crash all running servers must have detected it"),
    ];
    for (within_ms, what) in deadlines {
        if let Some(within_ms) = within_ms {
            promises.push(format!("{} {what}.", words::millis(within_ms)));
        }
    }
    promises
}
