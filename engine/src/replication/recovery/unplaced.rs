//! The list of late edits, from their rebuild until each is replayed or dismissed.
//!
//! An *entry* has the late edits of one document. It is *pending* until this node has tried to replay them. Only what
//! is left then is an *unplaced edit*, which is listed for an operator. This module and its types hold both kinds.
//!
//! ```text
//!                   full sync            all replayed
//! rebuild --> pending -------> replay ------------------> removed
//!                                |                           ^
//!                                | something is left         | applied or dismissed
//!                                `------------------> listed as unplaced
//! ```
//!
//! A long replay writes its changes in several *slices*. Each waits until the one before it is durable, as does each
//! new state of an entry. Requests for the document [wait](super::replay_waits) for the replay of this node's own
//! edits.
//!
//! # Which node replays
//!
//! An old log can also have late changes that other nodes have written. If every node that holds one replayed it at
//! once, all would write it, so its author goes first:
//!
//! | The entry has | A server replays | A leaf replays |
//! |---|---|---|
//! | changes of this node | all changes, after one full sync | the changes up to its own last one |
//! | only changes of others | what is missing after three more syncs, unless the document is deleted | nothing |
//!
//! A node checks the entry after each of those syncs, at most once a second. The author's lead can thus be as short as
//! three seconds.
//!
//! Another node's increment would count twice if its author replayed it too, with a release before 0.1.2, which does
//! not recognise the first replay. So a leaf never replays one. A server does so only if all members run 0.1.2 or
//! later, and the change is not from release 0.1.0.
//!
//! # What goes to an operator
//!
//! | An entry lists | If |
//! |---|---|
//! | the whole document | the old log is damaged or too large to read, or this node has itself trimmed changes that the cluster lacks |
//! | the whole document | the cluster has purged the edited document, or has deleted it and the edit may not revive it |
//! | a delete | it loses against the cluster's edits |
//! | the fields of one change | its replay would exceed the size of a change |
//! | the fields of one change | this node may not replay it; they leave the list when its author's replay arrives |
//!
//! An edit may not revive a system record, nor an expired document that it has not renewed.
//! `docs/reference/recovery.md` has the rarer cases.
//!
//! # Parts
//!
//! | Module | Job |
//! |---|---|
//! | [`entry`] | one entry and its row |
//! | [`placement`] | applies these rules to a whole entry; `documents::automerge::replay::fate` applies them to each change |
//! | [`legacy`] | finishes the replays that releases 0.1.1 and 0.1.2 have left pending |

pub(super) mod entry;
mod legacy;
mod placement;

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::ops::Bound;

use bytes::Bytes;

use self::entry::{Edits, UnplacedEntry};
use self::placement::{Placement, PlacingStep, ReplaySource};
use super::RecoveryContext;
use super::kept::{self, KeptProgress, KeptReader};
use super::replay_waits::ReplayWaits;
use crate::api::LoadId;
use crate::documents::replay::{Outcome, Replay, ReplayProgress};
use crate::documents::{Document, DocumentId, Lineage};
use crate::faults::planted;
use crate::marks::upkeep;
use crate::replication::open::queue::Waiter;
use crate::replication::open::rewrite::Clearance;
use crate::replication::store::Store;
use crate::replication::store::batch::Completion;
use crate::replication::store::index::Index;
use crate::replication::store::meta::{KEPT, PAUSED, UNPLACED, meta_removal};
use crate::replication::store::outbox::{Effect, LoadPurpose};
use crate::replication::store::records::{Corrupt, DocKey};
use crate::retention::{Notice, Unplaced};
use crate::time::Instant;

