//! Reads a document as of given heads. Tries the latest snapshot first, then the earlier ones, and then the full log.
//! All servers that hold these changes return the same value.
//!
//! A read loads rows from the store, and then builds the value in a job.
//!
//! | Step | Ends in |
//! |---|---|
//! | load the snapshot and the state image, if the document may have any | [`Versions::on_snapshot_loaded`] |
//! | load the changes after the snapshot | [`Versions::on_loaded`] |
//! | run the job | [`Versions::on_built`], which answers or loads again |
//!
//! If the changes exceed one page, the read first [surveys](survey) them, and then loads only as many as it needs. If
//! those are too many to hold at once, it applies one page at a time, and replaces each with an interim snapshot that
//! is never stored.

mod survey;

use std::collections::BTreeMap;
use std::panic::{AssertUnwindSafe, catch_unwind};

use bytes::Bytes;

use self::survey::{SurveyedPrefix, VersionExtent, VersionSurvey};
use crate::api::{Event, LoadId, ReadError, ReadId, VERSION_BYTES_MAX, VersionView};
use crate::documents::{Document, DocumentId, Log};
use crate::faults::{Faults, planted};
use crate::identity::ChangeHash;
use crate::replication::open::Documents;
use crate::replication::open::update::INLINE_BYTES_MAX;
use crate::replication::store::Store;
use crate::replication::store::decode::{Chunks, StoredLog, extend_log, log_at};
use crate::replication::store::outbox::LoadPurpose;
use crate::replication::store::records::{DocKey, DocumentRecord, Image, Snapshot, changes_between};

/// How far a read searches from a snapshot, which also bounds its time.
const ROW_BYTES_MAX: usize = 4 * VERSION_BYTES_MAX;

/// A read in progress. It collects its rows, and is then the job that builds the value.
#[derive(Debug)]
pub(crate) struct VersionRead {
    id: ReadId,
    key: DocKey,
    heads: Vec<ChangeHash>,
    /// The name from which the genesis is derived.
    document: DocumentId,
    record: DocumentRecord,
    snapshot: Option<Snapshot>,
    /// The snapshots to try next, the latest last. `None` until they are loaded.
    earlier: Option<Vec<Snapshot>>,
    /// How far the read has advanced from `snapshot`.
    interim: Option<Snapshot>,
    image: Image,
    phase: VersionPhase,
    rows: Vec<(Bytes, Bytes)>,
    /// Whether `rows`, or the survey before them, have reached the end of the log.
    is_complete: bool,
    faults: Faults,
}

/// Which rows a read loads next.
#[derive(Debug)]
enum VersionPhase {
    /// All, if they fit into one page.
    First,
    Surveying(VersionSurvey),
    /// The next page to replace with an interim snapshot.
    Advancing(VersionSurvey, SurveyedPrefix),
    /// Those before this log index.
    Needed(u32),
}

impl VersionPhase {
    const fn all_at_once(extent: &VersionExtent) -> Result<Self, ReadError> {
        if extent.bytes > VERSION_BYTES_MAX { Err(ReadError::VersionTooLong) } else { Ok(Self::Needed(extent.end)) }
    }

    fn next_advance(survey: VersionSurvey, extent: &VersionExtent) -> Result<Self, ReadError> {
        match survey.prefix(extent) {
            Some(prefix) => Ok(Self::Advancing(survey, prefix)),
            None => Self::all_at_once(extent),
        }
    }
}

impl VersionRead {
    pub(crate) const fn key(&self) -> DocKey {
        self.key
    }

    /// Whether the job is cheap enough for the engine's task: it has few bytes, and no change to verify.
    pub(crate) fn is_small(&self) -> bool {
        let snapshot = self.origin().map_or(0, |snapshot| snapshot.kept.len());
        let bytes = snapshot + self.image.0.len() + self.rows.iter().map(|(_, value)| value.len()).sum::<usize>();
        self.record.verified == self.record.changes && bytes <= INLINE_BYTES_MAX
    }

