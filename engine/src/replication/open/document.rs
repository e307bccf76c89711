//! One document in memory, and its [`State`].

use std::collections::VecDeque;

use bytes::Bytes;

use super::TRIALS_AWAITED_MAX;
use super::prepare::{Preparation, Prepared};
use super::queue::{Incoming, Task, Waiter};
use super::replays::Replays;
use super::update::Lookup;
use super::value::ValueRow;
use crate::api::{BatchId, LoadId};
use crate::documents::{Document, DocumentId, Log};
use crate::replication::store::Store;
use crate::replication::store::base::Base;
use crate::replication::store::records::DocumentRecord;
use crate::replication::store::value::Rendered;
use crate::storage::Write;

/// Overhead per entry: 600 bytes in a map two-thirds full, plus its LRU slot.
const OPEN_BYTES: usize = 1_024;

/// Where a document's content is. The [module](super) draws the transitions.
#[derive(Debug)]
pub(super) enum State<D> {
    /// Only in storage. The log may be in memory, which is enough to admit changes.
    Absent,
    /// Storage is reading the rows, or a job is decoding them. Answers to any other load are stale.
    Loading(LoadId),
    Ready(D),
    /// Lent to the job of this number. The verdict of any other job is stale.
    InJob(u64),
    /// A rebuild is replacing the rows.
    Rewriting,
}

#[derive(Debug)]
pub(crate) struct Open<D> {
    pub(super) id: DocumentId,
    state: State<D>,
    /// Includes changes that are not durable yet.
    pub(super) log: Option<Log>,
    /// Present while `log` begins at the document's base.
    pub(super) base: Option<Box<Base>>,
    /// Describes `log`, so it can be ahead of the index.
    pub(super) record: Option<DocumentRecord>,
    /// Changes not yet in the content, with their log indexes.
    pub(super) unapplied: Vec<(usize, Bytes)>,
    pub(super) waiters: VecDeque<Waiter>,
    pub(super) incoming: VecDeque<Incoming>,
    pub(super) tasks: VecDeque<Task>,
    /// Compaction needs the content.
    pub(super) wants_content: bool,
    pub(super) trials_awaited: u8,
    /// For the first waiter. It belongs to the content, at the end of the log.
    pub(super) prepared: Option<Box<Prepared>>,
    /// The JSON that a job has written for a read, until it is stored. It too belongs to the end of the log.
    pub(super) rendered: Option<Box<Rendered>>,
    /// The last batch that writes this document.
    pub(super) batch: Option<BatchId>,
    /// Load the full log, ignoring snapshots.
    pub(super) is_whole: bool,
    /// Look up the image when the content is loaded.
    pub(super) wants_image: bool,
    /// The result of that lookup, until the content is built.
    pub(super) image: Lookup,
    /// Load from a snapshot before this index.
    pub(super) start_before: Option<usize>,
    /// Replaces snapshots later than the log's start. Written with the next change or snapshot.
    pub(super) outdated_snapshots: Vec<Write>,
    /// Raises the compaction threshold.
    pub(super) changes_max: usize,
    /// Raises the number of changes that compaction keeps.
    pub(super) changes_kept: usize,
    /// Outlasts the content, but not the log.
    pub(super) replays: Option<Box<Replays>>,
    pub(super) value_row: ValueRow,
    /// The size of the value when it was last computed, or zero.
    pub(super) value_bytes: usize,
}

