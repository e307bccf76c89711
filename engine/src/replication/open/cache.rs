//! The LRU cache of logs and content.
//!
//! A document's `weight` is its approximate size in memory. The cache has three limits: for all logs, for the content
//! of large documents, and for the other content.

mod lru;

use std::collections::BTreeMap;
use std::ops::RangeBounds;

use self::lru::Lru;
use super::document::{OpenDocument, Weight};
use crate::api::BatchId;
use crate::documents::{Document, DocumentId};
use crate::marks::upkeep;
use crate::replication::store::new_documents::PendingDocuments;
use crate::replication::store::records::DocKey;
use crate::{knob, sometimes};

/// The open documents. A document with queued requests or pending writes is never evicted.
#[derive(Debug)]
pub(super) struct Cache<D> {
    documents: Lru<CacheEntry<D>>,
    /// A document of this set opens with the batch that creates it, so it loads only once that is durable.
    pub(super) unopened: PendingDocuments,
    /// Counts the calls of [`Cache::touch`].
    uses: u64,
    log_weight: usize,
    /// The weight of all content but that of the `large` documents.
    content_weight: usize,
    /// The content weights of the large documents. They have a limit of their own, or two of them would evict each
    /// other and all the rest.
    large: BTreeMap<DocKey, usize>,
    log_weight_max: usize,
    content_weight_max: usize,
}

/// A document, and what it has added to the cache's totals.
#[derive(Debug)]
struct CacheEntry<D> {
    open: OpenDocument<D>,
    /// The value of `uses` at its last use.
    used: u64,
    log_weight: usize,
    content_weight: usize,
}

/// Content of this weight is large: about 35,000 fields and elements.
const LARGE_BYTES: usize = 3 << 20;
/// The limit for large documents, in multiples of the limit for the others. By default it holds two of the largest.
const LARGE_SHARE: usize = 2;
/// One call of [`Cache::settle`] looks at no more victims than this.
const EVICTIONS_TRIED: usize = 16;
/// In a larger cache, an oldest document that is still in use indicates a burst, so searching on is futile.
const BURST_DOCUMENTS: usize = 2_048;

impl<D: Document> Cache<D> {
    pub(super) fn new(log_weight_max: usize, content_weight_max: usize) -> Self {
        Self {
            documents: Lru::default(),
            unopened: PendingDocuments::default(),
            uses: 0,
            log_weight: 0,
            content_weight: 0,
            large: BTreeMap::new(),
            log_weight_max,
            content_weight_max,
        }
    }

    pub(super) fn get(&self, key: &DocKey) -> Option<&OpenDocument<D>> {
        self.documents.get(key).map(|entry| &entry.open)
    }

    pub(super) fn get_mut(&mut self, key: &DocKey) -> Option<&mut OpenDocument<D>> {
        self.documents.get_mut(key).map(|entry| &mut entry.open)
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
        if let Some(entry) = self.documents.remove(key) {
            self.log_weight -= entry.log_weight;
            self.content_weight -= entry.content_weight;
            self.large.remove(key);
            assert!(self.large.len() <= self.documents.len(), "only cached documents count as large");
        }
    }

    pub(super) fn remove_if_idle(&mut self, key: &DocKey) {
        if self.get(key).is_some_and(OpenDocument::is_idle) {
            self.remove(key);
        }
    }

    /// Marks a document as the most recently used, and opens it if necessary.
    pub(super) fn touch(&mut self, key: DocKey, id: &DocumentId) -> &mut OpenDocument<D> {
        self.uses += 1;
        let new = || {
            let mut open = OpenDocument::new(id.clone());
            open.batch = self.unopened.batch_of(&key);
            upkeep!("opened while being created", open.batch.is_some());
            CacheEntry { open, used: 0, log_weight: 0, content_weight: 0 }
        };
        let entry = self.documents.touch(key, new);
        entry.used = self.uses;
        &mut entry.open
    }

    /// Updates a document's weight and evicts other documents as needed.
    pub(super) fn settle(&mut self, key: &DocKey, is_pending: impl Fn(BatchId) -> bool) {
        self.reweigh(key);

        for _ in 0..EVICTIONS_TRIED {
            let Some((victim, open)) = self.next_victim(key) else { return };
            if open.is_idle() && !open.batch.is_some_and(&is_pending) {
                // Storage has all changes of this document, and nothing waits for it.
                sometimes!("evicted");
                self.remove(&victim);
                continue;
            }

            // The victim is in use. It becomes the newest, so that the next attempt finds another one.
            sometimes!("spared");
            let id = open.id.clone();
            self.touch(victim, &id);
            if self.documents.len() > BURST_DOCUMENTS {
                return;
            }
        }
    }

    /// Replaces a document's share of the totals with its current weight.
    fn reweigh(&mut self, key: &DocKey) {
        let Some(entry) = self.documents.get_mut(key) else { return };
        self.log_weight -= entry.log_weight;
        self.content_weight -= entry.content_weight;

        entry.open.free_empty_queues();
        let weight = entry.open.weigh();
        entry.log_weight = weight.log_bytes;
        if weight.content_bytes >= knob!("large_document_bytes", LARGE_BYTES) {
            entry.content_weight = 0;
            self.large.insert(*key, weight.content_bytes);
        } else {
            entry.content_weight = weight.content_bytes;
            self.large.remove(key);
        }

        self.log_weight += entry.log_weight;
        self.content_weight += entry.content_weight;
    }

    /// The least recently used document whose eviction helps.
    fn next_victim(&self, spared: &DocKey) -> Option<(DocKey, &OpenDocument<D>)> {
        let victim = if self.log_weight > self.log_weight_max || self.content_weight > self.content_weight_max {
            self.documents.oldest_first().find(|(key, _)| key != spared)
        } else if self.large.values().sum::<usize>() > self.content_weight_max.saturating_mul(LARGE_SHARE) {
            let others = self.large.keys().filter(|key| *key != spared);
            others.filter_map(|key| Some((*key, self.documents.get(key)?))).min_by_key(|(_, entry)| entry.used)
        } else {
            None
        };
        victim.map(|(key, entry)| (key, &entry.open))
    }

    /// The total weight, without the content of large documents.
    pub(super) const fn weight(&self) -> Weight {
        Weight { log_bytes: self.log_weight, content_bytes: self.content_weight }
    }
}
