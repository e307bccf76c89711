//! The open documents: their logs and content in memory, and what waits for each.
//!
//! A document's log lists its changes by hash, actor and dependencies. That is enough to [`admit`] a peer's change. Its
//! content is the result of applying the changes, which only [`read`]s and [`edit`]s need. Both load on demand, and the
//! [`cache`] evicts them. Each [`document`] is in one [`ContentState`]:
//!
//! ```text
//!          <--1--          --3-->         --4-->
//! Loading          Absent          InJob          Ready
//!          --2-->  | ^  ^                 <--5--    |
//!                7 | |8 `-------------6-------------'
//!                  v |
//!               Rewriting
//! ```
//!
//! 1. A request needs the content, or a change needs the log, and the rows are not in memory.
//! 2. The log is in memory. If only that was wanted, the document stays `Absent`.
//! 3. A job builds the content.
//! 4. The job's verdict returns the content.
//! 5. Another job borrows it, for a trial, a compaction or a slow request.
//! 6. The cache evicts the content, or it is discarded.
//! 7. A rebuild begins to replace the rows.
//! 8. The rebuild has ended.
//!
//! Between two jobs, the content of a long log is in `AwaitsPage`, until storage has read the next of its [`pages`].
//!
//! A small new document is not opened at all. Any other goes from `Absent` straight to `Ready`.
//! Content is discarded, also while it is in a job, if a change
//! in it is quarantined in favour of another with the same actor and sequence number, or the disk refuses its batch.
//!
//! A *task* is maintenance of one document's rows. A [`Task`] starts only while the document is *quiet*: `Absent` or
//! `Ready`, with all its writes durable. Only a task that rebuilds the stored rows then enters `Rewriting`.
//!
//! Three [`queue`]s wait on a document, in this order of priority:
//!
//! | Queue | Holds | Exception to the order |
//! |---|---|---|
//! | tasks | maintenance of the stored log, such as a trim | the task that ends healing waits for incoming changes |
//! | incoming | changes from peers | |
//! | *waiters* | requests that need the content, such as edits and reads | an operator's review of the quarantine overtakes incoming changes |
//!
//! A waiter also overtakes incoming changes once it has waited for two trials, which `trials_awaited` counts.
//!
//! The replica advances a document in a loop. [`Documents::begin_step`] says whether anything waits,
//! [`Documents::next_step`] chooses the queue, and [`Documents::next_request`] readies the content for a waiter.
//! [`Documents::settle`] follows the last step.
//!
//! | To | Read |
//! |---|---|
//! | bring a document into memory | [`load`], [`update`], [`pages`] |
//! | take a peer's change | [`admit`], [`orphans`], [`append`] |
//! | serve a client | [`edit`], [`renewal`], [`read`], [`prepare`], [`value`] |
//! | learn which late changes a document has replayed | [`replays`] |
//! | bound the memory | [`cache`], [`compaction`] |
//! | replace a document's rows, or judge them again | [`rewrite`], [`review`] |

pub(crate) mod admit;
pub(crate) mod append;
mod cache;
mod compaction;
mod document;
pub(crate) mod edit;
pub(crate) mod load;
mod orphans;
pub(crate) mod pages;
pub(crate) mod prepare;
pub(crate) mod queue;
mod read;
pub(crate) mod renewal;
mod replays;
mod review;
pub(crate) mod rewrite;
pub(crate) mod update;
mod value;

use std::collections::VecDeque;
use std::ops::RangeBounds;

use self::cache::Cache;
pub(crate) use self::compaction::Compaction;
use self::document::{ContentState, OpenDocument};
use self::load::Upkeep;
use self::orphans::Orphans;
use self::prepare::Prepared;
use self::queue::{Incoming, QueuedEdit, Task, Waiter};
use self::update::ContentUpdate;
use super::store::Store;
use super::store::records::DocKey;
use crate::config::Limits;
use crate::documents::{Document, DocumentId, Log};
use crate::faults::{Faults, planted};
use crate::sometimes;
use crate::stats::Queue;

/// After this many consecutive trials, requests take priority, so remote writes cannot starve them.
const TRIALS_AWAITED_MAX: u8 = 2;

