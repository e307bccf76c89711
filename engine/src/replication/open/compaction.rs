//! Replaces old changes in memory with a snapshot. The stored log is unchanged.
//!
//! A change concurrent with the snapshot needs an earlier one. Up to six are kept at growing distances, so its cost
//! depends on how far back its parents are, not on the history's length.
//!
//! Snapshots are stored in numbered slots. Slot 0 holds the latest one. The other six form three pairs, by default with
//! distances of 512, 8,192 and 131,072 changes. Whenever the start of the log passes a multiple of a pair's distance,
//! the snapshot also goes into one slot of that pair.
//!
//! For example, a compaction that moves the start from 480 to 544 passes 512, and writes slots 0 and 2. The one that
//! passes 1,024 writes slots 0 and 1, so slot 2 still serves a change whose parent is 500 changes back.
//!
//! A compaction has three steps. `compact` chooses the cut, a job builds the snapshot, and `on_compacted` shortens the
//! log in memory and stores the snapshot.
//!
//! A compaction is due once the log in memory has many changes, or else is heavy: its changes have many times the
//! operations and bytes of the document. `work` is both as one number. A heavy log keeps fewer changes, and its pairs
//! have shorter distances. A document that is rewritten whole thus gets a snapshot for about every ten writes.
//!
//! One measure cannot replace the two. Small changes cost mainly their rows, and a limit on work that suits rewrites
//! would let 10,000 of them gather. Counting each as a large one would compact a large document far too often.
//!
//! Concurrent branches leave no cut until a change has merged them. A compaction that finds none has the content make
//! a [checkpoint](super::pages) instead.
//!
//! A document with a time to live is written periodically, and usually leaves the cache in between. Each renewal then
//! loads its log. Trims keep that short, but not while a member is down, so a load of a few changes already makes the
//! compaction of such a log due.
//!
//! Each open document adapts its limits: `changes_max` and `work_max` say when the next compaction is due, and
//! `changes_kept` how many recent changes that leaves. `Snapshot::kept` is no count, but the encoded state.

use super::Documents;
use super::document::{ContentState, OpenDocument};
use super::load::Upkeep;
use super::pages::page_bytes;
use super::update::ContentUpdate;
use crate::documents::gate::BYTES_PER_OP;
use crate::documents::{Cut, Document, Log};
use crate::replication::store::Store;
use crate::replication::store::records::{DocKey, DocumentRecord, Image, Snapshot};
use crate::storage::Write;

/// Snapshot bytes that cost about as much as one edit.
const BYTES_PER_CHANGE: usize = 128;
/// Replaces [`BYTES_PER_CHANGE`] after a load, so that compaction comes sooner. The document may be loaded for each
/// edit, which then pays for its whole log.
const BYTES_PER_LOADED_CHANGE: usize = 16 * BYTES_PER_CHANGE;
/// Snapshot bytes that cost about as much as applying one operation.
const BYTES_PER_WORK: usize = 4;
/// A heavy log has this work for each change that a long one has.
const WORK_PER_CHANGE: usize = 512;
/// A heavy log has this many times the work of its largest change, so that a creation alone is never heavy.
const LARGEST_CHANGES_MIN: usize = 8;
/// The compaction of a heavy log leaves this share of its work for concurrent edits.
const WORK_KEPT_SHARE: usize = 4;
/// Late changes make a compaction keep no more than this many times the work of a heavy log.
const LATE_WORK_KEPT_FACTOR: usize = 4;
/// A compaction applies the whole log again, so it must replace at least this share of a heavy log's work.
const WORK_REPLACED_SHARE: usize = 4;
/// A document with fewer changes than this share of [`Compaction::after`] has no snapshot, so no load looks for one.
const FIRST_SNAPSHOT_SHARE: usize = 4;
/// The log of a renewed document is due when a load has read this share of [`Compaction::after`].
const RENEWED_AFTER_SHARE: usize = 8;
/// Its compaction keeps this share of [`Compaction::kept`].
const RENEWED_KEPT_SHARE: usize = 16;
/// The distances of a heavy log's pairs are this share of the usual ones.
const HEAVY_DISTANCE_SHARE: usize = 16;
/// Slot pairs: first slot, and distance in multiples of [`Compaction::after`]. The slots alternate, so one is always
/// that far back.
const EARLIER_SLOTS: [(u8, usize); 3] = [(1, 4), (3, 64), (5, 1_024)];

