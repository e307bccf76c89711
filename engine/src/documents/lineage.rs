//! What a replay must know about a document besides its value.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

use super::ACTOR_BYTES;

pub(crate) type ActorBytes = [u8; ACTOR_BYTES];
/// Of an idempotency key and its editor.
pub(crate) type KeyHash = [u8; 12];

/// Where a document and its integers come from, and which changes were replayed on it. The default knows nothing.
#[derive(Clone, Debug, Default)]
pub struct Lineage {
    /// The creations whose fields the document shows.
    pub(crate) creations: Vec<Birth>,
    /// By JSON pointer.
    pub(crate) integers: BTreeMap<String, Integer>,
    pub(crate) replayed: BTreeMap<ActorBytes, Replayed>,
    /// The idempotency keys that the document remembers.
    pub(crate) keys: BTreeSet<KeyHash>,
}

/// The operation that created a value. The default stands for a creation that an earlier release has trimmed away.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Birth {
    pub(crate) actor: ActorBytes,
    /// Zero for the creation of a document that its author had never seen.
    pub(crate) counter: u32,
}

#[derive(Clone, Debug)]
pub(crate) struct Integer {
    pub(crate) is_counter: bool,
    /// The number that was set, or `None` if the counter began in a missing field.
    pub(crate) start: Option<i64>,
    /// Concurrent writes can read as one number.
    pub(crate) births: Vec<Birth>,
}

/// How far the late changes of one actor were replayed. Each field is a sequence number.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Replayed {
    /// What the changes set and removed. Any late author may replay that.
    pub(crate) fields: u64,
    /// Only the actor's own server replays increments, so that they count once.
    pub(crate) increments: u64,
    /// The last change that may have been listed instead.
    pub(crate) conflicts: u64,
}

impl Birth {
    pub(crate) fn may_be_same_creation(&self, other: &Self) -> bool {
        self == other || [self, other].contains(&&Self::default()) && self.counter == other.counter
    }
}

impl Replayed {
    pub(crate) fn merge(&mut self, other: Self) {
        self.fields = self.fields.max(other.fields);
        self.increments = self.increments.max(other.increments);
        self.conflicts = self.conflicts.max(other.conflicts);
    }
}
