//! A preset of the swarm: three servers, and the leaves of three users who lose and regain rights.
//!
//! The servers have a calm period in the middle, in which they must trim history while one leaf is away.

use knot_engine::{Fault, Faults};

use super::swarm::report_of_preset;
use crate::results::report::Report;
use crate::scenario::Scenario;
use crate::swarm::draw::Preset;
use crate::swarm::scenario::Mistake;

/// A mistake that a checker must find.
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
    Preset::Leaves.draw(seed).played()
}

/// Runs one seed. In the report, `counts.refused` counts the unplaced and refused edits.
#[must_use]
pub fn run(seed: u64, sabotage: Option<Sabotage>) -> Report {
    report_of_preset(Preset::Leaves.draw(seed), sabotage.map(Sabotage::planted).unwrap_or_default())
}

impl Sabotage {
    pub(crate) fn planted(self) -> (Faults, Option<Mistake>) {
        match self {
            Self::RightsKept => (Faults::default(), Some(Mistake::RightsKept)),
            Self::RefusalsHidden => (Faults::default(), Some(Mistake::RefusalsHidden)),
            Self::PurgeForgotten => (Fault::PurgeForgotten.into(), None),
            Self::CollectionIgnored => (Faults::default(), Some(Mistake::CollectionIgnored)),
            Self::LeafIsMember => (Faults::default(), Some(Mistake::LeafIsMember)),
        }
    }
}
