//! Replaces expired changes with a [`Base`], one page per job.
//!
//! Future changes descend from the stable changes, but stored ones may not, and the base must keep the values that they
//! refer to. So there are two passes:
//!
//! 1. Find the lowest operation counter that each page builds on.
//! 2. Apply each page, cut below the counters of all later pages, and store a base.

use std::collections::VecDeque;
use std::panic::{AssertUnwindSafe, catch_unwind};

use bytes::Bytes;

use super::Retained;
use crate::documents::{ChangeHeader, Cut, Document, DocumentId, Log};
use crate::faults::{Faults, planted};
use crate::identity::ChangeHash;
use crate::replication::open::Documents;
use crate::replication::open::queue::Task;
use crate::replication::store::Store;
use crate::replication::store::base::{Base, Rank};
use crate::replication::store::outbox::LoadPurpose;
use crate::replication::store::records::{DocKey, Image, Snapshot, StoredChange, changes_between};
use crate::replication::store::stored::{Chunks, content_at, extend_log, log_at, read_from};
use crate::stats::Stats;

const PAGE_BYTES: usize = 128 << 10;

#[derive(Debug)]
pub(super) struct Trim<D> {
    pub(super) key: DocKey,
    number: u64,
    /// The lowest counter that changes appended during the trim build on.
    appended_op: u64,
    /// None while a job has it.
    trimmer: Option<Box<Trimmer<D>>>,
}

#[derive(Debug)]
pub(crate) struct Trimmer<D> {
    genesis: DocumentId,
    from: Rank,
    target: u32,
    /// Changes that must stay, and so lower the target.
    pinned: Vec<ChangeHash>,
    changes: u32,
    verified: u32,
    /// How many changes the first pass has read.
    surveyed: u32,
    /// End and lowest counter of each unapplied page.
    pages: VecDeque<(u32, u64)>,
    applied: Option<(Log, D)>,
    found: Option<NextBase>,
    faults: Faults,
}

#[derive(Debug)]
struct NextBase {
    base: Base,
    /// The base is valid for changes that build on a higher counter than this.
    limit_op: u64,
    /// For loads that begin at the base.
    image: Option<Image>,
}

impl<D: Document> Trimmer<D> {
    pub(crate) fn read(mut self: Box<Self>, rows: &[(Bytes, Bytes)]) -> Option<Box<Self>> {
        let work = || if self.surveyed < self.changes { self.survey(rows) } else { self.apply(rows) };
        catch_unwind(AssertUnwindSafe(work)).ok()??;
        Some(self)
    }

    fn survey(&mut self, rows: &[(Bytes, Bytes)]) -> Option<()> {
        let (changes, headers) = read_from::<D>(rows, self.surveyed)?;
        changes.iter().all(|change| change.quarantine.is_none()).then_some(())?;
        if let Some((first, _)) = changes.iter().zip(&headers).find(|(_, header)| self.pinned.contains(&header.hash)) {
            self.target = self.target.min(first.order);
        }
        self.surveyed = changes.last()?.order + 1;
        self.pages.push_back((self.surveyed, headers.iter().map(|header| header.start_op.saturating_sub(1)).min()?));
        Some(())
    }

    fn apply(&mut self, rows: &[(Bytes, Bytes)]) -> Option<()> {
        let root = D::genesis_hash(&self.genesis);
        let (base, rows) = Base::split(rows, &root);
        let snapshot = base.as_ref().map(|base| &base.snapshot);
        let (log, document) = match self.applied.take() {
            Some(applied) => applied,
            None => (log_at(&root, snapshot), content_at::<D>(&self.genesis, snapshot).ok()?),
        };
        let (changes, headers) = read_from::<D>(rows, u32::try_from(log.len()).ok()?)?;
        let (end, _) = self.pages.pop_front()?;
        let mut log =
            extend_log::<D>(log, &changes, &headers, Faults::default()).filter(|log| log.len() == end as usize)?;
        let later_op = self.pages.iter().map(|(_, op)| *op).min().unwrap_or(u64::MAX);
        let (limit, limit_op) = log.below_op(later_op, self.target as usize);
        let cut = log.cut(log.len() - limit);
        if limit == self.target as usize {
            self.pages.clear();
        }
        planted!(self.faults, ListTombstoneDropped if self.pages.is_empty(), let changes = before(changes, &cut));
        let trial = Chunks::of(changes.iter(), self.verified)
            .apply_to(document)
            .ok()
            .filter(|trial| trial.refused.is_empty())?;
        let mut document = trial.document;
        if let Some(cut) = cut
            && let Some(kept) = document.compact(&cut)
        {
            // The changes are deleted next, so the base has to load.
            D::resume(&self.genesis, &cut, &kept)?;
            log = log.since(&cut);
            self.found = Base::new(Snapshot { cut, kept }, &log).map(|base| {
                let image = self.pages.is_empty().then(|| Image::of(&mut document, self.faults)).flatten();
                NextBase { base, limit_op, image }
            });
        }
        self.applied = Some((log, document));
        Some(())
    }
}

