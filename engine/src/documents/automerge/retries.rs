//! Remembers idempotency keys, so that a retried request counts once.
//!
//! A server that holds the first attempt finds its [`Receipt`] and writes nothing. Two servers that have not heard of
//! each other both write. Their insertions are then one element, and their increments count once if they went to one
//! counter.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use super::identity::Digest;
use super::op::Id;
use crate::documents::lineage::{EditHash, KeyHash, UNKEYED_INCREMENT, partly_replayed};
use crate::documents::{Edit, EditRefused, Editor, IDEMPOTENCY_KEYS_KEPT, IdempotencyKey};

/// Hashes of a request's key and of its edit.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Receipt {
    key: KeyHash,
    edit: EditHash,
}

#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(super) struct Receipts {
    attempts: BTreeMap<KeyHash, Vec<Attempt>>,
    recorded: u64,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
struct Attempt {
    edit: EditHash,
    /// The local order of arrival.
    number: u64,
    /// Kept while a concurrent attempt may still arrive.
    increment: Option<Increment>,
}

#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub(super) struct Increment {
    pub(super) id: Id,
    pub(super) counter: Id,
    pub(super) by: i64,
}

impl Receipt {
    pub(super) fn new(key: IdempotencyKey, editor: Option<&Editor>, edit: &Edit) -> Self {
        if let Some((key, edit)) = key.recorded {
            return Self { key, edit };
        }
        let editor = editor.filter(|_| !key.is_shared).map(Editor::message).unwrap_or_default();
        let ttl = key.ttl_ms.map(|ms| format!("for {ms} ")).unwrap_or_default();
        let key = blake3::Hasher::new().update(&key.hash).update(editor.as_bytes()).finalize();
        let text = match edit {
            Edit::Put(value) => format!("put {value}"),
            Edit::MergePatch(patch) => format!("merge {patch}"),
            Edit::JsonPatch(patch) => format!("patch {patch}"),
            Edit::Increment { pointer, by } => format!("add {by} {pointer}"),
            Edit::Delete => "delete".to_owned(),
        };
        let edit = blake3::Hasher::new().update(ttl.as_bytes()).update(text.as_bytes()).finalize();
        Self {
            key: key.as_bytes().first_chunk().copied().unwrap_or_default(),
            edit: edit.as_bytes().first_chunk().copied().unwrap_or_default(),
        }
    }

    pub(super) const fn hashes(self) -> (KeyHash, EditHash) {
        (self.key, self.edit)
    }

    /// The identity of the element that a JSON Patch inserts with this operation.
    pub(super) fn insertion(&self, operation: usize) -> Digest {
        Digest::given(&[&self.key[..], &self.edit].concat(), operation)
    }
}

impl Attempt {
    fn is_unkeyed(&self) -> bool {
        self.edit == UNKEYED_INCREMENT
    }
}

impl Receipts {
    pub(super) fn contains(&self, receipt: &Receipt) -> Result<bool, EditRefused> {
        match self.attempts.get(&receipt.key) {
            None => Ok(false),
            Some(attempts) if attempts.iter().all(|attempt| attempt.edit != receipt.edit) => {
                Err(EditRefused::KeyReused)
            }
            Some(_) if self.attempts.contains_key(&partly_replayed(&receipt.key)) => Err(EditRefused::PartlyReplayed),
            Some(_) => Ok(true),
        }
    }

    pub(super) fn keys(&self) -> impl Iterator<Item = (KeyHash, EditHash)> {
        self.attempts.iter().filter_map(|(key, attempts)| Some((*key, attempts.first()?.edit)))
    }

    /// Of each key, the first attempt that has a known increment.
    pub(super) fn increments(&self) -> impl Iterator<Item = (KeyHash, Increment)> {
        self.attempts.iter().filter_map(|(key, attempts)| Some((*key, attempts.iter().find_map(|it| it.increment)?)))
    }

    /// Whether a change has recorded the key, for whichever edit.
    pub(super) fn has_key(&self, key: IdempotencyKey) -> bool {
        self.attempts.contains_key(&Receipt::new(key, None, &Edit::Delete).key)
    }

    /// Records an attempt whose change was replayed.
    pub(super) fn remember(&mut self, key: KeyHash, edit: EditHash) {
        self.record(&Receipt { key, edit }, None, &|_| true);
    }

    /// Records an attempt. Returns each increment that now repeats one with a lower id, with the counter of that one.
    pub(super) fn record(
        &mut self,
        receipt: &Receipt,
        increment: Option<Increment>,
        seen: &impl Fn(Id) -> bool,
    ) -> Vec<(Increment, Id)> {
        let attempts = self.attempts.entry(receipt.key).or_default();
        let same = attempts.iter().filter(|attempt| attempt.edit == receipt.edit);
        let concurrent =
            same.filter_map(|attempt| attempt.increment.zip(increment)).filter(|(other, _)| !seen(other.id));
        let ordered = |(one, other): (Increment, Increment)| {
            if one.id > other.id { (one, other.counter) } else { (other, one.counter) }
        };
        let repeats = concurrent.map(ordered).collect();
        self.recorded += 1;
        attempts.push(Attempt { edit: receipt.edit, number: self.recorded, increment });
        repeats
    }

    /// Forgets old keys. An increment stays until all later changes have seen it, or the sum would depend on snapshots.
    pub(super) fn prune(&mut self, is_settled: &impl Fn(Id) -> bool) {
        // A long replay must not push out the keys of clients.
        let [requested, unkeyed] = [false, true].map(|is_unkeyed| self.last_forgotten(is_unkeyed));
        self.attempts.retain(|_, attempts| {
            attempts.retain_mut(|attempt| {
                attempt.increment.take_if(|increment| is_settled(increment.id));
                attempt.number > if attempt.is_unkeyed() { unkeyed } else { requested } || attempt.increment.is_some()
            });
            !attempts.is_empty()
        });
    }

    /// The number of the latest attempt of this kind that is too old to keep.
    fn last_forgotten(&self, is_unkeyed: bool) -> u64 {
        let attempts = self.attempts.values().flatten().filter(|attempt| attempt.is_unkeyed() == is_unkeyed);
        let mut numbers: Vec<u64> = attempts.map(|attempt| attempt.number).collect();
        numbers.len().checked_sub(IDEMPOTENCY_KEYS_KEPT + 1).map_or(0, |index| *numbers.select_nth_unstable(index).1)
    }

    pub(super) fn weight(&self) -> usize {
        const ATTEMPT_BYTES: usize = 160;
        self.attempts.len() * ATTEMPT_BYTES
    }
}
