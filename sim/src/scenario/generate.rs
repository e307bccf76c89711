//! Generates scenarios from seeds.
//!
//! A scenario is drawn in four steps: the [`topology`], independent [`faults`], at most one of the [`plots`], and the
//! clients' [`operations`]. The *fault phase* begins once the servers have had time to join, and ends at `quiet_at_ms`.
//!
//! Each choice comes from a named random stream. Renaming a stream, or reordering its draws, changes the scenario that
//! a seed stands for.
//!
//! A *plot* is a scripted sequence of related faults. A *core* is a subset of servers: only their faults end.
//! `chance(n)` is true `n` times in a thousand.

mod faults;
mod joining;
mod topology;
mod trimming;

use serde::{Deserialize, Serialize};

use self::faults::{FaultGenerator, Pace};
use super::operations::{self, BulkLoad};
use super::plots::{FaultPhase, Plot};
use super::{Bounds, DiskSpec, DocumentKind, FORMAT, NodeSpec, Promises, Scenario, plots};
use crate::draw::Draw;

/// Which kinds of faults a scenario has.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, clap::ValueEnum)]
#[serde(rename_all = "lowercase")]
pub enum Profile {
    /// `swarm` for even seeds, `all` for odd ones.
    #[default]
    Mixed,
    /// A random subset.
    Swarm,
    /// All.
    All,
    /// No faults.
    Calm,
    /// All, with a retention of seconds. Model documents are only purged; Automerge documents are trimmed too.
    Trimming,
}

/// The duration of the fault phase.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, clap::ValueEnum)]
#[serde(rename_all = "lowercase")]
pub enum Length {
    /// 0.3 to 1.5 s, with three or four servers and fast membership timers.
    Blink,
    /// 2 to 6 s, otherwise like `blink`.
    Tiny,
    /// 8 to 20 s.
    Short,
    /// 25 to 60 s.
    Medium,
    /// 100 to 200 s: longer than every timeout.
    Long,
}

/// Constraints on a generated scenario. The seed chooses unset values.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Shape {
    /// Which kinds of faults may occur.
    pub profile: Profile,
    /// How long faults last.
    pub length: Option<Length>,
    /// The number of servers.
    pub nodes: Option<usize>,
    /// The document type that the servers replicate.
    pub document: DocumentKind,
    /// Fails one seed in a hundred on purpose.
    pub canary: bool,
}

impl Default for Shape {
    fn default() -> Self {
        Self { profile: Profile::Mixed, length: None, nodes: None, document: DocumentKind::Model, canary: false }
    }
}

impl Shape {
    /// Whether the run is so short that it needs fast membership timers.
    fn needs_fast_timers(&self) -> bool {
        matches!(self.length, Some(Length::Blink | Length::Tiny))
    }

    /// Whether the run may contain a partition of minutes.
    fn allows_long_partition(&self) -> bool {
        matches!(self.length, None | Some(Length::Long)) && self.profile != Profile::Calm
    }
}

/// Leaves time for the servers to join.
pub(super) const FAULTS_BEGIN_MS: u64 = 3_000;
const FAULTS_BEGIN_TINY_MS: u64 = 700;
/// The unit of time in plots: roughly one probe cycle.
const UNIT_MS: u64 = 1_000;
const UNIT_TINY_MS: u64 = 250;
const PACE: Pace = Pace { gaps_ms: [600, 2_000, 6_000], reserve_ms: 1_000 };
const PACE_BLINK: Pace = Pace { gaps_ms: [150, 400, 1_000], reserve_ms: 100 };
/// The share of tiny seeds that may run a bulk load.
const LOADS_TINY_PER_MILLE: u64 = 120;
/// The share of fast-disk seeds without group commit.
const COMMITS_EACH_PER_MILLE: u64 = 200;
const CANARIES_PER_MILLE: u64 = 10;

impl Scenario {
    /// Draws a level 1 scenario. Equal arguments give equal scenarios.
    #[must_use]
    pub fn generate(seed: u64, shape: &Shape) -> Self {
        if shape.profile == Profile::Trimming {
            return trimming::generate(seed, shape);
        }

        // A long partition is decided first, because it needs a long run and enough servers.
        let mut shape = *shape;
        let has_long_partition = shape.allows_long_partition() && plots::has_long_partition(seed, shape.nodes);
        if has_long_partition {
            shape.length = Some(Length::Long);
            shape.nodes = shape.nodes.or_else(|| Some(plots::long_partition_nodes(seed)));
        } else if shape.needs_fast_timers() && shape.nodes.is_none() {
            shape.nodes = Some(3 + Draw::new(seed, "few").index(2));
        }

        let phase = fault_phase(seed, &shape);
        let mut scenario = without_events(seed, &shape, phase.quiet_at_ms);
        let pace = if shape.length == Some(Length::Blink) { PACE_BLINK } else { PACE };
        scenario.faults = FaultGenerator::new(&scenario, shape.profile).generate(phase.begin_ms, pace);

        let allows_plot = shape.profile != Profile::Calm && scenario.core.is_empty();
        let plot = allows_plot.then(|| Plot::choose(&scenario, has_long_partition, phase));
        if let Some(plot) = plot {
            plot.apply(&mut scenario, phase);
        }
        scenario.loss_allowed = scenario.may_lose_writes();

        let bulk = bulk_load(&scenario, shape.length, plot);
        let time_ms = phase.begin_ms.min(operations::BEGIN_MS)..phase.quiet_at_ms;
        let mut operations = operations::generate(seed, shape.document, &scenario.nodes, time_ms, bulk);
        operations.retain(|operation| scenario.nodes[operation.node].takes_writes_at(operation.at_us));
        scenario.operations = operations;

        if allows_plot {
            joining::maybe_write_while_joining(&mut scenario, phase.begin_ms);
        }
        scenario
    }

