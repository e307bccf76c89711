//! Identifies requests by their receipts, and remembers them, so that a retried request counts once.
//!
//! A server that holds the first attempt of a request finds its [`Receipt`], and writes nothing for the retry. A server
//! that lacks it writes a second attempt, and the merge must count the two as one:
//!
//! - A JSON Patch derives the identity of a new array element from the receipt, so both insert the same element.
//! - Of two concurrent increments, the one with the greater operation id is the duplicate. It adds nothing if both went
//!   to one counter, or to counters that unite. For example, A and B each add 5 to 10 under one key, and the merged
//!   value is 15. Counters that do not unite each keep their increment, because no total then has it twice.
//!
//! A request without an idempotency key has no receipt, so its retry is a new request.
//!
//! Every replay names its request by these two hashes too: as the receipt of its note, or in its replay record, as
//! `replay::receipts` decides. Either way it is an attempt of that request. If a late change had no idempotency key,
//! its replay derives one from the change's actor and sequence number.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use super::identity::Digest;
use super::op::Id;
use crate::documents::lineage::{DERIVED_KEY, EditHash, KeyHash, partly_replayed};
use crate::documents::{Edit, EditRefused, Editor, IDEMPOTENCY_KEYS_KEPT, IdempotencyKey};

/// What a correction records as the hash of its edit.
pub(crate) const CORRECTION: EditHash = [0xff; size_of::<EditHash>()];

/// Hashes of a request's key and of its edit.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Receipt {
    key: KeyHash,
    edit: EditHash,
}

/// The requests that a document remembers.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(crate) struct Receipts {
    attempts: BTreeMap<KeyHash, Vec<KeyUse>>,
    /// How many attempts were ever recorded.
    recorded: u64,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
struct KeyUse {
    edit: EditHash,
    /// The local order of arrival.
    number: u64,
    /// Kept while a concurrent attempt may still arrive.
    increment: Option<Increment>,
    /// It has only moved the deadline. No snapshot has such an attempt.
    #[serde(skip)]
    is_renewal: bool,
}

/// The operation `id` has added `by` to the value that the operation `counter` created.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub(crate) struct Increment {
    pub(crate) id: Id,
    pub(crate) counter: Id,
    pub(crate) by: i64,
}

impl Receipt {
    /// Hashes the key with its editor, so that two users can choose the same key, and the edit with its TTL.
    pub(crate) fn new(key: IdempotencyKey, editor: Option<&Editor>, edit: &Edit) -> Self {
        // A key that was read from a change is hashed already.
        if let Some((key, edit)) = key.recorded {
            return Self { key, edit };
        }

        let editor = if key.is_shared { String::new() } else { editor.map(Editor::message).unwrap_or_default() };
        let key_hash = blake3::Hasher::new().update(&key.hash).update(editor.as_bytes()).finalize();

        let ttl = key.ttl_ms.map(|ms| format!("for {ms} ")).unwrap_or_default();
        let text = match edit {
            Edit::Put(value) => format!("put {value}"),
            Edit::MergePatch(patch) => format!("merge {patch}"),
            Edit::JsonPatch(patch) => format!("patch {patch}"),
            Edit::Increment { pointer, by } => format!("add {by} {pointer}"),
            Edit::Delete => "delete".to_owned(),
        };
        let edit_hash = blake3::Hasher::new().update(ttl.as_bytes()).update(text.as_bytes()).finalize();

        Self {
            key: key_hash.as_bytes().first_chunk().copied().unwrap_or_default(),
            edit: edit_hash.as_bytes().first_chunk().copied().unwrap_or_default(),
        }
    }

    pub(crate) const fn from_hashes(key: KeyHash, edit: EditHash) -> Self {
        Self { key, edit }
    }

    pub(crate) const fn hashes(self) -> (KeyHash, EditHash) {
        (self.key, self.edit)
    }

    /// The key that gives this receipt without hashing the edit again.
    pub(crate) const fn key(self) -> IdempotencyKey {
        IdempotencyKey::recorded(self.key, self.edit)
    }

    /// The identity of the element that a JSON Patch inserts with this operation.
    pub(crate) fn insertion(&self, operation: usize) -> Digest {
        Digest::given(&[&self.key[..], &self.edit].concat(), operation)
    }
}

impl KeyUse {
    fn has_derived_key(&self) -> bool {
        self.edit == DERIVED_KEY
    }
}

impl Receipts {
    /// Whether the request was applied.
    ///
    /// Fails if its key was used for another edit, or if a replay may have left a part of the request to an operator.
    /// The replay records that under a second key, which [`partly_replayed`] derives.
    pub(crate) fn contains(&self, receipt: &Receipt) -> Result<bool, EditRefused> {
        match self.attempts.get(&receipt.key) {
            None => Ok(false),
            Some(attempts) if attempts.iter().all(|attempt| attempt.edit != receipt.edit) => {
                Err(EditRefused::KeyReused)
            }
            Some(_) if self.attempts.contains_key(&partly_replayed(&receipt.key)) => Err(EditRefused::PartlyReplayed),
            Some(_) => Ok(true),
        }
    }

