//! What a replay must know about a document besides its value.
//!
//! A change is *late* if it depends on history that has been trimmed. A *replay* makes its edit again, as a new change.
//!
//! Values alone cannot show whether a field was left alone, or was overwritten with an equal value. A document's
//! *lineage* therefore names the operations behind each value. It also says which late changes were replayed already,
//! so that none counts twice.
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

/// The edit hash that a replay records for a late increment whose request had no key.
pub(crate) const UNKEYED_INCREMENT: EditHash = [0, 0, 0, 1];

/// Where a document and its values come from, and which changes were replayed on it. The default knows nothing.
#[derive(Clone, Debug, Default)]
pub struct Lineage {
    /// The creations whose fields the document shows.
    pub(crate) creations: Vec<OperationId>,
    /// By JSON pointer, the whole document included. Within arrays, only the counters.
    pub(crate) values: BTreeMap<String, Provenance>,
    /// The values that have lost a conflict, each with the pointer of its field, element or array.
    pub(crate) losers: Vec<(String, Fingerprint)>,
    /// The sequence number of each actor's last change, even if it is trimmed.
    pub(crate) merged: BTreeMap<ActorBytes, u64>,
    pub(crate) replayed: BTreeMap<ActorBytes, Replayed>,
    /// The idempotency keys that the document remembers.
    pub(crate) keys: BTreeMap<KeyHash, EditHash>,
    /// The requests since the snapshot that have inserted an array element which is now removed, with their changes.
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
    pub(crate) counter: OperationId,
    pub(crate) by: i64,
}

/// The operation that created a value. The default stands for a creation that an earlier release has trimmed away.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) struct OperationId {
    pub(crate) actor: ActorBytes,
    /// Zero for the creation of a document that its author had never seen.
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
    /// The last change that may have been listed instead.
    pub(crate) conflicts: u64,
}

/// A replay records this beside the key of a request if it may have listed a part of that request.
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
