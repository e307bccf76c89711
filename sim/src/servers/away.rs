//! A preset of the swarm: three servers and two leaves, with one [`Absence`] after another.
//!
//! The retention is so short that the cluster trims and purges during each.

use knot_engine::ReturnFault;

use super::swarm::run_preset;
use crate::results::report::Report;
use crate::scenario::bugs::{Bugs, PlantedBug};
use crate::swarm::draw::Preset;
pub use crate::swarm::draw::absences::Absence;
pub use crate::swarm::draw::presets::absences;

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
    pub(crate) fn planted(self) -> Bugs {
        match self {
            Self::JoinerTrims => Bugs::from_engine(ReturnFault::JoinerTrims),
            Self::ReplayUnawaited => Bugs::from_engine(ReturnFault::ReplayUnawaited),
            Self::ReplayUnrecorded => Bugs::from_engine(ReturnFault::ReplayUnrecorded),
            Self::CreatorKept => Bugs::from_engine(ReturnFault::CreatorKept),
            Self::LeafErases => Bugs::from_swarm(PlantedBug::LeafErases),
        }
    }
}
