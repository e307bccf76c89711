//! Audits version reads: the latest equals the current value, and an earlier one is equal on all replicas.

use std::collections::{BTreeMap, BTreeSet};

use knot_engine::documents::Document;
use knot_engine::{ChangeHash, HistoryEntry, ReadError, VersionView};

use super::{World, audit};
use crate::checker::Invariant;
use crate::models::network::Process;
use crate::models::node::ReadFor;
use crate::scenario::Target;

/// `None` for an excused failure.
type Shown = Option<Result<VersionView, ReadError>>;

pub(super) fn audit_versions<D: Document>(world: &mut World<D>, target: &Target) {
    let audit = std::mem::take(&mut world.answers);
    let read = |node: &usize| audit.values.get(node).and_then(|answer| answer.as_ref().ok());
    let histories = || audit.histories.iter().filter_map(|(node, history)| Some((*node, history, read(node)?)));
    for (node, history, _) in histories() {
        ask_version(world, node, target, heads(history));
    }
    let latest = await_versions(world);
    for (node, _, view) in histories() {
        let Some(Some(shown)) = latest.get(&node) else { continue };
        if !shown.as_ref().is_ok_and(|shown| shown.value == view.value && !shown.deleted) {
            world.referee.at(world.cluster.now).report(Invariant::Convergence, node, || {
                format!("{} as of its latest changes is {shown:?}, and reads show {}", target.id(), view.value)
            });
        }
    }
    if let Some(hash) = common(histories().map(|(_, history, _)| history.as_slice())) {
        for (node, ..) in histories() {
            ask_version(world, node, target, vec![hash]);
        }
        let earlier = await_versions(world);
        let mut shown = earlier.iter().filter_map(|(node, shown)| Some((node, shown.as_ref()?)));
        if let Some((first, one)) = shown.next()
            && let Some((node, other)) = shown.find(|(_, other)| *other != one)
        {
            world.referee.at(world.cluster.now).report(Invariant::Convergence, *node, || {
                format!("{} as of {hash} is {other:?}, and on n{first} {one:?}", target.id())
            });
        }
    }
    world.answers = audit;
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

fn await_versions<D: Document>(world: &mut World<D>) -> BTreeMap<usize, Shown> {
    audit::await_answers(world, |audit| audit.versions.len() >= audit.versions_asked);
    world.answers.versions_asked = 0;
    std::mem::take(&mut world.answers.versions)
}

/// Ignores quarantined changes.
pub(super) fn heads(history: &[HistoryEntry]) -> Vec<ChangeHash> {
    let counted: BTreeMap<&str, &HistoryEntry> = counted(history).map(|entry| (entry.hash.as_str(), entry)).collect();
    let seen: BTreeSet<&str> = counted.values().flat_map(|entry| entry.deps.iter().map(String::as_str)).collect();
    counted.keys().filter(|hash| !seen.contains(*hash)).filter_map(|hash| hash.parse().ok()).collect()
}

pub(super) fn counted(history: &[HistoryEntry]) -> impl Iterator<Item = &HistoryEntry> {
    history.iter().filter(|entry| entry.quarantine.is_none())
}

/// An applied change that all histories contain.
fn common<'a>(mut histories: impl Iterator<Item = &'a [HistoryEntry]>) -> Option<ChangeHash> {
    let hashes =
        |history: &'a [HistoryEntry]| counted(history).map(|entry| entry.hash.as_str()).collect::<BTreeSet<_>>();
    let first = hashes(histories.next()?);
    let all = histories.fold(first, |all, history| all.intersection(&hashes(history)).copied().collect());
    all.iter().nth(all.len() / 2)?.parse().ok()
}
