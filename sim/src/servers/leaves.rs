//! Runs `knot-sim leaves`: three servers, and the leaves of three users who lose and regain rights.
//!
//! The servers have a calm period in the middle, in which they must trim history while one leaf is away.
//!
//! `Preset::Leaves` draws the run from a seed. This module adds the choice of a planted bug.

use knot_engine::Fault;

use super::swarm::run_preset;
use crate::results::report::Report;
use crate::scenario::Scenario;
use crate::scenario::bugs::{Bugs, PlantedBug};
use crate::swarm::draw::Preset;

/// A planted bug that a checker must find.
#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
#[value(rename_all = "snake_case")]
#[non_exhaustive]
pub enum Sabotage {
    /// Withdrawing a right has no effect.
    RightsKept,
    /// Refused changes are not listed.
    RefusalsHidden,
    /// Servers purge without recording actors.
    PurgeForgotten,
    /// A leaf ignores a collection.
    CollectionIgnored,
    /// A leaf joins as a member.
    LeafIsMember,
}

/// The network and faults of a seed. Its last three nodes are the leaves.
#[must_use]
pub fn scenario(seed: u64) -> Scenario {
    Preset::Leaves.draw(seed).scenario_to_run()
}

/// Runs one seed. In the report, `counts.refused` counts the unplaced and refused edits.
#[must_use]
pub fn run(seed: u64, bug: Option<Sabotage>) -> Report {
    run_preset(Preset::Leaves.draw(seed), bug.map(Sabotage::planted).unwrap_or_default())
}

impl Sabotage {
    /// Where the bug is planted: in the engine, which calls it a `Fault`, or by the *swarm*, which is the code that
    /// sets up the machines and plays their clients.
    pub(crate) fn planted(self) -> Bugs {
        match self {
            Self::RightsKept => Bugs::from_swarm(PlantedBug::RightsKept),
            Self::RefusalsHidden => Bugs::from_swarm(PlantedBug::RefusalsHidden),
            Self::PurgeForgotten => Bugs::from_engine(Fault::PurgeForgotten),
            Self::CollectionIgnored => Bugs::from_swarm(PlantedBug::CollectionIgnored),
            Self::LeafIsMember => Bugs::from_swarm(PlantedBug::LeafIsMember),
        }
    }
}
