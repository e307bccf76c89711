//! What a replay must know about a document besides its value.
//!
//! A change is *late* if it depends on history that has been trimmed. A *replay* makes its edit again, as a new change.
//!
//! Values alone cannot show whether a field was left alone, or was overwritten with an equal value. A document's
//! *lineage* therefore names the operations behind each value. It also says which late changes were replayed already,
//! so that none counts twice.
//!
//! For example, a laptop changes `x` from 1 to 2 while the cluster sets it to 3 and back to 1. The replay finds the 1
//! that the laptop saw, but with another fingerprint, and so learns of the concurrent writes.
//!
//! The replay reads a [`Lineage`] from the document, and stores a [`ReplayRecord`] in its new change. Later lineages
//! include that record in `replayed` and `keys`.
//!
//! A *creation* is a change that creates the document, for the first time or after a delete. A *key* is a request's
//! idempotency key. An edit is *listed* if it waits for an operator as an unplaced edit.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use serde::{Deserialize, Serialize};

use super::ACTOR_BYTES;

pub(crate) type ActorBytes = [u8; ACTOR_BYTES];
/// The hash of an idempotency key and its editor.
pub(crate) type KeyHash = [u8; 12];
/// The hash of a request's edit, which tells a retry from another use of its key.
pub(crate) type EditHash = [u8; 4];
/// Equal only for values that the same writes have made. Trimming does not change it.
pub(crate) type Fingerprint = [u8; 8];

/// If a late increment had no key, a replay derives one from its change, and records it with this edit hash.
pub(crate) const UNKEYED_INCREMENT: EditHash = [0, 0, 0, 1];

/// Where a document and its values come from, and which changes were replayed on it. The default knows nothing.
#[derive(Clone, Debug, Default)]
pub struct Lineage {
    /// The creations whose fields the document shows.
    pub(crate) creations: Vec<OperationId>,
    /// The origin of each value by its JSON pointer, the whole document included. Inside an array, only counters have
    /// an entry.
    pub(crate) values: BTreeMap<String, Provenance>,
    /// The values that have lost a conflict, each with the pointer of its field, element or array.
    pub(crate) losers: Vec<(String, Fingerprint)>,
    /// The sequence number of each actor's last change, even if it is trimmed.
    pub(crate) merged: BTreeMap<ActorBytes, u64>,
    /// How far each actor's late changes were replayed. Those changes themselves never enter the history.
    pub(crate) replayed: BTreeMap<ActorBytes, Replayed>,
    /// The idempotency keys that the document remembers.
    pub(crate) keys: BTreeMap<KeyHash, EditHash>,
    /// The requests since the snapshot whose inserted array element is now removed, each with the actor and sequence
    /// number of its change. Values show no trace of them, yet a retry elsewhere may have inserted the element too.
    pub(crate) undone: BTreeMap<KeyHash, (ActorBytes, u64)>,
    /// The fields and arrays that each request since the snapshot has written or removed, as JSON pointers. It is
    /// empty before [`Document::watch_increments`](super::Document::watch_increments).
    pub(crate) written: BTreeMap<KeyHash, BTreeSet<Arc<str>>>,
    /// The increments among the requests, as far as the document remembers them.
    pub(crate) increments: BTreeMap<KeyHash, Incremented>,
    /// The increments without a key since [`Document::watch_increments`](super::Document::watch_increments).
    pub(crate) unkeyed: Vec<Incremented>,
}

/// One increment of a counter.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Incremented {
    pub(crate) operation: OperationId,
    /// The operation that created the incremented value.
    pub(crate) counter: OperationId,
    pub(crate) by: i64,
}

/// The operation that created a value. The default stands for a creation that an earlier release has trimmed away.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) struct OperationId {
    pub(crate) actor: ActorBytes,
    /// The operation's number. Zero stands for a *first* creation, which follows no delete and has no operation.
    pub(crate) counter: u32,
}

/// Which writes have made one value.
#[derive(Clone, Debug, Default)]
pub(crate) struct Provenance {
    /// The operations that created it. Concurrent writes can read as one value.
    pub(crate) created_by: Vec<OperationId>,
    /// Covers everything inside the value.
    pub(crate) fingerprint: Fingerprint,
    pub(crate) is_counter: bool,
    /// The integer that was set. `None` for other values, and for a counter that began in a missing field.
    pub(crate) start: Option<i64>,
}

/// What a change records of the late changes that it replays.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub(crate) struct ReplayRecord {
    pub(crate) changes: Vec<(ActorBytes, Replayed)>,
    /// Their idempotency keys.
    pub(crate) keys: Vec<(KeyHash, EditHash)>,
}

/// How far the late changes of one actor were replayed. Each field is a sequence number.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Replayed {
    /// The last change whose sets and removals were replayed. Any server with late edits may replay those.
    pub(crate) fields: u64,
    /// The last change whose increments were replayed. Only the actor's own server does that, so that they count once.
    pub(crate) increments: u64,
    /// The last change that may have met a conflict, and so was listed instead of replayed.
    pub(crate) conflicts: u64,
}

/// Derives a second key, which a replay records beside `key` if it may have listed a part of that request. A retry
/// that finds both is refused, because the request has neither fully applied nor failed.
pub(crate) fn partly_replayed(key: &KeyHash) -> KeyHash {
    blake3::derive_key("knot 2026 partly replayed", key).first_chunk().copied().unwrap_or_default()
}

impl Lineage {
    /// How far the document reflects an actor's changes. After two partitions have each trimmed, it can have merged
    /// changes that were late on the other side.
    pub(crate) fn progress(&self, actor: &ActorBytes) -> Replayed {
        let mut progress = self.replayed.get(actor).copied().unwrap_or_default();
        let merged = self.merged.get(actor).copied().unwrap_or_default();
        progress.merge(Replayed { fields: merged, increments: merged, conflicts: 0 });
        progress
    }
}

impl OperationId {
    /// Whether two ids can name one creation. The default id has lost its actor, so it matches every first creation.
    pub(crate) fn may_be_same_creation(&self, other: &Self) -> bool {
        let is_either_trimmed = *self == Self::default() || *other == Self::default();
        self == other || (is_either_trimmed && self.counter == other.counter)
    }
}

impl Provenance {
    pub(crate) fn has_any(&self, ids: &[OperationId]) -> bool {
        ids.iter().any(|id| self.created_by.contains(id))
    }
}

impl Replayed {
    pub(crate) fn merge(&mut self, other: Self) {
        self.fields = self.fields.max(other.fields);
        self.increments = self.increments.max(other.increments);
        self.conflicts = self.conflicts.max(other.conflicts);
    }
}
