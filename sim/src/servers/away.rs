//! A preset of the swarm: three servers and two leaves, with one [`Absence`] after another.
//!
//! The retention is so short that the cluster trims and purges during each.

use knot_engine::{Faults, ReturnFault};

use super::swarm::report_of_preset;
use crate::results::report::Report;
use crate::swarm::draw::Preset;
pub use crate::swarm::draw::absences::Absence;
pub use crate::swarm::draw::presets::absences;
use crate::swarm::scenario::Mistake;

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

/// Runs one seed. In the report, `counts.refused` counts the unplaced and refused edits.
#[must_use]
pub fn run(seed: u64, sabotage: Option<Sabotage>) -> Report {
    report_of_preset(Preset::Away.draw(seed), sabotage.map(Sabotage::planted).unwrap_or_default())
}

impl Sabotage {
    pub(crate) fn planted(self) -> (Faults, Option<Mistake>) {
        match self {
            Self::JoinerTrims => (ReturnFault::JoinerTrims.into(), None),
            Self::ReplayUnawaited => (ReturnFault::ReplayUnawaited.into(), None),
            Self::ReplayUnrecorded => (ReturnFault::ReplayUnrecorded.into(), None),
            Self::CreatorKept => (ReturnFault::CreatorKept.into(), None),
            Self::LeafErases => (Faults::default(), Some(Mistake::LeafErases)),
        }
    }
}
