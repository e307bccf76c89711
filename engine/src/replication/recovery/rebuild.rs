//! Replaces a document's log with the part of it that the cluster can still accept.
//!
//! | Cause | The new log has | The other changes |
//! |---|---|---|
//! | a peer's base snapshot | that base snapshot, and the changes that follow it | become a [pending entry](super::unplaced), and await their replay |
//! | purged actors | the changes that do not depend on them | become a pending entry too |
//! | damage | the changes whose ancestors are intact | are admitted again once peers have sent the [missing ones](super::damage) |
//! | a leaf's discard | nothing | become a refused change, as far as they are the leaf's own |
//!
//! The document is blocked while jobs build the new log. One batch then holds that log and the entry for what was left
//! out, so a crash loses neither.
//!
//! For the first two causes, each job takes one page of the old log, in two passes:
//!
//! 1. Outline the old log, and add the acceptable changes to the new one.
//! 2. If changes are left out, apply each page to build the old content, and [copy](super::copies) it for the entry.
//!
//! A log of one page needs one job for both. So does a log that is loaded whole: one with an invalid change, which only
//! the whole history can judge, and that of the other two causes.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::panic::{AssertUnwindSafe, catch_unwind};

use bytes::Bytes;

use super::RecoveryContext;
use super::left_out::{LeftOut, LogComparison};
use crate::documents::{Actor, ChangeHeader, ChangeKind, Conflict, Document, DocumentId, Judgement, Log, judge};
use crate::faults::Faults;
use crate::identity::NodeId;
use crate::replication::open::queue::Cause;
use crate::replication::store::base::{Base, Fit, Rank};
use crate::replication::store::countdowns::{Countdown, Countdowns};
use crate::replication::store::decode::{Chunks, content_at, extend_log, log_at};
use crate::replication::store::outbox::LoadPurpose;
use crate::replication::store::outline::Outline;
use crate::replication::store::paged::{PagedContent, PinnedVersions, page_bytes};
use crate::replication::store::records::{DocKey, DocumentRecord, Snapshot, StoredChange, change_write, changes_from};
use crate::storage::{Query, Table, Write};
use crate::time::{Instant, Wall};

/// The part of a rebuild that goes from job to job.
#[derive(Debug)]
pub(crate) struct Rebuild<D> {
    key: DocKey,
    genesis: DocumentId,
    node: NodeId,
    record: Option<DocumentRecord>,
    pub(crate) cause: Cause,
    /// The start of any countdown that the record does not know.
    uptime_ms: u64,
    /// The log index at which the next load begins.
    next_row: u32,
    /// Whether that load takes all rows.
    is_whole: bool,
    /// `None` before the first page.
    passes: Option<Passes<D>>,
    /// The number of the future entry, once the copy of the old log has begun.
    pub(super) copy: Option<u64>,
}

/// What the pages of the old log have given so far.
#[derive(Debug)]
struct Passes<D> {
    old: Outline,
    new: Rebuilt,
    /// The conflicts of the new base snapshot.
    known: Vec<Conflict>,
    /// The log indexes of the old changes that the new log lacks.
    late: BTreeSet<u32>,
    pinned: PinnedVersions,
    /// The log indexes of the old rows, if an entry is to keep them.
    kept_rows: Option<Range<u32>>,
    /// In the second pass: the old content, and the same without the late changes.
    contents: Option<[PagedContent<D>; 2]>,
}

/// The result of one job.
#[derive(Debug)]
pub(crate) enum RebuildStep {
    /// The next page is needed.
    Load,
    /// The next page is needed, once these rows are copied.
    Copy(CopiedPage),
    Done(Box<Rebuilt>),
}

/// Consecutive rows of an old log that an entry is to keep.
#[derive(Debug)]
pub(crate) struct CopiedPage {
    /// The log indexes of all rows, and that of the page's first.
    pub(super) rows: Range<u32>,
    pub(super) first: u32,
    pub(super) values: Vec<Bytes>,
}