#[derive(Debug, Default)]
pub(crate) struct UnplacedEdits {
    waits: ReplayWaits,
    entries: BTreeMap<u64, UnplacedEntry>,
    /// The new states that await storage, in the order of their completions. `None` removes an entry.
    saving: VecDeque<Option<UnplacedEntry>>,
    /// The entries that have such a state.
    outdated: BTreeSet<u64>,
    /// The dismissed entries whose removal awaits storage. They return if the disk refuses it.
    dismissed: BTreeMap<u64, UnplacedEntry>,
    /// The replays that wait for their next slice. `None` if the old log is unusable.
    replays: BTreeMap<u64, Option<Box<Replay>>>,
    /// The readers of old logs that wait for their rows.
    readers: BTreeMap<LoadId, Box<KeptReader>>,
    /// For each entry that awaits an author, the document's index position at the last comparison.
    compared: BTreeMap<u64, u64>,
    /// When an entry last ceased to be pending.
    replayed_at: Option<Instant>,
}

/// The list.
impl UnplacedEdits {
    /// Reads a stored row. Ignores unrelated keys.
    pub(super) fn recover(&mut self, key: &[u8], value: &[u8]) -> Result<(), Corrupt> {
        if key.starts_with(UNPLACED) {
            let entry = UnplacedEntry::read(value)?;
            self.entries.insert(entry.number, entry);
        }
        Ok(())
    }

    /// Restores a damaged row from memory. Ignores unrelated keys.
    pub(super) fn rewrite(&self, store: &mut Store, key: &[u8]) {
        if let Some(number) = key.strip_prefix(UNPLACED).and_then(<[u8]>::last_chunk).copied().map(u64::from_be_bytes) {
            store.write(UnplacedEntry::write(number, self.entries.get(&number)));
        } else if key.starts_with(KEPT) || key.starts_with(PAUSED) {
            // No copy of a kept row exists. Its entry still has the value, and is listed instead of replayed.
            store.write(meta_removal(key, &[]));
        }
    }

    pub(super) fn len(&self) -> usize {
        self.entries.len()
    }

    pub(super) fn last_number(&self) -> Option<u64> {
        self.entries.keys().next_back().copied()
    }

    /// The numbers under which the entries keep their old logs.
    pub(super) fn log_numbers(&self) -> impl Iterator<Item = u64> {
        self.entries.values().filter_map(|entry| Some(entry.edits.extension.log.as_ref()?.number))
    }

    pub(crate) fn list(&self, after: u64, limit: usize) -> Vec<Unplaced> {
        let entries = self.entries.range((Bound::Excluded(after), Bound::Unbounded));
        entries.take(limit).map(|(_, entry)| entry.shown()).collect()
    }

    /// The entries that have yet to be replayed or listed.
    pub(crate) fn pending(&self) -> impl Iterator<Item = (u64, &DocumentId)> {
        self.entries.values().filter(|entry| entry.is_pending()).map(|entry| (entry.number, &entry.document))
    }

    /// Whether an entry has been pending at this time or later.
    pub(crate) fn was_pending_since(&self, at: Instant) -> bool {
        self.replayed_at.is_some_and(|replayed_at| at <= replayed_at) || self.pending().next().is_some()
    }

    /// Adds an entry for the old log that ends with these `rows`. Any earlier ones must have been copied under
    /// `number`. The result allows that log to be cleared in the same batch.
    pub(super) fn add(
        &mut self,
        cx: &mut RecoveryContext<'_, impl Document>,
        number: u64,
        document: DocumentId,
        mut edits: Edits,
        rows: Vec<Bytes>,
    ) -> Clearance {
        planted!(cx.store.faults(), UnplacedDropped, return Clearance::Covered);
        upkeep!("late edits set aside");
        let mut writes = Vec::new();
        if let Some(log) = &mut edits.extension.log {
            log.number = number;
            let first = u32::try_from(rows.len()).ok().and_then(|count| log.rows.end.checked_sub(count));
            let first = first.expect("a rebuild has checked the rows against the record");
            writes.extend(kept::writes(number, first, rows));
        }

        self.save(cx.store, number, Some(UnplacedEntry::new(number, document, edits)));
        Clearance::Kept(writes)
    }

    /// Returns whether the entry existed.
    pub(crate) fn dismiss(&mut self, store: &mut Store, number: u64) -> bool {
        let Some(entry) = self.entries.remove(&number) else { return false };
        self.waits.remove(&entry.document, number);
        self.release(store, &entry);
        self.dismissed.insert(number, entry);
        true
    }

