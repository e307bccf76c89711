//! Replaces old changes with a [`Base`], one page per job.
//!
//! Future changes descend from the stable changes, but stored ones may not, and the base snapshot must keep the values
//! that they refer to. So there are two passes:
//!
//! 1. Find the lowest operation counter that each page builds on.
//! 2. Apply each page, cut below the counters of all later pages, and store a base snapshot.
//!
//! A change numbers its operations upwards from the greatest counter among its ancestors, so it builds on that counter.
//! A low counter late in the log therefore reveals a change that is concurrent with early ones.
//!
//! For example, the first page has the counters 1 to 100, and a change of the second builds on 60. The base snapshot
//! after the first page then replaces only changes whose counters are below 60.
//!
//! Such a change can make a trim fruitless. The document's entry in `lengths` counts these trims, so that the sweep
//! waits longer after each.
//!
//! Long concurrent branches allow no base snapshot before their end. The first pass therefore also notes which earlier
//! changes each page depends on, so that the second can drop all other versions, and replace the applied changes with a
//! checkpoint in memory. If a page needs more after all, the trim starts again.
//!
//! One trim runs at a time. After `start_trim`, each page takes these steps:
//!
//! 1. `load_next_page` asks storage for its rows.
//! 2. `on_trim_loaded` lends the [`Trimmer`] to a job, and `on_trim_page` takes it back.
//! 3. If the job has made a base snapshot, `commit_trim` writes it, and `on_trimmed` continues once it is durable.
//!
//! A trim has failed if it cannot read or apply a page, or if it cannot make the last base snapshot that the log
//! allows. The status then names the document and the reason. Changes that stay because a retained change is concurrent
//! with them are no failure: they go when that change does.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::panic::{AssertUnwindSafe, catch_unwind};

use bytes::Bytes;

use super::Retained;
use crate::documents::{ChangeHeader, Cut, Document, DocumentId, Log, NotApplied, Page, Trial};
use crate::faults::{Faults, planted};
use crate::identity::ChangeHash;
use crate::marks::upkeep;
use crate::replication::open::Documents;
use crate::replication::open::pages::checkpoint_bytes_min;
use crate::replication::open::queue::Task;
use crate::replication::store::Store;
use crate::replication::store::base::{Base, Rank};
use crate::replication::store::decode::{Chunks, content_at, extend_log, log_at, outside_deps, read_from};
use crate::replication::store::outbox::LoadPurpose;
use crate::replication::store::paged::PinnedVersions;
use crate::replication::store::records::{DocKey, DocumentRecord, Image, Snapshot, StoredChange, changes_between};
use crate::retention::TrimFailure;
use crate::stats::Stats;

const PAGE_BYTES: usize = 128 << 10;
/// A large base snapshot is followed by the next one only after this many times its bytes in pages.
const PAGE_BYTES_PER_BASE_BYTE: usize = 8;
/// The status names no more documents whose trim has failed.
const FAILURES_NAMED_MAX: usize = 10;

/// The running trim.
#[derive(Debug)]
pub(super) struct Trim<D> {
    pub(super) key: DocKey,
    /// Tells this trim's loads and jobs from those of an abandoned one.
    number: u64,
    /// The lowest counter that changes appended during the trim build on.
    lowest_appended_op: u64,
    /// None while a job has it.
    trimmer: Option<Box<Trimmer<D>>>,
}

/// The part of a trim that goes from job to job.
#[derive(Debug)]
pub(crate) struct Trimmer<D> {
    /// The name from which the document's genesis derives.
    genesis: DocumentId,
    /// The document's base snapshot when the trim began.
    old_base: Rank,
    /// The most leading changes that the new base snapshot may replace.
    target: u32,
    /// The changes whose time to live is being counted down. They must stay, and so lower the target.
    pinned: Vec<ChangeHash>,
    /// The length of the log when the trim began.
    changes: u32,
    /// The changes from this log index on have yet to pass their trial.
    verified: u32,
    /// How many changes the first pass has read.
    surveyed: u32,
    /// The pages that the first pass has read, and the second has yet to apply.
    pages: VecDeque<SurveyedPage>,
    /// The log and the content after the pages that the second pass has applied.
    applied: Option<(Log, D)>,
    /// The log index of that content's checkpoint, or zero.
    checkpoint_at: u32,
    needs: Needs,
    /// Whether a page has added to `needs`, so that the trim must start again.
    must_restart: bool,
    next_base: Option<NextBase>,
    /// Why the latest attempt to make a base snapshot has failed. The attempt after a later page may still succeed.
    failure: Option<TrimFailure>,
    /// How many more pages are applied without making a base snapshot.
    pages_to_skip: usize,
    faults: Faults,
}

