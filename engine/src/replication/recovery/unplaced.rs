//! Edits that build on trimmed or purged history.
//!
//! The node stores an entry in the batch that drops such edits. After a full sync it [replays](super::replay) them.
//! Whatever it cannot replay stays listed until an operator dismisses it.

use std::collections::{BTreeMap, VecDeque};
use std::ops::Bound;
use std::sync::Arc;
use std::time::Duration;

use serde::{Deserialize, Serialize};
use serde_json::Value;

use super::RecoveryContext;
use super::holds::Holds;
use super::replay::{Details, EditRun, KEEP, Outcome, Pause, Replay, ReplayDestination, ReplayProgress, WHOLE};
use crate::documents::{Document, DocumentId, exact};
use crate::faults::{Faults, planted};
use crate::replication::open::queue::Waiter;
use crate::replication::open::renewal::Renewal;
use crate::replication::retention::actors::number_of;
use crate::replication::store::Store;
use crate::replication::store::batch::Completion;
use crate::replication::store::index::Index;
use crate::replication::store::meta::{PAUSED, UNPLACED, meta_removal, meta_write};
use crate::replication::store::outbox::Effect;
use crate::replication::store::records::{Corrupt, DocKey, decode, decode_start};
use crate::retention::{Notice, Unplaced, UnplacedReason};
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
    runs: Option<Arc<Vec<EditRun>>>,
    /// The time to live after the edits. Stored after the runs, like the following fields.
    #[serde(skip)]
    pub(super) ttl_ms: Option<u64>,
    /// No edit said anything about the deadline.
    #[serde(skip)]
    pub(super) keeps_deadline: bool,
    /// This node's actors that have lost changes, or the record of a replay.
    #[serde(skip)]
    pub(super) late_actors: Vec<u128>,
}

/// Only an author repeats edits. Stored: only append variants.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum Authors {
    #[default]
    Peers,
    Mixed,
    ThisNode,
}

impl Authors {
    /// Takes for each late change whether this node has made it.
    pub(super) fn of(are_own: impl Iterator<Item = bool>) -> Self {
        let authors = are_own.map(|is_own| if is_own { Self::ThisNode } else { Self::Peers });
        authors.reduce(|all, next| if all == next { all } else { Self::Mixed }).unwrap_or_default()
    }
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
            runs: None,
            ttl_ms: None,
            keeps_deadline: false,
            late_actors: Vec::new(),
        }
    }

    pub(super) fn set_runs(&mut self, runs: Option<Vec<EditRun>>, authors: Authors) {
        (self.runs, self.authors) = (runs.map(Arc::new), authors);
    }

    fn runs(&self) -> &[EditRun] {
        self.runs.as_deref().map_or(&[], Vec::as_slice)
    }
}

#[derive(Clone, Debug, Serialize, Deserialize)]
struct UnplacedEntry {
    number: u64,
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

impl UnplacedEntry {
    /// The rows of earlier releases lack some or all of the trailing fields.
    fn read(row: &[u8]) -> Result<Self, Corrupt> {
        let (mut entry, mut rest) = decode_start::<Self>(Table::Meta, row)?;
        let (mut runs, own_fields): (Option<Vec<EditRun>>, _) = take_or_default(&mut rest);
        entry.edits.ttl_ms = take_or_default(&mut rest);
        let details: Vec<Details>;
        (entry.edits.keeps_deadline, entry.edits.late_actors, details) = take_or_default(&mut rest);
        runs.iter_mut().flatten().zip(details).for_each(|(run, it)| run.details = it);
        let losers: Vec<_> = take_or_default(&mut rest);
        runs.iter_mut().flatten().zip(losers).for_each(|(run, it)| run.details.seen_losers = it);
        (entry.edits.runs, entry.own_fields) = (runs.map(Arc::new), own_fields);
        Ok(entry)
    }

    /// `None` removes the row.
    fn write(number: u64, entry: Option<&Self>) -> Write {
        let row = entry.map(|entry @ Self { edits, own_fields, .. }| {
            let details: Vec<&Details> = edits.runs().iter().map(|run| &run.details).collect();
            let losers: Vec<_> = details.iter().map(|details| &details.seen_losers).collect();
            let last = (edits.keeps_deadline, &edits.late_actors, details);
            (entry, (&edits.runs, own_fields), edits.ttl_ms, last, losers)
        });
        meta_write(UNPLACED, &number.to_be_bytes(), row.as_ref())
    }

