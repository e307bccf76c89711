//! The bugs that a run can plant, to show that the checkers find them.

use clap::ValueEnum;
use knot_engine::Faults;
use serde::{Deserialize, Serialize};

/// The planted bugs of one run. The default has none.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Bugs {
    pub(crate) in_engine: Faults,
    /// A bug outside the engine, which becomes one of the swarm's settings.
    pub(crate) in_swarm: Option<PlantedBug>,
}

#[cfg(feature = "l2")]
impl Bugs {
    pub(crate) fn from_engine(bug: impl Into<Faults>) -> Self {
        Self { in_engine: bug.into(), in_swarm: None }
    }

    pub(crate) fn from_swarm(bug: PlantedBug) -> Self {
        Self { in_engine: Faults::default(), in_swarm: Some(bug) }
    }
}

/// A planted bug outside the engine. `docs/reference/simulator-checks.md` names the promise that each one breaks.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, ValueEnum)]
#[serde(rename_all = "snake_case")]
#[value(rename_all = "snake_case")]
pub(crate) enum PlantedBug {
    RightsKept,
    RefusalsHidden,
    CollectionIgnored,
    LeafIsMember,
    LeafErases,
    UserIdIgnored,
    TokenGrantsIgnored,
    AllAnnounced,
    LostDocumentsKept,
    ShareOutlivesGrant,
    UsageForgotten,
    OldValueChecked,
    PasswordDropsFactor,
    CodeReused,
    SessionRevived,
    ClaimsKept,
    BlockIgnored,
    WiderWins,
    UnseenGrantKept,
    RehashCompetes,
    LapseIgnored,
    MissingRoleIgnored,
    UnseenSessionKept,
    NamesByArrival,
    DeletedUserReturns,
    UseUnrevokes,
    LastAdministratorGoes,
    DeletedSpaceReturns,
    SilentIsTakenOver,
    StartIsRepeated,
    /// The leaves do not sync the notes of one collection.
    NotesIgnored,
}

impl PlantedBug {
    /// The name that `--plant` and the key `mistake` of a swarm take.
    pub(crate) fn name(self) -> String {
        self.to_possible_value().expect("no bug is skipped").get_name().to_owned()
    }
}
