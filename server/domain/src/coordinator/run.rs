//! The replicated record of a task's last run.

use serde::{Deserialize, Serialize};

use crate::accounts::kind::Kind;
use crate::accounts::permission::Permission;
use crate::records::store::TypedRecord;

/// The collection of the last run of each task, under the key `name` or `name/zone`.
pub const TASKS: &str = "knot.tasks";

pub(crate) const KINDS: &[Kind] = &[Kind { read: Some(Permission::ClusterInfo), ..Kind::new(TASKS) }];

/// The last run of a task that did something or failed.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
#[non_exhaustive]
pub struct Run {
    /// The start, in Unix milliseconds.
    pub at: i64,
    /// The name of the server that coordinated it.
    pub server: String,
    /// Whether the task returned an error.
    pub failed: bool,
    /// The task's summary, or its error.
    pub outcome: String,
    /// If this run has failed: the start of the last one that has not.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub succeeded_at: Option<i64>,
    /// The task's [memory](super::Task::memory) after that run.
    #[doc(hidden)]
    pub memory: serde_json::Value,
}

impl Run {
    /// The start of the last run that has not failed.
    #[must_use]
    pub fn last_success(&self) -> Option<i64> {
        if self.failed { self.succeeded_at } else { Some(self.at) }
    }
}

impl TypedRecord for Run {
    const COLLECTION: &'static str = TASKS;
}