/// The documents in memory.
#[derive(Debug)]
pub(crate) struct Documents<D> {
    cache: Cache<D>,
    orphans: Orphans,
    compaction: Compaction,
    /// The number of waiters of all documents.
    waiting: usize,
    /// The size of the incoming changes of all documents.
    incoming_bytes: usize,
    /// Whether the driver wants stored values.
    keeps_values: bool,
}

/// What a document can do next, apart from its tasks.
#[derive(Debug)]
pub(crate) enum DocumentStep {
    /// It waits for storage or a job, or has nothing to do.
    Blocked,
    /// Its state has changed, so ask again.
    Again,
    /// This change has left the queue, and must pass [`Documents::admit`].
    Admit(Incoming),
    /// It is the turn of the first waiter. See [`Documents::next_request`].
    Request,
}

impl DocumentStep {
    const fn again_if(may_go_on: bool) -> Self {
        if may_go_on { Self::Again } else { Self::Blocked }
    }
}

/// What the first waiter needs.
#[derive(Debug)]
pub(crate) enum RequestStep<D> {
    /// The document waits for storage or a job.
    Blocked,
    /// The document's state has changed, so ask again.
    Again,
    /// The content lacks changes that have not been verified, or the request must be [prepared](prepare).
    Trial(Box<ContentUpdate<D>>),
    /// The content is ready and current.
    Serve(Waiter, Option<Box<Prepared>>),
}

impl<D: Document> Documents<D> {
    pub(crate) fn new(limits: &Limits, faults: Faults) -> Self {
        Self {
            cache: Cache::new(limits.log_cache_bytes, limits.document_cache_bytes),
            orphans: Orphans::new(limits.orphans, limits.orphan_bytes, faults),
            compaction: Compaction::default(),
            waiting: 0,
            incoming_bytes: 0,
            keeps_values: false,
        }
    }

    /// Call when the node adopts another cluster's secret, which changes every [`DocKey`].
    pub(crate) fn forget_all(&mut self, limits: &Limits, faults: Faults) {
        let Self { cache, orphans, .. } = Self::new(limits, faults);
        self.cache = cache;
        self.orphans = orphans;
    }

    /// Only for a planted bug.
    pub(crate) fn forget(&mut self, key: &DocKey) {
        self.cache.remove(key);
    }

    pub(crate) fn get(&self, key: &DocKey) -> Option<&OpenDocument<D>> {
        self.cache.get(key)
    }

    pub(crate) fn log(&self, key: &DocKey) -> Option<&Log> {
        self.cache.get(key)?.log()
    }

    /// The content, if it is ready. Reading needs `mut`, but the caller must not edit.
    pub(crate) fn content(&mut self, key: &DocKey) -> Option<&mut D> {
        self.cache.get_mut(key)?.content_mut()
    }

    pub(crate) fn len(&self) -> usize {
        self.cache.len()
    }

    pub(crate) fn keys(&self) -> Vec<DocKey> {
        self.cache.keys()
    }

    pub(crate) fn first_in(&self, keys: impl RangeBounds<DocKey>) -> Option<DocKey> {
        self.cache.first_in(keys)
    }

    pub(crate) const fn compaction(&self) -> Compaction {
        self.compaction
    }

    pub(crate) fn set_compaction(&mut self, compaction: Compaction) {
        self.compaction = compaction;
    }

    pub(crate) const fn waiting(&self) -> usize {
        self.waiting
    }

    pub(crate) const fn incoming_bytes(&self) -> usize {
        self.incoming_bytes
    }

    pub(crate) fn push_waiter(&mut self, key: DocKey, id: &DocumentId, waiter: Waiter) {
        let is_bulk = matches!(waiter, Waiter::Edit(QueuedEdit { is_bulk: true, .. }));
        let open = self.cache.touch(key, id);
        open.is_transient = is_bulk && open.log.is_none() && open.waiters.is_empty();
        open.waiters.push_back(waiter);
        self.waiting += 1;
    }

    /// Puts a waiter before those of an open document.
    pub(crate) fn push_first_waiter(&mut self, key: &DocKey, waiter: Waiter) {
        if let Some(open) = self.cache.get_mut(key) {
            open.waiters.push_front(waiter);
            self.waiting += 1;
        }
    }

