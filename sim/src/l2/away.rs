//! Servers and leaves that were away: three servers and two leaves, all running the production server.
//!
//! A seed draws a few [`Absence`]s. The operator carries them out one after another, while a client on every machine
//! keeps writing and random machines crash. The retention is so short that the cluster trims and purges during each.
//!
//! ```text
//! set up -> write -> audit -> absence -> audit -> absence -> audit -> ...
//! ```
//!
//! An audit waits until all machines agree, and then accounts for every write in a ledger. What it finds visible is
//! on every disk, so no later absence excuses its loss.

mod absence;
mod audit;
mod clients;
mod ledger;
mod operator;

use std::ops::Range;
use std::sync::Arc;

use knot_engine::{Faults, ReturnFault};

pub use self::absence::{Absence, absences};
use self::ledger::Ledger;
use self::operator::Operator;
use super::Planted;
use super::simulation::Simulation;
use crate::checker::Invariant;
use crate::draw::Draw;
use crate::level::caught;
use crate::report::Report;
use crate::scenario::Scenario;
use crate::shared::Shared;

const SERVERS: Range<usize> = 0..3;
const LEAVES: Range<usize> = 3..5;
const MACHINES: Range<usize> = 0..5;

/// The operator decides when the run ends. `quiet_at_ms` only bounds it.
const SCENARIO: &str = "
    quiet_at_ms = 600000
    hasty = true
    nodes = [
        { name = 'n0', zone = 'gb' }, { name = 'n1', zone = 'gb' }, { name = 'n2', zone = 'us' },
        { name = 'n3', zone = 'home', start_at_ms = 3000 }, { name = 'n4', zone = 'home', start_at_ms = 3000 },
    ]
";

/// A mistake that a checker must find.
#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
#[value(rename_all = "snake_case")]
#[non_exhaustive]
pub enum Sabotage {
    /// A server trims and purges before it has met its cluster.
    JoinerTrims,
    /// A server answers between adopting a base and replaying its edits.
    ReplayUnawaited,
    /// A document does not record its replays.
    ReplayUnrecorded,
    /// The cluster forgets that a creation was replayed.
    CreatorKept,
    /// A leaf erases its data when a restored cluster has lost its token.
    LeafErases,
}

type Cluster = super::cluster::Cluster<Sabotage>;

/// Runs one seed. In the report, `counts.refused` counts the unplaced and refused edits.
#[must_use]
pub fn run(seed: u64, sabotage: Option<Sabotage>) -> Report {
    let mut scenario = Scenario { seed, ..Scenario::from_toml(SCENARIO).expect("it is valid") };
    let mut draw = Draw::new(seed, "retention");
    scenario.bounds.history_ms = Some(*draw.pick(&[1_000, 2_000]));
    scenario.bounds.versions = Some(*draw.pick(&[1, 2, 5]));
    caught(scenario, |scenario| play(scenario, sabotage))
}

fn play(scenario: Scenario, sabotage: Option<Sabotage>) -> Report {
    let faults = match sabotage {
        Some(Sabotage::JoinerTrims) => ReturnFault::JoinerTrims.into(),
        Some(Sabotage::ReplayUnawaited) => ReturnFault::ReplayUnawaited.into(),
        Some(Sabotage::ReplayUnrecorded) => ReturnFault::ReplayUnrecorded.into(),
        Some(Sabotage::CreatorKept) => ReturnFault::CreatorKept.into(),
        Some(Sabotage::LeafErases) | None => Faults::default(),
    };
    let absences = absences(scenario.seed);
    let mut simulation = Simulation::new(scenario, Planted { faults, defect: None });
    let cluster = Arc::new(Cluster::new(&mut simulation, LEAVES, sabotage));
    let (ledger, count) = (Shared::new(Ledger::default()), absences.len() as u64);
    let operator = Operator::new(&simulation, cluster.clone(), ledger.clone());
    let mut report = simulation.run(async move {
        if let Err(why) = Box::pin(operator.run(&absences)).await {
            cluster.violation(Invariant::Answered, 0, why);
        }
    });
    let ledger = ledger.get();
    report.account = ledger.account();
    (report.counts.faults, report.counts.acknowledged) = (count, report.account.acknowledged);
    report.counts.refused = ledger.entries;
    report
}
