//! The computations that build a document in memory. They are pure, so a driver may run them on another thread.

use std::panic::{AssertUnwindSafe, catch_unwind};

use bytes::Bytes;

use super::prepare::{Preparation, Prepared};
use crate::api::LoadId;
use crate::documents::{Cut, Document, DocumentId, Quarantine, Trial};
use crate::faults::Faults;
use crate::identity::ChangeHash;
use crate::replication::store::records::{Image, Snapshot};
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
    pub(super) image: Lookup,
    pub(super) chunks: Chunks,
    /// The log length covered, including quarantined changes.
    pub(super) log_len: usize,
    /// Where to compact afterwards.
    pub(super) cut: Option<Cut>,
    pub(super) preparation: Option<Box<Preparation>>,
    pub(super) faults: Faults,
}

#[derive(Debug)]
pub(super) enum Start<D> {
    Content(D),
    Snapshot(Snapshot),
    /// The beginning of the log: its base, or the genesis.
    Log(Option<Snapshot>),
}

/// What a load knows about the document's image.
#[derive(Debug, Default)]
pub(super) enum Lookup {
    /// If the flat form declines a change, the load fails with [`NotBuilt::NeedsImage`] and starts again.
    #[default]
    Skipped,
    /// There is no image, or it would be of no use.
    Absent,
    Found(Image),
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
    pub(super) outcome: Result<Trial<D>, NotBuilt>,
    pub(super) refused: Vec<(Bytes, ChangeHash, Quarantine)>,
    pub(super) snapshot: Option<Snapshot>,
    pub(super) image: Option<Image>,
    /// Whether compaction was attempted.
    pub(super) compacts: bool,
    pub(super) prepared: Option<Box<Prepared>>,
}

/// Why an [`Update`] has no content.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum NotBuilt {
    NeedsImage,
    NeedsWholeLog,
    /// Built from the whole log, so a retry cannot help.
    Unreadable,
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

impl Lookup {
    /// Empty unless it was found.
    fn image(&self) -> Image {
        if let Self::Found(image) = self { image.clone() } else { Image::default() }
    }
}

impl<D> Start<D> {
    /// For a load: the snapshot or base that it begins at, if any.
    fn of_load(&self) -> Option<Option<&Snapshot>> {
        match self {
            Self::Content(_) => None,
            Self::Snapshot(snapshot) => Some(Some(snapshot)),
            Self::Log(base) => Some(base.as_ref()),
        }
    }
}

impl<D: Document> Update<D> {
    pub(crate) fn run(self) -> Updated<D> {
        let flat = self.load_flat();
        let Self { number, genesis, start, chunks, log_len, cut, preparation, faults, .. } = self;
        let is_load = start.of_load().is_some();
        let failure = if matches!(start, Start::Log(_)) { NotBuilt::Unreadable } else { NotBuilt::NeedsWholeLog };
        let work = || match start {
            Start::Content(document) => chunks.apply_to(document),
            Start::Snapshot(snapshot) => chunks.apply_to(content_at(&genesis, Some(&snapshot))?),
            Start::Log(base) => chunks.build(&genesis, base.as_ref()),
        };
        let mut outcome =
            flat.unwrap_or_else(|| catch_unwind(AssertUnwindSafe(work)).ok().and_then(Result::ok).ok_or(failure));
        let refused =
            outcome.as_ref().map_or_else(|_| Vec::new(), |trial| chunks_of::<D>(&chunks.candidates, &trial.refused));
        let cut = cut.filter(|_| refused.is_empty());
        let compacts = cut.is_some();
        let (mut snapshot, mut image, mut prepared) = (None, None, None);
        if let (Ok(Trial { document, .. }), []) = (&mut outcome, &refused[..]) {
            snapshot = cut.and_then(|cut| Some(Snapshot { kept: document.compact(&cut)?, cut }));
            // A document that stays in memory needs no image after each merge.
            if is_load || snapshot.is_some() {
                image = catch_unwind(AssertUnwindSafe(|| Image::of(document, faults))).ok().flatten();
            }
            prepared = preparation.and_then(|preparation| preparation.run(document)).map(Box::new);
        }
        Updated { number, log_len, outcome, refused, snapshot, image, compacts, prepared }
    }

    /// Loads a small document in the flat form, which is quick even with unverified changes.
    pub(crate) fn run_if_flat(&self) -> Option<Updated<D>> {
        let stored = self.start.of_load()?.map_or(0, |snapshot| snapshot.kept.len());
        let bytes = stored + self.image.image().0.len() + self.chunks.bytes();
        let outcome = (bytes <= INLINE_BYTES_MAX).then(|| self.load_flat())??;
        let (refused, snapshot, image, compacts, prepared) = Default::default();
        Some(Updated {
            number: self.number,
            log_len: self.log_len,
            outcome,
            refused,
            snapshot,
            image,
            compacts,
            prepared,
        })
    }

    /// `None` leaves the work to a full state.
    fn load_flat(&self) -> Option<Result<Trial<D>, NotBuilt>> {
        match (self.chunks.load_flat(&self.genesis, self.start.of_load()?, &self.image.image()), &self.image) {
            (Some(trial), _) => Some(Ok(trial)),
            (None, Lookup::Skipped) => Some(Err(NotBuilt::NeedsImage)),
            (None, Lookup::Absent | Lookup::Found(_)) => None,
        }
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
