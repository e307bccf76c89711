//! The scenarios of [`Profile::Trimming`].

use super::{Class, FAULTS_BEGIN_MS, Faults, Length, Profile, Shape};
use crate::draw::Draw;
use crate::scenario::BOARDS;
use crate::scenario::operations::{BEGIN_MS, boards};
use crate::scenario::{Action, ClientSpec, DocumentKind, Fault, FaultKind, Scenario};

/// Rounds advance only while all members are reachable, so faults are rarer than in other profiles.
const GAPS_MS: ([u64; 3], u64) = ([2_000, 4_000, 6_000], 1_000);
/// The faults that matter most to trimming. They are drawn this many times more.
const FAVOURED: [Class; 5] =
    [Class::Partition, Class::Partition, Class::Restore, Class::DiskFull, Class::CrashAtStorage];
const FAVOURED_TIMES: usize = 4;
/// When the burst of concurrent list edits ends.
const BURST_ENDS_MS: u64 = 2_000;
/// How long all servers increment one counter before a late join.
const COUNTING_MS: u64 = 5_000;
/// This many operations of the usual workload are drawn each second. Those on documents of a zone are kept.
const ZONE_DRAWS_PER_SECOND: u64 = 3;

/// Only odd seeds have restores, lost disks, late joins and force-leaves.
pub(super) fn generate(seed: u64, shape: &Shape) -> Scenario {
    let mut draw = Draw::new(seed, "trimming");
    let (nodes, length) = (shape.nodes.or(Some(3 + draw.index(3))), shape.length.or(Some(Length::Medium)));
    let calm = Shape { profile: Profile::Calm, nodes, length, ..*shape };
    let mut scenario = Scenario::generate(seed, &calm);
    let (has_outsiders, end_ms) = (seed % 2 == 1, scenario.quiet_at_ms);
    scenario.bounds.history_ms = Some(*draw.pick(&[1_000, 2_000, 4_000]));
    scenario.bounds.versions = Some(*draw.pick(&[1, 2, 5]));
    scenario.bounds.force_leave_after_ms = (has_outsiders && draw.chance(700)).then(|| draw.between(500, 4_000));
    for node in &mut scenario.nodes {
        (node.hostile, node.start_at_ms) = (false, 0);
    }

    let mut faults = Faults::new(seed, Profile::All, &scenario.nodes, end_ms, false, false);
    faults.classes.extend(FAVOURED.repeat(FAVOURED_TIMES));
    faults.classes.retain(|class| has_outsiders || !matches!(class, Class::Restore | Class::DiskLost));
    scenario.faults = faults.generate(FAULTS_BEGIN_MS, GAPS_MS);
    let has_joiner = has_outsiders && draw.chance(500);
    if has_joiner {
        // The last server takes writes before it reaches the cluster.
        let (last, at_ms) = (scenario.nodes.len() - 1, draw.between(end_ms / 4, end_ms * 3 / 4));
        let kind = FaultKind::Partition { left: vec![last], right: (0..last).collect(), one_way: false };
        scenario.faults.push(Fault::new(at_ms, Some(draw.between(1, end_ms / 4)), kind));
        scenario.nodes[last].start_at_ms = at_ms;
    }
    scenario.loss_allowed = scenario.may_lose_writes();

    let client = |collection: &str, keys, every_ms, actions: &[Action]| ClientSpec {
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
    };
    scenario.operations.retain(|operation| operation.target.collection != BOARDS);
    let kept_per_mille = ZONE_DRAWS_PER_SECOND * end_ms / scenario.operations.len().max(1) as u64;
    scenario.operations.retain(|operation| operation.target.zone.is_some() && draw.chance(kept_per_mille));
    if shape.document == DocumentKind::Automerge {
        boards::add(seed, scenario.nodes.len(), BEGIN_MS..end_ms, &mut scenario.operations);
    }
    let nest = if shape.document == DocumentKind::Automerge { Action::Nest } else { Action::Merge };
    scenario.clients = vec![
        client("lists", 1, 400, &[Action::Patch]),
        // Writers that overlap without a pause leave changes that are concurrent with every cut.
        ClientSpec {
            nodes: vec![0, 1],
            until_ms: Some(BURST_ENDS_MS.min(end_ms)),
            ..client("lists", 1, 30, &[Action::Patch])
        },
        client("notes", 1, 700, &[Action::Merge, nest, Action::Increment, Action::Read]),
        client("jobs", 6, 350, &[Action::Put, Action::Merge, Action::Delete, Action::Delete, Action::Read]),
    ];
    if has_joiner {
        // The joiner adopts a base with concurrent changes.
        let last = scenario.nodes.len() - 1;
        let joins_at_ms = scenario.nodes[last].start_at_ms;
        scenario.clients.push(ClientSpec {
            nodes: (0..last).collect(),
            from_ms: joins_at_ms.saturating_sub(COUNTING_MS).max(BEGIN_MS),
            until_ms: Some(joins_at_ms.max(BURST_ENDS_MS).min(end_ms)),
            ..client("counters", 1, 60, &[Action::Increment])
        });
    }
    scenario
}