/// When a log in memory is compacted, and how much of it stays.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Compaction {
    /// Log length that triggers compaction.
    pub(crate) after: usize,
    /// Recent changes kept for concurrent edits.
    pub(crate) kept: usize,
}

/// Why a compaction is due, and how many recent changes it should keep.
#[derive(Clone, Copy)]
enum DueCompaction {
    Long { kept: usize },
    Heavy { kept: usize, kept_min: usize },
}

impl DueCompaction {
    const fn kept(self) -> usize {
        let (Self::Long { kept } | Self::Heavy { kept, .. }) = self;
        kept
    }

    fn cut(self, log: &Log) -> Option<Cut> {
        let (kept, kept_min) = match self {
            Self::Long { kept } => return log.cut(kept),
            Self::Heavy { kept, kept_min } => (kept, kept_min),
        };

        // A concurrent change among the kept ones keeps the cut where its author was, and every load would apply all
        // the work since then. In that case, keep fewer.
        let fewer = |kept: &usize| (*kept > kept_min).then(|| (kept / 2).max(kept_min));
        let work_left_max = log.work().total - log.work().total / WORK_REPLACED_SHARE;
        let mut cuts = std::iter::successors(Some(kept), fewer).filter_map(|kept| log.cut(kept));
        cuts.find(|cut| log.work_from(cut.changes() as usize) <= work_left_max)
    }
}

impl Default for Compaction {
    fn default() -> Self {
        Self { after: 128, kept: 64 }
    }
}

impl Compaction {
    /// The distances of a heavy log.
    const fn for_heavy(self) -> Self {
        Self { after: self.after.div_ceil(HEAVY_DISTANCE_SHARE), ..self }
    }

    const fn first_snapshot(self) -> usize {
        self.after.div_ceil(FIRST_SNAPSHOT_SHARE)
    }

    const fn heavy_work_min(self) -> usize {
        self.after.saturating_mul(WORK_PER_CHANGE)
    }

    fn due<D>(self, log: &Log, open: &OpenDocument<D>) -> Option<DueCompaction> {
        let work = log.work();
        let usual_heavy_work = self.heavy_work_min().max(work.largest * LARGEST_CHANGES_MIN);
        let heavy_work = usual_heavy_work.max(open.work_max);
        let is_heavy = work.total >= heavy_work && log.len() >= self.first_snapshot();
        let is_long = log.changes_after_cut() >= open.changes_max.max(self.after);
        if !is_heavy && !is_long {
            return self.due_if_renewed(open);
        }

        let work_kept_max = usual_heavy_work.saturating_mul(LATE_WORK_KEPT_FACTOR);
        let changes_kept = if work.total > work_kept_max {
            open.changes_kept.min(log.latest_within(work_kept_max))
        } else {
            open.changes_kept
        };
        if is_heavy && log.changes_after_cut() >= changes_kept * 2 {
            let kept_min = changes_kept.max(1);
            let kept = log.latest_within(heavy_work / WORK_KEPT_SHARE).min(self.kept).max(kept_min);
            return Some(DueCompaction::Heavy { kept, kept_min });
        }

        let kept = self.kept.max(changes_kept);
        (is_long && log.changes_after_cut() >= kept * 2).then_some(DueCompaction::Long { kept })
    }

    /// Compacts the log of a document with a deadline early, if loads read it and no trim shortens it.
    fn due_if_renewed<D>(self, open: &OpenDocument<D>) -> Option<DueCompaction> {
        let record = open.record.as_ref()?;
        let stored = (record.changes - record.base.changes) as usize;
        if record.countdowns.is_none() || stored < self.first_snapshot() {
            return None;
        }

        let kept = self.kept.div_ceil(RENEWED_KEPT_SHARE).max(open.changes_kept);
        let worth_a_snapshot = kept + open.changes_max.saturating_sub(self.kept);
        let loaded_min = self.after.div_ceil(RENEWED_AFTER_SHARE).max(worth_a_snapshot).max(kept * 2);
        (open.changes_loaded >= loaded_min).then_some(DueCompaction::Long { kept })
    }

    /// The work at which the log after a snapshot is worth the next one.
    pub(super) const fn work_max_after(snapshot: &Snapshot) -> usize {
        snapshot.kept.len() / BYTES_PER_WORK
    }