    pub(crate) fn take_waiters(&mut self, key: &DocKey) -> VecDeque<Waiter> {
        let waiters = self.cache.get_mut(key).map(|open| std::mem::take(&mut open.waiters)).unwrap_or_default();
        self.waiting -= waiters.len();
        waiters
    }

    pub(crate) fn push_incoming(&mut self, key: DocKey, id: &DocumentId, changes: impl IntoIterator<Item = Incoming>) {
        let open = self.cache.touch(key, id);
        for change in changes {
            self.incoming_bytes += change.chunk.len();
            open.incoming.push_back(change);
        }
    }

    /// Drops the queued changes, and marks their deliveries as incomplete. Repair fetches them again.
    pub(crate) fn drop_incoming(&mut self, store: &mut Store, key: &DocKey) {
        let Some(open) = self.cache.get_mut(key) else { return };
        for change in std::mem::take(&mut open.incoming) {
            self.incoming_bytes -= change.chunk.len();
            store.outbox.fail_item(change.ticket);
        }
    }

    /// Queues a task, and opens the document if necessary. The document need not exist.
    pub(crate) fn push_task(&mut self, key: DocKey, id: &DocumentId, task: Task) {
        self.cache.touch(key, id).tasks.push_back(task);
    }

    /// Queues a task on a document that is open already. Its place in the cache stays as it is.
    pub(crate) fn append_task(&mut self, key: &DocKey, task: Task) {
        if let Some(open) = self.cache.get_mut(key) {
            open.tasks.push_back(task);
        }
    }

    /// Call before each step. Returns whether anything waits for the document.
    pub(crate) fn begin_step(&mut self, key: &DocKey) -> bool {
        let Some(open) = self.cache.get_mut(key) else { return false };
        if open.waiters.is_empty() || !(open.is_ready() || open.is_in_job()) {
            open.trials_awaited = 0;
        }
        open.is_awaited()
    }

    /// Chooses which queue of the document goes on, and starts the loads that it needs.
    pub(crate) fn next_step(&mut self, store: &mut Store, key: DocKey) -> DocumentStep {
        let Some(open) = self.cache.get_mut(&key) else { return DocumentStep::Blocked };
        if let Some(Waiter::Review { begun: false, .. }) = open.waiters.front() {
            return DocumentStep::again_if(self.begin_review(store, &key));
        }
        if open.log.is_none() {
            return DocumentStep::again_if(self.start_log(store, key));
        }
        // Incoming changes wait, because the load can begin only while the whole log is durable.
        if open.wants_content && !open.awaits_rows() {
            return DocumentStep::again_if(self.start_content(store, key));
        }

        if open.trials_awaited < TRIALS_AWAITED_MAX
            && let Some(incoming) = open.incoming.pop_front()
        {
            let bytes = incoming.chunk.len();
            planted!(store.faults(), IncomingLeak if incoming.ticket.is_none(), let bytes = 0);
            self.incoming_bytes -= bytes;
            return DocumentStep::Admit(incoming);
        }

        if open.waiters.is_empty() || open.awaits_rows() || !store.is_started() {
            DocumentStep::Blocked
        } else {
            DocumentStep::Request
        }
    }

    /// Lets incoming changes pass a request that has to wait. Returns whether there are any.
    pub(crate) fn yield_to_incoming(&mut self, key: &DocKey) -> bool {
        let Some(open) = self.cache.get_mut(key) else { return false };
        open.trials_awaited = 0;
        !open.incoming.is_empty()
    }

