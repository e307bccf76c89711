//! The LRU cache of logs and content.

use std::collections::{BTreeMap, VecDeque};
use std::ops::RangeBounds;

use bytes::Bytes;

use super::base::Base;
use super::maintenance::Task;
use super::records::{DocKey, DocumentRecord};
use super::replica::Ticket;
use crate::api::{BatchId, EditId, EditRequest, LoadId, ReadId, Review};
use crate::documents::gate::Log;
use crate::documents::{Document, DocumentId, Editor, IdempotencyKey};
use crate::identity::{ChangeHash, NodeId};
use crate::sometimes;
use crate::storage::Write;
use crate::time::Wall;

/// A request that needs the content.
#[derive(Debug)]
pub(super) enum Waiter {
    Edit {
        id: EditId,
        request: Box<EditRequest>,
        editor: Option<Editor>,
        once: Option<IdempotencyKey>,
        wall: Wall,
    },
    Read {
        id: ReadId,
        conflicts: bool,
    },
    /// `tried` is filled once the log is reloaded.
    Review {
        id: ReadId,
        review: Review,
        begun: bool,
        tried: Vec<ChangeHash>,
    },
    /// Merges the unplaced edit of this number.
    Place(u64),
    Scrub,
}

#[derive(Debug)]
pub(super) struct Incoming {
    pub(super) chunk: Bytes,
    pub(super) ticket: Option<Ticket>,
    pub(super) from: Option<NodeId>,
    pub(super) origin: Origin,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Origin {
    Here,
    Push,
    Repair,
    Leaf,
}

#[derive(Debug)]
pub(super) enum Content<D> {
    Absent,
    Ready(D),
    /// Lent to this job.
    InJob(u64),
}

#[derive(Debug)]
pub(super) struct Open<D> {
    pub(super) id: DocumentId,
    /// Includes changes that are not durable yet.
    pub(super) log: Option<Log>,
    /// Present while `log` begins at the document's base.
    pub(super) base: Option<Box<Base>>,
    pub(super) content: Content<D>,
    pub(super) record: Option<DocumentRecord>,
    /// Changes not yet in `content`, with their log indexes.
    pub(super) unapplied: Vec<(usize, Bytes)>,
    pub(super) load: Option<LoadId>,
    pub(super) waiters: VecDeque<Waiter>,
    pub(super) incoming: VecDeque<Incoming>,
    pub(super) tasks: VecDeque<Task>,
    /// Compaction needs the content.
    pub(super) wants_content: bool,
    pub(super) trials_awaited: u8,
    /// The last batch that writes this document.
    pub(super) batch: Option<BatchId>,
    /// Load the full log, ignoring snapshots.
    pub(super) is_whole: bool,
    /// Load from a snapshot before this index.
    pub(super) start_before: Option<usize>,
    /// Replaces snapshots later than the log's start. Written with the next change or snapshot.
    pub(super) outdated_snapshots: Vec<Write>,
    /// Raises the compaction threshold.
    pub(super) changes_max: usize,
    /// Raises the number of changes that compaction keeps.
    pub(super) changes_kept: usize,
    used: u64,
    log_weight: usize,
    content_weight: usize,
}

/// Documents with waiters or pending writes are never evicted.
#[derive(Debug)]
pub(super) struct OpenDocuments<D> {
    documents: BTreeMap<DocKey, Open<D>>,
    order: BTreeMap<u64, DocKey>,
    uses: u64,
    log_weight: usize,
    /// Without the `large` documents.
    content_weight: usize,
    /// Their weights. They have a limit of their own, or two of them would evict each other and all the rest.
    large: BTreeMap<DocKey, usize>,
    log_weight_max: usize,
    content_weight_max: usize,
}

/// About 3,500 fields and elements.
const LARGE_BYTES: usize = 3 << 20;
/// The limit for large documents, in multiples of the limit for the others. By default it holds two of the largest.
const LARGE_SHARE: usize = 8;
const EVICTIONS_TRIED: usize = 16;
/// In a larger cache, an oldest document that is still in use indicates a burst, so searching on is futile.
const BURST_DOCUMENTS: usize = 2_048;

impl<D: Document> OpenDocuments<D> {
    pub(super) fn new(log_weight_max: usize, content_weight_max: usize) -> Self {
        Self {
            documents: BTreeMap::new(),
            order: BTreeMap::new(),
            uses: 0,
            log_weight: 0,
            content_weight: 0,
            large: BTreeMap::new(),
            log_weight_max,
            content_weight_max,
        }
    }

    pub(super) fn get(&self, key: &DocKey) -> Option<&Open<D>> {
        self.documents.get(key)
    }

    pub(super) fn get_mut(&mut self, key: &DocKey) -> Option<&mut Open<D>> {
        self.documents.get_mut(key)
    }

    pub(super) fn len(&self) -> usize {
        self.documents.len()
    }

    pub(super) fn keys(&self) -> Vec<DocKey> {
        self.documents.keys().copied().collect()
    }