    /// How many changes have carried out a request.
    pub(crate) fn attempts_of(&self, receipt: &Receipt) -> usize {
        self.attempts.get(&receipt.key).into_iter().flatten().filter(|attempt| attempt.edit == receipt.edit).count()
    }

    /// Whether both requests are remembered, and `one` has arrived first. Its server then had not seen `other`.
    pub(crate) fn has_arrived_before(&self, one: &Receipt, other: &Receipt) -> bool {
        let arrival = |receipt: &Receipt| Some(self.attempts.get(&receipt.key)?.first()?.number);
        arrival(one).zip(arrival(other)).is_some_and(|(one, other)| one < other)
    }

    pub(super) fn keys_with_prefix(&self, prefix: &[u8]) -> impl Iterator<Item = &KeyHash> {
        let mut first = KeyHash::default();
        first[..prefix.len()].copy_from_slice(prefix);
        self.attempts.range(first..).map(|(key, _)| key).take_while(move |key| key.starts_with(prefix))
    }

    /// Whether a change has recorded the key, for whichever edit.
    pub(crate) fn has_key(&self, key: IdempotencyKey) -> bool {
        // The hash of the key does not depend on the edit, so any edit will do.
        self.attempts.contains_key(&Receipt::new(key, None, &Edit::Delete).key)
    }

    /// Records an attempt without looking for duplicates, as a replay does.
    pub(crate) fn remember(&mut self, key: KeyHash, edit: EditHash) {
        self.record(&Receipt { key, edit }, None, &|_| true);
    }

    /// Records an attempt that has only moved the deadline. The next snapshot forgets it, because a small document that
    /// is renewed for months would otherwise consist mostly of keys.
    pub(crate) fn remember_renewal(&mut self, receipt: &Receipt) {
        self.recorded += 1;
        let attempt = KeyUse { edit: receipt.edit, number: self.recorded, increment: None, is_renewal: true };
        self.attempts.entry(receipt.key).or_default().push(attempt);
    }

    /// Records an attempt. `has_seen` tells whether its author knew an operation.
    ///
    /// Returns a pair for each concurrent increment of the same request: the duplicate, and the counter of the
    /// increment that counts.
    pub(crate) fn record(
        &mut self,
        receipt: &Receipt,
        increment: Option<Increment>,
        has_seen: &impl Fn(Id) -> bool,
    ) -> Vec<(Increment, Id)> {
        let attempts = self.attempts.entry(receipt.key).or_default();

        let mut duplicates = Vec::new();
        for attempt in attempts.iter().filter(|attempt| attempt.edit == receipt.edit) {
            if let Some(new) = increment
                && let Some(other) = attempt.increment
                && !has_seen(other.id)
            {
                let (counted, duplicate) = if other.id > new.id { (new, other) } else { (other, new) };
                duplicates.push((duplicate, counted.counter));
            }
        }

        self.recorded += 1;
        attempts.push(KeyUse { edit: receipt.edit, number: self.recorded, increment, is_renewal: false });
        duplicates
    }

    /// Forgets all but the latest [`IDEMPOTENCY_KEYS_KEPT`] attempts of clients, and as many with a key that a replay
    /// has derived.
    ///
    /// An increment stays until it `is_settled`: all later changes have seen it. Until then a duplicate can arrive,
    /// which would count twice on a server that had forgotten the increment.
    pub(crate) fn prune(&mut self, is_settled: &impl Fn(Id) -> bool) {
        // A long replay must not push out the keys of clients.
        let last_of_clients = self.last_forgotten(|attempt| !attempt.has_derived_key() && !attempt.is_renewal);
        let last_of_replays = self.last_forgotten(KeyUse::has_derived_key);

        self.attempts.retain(|_, attempts| {
            attempts.retain_mut(|attempt| {
                attempt.increment.take_if(|increment| is_settled(increment.id));
                let last_forgotten = if attempt.has_derived_key() { last_of_replays } else { last_of_clients };
                (attempt.number > last_forgotten && !attempt.is_renewal) || attempt.increment.is_some()
            });
            !attempts.is_empty()
        });
    }

    /// Among the selected attempts, the number of the latest that is too old to keep. Zero if all stay.
    fn last_forgotten(&self, is_selected: fn(&KeyUse) -> bool) -> u64 {
        let attempts = self.attempts.values().flatten().filter(|attempt| is_selected(attempt));
        let mut numbers: Vec<u64> = attempts.map(|attempt| attempt.number).collect();

        let Some(index) = numbers.len().checked_sub(IDEMPOTENCY_KEYS_KEPT + 1) else { return 0 };
        let (_older, number, _kept) = numbers.select_nth_unstable(index);
        *number
    }

    pub(crate) fn weight(&self) -> usize {
        const ATTEMPT_BYTES: usize = 160;
        self.attempts.len() * ATTEMPT_BYTES
    }
}