    /// Brings the content up to date for the first waiter, and then returns that waiter. Call after
    /// [`DocumentStep::Request`].
    pub(crate) fn next_request(&mut self, store: &mut Store, key: DocKey) -> RequestStep<D> {
        let Some(open) = self.cache.get_mut(&key) else { return RequestStep::Blocked };
        match open.state() {
            ContentState::Loading(_)
            | ContentState::AwaitsPage(..)
            | ContentState::InJob(_)
            | ContentState::Rewriting => RequestStep::Blocked,
            ContentState::Absent => {
                if self.start_content(store, key) {
                    RequestStep::Again
                } else {
                    RequestStep::Blocked
                }
            }
            ContentState::Ready(_) if open.is_current() => self.prepare_or_serve(store, key),
            ContentState::Ready(_) if open.paging.is_behind() => {
                // The pages that were on disk together count as one trial.
                if open.paging.begin_round() {
                    open.trials_awaited = open.trials_awaited.saturating_add(1);
                }
                self.load_page(store, key);
                RequestStep::Blocked
            }
            ContentState::Ready(_) => {
                open.trials_awaited = open.trials_awaited.saturating_add(1);
                sometimes!("tried on content");
                self.begin_update(store, &key, Upkeep::None).map_or(RequestStep::Blocked, RequestStep::Trial)
            }
        }
    }

    /// Takes the first waiter of a document whose content is current, unless a job must prepare it.
    fn prepare_or_serve(&mut self, store: &mut Store, key: DocKey) -> RequestStep<D> {
        let Some(open) = self.cache.get_mut(&key) else { return RequestStep::Blocked };
        assert!(open.is_ready() && open.is_current(), "a request sees only current content");

        if open.needs_preparation(store) {
            // Incoming changes must wait for the job, or they would outdate its result. At this count, `next_step`
            // admits none.
            open.trials_awaited = TRIALS_AWAITED_MAX;
            let update = self.compact_if_due(store, key).or_else(|| self.begin_update(store, &key, Upkeep::None));
            return update.map_or(RequestStep::Blocked, RequestStep::Trial);
        }

        let Some(waiter) = open.waiters.pop_front() else { return RequestStep::Blocked };
        let prepared = open.prepared.take();
        if prepared.is_some() {
            open.trials_awaited = 0;
        }
        self.waiting -= 1;
        planted!(store.faults(), WaitersLeak if matches!(waiter, Waiter::Read { .. }), self.waiting += 1);
        RequestStep::Serve(waiter, prepared)
    }

    /// Call after the last step. Evicts other documents if this one has grown.
    pub(crate) fn settle(&mut self, store: &Store, key: &DocKey) {
        if let Some(open) = self.cache.get_mut(key) {
            open.leave_backlog_on_disk(store, key);
            open.drop_content_if_transient();
        }
        planted!(store.faults(), EvictsPending, return self.cache.settle(key, |_| false));
        self.cache.settle(key, |batch| store.is_pending(batch));
    }

    /// Call when a record of the document is durable. Returns whether anything waits for it.
    pub(crate) fn on_updated(&mut self, store: &Store, key: &DocKey) -> bool {
        let Some(open) = self.cache.get_mut(key) else { return false };
        if matches!(open.state(), ContentState::Absent) {
            // The next load waits for all pending writes, and reads these changes from storage.
            open.unapplied.clear();
        }
        planted!(store.faults(), PersistWakesNobody, return false);
        open.is_awaited()
    }

    /// Whether memory has nothing of the document, so that the index alone describes it.
    pub(crate) fn is_closed(&self, key: &DocKey) -> bool {
        self.cache.get(key).is_none() && self.cache.unopened.batch_of(key).is_none() && !self.orphans.has_any(key)
    }

    /// Notes that the open batch creates a [closed](Documents::is_closed) document. Whatever opens it waits for that.
    pub(crate) fn begin_creation(&mut self, store: &Store, key: DocKey) {
        self.cache.unopened.insert(key, store.open_batch());
    }

    /// Call when that batch is durable or refused.
    pub(crate) fn end_creation(&mut self, key: &DocKey) {
        self.cache.unopened.remove(key);
    }

    /// Whether a pending batch creates the document without opening it.
    pub(crate) fn is_being_created(&self, key: &DocKey) -> bool {
        self.cache.unopened.batch_of(key).is_some()
    }

    /// Whether the document's durable record is its latest, and nothing waits that could change it.
    pub(crate) fn is_at_rest(&self, store: &Store, key: &DocKey) -> bool {
        self.cache.get(key).is_none_or(|open| open.is_idle() && open.pending_batch(store).is_none())
    }