    /// Returns `None` if the read needs further rows.
    pub(crate) fn run<D: Document>(&mut self) -> Option<Result<VersionView, ReadError>> {
        let rows = std::mem::take(&mut self.rows);
        let work = || {
            self.phase = match std::mem::replace(&mut self.phase, VersionPhase::First) {
                VersionPhase::First if !self.is_complete => {
                    let first = self.start().max(self.record.base.changes);
                    self.survey::<D>(VersionSurvey::new(first, &self.heads), &rows)?
                }
                VersionPhase::Surveying(survey) => self.survey::<D>(survey, &rows)?,
                VersionPhase::Advancing(survey, prefix) => self.advance::<D>(survey, prefix, &rows)?,
                VersionPhase::First | VersionPhase::Needed(_) => return self.build::<D>(&rows).map(Some),
            };
            Ok(None)
        };
        catch_unwind(AssertUnwindSafe(work)).unwrap_or(Err(ReadError::Unreadable)).transpose()
    }

    /// The snapshot that the next rows follow.
    fn origin(&self) -> Option<&Snapshot> {
        self.interim.as_ref().or(self.snapshot.as_ref())
    }

    /// The log index of the first row that a build needs.
    fn start(&self) -> u32 {
        self.origin().map_or(0, |snapshot| snapshot.cut.changes())
    }

    /// Adds a page to the survey, and ends that once it has found the heads or cannot go on.
    fn survey<D: Document>(
        &self,
        mut survey: VersionSurvey,
        rows: &[(Bytes, Bytes)],
    ) -> Result<VersionPhase, ReadError> {
        survey.add_page::<D>(rows).ok_or(ReadError::Unreadable)?;
        let has_more_rows = !self.is_complete && !rows.is_empty();
        if survey.lacks_heads() && has_more_rows && survey.bytes() < ROW_BYTES_MAX {
            return Ok(VersionPhase::Surveying(survey));
        }

        // A snapshot cannot represent a quarantine.
        let extent = survey.extent(&self.heads);
        if extent.bytes <= VERSION_BYTES_MAX || survey.lacks_heads() || self.record.quarantined > 0 {
            return VersionPhase::all_at_once(&extent);
        }
        VersionPhase::next_advance(survey, &extent)
    }

    /// Replaces a page with an interim snapshot. If concurrent changes prevent that, the rest must fit at once.
    fn advance<D: Document>(
        &mut self,
        mut survey: VersionSurvey,
        prefix: SurveyedPrefix,
        rows: &[(Bytes, Bytes)],
    ) -> Result<VersionPhase, ReadError> {
        let stored = self.decode::<D>(rows)?;
        let Some(interim) = self.compact::<D>(&stored, prefix) else {
            return VersionPhase::all_at_once(&survey.extent(&self.heads));
        };

        survey.forget_before(interim.cut.changes());
        self.interim = Some(interim);
        let extent = survey.extent(&self.heads);
        VersionPhase::next_advance(survey, &extent)
    }

    /// As in a trim, the cut stays below the operations that the later changes build on.
    fn compact<D: Document>(&self, stored: &StoredLog, prefix: SurveyedPrefix) -> Option<Snapshot> {
        let log = stored.log.as_ref().filter(|log| log.len() == prefix.end as usize)?;
        let (replaceable, _) = log.below_op(prefix.later_op, log.len());
        let cut = log.cut(log.len() - replaceable)?;

        let chunks = Chunks::new(stored.changes.iter(), self.record.verified);
        let mut trial = chunks.load::<D>(&self.document, self.origin(), stored.base_snapshot(), &self.image).ok()?;
        if !trial.refused.is_empty() {
            return None;
        }
        trial.document.compact(&cut).map(|kept| Snapshot { cut, kept })
    }

    fn decode<D: Document>(&self, rows: &[(Bytes, Bytes)]) -> Result<StoredLog, ReadError> {
        let genesis = D::genesis_hash(&self.document);
        StoredLog::read::<D>(rows, self.origin(), &genesis, self.faults).ok_or(ReadError::Unreadable)
    }

