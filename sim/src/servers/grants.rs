//! A preset of the swarm: the machines and faults of [`leaves`](super::leaves), with grants that change twice.

use knot_engine::Faults;

pub use super::leaves::scenario;
use super::swarm::report_of_preset;
use crate::results::report::Report;
use crate::swarm::draw::Preset;
use crate::swarm::scenario::Mistake;

/// A mistake that the oracle must find.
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
pub fn run(seed: u64, sabotage: Option<Sabotage>) -> Report {
    report_of_preset(Preset::Grants.draw(seed), sabotage.map(Sabotage::planted).unwrap_or_default())
}

impl Sabotage {
    pub(crate) fn planted(self) -> (Faults, Option<Mistake>) {
        match self {
            Self::UserIdIgnored => (Faults::default(), Some(Mistake::UserIdIgnored)),
            Self::TokenGrantsIgnored => (Faults::default(), Some(Mistake::TokenGrantsIgnored)),
            Self::AllAnnounced => (Faults::default(), Some(Mistake::AllAnnounced)),
            Self::LostDocumentsKept => (Faults::default(), Some(Mistake::LostDocumentsKept)),
        }
    }
}