    /// The documents with writes that are not durable yet.
    pub(crate) fn with_pending_writes(&self, store: &Store) -> Vec<DocKey> {
        let mut keys = self.keys();
        keys.retain(|key| self.get(key).is_some_and(|open| open.pending_batch(store).is_some()));
        keys
    }

    /// Forgets what the disk has refused.
    pub(crate) fn on_refused(&mut self, store: &mut Store, key: &DocKey) {
        self.end_refused_review(store, key);
        planted!(store.faults(), RefusedKept, return);
        if let Some(open) = self.cache.get_mut(key) {
            open.reset();
        }
    }

    pub(crate) fn queues(&self, limits: &Limits) -> [Queue; 3] {
        [
            Queue { name: "incoming_bytes", depth: self.incoming_bytes, limit: limits.incoming_bytes },
            Queue { name: "orphans", depth: self.orphans.len(), limit: limits.orphans },
            Queue { name: "orphan_bytes", depth: self.orphans.bytes(), limit: limits.orphan_bytes },
        ]
    }

    pub(crate) fn caches(&self, limits: &Limits) -> [Queue; 2] {
        let weight = self.cache.weight();
        [
            Queue { name: "log_cache_bytes", depth: weight.log_bytes, limit: limits.log_cache_bytes },
            Queue { name: "document_cache_bytes", depth: weight.content_bytes, limit: limits.document_cache_bytes },
        ]
    }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;

    use super::*;
    use crate::api::{ReadId, ReadOptions, ValueForm};
    use crate::documents::AutomergeDocument;
    use crate::replication::store::batch::Origin;
    use crate::replication::store::outbox::Effect;
    use crate::replication::store::tests::{id, insert, store};

    const READ: Waiter =
        Waiter::Read { id: ReadId(1), options: ReadOptions { value: ValueForm::Tree, conflicts: false } };

    fn documents(store: &Store) -> Documents<AutomergeDocument> {
        Documents::new(store.limits(), store.faults())
    }

    #[test]
    fn a_new_document_becomes_ready_without_a_load_and_admits_changes_first() {
        let mut store = store();
        let (mut open, key) = (documents(&store), store.index().key(&id("new")));
        open.push_waiter(key, &id("new"), READ);
        let change = Incoming { chunk: Bytes::from_static(b"change"), ticket: None, from: None, origin: Origin::Push };
        open.push_incoming(key, &id("new"), [change]);
        assert!(matches!(open.next_step(&mut store, key), DocumentStep::Again));
        assert!(matches!(open.next_step(&mut store, key), DocumentStep::Admit(_)));
        assert!(matches!(open.next_step(&mut store, key), DocumentStep::Request));
        assert!(matches!(open.next_request(&mut store, key), RequestStep::Again));
        assert!(matches!(open.next_request(&mut store, key), RequestStep::Serve(Waiter::Read { .. }, None)));
        assert_eq!((open.waiting(), open.incoming_bytes(), open.begin_step(&key)), (0, 0, false));
        assert!(store.outbox.poll_effect().is_none());
    }

    #[test]
    fn a_stored_document_loads_once_and_is_not_quiet_meanwhile() {
        let mut store = store();
        let (mut open, key) = (documents(&store), insert(&mut store, "stored"));
        open.push_waiter(key, &id("stored"), READ);
        assert!(open.is_quiet(&store, &key));
        (0..2).for_each(|_| assert!(matches!(open.next_step(&mut store, key), DocumentStep::Blocked)));
        assert!(matches!(store.outbox.poll_effect(), Some(Effect::Load { .. })));
        assert!(store.outbox.poll_effect().is_none() && !open.is_quiet(&store, &key));
    }

    #[test]
    fn requests_wait_for_a_rewrite_and_for_its_batch() {
        let mut store = store();
        let (mut open, key) = (documents(&store), insert(&mut store, "stored"));
        open.push_waiter(key, &id("stored"), READ);
        open.begin_rewrite(&key);
        assert!(matches!(open.next_step(&mut store, key), DocumentStep::Blocked));
        open.end_load(&key);
        open.rewrite_record(&mut store, key);
        assert!(matches!(open.next_step(&mut store, key), DocumentStep::Blocked));
        assert!(store.outbox.poll_effect().is_none() && open.with_pending_writes(&store) == [key]);
    }
}
