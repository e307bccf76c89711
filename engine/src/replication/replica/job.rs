//! CPU-heavy work of all parts, in one type that a driver may run on another thread.

use bytes::Bytes;

use crate::api::{HistoryEntry, ReadError, ReadId, VersionView};
use crate::documents::{Document, Edit, Plan};
use crate::replication::open::queue::Cause;
use crate::replication::open::update::{LogRead, Read, Update, Updated};
use crate::replication::readers::history::HistoryPage;
use crate::replication::readers::version::Version;
use crate::replication::recovery::rebuild::{NotRebuilt, Rebuild, Rebuilt};
use crate::replication::recovery::scrub::Reading;
use crate::replication::retention::trim::Trimmer;
use crate::replication::store::records::DocKey;

/// A pure computation on one document. The engine continues while it awaits the [`Verdict`].
#[derive(Debug)]
pub struct Job<D> {
    pub(super) key: DocKey,
    pub(super) work: Work<D>,
}

#[derive(Debug)]
pub(super) enum Work<D> {
    Update(Box<Update<D>>),
    Read(Read),
    History(Box<HistoryPage>),
    Version(Box<Version>),
    Trim(u64, Box<Trimmer<D>>, Vec<(Bytes, Bytes)>),
    Rebuild(Box<Rebuild>),
    Scrub(Box<Reading>, Vec<(Bytes, Bytes)>),
    /// Freeing a large request takes as long as comparing it with the document.
    Drop(Edit, Box<Plan>),
}

/// The result of a [`Job`].
#[derive(Debug)]
pub struct Verdict<D> {
    pub(super) key: DocKey,
    pub(super) found: JobOutput<D>,
}

#[derive(Debug)]
pub(super) enum JobOutput<D> {
    Updated(Updated<D>),
    Read(LogRead),
    History(ReadId, Result<Vec<HistoryEntry>, ReadError>),
    Version(Box<Version>, Result<VersionView, ReadError>),
    Trimmed(u64, Option<Box<Trimmer<D>>>),
    Rebuilt(Box<(Cause, Result<Rebuilt, NotRebuilt>)>),
    Scrubbed { differs: bool },
    Dropped,
}

impl<D: Document> Job<D> {
    /// Takes microseconds to milliseconds. Never panics, even on hostile changes.
    #[must_use]
    #[inline(never)]
    pub fn run(self) -> Verdict<D> {
        let found = match self.work {
            Work::Update(update) => JobOutput::Updated(update.run()),
            Work::Read(read) => JobOutput::Read(read.run::<D>()),
            Work::History(page) => JobOutput::History(page.id(), page.run::<D>()),
            Work::Version(mut version) => {
                let answer = version.run::<D>();
                JobOutput::Version(version, answer)
            }
            Work::Trim(number, trimmer, rows) => JobOutput::Trimmed(number, trimmer.read(&rows)),
            Work::Scrub(reading, rows) => JobOutput::Scrubbed { differs: reading.differs_from::<D>(&rows) },
            Work::Drop(edit, plan) => {
                drop((edit, plan));
                JobOutput::Dropped
            }
            Work::Rebuild(rebuild) => JobOutput::Rebuilt(Box::new(rebuild.run::<D>())),
        };
        Verdict { key: self.key, found }
    }
}

impl<D: Document> Work<D> {
    /// Whether a handoff to another thread would cost more than the work.
    pub(super) fn is_small(&self) -> bool {
        match self {
            Self::Update(update) => update.is_small(),
            Self::Read(read) => read.is_small(),
            Self::History(page) => page.is_small(),
            Self::Version(version) => version.is_small(),
            Self::Trim(..) | Self::Rebuild(_) | Self::Scrub(..) | Self::Drop(..) => false,
        }
    }
}
