//! The end of a run: waits for convergence, audits every server and measures idle traffic.

use std::collections::BTreeMap;
use std::time::Duration;

use knot_engine::documents::Document;
use knot_engine::{DocumentView, Engine, HistoryEntry, ReadError, VersionView};

use super::cluster::Cluster;
use super::unchanged::Asked;
use super::upgrades::Upgrades;
use super::{World, pairs, retention};
use crate::checker;
use crate::checker::convergence::{Replica, root_gap, settle_bound};
use crate::checker::{Facts, Invariant, Referee};
use crate::models::hostile::Hostile;
use crate::models::ledger::Outcome;

pub(super) const CHECK_EVERY: Duration = Duration::from_millis(500);
/// The longest restart after the last fault.
const STARTS_WITHIN: Duration = Duration::from_secs(3);

#[derive(Debug, Default)]
pub(super) struct Answers {
    pub(super) values: BTreeMap<usize, Result<DocumentView, ReadError>>,
    pub(super) histories: BTreeMap<usize, Vec<HistoryEntry>>,
    pub(super) versions: BTreeMap<usize, Option<Result<VersionView, ReadError>>>,
    pub(super) versions_asked: usize,
    pub(super) unchanged: Option<Asked>,
}

impl Answers {
    pub(super) fn on_value(&mut self, node: usize, answer: Result<DocumentView, ReadError>) {
        self.values.insert(node, answer);
    }

    pub(super) fn on_history(&mut self, node: usize, entries: Vec<HistoryEntry>) {
        self.histories.insert(node, entries);
    }
}

/// Returns the time from the last fault to convergence.
pub(super) fn settle<D: Document>(world: &mut World<D>) -> Option<Duration> {
    let quiet = world.cluster.now;
    world.run_until(quiet + STARTS_WITHIN);
    write_off_dead_disks(&world.cluster, &mut world.referee);
    let outside = &world.referee.facts.outside;
    let lines_are_clear = world.cluster.streams.clear_at(|node| !outside.contains(&node));
    let since = world.cluster.calm.last_disturbance().max(quiet).max(lines_are_clear);
    let end = since + settle_bound(world.cluster.nodes.len());
    loop {
        if world.is_over() {
            return None;
        }
        let Some((invariant, node, detail)) =
            difference(&world.cluster, &world.referee.facts, &world.hostile, &world.upgrades)
        else {
            return Some(world.cluster.now.since(since));
        };
        if world.cluster.now >= end {
            world.referee.at(world.cluster.now).report(invariant, node, || detail);
            return None;
        }
        let next = world.cluster.now + CHECK_EVERY;
        world.run_until(next);
    }
}

/// Writes held only by permanently stopped servers count as on a lost disk.
fn write_off_dead_disks<D: Document>(cluster: &Cluster<D>, referee: &mut Referee) {
    let live = |node: &usize| cluster.nodes[*node].held_down == 0 && !referee.facts.outside.contains(node);
    let (living, dead): (Vec<usize>, Vec<usize>) = (0..cluster.nodes.len()).partition(live);
    for node in dead {
        let held: Vec<_> = referee.facts.tap.nodes[node].durable.iter().copied().collect();
        referee.facts.lose_disk(held, &living);
    }
}

/// The first reason why the cluster has not settled. Stops early, because comparing all views is quadratic.
fn difference<D: Document>(
    cluster: &Cluster<D>,
    facts: &Facts,
    hostile: &Hostile,
    upgrades: &Upgrades,
) -> Option<(Invariant, usize, String)> {
    let replicas = replicas(cluster, facts);
    let gap = |(node, engine): (usize, &Engine<D>)| {
        let members: Vec<_> = engine.members().collect();
        checker::convergence::view_gap(facts, node, &members, &replicas)
    };
    cluster
        .promised(facts)
        .find_map(gap)
        .or_else(|| root_gap(&replicas, !hostile.has_forged()))
        .or_else(|| unanswered(cluster, facts))
        .or_else(|| upgrades.release_gap(cluster, facts))
        .or_else(|| pairs::stream_gap(cluster, facts))
        .or_else(|| retention::retention_gap(cluster, facts))
}

pub(super) fn replicas<D: Document>(cluster: &Cluster<D>, facts: &Facts) -> Vec<Replica> {
    let replica = |(node, engine): (usize, &Engine<D>)| {
        let (me, scopes) = (engine.me().clone(), engine.scopes());
        Replica { node, me, scopes }
    };
    cluster.promised(facts).map(replica).collect()
}

fn unanswered<D: Document>(cluster: &Cluster<D>, facts: &Facts) -> Option<(Invariant, usize, String)> {
    let outside = |node: &usize| facts.outside.contains(node);
    let asked = cluster.nodes.iter().filter(|node| !outside(&node.index));
    let mut reads = asked.filter_map(|node| Some((node.index, node.running.as_ref()?.reads.values().next()?)));
    if let Some((node, read)) = reads.next() {
        return Some((Invariant::Answered, node, format!("a read has no answer: {read:?}")));
    }
    let pending = |outcome: &Outcome| *outcome == Outcome::Pending;
    let mut writes = facts.ledger.writes().filter(|write| !outside(&write.operation.node));
    let write = writes.find(|write| pending(&write.outcome))?;
    let node = write.operation.node;
    let detail = format!("w{} was asked at {}", write.operation.id, write.asked);
    Some((Invariant::Answered, node, detail))
}