    pub(crate) fn on_saved(&mut self, cx: &mut RecoveryContext<'_, impl Document>, number: u64, now: Instant) {
        self.outdated.remove(&number);
        self.compared.remove(&number);
        self.dismissed.remove(&number);
        if self.entries.remove(&number).is_some_and(|entry| entry.is_pending()) {
            self.replayed_at = Some(now);
        }

        let Some(entry) = self.saving.pop_front().expect("completions return in order") else { return };
        assert_eq!(entry.number, number, "completions return in order");
        if entry.awaits_own_replay() {
            self.waits.add(&entry.document, number, now);
        }
        if entry.is_pending() {
            cx.retained.want_sync(entry.document.scope());
        } else {
            cx.store.outbox.notify(Notice::Unplaced { number, document: entry.document.clone() });
            cx.store.outbox.emit(Effect::EditsUnplaced(entry.document.clone()));
        }
        self.entries.insert(number, entry);
    }

    pub(crate) fn on_refused(&mut self, cx: &mut RecoveryContext<'_, impl Document>, number: u64) {
        self.saving.pop_front();
        self.outdated.remove(&number);
        self.compared.remove(&number);
        self.entries.extend(self.dismissed.remove_entry(&number));
        self.retry(cx, number);
    }

    /// Removes an entry with its old log. Each of its writes must be present, replayed or dismissed.
    fn release(&mut self, store: &mut Store, entry: &UnplacedEntry) {
        store.extend(entry.edits.extension.log.iter().flat_map(|log| kept::removals(log.number, log.rows.clone())));
        self.save(store, entry.number, None);
    }

    fn save(&mut self, store: &mut Store, number: u64, entry: Option<UnplacedEntry>) {
        self.outdated.insert(number);
        self.replays.remove(&number);
        if self.entries.get(&number).is_some_and(|known| known.edits.legacy_edits.is_some()) {
            store.write(meta_removal(PAUSED, &number.to_be_bytes()));
        }

        store.write(UnplacedEntry::write(number, entry.as_ref()));
        store.then(Completion::Unplaced { number });
        self.saving.push_back(entry);
    }
}

/// Replays.
impl UnplacedEdits {
    /// Queues a pending entry on its document.
    pub(crate) fn queue(
        &mut self,
        cx: &mut RecoveryContext<'_, impl Document>,
        number: u64,
        document: &DocumentId,
    ) -> DocKey {
        let key = cx.store.index().key(document);
        self.waits.expire(document);
        cx.open.push_waiter(key, document, Waiter::Unplaced(number));
        key
    }

    /// Places the entry after the next full sync, or before the next request for its document.
    pub(crate) fn retry(&mut self, cx: &mut RecoveryContext<'_, impl Document>, number: u64) {
        self.replays.remove(&number);
        let Some(entry) = self.entries.get(&number) else { return };
        if entry.awaits_own_replay() {
            self.waits.add(&entry.document, number, Instant::ZERO);
            self.waits.expire(&entry.document);
        }
        cx.retained.want_sync(entry.document.scope());
    }

    /// Up to `room` of the entries that await an author, if their documents have changed since the last call.
    pub(crate) fn take_changed(&mut self, index: &Index, room: usize) -> Vec<(DocKey, DocumentId, u64)> {
        let mut due = Vec::new();
        for entry in self.entries.values().filter(|entry| entry.awaits_author()) {
            let key = index.key(&entry.document);
            let position = index.record(&key).map_or(0, |record| record.sequence);
            if due.len() < room && self.compared.insert(entry.number, position) != Some(position) {
                due.push((key, entry.document.clone(), entry.number));
            }
        }
        due
    }

