//! Edits that build on trimmed or purged history.
//!
//! The node stores an entry in the batch that drops such edits. After a full sync it [replays](super::replay) them.
//! Whatever it cannot replay stays listed until an operator dismisses it.

use std::ops::Bound;

use serde::{Deserialize, Serialize};
use serde_json::Value;

use super::batch::Completion;
use super::open::Waiter;
use super::records::{Corrupt, DocKey, decode};
use super::replay::{Outcome, Segment};
use super::replica::Replica;
use super::retained::{UNPLACED, meta_write};
use crate::documents::{Document, DocumentId, Scope};
use crate::faults::planted;
use crate::retention::{Notice, Unplaced, UnplacedReason};
use crate::stats::Stats;
use crate::storage::{Table, Write};
use crate::time::{Instant, Wall};

/// Syncs to wait for the author before reporting its edits.
const CHECKS: u8 = 4;

/// Values are JSON text.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) struct Edits {
    /// None if the edits deleted the document.
    value: Option<String>,
    /// Release 4847fd2 replays from this value. It is `None` in new entries, so that release only lists them.
    before: Option<String>,
    authors: Authors,
    /// The actor of a late change that created the document, or created it again during a purge.
    pub(super) created_by: Option<u128>,
    /// If one of these actors is purged, the edits belong to an earlier document of the same name.
    pub(super) actors: Vec<u128>,
    modified: Wall,
    /// `None` if the edits cannot be replayed. Stored after the entry, where earlier releases do not look.
    #[serde(skip)]
    segments: Option<Vec<Segment>>,
}

/// Only an author repeats edits. Stored: only append variants.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum Authors {
    #[default]
    Peers,
    Mixed,
    ThisNode,
}

impl Edits {
    pub(super) fn new(value: Option<Value>, modified: Wall) -> Self {
        let value = value.map(|value| value.to_string());
        Self {
            value,
            before: None,
            authors: Authors::Peers,
            created_by: None,
            actors: Vec::new(),
            modified,
            segments: None,
        }
    }

    pub(super) fn set_segments(&mut self, segments: Option<Vec<Segment>>, authors: Authors) {
        (self.segments, self.authors) = (segments, authors);
    }
}

#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct Entry {
    pub(super) number: u64,
    document: DocumentId,
    edits: Edits,
    checks_left: u8,
    reason: UnplacedReason,
    fields: Vec<String>,
    /// Once listed: the `fields` that stay when other servers have replayed their part. Stored after the entry.
    #[serde(skip)]
    own_fields: Option<Vec<String>>,
    /// The document's index position at the last comparison.
    #[serde(skip)]
    compared: u64,
    /// A newer state awaits storage.
    #[serde(skip)]
    is_outdated: bool,
}

impl Entry {
    pub(super) fn read(row: &[u8]) -> Result<Self, Corrupt> {
        let Ok((mut entry, rest)) = decode::<(Self, _)>(Table::Meta, row) else { return decode(Table::Meta, row) };
        (entry.edits.segments, entry.own_fields) = rest;
        Ok(entry)
    }

    /// `None` removes the row.
    pub(super) fn write(number: u64, entry: Option<&Self>) -> Write {
        meta_write(
            UNPLACED,
            &number.to_be_bytes(),
            entry.map(|entry| (entry, (&entry.edits.segments, &entry.own_fields))).as_ref(),
        )
    }

    fn awaits_own_replay(&self) -> bool {
        self.reason == UnplacedReason::Pending && self.edits.authors != Authors::Peers && self.edits.segments.is_some()
    }
}

impl<D: Document> Replica<D> {
    /// `fields` are listed whatever the replay finds.
    pub(super) fn add_unplaced(&mut self, document: DocumentId, edits: Edits, fields: Vec<String>) {
        planted!(self.faults, UnplacedDropped, return);
        self.retained.entries += 1;
        let (number, reason) = (self.retained.entries, UnplacedReason::Pending);
        let entry = Entry {
            number,
            document,
            edits,
            checks_left: CHECKS,
            reason,
            fields,
            own_fields: None,
            compared: 0,
            is_outdated: false,
        };
        self.save_unplaced(number, Some(entry));
    }

