//! The public types of retention and recovery: settings, status, unplaced edits and damaged documents.
//!
//! The work is done elsewhere. `replication::retention` proves which changes all members hold, and trims and purges
//! only those. `engine::retention` carries its messages. See `docs/decisions/bounded-history.md`.

use std::collections::BTreeMap;
use std::time::Duration;

use serde::{Deserialize, Serialize};
use serde_json::Value;

use crate::documents::{DocumentId, Horizon};
use crate::identity::{Address, NodeId};
use crate::time::Wall;

const DEFAULT_HISTORY: Duration = Duration::from_secs(30 * 24 * 3_600);
const ROUND_MIN: Duration = Duration::from_millis(250);
const ROUND_MAX: Duration = Duration::from_secs(600);
const ROUNDS_PER_RETENTION: u32 = 16;

/// How long changes and tombstones are kept, in node uptime, which no clock jump can shorten. [`Duration::MAX`] keeps
/// everything.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Retention {
    /// The default for all collections.
    pub history: Duration,
    /// The collections that have a retention of their own. A name applies in all scopes.
    pub collections: BTreeMap<String, Duration>,
    /// Latest changes per document to keep at any age.
    pub versions: u32,
    /// Whether a document also expires once the wall clocks of most members show its deadline. Its time to live then
    /// runs during downtime too, but ends early if those clocks were set ahead meanwhile.
    pub expire_by_clock: bool,
    /// A member that is down blocks trimming. After this time it is retired, as by a force-leave, if most members are
    /// alive and this node has fetched the documents of its zone. `None` never retires a member.
    pub retire_after: Option<Duration>,
}

impl Default for Retention {
    /// Keeps 30 days of history, as a server does.
    fn default() -> Self {
        Self::new(DEFAULT_HISTORY)
    }
}

impl Retention {
    /// Keeps `history`, and at least 100 versions of each document.
    #[must_use]
    pub const fn new(history: Duration) -> Self {
        Self { history, collections: BTreeMap::new(), versions: 100, expire_by_clock: false, retire_after: None }
    }

    /// The collection's own retention, or else the default.
    #[must_use]
    pub fn of(&self, collection: &str) -> Duration {
        self.collections.get(collection).copied().unwrap_or(self.history)
    }

    /// The time between two stability rounds: a sixteenth of the shortest retention, from 250 ms to 10 minutes.
    #[must_use]
    pub fn round(&self) -> Duration {
        let shortest = self.collections.values().copied().fold(self.history, Duration::min);
        (shortest / ROUNDS_PER_RETENTION).clamp(ROUND_MIN, ROUND_MAX)
    }
}

/// The progress of trimming, purging and healing on one node. Its counters reset on restart.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct HistoryStatus {
    /// How long the stability round is overdue, in uptime.
    pub held_back: Duration,
    /// The members that block it: down, partitioned or outdated.
    pub held_back_by: Vec<NodeId>,
    /// Present while the node [is joining](crate::Engine::is_joining). Empty for a replacement that only awaits a sync.
    pub unmet_seeds: Option<Vec<Address>>,
    /// The changes that this node has trimmed, without those of purged documents.
    pub trimmed_changes: u64,
    /// Up to 10 documents whose last trim has failed.
    pub failed_trims: Vec<DocumentId>,
    /// The reason for each of `failed_trims`.
    pub trim_failures: BTreeMap<DocumentId, TrimFailure>,
    /// Tombstones that this node has removed.
    pub purged_documents: u64,
    /// Damaged documents that this node has rebuilt.
    pub healed_documents: u64,
    /// The [`Unplaced`] entries that exist now, including the pending ones.
    pub unplaced: usize,
    /// The [`Damaged`] entries that exist now.
    pub damaged: usize,
}

/// Why a node could not replace a document's old changes with a base snapshot.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum TrimFailure {
    /// A base snapshot must replace one change for each 128 KiB of its size, and fewer are past the retention.
    TooFewChanges,
    /// The base snapshot would exceed the limit on its size, or on the actors that it names.
    TooLarge,
    /// The document has a quarantined change, which needs the whole log.
    Quarantined,
    /// The changes could not be read, or the base snapshot did not load with the same value.
    Internal,
}