    /// The first slot of each pair, and its distance in changes.
    fn pairs(self) -> impl Iterator<Item = (u8, usize)> {
        EARLIER_SLOTS.into_iter().map(move |(slot, factor)| (slot, self.after.max(1).saturating_mul(factor)))
    }

    /// The earlier slots that get a snapshot which moves the log's start from `old_start` to `new_start`. A pair is
    /// used only if the `stored` changes span its distance.
    fn due_slots(self, old_start: usize, new_start: usize, stored: usize) -> impl Iterator<Item = u8> {
        self.pairs().filter_map(move |(first_slot, distance)| {
            let multiple = new_start / distance;
            let is_due = distance <= stored && old_start / distance < multiple;
            is_due.then_some(first_slot + u8::from(multiple % 2 == 1))
        })
    }

    /// The length at which the log after a loaded snapshot is worth the next one.
    pub(super) const fn changes_max_after(self, snapshot: &Snapshot) -> usize {
        self.kept + snapshot.kept.len() / BYTES_PER_LOADED_CHANGE
    }

    /// Removes all snapshots that a log of this length can have.
    pub(crate) fn removals(self, key: DocKey, changes: usize) -> impl Iterator<Item = Write> {
        let latest = (changes >= self.first_snapshot()).then(|| Snapshot::removal(&key, 0));
        latest.into_iter().chain(self.removals_beyond(key, 0, changes))
    }

    /// Like [`Compaction::removals`] for a whole log, which may show that it was never due.
    pub(super) fn removals_for_whole(self, key: DocKey, log: &Log) -> impl Iterator<Item = Write> + use<> {
        let is_short = log.start() == 0 && log.len() <= self.after && log.work().total < self.heavy_work_min();
        let was_never_due = is_short && !log.has_had_deadline();
        self.removals(key, if was_never_due { 0 } else { log.len() })
    }

    /// Removes all snapshots and the state image, whatever the length of the log.
    pub(crate) fn all_removals(self, key: DocKey) -> impl Iterator<Item = Write> {
        self.removals(key, usize::MAX).chain([Image::removal(&key)])
    }

    /// Removes the earlier snapshots that a trim has made useless. The log has had `changes`, and `stored` are left. A
    /// pair with a greater distance than that would begin before the base snapshot.
    pub(super) fn removals_beyond(self, key: DocKey, stored: usize, changes: usize) -> impl Iterator<Item = Write> {
        let used_pairs = self.for_heavy().pairs().filter(|(_, distance)| *distance <= changes).count();
        let pairs = self.pairs().take(used_pairs).filter(move |(_, distance)| stored < *distance);
        pairs.flat_map(|(slot, _)| [slot, slot + 1]).map(move |slot| Snapshot::removal(&key, slot))
    }
}

impl<D: Document> Documents<D> {
    /// Whether a snapshot of the document may be stored. Quarantined changes need the full log.
    pub(crate) fn may_be_cut(&self, record: &DocumentRecord) -> bool {
        D::COMPACTS && record.quarantined == 0 && record.changes as usize >= self.compaction.first_snapshot()
    }

    /// Returns the job, if a compaction is due. That includes documents that are never read, to bound their logs.
    pub(crate) fn compact(&mut self, store: &mut Store, key: DocKey) -> Option<Box<ContentUpdate<D>>> {
        if self.cache.get(&key)?.is_awaited() {
            return None;
        }
        self.compact_if_due(store, key)
    }

    /// Like [`Documents::compact`], but does not yield to the requests that wait for the document. If each of them
    /// takes a job, their queue may never be empty.
    pub(crate) fn compact_if_due(&mut self, store: &mut Store, key: DocKey) -> Option<Box<ContentUpdate<D>>> {
        let may_write = D::COMPACTS && store.is_started() && !store.is_failed() && !store.is_full();
        if !may_write {
            return None;
        }

        let open = self.cache.get_mut(&key)?;
        let log = open.log.as_ref()?;
        let record = open.record.as_ref()?;
        let due = self.compaction.due(log, open)?;
        if record.quarantined > 0 {
            return None;
        }

        match open.state() {
            ContentState::Loading(_)
            | ContentState::AwaitsPage(..)
            | ContentState::InJob(_)
            | ContentState::Rewriting => {}
            ContentState::Absent => open.wants_content = true,
            ContentState::Ready(_) if open.paging.is_behind() => self.load_page(store, key),
            ContentState::Ready(_) => return self.compact_or_checkpoint(store, key, due),
        }
        None
    }

