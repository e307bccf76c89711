//! Brings content up to a long log, one page of changes at a time.
//!
//! After a long partition, a log has branches that no snapshot can replace. Such a log need not fit into memory:
//!
//! ```text
//!   snapshot        checkpoint        applied            on disk only           unapplied
//!      |----------------|----------------|------------------------------------|-----------|
//!                        `- in the content, which also holds these changes' bytes
//! ```
//!
//! A load that exceeds a page leaves its changes on disk, and so does content that falls more than a page behind its
//! log. The next request or compaction then takes these steps until the content is current:
//!
//! 1. [`Documents::load_page`] asks storage for the next changes. Peers' changes are admitted meanwhile.
//! 2. [`Documents::on_page_loaded`] returns the job that applies them. The log tells it which versions the later changes
//!    build on, and the content drops all other overwritten values.
//! 3. Now and then the job replaces the applied changes with a [`Checkpoint`]. That is stored, so a later load repeats
//!    only the pages after it.
//!
//! A change that arrives later may build on a version that is dropped. The load then starts again, and keeps that
//! version too. If a change may be invalid, the next load reads all rows at once, as a trial needs them.

use std::ops::Range;

use bytes::Bytes;

use super::Documents;
use super::document::{ContentState, OpenDocument};
use super::update::{ContentUpdate, Method, NotBuilt, Start};
use crate::api::LoadId;
use crate::documents::{Document, Log, NotApplied};
use crate::knob;
use crate::marks::upkeep;
use crate::replication::store::Store;
use crate::replication::store::decode::Chunks;
use crate::replication::store::outbox::LoadPurpose;
use crate::replication::store::paged::PinnedVersions;
use crate::replication::store::records::{Checkpoint, DocKey, Image, StoredChange, changes_between};

const PAGE_BYTES: usize = 4 << 20;

/// How much of a log is loaded at a time, and how much may wait in memory for the content.
pub(super) fn page_bytes() -> usize {
    knob!("log_page_bytes", PAGE_BYTES)
}

/// A checkpoint replaces no fewer bytes of changes. A full page has more, although its rows have keys too.
pub(crate) fn checkpoint_bytes_min() -> usize {
    page_bytes() / 2
}

/// Where the content of a document stands in a long log. For a short log, all fields are empty.
#[derive(Debug, Default)]
pub(super) struct Paging {
    /// The log indexes of the changes that the content lacks, and that are only on disk. The unapplied ones follow.
    on_disk: Range<usize>,
    /// The end of `on_disk` when the content began to catch up with it.
    round_end: usize,
    /// The log index of the content's checkpoint, if it has one.
    checkpoint_at: Option<usize>,
    pinned: PinnedVersions,
    /// Whether the next load must read all its rows at once.
    needs_all_rows: bool,
}

impl Paging {
    pub(super) fn is_behind(&self) -> bool {
        !self.on_disk.is_empty()
    }

    pub(super) const fn checkpoint_at(&self) -> Option<usize> {
        self.checkpoint_at
    }

    pub(super) const fn needs_all_rows(&self) -> bool {
        self.needs_all_rows
    }

    /// Returns true unless the next page was on disk already when this last returned true.
    pub(super) const fn begin_round(&mut self) -> bool {
        let is_new = self.on_disk.start >= self.round_end;
        if is_new {
            self.round_end = self.on_disk.end;
        }
        is_new
    }

    /// How a job applies the changes before the log index `end` to the content in memory.
    pub(super) fn method(&self, log: &Log, end: usize, is_checkpoint_due: bool) -> Method {
        if !self.is_behind() && self.checkpoint_at.is_none() && !is_checkpoint_due {
            return Method::Trial;
        }

        let awaited = self.pinned.awaited_before(log, end);
        let is_last = end >= self.on_disk.end;
        Method::Page { awaited, is_last, may_checkpoint: is_checkpoint_due || !is_last }
    }

    /// Call when a job has applied the changes before the log index `end`.
    pub(super) fn on_applied(&mut self, end: usize, is_at_checkpoint: bool) {
        self.on_disk.start = self.on_disk.start.max(end);
        self.needs_all_rows = false;
        if is_at_checkpoint {
            self.checkpoint_at = Some(end);
        }
    }

    /// Notes what the next load must do differently.
    pub(super) fn on_not_built(&mut self, why: &NotBuilt) {
        if let NotBuilt::Page(why) = why
            && !self.pinned.prepare_retry(why)
        {
            self.needs_all_rows = true;
        }
    }

    pub(super) fn on_content_dropped(&mut self) {
        *self =
            Self { pinned: std::mem::take(&mut self.pinned), needs_all_rows: self.needs_all_rows, ..Self::default() };
    }

    /// Call when a snapshot has replaced the beginning of the log, and with it the checkpoint.
    pub(super) fn on_compacted(&mut self) {
        self.checkpoint_at = None;
        self.pinned = PinnedVersions::default();
    }
}

