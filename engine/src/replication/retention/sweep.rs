//! Finds stable tombstones and changes past their retention. Each round starts an incremental sweep.
//!
//! The stability rounds tell up to which index position all members hold the history, and the timeline tells how old a
//! position is. Together they give the position up to which history may go. A tombstone has such a position, but the
//! changes of a log have none. So the sweep samples the length of long logs from time to time: it notes how many
//! changes they had at a position. Once that position is stable and old enough, so are these changes.
//!
//! For example, a document had 40 changes at position 100 and 90 at position 250. If history up to position 200 may go,
//! a trim can drop 40 changes.
//!
//! `plan_sweep` starts a sweep, and `sweep` takes its steps while `is_sweeping`. The sweep drops nothing itself: it
//! returns tasks, which purge or trim one document each.

use std::collections::{BTreeSet, VecDeque};
use std::ops::{Bound, RangeInclusive};
use std::sync::Arc;
use std::time::Duration;

use serde::{Deserialize, Serialize};

use super::Retained;
use crate::documents::{Document, Scope};
use crate::knob;
use crate::replication::open::queue::Task;
use crate::replication::store::Store;
use crate::replication::store::meta::{PAST_LENGTHS, meta_write};
use crate::replication::store::records::{DocKey, DocumentRecord};
use crate::retention::Retention;
use crate::time::Instant;

/// About this many documents get a task in one step of the sweep.
const TASKS_PER_STEP: usize = 64;
/// One step looks at this many records for samples, and at as many for a trim.
const ENTRIES_PER_STEP: usize = 1_024;
/// The sweep pauses at this write backlog.
const BUSY_BYTES: usize = 128 << 10;
/// How often a document's length is sampled within its retention. Its changes are trimmed late by up to one such
/// interval.
const SAMPLES_PER_RETENTION: u32 = 8;
const SAMPLES_MAX: usize = 24;
/// A trim reads the whole log, so it waits until it can drop one change in this many.
const TRIM_SHARE: u32 = 5;
/// A document with a time to live keeps its history for that time, but for at least this long.
const AGE_MIN_WITH_TTL: Duration = Duration::from_secs(60);
/// Such a document keeps at most this many versions beyond that time.
const VERSIONS_WITH_TTL: u32 = 10;

/// The rounds by which all members but the one with the lowest id delay their purges.
const PURGE_DELAY_ROUNDS: u32 = 3;

/// How much of one document's history stays.
struct KeptHistory {
    /// Younger changes stay.
    age: Duration,
    /// This many latest changes stay at any age.
    versions: u32,
    /// A trim must drop more changes than this.
    trim_threshold: u32,
}

impl KeptHistory {
    /// Applies the retention of the collection. A document with a deadline keeps less, unless its collection matches a
    /// pattern of `kept_whole`.
    fn new(record: &DocumentRecord, retention: &Retention, kept_whole: &BTreeSet<String>) -> Self {
        let collection = record.id.collection();
        let usual = Self { age: retention.of(collection), versions: retention.versions, trim_threshold: 0 };
        let Some(deadline) = record.deadline() else { return usual };
        let ttl = Duration::from_millis(deadline.full_ms).max(AGE_MIN_WITH_TTL);

        // Anyone who may write a document can give it a deadline, so an operator's own choice comes first.
        let is_set_by_operator = usual.age == Duration::MAX || retention.collections.contains_key(collection);
        if ttl >= usual.age || is_set_by_operator || matches_any(kept_whole, collection) {
            return usual;
        }
        Self { age: ttl, versions: retention.versions.min(VERSIONS_WITH_TTL), trim_threshold: VERSIONS_WITH_TTL }
    }
}

/// Whether a pattern matches the collection. A pattern is a name, or a prefix followed by `*`.
fn matches_any(patterns: &BTreeSet<String>, collection: &str) -> bool {
    let has_prefix = |end| collection.get(..end).is_some_and(|prefix| patterns.contains(&format!("{prefix}*")));
    !patterns.is_empty() && (patterns.contains(collection) || (0..=collection.len()).any(has_prefix))
}

/// A document's change count at earlier index positions.
#[derive(Debug, Default, Serialize, Deserialize)]
pub(super) struct PastLengths {
    /// Pairs of an index position and the number of changes at it. Both ascend.
    samples: Vec<(u64, u32)>,
    /// How many leading changes the last trim tried to drop.
    #[serde(skip)]
    pub(super) tried: u32,
    /// Consecutive fruitless trims. Each doubles how many more changes must be old enough before the next.
    #[serde(skip)]
    pub(super) attempts: u32,
}