    /// Returns the job that compacts content which is ready. If the log has no cut for that, the next attempt follows
    /// after about a page of changes at the latest, and the job may make a checkpoint.
    fn compact_or_checkpoint(
        &mut self,
        store: &mut Store,
        key: DocKey,
        due: DueCompaction,
    ) -> Option<Box<ContentUpdate<D>>> {
        let open = self.cache.get_mut(&key)?;
        let log = open.log.as_ref()?;
        let content_start = open.paging.checkpoint_at().unwrap_or(log.start());
        let cut = due.cut(log);
        let changes_left = cut.as_ref().map(|cut| log.len() - cut.changes() as usize);
        if let Some(cut) = cut.filter(|cut| cut.changes() as usize >= content_start) {
            return self.begin_update(store, &key, Upkeep::Compact(cut));
        }

        // A cut that follows the end of the log will soon pass the checkpoint, unless a new one keeps it from that.
        let is_cut_near = changes_left.is_some_and(|left| left <= 2 * due.kept());
        let page_work = page_bytes() / BYTES_PER_OP;
        let needs_checkpoint = !is_cut_near && log.work_from(content_start) >= page_work;

        // The search for a cut passes every change, so in a log of very many it is repeated less often.
        let work_max = log.work().total + page_work.max(log.changes_after_cut());
        self.postpone_compaction(key);
        let open = self.cache.get_mut(&key)?;
        open.work_max = open.work_max.min(work_max);
        if needs_checkpoint { self.begin_update(store, &key, Upkeep::Checkpoint) } else { None }
    }

    /// Cuts the log at the snapshot that a job has made, and stores that snapshot. `log_len` is the length of the log
    /// when the job began.
    pub(super) fn on_compacted(&mut self, store: &mut Store, key: DocKey, snapshot: Option<&Snapshot>, log_len: usize) {
        let Some(snapshot) = snapshot else { return self.postpone_compaction(key) };
        let Some(open) = self.cache.get_mut(&key) else { return };
        let Some(log) = &mut open.log else { return };
        let Some(record) = &open.record else { return };
        if log.len() > log_len && !log.follow_from(log_len, &snapshot.cut) {
            // A change that needs more than the snapshot has arrived meanwhile.
            open.drop_content();
            return self.postpone_compaction(key);
        }

        let old_start = log.start();
        let has_large_changes = log.work().total >= log.changes_after_cut() * WORK_PER_CHANGE;
        let distances = if has_large_changes { self.compaction.for_heavy() } else { self.compaction };
        *log = log.since(&snapshot.cut);

        // The log now begins at the snapshot instead of the base snapshot, and the next load may begin there too.
        open.needs_whole_log = false;
        open.base = None;
        open.start_before = None;
        open.has_no_snapshots = false;
        let had_checkpoint = open.paging.checkpoint_at().is_some();
        open.paging.on_compacted();
        open.changes_loaded = 0;

        // Late changes double this number, and each compaction lets it decay.
        open.changes_kept -= open.changes_kept / 4;
        // Amortise large snapshots over more edits.
        open.changes_max = log_len.saturating_sub(log.start()) + snapshot.kept.len() / BYTES_PER_CHANGE;
        let work_left = log.work().total - log.work_from(log_len);
        open.work_max = Compaction::work_max_after(snapshot).max(work_left * 2);

        if !store.is_failed() {
            // The record says that the snapshot's changes are verified.
            store.write(record.write(&key));
            store.extend(open.outdated_snapshots.drain(..));
            let stored = (record.changes - record.base.changes) as usize;
            for slot in distances.due_slots(old_start, log.start(), stored) {
                store.write(snapshot.write(&key, slot));
            }
            store.write(snapshot.write(&key, 0));
            if had_checkpoint {
                store.write(Image::removal(&key));
            }
        }
    }

    /// Lets the log grow before the next attempt.
    pub(crate) fn postpone_compaction(&mut self, key: DocKey) {
        if let Some(open) = self.cache.get_mut(&key) {
            let held = open.log.as_ref().map_or(0, |log| log.changes_after_cut());
            open.changes_loaded = 0;
            open.changes_max = held + self.compaction.after.max(held / 4);
            open.work_max = open.log.as_ref().map_or(0, |log| log.work().total * 2);
        }
    }
}