    /// Serves [`Waiter::Unplaced`]. Returns a slice for the replica to run, if that is the entry's next step.
    pub(crate) fn begin_placing<D: Document>(
        &mut self,
        cx: &mut RecoveryContext<'_, D>,
        key: DocKey,
        number: u64,
        are_members_current: bool,
    ) -> Option<Placement> {
        let entry = self.entries.get(&number).filter(|entry| !self.outdated.contains(&entry.number))?.clone();
        self.waits.remove(&entry.document, number);
        let present = cx.open.lineage(&key)?;
        if !entry.is_pending() {
            self.review(cx, key, &entry, &present);
            return None;
        }

        let permit = placement::permit(cx, key, &entry, are_members_current);
        match (placement::next_step(cx, &entry, &present, &permit), self.replays.remove(&number)) {
            (PlacingStep::ReplayLog, Some(Some(replay))) if replay.wanted().is_empty() => {
                return Some(Placement::new(&entry, ReplaySource::Log(replay), permit));
            }
            (PlacingStep::ReplayLog, Some(None)) => self.conclude(cx, key, &entry, Outcome::whole()),
            (PlacingStep::ReplayLog, replay) => {
                let genesis = cx.store.genesis(&entry.document);
                let reader = KeptReader::new::<D>(key, genesis, entry.edits.extension.log?, present, replay.flatten());
                self.load(cx.store, key, number, Box::new(reader));
                self.waits.pause(&entry.document, number);
            }
            (PlacingStep::ReplayLegacy(legacy_edits), _) => {
                let may_create = entry.edits.created_by.is_some() && present.creations.is_empty();
                return Some(Placement::new(&entry, ReplaySource::Legacy { legacy_edits, may_create }, permit));
            }
            (PlacingStep::Conclude(outcome), _) => self.conclude(cx, key, &entry, outcome),
            (PlacingStep::Wait, _) => self.wait(cx, key, entry, &present),
        }
        None
    }

    fn load(&mut self, store: &mut Store, key: DocKey, number: u64, reader: Box<KeptReader>) {
        self.readers.insert(store.outbox.load(reader.query(), LoadPurpose::Kept(key, number)), reader);
    }

    /// Returns the job that reads the loaded rows, unless the entry is gone.
    pub(crate) fn on_log_loaded(&mut self, load: LoadId, number: u64) -> Option<Box<KeptReader>> {
        let reader = self.readers.remove(&load)?;
        self.entries.contains_key(&number).then_some(reader)
    }

    pub(crate) fn on_log_read(
        &mut self,
        cx: &mut RecoveryContext<'_, impl Document>,
        key: DocKey,
        number: u64,
        progress: KeptProgress,
    ) {
        if self.entries.get(&number).is_some_and(UnplacedEntry::is_pending) {
            let replay = match progress {
                KeptProgress::Reading(reader) => return self.load(cx.store, key, number, reader),
                KeptProgress::Ready(replay) => Some(replay),
                KeptProgress::Unusable => None,
            };
            self.replays.insert(number, replay);
        }
        self.resume(cx, key, number);
    }

    pub(crate) fn end_placing(
        &mut self,
        cx: &mut RecoveryContext<'_, impl Document>,
        key: DocKey,
        placement: Placement,
        progress: ReplayProgress,
    ) {
        let Placement { number, document, source, .. } = placement;
        if let ReplayProgress::Done(outcome) = progress {
            let entry = self.entries[&number].clone();
            return self.conclude(cx, key, &entry, outcome);
        }

        if let ReplaySource::Log(replay) = source {
            self.replays.insert(number, Some(replay));
        }
        self.waits.pause(&document, number);

        // A completion needs a write, and a slice may have had none. An earlier release's pause is obsolete anyway.
        cx.store.write(meta_removal(PAUSED, &number.to_be_bytes()));
        cx.store.then(Completion::Slice { key, number });
    }

    /// Queues the next slice before all requests for the document.
    pub(crate) fn resume(&mut self, cx: &mut RecoveryContext<'_, impl Document>, key: DocKey, number: u64) {
        let Some(UnplacedEntry { document, .. }) = self.entries.get(&number) else { return };
        self.waits.resume(document);
        if cx.open.get(&key).is_some() {
            cx.open.push_first_waiter(&key, Waiter::Unplaced(number));
        } else {
            cx.open.push_waiter(key, document, Waiter::Unplaced(number));
        }
    }