impl PastLengths {
    /// How many changes the document is known to have had at `position`.
    fn changes_at(&self, position: u64, record: &DocumentRecord) -> u32 {
        let samples = self.samples.iter().copied().chain([(record.sequence, record.changes)]);
        samples.take_while(|(at, _)| *at <= position).last().map_or(0, |(_, changes)| changes)
    }

    /// How many leading changes a trim should drop, if those up to the index `position` are old enough. `None` if a
    /// trim is not worthwhile yet.
    fn trim_target(&self, record: &DocumentRecord, kept: &KeptHistory, position: u64) -> Option<u32> {
        let before_kept_versions = record.changes.saturating_sub(kept.versions.max(1));
        let target = self.changes_at(position, record).min(before_kept_versions);

        // After fruitless trims, wait for more changes to become old enough. If all are, one is enough.
        let are_all_old = record.sequence <= position;
        let newly_old_min = if are_all_old { 1 } else { 2_u32.saturating_pow(self.attempts) };
        let newly_old = target.saturating_sub(self.tried);
        if newly_old < newly_old_min {
            return None;
        }

        let already_trimmed = record.base.changes;
        let stored = record.changes - already_trimmed;
        let gain = target.saturating_sub(already_trimmed);
        (gain > kept.trim_threshold.max(stored / TRIM_SHARE)).then_some(target)
    }

    /// Samples the record's length, unless the last sample is newer than the position `one_interval_ago`. Returns
    /// whether it did.
    fn add(&mut self, record: &DocumentRecord, one_interval_ago: u64) -> bool {
        if self.samples.last().is_some_and(|(last, _)| *last > one_interval_ago || *last == record.sequence) {
            return false;
        }

        self.samples.retain(|(_, changes)| *changes > record.base.changes);
        self.samples.push((record.sequence, record.changes));
        if self.samples.len() > SAMPLES_MAX {
            // Drop the sample with the closest neighbours. Old samples must stay: after slow rounds, only they are
            // stable.
            let distance = |at: &usize| self.samples[at + 1].1.saturating_sub(self.samples[at - 1].1);
            self.samples.remove((1..SAMPLES_MAX).min_by_key(distance).unwrap_or(1));
        }
        true
    }
}

/// What is left of one scope's sweep.
#[derive(Debug, Default)]
pub(super) struct Sweep {
    /// Collections, each with the index positions at which its tombstones may be purged.
    tombstones: VecDeque<(Arc<str>, RangeInclusive<u64>)>,
    /// Where the search for old changes continues. `None` once it has reached the end.
    trim_cursor: Option<Bound<DocKey>>,
    /// The index position up to which the previous round allowed purges.
    previous_stable: u64,
}

impl<D: Document> Retained<D> {
    /// Sets the collections in which a time to live does not shorten the history.
    pub(crate) fn keep_history_of(&mut self, patterns: BTreeSet<String>) {
        self.kept_whole = patterns;
    }

    /// Starts the sweep of a new round.
    pub(super) fn plan_sweep(&mut self, store: &Store, scope: &Scope) {
        let Self { retention: Some(retention), timeline, scopes, .. } = self else { return };
        let Some(state) = scopes.get_mut(scope) else { return };
        let stable = state.rounds.stable_everywhere();
        let previous_stable = std::mem::replace(&mut state.sweep.previous_stable, stable).min(stable);

        // The member with the lowest id purges and announces it. The rest wait, to avoid duplicate announcements.
        let me = store.author().node();
        let has_lowest_id = state.rounds.first(me) == me;
        let purgeable = if has_lowest_id { stable } else { previous_stable };
        let delay = if has_lowest_id { Duration::ZERO } else { retention.round() * PURGE_DELAY_ROUNDS };

        state.sweep.tombstones.clear();
        for collection in store.index().with_tombstones(scope) {
            // A leaf leaves the purges of synced collections to its cluster.
            if store.author().tracks(&collection) {
                continue;
            }
            let old = timeline.older_than(retention.of(&collection).saturating_add(delay));
            state.sweep.tombstones.push_back((collection, 1..=purgeable.min(old)));
        }

        if D::COMPACTS {
            state.sweep.trim_cursor.get_or_insert(Bound::Unbounded);
        }
    }

    pub(crate) fn is_sweeping(&self) -> bool {
        let has_work =
            |sweep: &Sweep| !sweep.tombstones.is_empty() || (sweep.trim_cursor.is_some() && self.trim.is_none());
        self.is_sampling || self.scopes.values().any(|state| has_work(&state.sweep)) || !self.announced.is_empty()
    }