/// What the earlier attempts of a trim have lacked.
#[derive(Debug, Default)]
struct Needs {
    pinned: PinnedVersions,
    /// Whether the content must hold all changes since its base snapshot. Release 0.1.0 accepted some invalid
    /// operations, and only such content does too.
    all_changes: bool,
}

/// What the first pass has learned about a page.
#[derive(Debug)]
struct SurveyedPage {
    /// The log index after its last change.
    end: u32,
    /// The lowest counter that its changes build on.
    lowest_op: u64,
    /// The changes of earlier pages that they depend on.
    deps: Vec<ChangeHash>,
}

/// A base snapshot that a job has made, and that waits to be stored.
#[derive(Debug)]
struct NextBase {
    base: Base,
    /// The base snapshot is valid for changes that build on a higher counter than this.
    last_replaced_op: u64,
    /// The state image for loads that begin at the base snapshot.
    image: Option<Image>,
}

impl<D: Document> Trimmer<D> {
    fn new(store: &Store, record: &DocumentRecord, target: u32, needs: Needs) -> Box<Self> {
        Box::new(Self {
            genesis: store.genesis(&record.id),
            old_base: record.base,
            target,
            pinned: record.countdowns.iter().flat_map(|countdowns| countdowns.changes()).collect(),
            changes: record.changes,
            verified: record.verified,
            surveyed: record.base.changes,
            pages: VecDeque::new(),
            applied: None,
            checkpoint_at: 0,
            needs,
            must_restart: false,
            next_base: None,
            failure: None,
            pages_to_skip: 0,
            faults: store.faults(),
        })
    }

    /// Processes the next page. Returns `None` if the page cannot be read or applied.
    pub(crate) fn read(mut self: Box<Self>, rows: &[(Bytes, Bytes)]) -> Option<Box<Self>> {
        let work = || if self.surveyed < self.changes { self.survey(rows) } else { self.apply(rows) };
        catch_unwind(AssertUnwindSafe(work)).ok()??;
        Some(self)
    }

    /// The first pass: notes the page's end and lowest counter.
    fn survey(&mut self, rows: &[(Bytes, Bytes)]) -> Option<()> {
        let (changes, headers) = read_from::<D>(rows, self.surveyed)?;
        if changes.iter().any(|change| change.quarantine.is_some()) {
            // With nothing left to survey or apply, the trim ends.
            self.failure = Some(TrimFailure::Quarantined);
            self.surveyed = self.changes;
            self.pages.clear();
            return Some(());
        }
        if let Some((first, _)) = changes.iter().zip(&headers).find(|(_, header)| self.pinned.contains(&header.hash)) {
            self.target = self.target.min(first.order);
        }

        self.surveyed = changes.last()?.order + 1;
        let lowest_op = headers.iter().map(|header| header.start_op.saturating_sub(1)).min()?;
        self.pages.push_back(SurveyedPage { end: self.surveyed, lowest_op, deps: outside_deps(&headers) });
        Some(())
    }

    /// The second pass: applies the page, and makes a base snapshot as late in the log as the other pages allow.
    fn apply(&mut self, rows: &[(Bytes, Bytes)]) -> Option<()> {
        let genesis_hash = D::genesis_hash(&self.genesis);
        let (base, rows) = Base::split(rows, &genesis_hash);
        let snapshot = base.as_ref().map(|base| &base.snapshot);
        let (log, document) = match self.applied.take() {
            Some(applied) => applied,
            None => (log_at(&genesis_hash, snapshot), content_at::<D>(&self.genesis, snapshot).ok()?),
        };

        let (changes, headers) = read_from::<D>(rows, u32::try_from(log.len()).ok()?)?;
        let end = self.pages.pop_front()?.end;
        let mut log = extend_log::<D>(log, &changes, &headers, Faults::default())?;
        if log.len() != end as usize {
            return None;
        }

        // The cut must stay below all that the later pages build on. Once it can reach the target, they need not be
        // applied.
        let later_op = self.pages.iter().map(|page| page.lowest_op).min().unwrap_or(u64::MAX);
        let (replaceable_changes, last_replaced_op) = log.below_op(later_op, self.target as usize);
        let kept_changes = log.len() - replaceable_changes;
        let cut = log.cut(kept_changes).filter(|cut| cut.changes() >= self.checkpoint_at);
        if replaceable_changes == self.target as usize {
            self.pages.clear();
        }

        planted!(self.faults, ListTombstoneDropped if self.pages.is_empty(), let changes = before(changes, &cut));
        let skips_base = self.pages_to_skip > 0 && !self.pages.is_empty();
        let later_deps = self.pages.iter().flat_map(|page| &page.deps).filter(|dep| log.contains(dep));
        let awaited = later_deps.chain(self.needs.pinned.versions()).copied().collect();
        let mut document = match self.apply_changes(document, &changes, &awaited, cut.is_some() && !skips_base) {
            Ok(document) => document,
            Err(why) => return self.restart_for(&why),
        };

        if skips_base {
            self.pages_to_skip -= 1;
        }
        match cut {
            Some(_) if skips_base => {}
            Some(cut) => self.failure = self.make_base(&mut log, &mut document, cut, last_replaced_op).err(),
            None if self.needs.all_changes || self.pages.is_empty() => {}
            None => {
                if document.is_checkpoint_due(checkpoint_bytes_min()) && document.checkpoint(&awaited).ok()?.is_some() {
                    upkeep!("trim made a checkpoint");
                    self.checkpoint_at = end;
                }
            }
        }
        self.applied = Some((log, document));
        Some(())
    }