    /// The sorted zone names.
    #[must_use]
    pub fn zones(&self) -> Vec<&str> {
        zones(&self.nodes)
    }
}

/// The names of the servers' zones, sorted and without duplicates.
pub(crate) fn zones(nodes: &[NodeSpec]) -> Vec<&str> {
    let mut zones: Vec<&str> = nodes.iter().map(|node| node.zone.as_str()).collect();
    zones.sort_unstable();
    zones.dedup();
    zones
}

/// Draws the servers, the network and the settings, but no faults or operations.
fn without_events(seed: u64, shape: &Shape, quiet_at_ms: u64) -> Scenario {
    let nodes = topology::nodes(seed, shape.nodes, quiet_at_ms);
    Scenario {
        format: FORMAT,
        seed,
        document: shape.document,
        // Encrypting datagrams slows a run down, and only the faults that corrupt them need it.
        sealed: shape.profile != Profile::Calm && Draw::new(seed, "sealed").chance(150),
        hasty: shape.needs_fast_timers(),
        administrators: false,
        tenants: false,
        loss_allowed: false,
        promises: Promises::default(),
        canary: shape.canary && Draw::new(seed, "canary").chance(CANARIES_PER_MILLE),
        core: core(seed, shape.profile, nodes.len()),
        network: topology::network(seed, &nodes),
        disk: disk(seed),
        bounds: Bounds::generate(seed),
        nodes,
        clients: Vec::new(),
        operations: Vec::new(),
        faults: Vec::new(),
        quiet_at_ms,
    }
}

fn disk(seed: u64) -> DiskSpec {
    const FAST_COMMIT_US: u64 = 300;
    const UNLIMITED: usize = 0;

    let commit_max_us = *Draw::new(seed, "disk").pick(&[FAST_COMMIT_US, 2_000, 20_000]);
    let is_fast = commit_max_us == FAST_COMMIT_US;
    let commits_each_batch = is_fast && Draw::new(seed, "batches").chance(COMMITS_EACH_PER_MILLE);
    DiskSpec { commit_min_us: 60, commit_max_us, batches_max: if commits_each_batch { 1 } else { UNLIMITED } }
}

/// The kind of bulk load that suits the run, or `None` if it must have none.
fn bulk_load(scenario: &Scenario, length: Option<Length>, plot: Option<Plot>) -> Option<BulkLoad> {
    // A bulk load would dominate a very short run.
    let is_allowed = match length {
        Some(Length::Blink) => false,
        Some(Length::Tiny) => Draw::new(scenario.seed, "loads").chance(LOADS_TINY_PER_MILLE),
        Some(Length::Short | Length::Medium | Length::Long) | None => true,
    };
    if !is_allowed {
        return None;
    }

    Some(match scenario.bounds.large_load_documents() {
        Some(count) if plot == Some(Plot::Refill) => BulkLoad::AtStart(count),
        Some(count) => BulkLoad::SometimesLarge(count),
        None => BulkLoad::Small,
    })
}

/// Draws [`Scenario::core`]. It is usually empty; otherwise it has server 0, through which the others join, and at
/// least one more.
fn core(seed: u64, profile: Profile, count: usize) -> Vec<usize> {
    let mut draw = Draw::new(seed, "core");
    if profile == Profile::Calm || count < 4 || !draw.chance(150) {
        return Vec::new();
    }

    let mut others: Vec<usize> = (1..count).collect();
    draw.shuffle(&mut others);
    let kept = 1 + draw.index(count - 2);
    others.truncate(kept);
    let mut core: Vec<usize> = std::iter::once(0).chain(others).collect();
    core.sort_unstable();
    core
}

fn fault_phase(seed: u64, shape: &Shape) -> FaultPhase {
    let begin_ms = if shape.needs_fast_timers() { FAULTS_BEGIN_TINY_MS } else { FAULTS_BEGIN_MS };
    let unit_ms = if shape.needs_fast_timers() { UNIT_TINY_MS } else { UNIT_MS };
    FaultPhase { begin_ms, quiet_at_ms: begin_ms + fault_phase_ms(seed, shape.length), unit_ms }
}

fn fault_phase_ms(seed: u64, length: Option<Length>) -> u64 {
    let mut draw = Draw::new(seed, "length");
    let drawn = match draw.between(0, 100) {
        0..50 => Length::Short,
        50..85 => Length::Medium,
        _ => Length::Long,
    };

    match length.unwrap_or(drawn) {
        Length::Blink => draw.between(300, 1_500),
        Length::Tiny => draw.between(2_000, 6_000),
        Length::Short => draw.between(8_000, 20_000),
        Length::Medium => draw.between(25_000, 60_000),
        Length::Long => draw.between(100_000, 200_000),
    }
}