#[derive(Debug)]
pub(crate) struct Rebuilt {
    pub(super) log: Log,
    base: Rank,
    /// They remove the old rows.
    pub(super) removals: Vec<Write>,
    /// They add the new rows.
    pub(super) writes: Vec<Write>,
    modified: Wall,
    /// One for each change of the new log that has a lifetime.
    lifetimes: Vec<Countdown>,
    countdowns: Option<Box<Countdowns>>,
    /// The old changes that the new log lacks.
    pub(super) excluded: Vec<ChangeHeader>,
    /// Those changes themselves, after damage.
    pub(super) detached: Vec<Bytes>,
    /// What they mean, after a trim or a purge.
    pub(super) left_out: LeftOut,
    /// The values of the last page of old rows, which no earlier batch has copied.
    pub(super) last_page: Vec<Bytes>,
    /// The rows of the refused change, after a discard.
    pub(super) refused: Vec<Write>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum NotRebuilt {
    /// The rows do not match the record.
    Damaged,
    /// The peer's base snapshot is invalid, or storage failed.
    Unusable,
}

/// The rows of one load.
#[derive(Debug)]
pub(crate) struct OldPage {
    pub(crate) rows: Vec<(Bytes, Bytes)>,
    /// The document has no further rows.
    pub(crate) is_last: bool,
}

impl<D: Document> Rebuild<D> {
    pub(crate) fn run(&mut self, page: &OldPage) -> Result<RebuildStep, NotRebuilt> {
        catch_unwind(AssertUnwindSafe(|| self.read(page))).unwrap_or(Err(NotRebuilt::Unusable))
    }

    fn query(&self) -> Query {
        let bytes_max = if self.is_whole { usize::MAX } else { page_bytes() };
        Query { bytes_max, ..changes_from(&self.key, self.next_row) }
    }

    fn read(&mut self, page: &OldPage) -> Result<RebuildStep, NotRebuilt> {
        let mut new = match &self.cause {
            Cause::Base(..) | Cause::Purged(..) => return self.keep_acceptable(page),
            Cause::Damage(snapshot) => self.salvage(&page.rows, snapshot.as_deref()),
            Cause::Discard(listing, _) => Rebuilt { refused: listing.list(&page.rows), ..self.begin(None) },
        };
        new.remove(&page.rows);
        Ok(self.finish(new))
    }

    /// Keeps the intact changes. If a snapshot bridges the damaged ones and so saves more, it becomes the base
    /// snapshot.
    fn salvage(&self, rows: &[(Bytes, Bytes)], snapshot: Option<&Snapshot>) -> Rebuilt {
        let root = &D::genesis_hash(&self.genesis);
        let (base, rows) = Base::split(rows, root);
        let read = |(key, value): &(Bytes, Bytes)| {
            let change = StoredChange::read(key, value)?;
            D::header(&change.chunk).ok().map(|header| (change, header))
        };
        let (changes, headers): (Vec<_>, Vec<_>) = rows.iter().filter_map(read).unzip();
        let intact = self.admit_all(base.as_ref(), &changes, &headers);
        let Some(snapshot) = snapshot else { return intact };

        let first = changes.partition_point(|change| change.order < snapshot.cut.changes());
        let at_snapshot = log_at(root, Some(snapshot));
        if let Some(log) = extend_log::<D>(at_snapshot, &changes[first..], &headers[first..], Faults::default())
            && log.len() > intact.log.len()
            && let Ok(base) = Base::new(snapshot.clone(), &log)
        {
            return self.admit_all(Some(&base), &changes, &headers);
        }
        intact
    }

    /// The log of `base` and of the changes that follow it. The other changes are detached.
    fn admit_all(&self, base: Option<&Base>, changes: &[StoredChange], headers: &[ChangeHeader]) -> Rebuilt {
        let mut new = self.begin(base);
        for (change, header) in changes.iter().zip(headers) {
            if !self.admit(&mut new, base, &change.chunk, header) {
                new.detached.push(change.chunk.clone());
            }
        }
        new
    }

    /// Takes a page of either pass.
    fn keep_acceptable(&mut self, page: &OldPage) -> Result<RebuildStep, NotRebuilt> {
        let passes = match self.passes.take() {
            Some(passes) => passes,
            None => self.begin_passes().ok_or(NotRebuilt::Unusable)?,
        };
        let step = if passes.contents.is_none() { self.outline(passes, page) } else { self.copy(passes, page) };
        step.ok_or(NotRebuilt::Damaged)
    }