    /// Takes effect once durable.
    pub(super) fn save_unplaced(&mut self, number: u64, entry: Option<Entry>) {
        if let Some(known) = self.retained.unplaced.get_mut(&number) {
            known.is_outdated = true;
        }
        self.batches.write(Entry::write(number, entry.as_ref()));
        self.batches.then(Completion::Unplaced { number, entry: entry.map(Box::new) });
    }

    pub(super) fn on_unplaced_saved(&mut self, number: u64, entry: Option<Entry>, now: Instant) {
        self.retained.unplaced.remove(&number);
        let Some(entry) = entry else { return };
        if entry.awaits_own_replay() {
            self.retained.holds.add(&entry.document, number, now);
        }
        if entry.reason == UnplacedReason::Pending {
            self.retained.want_sync(entry.document.scope());
        } else {
            self.retained.notify(Notice::Unplaced { number, document: entry.document.clone() });
        }
        self.retained.unplaced.insert(number, entry);
    }

    pub(super) fn retry_unplaced(&mut self, number: u64) {
        let Some(entry) = self.retained.unplaced.get_mut(&number) else { return };
        entry.is_outdated = false;
        if entry.awaits_own_replay() {
            self.retained.holds.add(&entry.document, number, Instant::ZERO);
            self.retained.holds.expire(&entry.document);
        }
        let scope = entry.document.scope().clone();
        self.retained.want_sync(&scope);
    }

    /// Call once, when the node starts.
    pub(super) fn hold_recovered(&mut self, now: Instant) {
        for entry in self.retained.unplaced.values().filter(|entry| entry.awaits_own_replay()) {
            self.retained.holds.add(&entry.document, entry.number, now);
        }
    }

    /// Returns whether the entry existed.
    pub(super) fn dismiss_unplaced(&mut self, number: u64) -> bool {
        let Some(entry) = self.retained.unplaced.remove(&number) else { return false };
        self.retained.holds.remove(&entry.document, number);
        self.save_unplaced(number, None);
        true
    }

    /// Runs after a full sync.
    pub(crate) fn place_pending(&mut self, scope: &Scope, now: Instant, stats: &mut Stats) {
        if !self.leaf.is_leaf {
            self.place_where(scope, |id| id.scope() == scope, now, stats);
        }
    }

    pub(crate) fn place_where(
        &mut self,
        scope: &Scope,
        is_current: impl Fn(&DocumentId) -> bool,
        now: Instant,
        stats: &mut Stats,
    ) {
        let is_due = |entry: &&Entry| entry.reason == UnplacedReason::Pending && is_current(&entry.document);
        let due = self.retained.unplaced.values().filter(is_due).map(|entry| (entry.number, entry.document.clone()));
        let due: Vec<_> = due.collect();
        let room = (self.limits.waiters / 2).saturating_sub(self.waiting);
        if due.len() > room {
            self.retained.want_sync(scope);
        }
        for (number, document) in due.into_iter().take(room) {
            let key = self.index.key(&document);
            self.retained.holds.expire(&document);
            self.open.touch(key, &document).waiters.push_back(Waiter::Place(number));
            self.waiting += 1;
            self.advance(key, now, stats);
        }
    }

    pub(super) fn place(&mut self, key: DocKey, number: u64, stats: &mut Stats) {
        let Some(mut entry) = self.retained.unplaced.get(&number).filter(|entry| !entry.is_outdated).cloned() else {
            return;
        };
        if entry.reason != UnplacedReason::Pending {
            return self.compare_listed(key, entry, stats);
        }
        self.retained.holds.remove(&entry.document, number);
        let outcome = self.replay_entry(key, &entry, stats);
        let Some(present) = self.present_value(&key) else { return };
        let is_equal = outcome.is_whole_conflict() && parsed(entry.edits.value.as_ref()) == present;
        if is_equal || outcome.conflicts.is_empty() && outcome.awaited.is_empty() && entry.fields.is_empty() {
            return self.save_unplaced(number, None);
        }
        let is_author = std::mem::take(&mut entry.edits.authors) != Authors::Peers;
        let is_final = is_author && (outcome.awaited.is_empty() || outcome.is_whole_conflict());
        entry.checks_left = if is_final { 0 } else { entry.checks_left.saturating_sub(1) };
        if is_author {
            entry.fields.extend(outcome.conflicts.iter().cloned());
        }
        entry.edits.segments.iter_mut().for_each(|segments| segments.retain(|segment| !segment.is_own));
        if entry.checks_left == 0 {
            entry.reason = if present.is_some() { UnplacedReason::Conflict } else { UnplacedReason::Deleted };
            entry.own_fields = (!is_final && entry.edits.segments.is_some()).then(|| entry.fields.clone());
            entry.fields.extend(outcome.conflicts.iter().chain(&outcome.awaited).cloned());
            entry.fields.retain(|_| !outcome.is_whole_conflict());
            entry.fields.sort_unstable();
            entry.fields.dedup();
            entry.edits.before = None;
            entry.edits.segments.take_if(|_| is_final);
        }
        self.save_unplaced(number, Some(entry));
    }

