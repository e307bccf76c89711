//! The computations that build a document in memory. They are pure, so a driver may run them on another thread.

use std::panic::{AssertUnwindSafe, catch_unwind};

use bytes::Bytes;

use super::prepare::{Preparation, Prepared};
use crate::api::LoadId;
use crate::documents::{Cut, Document, DocumentId, Quarantine, Trial};
use crate::faults::Faults;
use crate::identity::ChangeHash;
use crate::replication::store::records::Snapshot;
use crate::replication::store::stored::{Chunks, Stored, content_at};

/// Smaller jobs run inline, since a handoff would cost more.
pub(crate) const INLINE_BYTES_MAX: usize = 32 << 10;
/// The inline limit for reading headers only.
const READ_BYTES_MAX: usize = 256 << 10;

/// Applies trusted changes, then verifies candidates.
#[derive(Debug)]
pub(crate) struct Update<D> {
    /// As in the document's state.
    pub(super) number: u64,
    pub(super) genesis: DocumentId,
    pub(super) start: Start<D>,
    pub(super) chunks: Chunks,
    /// The log length covered, including quarantined changes.
    pub(super) log_len: usize,
    /// Where to compact afterwards.
    pub(super) cut: Option<Cut>,
    pub(super) preparation: Option<Box<Preparation>>,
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
pub(crate) struct Read {
    pub(super) load: LoadId,
    pub(super) entries: Vec<(Bytes, Bytes)>,
    pub(super) snapshot: Option<Box<Snapshot>>,
    pub(super) genesis: ChangeHash,
    pub(super) faults: Faults,
}

#[derive(Debug)]
pub(crate) struct Updated<D> {
    pub(super) number: u64,
    pub(super) log_len: usize,
    /// Built from the full log, so a retry cannot help.
    pub(super) from_log: bool,
    pub(super) outcome: Result<Trial<D>, Quarantine>,
    pub(super) refused: Vec<(Bytes, ChangeHash, Quarantine)>,
    pub(super) snapshot: Option<Snapshot>,
    /// Whether compaction was attempted.
    pub(super) compacts: bool,
    pub(super) prepared: Option<Box<Prepared>>,
}

/// The result of a [`Read`].
#[derive(Debug)]
pub(crate) struct LogRead {
    pub(super) load: LoadId,
    pub(super) snapshot: Option<Box<Snapshot>>,
    /// `None` if a row is corrupt or missing.
    pub(super) stored: Option<Box<Stored>>,
}

impl Read {
    pub(crate) fn run<D: Document>(self) -> LogRead {
        let Self { load, entries, snapshot, genesis, faults } = self;
        let stored = Stored::read::<D>(&entries, snapshot.as_deref(), &genesis, faults).map(Box::new);
        LogRead { load, snapshot, stored }
    }

    pub(crate) fn is_small(&self) -> bool {
        self.entries.iter().map(|(_, value)| value.len()).sum::<usize>() <= READ_BYTES_MAX
    }
}

impl<D: Document> Update<D> {
    pub(crate) fn run(self) -> Updated<D> {
        let Self { number, genesis, start, chunks, log_len, cut, preparation } = self;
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
            (Ok(trial), Some(cut)) => {
                trial.document.compact_with_image(&cut).map(|(kept, image)| Snapshot { cut, kept, image })
            }
            (_, _) => None,
        };
        let due = preparation.filter(|_| refused.is_empty()).zip(outcome.as_mut().ok());
        let prepared = due.and_then(|(preparation, trial)| preparation.run(&mut trial.document)).map(Box::new);
        Updated { number, log_len, from_log, outcome, refused, snapshot, compacts, prepared }
    }

    /// Loads a small document in the flat form, which is quick even with unverified changes.
    pub(crate) fn run_if_flat(&self) -> Option<Updated<D>> {
        let Self { number, log_len, chunks, .. } = self;
        let all = || chunks.trusted.iter().chain(&chunks.candidates);
        let is_small =
            matches!(self.start, Start::Log(None)) && all().map(Bytes::len).sum::<usize>() <= INLINE_BYTES_MAX;
        let load = AssertUnwindSafe(|| D::load_flat(&self.genesis, &mut all()));
        let document = (is_small && !chunks.forbids_flat).then(|| catch_unwind(load))?.ok()??;
        let (outcome, refused) = (Ok(Trial { document, refused: Vec::new() }), Vec::new());
        let (number, log_len) = (*number, *log_len);
        Some(Updated {
            number,
            log_len,
            from_log: true,
            outcome,
            refused,
            snapshot: None,
            compacts: false,
            prepared: None,
        })
    }

    pub(crate) fn is_small(&self) -> bool {
        let held = match &self.start {
            Start::Content(document) => self.cut.as_ref().map_or(0, |_| document.weight()),
            Start::Snapshot(snapshot) | Start::Log(Some(snapshot)) => snapshot.kept.len(),
            Start::Log(None) => 0,
        };
        let bytes = self.chunks.trusted.iter().map(Bytes::len).sum::<usize>() + held;
        self.chunks.candidates.is_empty() && bytes <= D::QUICK_BYTES_MAX
    }
}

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
