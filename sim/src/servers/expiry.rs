//! A preset of the swarm: documents that clients renew until they expire (*leases*), while
//! one server after another has a fault.

use knot_engine::{ExpiryFault, PromiseFault};

use super::swarm::run_preset;
use crate::results::report::Report;
use crate::scenario::Scenario;
use crate::scenario::bugs::Bugs;
use crate::swarm::draw::Preset;

/// A planted bug that the checker must find.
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
    Preset::Expiry.draw(seed).scenario_to_run()
}

/// Runs one seed.
#[must_use]
pub fn run(seed: u64, bug: Option<Sabotage>) -> Report {
    run_preset(Preset::Expiry.draw(seed), bug.map(Sabotage::planted).unwrap_or_default())
}

impl Sabotage {
    pub(crate) fn planted(self) -> Bugs {
        match self {
            Self::ExpiryUnchecked => Bugs::from_engine(ExpiryFault::ExpiryUnchecked),
            Self::OwnClockTrusted => Bugs::from_engine(ExpiryFault::OwnClockTrusted),
            Self::MinorityExpires => Bugs::from_engine(ExpiryFault::MinorityExpires),
            Self::LeafHistoryTrimmed => Bugs::from_engine(PromiseFault::LeafHistoryTrimmed),
        }
    }
}
