//! One document in memory, and its [`ContentState`].
//!
//! The first request usually takes the content through these states:
//!
//! ```text
//!        begin_load           end_load          begin_job         set_content
//! Absent ---------> Loading ----------> Absent ----------> InJob ------------> Ready
//! ```
//!
//! Each later job borrows the content with `begin_job`, and returns it with `set_content`. `drop_content` goes back to
//! `Absent`, and `reset` forgets the log too.
//!
//! A load reads as little as it can: the latest snapshot and the changes after it. If that proves too little,
//! `start_before` or `needs_whole_log` is set, and the document loads again.

use std::collections::VecDeque;

use bytes::Bytes;

use super::pages::Paging;
use super::prepare::{Preparation, Prepared};
use super::queue::{Incoming, Task, Waiter};
use super::replays::Replays;
use super::value::ValueRow;
use crate::api::{BatchId, LoadId};
use crate::documents::{Document, DocumentId, Log};
use crate::marks::upkeep;
use crate::replication::store::Store;
use crate::replication::store::base::Base;
use crate::replication::store::records::{DocumentRecord, Image};
use crate::replication::store::value::Rendered;
use crate::storage::Write;

/// The memory of an empty open document: 600 bytes in a map two-thirds full, plus its place in the cache's order.
const OPEN_BYTES: usize = 1_024;

/// Where a document's content is. The [module](super) draws the transitions.
#[derive(Debug)]
pub(super) enum ContentState<D> {
    /// Only in storage. The log may be in memory, which is enough to admit changes.
    Absent,
    /// Storage is reading the rows, or a job is decoding them. Answers to any other load are stale.
    Loading(LoadId),
    Ready(D),
    /// Behind its log, while storage reads the next [page](super::pages).
    AwaitsPage(D, LoadId),
    /// Lent to the job of this number. The verdict of any other job is stale.
    InJob(u64),
    /// A rebuild of the log is replacing the stored rows, from `begin_rewrite` until `end_load`.
    Rewriting,
}

/// The approximate memory that documents take. The cache has a limit for each field.
#[derive(Clone, Copy, Debug)]
pub(super) struct Weight {
    pub(super) log_bytes: usize,
    pub(super) content_bytes: usize,
}

/// A document in memory: what is loaded of it, what waits for it, and how to load it next.
#[derive(Debug)]
pub(crate) struct OpenDocument<D> {
    pub(super) id: DocumentId,
    state: ContentState<D>,
    /// The log, if it is loaded. It includes changes that are not durable yet.
    pub(super) log: Option<Log>,
    /// The document's base snapshot, while `log` begins at it.
    pub(super) base: Option<Box<Base>>,
    /// The record that describes `log`. It can be ahead of the index.
    pub(super) record: Option<DocumentRecord>,
    /// Changes not yet in the content, with their log indexes.
    pub(super) unapplied: Vec<(usize, Bytes)>,
    /// Which changes the content lacks besides, if the log is long.
    pub(super) paging: Paging,

    /// Clients' requests. They normally run after the next two queues.
    pub(super) waiters: VecDeque<Waiter>,
    /// Peers' changes that are not in the log yet.
    pub(super) incoming: VecDeque<Incoming>,
    /// Maintenance of the stored log, such as a trim or a purge.
    pub(super) tasks: VecDeque<Task>,
    /// Whether a compaction waits for the content.
    pub(super) wants_content: bool,
    /// Whether the document was loaded for one line of an import, and no other request has followed.
    pub(super) is_transient: bool,
    /// How many trials in a row the waiters have waited for. At the limit, they overtake incoming changes.
    pub(super) trials_awaited: u8,

    /// The slow part of the first waiter's request, which a job has computed. It is valid until the log or the content
    /// changes.
    pub(super) prepared: Option<Box<Prepared>>,
    /// The JSON that a job has written for a read, until it is stored. It is valid for as long as `prepared`.
    pub(super) rendered: Option<Box<Rendered>>,
    /// The last batch that writes this document.
    pub(super) batch: Option<BatchId>,

    /// Whether loads must ignore snapshots and read the whole log, as when a change does not descend from the snapshot.
    pub(super) needs_whole_log: bool,
    /// The state image of the snapshot or base snapshot, from its lookup until the content is built.
    pub(super) image: Image,
    /// The next load must begin at a snapshot before this log index, because a peer's change needs older history.
    pub(super) start_before: Option<usize>,
    /// After such a load, the later snapshots may not fit the next change. These writes remove or replace them, in the
    /// batch of the next change or snapshot.
    pub(super) outdated_snapshots: Vec<Write>,
    /// Whether all snapshots were removed since the last one was written.
    pub(super) has_no_snapshots: bool,

