//! The computations that build a document in memory. They are pure, so a driver may run them on another thread.
//!
//! [`DecodeLog`] turns stored rows into a log. [`ContentUpdate`] applies the changes, which gives the content. It
//! trusts the changes that have passed their trial, and the others are the candidates for one.
//!
//! Without content in memory, an update tries the cheapest way first:
//!
//! 1. Begin at the state image, and assume that all changes are valid.
//! 2. Decode the snapshot itself, and judge each change.
//! 3. After [`NotBuilt::NeedsWholeLog`], the caller retries without the snapshot.
//!
//! A long log takes several updates, each with one of its [pages](super::pages).
//!
//! While it has the content, the job may also compact it into a new snapshot, take a new state image, and prepare the
//! first waiting request.

use std::collections::BTreeSet;
use std::panic::{AssertUnwindSafe, catch_unwind};

use bytes::Bytes;

use super::pages::checkpoint_bytes_min;
use super::prepare::{Preparation, Prepared};
use crate::api::LoadId;
use crate::documents::{Cut, Document, DocumentId, NotApplied, Page, Quarantine, Trial};
use crate::faults::Faults;
use crate::identity::ChangeHash;
use crate::knob;
use crate::marks::upkeep;
use crate::replication::store::Store;
use crate::replication::store::decode::{Chunks, StoredLog, content_at};
use crate::replication::store::paged::PinnedVersions;
use crate::replication::store::records::{Checkpoint, Image, Snapshot};

/// Smaller jobs run inline, since a handoff would cost more.
pub(crate) const INLINE_BYTES_MAX: usize = 32 << 10;
const INLINE_OPS_MAX: u64 = 8_000;
/// The same limit for a [`DecodeLog`], which reads only the headers of changes.
const DECODE_INLINE_BYTES_MAX: usize = 256 << 10;

/// The job that brings content up to its log. It applies the trusted changes, and then verifies the candidates.
#[derive(Debug)]
pub(crate) struct ContentUpdate<D> {
    /// Identifies the job. Its result counts only while the document waits for this number.
    pub(super) number: u64,
    /// The name from which the document's empty first change derives.
    pub(super) genesis: DocumentId,
    pub(super) start: Start<D>,
    pub(super) image: Image,
    /// The encoded changes to apply.
    pub(super) chunks: Chunks,
    pub(super) method: Method,
    /// How many changes of the log the content reflects afterwards, counting the quarantined ones that it skips.
    pub(super) log_len: usize,
    /// The operations in the rows of a load. A few bytes can hold many.
    pub(super) loaded_ops: u64,
    /// Where to compact afterwards.
    pub(super) cut: Option<Cut>,
    /// The document is loaded for each renewal, so even a small state image is worth its row.
    pub(super) is_renewed: bool,
    pub(super) preparation: Option<Box<Preparation>>,
    pub(super) faults: Faults,
}

/// What a [`ContentUpdate`] applies its changes to.
#[derive(Debug)]
pub(super) enum Start<D> {
    /// The content that was in memory. With any other start, the update is a load.
    Content(D),
    Snapshot(Snapshot),
    /// The beginning of the log: its base snapshot, or the genesis.
    Log(Option<Snapshot>),
}

/// How a [`ContentUpdate`] applies its changes.
#[derive(Debug)]
pub(super) enum Method {
    /// It has all changes since the snapshot, and judges each candidate.
    Trial,
    /// It has no changes. It begins at the checkpoint instead of its start, if that has the `pinned` versions.
    Resume { checkpoint: Option<Checkpoint>, pinned: PinnedVersions },
    /// Its candidates are a [`Page`]. Afterwards it may make a checkpoint, if that replaces enough bytes.
    Page { awaited: BTreeSet<ChangeHash>, is_last: bool, may_checkpoint: bool },
}

/// The job that decodes loaded rows into a log.
#[derive(Debug)]
pub(crate) struct DecodeLog {
    pub(super) load: LoadId,
    pub(super) rows: LoadedPage,
    pub(super) genesis: ChangeHash,
    pub(super) faults: Faults,
}