    fn awaits_own_replay(&self) -> bool {
        self.reason == UnplacedReason::Pending && self.edits.authors != Authors::Peers && self.edits.runs.is_some()
    }

    /// Whether the document can lack these edits although it has their value.
    fn may_hide_edits(&self) -> bool {
        let mut runs = self.edits.runs().iter();
        self.fields.iter().any(|field| field == WHOLE) || runs.any(|it| it.is_own && it.has_increments())
    }

    /// What is left of a pending entry. It is listed once no other server's replay is worth waiting for.
    fn after_replay(mut self, outcome: &Outcome, document_exists: bool) -> Self {
        let is_author = std::mem::take(&mut self.edits.authors) != Authors::Peers;
        let is_final = is_author && (outcome.awaited.is_empty() || outcome.is_whole_conflict());
        self.checks_left = if is_final { 0 } else { self.checks_left.saturating_sub(1) };
        if is_author {
            self.fields.extend(outcome.conflicts.iter().cloned());
        }
        if let Some(runs) = &mut self.edits.runs {
            *runs = Arc::new(runs.iter().filter(|run| !run.is_own).cloned().collect());
        }
        if self.checks_left == 0 {
            self.reason = if document_exists { UnplacedReason::Conflict } else { UnplacedReason::Deleted };
            self.own_fields = (!is_final && self.edits.runs.is_some()).then(|| self.fields.clone());
            self.fields.extend(outcome.conflicts.iter().chain(&outcome.awaited).cloned());
            self.fields.retain(|_| !outcome.is_whole_conflict());
            self.fields.sort_unstable();
            self.fields.dedup();
            self.edits.before = None;
            self.edits.runs.take_if(|_| is_final);
        }
        self
    }
}

#[derive(Debug, Default)]
pub(crate) struct UnplacedEdits {
    holds: Holds,
    entries: BTreeMap<u64, UnplacedEntry>,
    /// The new states that await storage, in the order of their completions. `None` removes an entry.
    saving: VecDeque<Option<UnplacedEntry>>,
    /// Where the replays of entries continue, as far as that is durable.
    pauses: BTreeMap<u64, Pause>,
    /// The pauses that await storage, in the order of their completions.
    pausing: VecDeque<Pause>,
    /// When an entry last ceased to be pending.
    replayed_at: Option<Instant>,
}

/// An entry between [`UnplacedEdits::begin_placing`] and [`UnplacedEdits::end_placing`].
#[derive(Debug)]
pub(crate) struct Placement {
    entry: UnplacedEntry,
    pause: Option<Pause>,
    may_write: bool,
    may_create: bool,
    faults: Faults,
}

impl Placement {
    pub(crate) const fn document(&self) -> &DocumentId {
        &self.entry.document
    }

    pub(crate) fn replay(&self, target: &mut impl ReplayDestination) -> ReplayProgress {
        let Self { may_write, may_create, faults, .. } = *self;
        let Some(runs) = &self.entry.edits.runs else { return ReplayProgress::Done(Outcome::whole_conflict()) };
        let Edits { keeps_deadline, ttl_ms, .. } = self.entry.edits;
        let renewal = if keeps_deadline { KEEP } else { Renewal::AtLeast(ttl_ms) };
        Replay { runs, pause: self.pause.as_ref(), may_write, may_create, renewal, faults }.run(target)
    }
}

impl UnplacedEdits {
    /// Ignores unrelated keys.
    pub(super) fn recover(&mut self, key: &[u8], value: &[u8]) -> Result<(), Corrupt> {
        if key.starts_with(UNPLACED) {
            let entry = UnplacedEntry::read(value)?;
            self.entries.insert(entry.number, entry);
        } else if let Some(number) = number_in(key, PAUSED) {
            self.pauses.insert(number, decode(Table::Meta, value)?);
        }
        Ok(())
    }

    /// Restores a damaged row from memory. Ignores unrelated keys.
    pub(super) fn rewrite(&self, store: &mut Store, key: &[u8]) {
        if let Some(number) = number_in(key, UNPLACED) {
            store.write(UnplacedEntry::write(number, self.entries.get(&number)));
        } else if let Some(number) = number_in(key, PAUSED) {
            store.write(meta_write(key, &[], self.pauses.get(&number)));
        }
    }

