//! A preset of the swarm: the machines and faults of [`leaves`](super::leaves), with grants that change twice.

pub use super::leaves::scenario;
use super::swarm::run_preset;
use crate::results::report::Report;
use crate::scenario::bugs::{Bugs, PlantedBug};
use crate::swarm::draw::Preset;

/// A planted bug that a checker must find.
#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
#[value(rename_all = "snake_case")]
#[non_exhaustive]
pub enum Sabotage {
    /// A prefix ends before the user's id.
    UserIdIgnored,
    /// A token has all grants of its user.
    TokenGrantsIgnored,
    /// A server tells a leaf the names of all changed documents.
    AllAnnounced,
    /// A leaf keeps the documents that its user has lost.
    LostDocumentsKept,
}

/// Runs one seed. In the report, `counts.acknowledged` counts the documents that the cluster holds at the end.
#[must_use]
pub fn run(seed: u64, bug: Option<Sabotage>) -> Report {
    run_preset(Preset::Grants.draw(seed), bug.map(Sabotage::planted).unwrap_or_default())
}

impl Sabotage {
    pub(crate) fn planted(self) -> Bugs {
        match self {
            Self::UserIdIgnored => Bugs::from_swarm(PlantedBug::UserIdIgnored),
            Self::TokenGrantsIgnored => Bugs::from_swarm(PlantedBug::TokenGrantsIgnored),
            Self::AllAnnounced => Bugs::from_swarm(PlantedBug::AllAnnounced),
            Self::LostDocumentsKept => Bugs::from_swarm(PlantedBug::LostDocumentsKept),
        }
    }
}
