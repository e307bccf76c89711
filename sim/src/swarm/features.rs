//! Which features have met in a run.
//!
//! Two features *meet* if both apply to one document. A setting and a fault apply to every document that was
//! written.
//!
//! Each workload has its own documents: *ledgers* only grow; *leases* expire unless a client renews them; *shelves*
//! have a schema and a quota. The step `stock` writes to a shelf.

use std::collections::{BTreeMap, BTreeSet};

use super::history::History;
use super::scenario::{Credential, LEASES, LEDGERS, Step, Swarm, Verb};
use crate::scenario::{FaultKind, Target};

/// The names of two features, in alphabetical order. A feature also meets itself.
pub(crate) type Pair = (&'static str, &'static str);

/// The pairs of features that have met on at least one document.
pub(crate) fn pairs(swarm: &Swarm, history: &History) -> BTreeSet<Pair> {
    let mut pairs = BTreeSet::new();
    for features in features_by_document(swarm, history).into_values() {
        for &one in &features {
            pairs.extend(features.range(one..).map(|&other| (one, other)));
        }
    }
    pairs
}

fn features_by_document(swarm: &Swarm, history: &History) -> BTreeMap<Target, BTreeSet<&'static str>> {
    let mut documents: BTreeMap<Target, BTreeSet<&'static str>> = BTreeMap::new();
    for write in history.writes.iter().filter(|write| write.acknowledged().is_some()) {
        let features = documents.entry(write.step.target()).or_insert_with(|| run_features(swarm, history));
        features.extend(request_features(swarm, &write.step));
        if write.token_of.is_some() {
            features.insert("token");
        }
    }

    for read in history.reads.iter().filter(|read| read.token_of.is_some()) {
        documents.entry(read.step.target()).or_default().insert("token");
    }
    for query in &history.queries {
        documents.entry(query.step.target()).or_default().insert("query");
    }

    // Feeds and the index apply to whole collections.
    for (target, features) in &mut documents {
        if history.feeds.iter().any(|session| session.collection == target.collection) {
            features.insert("feed");
        }
        if swarm.settings.indexed && target.collection == LEDGERS {
            features.insert("index");
        }
    }
    documents
}

/// The options of a request, and its action.
fn request_features(swarm: &Swarm, step: &Step) -> impl Iterator<Item = &'static str> {
    let options = [
        ("w", step.w > 0),
        ("key", step.keyed),
        ("base", step.based),
        ("ttl", step.ttl_s.is_some() && step.collection != LEASES),
        ("large", step.bytes > 0),
        ("import", step.import > 0),
        ("condition", step.conditional),
        ("user", step.by != Credential::Admin),
        ("zone", step.zone.is_some()),
        ("leaf", swarm.is_leaf(step.node)),
    ];
    options.into_iter().filter(|(_, is_used)| *is_used).map(|(name, _)| name).chain([step.action.name()])
}

/// The settings, the operator's actions and the faults, which apply to every document.
fn run_features(swarm: &Swarm, history: &History) -> BTreeSet<&'static str> {
    let bounds = &swarm.scenario.bounds;
    let settings = [
        ("trimming", bounds.history_ms.is_some()),
        ("force-leave", bounds.force_leave_after_ms.is_some()),
        ("tree", swarm.servers().count() > bounds.full_mesh),
        ("cap", swarm.settings.capped),
        ("retirement", swarm.settings.retires),
        ("limit", swarm.settings.nodes_max.is_some()),
        ("grants", swarm.settings.grants),
        ("shares", swarm.has_step(|verb| verb == Verb::Share)),
        ("prices", swarm.has_step(|verb| verb == Verb::Import)),
        ("rules", swarm.has_step(|verb| verb == Verb::Stock)),
        ("logins", !history.logins.attempts.is_empty()),
        ("revocations", swarm.has_step(|verb| verb == Verb::Revoke)),
        ("accounts", swarm.has_step(|verb| verb == Verb::CreateUser)),
        ("access", swarm.has_step(|verb| verb == Verb::Access)),
        ("late start", swarm.servers().any(|node| swarm.starts_late(node))),
        ("rotation", !history.rotation.changes.is_empty()),
        ("credentials", !history.credentials.uses.is_empty()),
        ("spaces", swarm.has_spaces()),
        ("rights", swarm.has_step(|verb| verb == Verb::Withdraw)),
    ];
    let settings = settings.into_iter().filter(|(_, is_used)| *is_used).map(|(name, _)| name);

    let operations = history.operator_actions.iter().filter_map(|operation| operation_feature(operation.step.action));
    let faults = swarm.scenario.faults.iter().map(|fault| fault_feature(&fault.kind));
    settings.chain(operations).chain(faults).collect()
}

#[expect(clippy::wildcard_enum_match_arm, reason = "the rest change no server")]
const fn operation_feature(verb: Verb) -> Option<&'static str> {
    match verb {
        Verb::RestoreServer | Verb::RestoreCluster => Some("backup"),
        Verb::Replace | Verb::Leave => Some("replacement"),
        Verb::RestoreDisk => Some("old disk"),
        Verb::ForceLeave => Some("force-leave"),
        _ => None,
    }
}

#[expect(clippy::wildcard_enum_match_arm, reason = "the rest are faults of the network")]
const fn fault_feature(kind: &FaultKind) -> &'static str {
    match kind {
        FaultKind::Partition { .. } | FaultKind::Evict { .. } => "partition",
        FaultKind::Crash { .. } | FaultKind::CrashAtStorage { .. } | FaultKind::Stop { .. } => "restart",
        FaultKind::Restore { .. } | FaultKind::Clone { .. } => "old disk",
        FaultKind::DiskLost { .. } => "replacement",
        FaultKind::BitRot { .. } | FaultKind::MisdirectedWrite { .. } => "damage",
        FaultKind::DiskFull { .. } | FaultKind::SlowDisk { .. } => "bad disk",
        FaultKind::FsyncFails { .. } | FaultKind::ReadFails { .. } => "bad disk",
        FaultKind::Clock { .. } => "clock",
        FaultKind::Pause { .. } => "pause",
        _ => "bad link",
    }
}