impl<D: Document> OpenDocument<D> {
    /// Frees the unapplied changes that are durable, if all of them exceed a page.
    pub(super) fn leave_backlog_on_disk(&mut self, store: &Store, key: &DocKey) {
        let Some(&(first, _)) = self.unapplied.first() else { return };
        let has_content = self.is_ready() || self.is_in_job();
        if !has_content || self.unapplied_bytes() <= page_bytes() {
            return;
        }
        let durable_changes = store.index().record(key).map_or(0, |record| record.changes as usize);
        if first >= durable_changes {
            return;
        }

        upkeep!("backlog left on disk");
        let start = if self.paging.is_behind() { self.paging.on_disk.start } else { first };
        self.leave_on_disk(start..durable_changes);
    }

    fn leave_on_disk(&mut self, indexes: Range<usize>) {
        self.unapplied.retain(|(index, _)| *index >= indexes.end);
        self.paging.on_disk = indexes;
    }
}

impl<D: Document> Documents<D> {
    /// Returns the job that builds the content at `start`, or at the stored checkpoint after it. Pages bring the rest.
    pub(super) fn begin_paged_build(
        &mut self,
        store: &mut Store,
        key: &DocKey,
        start: Start<D>,
        image: Image,
    ) -> Option<Box<ContentUpdate<D>>> {
        upkeep!("loaded in pages");
        let open = self.cache.get_mut(key)?;
        let log = open.log.as_ref()?;

        // A checkpoint cannot represent a later quarantine. Its heads tell whether it belongs to this log.
        let may_resume = open.record.as_ref().is_some_and(|record| record.quarantined == 0);
        let fits = |checkpoint: &Checkpoint| log.heads_before(checkpoint.changes).as_ref() == Some(&checkpoint.heads);
        let checkpoint = Checkpoint::from_image(&image).filter(|checkpoint| may_resume && fits(checkpoint));
        let method = Method::Resume { checkpoint, pinned: open.paging.pinned.clone() };

        let first = start.snapshot().map_or(0, |snapshot| snapshot.cut.changes() as usize);
        open.leave_on_disk(first..store.index().record(key)?.changes as usize);

        let number = store.outbox.next_number();
        open.begin_job(number);
        let update = ContentUpdate::new(store, &open.id, number, start, first);
        Some(Box::new(ContentUpdate { image, method, ..update }))
    }

    /// Asks for the next page. The content must be ready, and behind.
    pub(super) fn load_page(&mut self, store: &mut Store, key: DocKey) {
        let Some(open) = self.cache.get_mut(&key) else { return };
        let [from, to] = [open.paging.on_disk.start, open.paging.on_disk.end].map(|index| index.try_into().ok());
        let query = changes_between(&key, from.unwrap_or(u32::MAX), to.unwrap_or(u32::MAX), page_bytes());
        open.await_page(store.outbox.load(query, LoadPurpose::Page(key)));
    }

    /// Returns the job that applies a page.
    pub(crate) fn on_page_loaded(
        &mut self,
        store: &mut Store,
        key: DocKey,
        load: LoadId,
        rows: &[(Bytes, Bytes)],
    ) -> Option<Box<ContentUpdate<D>>> {
        let open = self.cache.get_mut(&key)?;
        if !matches!(open.state(), ContentState::AwaitsPage(_, awaited) if *awaited == load) {
            return None;
        }

        let log = open.log.as_ref()?;
        let first = open.paging.on_disk.start;
        let Some(candidates) = applied_chunks(log, first, rows) else {
            // The load of all rows finds the damage, and starts the healing.
            open.paging.on_not_built(&NotBuilt::Page(NotApplied::Invalid));
            open.drop_content();
            return None;
        };

        let end = first + rows.len();
        let method = open.paging.method(log, end, false);
        let number = store.outbox.next_number();
        let update = ContentUpdate::new(store, &open.id.clone(), number, Start::Content(open.begin_job(number)?), end);
        Some(Box::new(ContentUpdate { chunks: Chunks { candidates, ..Chunks::default() }, method, ..update }))
    }

    /// Call when storage could not read a page. Returns whether the document was still waiting for it.
    pub(crate) fn on_page_failed(&mut self, key: &DocKey, load: LoadId) -> bool {
        let Some(open) = self.cache.get_mut(key) else { return false };
        let is_awaited = matches!(open.state(), ContentState::AwaitsPage(_, awaited) if *awaited == load);
        if is_awaited {
            open.drop_content();
        }
        is_awaited
    }
}

/// The changes outside quarantine, among rows that begin at the log index `first`. `None` if one is corrupt or missing.
fn applied_chunks(log: &Log, first: usize, rows: &[(Bytes, Bytes)]) -> Option<Vec<Bytes>> {
    let mut chunks = Vec::with_capacity(rows.len());
    for (index, (key, value)) in (first..).zip(rows) {
        let change = StoredChange::read(key, value).filter(|change| change.order as usize == index)?;
        if log.quarantined(index).is_none() {
            chunks.push(change.chunk);
        }
    }
    (!rows.is_empty()).then_some(chunks)
}
