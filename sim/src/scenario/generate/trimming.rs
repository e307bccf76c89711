//! The scenarios of [`Profile::Trimming`]: a retention of seconds, and a few documents with long histories.
//!
//! An *outsider* is a server that the cluster did not wait for before it trimmed. Restores, lost disks, late joins and
//! force-leaves create outsiders, and only odd seeds have them.
//!
//! A *board* is a small document whose arrays and counters get concurrent edits.

use super::faults::{Class, FaultGenerator, Pace};
use super::{FAULTS_BEGIN_MS, Length, Profile, Shape};
use crate::draw::Draw;
use crate::scenario::BOARDS;
use crate::scenario::operations::{BEGIN_MS, boards};
use crate::scenario::{Action, ClientSpec, DocumentKind, Fault, FaultKind, Scenario};

/// Stability rounds advance only while all members are reachable, so faults are rarer than in other profiles.
const PACE: Pace = Pace { gaps_ms: [2_000, 4_000, 6_000], reserve_ms: 1_000 };
/// The faults that matter most to trimming. Each entry joins the usual classes [`FAVOURED_TIMES`] times.
const FAVOURED: [Class; 5] =
    [Class::Partition, Class::Partition, Class::Restore, Class::DiskFull, Class::CrashAtStorage];
const FAVOURED_TIMES: usize = 4;
/// The faults of [`vary_absences`] end by this time.
const ABSENCES_NEED_MS: u64 = 20_000;
/// When the burst of concurrent list edits ends.
const BURST_ENDS_MS: u64 = 2_000;
/// How long all servers increment one counter before a late join.
const COUNTING_MS: u64 = 5_000;
/// This many operations of the usual workload are drawn each second. Those on documents of a zone are kept.
const ZONE_DRAWS_PER_SECOND: u64 = 3;

/// Starts from the seed's calm scenario, and adds a retention, faults and clients.
pub(super) fn generate(seed: u64, shape: &Shape) -> Scenario {
    let mut draw = Draw::new(seed, "trimming");
    let drawn_nodes = 3 + draw.index(3);
    let nodes = shape.nodes.or(Some(drawn_nodes));
    let length = shape.length.or(Some(Length::Medium));
    let mut scenario = Scenario::generate(seed, &Shape { profile: Profile::Calm, nodes, length, ..*shape });
    for node in &mut scenario.nodes {
        node.hostile = false;
        node.start_at_ms = 0;
    }
    scenario.clients = clients(shape.document, scenario.quiet_at_ms);

    let has_outsiders = seed % 2 == 1;
    scenario.bounds.history_ms = Some(*draw.pick(&[1_000, 2_000, 4_000]));
    scenario.bounds.versions = Some(*draw.pick(&[1, 2, 5]));
    if has_outsiders && draw.chance(700) {
        scenario.bounds.force_leave_after_ms = Some(draw.between(500, 4_000));
    }

    let mut generator = FaultGenerator::new(&scenario, Profile::All);
    generator.classes.extend(FAVOURED.repeat(FAVOURED_TIMES));
    if !has_outsiders {
        generator.classes.retain(|class| !matches!(class, Class::Restore | Class::DiskLost));
    }
    scenario.faults = generator.generate(FAULTS_BEGIN_MS, PACE);
    if has_outsiders && draw.chance(500) {
        add_late_join(&mut scenario, &mut draw);
    }
    vary_absences(&mut scenario);
    scenario.loss_allowed = scenario.may_lose_writes();

    reduce_operations(&mut scenario, &mut draw);
    scenario
}

