//! Audits version reads: the latest equals the current value, and an earlier one is equal on all replicas.
//!
//! A *version* is the value of a document as of some heads. The check is part of the *audit*, the final read of every
//! replica.

use std::collections::{BTreeMap, BTreeSet};

use knot_engine::documents::Document;
use knot_engine::{ChangeHash, DocumentView, HistoryEntry, ReadError, VersionView};

use super::{World, audit};
use crate::checker::Invariant;
use crate::models::network::Process;
use crate::models::node::ReadFor;
use crate::scenario::Target;

/// The answer to a version read; `None` for an excused failure.
type VersionAnswer = Option<Result<VersionView, ReadError>>;

/// What one replica has returned to the audit.
struct ReplicaRead<'a> {
    node: usize,
    history: &'a [HistoryEntry],
    view: &'a DocumentView,
}

/// Checks the versions of `target`. The world's answers must hold its values and histories, and are left as they are.
pub(super) fn audit_versions<D: Document>(world: &mut World<D>, target: &Target) {
    let answers = std::mem::take(&mut world.answers);
    let mut reads = Vec::new();
    for (&node, history) in &answers.histories {
        if let Some(Ok(view)) = answers.values.get(&node) {
            reads.push(ReplicaRead { node, history, view });
        }
    }

    audit_latest(world, target, &reads);
    audit_earlier(world, target, &reads);
    world.answers = answers;
}

/// The version at a replica's heads must equal its current value.
fn audit_latest<D: Document>(world: &mut World<D>, target: &Target, reads: &[ReplicaRead<'_>]) {
    for read in reads {
        ask_version(world, read.node, target, heads(read.history));
    }
    let versions = await_versions(world);

    for &ReplicaRead { node, view, .. } in reads {
        let Some(Some(shown)) = versions.get(&node) else { continue };
        if !shown.as_ref().is_ok_and(|shown| shown.value == view.value && !shown.deleted) {
            world.referee.at(world.cluster.now).report(Invariant::Convergence, node, || {
                format!("{} as of its latest changes is {shown:?}, and reads show {}", target.id(), view.value)
            });
        }
    }
}

/// The version at a change that all replicas have must be equal on all of them.
fn audit_earlier<D: Document>(world: &mut World<D>, target: &Target, reads: &[ReplicaRead<'_>]) {
    let Some(hash) = common_change(reads) else { return };
    for read in reads {
        ask_version(world, read.node, target, vec![hash]);
    }
    let versions = await_versions(world);

    let mut shown = versions.iter().filter_map(|(node, shown)| Some((node, shown.as_ref()?)));
    let Some((first, one)) = shown.next() else { return };
    if let Some((node, other)) = shown.find(|(_, other)| *other != one) {
        world.referee.at(world.cluster.now).report(Invariant::Convergence, *node, || {
            format!("{} as of {hash} is {other:?}, and on n{first} {one:?}", target.id())
        });
    }
}

fn ask_version<D: Document>(world: &mut World<D>, node: usize, target: &Target, heads: Vec<ChangeHash>) {
    let local = world.cluster.nodes[node].clock.read(world.cluster.now);
    let Some(running) = &mut world.cluster.nodes[node].running else { return };
    let version = running.engine.version(&target.id(), heads, local);
    running.expect(version, ReadFor::AuditVersion);
    world.answers.versions_asked += 1;
    let process = Process { node, start: running.start };
    world.drain(process);
}

/// Waits for all versions that were asked for, and returns them by server.
fn await_versions<D: Document>(world: &mut World<D>) -> BTreeMap<usize, VersionAnswer> {
    audit::await_answers(world, |audit| audit.versions.len() >= audit.versions_asked);
    world.answers.versions_asked = 0;
    std::mem::take(&mut world.answers.versions)
}

/// The changes of a history on which no other depends. Ignores quarantined changes.
pub(super) fn heads(history: &[HistoryEntry]) -> Vec<ChangeHash> {
    let applied: BTreeMap<&str, &HistoryEntry> = applied(history).map(|entry| (entry.hash.as_str(), entry)).collect();
    let parents: BTreeSet<&str> = applied.values().flat_map(|entry| entry.deps.iter().map(String::as_str)).collect();
    applied.keys().filter(|hash| !parents.contains(*hash)).filter_map(|hash| hash.parse().ok()).collect()
}

/// The entries that are not quarantined.
pub(super) fn applied(history: &[HistoryEntry]) -> impl Iterator<Item = &HistoryEntry> {
    history.iter().filter(|entry| entry.quarantine.is_none())
}

/// An applied change that all histories contain.
fn common_change(reads: &[ReplicaRead<'_>]) -> Option<ChangeHash> {
    let (first, others) = reads.split_first()?;
    let mut common = applied_hashes(first.history);
    for read in others {
        let hashes = applied_hashes(read.history);
        common.retain(|hash| hashes.contains(hash));
    }
    common.iter().nth(common.len() / 2)?.parse().ok()
}

fn applied_hashes(history: &[HistoryEntry]) -> BTreeSet<&str> {
    applied(history).map(|entry| entry.hash.as_str()).collect()
}
