//! CPU-heavy work that a driver may run on another thread.

use std::panic::{AssertUnwindSafe, catch_unwind};

use bytes::Bytes;

use super::history::HistoryPage;
use super::rebuild::{Cause, NotRebuilt, Rebuild, Rebuilt};
use super::records::{DocKey, Snapshot};
use super::scrub::Reading;
use super::stored::{Chunks, Stored, content_at};
use super::trim::Trimmer;
use super::version::Version;
use crate::api::{HistoryEntry, LoadId, ReadError, ReadId, VersionView};
use crate::documents::{Cut, Document, DocumentId, Quarantine, Trial};
use crate::faults::Faults;
use crate::identity::ChangeHash;

/// A pure computation on one document. The engine continues while it awaits the [`Verdict`].
#[derive(Debug)]
pub struct Job<D> {
    pub(super) number: u64,
    pub(super) key: DocKey,
    pub(super) work: Work<D>,
}

#[derive(Debug)]
pub(super) enum Work<D> {
    Update(Update<D>),
    Read(Read),
    History(Box<HistoryPage>),
    Version(Box<Version>),
    Trim(Box<Trimmer<D>>, Vec<(Bytes, Bytes)>),
    Rebuild(Box<Rebuild>),
    Scrub(Box<Reading>, Vec<(Bytes, Bytes)>),
}

/// Applies trusted changes, then verifies candidates.
#[derive(Debug)]
pub(super) struct Update<D> {
    pub(super) genesis: DocumentId,
    pub(super) start: Start<D>,
    pub(super) chunks: Chunks,
    /// The log length covered, including quarantined changes.
    pub(super) log_len: usize,
    /// Where to compact afterwards.
    pub(super) cut: Option<Cut>,
}

#[derive(Debug)]
pub(super) enum Start<D> {
    Content(D),
    Snapshot(Snapshot),
    /// The beginning of the log: its base, or the genesis.
    Log(Option<Snapshot>),
}

/// Decodes loaded rows into a log.
#[derive(Debug)]
pub(super) struct Read {
    pub(super) load: LoadId,
    pub(super) entries: Vec<(Bytes, Bytes)>,
    pub(super) snapshot: Option<Box<Snapshot>>,
    pub(super) genesis: ChangeHash,
    pub(super) faults: Faults,
}

/// The result of a [`Job`].
#[derive(Debug)]
pub struct Verdict<D> {
    pub(super) number: u64,
    pub(super) key: DocKey,
    pub(super) found: JobOutput<D>,
}

#[derive(Debug)]
pub(super) enum JobOutput<D> {
    Updated(Updated<D>),
    Read(LoadId, Option<Box<Snapshot>>, Option<Box<Stored>>),
    History(ReadId, Result<Vec<HistoryEntry>, ReadError>),
    Version(Box<Version>, Result<VersionView, ReadError>),
    Trimmed(Option<Box<Trimmer<D>>>),
    Rebuilt(Cause, Box<Result<Rebuilt, NotRebuilt>>),
    Scrubbed { differs: bool },
}

#[derive(Debug)]
pub(super) struct Updated<D> {
    pub(super) log_len: usize,
    /// Built from the full log, so a retry cannot help.
    pub(super) from_log: bool,
    pub(super) outcome: Result<Trial<D>, Quarantine>,
    pub(super) refused: Vec<(Bytes, ChangeHash, Quarantine)>,
    pub(super) snapshot: Option<Snapshot>,
    /// Whether compaction was attempted.
    pub(super) compacts: bool,
}

