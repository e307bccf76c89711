//! Builds content from a log that is read in pages, with memory for the document and not for the log.
//!
//! Between pages, the content drops every version on which no later change builds. The graph of the changes does not
//! show all that they need: a retried request, for example, is compared with its first attempt. A page then fails, and
//! the reader starts again with that version among its [`PinnedVersions`].

use std::collections::BTreeSet;

use bytes::Bytes;

use super::decode::content_at;
use super::outline::Outline;
use super::records::StoredChange;
use crate::documents::{Document, DocumentId, Log, NotApplied, Page};
use crate::identity::ChangeHash;
use crate::knob;

const PAGE_BYTES: usize = 1 << 20;
/// A [`PagedContent`] drops its encoded changes once they fill this many pages.
const HELD_PAGES_MAX: usize = 4;

/// Content that takes the changes of a log in pages, and does not keep them.
#[derive(Debug)]
pub(crate) struct PagedContent<D> {
    document: D,
    /// The log index after the last page.
    end: u32,
    pinned: PinnedVersions,
}

/// The versions that earlier attempts to apply a log have lacked. The next attempt keeps them throughout.
#[derive(Clone, Debug, Default)]
pub(crate) struct PinnedVersions(BTreeSet<ChangeHash>);

/// The size of one load of a log that is read in pages.
pub(crate) fn page_bytes() -> usize {
    knob!("outline_page_bytes", PAGE_BYTES)
}

impl<D: Document> PagedContent<D> {
    /// Continues `document` with pages up to the log index `end`.
    pub(crate) const fn new(document: D, end: u32, pinned: PinnedVersions) -> Self {
        Self { document, end, pinned }
    }

    /// Begins at the base snapshot.
    pub(crate) fn from_base(id: &DocumentId, outline: &Outline, pinned: PinnedVersions) -> Option<Self> {
        Some(Self::new(content_at(id, outline.base_snapshot()).ok()?, outline.end(), pinned))
    }

    /// Begins at a [checkpoint](Self::checkpoint). Returns `None` if that lacks a pinned version.
    pub(crate) fn from_checkpoint(
        id: &DocumentId,
        outline: &Outline,
        checkpoint: &Bytes,
        pinned: PinnedVersions,
    ) -> Option<Self> {
        let base = outline.base_snapshot().map(|base| (&base.cut, &base.kept));
        let document = D::resume_checkpoint(id, base, checkpoint, pinned.versions())?;
        Some(Self::new(document, outline.end(), pinned))
    }

    /// Applies the selected changes of the next page. Those must include their ancestors.
    pub(crate) fn apply(
        self,
        log: &Log,
        page: &[StoredChange],
        is_selected: impl Fn(u32) -> bool,
    ) -> Result<Self, NotApplied> {
        let Some(end) = page.last().map(|change| change.order + 1) else { return Ok(self) };
        let applied = page.iter().filter(|change| log.quarantined(change.order as usize).is_none());
        let selected = applied.filter(|change| is_selected(change.order));
        let changes: Vec<Bytes> = selected.map(|change| change.chunk.clone()).collect();

        let awaited = &self.pinned.awaited_before(log, end as usize);
        let is_last = end == self.end;
        let mut document = self.document.apply_page(Page { changes: &changes, awaited, is_last })?;
        if !is_last && document.is_checkpoint_due(HELD_PAGES_MAX * page_bytes()) {
            document.checkpoint(awaited)?;
        }
        Ok(Self { document, ..self })
    }

    /// Encodes the content after the last page, if the document type can.
    pub(crate) fn checkpoint(&mut self, log: &Log) -> Result<Option<Bytes>, NotApplied> {
        self.document.checkpoint(&self.pinned.awaited_before(log, self.end as usize))
    }

    pub(crate) fn into_document(self) -> D {
        self.document
    }
}

impl PinnedVersions {
    /// Pins what a failed attempt has lacked. Returns false if another attempt would fail alike.
    ///
    /// A log has finitely many versions, so a loop that ends on false always ends.
    pub(crate) fn prepare_retry(&mut self, why: &NotApplied) -> bool {
        let NotApplied::Pruned(lacking) = why else { return false };
        let has_new_version = !lacking.is_subset(&self.0);
        self.0.extend(lacking);
        has_new_version
    }

    /// These versions and the `others`.
    pub(crate) fn with(&self, others: &BTreeSet<ChangeHash>) -> Self {
        Self(&self.0 | others)
    }

    pub(crate) const fn versions(&self) -> &BTreeSet<ChangeHash> {
        &self.0
    }

    /// The versions that content must keep once it has applied the changes before the log index `end`.
    pub(crate) fn awaited_before(&self, log: &Log, end: usize) -> BTreeSet<ChangeHash> {
        &log.awaited_before(end) | &self.0
    }
}