/// The late edits of one document that could not be replayed, or whose replay is still [pending](UnplacedReason).
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Unplaced {
    /// A node-local id.
    pub number: u64,
    /// The document that was edited.
    pub document: DocumentId,
    /// Why the edits were not replayed.
    pub reason: UnplacedReason,
    /// The local value; none for a delete.
    pub value: Option<Value>,
    /// The edited fields, as JSON pointers. Empty for the whole document.
    pub fields: Vec<String>,
    /// Some of the fields are another node's edits, which that node replays if it returns.
    pub awaits_author: bool,
    /// The time of the last edit, by its author's clock.
    pub modified: Wall,
    /// The time to live that the last edit gave the document.
    pub ttl: Option<Duration>,
    /// No edit said anything about the deadline. Otherwise, edits without a `ttl` have removed it.
    pub keeps_deadline: bool,
    /// The writes that the document held when the edits were listed. Earlier releases did not record them.
    #[doc(hidden)]
    pub horizon: Option<Horizon>,
    /// Its value at that time.
    #[doc(hidden)]
    pub listed_against: Option<Value>,
}

/// Why a late edit is listed instead of replayed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub enum UnplacedReason {
    /// The replay is retried once the current document arrives.
    Pending,
    /// The cluster deleted the document.
    Deleted,
    /// The cluster has a version with which the edits cannot be merged.
    Conflict,
}

/// A document whose stored records failed verification.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Damaged {
    /// A node-local id.
    pub number: u64,
    /// The damaged document. `None` if its name is lost too.
    pub document: Option<DocumentId>,
    /// No peer has the damaged changes. False while fetching.
    pub lost: bool,
    /// The number of damaged changes, including those that depend on them.
    pub changes: u32,
    /// What is known of the damage.
    pub kind: DamageKind,
}

/// Why a [`Damaged`] entry exists.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum DamageKind {
    /// Records of the document do not verify, or are missing.
    Damaged,
    /// The document's records are intact, but a lost commit may have changed or deleted it.
    Doubtful,
    /// The entry stands for the documents of one scope that only lost commits held. Their number is unknown.
    LostCommits,
}

/// A log message for operators.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Notice {
    /// A stored record failed verification. The document is not served until it is healed.
    Damaged {
        /// The damaged document. `None` if its name is lost too.
        document: Option<DocumentId>,
    },
    /// A damaged document is intact again.
    Healed {
        /// The document that is served again.
        document: DocumentId,
    },
    /// No peer has the damaged changes.
    Lost {
        /// The damaged document. `None` if its name is lost too.
        document: Option<DocumentId>,
        /// How many changes are gone.
        changes: u32,
    },
    /// A document's snapshot has replaced its damaged first changes.
    HistoryLost {
        /// Its content is intact.
        document: DocumentId,
        /// How many changes can no longer be read as history.
        changes: u32,
    },
    /// Edits on trimmed history were reapplied.
    Repeated {
        /// The document that has the replayed edits.
        document: DocumentId,
    },
    /// See [`Unplaced`].
    Unplaced {
        /// The entry's [`Unplaced::number`].
        number: u64,
        /// The document that was edited.
        document: DocumentId,
    },
    /// A snapshot or the cache gave another value than the document's changes, and was dropped.
    Recomputed {
        /// The document that is rebuilt from its changes.
        document: DocumentId,
    },
}

impl Notice {
    /// False for the notices that report a successful recovery.
    #[must_use]
    pub const fn is_warning(&self) -> bool {
        !matches!(self, Self::Healed { .. } | Self::Repeated { .. })
    }
}

/// Names a document in a notice. The name is quoted and escaped, since users choose the keys.
fn name(document: &DocumentId) -> String {
    format!("document {:?}", document.to_string())
}

fn name_if_known(document: &Option<DocumentId>) -> String {
    match document {
        Some(document) => name(document),
        None => "a document whose name is lost".to_owned(),
    }
}

impl std::fmt::Display for Notice {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Self::Damaged { document } => {
                write!(f, "{} is damaged and is not served until it is restored", name_if_known(document))
            }
            Self::Healed { document } => write!(f, "{} is restored", name(document)),
            Self::Lost { document, changes } => {
                write!(f, "{} has lost {changes} of its changes: no connected server has them", name_if_known(document))
            }
            Self::HistoryLost { document, changes } => {
                write!(f, "{} keeps its content, but its history has lost the first {changes} changes", name(document))
            }
            Self::Recomputed { document } => {
                write!(f, "{} was served with a wrong value and is rebuilt from its changes", name(document))
            }
            Self::Repeated { document } => {
                write!(f, "edits of {} built on dropped history and were repeated on its present state", name(document))
            }
            Self::Unplaced { number, document } => {
                write!(f, "edits of {} could not be merged and are kept as unplaced edit {number}", name(document))
            }
        }
    }
}