/// What storage has returned for the load of a document.
#[derive(Debug)]
pub(crate) struct LoadedPage {
    pub(crate) snapshot: Option<Box<Snapshot>>,
    /// The log of the earlier pages.
    pub(crate) earlier: Option<Box<StoredLog>>,
    pub(crate) entries: Vec<(Bytes, Bytes)>,
    /// Whether the entries reach the end of the log.
    pub(crate) is_last: bool,
}

/// The result of a [`ContentUpdate`].
#[derive(Debug)]
pub(crate) struct Updated<D> {
    pub(super) number: u64,
    pub(super) log_len: usize,
    pub(super) outcome: Result<Trial<D>, NotBuilt>,
    pub(super) refused: Vec<RefusedChange>,
    pub(super) snapshot: Option<Snapshot>,
    pub(super) image: Option<Image>,
    /// Whether the content begins at a checkpoint after its last change, and that checkpoint if it is new.
    pub(super) is_at_checkpoint: bool,
    pub(super) checkpoint: Option<Bytes>,
    /// Whether compaction was attempted.
    pub(super) compacts: bool,
    pub(super) prepared: Option<Box<Prepared>>,
}

/// A change that has failed its trial.
#[derive(Debug)]
pub(super) struct RefusedChange {
    pub(super) chunk: Bytes,
    pub(super) hash: ChangeHash,
    pub(super) why: Quarantine,
}

/// Why a [`ContentUpdate`] has no content.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum NotBuilt {
    /// The content has not taken a page.
    Page(NotApplied),
    /// The changes do not apply to the snapshot, or to the content in memory.
    NeedsWholeLog,
    /// Even the whole log does not apply, so a retry cannot help.
    Unreadable,
}

/// The result of a [`DecodeLog`].
#[derive(Debug)]
pub(crate) struct DecodedLog {
    pub(super) load: LoadId,
    pub(super) snapshot: Option<Box<Snapshot>>,
    /// `None` if a row is corrupt or missing.
    pub(super) stored: Option<Box<StoredLog>>,
    pub(super) extent: Extent,
}

/// How much of a document's rows a [`DecodedLog`] stands for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Extent {
    /// All, and it has their changes.
    Changes,
    /// All, but they took several pages, so it has only their log.
    Log,
    /// The first pages.
    Beginning,
}

impl DecodeLog {
    pub(crate) fn run<D: Document>(self) -> DecodedLog {
        let Self { load, rows: LoadedPage { snapshot, earlier, entries, is_last }, genesis, faults } = self;
        let extent = match (is_last, &earlier) {
            (true, None) => Extent::Changes,
            (true, Some(_)) => Extent::Log,
            (false, _) => Extent::Beginning,
        };
        let stored = match earlier {
            Some(earlier) => earlier.with_page::<D>(&entries, faults),
            None => StoredLog::read::<D>(&entries, snapshot.as_deref(), &genesis, faults),
        };
        DecodedLog { load, snapshot, stored: stored.map(Box::new), extent }
    }

    pub(crate) fn is_small(&self) -> bool {
        self.rows.entries.iter().map(|(_, value)| value.len()).sum::<usize>() <= DECODE_INLINE_BYTES_MAX
    }
}

impl<D: Document> Start<D> {
    /// The snapshot or base snapshot at which a load begins.
    pub(super) fn snapshot(&self) -> Option<&Snapshot> {
        match self {
            Self::Content(_) => None,
            Self::Snapshot(snapshot) => Some(snapshot),
            Self::Log(base) => base.as_ref(),
        }
    }

    const fn is_load(&self) -> bool {
        !matches!(self, Self::Content(_))
    }