    pub(crate) fn on_slice_refused(&mut self, cx: &mut RecoveryContext<'_, impl Document>, number: u64) {
        if let Some(entry) = self.entries.get(&number) {
            self.waits.remove(&entry.document, number);
        }
        self.retry(cx, number);
    }

    /// Leaves an entry pending for one more sync.
    fn wait(
        &mut self,
        cx: &mut RecoveryContext<'_, impl Document>,
        key: DocKey,
        mut entry: UnplacedEntry,
        present: &Lineage,
    ) {
        if !entry.edits.is_mergeable() {
            placement::end_own_actors(cx, &entry, present);
            if cx.open.value(&key).is_some_and(|value| entry.is_shown_by(value.as_ref())) {
                return self.release(cx.store, &entry);
            }
        }
        entry.checks_left -= 1;
        self.save(cx.store, entry.number, Some(entry));
    }

    /// Removes a pending entry, or lists what its replay has left.
    fn conclude(
        &mut self,
        cx: &mut RecoveryContext<'_, impl Document>,
        key: DocKey,
        entry: &UnplacedEntry,
        outcome: Outcome,
    ) {
        let Some((value, present)) = cx.open.value(&key).zip(cx.open.lineage(&key)) else { return };
        upkeep!("replay concluded");
        if outcome.has_written {
            cx.store.outbox.notify(Notice::Repeated { document: entry.document.clone() });
        }
        if value.is_none() {
            placement::end_actors_of_deleted(cx, entry, &present, &outcome);
        }
        placement::end_own_actors(cx, entry, &present);

        let Some(mut listed) = entry.clone().listed(outcome, value.as_ref(), present.horizon) else {
            return self.release(cx.store, entry);
        };

        // `apply --all` goes by number, and must not end with a losing version.
        for mut loser in listed.take_losing_versions() {
            loser.number = std::mem::replace(&mut listed.number, cx.retained.next_entry_number());
            self.save(cx.store, loser.number, Some(loser));
        }
        self.save(cx.store, listed.number, Some(listed));
    }

    /// Removes the part of other authors from a listed entry, once they have replayed it.
    fn review(
        &mut self,
        cx: &mut RecoveryContext<'_, impl Document>,
        key: DocKey,
        entry: &UnplacedEntry,
        present: &Lineage,
    ) {
        // A deleted document cannot record the replay of its delete.
        let is_deleted_too = entry.is_shown_by(None) && cx.open.live_content(&key).is_none();
        if !entry.awaits_author() || !(entry.have_authors_replayed(present) || is_deleted_too) {
            return;
        }

        match entry.clone().without_awaited() {
            Some(rest) => self.save(cx.store, entry.number, Some(rest)),
            None => self.release(cx.store, entry),
        }
    }
}

/// The requests that wait for a replay.
impl UnplacedEdits {
    /// Call once, when the node starts.
    pub(crate) fn wait_for_recovered(&mut self, now: Instant) {
        for entry in self.entries.values().filter(|entry| entry.awaits_own_replay()) {
            self.waits.add(&entry.document, entry.number, now);
        }
    }

    /// Whether requests for the document wait for a replay.
    pub(crate) fn delays_requests(&self, document: &DocumentId) -> bool {
        self.waits.contains(document)
    }

    /// See [`ReplayWaits::must_wait`].
    pub(crate) fn must_wait(&mut self, cx: &mut RecoveryContext<'_, impl Document>, key: DocKey, now: Instant) -> bool {
        self.waits.must_wait(cx, key, now)
    }

    pub(crate) fn poll_wait_timeout(&self) -> Option<Instant> {
        self.waits.poll_timeout()
    }

    /// The next document with an expired hold and queued requests.
    pub(crate) fn pop_ended_wait(&mut self, now: Instant) -> Option<DocKey> {
        self.waits.pop_ended(now)
    }
}
