//! The LRU cache of logs and content.

mod lru;

use std::collections::BTreeMap;
use std::ops::RangeBounds;

use self::lru::Lru;
use super::document::Open;
use crate::api::BatchId;
use crate::documents::{Document, DocumentId};
use crate::replication::store::records::DocKey;
use crate::sometimes;

/// Documents with waiters or pending writes are never evicted.
#[derive(Debug)]
pub(super) struct Cache<D> {
    documents: Lru<Slot<D>>,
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
    /// The value of `uses` at its last use.
    used: u64,
    log_weight: usize,
    content_weight: usize,
}

/// About 3,500 fields and elements in a full state, and ten times as many in the flat form.
const LARGE_BYTES: usize = 3 << 20;
/// The limit for large documents, in multiples of the limit for the others. By default it holds two of the largest.
const LARGE_SHARE: usize = 8;
const EVICTIONS_TRIED: usize = 16;
/// In a larger cache, an oldest document that is still in use indicates a burst, so searching on is futile.
const BURST_DOCUMENTS: usize = 2_048;

impl<D: Document> Cache<D> {
    pub(super) fn new(log_weight_max: usize, content_weight_max: usize) -> Self {
        Self {
            documents: Lru::default(),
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
        self.documents.keys_in(..).collect()
    }

    pub(super) fn first_in(&self, keys: impl RangeBounds<DocKey>) -> Option<DocKey> {
        self.documents.keys_in(keys).next()
    }

    pub(super) fn remove(&mut self, key: &DocKey) {
        if let Some(slot) = self.documents.remove(key) {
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
        let new = || Slot { open: Open::new(id.clone()), used: 0, log_weight: 0, content_weight: 0 };
        let slot = self.documents.touch(key, new);
        slot.used = self.uses;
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
            let Some((oldest, open)) = self.next_victim(key) else { return };
            if open.is_idle() && !open.batch.is_some_and(&pending) {
                sometimes!("evicted");
                self.remove(&oldest);
                continue;
            }
            sometimes!("spared");
            let id = open.id.clone();
            self.touch(oldest, &id);
            if self.documents.len() > BURST_DOCUMENTS {
                return;
            }
        }
    }

    /// The least recently used document whose eviction helps.
    fn next_victim(&self, spared: &DocKey) -> Option<(DocKey, &Open<D>)> {
        let victim = if self.log_weight > self.log_weight_max || self.content_weight > self.content_weight_max {
            self.documents.oldest_first().find(|(key, _)| key != spared)
        } else if self.large.values().sum::<usize>() > self.content_weight_max.saturating_mul(LARGE_SHARE) {
            let others = self.large.keys().filter(|key| *key != spared);
            others.filter_map(|key| Some((*key, self.documents.get(key)?))).min_by_key(|(_, slot)| slot.used)
        } else {
            None
        };
        victim.map(|(key, slot)| (key, &slot.open))
    }

    pub(super) const fn weights(&self) -> [usize; 2] {
        [self.log_weight, self.content_weight]
    }
}