impl<D: Document> Open<D> {
    pub(super) fn new(id: DocumentId) -> Self {
        Self {
            id,
            state: State::Absent,
            log: None,
            base: None,
            record: None,
            unapplied: Vec::new(),
            waiters: VecDeque::new(),
            incoming: VecDeque::new(),
            tasks: VecDeque::new(),
            wants_content: false,
            trials_awaited: 0,
            prepared: None,
            rendered: None,
            batch: None,
            is_whole: false,
            wants_image: false,
            image: Lookup::Skipped,
            start_before: None,
            outdated_snapshots: Vec::new(),
            changes_max: 0,
            changes_kept: 0,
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

    pub(super) const fn state(&self) -> &State<D> {
        &self.state
    }

    pub(super) fn content_mut(&mut self) -> Option<&mut D> {
        if let State::Ready(document) = &mut self.state { Some(document) } else { None }
    }

    pub(super) fn named_content(&mut self) -> Option<(&DocumentId, &mut D)> {
        if let State::Ready(document) = &mut self.state { Some((&self.id, document)) } else { None }
    }

    pub(super) const fn awaits_rows(&self) -> bool {
        matches!(self.state, State::Loading(_) | State::Rewriting)
    }

    pub(super) const fn is_in_job(&self) -> bool {
        matches!(self.state, State::InJob(_))
    }

    /// Whether no write, load or job is in flight.
    pub(super) fn is_quiet(&self, store: &Store) -> bool {
        self.pending_batch(store).is_none() && !self.awaits_rows() && !self.is_in_job()
    }

    pub(super) fn is_awaited(&self) -> bool {
        !self.waiters.is_empty() || !self.incoming.is_empty() || !self.tasks.is_empty() || self.wants_content
    }

    pub(super) fn looks_up_image(&self) -> bool {
        self.wants_image && !self.is_whole && (self.wants_content || !self.waiters.is_empty())
    }

    pub(super) fn is_idle(&self) -> bool {
        !self.awaits_rows() && !self.is_awaited() && !self.is_in_job()
    }

    /// A load can be followed by another one: first the snapshot, then the changes after it.
    pub(super) fn begin_load(&mut self, load: LoadId) {
        assert!(matches!(self.state, State::Absent | State::Loading(_)), "a load would replace content or a rebuild");
        self.state = State::Loading(load);
    }

    pub(super) fn begin_rewrite(&mut self) {
        self.reset();
        self.state = State::Rewriting;
    }

    /// Ends a load or a rebuild, with or without success.
    pub(super) fn end_load(&mut self) {
        if self.awaits_rows() {
            self.state = State::Absent;
        }
    }

    /// Returns the content, unless the job is to build it.
    pub(super) fn begin_job(&mut self, number: u64) -> Option<D> {
        assert!(self.log.is_some(), "a job brings the content up to a log");
        match std::mem::replace(&mut self.state, State::InJob(number)) {
            State::Ready(document) => Some(document),
            State::Absent => None,
            State::Loading(_) | State::InJob(_) | State::Rewriting => unreachable!("the document is busy"),
        }
    }

    pub(super) fn set_content(&mut self, document: D) {
        assert!(self.log.is_some() && !self.awaits_rows(), "content belongs to a log in memory");
        self.state = State::Ready(document);
    }

    /// A running job's verdict becomes stale. A load goes on.
    pub(super) fn drop_content(&mut self) {
        self.drop_prepared();
        if !self.awaits_rows() {
            self.state = State::Absent;
        }
    }

    /// Call when the log or the content changes.
    pub(super) fn drop_prepared(&mut self) {
        (self.prepared, self.rendered) = (None, None);
    }

    /// Whether a job must prepare the first waiter. Incoming changes then wait, or they would outdate its result.
    pub(super) fn needs_preparation(&mut self, store: &Store) -> bool {
        let preparation = Preparation::of(store, self);
        let needs_job =
            preparation.zip(self.content_mut()).is_some_and(|(preparation, content)| preparation.needs_job(content));
        if needs_job {
            self.trials_awaited = TRIALS_AWAITED_MAX;
        }
        needs_job
    }

    /// Forces a reload from storage.
    pub(super) fn reset(&mut self) {
        self.drop_content();
        self.log = None;
        self.base = None;
        self.replays = None;
        self.image = Lookup::Skipped;
        self.start_before = None;
        self.outdated_snapshots.clear();
        self.wants_content = false;
        self.record = None;
        self.unapplied.clear();
        self.batch = None;
    }

    /// The bytes of the log, and those of the content.
    pub(super) fn weigh(&self) -> (usize, usize) {
        let unapplied: usize = self.unapplied.iter().map(|(_, chunk)| chunk.len()).sum();
        let rendered = self.rendered.as_ref().map_or(0, |rendered| rendered.json.len());
        let content = if let State::Ready(document) = &self.state { document.weight() } else { 0 };
        (
            OPEN_BYTES + self.log.as_ref().map_or(0, Log::weight),
            content + unapplied + rendered + self.base.as_deref().map_or(0, Base::weight),
        )
    }
}