    /// No compaction is due until the log in memory has this many changes, or the next field's work.
    pub(super) changes_max: usize,
    pub(super) work_max: usize,
    /// A compaction keeps at least this many changes. Late concurrent changes raise the number.
    pub(super) changes_kept: usize,
    /// How many changes the load of the log has read. Zero once a compaction was tried.
    pub(super) changes_loaded: usize,

    /// Which late edits were replayed, as read from the content. `drop_content` keeps this, and `reset` does not.
    pub(super) replays: Option<Box<Replays>>,
    /// Whether the disk has a stored value: the document's JSON, from which reads can be served.
    pub(super) value_row: ValueRow,
    /// The size of that JSON when it was last computed, or zero.
    pub(super) value_bytes: usize,
}

impl<D: Document> OpenDocument<D> {
    pub(super) fn new(id: DocumentId) -> Self {
        Self {
            id,
            state: ContentState::Absent,
            log: None,
            base: None,
            record: None,
            unapplied: Vec::new(),
            paging: Paging::default(),
            waiters: VecDeque::new(),
            incoming: VecDeque::new(),
            tasks: VecDeque::new(),
            wants_content: false,
            is_transient: false,
            trials_awaited: 0,
            prepared: None,
            rendered: None,
            batch: None,
            needs_whole_log: false,
            image: Image::default(),
            start_before: None,
            outdated_snapshots: Vec::new(),
            has_no_snapshots: false,
            changes_max: 0,
            work_max: 0,
            changes_kept: 0,
            changes_loaded: 0,
            replays: None,
            value_row: ValueRow::Unknown,
            value_bytes: 0,
        }
    }

    pub(crate) const fn id(&self) -> &DocumentId {
        &self.id
    }

    pub(crate) const fn log(&self) -> Option<&Log> {
        self.log.as_ref()
    }

    pub(crate) const fn record(&self) -> Option<&DocumentRecord> {
        self.record.as_ref()
    }

    pub(crate) fn first_waiter(&self) -> Option<&Waiter> {
        self.waiters.front()
    }

    pub(crate) fn has_tasks(&self) -> bool {
        !self.tasks.is_empty()
    }

    /// The batch after which everything in memory is durable.
    pub(crate) fn pending_batch(&self, store: &Store) -> Option<BatchId> {
        self.batch.filter(|batch| store.is_pending(*batch))
    }

    pub(super) const fn state(&self) -> &ContentState<D> {
        &self.state
    }

    pub(super) fn content_mut(&mut self) -> Option<&mut D> {
        if let ContentState::Ready(document) = &mut self.state { Some(document) } else { None }
    }

    pub(super) fn named_content(&mut self) -> Option<(&DocumentId, &mut D)> {
        if let ContentState::Ready(document) = &mut self.state { Some((&self.id, document)) } else { None }
    }

    pub(super) const fn awaits_rows(&self) -> bool {
        matches!(self.state, ContentState::Loading(_) | ContentState::Rewriting)
    }

    /// Whether a job has the content, or is about to get it with a page.
    pub(super) const fn is_in_job(&self) -> bool {
        matches!(self.state, ContentState::InJob(_) | ContentState::AwaitsPage(..))
    }

    /// Whether the content, if there is one, has all changes of the log.
    pub(super) fn is_current(&self) -> bool {
        self.unapplied.is_empty() && !self.paging.is_behind()
    }

    pub(super) fn unapplied_bytes(&self) -> usize {
        self.unapplied.iter().map(|(_, chunk)| chunk.len()).sum()
    }

    pub(super) const fn is_ready(&self) -> bool {
        matches!(self.state, ContentState::Ready(_))
    }

    /// Whether the loaded record shows a document that is not deleted.
    pub(super) fn is_live(&self) -> bool {
        self.record.as_ref().is_some_and(|record| !record.deleted)
    }

    /// Whether no write, load or job is in flight.
    pub(super) fn is_quiet(&self, store: &Store) -> bool {
        self.pending_batch(store).is_none() && !self.awaits_rows() && !self.is_in_job()
    }

    /// Whether a request, a change, a task or a compaction waits for the document.
    pub(super) fn is_awaited(&self) -> bool {
        !self.waiters.is_empty() || !self.incoming.is_empty() || !self.tasks.is_empty() || self.wants_content
    }

    /// Whether the next load reads the state image. Only a load of the content has use for it.
    pub(super) fn looks_up_image(&self) -> bool {
        !self.needs_whole_log && (self.wants_content || !self.waiters.is_empty())
    }