    /// Compares the listed edits of other servers again, if their document has changed: the author may have returned.
    pub(crate) fn review_listed(&mut self, now: Instant, stats: &mut Stats) {
        let (mut due, room) = (Vec::new(), (self.limits.waiters / 2).saturating_sub(self.waiting));
        for entry in self.retained.unplaced.values_mut().filter(|entry| entry.own_fields.is_some()) {
            let key = self.index.key(&entry.document);
            let position = self.index.record(&key).map_or(0, |record| record.sequence);
            if position != entry.compared && due.len() < room {
                entry.compared = position;
                due.push((key, entry.document.clone(), entry.number));
            }
        }
        for (key, document, number) in due {
            self.open.touch(key, &document).waiters.push_back(Waiter::Place(number));
            self.waiting += 1;
            self.advance(key, now, stats);
        }
    }

    fn compare_listed(&mut self, key: DocKey, mut entry: Entry, stats: &mut Stats) {
        let Some(own_fields) = entry.own_fields.take() else { return };
        let outcome = self.replay_entry(key, &entry, stats);
        if outcome.conflicts.is_empty() && outcome.awaited.is_empty() {
            (entry.fields, entry.edits.segments) = (own_fields, None);
            self.save_unplaced(entry.number, Some(entry).filter(|entry| !entry.fields.is_empty()));
        }
    }

    fn replay_entry(&mut self, key: DocKey, Entry { document, edits, .. }: &Entry, stats: &mut Stats) -> Outcome {
        let purged = self.retained.scopes.get(document.scope()).map(|state| &state.purged);
        let is_purged = |actor: &u128| purged.is_none_or(|purged| purged.covers((*actor, *actor)));
        let is_obsolete = edits.actors.iter().chain(&edits.created_by).any(is_purged);
        let Some(segments) = &edits.segments else { return Outcome::whole_conflict() };
        let may_write = edits.authors != Authors::Peers && !is_obsolete;
        let may_create = edits.created_by.is_some() && self.open.get(&key).is_some_and(|open| open.record.is_none());
        let outcome = self.replay((key, document), segments, may_write, may_create, stats);
        if outcome.has_written {
            self.retained.notify(Notice::Repeated { document: document.clone() });
        }
        // The record of a replay ends with the document. A restored disk must not create the document again after that.
        let is_replayed = may_write && (outcome.has_written || outcome.conflicts.is_empty());
        planted!(self.faults, CreatorKept, let is_replayed = false);
        let creators: Vec<u128> = segments.iter().filter_map(Segment::creator).chain(edits.created_by).collect();
        if is_replayed && !creators.is_empty() {
            self.purge_actors(document.scope(), creators, None);
        }
        outcome
    }

    pub(crate) fn unplaced(&self, after: u64, limit: usize) -> Vec<Unplaced> {
        let entries = self.retained.unplaced.range((Bound::Excluded(after), Bound::Unbounded));
        let shown = |(number, entry): (&u64, &Entry)| Unplaced {
            number: *number,
            document: entry.document.clone(),
            reason: entry.reason,
            value: parsed(entry.edits.value.as_ref()),
            fields: entry.fields.clone(),
            awaits_author: entry.own_fields.as_ref().is_some_and(|own| *own != entry.fields),
            modified: entry.edits.modified,
        };
        entries.take(limit).map(shown).collect()
    }
}

fn parsed(json: Option<&String>) -> Option<Value> {
    serde_json::from_str(json?).ok()
}