    /// `is_used` says that a base snapshot is made next.
    fn apply_changes(
        &self,
        document: D,
        changes: &[StoredChange],
        awaited: &BTreeSet<ChangeHash>,
        is_used: bool,
    ) -> Result<D, NotApplied> {
        if !self.needs.all_changes {
            let changes: Vec<Bytes> = changes.iter().map(|change| change.chunk.clone()).collect();
            return document.apply_page(Page { changes: &changes, awaited, is_last: is_used });
        }

        match Chunks::new(changes.iter(), self.verified).apply_to(document) {
            Ok(Trial { document, refused }) if refused.is_empty() => Ok(document),
            Ok(_) | Err(_) => Err(NotApplied::Invalid),
        }
    }

    /// Prepares another attempt. Returns `None` if that would fail alike.
    fn restart_for(&mut self, why: &NotApplied) -> Option<()> {
        if self.needs.all_changes {
            return None;
        }
        self.needs.all_changes = !self.needs.pinned.prepare_retry(why);
        self.must_restart = true;
        Some(())
    }

    /// Shortens the log and the content to the cut, and sets `next_base`.
    fn make_base(
        &mut self,
        log: &mut Log,
        document: &mut D,
        cut: Cut,
        last_replaced_op: u64,
    ) -> Result<(), TrimFailure> {
        let kept = document.compact(&cut).ok_or(TrimFailure::Internal)?;
        *log = log.since(&cut);
        self.pages_to_skip = kept.len() * PAGE_BYTES_PER_BASE_BYTE / PAGE_BYTES;
        let base = Base::new(Snapshot { cut, kept }, log)?;

        // The changes are deleted next, so the base snapshot has to load.
        D::resume(&self.genesis, &base.snapshot.cut, &base.snapshot.kept).ok_or(TrimFailure::Internal)?;

        let is_last_base = self.pages.is_empty();
        let image = if is_last_base { Image::from_document(document, self.faults) } else { None };
        self.next_base = Some(NextBase { base, last_replaced_op, image });
        Ok(())
    }
}

impl<D: Document> Retained<D> {
    /// Starts to trim up to `target` leading changes, unless another trim is running.
    pub(crate) fn start_trim(&mut self, store: &mut Store, key: DocKey, target: u32) {
        if self.trim.is_some() || store.index().is_hidden(&key) {
            return;
        }
        let Some(record) = store.index().record(&key) else { return };
        let Some(lengths) = self.lengths.get_mut(&key) else { return };
        lengths.tried = target;
        lengths.attempts += 1;
        upkeep!("trim begun");

        let trimmer = Trimmer::new(store, &record, target, Needs::default());
        let number = store.outbox.next_number();
        self.trim = Some(Trim { key, number, lowest_appended_op: u64::MAX, trimmer: Some(trimmer) });
        self.load_next_page(store);
    }

    /// Loads the next page of the current pass, or ends the trim after the last one.
    fn load_next_page(&mut self, store: &mut Store) {
        let Some(Trim { key, number, trimmer: Some(trimmer), .. }) = &self.trim else { return };
        let query = if trimmer.surveyed < trimmer.changes {
            changes_between(key, trimmer.surveyed, trimmer.changes, PAGE_BYTES.min(store.limits().window_bytes))
        } else if let Some(SurveyedPage { end, .. }) = trimmer.pages.front() {
            let applied = trimmer.applied.as_ref().and_then(|(log, _)| u32::try_from(log.len()).ok());
            changes_between(key, applied.unwrap_or(trimmer.old_base.rows().start), *end, usize::MAX)
        } else {
            match trimmer.failure {
                Some(failure) => self.failed_trims.insert(*key, failure),
                None => self.failed_trims.remove(key),
            };
            self.trim = None;
            return;
        };
        store.outbox.load(query, LoadPurpose::Trim(*number));
    }

    /// The document that is being trimmed.
    pub(crate) fn trimming(&self) -> Option<DocKey> {
        self.trim.as_ref().map(|trim| trim.key)
    }

