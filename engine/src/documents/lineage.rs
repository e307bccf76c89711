//! What a document remembers of where its changes come from, even after they are trimmed.
//!
//! A replay names the late change that it stands for in a [`ReplayRecord`], so that no edit counts twice. That replay
//! record also has the idempotency keys of its requests, and says if an edit was listed for an operator instead.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use super::ACTOR_BYTES;

pub(crate) type ActorBytes = [u8; ACTOR_BYTES];
/// The hash of an idempotency key and its editor.
pub(crate) type KeyHash = [u8; 12];
/// The hash of a request's edit, which tells a retry from another use of its key.
pub(crate) type EditHash = [u8; 4];

/// The edit hash of the keys that a replay makes up. They do not displace the keys of clients.
pub(crate) const DERIVED_KEY: EditHash = [0, 0, 0, 1];

/// Where a document comes from, and which changes it has merged or replayed. The default knows nothing.
#[derive(Clone, Debug, Default)]
pub struct Lineage {
    /// The creations whose fields the document shows.
    pub(crate) creations: Vec<OperationId>,
    pub(crate) progress: BTreeMap<ActorBytes, Replayed>,
    pub(crate) horizon: Horizon,
}

/// The writes that a document held at one moment. An edit with a horizon overwrites no later ones.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[doc(hidden)]
pub struct Horizon {
    /// The last operation counter of each actor, sorted by actor.
    last_ops: Vec<(ActorBytes, u32)>,
}

/// The operation that created a value. The default stands for a creation that release 0.1.0 has trimmed away.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) struct OperationId {
    pub(crate) actor: ActorBytes,
    /// The operation's number. Zero stands for a first creation, which follows no delete and has no operation.
    pub(crate) counter: u32,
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
    /// The last change up to which all but the increments were replayed.
    pub(crate) fields: u64,
    /// The last change up to which the increments were replayed too. Not every server may do that for another.
    pub(crate) increments: u64,
    /// The last change that may have been listed instead.
    pub(crate) conflicts: u64,
}

/// Stands in for the key of a late change that has none.
pub(crate) fn derived_key(actor: &ActorBytes, seq: u64) -> KeyHash {
    derive("knot 2026 late increment", &[&actor[..], &seq.to_be_bytes()].concat())
}

/// The key under which release 0.1.2 replays the array elements of a late change.
pub(crate) fn key_of_elements(actor: &ActorBytes, seq: u64) -> KeyHash {
    derive("knot 2026 late change", &[&actor[..], &seq.to_be_bytes()].concat())
}

/// The second key that is recorded beside `key` if a part of that request may be listed. A retry that finds both is
/// refused, because the request has neither fully applied nor failed.
pub(crate) fn partly_replayed(key: &KeyHash) -> KeyHash {
    derive("knot 2026 partly replayed", key)
}

fn derive(context: &str, material: &[u8]) -> KeyHash {
    blake3::derive_key(context, material).first_chunk().copied().unwrap_or_default()
}

impl Lineage {
    /// How far the document has merged or replayed an actor's changes.
    pub(crate) fn progress(&self, actor: &ActorBytes) -> Replayed {
        self.progress.get(actor).copied().unwrap_or_default()
    }
}

impl Horizon {
    pub(crate) fn new(last_ops: BTreeMap<ActorBytes, u32>) -> Self {
        Self { last_ops: last_ops.into_iter().collect() }
    }

    pub(crate) fn includes(&self, actor: &ActorBytes, counter: u32) -> bool {
        let found = self.last_ops.binary_search_by_key(&actor, |(actor, _)| actor);
        found.is_ok_and(|index| counter <= self.last_ops[index].1)
    }

    /// Whether a document with the horizon `other` has no later write.
    pub(crate) fn includes_all(&self, other: &Self) -> bool {
        other.last_ops.iter().all(|(actor, counter)| self.includes(actor, *counter))
    }
}

impl ReplayRecord {
    /// The actor and sequence number of the first late change that it names. The replay of a replay keeps that first.
    pub(crate) fn first_original(&self) -> Option<(ActorBytes, u64)> {
        self.changes.first().map(|(actor, done)| (*actor, done.fields))
    }

    /// Adds the progress of some actors. Those that it already names keep their order.
    pub(crate) fn add_progress(&mut self, changes: impl IntoIterator<Item = (ActorBytes, Replayed)>) {
        for (actor, progress) in changes {
            match self.changes.iter_mut().find(|(known, _)| *known == actor) {
                Some((_, known)) => known.merge(progress),
                None => self.changes.push((actor, progress)),
            }
        }
    }
}

impl Replayed {
    pub(crate) fn merge(&mut self, other: Self) {
        self.fields = self.fields.max(other.fields);
        self.increments = self.increments.max(other.increments);
        self.conflicts = self.conflicts.max(other.conflicts);
    }
}
