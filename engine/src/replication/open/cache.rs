//! The LRU cache of logs and content.

use std::collections::BTreeMap;
use std::ops::RangeBounds;

use super::document::Open;
use crate::api::BatchId;
use crate::documents::{Document, DocumentId};
use crate::replication::store::records::DocKey;
use crate::sometimes;

/// Documents with waiters or pending writes are never evicted.
#[derive(Debug)]
pub(super) struct Cache<D> {
    documents: BTreeMap<DocKey, Slot<D>>,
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

#[derive(Debug)]
struct Slot<D> {
    open: Open<D>,
    /// Its place in `order`.
    used: u64,
    log_weight: usize,
    content_weight: usize,
}

/// About 3,500 fields and elements.
const LARGE_BYTES: usize = 3 << 20;
/// The limit for large documents, in multiples of the limit for the others. By default it holds two of the largest.
const LARGE_SHARE: usize = 8;
const EVICTIONS_TRIED: usize = 16;
/// In a larger cache, an oldest document that is still in use indicates a burst, so searching on is futile.
const BURST_DOCUMENTS: usize = 2_048;

impl<D: Document> Cache<D> {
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
        self.documents.get(key).map(|slot| &slot.open)
    }

    pub(super) fn get_mut(&mut self, key: &DocKey) -> Option<&mut Open<D>> {
        self.documents.get_mut(key).map(|slot| &mut slot.open)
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
        if let Some(slot) = self.documents.remove(key) {
            self.order.remove(&slot.used);
            self.log_weight -= slot.log_weight;
            self.content_weight -= slot.content_weight;
            self.large.remove(key);
        }
    }

    pub(super) fn remove_if_idle(&mut self, key: &DocKey) {
        if self.get(key).is_some_and(Open::is_idle) {
            self.remove(key);
        }
    }

    pub(super) fn touch(&mut self, key: DocKey, id: &DocumentId) -> &mut Open<D> {
        self.uses += 1;
        let uses = self.uses;
        let new = || Slot { open: Open::new(id.clone()), used: 0, log_weight: 0, content_weight: 0 };
        let slot = self.documents.entry(key).or_insert_with(new);
        self.order.remove(&slot.used);
        slot.used = uses;
        self.order.insert(uses, key);
        &mut slot.open
    }

    /// Updates a document's weight and evicts other documents as needed.
    pub(super) fn settle(&mut self, key: &DocKey, pending: impl Fn(BatchId) -> bool) {
        if let Some(slot) = self.documents.get_mut(key) {
            let (log, mut content) = slot.open.weigh();
            if content >= LARGE_BYTES {
                self.large.insert(*key, std::mem::take(&mut content));
            } else {
                self.large.remove(key);
            }
            self.log_weight = self.log_weight - slot.log_weight + log;
            self.content_weight = self.content_weight - slot.content_weight + content;
            (slot.log_weight, slot.content_weight) = (log, content);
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
        self.large
            .keys()
            .filter(|key| *key != spared)
            .filter_map(|key| Some((self.documents.get(key)?.used, *key)))
            .min()
    }

    pub(super) const fn weights(&self) -> [usize; 2] {
        [self.log_weight, self.content_weight]
    }

    fn evict(&mut self, key: DocKey, pending: &impl Fn(BatchId) -> bool) {
        let Some(slot) = self.documents.get_mut(&key) else { return };
        if slot.open.is_idle() && !slot.open.batch.is_some_and(pending) {
            self.log_weight -= slot.log_weight;
            self.content_weight -= slot.content_weight;
            self.large.remove(&key);
            sometimes!("evicted");
            self.documents.remove(&key);
            return;
        }
        sometimes!("spared");
        self.uses += 1;
        slot.used = self.uses;
        self.order.insert(self.uses, key);
    }
}