    /// Takes one bounded step, and returns the tasks that it has found.
    pub(crate) fn sweep(&mut self, store: &mut Store, now: Instant) -> Vec<(DocKey, Task)> {
        let is_busy = store.outbox.loads_pending() >= TASKS_PER_STEP || store.bytes_waiting() >= BUSY_BYTES;
        if is_busy || store.is_backing_off(now) {
            return Vec::new();
        }

        // Peers have announced purges of these documents. A check loads each, and drops it if it has a purged actor.
        let announced = self.announced.len().min(2 * TASKS_PER_STEP);
        let mut tasks: Vec<_> = self.announced.drain(..announced).map(|key| (key, Task::Check)).collect();
        if self.is_sampling {
            self.sample_changed(store);
        }

        let scopes: Vec<Scope> = self.scopes.keys().cloned().collect();
        for scope in &scopes {
            self.find_tombstones(store, scope, &mut tasks);
        }

        // One document is trimmed at a time. The global scope sorts first, so the reverse order prefers the zone.
        if self.trim.is_none() {
            tasks.extend(scopes.iter().rev().find_map(|scope| self.find_old_changes(store, scope)));
        }
        tasks
    }

    /// Adds a purge for each of the next tombstones that are old enough. The collections take turns.
    fn find_tombstones(&mut self, store: &Store, scope: &Scope, tasks: &mut Vec<(DocKey, Task)>) {
        let Some(state) = self.scopes.get_mut(scope) else { return };
        while tasks.len() < TASKS_PER_STEP
            && let Some((collection, positions)) = state.sweep.tombstones.pop_front()
        {
            let found = store.index().tombstones(scope, &collection, positions.clone(), TASKS_PER_STEP);
            if let Some((last, _)) = found.last() {
                state.sweep.tombstones.push_back((collection, last + 1..=*positions.end()));
            }
            tasks.extend(found.into_iter().map(|(sequence, key)| (key, Task::Purge { sequence, replayed: None })));
        }
    }

    /// Samples the next updated documents, if they have more changes than the versions that always stay.
    fn sample_changed(&mut self, store: &mut Store) {
        let Self { retention: Some(retention), timeline, lengths, sampled: sampled_up_to, kept_whole, .. } = self
        else {
            return;
        };
        let mut changed = store.index().updated_after(*sampled_up_to);
        let mut writes = Vec::new();
        for (key, record) in changed.by_ref().take(knob!("sweep_entries", ENTRIES_PER_STEP)) {
            *sampled_up_to = record.sequence;
            let kept = KeptHistory::new(&record, retention, kept_whole);
            // A replaced log gets a new position and is sampled then.
            if record.changes - record.base.changes <= kept.versions || store.is_replacing(&key) {
                continue;
            }
            let lengths = lengths.entry(key).or_default();
            let one_interval_ago = timeline.older_than(kept.age / SAMPLES_PER_RETENTION);
            if lengths.add(&record, one_interval_ago) {
                writes.push(meta_write(PAST_LENGTHS, &key.0, Some(lengths)));
            }
        }

        self.is_sampling = changed.next().is_some();
        drop(changed);
        store.extend(writes);
    }

    /// Returns the task that trims the next document for which that is worthwhile.
    fn find_old_changes(&mut self, store: &Store, scope: &Scope) -> Option<(DocKey, Task)> {
        let Self { retention: Some(retention), timeline, lengths, scopes, kept_whole, .. } = self else {
            return None;
        };
        let state = scopes.get_mut(scope)?;
        let mut sampled = lengths.range((state.sweep.trim_cursor?, Bound::Unbounded));

        for _ in 0..knob!("sweep_entries", ENTRIES_PER_STEP) {
            let Some((key, lengths)) = sampled.next() else {
                state.sweep.trim_cursor = None;
                break;
            };
            state.sweep.trim_cursor = Some(Bound::Excluded(*key));

            // Quarantined changes need the whole log, and a leaf leaves the trims of synced documents to its cluster.
            let Some(record) = store.index().record(key) else { continue };
            if record.id.scope() != scope || record.quarantined > 0 || store.author().tracks(record.id.collection()) {
                continue;
            }

            let kept = KeptHistory::new(&record, retention, kept_whole);
            let position = state.rounds.stable().min(timeline.older_than(kept.age));
            if let Some(target) = lengths.trim_target(&record, &kept, position) {
                return Some((*key, Task::StartTrim { target }));
            }
        }
        None
    }
}
