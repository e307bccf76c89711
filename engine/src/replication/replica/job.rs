//! CPU-heavy work of all parts, in one type that a driver may run on another thread.

use bytes::Bytes;

use super::arrivals::Arrivals;
use crate::api::{HistoryEntry, ReadError, VersionView};
use crate::documents::{Document, Edit, Plan};
use crate::replication::open::update::{ContentUpdate, DecodeLog, DecodedLog, Updated};
use crate::replication::readers::history::HistoryListing;
use crate::replication::readers::version::VersionRead;
use crate::replication::recovery::kept::{KeptProgress, KeptReader};
use crate::replication::recovery::rebuild::{NotRebuilt, OldPage, Rebuild, RebuildStep};
use crate::replication::recovery::scrub::Reading;
use crate::replication::retention::trim::Trimmer;
use crate::replication::store::records::DocKey;

/// A pure computation. The engine continues while it awaits the [`Verdict`].
#[derive(Debug)]
pub struct Job<D>(pub(super) Subject<Work<D>>);

/// What a job is about. `T` is the work on a document, or its result.
#[derive(Debug)]
pub(super) enum Subject<T> {
    Document(DocKey, T),
    /// A peer's changes, whose creations the job checks.
    Arrivals(Box<Arrivals>),
}

/// The kinds of job on a document.
#[derive(Debug)]
pub(super) enum Work<D> {
    /// Brings a document's content up to its log.
    Update(Box<ContentUpdate<D>>),
    /// Decodes loaded rows into a log.
    DecodeLog(DecodeLog),
    /// Lists changes.
    History(Box<HistoryListing>),
    /// Builds an earlier value.
    Version(Box<VersionRead>),
    /// Processes one page of rows for the trim of this number.
    Trim(u64, Box<Trimmer<D>>, Vec<(Bytes, Bytes)>),
    /// Processes one page for the log that replaces a document's rows.
    Rebuild(Box<Rebuild<D>>, OldPage),
    /// Reads rows of the old log of the pending entry with this number.
    ReadKept(u64, Box<KeptReader>, Vec<(Bytes, Bytes)>),
    /// Compares what a read has returned with these stored rows.
    Scrub(Box<Reading>, Vec<(Bytes, Bytes)>),
    /// Frees a large request, which takes as long as comparing it with the document.
    Drop(Edit, Box<Plan>),
}

/// The result of a [`Job`].
#[derive(Debug)]
pub struct Verdict<D>(pub(super) Subject<JobOutput<D>>);

/// The result of each kind of [`Work`].
#[derive(Debug)]
pub(super) enum JobOutput<D> {
    Updated(Updated<D>),
    Decoded(DecodedLog),
    History(Box<HistoryListing>, Option<Result<Vec<HistoryEntry>, ReadError>>),
    Version(Box<VersionRead>, Option<Result<VersionView, ReadError>>),
    Trimmed(u64, Option<Box<Trimmer<D>>>),
    Rebuilt(Box<Rebuild<D>>, Result<RebuildStep, NotRebuilt>),
    KeptRead(u64, KeptProgress),
    Scrubbed { differs: bool },
    Dropped,
}

impl<D: Document> Job<D> {
    /// Takes microseconds to milliseconds. Never panics, even on hostile changes.
    #[must_use]
    #[inline(never)]
    pub fn run(self) -> Verdict<D> {
        Verdict(match self.0 {
            Subject::Document(key, work) => Subject::Document(key, work.run()),
            Subject::Arrivals(mut arrivals) => {
                arrivals.check();
                Subject::Arrivals(arrivals)
            }
        })
    }
}

impl<D: Document> Work<D> {
    pub(super) fn run(self) -> JobOutput<D> {
        match self {
            Self::Update(update) => JobOutput::Updated(update.run()),
            Self::DecodeLog(decode) => JobOutput::Decoded(decode.run::<D>()),
            Self::History(mut listing) => {
                let answer = listing.run::<D>();
                JobOutput::History(listing, answer)
            }
            Self::Version(mut version) => {
                let answer = version.run::<D>();
                JobOutput::Version(version, answer)
            }
            Self::Trim(number, trimmer, rows) => JobOutput::Trimmed(number, trimmer.read(&rows)),
            Self::Scrub(reading, rows) => JobOutput::Scrubbed { differs: reading.differs_from::<D>(&rows) },
            Self::Drop(edit, plan) => {
                drop((edit, plan));
                JobOutput::Dropped
            }
            Self::ReadKept(number, reader, rows) => JobOutput::KeptRead(number, reader.run::<D>(rows)),
            Self::Rebuild(mut rebuild, page) => {
                let step = rebuild.run(&page);
                JobOutput::Rebuilt(rebuild, step)
            }
        }
    }

    /// Whether a handoff to another thread would cost more than the work.
    pub(super) fn is_small(&self) -> bool {
        match self {
            Self::Update(update) => update.is_small(),
            Self::DecodeLog(decode) => decode.is_small(),
            Self::History(listing) => listing.is_small(),
            Self::Version(version) => version.is_small(),
            Self::Trim(..) | Self::Rebuild(..) | Self::ReadKept(..) | Self::Scrub(..) | Self::Drop(..) => false,
        }
    }
}