    pub(super) fn len(&self) -> usize {
        self.entries.len()
    }

    pub(super) fn last_number(&self) -> Option<u64> {
        self.entries.keys().next_back().copied()
    }

    /// `fields` are listed whatever the replay finds.
    pub(super) fn add(
        &mut self,
        cx: &mut RecoveryContext<'_, impl Document>,
        document: DocumentId,
        edits: Edits,
        fields: Vec<String>,
    ) {
        planted!(cx.store.faults(), UnplacedDropped, return);
        let (number, reason) = (cx.retained.next_report_number(), UnplacedReason::Pending);
        let entry = UnplacedEntry {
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
        self.save(cx.store, number, Some(entry));
    }

    /// Takes effect once durable.
    fn save(&mut self, store: &mut Store, number: u64, entry: Option<UnplacedEntry>) {
        if let Some(known) = self.entries.get_mut(&number) {
            known.is_outdated = true;
        }
        store.write(UnplacedEntry::write(number, entry.as_ref()));
        if self.pauses.contains_key(&number) || !self.pausing.is_empty() {
            store.write(meta_removal(PAUSED, &number.to_be_bytes()));
        }
        store.then(Completion::Unplaced { number });
        self.saving.push_back(entry);
    }

    pub(crate) fn on_saved(&mut self, cx: &mut RecoveryContext<'_, impl Document>, number: u64, now: Instant) {
        self.pauses.remove(&number);
        if self.entries.remove(&number).is_some_and(|entry| entry.reason == UnplacedReason::Pending) {
            self.replayed_at = Some(now);
        }
        let Some(entry) = self.saving.pop_front().expect("completions return in order") else { return };
        assert_eq!(entry.number, number, "completions return in order");
        if entry.awaits_own_replay() {
            self.holds.add(&entry.document, number, now);
        }
        if entry.reason == UnplacedReason::Pending {
            cx.retained.want_sync(entry.document.scope());
        } else {
            cx.store.outbox.notify(Notice::Unplaced { number, document: entry.document.clone() });
            cx.store.outbox.emit(Effect::EditsUnplaced(entry.document.clone()));
        }
        self.entries.insert(number, entry);
    }

    pub(crate) fn on_refused(&mut self, cx: &mut RecoveryContext<'_, impl Document>, number: u64) {
        self.saving.pop_front();
        self.retry(cx, number);
    }

    /// Places the entry after the next full sync, or before the next request for its document.
    pub(crate) fn retry(&mut self, cx: &mut RecoveryContext<'_, impl Document>, number: u64) {
        let Some(entry) = self.entries.get_mut(&number) else { return };
        entry.is_outdated = false;
        if entry.awaits_own_replay() {
            self.holds.add(&entry.document, number, Instant::ZERO);
            self.holds.expire(&entry.document);
        }
        cx.retained.want_sync(entry.document.scope());
    }

    /// Call once, when the node starts.
    pub(crate) fn hold_recovered(&mut self, now: Instant) {
        for entry in self.entries.values().filter(|entry| entry.awaits_own_replay()) {
            self.holds.add(&entry.document, entry.number, now);
        }
    }

    /// Returns whether the entry existed.
    pub(crate) fn dismiss(&mut self, store: &mut Store, number: u64) -> bool {
        let Some(entry) = self.entries.remove(&number) else { return false };
        self.holds.remove(&entry.document, number);
        self.save(store, number, None);
        true
    }

    /// The entries that have yet to be replayed or listed.
    pub(crate) fn pending(&self) -> impl Iterator<Item = (u64, &DocumentId)> {
        let pending = self.entries.values().filter(|entry| entry.reason == UnplacedReason::Pending);
        pending.map(|entry| (entry.number, &entry.document))
    }

    /// Whether an entry has been pending at this time or later.
    pub(crate) fn was_pending_since(&self, at: Instant) -> bool {
        self.replayed_at.is_some_and(|replayed_at| at <= replayed_at) || self.pending().next().is_some()
    }

    /// Queues a pending entry on its document.
    pub(crate) fn queue(
        &mut self,
        cx: &mut RecoveryContext<'_, impl Document>,
        number: u64,
        document: &DocumentId,
    ) -> DocKey {
        let key = cx.store.index().key(document);
        self.holds.expire(document);
        cx.open.push_waiter(key, document, Waiter::Unplaced(number));
        key
    }

    /// Up to `room` of other servers' listed edits whose documents have changed, since their authors may have returned.
    pub(crate) fn take_changed(&mut self, index: &Index, room: usize) -> Vec<(DocKey, DocumentId, u64)> {
        let mut due = Vec::new();
        for entry in self.entries.values_mut().filter(|entry| entry.own_fields.is_some()) {
            let key = index.key(&entry.document);
            let position = index.record(&key).map_or(0, |record| record.sequence);
            if position != entry.compared && due.len() < room {
                entry.compared = position;
                due.push((key, entry.document.clone(), entry.number));
            }
        }
        due
    }

    /// Serves [`Waiter::Unplaced`]. `None` if nothing is left to replay or compare.
    pub(crate) fn begin_placing(
        &mut self,
        cx: &RecoveryContext<'_, impl Document>,
        key: DocKey,
        number: u64,
    ) -> Option<Placement> {
        let entry = self.entries.get(&number).filter(|entry| !entry.is_outdated)?.clone();
        let UnplacedEntry { document, edits, .. } = &entry;
        if entry.reason == UnplacedReason::Pending {
            self.holds.remove(document, number);
        } else if entry.own_fields.is_none() {
            return None;
        }
        let is_purged = |actor: &u128| cx.retained.is_number_purged(document.scope(), *actor) != Some(false);
        let is_obsolete = edits.actors.iter().chain(&edits.created_by).any(is_purged);
        let may_write = edits.authors != Authors::Peers && !is_obsolete;
        let may_create = edits.created_by.is_some() && cx.open.get(&key).is_some_and(|open| open.record().is_none());
        // An earlier release ends a replay without removing its pause.
        let pause = self.pauses.get(&number).filter(|_| entry.awaits_own_replay()).cloned();
        let may_create = may_create && pause.is_none();
        Some(Placement { entry, pause, may_write, may_create, faults: cx.store.faults() })
    }

    /// Holds all requests for the document until the slice is durable.
    pub(crate) fn pause(&mut self, store: &mut Store, key: DocKey, placement: &Placement, pause: Pause) {
        let UnplacedEntry { number, ref document, .. } = placement.entry;
        self.holds.add(document, number, Instant::ZERO);
        self.holds.expire(document);
        self.holds.set_paused(document, Some(number));
        store.write(meta_write(PAUSED, &number.to_be_bytes(), Some(&pause)));
        store.then(Completion::Slice { key, number });
        self.pausing.push_back(pause);
    }

    /// Queues the next slice before all requests for the document.
    pub(crate) fn on_slice_saved(&mut self, cx: &mut RecoveryContext<'_, impl Document>, key: DocKey, number: u64) {
        let pause = self.pausing.pop_front().expect("completions return in order");
        let Some(UnplacedEntry { document, .. }) = self.entries.get(&number) else { return };
        self.pauses.insert(number, pause);
        self.holds.set_paused(document, None);
        if cx.open.get(&key).is_some() {
            cx.open.push_first_waiter(&key, Waiter::Unplaced(number));
        } else {
            cx.open.push_waiter(key, document, Waiter::Unplaced(number));
        }
    }

    pub(crate) fn on_slice_refused(&mut self, cx: &mut RecoveryContext<'_, impl Document>, number: u64) {
        self.pausing.pop_front();
        if let Some(entry) = self.entries.get(&number) {
            self.holds.set_paused(&entry.document, None);
        }
        self.retry(cx, number);
    }

    /// Removes the entry, lists its unresolved fields, or keeps it for a retry.
    pub(crate) fn end_placing(
        &mut self,
        cx: &mut RecoveryContext<'_, impl Document>,
        key: DocKey,
        Placement { mut entry, may_write, .. }: Placement,
        outcome: &Outcome,
    ) {
        let UnplacedEntry { number, document, edits, .. } = &entry;
        if outcome.has_written {
            cx.store.outbox.notify(Notice::Repeated { document: document.clone() });
        }
        // A restored disk must not create the document again. The record of a replay prevents that, and the actors that it
        // names are purged with the document. An earlier purge could overtake the replay, and release a causal token.
        let recorded = cx.open.replayed_in_content(&key);
        let is_recorded = |actor: &u128| recorded.iter().any(|(it, _)| number_of(it) == Some(*actor));
        let is_replayed = may_write && (outcome.has_written || outcome.conflicts.is_empty());
        planted!(cx.store.faults(), CreatorKept, let is_replayed = false);
        let creators = edits.runs().iter().filter_map(EditRun::creator);
        let creators: Vec<u128> = creators.chain(edits.created_by).filter(|it| !is_recorded(it)).collect();
        if is_replayed && !creators.is_empty() {
            cx.retained.purge_actors(cx.store, document.scope(), creators, None);
        }
        let (number, is_settled) = (*number, outcome.conflicts.is_empty() && outcome.awaited.is_empty());
        if entry.reason != UnplacedReason::Pending {
            if let Some(own_fields) = entry.own_fields.take().filter(|_| is_settled) {
                (entry.fields, entry.edits.runs) = (own_fields, None);
                self.save(cx.store, number, Some(entry).filter(|entry| !entry.fields.is_empty()));
            }
        } else if let Some(present) = cx.open.value(&key) {
            let is_done = |actor: &u128| recorded.iter().any(|(it, last)| number_of(it) == Some(*actor) && *last > 0);
            let unrecorded = entry.edits.late_actors.iter().copied().filter(|actor| !is_done(actor));
            cx.retained.end_actors(cx.store, entry.document.scope(), unrecorded);
            let is_equal = outcome.is_whole_conflict() && parsed(entry.edits.value.as_ref()) == present;
            let is_done = is_equal && !entry.may_hide_edits() || is_settled && entry.fields.is_empty();
            // A leaf cannot end its own actors, and a deleted document cannot record their replay.
            let runs = if present.is_none() { entry.edits.runs() } else { &[] };
            let (scope, void) = (entry.document.scope().clone(), EditRun::actors_unless_creating(runs));
            let left = (!is_done).then(|| entry.after_replay(outcome, present.is_some()));
            if left.as_ref().is_none_or(|entry| entry.reason != UnplacedReason::Pending) {
                cx.retained.end_actors(cx.store, &scope, void.into_iter());
            }
            self.save(cx.store, number, left);
        }
    }

    pub(crate) fn list(&self, after: u64, limit: usize) -> Vec<Unplaced> {
        let entries = self.entries.range((Bound::Excluded(after), Bound::Unbounded));
        let shown = |(number, entry): (&u64, &UnplacedEntry)| Unplaced {
            number: *number,
            document: entry.document.clone(),
            reason: entry.reason,
            value: parsed(entry.edits.value.as_ref()),
            fields: entry.fields.iter().filter(|field| *field != WHOLE).cloned().collect(),
            awaits_author: entry.own_fields.as_ref().is_some_and(|own| *own != entry.fields),
            modified: entry.edits.modified,
            ttl: entry.edits.ttl_ms.map(Duration::from_millis),
            keeps_deadline: entry.edits.keeps_deadline,
        };
        entries.take(limit).map(shown).collect()
    }

    /// Whether requests for the document wait for a replay.
    pub(crate) fn is_held(&self, document: &DocumentId) -> bool {
        self.holds.contains(document)
    }

    /// See [`Holds::holds_back`].
    pub(crate) fn holds_back(
        &mut self,
        cx: &mut RecoveryContext<'_, impl Document>,
        key: DocKey,
        now: Instant,
    ) -> bool {
        self.holds.holds_back(cx, key, now)
    }

    pub(crate) fn poll_hold_timeout(&self) -> Option<Instant> {
        self.holds.poll_timeout()
    }

    /// The next document with an expired hold and queued requests.
    pub(crate) fn pop_ended_hold(&mut self, now: Instant) -> Option<DocKey> {
        self.holds.pop_ended(now)
    }
}

/// Decodes the next field. If that fails, it empties `rest`, so that all later fields have their defaults too.
fn take_or_default<'a, T: Deserialize<'a> + Default>(rest: &mut &'a [u8]) -> T {
    let field;
    (field, *rest) = postcard::take_from_bytes(rest).unwrap_or_default();
    field
}

fn number_in(key: &[u8], prefix: &[u8]) -> Option<u64> {
    key.strip_prefix(prefix)?.last_chunk().copied().map(u64::from_be_bytes)
}

fn parsed(json: Option<&String>) -> Option<Value> {
    exact::value(json?)
}