    /// Whether nothing waits for the document, and no load or job is in flight. A write may be.
    pub(super) fn is_idle(&self) -> bool {
        !self.awaits_rows() && !self.is_awaited() && !self.is_in_job()
    }

    /// Whether the next load reads all rows at once, however many they are. A review judges them together.
    pub(super) fn needs_all_rows(&self) -> bool {
        self.paging.needs_all_rows() || matches!(self.waiters.front(), Some(Waiter::Review { .. }))
    }

    /// A load can be followed by another one: first the snapshot, then the changes after it.
    pub(super) fn begin_load(&mut self, load: LoadId) {
        assert!(
            matches!(self.state, ContentState::Absent | ContentState::Loading(_)),
            "a load would replace content or a rebuild"
        );
        self.state = ContentState::Loading(load);
    }

    pub(super) fn await_page(&mut self, load: LoadId) {
        let ContentState::Ready(document) = std::mem::replace(&mut self.state, ContentState::Absent) else {
            unreachable!("a page is loaded for content that is ready")
        };
        self.state = ContentState::AwaitsPage(document, load);
    }

    pub(super) fn begin_rewrite(&mut self) {
        self.reset();
        self.state = ContentState::Rewriting;
    }

    /// Ends a load or a rebuild, with or without success.
    pub(super) fn end_load(&mut self) {
        if self.awaits_rows() {
            self.state = ContentState::Absent;
        }
    }

    /// Lends the content to the job of this number. Returns `None` if the job is to build the content.
    pub(super) fn begin_job(&mut self, number: u64) -> Option<D> {
        assert!(self.log.is_some(), "a job brings the content up to a log");
        match std::mem::replace(&mut self.state, ContentState::InJob(number)) {
            ContentState::Ready(document) | ContentState::AwaitsPage(document, _) => Some(document),
            ContentState::Absent => None,
            ContentState::Loading(_) | ContentState::InJob(_) | ContentState::Rewriting => {
                unreachable!("the document is busy")
            }
        }
    }

    pub(super) fn set_content(&mut self, document: D) {
        assert!(self.log.is_some() && !self.awaits_rows(), "content belongs to a log in memory");
        self.state = ContentState::Ready(document);
    }

    /// Frees the content that only an import has needed. It would evict documents that clients use, and freeing it is
    /// much cheaper while the processor still caches it.
    pub(super) fn drop_content_if_transient(&mut self) {
        if self.is_transient && self.is_ready() && self.is_current() && self.is_idle() {
            upkeep!("content dropped after an import's edit");
            self.is_transient = false;
            self.drop_content();
        }
    }

    /// Forgets the content. A running job's verdict becomes stale, but a load goes on.
    pub(super) fn drop_content(&mut self) {
        self.drop_prepared();
        self.paging.on_content_dropped();
        if !self.awaits_rows() {
            self.state = ContentState::Absent;
        }
    }

    /// Call when the log or the content changes.
    pub(super) fn drop_prepared(&mut self) {
        self.prepared = None;
        self.rendered = None;
    }

    /// Whether a job must prepare the first waiter.
    pub(super) fn needs_preparation(&mut self, store: &Store) -> bool {
        let Some(preparation) = Preparation::for_first_waiter(store, self) else { return false };
        self.content_mut().is_some_and(|content| preparation.needs_job(content))
    }

    /// Forgets all that was loaded, which forces a reload from storage. The queues stay.
    pub(super) fn reset(&mut self) {
        self.drop_content();
        self.log = None;
        self.base = None;
        self.replays = None;
        self.image = Image::default();
        self.start_before = None;
        self.outdated_snapshots.clear();
        self.has_no_snapshots = false;
        self.wants_content = false;
        self.record = None;
        self.unapplied.clear();
        self.batch = None;
    }

    /// Frees the buffers of empty queues. They can take more memory than a small document does.
    pub(super) fn free_empty_queues(&mut self) {
        if self.waiters.is_empty() {
            self.waiters = VecDeque::new();
        }
        if self.incoming.is_empty() {
            self.incoming = VecDeque::new();
        }
    }

    pub(super) fn weigh(&self) -> Weight {
        let unapplied = self.unapplied_bytes();
        let rendered = self.rendered.as_ref().map_or(0, |rendered| rendered.json.len());
        let content = match &self.state {
            ContentState::Ready(document) | ContentState::AwaitsPage(document, _) => document.weight(),
            ContentState::Absent | ContentState::Loading(_) | ContentState::InJob(_) | ContentState::Rewriting => 0,
        };
        Weight {
            log_bytes: OPEN_BYTES + self.log.as_ref().map_or(0, Log::weight),
            content_bytes: content + unapplied + rendered + self.base.as_deref().map_or(0, Base::weight),
        }
    }
}
