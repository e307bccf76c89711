//! A preset of the swarm: three servers and two leaves, with one [`Absence`] after another.
//!
//! The retention is so short that the cluster trims and purges during each.

use knot_engine::ReturnFault;

use super::swarm::{PresetBugs, run_preset};
use crate::results::report::Report;
use crate::swarm::draw::Preset;
pub use crate::swarm::draw::absences::Absence;
pub use crate::swarm::draw::presets::absences;
use crate::swarm::scenario::PlantedBug;

/// A planted bug that a checker must find.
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

/// Runs one seed. In the report, `counts.refused` counts the unplaced and refused edits.
#[must_use]
pub fn run(seed: u64, bug: Option<Sabotage>) -> Report {
    run_preset(Preset::Away.draw(seed), bug.map(Sabotage::planted).unwrap_or_default())
}

impl Sabotage {
    pub(crate) fn planted(self) -> PresetBugs {
        match self {
            Self::JoinerTrims => PresetBugs::from_engine(ReturnFault::JoinerTrims),
            Self::ReplayUnawaited => PresetBugs::from_engine(ReturnFault::ReplayUnawaited),
            Self::ReplayUnrecorded => PresetBugs::from_engine(ReturnFault::ReplayUnrecorded),
            Self::CreatorKept => PresetBugs::from_engine(ReturnFault::CreatorKept),
            Self::LeafErases => PresetBugs::from_swarm(PlantedBug::LeafErases),
        }
    }
}