    /// Applies the changes. A panic counts as a failure.
    fn apply(self, genesis: &DocumentId, chunks: &Chunks, method: &Method) -> Result<Trial<D>, NotBuilt> {
        if let Method::Page { awaited, is_last, .. } = method
            && let Self::Content(document) = self
        {
            let page = Page { changes: &chunks.candidates, awaited, is_last: *is_last };
            let applied = catch_unwind(AssertUnwindSafe(|| document.apply_page(page)));
            let document = applied.unwrap_or(Err(NotApplied::Invalid)).map_err(NotBuilt::Page)?;
            return Ok(Trial { document, refused: Vec::new() });
        }

        let failure = if matches!(self, Self::Log(_)) { NotBuilt::Unreadable } else { NotBuilt::NeedsWholeLog };
        let work = || match self {
            Self::Content(document) => chunks.apply_to(document),
            Self::Snapshot(snapshot) => chunks.apply_to(content_at(genesis, Some(&snapshot))?),
            Self::Log(base) => chunks.build(genesis, base.as_ref()),
        };
        catch_unwind(AssertUnwindSafe(work)).ok().and_then(Result::ok).ok_or(failure)
    }
}

impl<D> Updated<D> {
    fn new(number: u64, log_len: usize, outcome: Result<Trial<D>, NotBuilt>) -> Self {
        Self {
            number,
            log_len,
            outcome,
            refused: Vec::new(),
            snapshot: None,
            image: None,
            is_at_checkpoint: false,
            checkpoint: None,
            compacts: false,
            prepared: None,
        }
    }
}

impl<D: Document> ContentUpdate<D> {
    /// An update without changes, which leaves the content at the log index `log_len`.
    pub(super) fn new(store: &Store, id: &DocumentId, number: u64, start: Start<D>, log_len: usize) -> Self {
        Self {
            number,
            genesis: store.genesis(id),
            start,
            image: Image::default(),
            chunks: Chunks { avoids_shortcuts: store.avoids_shortcuts(), ..Chunks::default() },
            method: Method::Trial,
            log_len,
            loaded_ops: 0,
            cut: None,
            is_renewed: false,
            preparation: None,
            faults: store.faults(),
        }
    }

    pub(crate) fn run(self) -> Updated<D> {
        if let Some(resumed) = self.resume_checkpoint() {
            return resumed;
        }

        let loaded = self.load_quickly();
        let Self { number, genesis, start, chunks, method, log_len, cut, is_renewed, preparation, faults, .. } = self;
        let outcome = loaded.map_or_else(|| start.apply(&genesis, &chunks, &method), Ok);

        // The remaining steps are only for content that has accepted every change.
        let mut updated = Updated::new(number, log_len, outcome);
        let Ok(Trial { document, refused }) = &mut updated.outcome else { return updated };
        updated.refused = refused_changes::<D>(&chunks.candidates, refused);
        if !updated.refused.is_empty() {
            return updated;
        }

        #[cfg(feature = "planted")]
        if faults.prepares_all() {
            document.prune_eagerly();
        }
        if let Some(cut) = cut {
            updated.compacts = true;
            updated.snapshot = document.compact(&cut).map(|kept| Snapshot { cut, kept });
        }
        if let Method::Page { awaited, may_checkpoint: true, .. } = &method
            && document.is_checkpoint_due(checkpoint_bytes_min())
        {
            match document.checkpoint(awaited) {
                Ok(checkpoint) => updated.checkpoint = checkpoint,
                Err(why) => return Updated::new(number, log_len, Err(NotBuilt::Page(why))),
            }
            updated.is_at_checkpoint = updated.checkpoint.is_some();
        }
        updated.image =
            if is_renewed { document.take_image(0).map(Image) } else { Image::from_document(document, faults) };

        if let Method::Trial | Method::Page { is_last: true, .. } = method {
            document.prepare_corrections();
            updated.prepared = preparation.and_then(|preparation| preparation.run(document)).map(Box::new);
        }
        updated
    }

