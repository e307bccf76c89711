//! Waits for the cluster to settle after the faults have stopped.
//!
//! A cluster has *settled* when no [`Gap`] is left: views and replicas agree, all requests are answered, all streams
//! are open, and expired history is dropped. Each gap belongs to a [`Stage`], and the time until the next look counts
//! against the [`allowance`] of that stage.
//!
//! The *core* is the set of servers whose faults end: all of them, unless the scenario names some. Only the core must
//! settle. The *audit*, the final read of every replica, follows.

use std::collections::BTreeMap;
use std::time::Duration;

use knot_engine::documents::Document;
use knot_engine::{DocumentView, Engine, HistoryEntry, ReadError, VersionView};

use super::cluster::Cluster;
use super::unchanged::NoopEdit;
use super::upgrades::Upgrades;
use super::{World, completeness, pairs, retention, split};
use crate::checker;
use crate::checker::allowance::{self, Stage};
use crate::checker::convergence::{Gap, ReplicaStatus, root_gap, settle_bound};
use crate::checker::{Facts, Invariant, Referee};
use crate::models::hostile::Hostile;
use crate::models::ledger::Outcome;

pub(super) const CHECK_EVERY: Duration = Duration::from_millis(500);
/// The longest restart after the last fault.
const STARTS_WITHIN: Duration = Duration::from_secs(3);

/// The answers to the audit's own requests, by server.
#[derive(Debug, Default)]
pub(super) struct Answers {
    pub(super) values: BTreeMap<usize, Result<DocumentView, ReadError>>,
    pub(super) histories: BTreeMap<usize, Vec<HistoryEntry>>,
    /// `None` stands for a failure that a fault excuses.
    pub(super) versions: BTreeMap<usize, Option<Result<VersionView, ReadError>>>,
    pub(super) versions_asked: usize,
    /// The current no-op edit.
    pub(super) unchanged: Option<NoopEdit>,
}

impl Answers {
    pub(super) fn on_value(&mut self, node: usize, answer: Result<DocumentView, ReadError>) {
        self.values.insert(node, answer);
    }

    pub(super) fn on_history(&mut self, node: usize, entries: Vec<HistoryEntry>) {
        self.histories.insert(node, entries);
    }
}

/// Runs the world until it has settled, and returns the time from the last fault. `None` if the run ends first.
pub(super) fn settle<D: Document>(world: &mut World<D>) -> Option<Duration> {
    let faults_ended = world.cluster.now;
    world.run_until(faults_ended + STARTS_WITHIN);
    write_off_dead_disks(&world.cluster, &mut world.referee);

    // The deadline counts from when the data that faults have delayed has arrived.
    let unhealed = &world.referee.facts.unhealed;
    let streams_clear_at = world.cluster.streams.clear_at(|node| !unhealed.contains(&node));
    let since = world.cluster.calm.last_disturbance().max(faults_ended).max(streams_clear_at);

    let mut stages: BTreeMap<Stage, StageTime> = BTreeMap::new();
    loop {
        if world.is_over() {
            return None;
        }
        if world.cluster.is_split {
            split::set_aside(&world.cluster, &mut world.referee);
        }

        let Some((stage, gap)) = first_gap(&world.cluster, &world.referee.facts, &world.hostile, &world.upgrades)
        else {
            return Some(world.cluster.now.since(since));
        };

        if stage == Stage::Dropping {
            completeness::give_up_lost_writes(world);
        }

        let time = stages.entry(stage).or_insert_with(|| StageTime::new(world, stage));
        if time.spent >= time.allowed {
            let detail = format!("{}, after {:?} for the work that was left", gap.detail, time.spent);
            Gap { detail, ..gap }.report(&mut world.referee.at(world.cluster.now));
            return None;
        }
        if world.cluster.now >= since {
            time.spent += CHECK_EVERY;
        }
        world.run_until(world.cluster.now + CHECK_EVERY);
    }
}

/// The time that a stage may take, and has taken.
struct StageTime {
    allowed: Duration,
    spent: Duration,
}

