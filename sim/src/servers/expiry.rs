//! A preset of the swarm: leases, while one server after another has a fault.

use knot_engine::{ExpiryFault, Faults, PromiseFault};

use super::swarm::report_of_preset;
use crate::results::report::Report;
use crate::scenario::Scenario;
use crate::swarm::draw::Preset;
use crate::swarm::scenario::Mistake;

/// A mistake that the checker must find.
#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
#[value(rename_all = "snake_case")]
#[non_exhaustive]
pub enum Sabotage {
    /// A server deletes without asking the others for renewals.
    ExpiryUnchecked,
    /// A server goes by its own wall clock.
    OwnClockTrusted,
    /// A partitioned server deletes.
    MinorityExpires,
    /// A server trims a lease early, although an offline leaf syncs it.
    LeafHistoryTrimmed,
}

/// The machines and faults of a seed.
#[must_use]
pub fn scenario(seed: u64) -> Scenario {
    Preset::Expiry.draw(seed).played()
}

/// Runs one seed.
#[must_use]
pub fn run(seed: u64, sabotage: Option<Sabotage>) -> Report {
    report_of_preset(Preset::Expiry.draw(seed), sabotage.map(Sabotage::planted).unwrap_or_default())
}

impl Sabotage {
    pub(crate) fn planted(self) -> (Faults, Option<Mistake>) {
        match self {
            Self::ExpiryUnchecked => (ExpiryFault::ExpiryUnchecked.into(), None),
            Self::OwnClockTrusted => (ExpiryFault::OwnClockTrusted.into(), None),
            Self::MinorityExpires => (ExpiryFault::MinorityExpires.into(), None),
            Self::LeafHistoryTrimmed => (PromiseFault::LeafHistoryTrimmed.into(), None),
        }
    }
}
