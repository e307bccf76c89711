//! Parts of the engine alone, against the reference models of the test kit.
//!
//! Such a check has no simulated network or disk, so it tries a hundred times as many histories as a run of servers. Its
//! seed is its whole input:
//!
//! ```toml
//! [reference]
//! model = "returns"
//! seed = 7
//! ```

use knot_testkit::laws::{self, Rejection};
use knot_testkit::{branches, components, partitions, returns};
use serde::{Deserialize, Serialize};

use crate::results::panics::caught_as_text;
use crate::scenario::ScenarioError;

/// The model of merging slows down quickly in longer histories.
const LAWS_EDITS: usize = 16;

/// One run against a reference model.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct ReferenceCheck {
    pub(crate) model: ReferenceModel,
    pub(crate) seed: u64,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum ReferenceModel {
    /// Membership, sessions, push and repair, each by itself.
    Components,
    /// The laws of merging.
    Laws,
    /// A replay after a trim, against the merge without one.
    Returns,
    /// Writes with a base, against concurrent ones.
    Bases,
    /// Deadlines, purges and causal tokens across a partition, against the manual.
    Partitions,
    /// Long branches of three servers, against their last rewrites and a bound on memory.
    Branches,
}

#[derive(Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct File {
    reference: ReferenceCheck,
}

impl ReferenceCheck {
    /// Returns `None` if the text has no table `[reference]`.
    pub(crate) fn from_toml(text: &str) -> Result<Option<Self>, ScenarioError> {
        let table: toml::Table = text.parse().map_err(Box::new)?;
        if !table.contains_key("reference") {
            return Ok(None);
        }
        let file: File = toml::from_str(text).map_err(Box::new)?;
        Ok(Some(file.reference))
    }

    pub(crate) fn to_toml(self) -> Result<String, toml::ser::Error> {
        toml::to_string(&File { reference: self })
    }

    /// The error shows the history that differs from the model.
    pub(crate) fn run(self) -> Result<(), String> {
        let Self { model, seed } = self;
        caught_as_text(|| match model {
            ReferenceModel::Components => components::run(seed),
            ReferenceModel::Laws => match laws::random::run(seed, LAWS_EDITS) {
                Err(Rejection::Wrong(why)) => Err(why),
                // The model can give up on a history.
                Ok(()) | Err(_) => Ok(()),
            },
            ReferenceModel::Returns => returns::run(seed),
            ReferenceModel::Bases => returns::bases::run(seed),
            ReferenceModel::Partitions => partitions::run(seed),
            ReferenceModel::Branches => branches::run(seed),
        })?
    }
}