    fn build<D: Document>(&self, rows: &[(Bytes, Bytes)]) -> Result<VersionView, ReadError> {
        let genesis = D::genesis_hash(&self.document);
        let stored = self.decode::<D>(rows)?;
        let log = stored.log.as_ref().ok_or(self.unless_advanced(ReadError::Unreadable))?;
        self.check_heads(log)?;

        // The version consists of the heads and their ancestors, so exclude what a peer with these heads would lack.
        let excluded =
            log.lacking(&[&self.heads[..], &[genesis]].concat()).ok_or(self.unless_advanced(ReadError::NoVersion))?;
        let loaded = stored.changes.iter().cloned().zip(stored.headers.iter().cloned());
        let (changes, headers): (Vec<_>, Vec<_>) =
            loaded.filter(|(change, _)| excluded.binary_search(&change.order).is_err()).unzip();
        if changes.iter().map(|change| change.chunk.len()).sum::<usize>() > VERSION_BYTES_MAX {
            return Err(ReadError::VersionTooLong);
        }

        // Those changes give the value, and their log tells whether the document was deleted.
        let start = self.origin().or(stored.base_snapshot());
        let version_log = extend_log::<D>(log_at(&genesis, start), &changes, &headers, self.faults)
            .ok_or(self.unless_advanced(ReadError::Unreadable))?;
        let chunks = Chunks::new(changes.iter(), self.record.verified);
        let trial = chunks.load::<D>(&self.document, self.origin(), stored.base_snapshot(), &self.image);
        let mut trial = trial.map_err(|_| self.unless_advanced(ReadError::Unreadable))?;
        match trial.refused.first() {
            Some((_, why)) => Err(ReadError::NotApplied(*why)),
            None => Ok(VersionView { value: trial.document.value(), deleted: version_log.is_deleted() }),
        }
    }

    /// The error for intact rows that do not give the version. If the read has advanced, its survey has found the
    /// version, which thus needs history that an interim snapshot has replaced.
    fn unless_advanced(&self, error: ReadError) -> ReadError {
        if self.interim.is_some() { ReadError::VersionTooLong } else { error }
    }

    /// Checks that the log has every requested head, outside quarantine.
    fn check_heads(&self, log: &Log) -> Result<(), ReadError> {
        for head in &self.heads {
            planted!(self.faults, VersionGuessed if log.index_of(head).is_none(), continue);
            let index = match log.index_of(head) {
                Some(index) => index,
                None if self.is_complete => return Err(self.unless_advanced(ReadError::NoVersion)),
                // The head may be among the rows that were not loaded.
                None => return Err(ReadError::VersionTooLong),
            };
            if let Some(why) = log.quarantined(index) {
                return Err(ReadError::NotApplied(why));
            }
        }
        Ok(())
    }
}

/// The reads in progress.
#[derive(Debug, Default)]
pub(crate) struct Versions {
    loading: BTreeMap<LoadId, Box<VersionRead>>,
    /// The number of reads that are loading or in a job.
    pending: usize,
}

impl Versions {
    pub(crate) const fn len(&self) -> usize {
        self.pending
    }

    /// Starts a read, whose answer is an [`Event::Version`].
    pub(crate) fn start<D: Document>(
        &mut self,
        store: &mut Store,
        open: &Documents<D>,
        id: ReadId,
        document: &DocumentId,
        heads: Vec<ChangeHash>,
    ) {
        let key = store.index().key(document);
        let record = match self.admit(store, &key) {
            Ok(record) => record,
            Err(error) => return store.outbox.event(Event::Version(id, Err(error))),
        };

        self.pending += 1;
        let version = Box::new(VersionRead {
            id,
            key,
            heads,
            document: store.genesis(document),
            record,
            snapshot: None,
            earlier: None,
            interim: None,
            image: Image::default(),
            phase: VersionPhase::First,
            rows: Vec::new(),
            is_complete: true,
            faults: store.faults(),
        });

        let may_have_snapshot = open.may_be_cut(&version.record);
        let is_trimmed = version.record.base.changes > 0;
        let query = if may_have_snapshot {
            Snapshot::query_with_image(&key)
        } else if is_trimmed {
            Image::query(&key)
        } else {
            return self.load_changes(store, version, None);
        };
        self.loading.insert(store.outbox.load(query, LoadPurpose::VersionSnapshot), version);
    }

    /// Returns the document's record if a read of it may start.
    fn admit(&self, store: &Store, key: &DocKey) -> Result<DocumentRecord, ReadError> {
        if store.is_failed() || store.index().is_hidden(key) {
            return Err(ReadError::Unreadable);
        }
        if !store.is_started() || self.pending >= store.limits().versions {
            return Err(ReadError::Busy);
        }
        store.index().record(key).ok_or(ReadError::NotFound)
    }