    /// The documents whose last trim has failed, up to a limit. The sweep retries when further changes are old enough.
    ///
    /// Deleted documents are left out, because their purge drops the whole history.
    pub(super) fn trim_failures(&self, store: &Store) -> BTreeMap<DocumentId, TrimFailure> {
        let records = self.failed_trims.iter().filter_map(|(key, why)| Some((store.index().record(key)?, *why)));
        let live = records.filter(|(record, _)| !record.deleted);
        live.map(|(record, why)| (record.id, why)).take(FAILURES_NAMED_MAX).collect()
    }

    /// Notes a change that arrives during the trim. A base snapshot must keep the values that it refers to.
    pub(crate) fn on_appended(&mut self, key: DocKey, header: &ChangeHeader) {
        if let Some(trim) = self.trim.as_mut().filter(|trim| trim.key == key) {
            trim.lowest_appended_op = trim.lowest_appended_op.min(header.start_op.saturating_sub(1));
        }
    }

    /// Lends the trimmer to the job that [reads](Trimmer::read) the page.
    pub(crate) fn on_trim_loaded(&mut self, number: u64) -> Option<(DocKey, Box<Trimmer<D>>)> {
        let trim = self.trim.as_mut().filter(|trim| trim.number == number)?;
        Some((trim.key, trim.trimmer.take()?))
    }

    /// Takes the trimmer back from its job. It is `None` if the job has failed.
    pub(crate) fn on_trim_page(
        &mut self,
        store: &mut Store,
        open: &mut Documents<D>,
        number: u64,
        trimmer: Option<Box<Trimmer<D>>>,
        stats: &mut Stats,
    ) {
        let Some(trim) = self.trim.take_if(|trim| trim.number == number) else { return };
        let (Some(mut trimmer), Some(record)) = (trimmer, store.index().record(&trim.key)) else {
            stats.dropped("history not trimmed");
            self.failed_trims.insert(trim.key, TrimFailure::Internal);
            return;
        };
        if trimmer.must_restart {
            trimmer = Trimmer::new(store, &record, trimmer.target, trimmer.needs);
        }
        if trimmer.failure.is_some() && trimmer.pages.is_empty() {
            stats.dropped("history not trimmed");
        }

        let key = trim.key;
        let has_base = trimmer.next_base.is_some();
        self.trim = Some(Trim { trimmer: Some(trimmer), ..trim });
        if has_base {
            open.push_task(key, &record.id, Task::CommitTrim);
        } else {
            self.load_next_page(store);
        }
    }

    /// Replaces the trimmed changes with the base snapshot that was found, unless the log has come to need them.
    pub(crate) fn commit_trim(&mut self, store: &mut Store, open: &mut Documents<D>, key: DocKey) {
        let Some(trim) = self.trim.as_mut().filter(|trim| trim.key == key) else { return };
        let found = trim.trimmer.as_mut().and_then(|trimmer| trimmer.next_base.take());
        let Some(NextBase { base, last_replaced_op, image }) = found else { return };

        // A change that has arrived meanwhile may build on what the base snapshot drops, and a quarantine needs the
        // whole log.
        let is_valid = trim.lowest_appended_op > last_replaced_op;
        match store.index().record(&key) {
            Some(record) if is_valid && record.quarantined == 0 => {
                upkeep!("trim committed");
                open.replace_with_base(store, key, record, &base, image)
            }
            Some(_) | None => self.abandon_trim(),
        }
    }

    /// Reports a page that storage could not read. The error may pass, so the next round retries.
    pub(crate) fn on_trim_load_failed(&mut self, number: u64) {
        if let Some(trim) = self.trim.as_ref().filter(|trim| trim.number == number) {
            self.failed_trims.insert(trim.key, TrimFailure::Internal);
            self.abandon_trim();
        }
    }

    /// Ends the running trim without a backoff, so that the next round retries.
    pub(crate) fn abandon_trim(&mut self) {
        if let Some(lengths) = self.trim.take().and_then(|trim| self.lengths.get_mut(&trim.key)) {
            lengths.tried = 0;
            lengths.attempts = 0;
        }
    }

    /// Enters a durable base snapshot into the index, and continues the trim.
    pub(crate) fn on_trimmed(&mut self, store: &mut Store, key: DocKey, base: Rank) {
        self.trimmed_changes += u64::from(store.set_base(&key, base));
        self.lengths.entry(key).and_modify(|lengths| lengths.attempts = 0);
        self.failed_trims.remove(&key);
        if self.trim.as_ref().is_some_and(|trim| trim.key == key) {
            self.load_next_page(store);
        }
    }
}

/// Only for a planted bug.
fn before(mut changes: Vec<StoredChange>, cut: &Option<Cut>) -> Vec<StoredChange> {
    changes.retain(|change| cut.as_ref().is_none_or(|cut| change.order < cut.changes()));
    changes
}