impl<D: Document> Retained<D> {
    pub(crate) fn start_trim(&mut self, store: &mut Store, key: DocKey, target: u32) {
        let is_free = self.trim.is_none() && !store.index().is_hidden(&key);
        let (true, Some(record), Some(marks)) = (is_free, store.index().record(&key), self.marks.get_mut(&key)) else {
            return;
        };
        (marks.tried, marks.attempts) = (target, marks.attempts + 1);
        let trimmer = Trimmer {
            genesis: store.genesis(&record.id),
            from: record.base,
            target,
            pinned: record.terms.iter().flat_map(|terms| terms.changes()).collect(),
            changes: record.changes,
            verified: record.verified,
            surveyed: record.base.changes,
            pages: VecDeque::new(),
            applied: None,
            found: None,
            faults: store.faults(),
        };
        let number = store.outbox.next_number();
        self.trim = Some(Trim { key, number, appended_op: u64::MAX, trimmer: Some(Box::new(trimmer)) });
        self.load_next_page(store);
    }

    fn load_next_page(&mut self, store: &mut Store) {
        let Some(Trim { key, number, trimmer: Some(trimmer), .. }) = &self.trim else { return };
        let query = if trimmer.surveyed < trimmer.changes {
            changes_between(key, trimmer.surveyed, trimmer.changes, PAGE_BYTES.min(store.limits().window_bytes))
        } else if let Some((end, _)) = trimmer.pages.front() {
            let applied = trimmer.applied.as_ref().and_then(|(log, _)| u32::try_from(log.len()).ok());
            changes_between(key, applied.unwrap_or(trimmer.from.rows().start), *end, usize::MAX)
        } else {
            self.trim = None;
            return;
        };
        store.outbox.load(query, LoadPurpose::Trim(*number));
    }

    /// The document that is being trimmed.
    pub(crate) fn trimming(&self) -> Option<DocKey> {
        self.trim.as_ref().map(|trim| trim.key)
    }

    /// A base must keep the values that this change refers to.
    pub(crate) fn on_appended(&mut self, key: DocKey, header: &ChangeHeader) {
        if let Some(trim) = self.trim.as_mut().filter(|trim| trim.key == key) {
            trim.appended_op = trim.appended_op.min(header.start_op.saturating_sub(1));
        }
    }

    /// Lends the trimmer to the job that [reads](Trimmer::read) the page.
    pub(crate) fn on_trim_loaded(&mut self, number: u64) -> Option<(DocKey, Box<Trimmer<D>>)> {
        let trim = self.trim.as_mut().filter(|trim| trim.number == number)?;
        Some((trim.key, trim.trimmer.take()?))
    }

    pub(crate) fn on_trim_page(
        &mut self,
        store: &mut Store,
        open: &mut Documents<D>,
        number: u64,
        trimmer: Option<Box<Trimmer<D>>>,
        stats: &mut Stats,
    ) {
        let Some(trim) = self.trim.take_if(|trim| trim.number == number) else { return };
        let (Some(trimmer), Some(id)) = (trimmer, store.index().id(&trim.key)) else {
            stats.dropped("history not trimmed");
            return;
        };
        let (key, has_base) = (trim.key, trimmer.found.is_some());
        self.trim = Some(Trim { trimmer: Some(trimmer), ..trim });
        if has_base {
            open.push_task(key, &id, Task::CommitTrim);
        } else {
            self.load_next_page(store);
        }
    }

    pub(crate) fn commit_trim(&mut self, store: &mut Store, open: &mut Documents<D>, key: DocKey) {
        let Some(trim) = self.trim.as_mut().filter(|trim| trim.key == key) else { return };
        let found = trim.trimmer.as_mut().and_then(|trimmer| trimmer.found.take());
        let Some(NextBase { base, limit_op, image }) = found else { return };
        let is_valid = trim.appended_op > limit_op;
        match store.index().record(&key).filter(|record| is_valid && record.quarantined == 0) {
            Some(record) => open.replace_with_base(store, key, record, (&base, image)),
            None => self.abandon_trim(),
        }
    }

    /// The next round retries.
    pub(crate) fn abandon_trim(&mut self) {
        if let Some(marks) = self.trim.take().and_then(|trim| self.marks.get_mut(&trim.key)) {
            (marks.tried, marks.attempts) = (0, 0);
        }
    }

    pub(crate) fn on_trimmed(&mut self, store: &mut Store, key: DocKey, base: Rank) {
        self.trimmed_changes += u64::from(store.set_base(&key, base));
        self.marks.entry(key).and_modify(|marks| marks.attempts = 0);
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