    pub(crate) fn on_snapshot_loaded<D: Document>(
        &mut self,
        store: &mut Store,
        load: LoadId,
        mut rows: Vec<(Bytes, Bytes)>,
    ) {
        let mut version = self.end_load(load);
        version.image = Image::take(&version.key, &mut rows).unwrap_or_default();

        // A read that has a snapshot has tried it already.
        let tried = version.snapshot.as_ref().map(|tried| tried.cut.changes());
        let mut usable = Snapshot::all_usable::<D>(&version.key, &rows, &version.record);
        usable.retain(|found| tried.is_none_or(|tried| found.cut.changes() < tried));

        let snapshot = usable.pop();
        version.earlier = tried.is_some().then_some(usable);
        self.load_changes(store, version, snapshot);
    }

    /// Begins an attempt from this snapshot, or from the beginning of the log.
    fn load_changes(&mut self, store: &mut Store, mut version: Box<VersionRead>, snapshot: Option<Snapshot>) {
        version.snapshot = snapshot;
        version.interim = None;
        version.phase = VersionPhase::First;
        self.load_rows(store, version);
    }

    fn load_rows(&mut self, store: &mut Store, version: Box<VersionRead>) {
        let VersionRead { key, record, phase, .. } = &*version;
        let page_bytes = super::page_bytes(store);
        let query = match phase {
            VersionPhase::First => changes_between(key, version.start(), record.changes, page_bytes),
            VersionPhase::Surveying(survey) => changes_between(key, survey.next(), record.changes, page_bytes),
            VersionPhase::Advancing(_, SurveyedPrefix { end, .. }) | VersionPhase::Needed(end) => {
                changes_between(key, version.start(), *end, usize::MAX)
            }
        };
        self.loading.insert(store.outbox.load(query, LoadPurpose::Version), version);
    }

    /// Returns the job that builds the value.
    pub(crate) fn on_loaded(&mut self, load: LoadId, rows: Vec<(Bytes, Bytes)>, is_complete: bool) -> Box<VersionRead> {
        let mut version = self.end_load(load);
        version.rows = rows;
        if matches!(version.phase, VersionPhase::First | VersionPhase::Surveying(_)) {
            version.is_complete = is_complete;
        }
        version
    }

    pub(crate) fn on_load_failed(&mut self, store: &mut Store, load: LoadId) {
        let version = self.end_load(load);
        self.on_built(store, version, Some(Err(ReadError::Unreadable)), None);
    }

    fn end_load(&mut self, load: LoadId) -> Box<VersionRead> {
        self.loading.remove(&load).expect("each load is answered once")
    }

    /// Answers, or loads again. `trimming` is the document that is being trimmed.
    pub(crate) fn on_built(
        &mut self,
        store: &mut Store,
        mut version: Box<VersionRead>,
        answer: Option<Result<VersionView, ReadError>>,
        trimming: Option<DocKey>,
    ) {
        let Some(mut answer) = answer else { return self.load_rows(store, version) };

        // A trim may have removed rows between two pages. Each such retry begins at a later base snapshot.
        if matches!(answer, Err(ReadError::Unreadable))
            && let Some(record) = store.index().record(&version.key)
            && record.base.changes > version.record.base.changes
        {
            version.record = record;
            return self.load_changes(store, version, None);
        }

        // The version may be older than the snapshot. If the read has advanced, it is not.
        if answer.is_err() && version.snapshot.is_some() && version.interim.is_none() {
            let Some(earlier) = &mut version.earlier else {
                let load = store.outbox.load(Snapshot::query_all(&version.key), LoadPurpose::VersionSnapshot);
                self.loading.insert(load, version);
                return;
            };
            let snapshot = earlier.pop();
            return self.load_changes(store, version, snapshot);
        }

        // Storage can show a trim before the index does. The missing rows are then no damage.
        if matches!(answer, Err(ReadError::Unreadable)) && trimming == Some(version.key) {
            answer = Err(ReadError::Busy);
        }

        self.pending -= 1;
        planted!(store.faults(), VersionsLeak, self.pending += 1);
        store.outbox.event(Event::Version(version.id, answer));
    }
}
