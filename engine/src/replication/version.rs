//! Reads a document as of given heads. Tries the latest snapshot first, then the full log. All servers that hold these
//! changes return the same value.

use std::panic::{AssertUnwindSafe, catch_unwind};

use bytes::Bytes;

use super::job::{INLINE_BYTES_MAX, Job, Work};
use super::records::{DocKey, DocumentRecord, Snapshot, changes_between};
use super::replica::{Effect, LoadPurpose, Replica};
use super::stored::{Chunks, Stored, content_at, extend_log, log_at};
use crate::api::{Event, ReadError, ReadId, VERSION_BYTES_MAX, VersionView};
use crate::documents::{Document, DocumentId};
use crate::faults::{Faults, planted};
use crate::identity::ChangeHash;
use crate::stats::Stats;

/// Allows for keys and concurrent changes.
const ROW_BYTES_MAX: usize = 4 * VERSION_BYTES_MAX;

#[derive(Debug)]
pub(super) struct Version {
    pub(super) id: ReadId,
    key: DocKey,
    heads: Vec<ChangeHash>,
    genesis: DocumentId,
    record: DocumentRecord,
    snapshot: Option<Snapshot>,
    rows: Vec<(Bytes, Bytes)>,
    /// Whether `rows` reach the end of the log.
    is_complete: bool,
    faults: Faults,
}

impl Version {
    pub(super) fn is_small(&self) -> bool {
        let snapshot = self.snapshot.as_ref().map_or(0, |snapshot| snapshot.kept.len());
        let bytes = snapshot + self.rows.iter().map(|(_, value)| value.len()).sum::<usize>();
        self.record.verified == self.record.changes && bytes <= INLINE_BYTES_MAX
    }

    pub(super) fn run<D: Document>(&mut self) -> Result<VersionView, ReadError> {
        let rows = std::mem::take(&mut self.rows);
        catch_unwind(AssertUnwindSafe(|| self.build::<D>(&rows))).unwrap_or(Err(ReadError::Unreadable))
    }

    fn build<D: Document>(&self, rows: &[(Bytes, Bytes)]) -> Result<VersionView, ReadError> {
        let root = D::genesis_hash(&self.genesis);
        let stored =
            Stored::read::<D>(rows, self.snapshot.as_ref(), &root, self.faults).ok_or(ReadError::Unreadable)?;
        let log = stored.log.as_ref().ok_or(ReadError::Unreadable)?;
        for head in &self.heads {
            planted!(self.faults, VersionGuessed if log.index_of(head).is_none(), continue);
            let index = match log.index_of(head) {
                Some(index) => index,
                None if self.is_complete => return Err(ReadError::NoVersion),
                None => return Err(ReadError::VersionTooLong),
            };
            if let Some(why) = log.quarantined(index) {
                return Err(ReadError::NotApplied(why));
            }
        }
        let later = log.lacking(&[&self.heads[..], &[root]].concat()).ok_or(ReadError::NoVersion)?;
        let both = stored.changes.iter().cloned().zip(stored.headers.iter().cloned());
        let (changes, headers): (Vec<_>, Vec<_>) =
            both.filter(|(change, _)| later.binary_search(&change.order).is_err()).unzip();
        if changes.iter().map(|change| change.chunk.len()).sum::<usize>() > VERSION_BYTES_MAX {
            return Err(ReadError::VersionTooLong);
        }
        let start = self.snapshot.as_ref().or(stored.base_snapshot());
        let then = extend_log(log_at(&root, start), &changes, &headers, self.faults).ok_or(ReadError::Unreadable)?;
        let chunks = Chunks::of(changes.iter(), self.record.verified);
        let trial = content_at::<D>(&self.genesis, start).and_then(|document| chunks.apply_to(document));
        let mut trial = trial.map_err(|_| ReadError::Unreadable)?;
        match trial.refused.first() {
            Some((_, why)) => Err(ReadError::NotApplied(*why)),
            None => Ok(VersionView { value: trial.document.value(), deleted: then.is_deleted() }),
        }
    }
}

impl<D: Document> Replica<D> {
    pub(crate) fn version(&mut self, id: ReadId, document: &DocumentId, heads: Vec<ChangeHash>) {
        let key = self.index.key(document);
        let record = match self.admits_read(document) {
            Err(error) => Err(error),
            Ok(()) if self.failed || self.index.is_hidden(&key) => Err(ReadError::Unreadable),
            Ok(()) if !self.started || self.versions_pending >= self.limits.versions => Err(ReadError::Busy),
            Ok(()) => self.index.record(&key).ok_or(ReadError::NotFound),
        };
        let record = match record {
            Ok(record) => record,
            Err(error) => return self.answer_version(id, Err(error)),
        };
        self.versions_pending += 1;
        let (genesis, rows, faults) = (self.genesis(document), Vec::new(), self.faults);
        let version = Version { id, key, heads, genesis, record, snapshot: None, rows, is_complete: true, faults };
        if self.may_be_cut(&version.record) {
            self.load(Snapshot::of(&key), LoadPurpose::VersionSnapshot(Box::new(version)));
        } else {
            self.load_version(Box::new(version), &[]);
        }
    }

    pub(super) fn load_version(&mut self, mut version: Box<Version>, snapshot_rows: &[(Bytes, Bytes)]) {
        version.snapshot =
            Snapshot::read(&version.key, snapshot_rows).filter(|found| found.is_usable::<D>(&version.record));
        let from = version.snapshot.as_ref().map_or(0, |snapshot| snapshot.cut.changes());
        self.load(
            changes_between(&version.key, from, version.record.changes, ROW_BYTES_MAX),
            LoadPurpose::Version(version),
        );
    }

    pub(super) fn on_version_loaded(
        &mut self,
        mut version: Box<Version>,
        rows: Vec<(Bytes, Bytes)>,
        is_complete: bool,
        stats: &mut Stats,
    ) {
        (version.rows, version.is_complete) = (rows, is_complete);
        self.last_id += 1;
        self.run_job(Job { number: self.last_id, key: version.key, work: Work::Version(version) }, stats);
    }

    pub(super) fn on_version(&mut self, version: Box<Version>, answer: Result<VersionView, ReadError>) {
        if answer.is_err() && version.snapshot.is_some() {
            self.load_version(version, &[]);
            return;
        }
        self.versions_pending -= 1;
        planted!(self.faults, VersionsLeak, self.versions_pending += 1);
        self.answer_version(version.id, answer);
    }

    fn answer_version(&mut self, id: ReadId, answer: Result<VersionView, ReadError>) {
        self.effects.push_back(Effect::Event(Event::Version(id, answer)));
    }
}
