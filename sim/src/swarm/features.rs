//! Which features have met in a run.
//!
//! Two features *meet* if both apply to one document. A setting and a fault apply to every document that was
//! written.

use std::collections::{BTreeMap, BTreeSet};

use super::history::History;
use super::scenario::{LEDGERS, Step, Swarm, Verb};
use crate::scenario::{FaultKind, Target};

/// In alphabetical order. A feature also meets itself.
pub(crate) type Pair = (&'static str, &'static str);

pub(crate) fn pairs(swarm: &Swarm, history: &History) -> BTreeSet<Pair> {
    let mut documents: BTreeMap<Target, BTreeSet<&'static str>> = BTreeMap::new();
    for write in history.writes.iter().filter(|write| write.acknowledged().is_some()) {
        let features = documents.entry(write.step.target()).or_insert_with(|| of_run(swarm));
        features.extend(of_request(swarm, &write.step).chain(write.token_of.map(|_| "token")));
    }
    let reads = history.reads.iter().filter(|read| read.token_of.is_some()).map(|read| (&read.step, "token"));
    for (step, feature) in reads.chain(history.queries.iter().map(|query| (&query.step, "query"))) {
        documents.entry(step.target()).or_default().insert(feature);
    }
    let mut pairs = BTreeSet::new();
    for (target, mut features) in documents {
        let is_followed = history.feeds.iter().any(|session| session.collection == target.collection);
        features.extend(is_followed.then_some("feed"));
        features.extend((swarm.workload.indexed && target.collection == LEDGERS).then_some("index"));
        pairs.extend(features.iter().flat_map(|one| features.range(*one..).map(move |other| (*one, *other))));
    }
    pairs
}

fn of_request(swarm: &Swarm, step: &Step) -> impl Iterator<Item = &'static str> {
    let options = [
        ("w", step.w > 0),
        ("key", step.keyed),
        ("ttl", step.ttl_s.is_some() && step.action != Verb::Renew),
        ("condition", step.conditional),
        ("user", step.user),
        ("zone", step.zone.is_some()),
        ("leaf", swarm.is_leaf(step.node)),
    ];
    options.into_iter().filter(|(_, is_used)| *is_used).map(|(name, _)| name).chain([step.action.name()])
}

fn of_run(swarm: &Swarm) -> BTreeSet<&'static str> {
    let bounds = &swarm.stage.bounds;
    let settings = [
        ("trimming", bounds.history_ms.is_some()),
        ("force-leave", bounds.force_leave_after_ms.is_some()),
        ("tree", swarm.servers().count() > bounds.full_mesh),
    ];
    let settings = settings.into_iter().filter(|(_, is_used)| *is_used).map(|(name, _)| name);
    settings.chain(swarm.stage.faults.iter().map(|fault| family(&fault.kind))).collect()
}

#[expect(clippy::wildcard_enum_match_arm, reason = "the rest are faults of the network")]
const fn family(kind: &FaultKind) -> &'static str {
    match kind {
        FaultKind::Partition { .. } => "partition",
        FaultKind::Crash { .. } | FaultKind::CrashAtStorage { .. } | FaultKind::Stop { .. } => "restart",
        FaultKind::Restore { .. } => "old disk",
        FaultKind::DiskLost { .. } => "replacement",
        FaultKind::BitRot { .. } | FaultKind::MisdirectedWrite { .. } => "damage",
        FaultKind::DiskFull { .. } | FaultKind::SlowDisk { .. } => "bad disk",
        FaultKind::FsyncFails { .. } | FaultKind::ReadFails { .. } => "bad disk",
        FaultKind::Clock { .. } => "clock",
        _ => "bad link",
    }
}