    /// Returns `None` if the new base snapshot cannot be read. It then must not replace anything.
    fn begin_passes(&self) -> Option<Passes<D>> {
        let mut known = Vec::new();
        if let Some(base) = self.new_base() {
            let mut document: D = content_at(&self.genesis, Some(&base.snapshot)).ok()?;
            document.value();
            known = document.conflicts();
        }
        let old = Outline::new(&D::genesis_hash(&self.genesis));
        Some(Passes {
            old,
            new: self.begin(self.new_base()),
            known,
            late: BTreeSet::new(),
            pinned: PinnedVersions::default(),
            kept_rows: None,
            contents: None,
        })
    }

    /// The first pass. Returns `None` if the old log is damaged.
    fn outline(&mut self, mut passes: Passes<D>, page: &OldPage) -> Option<RebuildStep> {
        let Passes { old, new, late, .. } = &mut passes;
        let outlined = old.changes.len();
        let changes = old.extend::<D>(&page.rows)?;
        for (change, outlined) in changes.iter().zip(&old.changes[outlined..]) {
            if !self.admit(new, self.new_base(), &change.chunk, &outlined.header) {
                late.insert(change.order);
            }
        }
        new.remove(&page.rows);
        if !page.is_last {
            return self.continue_after(passes, page).map(|()| RebuildStep::Load);
        }

        if old.log.len() != self.record.as_ref().map_or(0, |record| record.changes as usize) {
            return None;
        }
        let Some(comparison) = self.compare(&passes) else { return Some(self.finish(passes.new)) };
        if !comparison.drops_changes() {
            let left_out = comparison.without_edits();
            return Some(self.finish(Rebuilt { left_out, ..passes.new }));
        }

        if self.next_row > 0 {
            let kept_rows = comparison.kept_rows();
            return self.begin_copy(Passes { kept_rows, ..passes });
        }

        // This page is the whole log.
        let old = &passes.old;
        let build = |skipped: &BTreeSet<u32>| {
            let selected = changes.iter().filter(|change| !skipped.contains(&change.order));
            let applied = selected.filter(|change| old.log.quarantined(change.order as usize).is_none());
            let chunks = Chunks::new(applied, comparison.record.verified);
            Some(chunks.build::<D>(&self.genesis, old.base_snapshot()).ok()?.document)
        };
        let left_out = comparison.left_out(build(&BTreeSet::new())?, || build(&passes.late), &passes.known);
        Some(self.finish(Rebuilt { left_out, last_page: page.values(), ..passes.new }))
    }

    fn begin_copy(&mut self, passes: Passes<D>) -> Option<RebuildStep> {
        let begin = || PagedContent::from_base(&self.genesis, &passes.old, passes.pinned.clone());
        self.passes = Some(Passes { contents: Some([begin()?, begin()?]), ..passes });
        self.next_row = 0;
        Some(RebuildStep::Load)
    }

    /// The second pass. Returns `None` if the old log is damaged.
    fn copy(&mut self, mut passes: Passes<D>, page: &OldPage) -> Option<RebuildStep> {
        let rows = page.rows.iter().map(|(key, value)| StoredChange::read(key, value));
        let rows: Vec<StoredChange> = rows.collect::<Option<_>>()?;
        let changes = &rows[rows.partition_point(|row| row.order < passes.old.start())..];

        let [whole, rest] = passes.contents.take()?;
        let Passes { old: Outline { log, .. }, late, .. } = &passes;
        let applied = whole.apply(log, changes, |_| true);
        let applied = applied.and_then(|whole| Ok([whole, rest.apply(log, changes, |order| !late.contains(&order))?]));
        let [whole, rest] = match applied {
            Ok(contents) => contents,
            Err(why) if passes.pinned.prepare_retry(&why) => return self.begin_copy(passes),
            Err(_) => {
                self.is_whole = true;
                self.next_row = 0;
                return Some(RebuildStep::Load);
            }
        };

        if page.is_last {
            let comparison = self.compare(&passes)?;
            let left_out = comparison.left_out(whole.into_document(), || Some(rest.into_document()), &passes.known);
            return Some(self.finish(Rebuilt { left_out, last_page: page.values(), ..passes.new }));
        }

        let first = rows.first()?.order;
        let copied = passes.kept_rows.clone().map(|rows| CopiedPage { rows, first, values: page.values() });
        self.continue_after(Passes { contents: Some([whole, rest]), ..passes }, page)?;
        Some(copied.map_or(RebuildStep::Load, RebuildStep::Copy))
    }

