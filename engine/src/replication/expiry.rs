//! Finds stable tombstones and changes past their retention. Each round starts an incremental sweep.

use std::collections::VecDeque;
use std::ops::{Bound, RangeInclusive};
use std::sync::Arc;

use serde::{Deserialize, Serialize};

use super::maintenance::Task;
use super::records::{DocKey, DocumentRecord};
use super::replica::Replica;
use super::retained::{MARKS, Retained, meta_removal, meta_write};
use crate::documents::{Document, Scope};
use crate::stats::Stats;
use crate::time::Instant;

const OPENED_PER_STEP: usize = 64;
const ENTRIES_PER_STEP: usize = 1_024;
/// The sweep pauses at this write backlog.
const BUSY_BYTES: usize = 128 << 10;
/// Changes expire late by up to one mark interval.
const MARKS_PER_RETENTION: u32 = 8;
const MARKS_MAX: usize = 24;
/// A trim reads the whole log, so it waits until it can drop one change in this many.
const TRIM_SHARE: u32 = 5;

/// A document's change count at earlier index positions.
#[derive(Debug, Default, Serialize, Deserialize)]
pub(super) struct Marks {
    /// Position and changes, both ascending.
    marks: Vec<(u64, u32)>,
    /// The target of the last trim.
    #[serde(skip)]
    pub(super) tried: u32,
    /// Consecutive fruitless trims. Each doubles how many changes must expire before the next.
    #[serde(skip)]
    pub(super) attempts: u32,
}

impl Marks {
    fn changes_at(&self, position: u64, record: &DocumentRecord) -> u32 {
        let marks = self.marks.iter().copied().chain([(record.sequence, record.changes)]);
        marks.take_while(|(at, _)| *at <= position).last().map_or(0, |(_, changes)| changes)
    }

    /// Adds a mark unless the last is after `due`.
    fn add(&mut self, record: &DocumentRecord, due: u64) -> bool {
        if self.marks.last().is_some_and(|(last, _)| *last > due || *last == record.sequence) {
            return false;
        }
        self.marks.retain(|(_, changes)| *changes > record.base.changes);
        self.marks.push((record.sequence, record.changes));
        if self.marks.len() > MARKS_MAX {
            // Thin evenly: after slow rounds, only old marks are stable.
            let gap = |at: &usize| self.marks[at + 1].1.saturating_sub(self.marks[at - 1].1);
            self.marks.remove((1..MARKS_MAX).min_by_key(gap).unwrap_or(1));
        }
        true
    }
}

#[derive(Debug, Default)]
pub(super) struct Sweep {
    tombstones: VecDeque<(Arc<str>, RangeInclusive<u64>)>,
    /// Cursor of the search for expired changes.
    long: Option<Bound<DocKey>>,
    /// The previous round's `stable_everywhere`.
    stable_before: u64,
}

impl<D: Document> Replica<D> {
    pub(super) fn plan_sweep(&mut self, scope: &Scope) {
        let Retained { retention: Some(retention), timeline, scopes, .. } = &mut self.retained else { return };
        let Some(state) = scopes.get_mut(scope) else { return };
        let stable = state.rounds.stable_everywhere();
        let stable_before = std::mem::replace(&mut state.sweep.stable_before, stable).min(stable);
        // The first member purges and announces it. The rest wait, to avoid duplicate announcements.
        let (stable, delay) = if state.rounds.is_first(self.author.node) { (stable, 0) } else { (stable_before, 3) };
        let expired = |collection: Arc<str>| {
            let age = retention.of(&collection).saturating_add(retention.round() * delay);
            (collection, 1..=stable.min(timeline.older_than(age)))
        };
        let collections = self.index.with_tombstones(scope).filter(|collection| !self.leaf.tracks(collection));
        state.sweep.tombstones = collections.map(expired).collect();
        if D::COMPACTS {
            state.sweep.long.get_or_insert(Bound::Unbounded);
        }
    }

    pub(crate) fn is_sweeping(&self) -> bool {
        let retained = &self.retained;
        let has_work = |sweep: &Sweep| !sweep.tombstones.is_empty() || sweep.long.is_some() && self.trim.is_none();
        let is_planned = retained.scopes.values().any(|state| has_work(&state.sweep));
        (retained.is_marking || is_planned || !retained.announced.is_empty()) && !self.failed && !self.closed
    }

