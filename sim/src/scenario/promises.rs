//! Scenario-specific time limits.

use serde::{Deserialize, Serialize};

/// Optional limits that a run must meet.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Promises {
    /// From the end of the last fault until convergence.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub settled_within_ms: Option<u64>,
    /// From an acknowledgement until every replica has the write.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub everywhere_within_ms: Option<u64>,
    /// From a crash until every running server has detected it.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub noticed_within_ms: Option<u64>,
}

impl Promises {
    /// Every limit, with its key in scenario files.
    pub(crate) fn each(&self) -> [(&'static str, Option<u64>); 3] {
        [
            ("settled_within_ms", self.settled_within_ms),
            ("everywhere_within_ms", self.everywhere_within_ms),
            ("noticed_within_ms", self.noticed_within_ms),
        ]
    }
}