    fn continue_after(&mut self, passes: Passes<D>, page: &OldPage) -> Option<()> {
        let (key, value) = page.rows.last()?;
        self.next_row = StoredChange::read(key, value)?.order + 1;
        self.passes = Some(passes);
        Some(())
    }

    /// Returns `None` if the document had no record, and so no change.
    fn compare<'a>(&'a self, passes: &'a Passes<D>) -> Option<LogComparison<'a>> {
        let Passes { old, new, late, .. } = passes;
        Some(LogComparison {
            genesis: &self.genesis,
            node: self.node,
            record: self.record.as_ref()?,
            stored: old,
            old: &old.log,
            new: &new.log,
            late: late.iter().filter_map(|order| old.change(*order)).collect(),
            purged: self.purged(),
            uptime_ms: self.uptime_ms,
        })
    }

    /// The log that has only the base snapshot.
    fn begin(&self, base: Option<&Base>) -> Rebuilt {
        Rebuilt {
            log: log_at(&D::genesis_hash(&self.genesis), base.map(|base| &base.snapshot)),
            base: base.map(|base| base.rank).unwrap_or_default(),
            removals: Vec::new(),
            writes: base.into_iter().flat_map(|base| base.writes(&self.key)).collect(),
            modified: self.record.as_ref().map(DocumentRecord::modified).unwrap_or_default(),
            lifetimes: Vec::new(),
            countdowns: None,
            excluded: Vec::new(),
            detached: Vec::new(),
            left_out: LeftOut::default(),
            last_page: Vec::new(),
            refused: Vec::new(),
        }
    }

    /// Passes an old change through the gate again, on a log that begins at `base`. Returns false if it is excluded.
    fn admit(&self, new: &mut Rebuilt, base: Option<&Base>, chunk: &Bytes, header: &ChangeHeader) -> bool {
        let fit = base.map_or(Fit::Follows, |base| base.fit(&new.log, header));
        let is_accepted = fit == Fit::Follows && !self.purged().contains(&header.actor);
        let quarantine = match judge(&new.log, header) {
            _ if fit == Fit::Trimmed => return true,
            Judgement::Known => return true,
            Judgement::Admit if is_accepted => None,
            Judgement::Quarantine(why) if is_accepted => Some(why),
            Judgement::Admit | Judgement::Quarantine(_) | Judgement::Orphan { .. } => {
                new.excluded.push(header.clone());
                return false;
            }
        };

        let order = u32::try_from(new.log.len()).unwrap_or(u32::MAX);
        new.writes.push(change_write(&self.key, order, quarantine, chunk));
        new.log.push(header, quarantine);
        new.log.record_effect(D::deadline_effect(chunk));
        new.lifetimes.extend(D::lifetime(chunk).map(|lifetime| Countdown::new(header.hash, lifetime, self.uptime_ms)));
        true
    }

    /// Derives the rest of the new record from the new log.
    fn finish(&self, mut new: Rebuilt) -> RebuildStep {
        let known = self.record.as_ref().and_then(|record| record.countdowns.as_deref());
        new.countdowns = Countdowns::from_log(&new.log, known, &new.lifetimes, Some(self.uptime_ms));
        new.modified = new.log.modified(new.modified);
        RebuildStep::Done(Box::new(new))
    }

    fn new_base(&self) -> Option<&Base> {
        if let Cause::Base(base, _) = &self.cause { Some(base) } else { None }
    }