impl StageTime {
    /// Begins a stage with the work that is left now.
    fn new<D: Document>(world: &World<D>, stage: Stage) -> Self {
        let World { cluster, referee: Referee { facts, .. }, .. } = world;
        let running: Vec<usize> = cluster.core_engines(facts).map(|(node, _)| node).collect();
        let nodes = cluster.nodes.len();
        let verification = Duration::from_micros(world.verification_max_us);
        let paging = allowance::to_read_pages(facts, verification);

        let mut allowed = match stage {
            Stage::Meeting => {
                let has_dead = running.len() < nodes || facts.machines.has_replaced();
                allowance::to_meet(&cluster.nodes[0].membership(), nodes, has_dead)
            }
            Stage::CatchingUp => allowance::to_catch_up(facts, &cluster.scenario, &running, verification) + paging,
            Stage::Dropping => allowance::to_drop(&cluster.scenario) + paging,
        };

        // Servers outside the core keep their faults, so they can bring new work at any time.
        if !facts.unhealed.is_empty() {
            allowed = allowed.max(settle_bound(nodes));
        }
        Self { allowed, spent: Duration::ZERO }
    }
}

/// Writes held only by permanently stopped servers count as on a lost disk.
fn write_off_dead_disks<D: Document>(cluster: &Cluster<D>, referee: &mut Referee) {
    let live = |node: &usize| cluster.nodes[*node].held_down == 0 && !referee.facts.unhealed.contains(node);
    let (living, dead): (Vec<usize>, Vec<usize>) = (0..cluster.nodes.len()).partition(live);
    for node in dead {
        let held: Vec<_> = referee.facts.tap.nodes[node].durable.iter().copied().collect();
        referee.facts.lose_disk(held, &living);
    }
}

/// The first reason why the cluster has not settled. Stops early, because comparing all views is quadratic.
fn first_gap<D: Document>(
    cluster: &Cluster<D>,
    facts: &Facts,
    hostile: &Hostile,
    upgrades: &Upgrades,
) -> Option<(Stage, Gap)> {
    let replicas = replicas(cluster, facts);
    let view_gap = |(node, engine): (usize, &Engine<D>)| {
        let members: Vec<_> = engine.members().collect();
        checker::convergence::view_gap(facts, node, &members, &replicas)
    };
    if let Some(gap) = cluster.core_engines(facts).find_map(view_gap).or_else(|| pairs::stream_gap(cluster, facts)) {
        return Some((Stage::Meeting, gap));
    }

    let lag = root_gap(&replicas, !hostile.has_forged())
        .or_else(|| unanswered(cluster, facts))
        .or_else(|| upgrades.release_gap(cluster, facts));
    if let Some(gap) = lag {
        return Some((Stage::CatchingUp, gap));
    }

    let gap = retention::retention_gap(cluster, facts).or_else(|| completeness::false_alarm(cluster, facts))?;
    Some((Stage::Dropping, gap))
}

/// The status of each running server in the healed core.
pub(super) fn replicas<D: Document>(cluster: &Cluster<D>, facts: &Facts) -> Vec<ReplicaStatus> {
    let engines = cluster.core_engines(facts);
    engines.map(|(node, engine)| ReplicaStatus { node, me: engine.me().clone(), scopes: engine.scopes() }).collect()
}

/// The first read or write that a server in the healed core has not answered.
fn unanswered<D: Document>(cluster: &Cluster<D>, facts: &Facts) -> Option<Gap> {
    for node in cluster.nodes.iter().filter(|node| !facts.unhealed.contains(&node.index)) {
        if let Some(running) = &node.running
            && let Some(read) = running.reads.values().next()
        {
            let detail = format!("a read has no answer: {read:?}");
            return Some(Gap { invariant: Invariant::Answered, node: node.index, detail });
        }
    }

    let mut writes = facts.ledger.writes().filter(|write| !facts.unhealed.contains(&write.operation.node));
    let write = writes.find(|write| write.outcome == Outcome::Pending)?;
    let detail = format!("w{} was asked at {}", write.operation.id, write.asked);
    Some(Gap { invariant: Invariant::Answered, node: write.operation.node, detail })
}