/// In some seeds, lets servers forget a member that is down, or miss its end.
fn vary_absences(scenario: &mut Scenario) {
    let draw = &mut Draw::new(scenario.seed, "absences");
    if scenario.has_outsider() || scenario.quiet_at_ms < ABSENCES_NEED_MS || draw.chance(400) {
        return;
    }

    let mut nodes: Vec<usize> = (0..scenario.nodes.len()).collect();
    draw.shuffle(&mut nodes);
    let [absent, author, ..] = nodes[..] else { return };
    let mut at_ms = draw.between(4_000, 6_000);
    let mut outage = |draw: &mut Draw, node: usize, for_ms: u64| {
        let crash = FaultKind::Crash { node, power: draw.chance(500), moves: false };
        let kind = if draw.chance(500) { crash } else { FaultKind::Stop { node, moves: false } };
        let fault = Fault::new(at_ms, Some(for_ms), kind);
        at_ms += draw.between(1_500, 3_000);
        fault
    };

    if draw.chance(500) {
        // The author writes to its zone, and goes down before the absent server returns.
        let zone = scenario.nodes[author].zone.clone();
        scenario.nodes[absent].zone.clone_from(&zone);
        let has_servers = |zone: &String| scenario.nodes.iter().any(|node| node.zone == *zone);
        scenario.network.links.retain(|link| link.between.iter().all(has_servers));
        scenario.operations.retain(|operation| operation.node != absent || operation.target.zone.is_none());
        let writer = client("orders", 2, 300, &[Action::Merge]);
        scenario.clients.push(ClientSpec { nodes: vec![author], zone: Some(zone), ..writer });
        scenario.faults = vec![outage(draw, absent, 5_000), outage(draw, author, 10_000)];
    } else {
        // The others restart once they have stopped listing the absent server.
        scenario.bounds.retention_s = 1;
        scenario.faults = vec![outage(draw, absent, 14_000)];
        for &node in nodes[1..].iter().take(4) {
            let restart = outage(draw, node, 300);
            scenario.faults.push(Fault { at_ms: restart.at_ms + 1_500, ..restart });
        }
    }
}

/// Makes the last server start late and partitioned, so that it takes writes before it reaches the cluster.
fn add_late_join(scenario: &mut Scenario, draw: &mut Draw) {
    let end_ms = scenario.quiet_at_ms;
    let joiner = scenario.nodes.len() - 1;
    let start_at_ms = draw.between(end_ms / 4, end_ms * 3 / 4);
    let partition = FaultKind::Partition { left: vec![joiner], right: (0..joiner).collect(), one_way: false };
    scenario.faults.push(Fault::new(start_at_ms, Some(draw.between(1, end_ms / 4)), partition));
    scenario.nodes[joiner].start_at_ms = start_at_ms;

    // The others increment a counter until then, so that the joiner adopts a base with concurrent changes.
    scenario.clients.push(ClientSpec {
        nodes: (0..joiner).collect(),
        from_ms: start_at_ms.saturating_sub(COUNTING_MS).max(BEGIN_MS),
        until_ms: Some(start_at_ms.max(BURST_ENDS_MS).min(end_ms)),
        ..client("counters", 1, 60, &[Action::Increment])
    });
}

/// Reduces the usual workload to a sample of the operations on zone documents, and draws the edits of boards again.
fn reduce_operations(scenario: &mut Scenario, draw: &mut Draw) {
    let end_ms = scenario.quiet_at_ms;
    scenario.operations.retain(|operation| operation.target.collection != BOARDS);
    let kept_per_mille = ZONE_DRAWS_PER_SECOND * end_ms / scenario.operations.len().max(1) as u64;
    scenario.operations.retain(|operation| operation.target.zone.is_some() && draw.chance(kept_per_mille));

    if scenario.document == DocumentKind::Automerge {
        boards::add(scenario.seed, scenario.nodes.len(), BEGIN_MS..end_ms, &mut scenario.operations);
    }
}

/// The clients that every trimming scenario has.
fn clients(document: DocumentKind, end_ms: u64) -> Vec<ClientSpec> {
    let nest = if document == DocumentKind::Automerge { Action::Nest } else { Action::Merge };
    vec![
        client("lists", 1, 400, &[Action::Patch]),
        // Writers that overlap without a pause leave changes that are concurrent with every point at which a server
        // could trim.
        ClientSpec {
            nodes: vec![0, 1],
            until_ms: Some(BURST_ENDS_MS.min(end_ms)),
            ..client("lists", 1, 30, &[Action::Patch])
        },
        client("notes", 1, 700, &[Action::Merge, nest, Action::Increment, Action::Read]),
        client("jobs", 6, 350, &[Action::Put, Action::Merge, Action::Delete, Action::Delete, Action::Read]),
    ]
}

/// A client that uses `keys` global documents on all servers, until the faults end.
fn client(collection: &str, keys: u64, every_ms: u64, actions: &[Action]) -> ClientSpec {
    ClientSpec {
        nodes: Vec::new(),
        from_ms: BEGIN_MS,
        until_ms: None,
        every_ms,
        actions: actions.to_vec(),
        zone: None,
        collection: collection.to_owned(),
        keys,
        key_bytes: 0,
        replicas: 0,
    }
}