    fn resume_checkpoint(&self) -> Option<Updated<D>> {
        let Method::Resume { checkpoint: Some(checkpoint), pinned } = &self.method else { return None };
        let snapshot = self.start.snapshot().map(|snapshot| (&snapshot.cut, &snapshot.kept));
        let document = D::resume_checkpoint(&self.genesis, snapshot, &checkpoint.state, pinned.versions())?;

        upkeep!("checkpoint resumed");
        let resumed = Updated::new(self.number, checkpoint.changes, Ok(Trial { document, refused: Vec::new() }));
        Some(Updated { is_at_checkpoint: true, ..resumed })
    }

    /// Applies the changes if that is quick enough for the engine's task, even with candidates. It neither compacts nor
    /// prepares. `None` leaves the work to [`Self::run`].
    pub(crate) fn run_if_quick(&mut self) -> Option<Updated<D>> {
        if !matches!(self.method, Method::Trial) {
            return None;
        }
        if !self.start.is_load() {
            return Some(Updated::new(self.number, self.log_len, self.trial_quickly()?));
        }
        let snapshot_bytes = self.start.snapshot().map_or(0, |snapshot| snapshot.kept.len());
        let bytes = snapshot_bytes + self.image.0.len() + self.chunks.bytes();
        if bytes > knob!("inline_bytes", INLINE_BYTES_MAX) || self.loaded_ops > INLINE_OPS_MAX {
            return None;
        }

        Some(Updated::new(self.number, self.log_len, Ok(self.load_quickly()?)))
    }

    /// Applies a few small candidates to the content in memory, and takes that out of the job.
    fn trial_quickly(&mut self) -> Option<Result<Trial<D>, NotBuilt>> {
        let Start::Content(document) = &mut self.start else { return None };
        if self.cut.is_some() || self.chunks.candidates.is_empty() || self.chunks.avoids_shortcuts {
            return None;
        }

        match catch_unwind(AssertUnwindSafe(|| document.trial_quickly(&self.chunks.candidates))) {
            Ok(Ok(false)) => None,
            Ok(Ok(true)) => {
                let Start::Content(document) = std::mem::replace(&mut self.start, Start::Log(None)) else {
                    return None;
                };
                Some(Ok(Trial { document, refused: Vec::new() }))
            }
            Ok(Err(_)) | Err(_) => Some(Err(NotBuilt::NeedsWholeLog)),
        }
    }

    fn load_quickly(&self) -> Option<Trial<D>> {
        if !self.start.is_load() {
            return None;
        }
        self.chunks.load_quickly(&self.genesis, self.start.snapshot(), &self.image)
    }

    /// Whether [`Self::run`] is quick enough for the engine's task.
    pub(crate) fn is_small(&self) -> bool {
        if !self.chunks.candidates.is_empty() || self.preparation.is_some() || !matches!(self.method, Method::Trial) {
            return false;
        }

        // The start costs time only if it must be compacted or decoded.
        let start_bytes = match &self.start {
            Start::Content(document) if self.cut.is_some() => document.weight(),
            Start::Snapshot(snapshot) | Start::Log(Some(snapshot)) => snapshot.kept.len(),
            Start::Content(_) | Start::Log(None) => 0,
        };
        let bytes = self.chunks.trusted.iter().map(Bytes::len).sum::<usize>() + start_bytes;
        bytes <= D::QUICK_BYTES_MAX && self.loaded_ops <= INLINE_OPS_MAX
    }
}

/// Finds the chunks of the candidates that a trial has refused.
fn refused_changes<D: Document>(candidates: &[Bytes], refused: &[(ChangeHash, Quarantine)]) -> Vec<RefusedChange> {
    if refused.is_empty() {
        return Vec::new();
    }

    let mut changes = Vec::new();
    for chunk in candidates {
        if let Ok(header) = D::header(chunk)
            && let Some(&(hash, why)) = refused.iter().find(|(hash, _)| *hash == header.hash)
        {
            changes.push(RefusedChange { chunk: chunk.clone(), hash, why });
        }
    }
    changes
}