impl<D: Document> Job<D> {
    /// Takes microseconds to milliseconds. Never panics, even on hostile changes.
    #[must_use]
    pub fn run(self) -> Verdict<D> {
        let Self { number, key, work } = self;
        let found = match work {
            Work::Update(update) => JobOutput::Updated(update.run()),
            Work::Read(read) => {
                let Read { load, entries, snapshot, genesis, faults } = read;
                let stored = Stored::read::<D>(&entries, snapshot.as_deref(), &genesis, faults);
                JobOutput::Read(load, snapshot, stored.map(Box::new))
            }
            Work::History(page) => JobOutput::History(page.id, page.run::<D>()),
            Work::Version(mut version) => {
                let answer = version.run::<D>();
                JobOutput::Version(version, answer)
            }
            Work::Trim(trimmer, rows) => JobOutput::Trimmed(trimmer.read(&rows)),
            Work::Scrub(reading, rows) => JobOutput::Scrubbed { differs: reading.differs_from::<D>(&rows) },
            Work::Rebuild(rebuild) => {
                let rebuilt = rebuild.run::<D>();
                JobOutput::Rebuilt(rebuild.cause, Box::new(rebuilt))
            }
        };
        Verdict { number, key, found }
    }

    pub(super) fn is_small(&self) -> bool {
        match &self.work {
            Work::Update(update) => update.is_small(),
            Work::Read(read) => read.entries.iter().map(|(_, value)| value.len()).sum::<usize>() <= READ_BYTES_MAX,
            Work::History(page) => page.rows.iter().map(|(_, value)| value.len()).sum::<usize>() <= INLINE_BYTES_MAX,
            Work::Version(version) => version.is_small(),
            Work::Trim(..) | Work::Rebuild(_) | Work::Scrub(..) => false,
        }
    }
}

impl<D: Document> Update<D> {
    fn run(self) -> Updated<D> {
        let Self { genesis, start, chunks, log_len, cut } = self;
        let from_log = matches!(start, Start::Log(_));
        let work = || match start {
            Start::Content(document) => chunks.apply_to(document),
            Start::Snapshot(snapshot) => chunks.apply_to(content_at(&genesis, Some(&snapshot))?),
            Start::Log(base) => chunks.build(&genesis, base.as_ref()),
        };
        let mut outcome = catch_unwind(AssertUnwindSafe(work)).unwrap_or(Err(Quarantine::Panic));
        let refused =
            outcome.as_ref().map_or_else(|_| Vec::new(), |trial| chunks_of::<D>(&chunks.candidates, &trial.refused));
        let cut = cut.filter(|_| refused.is_empty());
        let compacts = cut.is_some();
        let snapshot = match (&mut outcome, cut) {
            (Ok(trial), Some(cut)) => trial.document.compact(&cut).map(|kept| Snapshot { cut, kept }),
            (_, _) => None,
        };
        Updated { log_len, from_log, outcome, refused, snapshot, compacts }
    }

    fn is_small(&self) -> bool {
        let held = match &self.start {
            Start::Content(document) => self.cut.as_ref().map_or(0, |_| document.weight()),
            Start::Snapshot(snapshot) | Start::Log(Some(snapshot)) => snapshot.kept.len(),
            Start::Log(None) => 0,
        };
        let bytes = self.chunks.trusted.iter().map(Bytes::len).sum::<usize>() + held;
        self.chunks.candidates.is_empty() && bytes <= INLINE_BYTES_MAX
    }
}

/// Smaller jobs run inline, since a handoff would cost more.
pub(super) const INLINE_BYTES_MAX: usize = 32 << 10;
/// The inline limit for reading headers only.
const READ_BYTES_MAX: usize = 256 << 10;

fn chunks_of<D: Document>(
    candidates: &[Bytes],
    refused: &[(ChangeHash, Quarantine)],
) -> Vec<(Bytes, ChangeHash, Quarantine)> {
    if refused.is_empty() {
        return Vec::new();
    }
    let why = |hash: &ChangeHash| refused.iter().find(|(known, _)| known == hash).map(|(_, why)| *why);
    candidates
        .iter()
        .filter_map(|chunk| {
            let hash = D::header(chunk).ok()?.hash;
            Some((chunk.clone(), hash, why(&hash)?))
        })
        .collect()
}