    pub(super) fn first_in(&self, keys: impl RangeBounds<DocKey>) -> Option<DocKey> {
        self.documents.range(keys).next().map(|(key, _)| *key)
    }

    pub(super) fn remove(&mut self, key: &DocKey) {
        if let Some(open) = self.documents.remove(key) {
            self.order.remove(&open.used);
            self.log_weight -= open.log_weight;
            self.content_weight -= open.content_weight;
            self.large.remove(key);
        }
    }

    pub(super) fn remove_if_idle(&mut self, key: &DocKey) {
        if self.documents.get(key).is_some_and(Open::is_idle) {
            self.remove(key);
        }
    }

    pub(super) fn touch(&mut self, key: DocKey, id: &DocumentId) -> &mut Open<D> {
        self.uses += 1;
        let uses = self.uses;
        let open = self.documents.entry(key).or_insert_with(|| Open::new(id.clone()));
        self.order.remove(&open.used);
        open.used = uses;
        self.order.insert(uses, key);
        open
    }

    /// Updates a document's weight and evicts other documents as needed.
    pub(super) fn settle(&mut self, key: &DocKey, pending: impl Fn(BatchId) -> bool) {
        if let Some(open) = self.documents.get_mut(key) {
            let (log, mut content) = open.weigh();
            if content >= LARGE_BYTES {
                self.large.insert(*key, std::mem::take(&mut content));
            } else {
                self.large.remove(key);
            }
            self.log_weight = self.log_weight - open.log_weight + log;
            self.content_weight = self.content_weight - open.content_weight + content;
            (open.log_weight, open.content_weight) = (log, content);
        }
        for _ in 0..EVICTIONS_TRIED {
            let Some((used, oldest)) = self.next_victim(key) else { return };
            self.order.remove(&used);
            let documents = self.documents.len();
            self.evict(oldest, &pending);
            if self.documents.len() == documents && documents > BURST_DOCUMENTS {
                return;
            }
        }
    }

    /// The least recently used document whose eviction helps, and its place in `order`.
    fn next_victim(&self, spared: &DocKey) -> Option<(u64, DocKey)> {
        if self.log_weight > self.log_weight_max || self.content_weight > self.content_weight_max {
            return self.order.iter().find(|(_, key)| *key != spared).map(|(used, key)| (*used, *key));
        }
        (self.large.values().sum::<usize>() > self.content_weight_max.saturating_mul(LARGE_SHARE)).then_some(())?;
        self.large.keys().filter(|key| *key != spared).filter_map(|key| Some((self.get(key)?.used, *key))).min()
    }

    pub(super) const fn weights(&self) -> [usize; 2] {
        [self.log_weight, self.content_weight]
    }

    fn evict(&mut self, key: DocKey, pending: &impl Fn(BatchId) -> bool) {
        let Some(open) = self.documents.get_mut(&key) else { return };
        if open.is_idle() && !open.batch.is_some_and(pending) {
            self.log_weight -= open.log_weight;
            self.content_weight -= open.content_weight;
            self.large.remove(&key);
            sometimes!("evicted");
            self.documents.remove(&key);
            return;
        }
        sometimes!("spared");
        self.uses += 1;
        open.used = self.uses;
        self.order.insert(self.uses, key);
    }
}

impl<D: Document> Open<D> {
    fn new(id: DocumentId) -> Self {
        Self {
            id,
            log: None,
            base: None,
            tasks: VecDeque::new(),
            wants_content: false,
            trials_awaited: 0,
            content: Content::Absent,
            record: None,
            unapplied: Vec::new(),
            load: None,
            waiters: VecDeque::new(),
            incoming: VecDeque::new(),
            batch: None,
            is_whole: false,
            start_before: None,
            outdated_snapshots: Vec::new(),
            changes_max: 0,
            changes_kept: 0,
            used: 0,
            log_weight: 0,
            content_weight: 0,
        }
    }

    pub(super) fn is_awaited(&self) -> bool {
        !self.waiters.is_empty() || !self.incoming.is_empty() || !self.tasks.is_empty() || self.wants_content
    }

    fn is_idle(&self) -> bool {
        self.load.is_none() && !self.is_awaited() && !matches!(self.content, Content::InJob(_))
    }

    fn weigh(&self) -> (usize, usize) {
        let unapplied: usize = self.unapplied.iter().map(|(_, chunk)| chunk.len()).sum();
        let content = match &self.content {
            Content::Ready(document) => document.weight(),
            Content::Absent | Content::InJob(_) => 0,
        };
        (
            OPEN_BYTES + self.log.as_ref().map_or(0, Log::weight),
            content + unapplied + self.base.as_deref().map_or(0, Base::weight),
        )
    }

    /// Forces a reload from storage.
    pub(super) fn reset(&mut self) {
        self.log = None;
        self.base = None;
        self.start_before = None;
        self.outdated_snapshots.clear();
        self.wants_content = false;
        self.content = Content::Absent;
        self.record = None;
        self.unapplied.clear();
        self.batch = None;
    }
}

/// Overhead per entry: 600 bytes in a map two-thirds full, plus its LRU slot.
const OPEN_BYTES: usize = 1_024;