    pub(crate) fn sweep(&mut self, now: Instant, stats: &mut Stats) {
        let is_busy = self.loads.len() >= OPENED_PER_STEP || self.batches.bytes_waiting() >= BUSY_BYTES;
        if is_busy || self.full_until.is_some_and(|until| now < until) {
            return;
        }
        let announced = self.retained.announced.len().min(2 * OPENED_PER_STEP);
        let mut tasks: Vec<_> = self.retained.announced.drain(..announced).map(|key| (key, Task::Check)).collect();
        if self.retained.is_marking {
            self.mark_changed();
        }
        let scopes: Vec<Scope> = self.retained.scopes.keys().cloned().collect();
        scopes.iter().for_each(|scope| self.find_tombstones(scope, &mut tasks));
        if self.trim.is_none() {
            tasks.extend(scopes.iter().rev().find_map(|scope| self.find_expired_changes(scope)));
        }
        for (key, task) in tasks {
            self.maintain(key, task, now, stats);
        }
    }

    fn find_tombstones(&mut self, scope: &Scope, tasks: &mut Vec<(DocKey, Task)>) {
        let Some(state) = self.retained.scopes.get_mut(scope) else { return };
        while tasks.len() < OPENED_PER_STEP
            && let Some((collection, positions)) = state.sweep.tombstones.pop_front()
        {
            let found = self.index.tombstones(scope, &collection, positions.clone(), OPENED_PER_STEP);
            if let Some((last, _)) = found.last() {
                state.sweep.tombstones.push_back((collection, last + 1..=*positions.end()));
            }
            tasks.extend(found.into_iter().map(|(sequence, key)| (key, Task::Purge { sequence })));
        }
    }

    fn mark_changed(&mut self) {
        let Retained { retention: Some(retention), timeline, marks, marked, .. } = &mut self.retained else { return };
        let mut changed = self.index.updated_after(*marked);
        for (key, record) in changed.by_ref().take(ENTRIES_PER_STEP) {
            *marked = record.sequence;
            // A replaced log gets a new position and is marked then.
            if record.changes - record.base.changes <= retention.versions || self.replacing.contains(&key) {
                continue;
            }
            let marks = marks.entry(key).or_default();
            if marks.add(&record, timeline.older_than(retention.of(record.id.collection()) / MARKS_PER_RETENTION)) {
                self.batches.write(meta_write(MARKS, &key.0, Some(marks)));
            }
        }
        self.retained.is_marking = changed.next().is_some();
    }

    fn find_expired_changes(&mut self, scope: &Scope) -> Option<(DocKey, Task)> {
        let Retained { retention: Some(retention), timeline, marks, scopes, .. } = &mut self.retained else {
            return None;
        };
        let state = scopes.get_mut(scope)?;
        let mut long = marks.range((state.sweep.long?, Bound::Unbounded));
        for _ in 0..ENTRIES_PER_STEP {
            let next = long.next();
            state.sweep.long = next.map(|(key, _)| Bound::Excluded(*key));
            let (key, marks) = next?;
            let Some(record) = self.index.record(key).filter(|record| record.id.scope() == scope) else { continue };
            let position = state.rounds.stable().min(timeline.older_than(retention.of(record.id.collection())));
            let latest = record.changes.saturating_sub(retention.versions.max(1));
            let target = marks.changes_at(position, &record).min(latest);
            let gain = target.saturating_sub(record.base.changes);
            // Nothing more expires in a document that is no longer edited, so it gets a last attempt.
            let backoff = if record.sequence <= position { 1 } else { 2_u32.saturating_pow(marks.attempts) };
            let may_retry = target.saturating_sub(marks.tried) >= backoff;
            let may_trim = record.quarantined == 0 && !self.leaf.tracks(record.id.collection());
            if may_trim && may_retry && gain > (record.changes - record.base.changes) / TRIM_SHARE {
                return Some((*key, Task::StartTrim { target }));
            }
        }
        None
    }

    pub(super) fn forget_marks(&mut self, key: &DocKey) {
        if self.retained.marks.remove(key).is_some() {
            self.batches.write(meta_removal(MARKS, &key.0));
        }
    }
}