    fn purged(&self) -> &BTreeSet<Actor> {
        static NOBODY: BTreeSet<Actor> = BTreeSet::new();
        if let Cause::Purged(actors, _) = &self.cause { actors } else { &NOBODY }
    }
}

impl OldPage {
    fn values(&self) -> Vec<Bytes> {
        self.rows.iter().map(|(_, value)| value.clone()).collect()
    }
}

impl Rebuilt {
    fn remove(&mut self, rows: &[(Bytes, Bytes)]) {
        // A key can share its buffer with the values of its page.
        let keys = rows.iter().map(|(key, _)| Bytes::copy_from_slice(key));
        self.removals.extend(keys.map(|key| Write { table: Table::Changes, key, value: None }));
    }

    /// The excluded changes whose actors may be purged.
    ///
    /// If a live document remains, an excluded delete has yet to be replayed on it. Its author would take the purge of
    /// its actor for the news that this has happened, and drop the delete.
    pub(super) fn purgeable(&self) -> Vec<&ChangeHeader> {
        let mut changes: Vec<&ChangeHeader> = self.excluded.iter().collect();
        if !self.log.is_empty() && !self.log.is_deleted() {
            let deletes = self.excluded.iter().filter(|header| header.kind == ChangeKind::Delete);
            let deleters: BTreeSet<&Actor> = deletes.map(|header| &header.actor).collect();
            changes.retain(|header| !deleters.contains(&header.actor));
        }
        changes
    }

    pub(super) fn stage(&self, cx: &mut RecoveryContext<'_, impl Document>, key: DocKey, id: DocumentId) {
        let Self { log, base, modified, .. } = self;
        let number = |count: usize| u32::try_from(count).unwrap_or(u32::MAX);
        if base.changes > 0 {
            cx.store.note_removal(0);
        }

        let record = DocumentRecord {
            id,
            heads: log.heads(),
            deleted: log.is_deleted(),
            revived: log.is_revived(),
            sequence: cx.store.next_sequence(),
            modified: modified.0,
            changes: number(log.len()),
            verified: base.changes,
            quarantined: number((log.start()..log.len()).filter_map(|index| log.quarantined(index)).count()),
            base: *base,
            countdowns: self.countdowns.clone(),
            expired: log.is_expired(),
        };
        cx.open.stage(cx.store, key, record);
    }
}

/// The rebuilds that wait for a page, or for the batch that copies one. A document has at most one.
#[derive(Debug)]
pub(crate) struct Rebuilds<D>(BTreeMap<DocKey, Box<Rebuild<D>>>);

impl<D: Document> Rebuilds<D> {
    pub(super) const fn new() -> Self {
        Self(BTreeMap::new())
    }

    /// Blocks the document until the last job has returned.
    pub(crate) fn start(&mut self, cx: &mut RecoveryContext<'_, D>, key: DocKey, cause: Cause) {
        let Some(open) = cx.open.get(&key) else { return cx.store.outbox.fail_item(cause.ticket()) };
        let rebuild = Rebuild {
            key,
            genesis: cx.store.genesis(open.id()),
            node: cx.store.author().node(),
            record: None,
            is_whole: matches!(cause, Cause::Damage(_) | Cause::Discard(..)),
            cause,
            uptime_ms: 0,
            next_row: 0,
            passes: None,
            copy: None,
        };
        self.load(cx, Box::new(rebuild));
        cx.open.begin_rewrite(&key);
    }

    pub(super) fn load(&mut self, cx: &mut RecoveryContext<'_, D>, rebuild: Box<Rebuild<D>>) {
        cx.store.outbox.load(rebuild.query(), LoadPurpose::Rebuild(rebuild.key));
        self.wait(rebuild);
    }

    pub(super) fn wait(&mut self, rebuild: Box<Rebuild<D>>) {
        assert!(self.0.insert(rebuild.key, rebuild).is_none(), "a blocked document starts no second rebuild");
    }

    pub(super) fn take(&mut self, key: &DocKey) -> Box<Rebuild<D>> {
        self.0.remove(key).expect("each load and batch is answered once")
    }

    /// Returns the job for a loaded page.
    pub(super) fn on_loaded(&mut self, cx: &RecoveryContext<'_, D>, key: DocKey, now: Instant) -> Box<Rebuild<D>> {
        let mut rebuild = self.take(&key);
        if rebuild.passes.is_none() {
            rebuild.record = cx.store.index().record(&key);
            rebuild.uptime_ms = cx.retained.uptime_ms(now);
        }
        rebuild
    }
}
