//! Reads documents as JSON from the store, without the engine. `docs/decisions/stored-values.md` states the laws.
//!
//! The driver publishes through a [`ValuePublisher`] the index position that the engine has reached. Each update of a
//! document has such a position, and the disk can be ahead of the engine. So a read takes a stored value only if the
//! engine has reached its update, and otherwise asks the engine. The [backfill](super::backfill) then stores the
//! missing value.
//!
//! This module checks nothing else. The engine removes a stored value with each change that outdates it, and stores
//! none while reads must wait or fail, as `engine/src/replication/replica/values.rs` explains.

use std::collections::{BTreeSet, VecDeque};
use std::mem;
use std::ops::ControlFlow;
use std::panic::AssertUnwindSafe;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, OnceLock, PoisonError, Weak};

use bytes::Bytes;
use knot_engine::documents::{Creations, DocumentId};
use knot_engine::{Etag, StoredValue, ValueLocator, ValueView, Wall};
use tokio::sync::Notify;

use super::queues::Channels;
use super::{ServerEngine, Stopped};
use crate::storage::{Place, Storage, StoreStats, ValueRows};

/// Documents per call of [`StoredValues::find`].
const LOOKUPS_MAX: usize = 512;
/// Soft limit of such a call: the last value may exceed it.
const LOOKUP_BYTES_MAX: usize = 64 << 10;
/// Such a call reads this many documents first, to learn their size.
const FIRST_LOOKUPS: usize = 8;
/// So few lookups cost less than a handoff to another thread.
const INLINE_LOOKUPS_MAX: usize = 16;
/// The limit on documents that wait for the backfill. Further ones are left to its scan, or to their next read.
const MISSES_MAX: usize = 1_024;

/// A live document with its value as text.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct DocumentJson {
    /// The document's state.
    pub etag: Etag,
    /// The time of its latest change.
    pub modified: Wall,
    /// Compact JSON, without line breaks.
    pub json: Bytes,
    /// False if the document certainly has no deadline.
    pub may_expire: bool,
    /// False if the document certainly has no conflicts.
    pub may_conflict: bool,
}

impl From<StoredValue> for DocumentJson {
    fn from(StoredValue { etag, modified, json, expires, is_conflict_free, .. }: StoredValue) -> Self {
        Self { etag, modified, json, may_expire: expires, may_conflict: !is_conflict_free }
    }
}

/// What the handles of a node share with its driver.
#[derive(Debug, Default)]
pub(super) struct StoredValues {
    /// Weak, because a handle may outlive its node and must not keep the files open. It is only read.
    storage: OnceLock<AssertUnwindSafe<Weak<dyn Storage>>>,
    /// Computes a document's *place*, the key of its rows in the store.
    locator: OnceLock<ValueLocator>,
    /// Values up to this sequence number may be served. Zero allows none.
    sequence: AtomicU64,
    served: AtomicU64,
    /// Documents that the engine has just read because they have no stored value.
    misses: Mutex<BTreeSet<DocumentId>>,
    has_misses: Notify,
}

/// What a lookup needs, while values may be served.
struct ValueSource<'a> {
    storage: Arc<dyn Storage>,
    locator: &'a ValueLocator,
    /// Values up to this sequence number may be served.
    sequence: u64,
}

impl StoredValues {
    pub(super) fn publisher(self: &Arc<Self>, storage: Arc<dyn Storage>) -> ValuePublisher {
        ValuePublisher { values: self.clone(), storage, keeps_values: false }
    }

    /// Like [`StoredValues::find`], and counts the values as served.
    pub(super) async fn serve(
        self: &Arc<Self>,
        channels: &Channels,
        ids: impl Iterator<Item = &DocumentId>,
    ) -> Result<VecDeque<Option<DocumentJson>>, Stopped> {
        let found = self.find(channels, ids).await?;
        self.served.fetch_add(found.iter().flatten().count() as u64, Ordering::Relaxed);
        Ok(found.into_iter().map(|value| value.map(DocumentJson::from)).collect())
    }

    /// Looks up the stored values of the first of `ids`, in order. It answers for at least one, if there are any.
    pub(super) async fn find(
        self: &Arc<Self>,
        channels: &Channels,
        ids: impl Iterator<Item = &DocumentId>,
    ) -> Result<VecDeque<Option<StoredValue>>, Stopped> {
        let ids: Vec<DocumentId> = ids.take(LOOKUPS_MAX).cloned().collect();

        // Try on this task first, as far as memory and the page cache reach.
        if ids.len() <= INLINE_LOOKUPS_MAX || !self.is_open() {
            let found = self.look_up(&ids, false);
            if !found.is_empty() || ids.is_empty() {
                return Ok(found);
            }
        }

        let values = self.clone();
        channels.with_storage(move |_| values.look_up(&ids, true)).await
    }

    /// Passes the values of the first of `places` to `visit`, until that breaks or a value is missing. It may block.
    pub(super) fn serve_while(&self, places: &[Place], mut visit: impl FnMut(&ValueView<'_>) -> ControlFlow<()>) {
        let Some(source) = self.source() else { return };

        let mut served = 0;
        source.visit(places, true, |_, value| {
            let Some(value) = value else { return ControlFlow::Break(()) };
            served += 1;
            visit(&value)
        });
        self.served.fetch_add(served, Ordering::Relaxed);
    }

    /// Compares PUTs with the stored values of their documents, unless those seem to be new.
    pub(super) async fn compare(
        self: &Arc<Self>,
        channels: &Channels,
        mut puts: Creations,
    ) -> Result<Creations, Stopped> {
        // An import mostly has either new or known documents, and the engine is right either way.
        let has_value = |id: &DocumentId| self.is_open() && !self.lacks(id);
        if !puts.ids().next().is_some_and(has_value) && !puts.ids().next_back().is_some_and(has_value) {
            return Ok(puts);
        }

        let values = self.clone();
        let compare = move |_: &dyn Storage| {
            if let Some(source) = values.source() {
                let places: Vec<Place> = puts.ids().map_while(|id| source.locator.place(id)).collect();
                source.visit(&places, true, |index, value| {
                    if let Some(value) = value {
                        puts.compare(index, value.json, value.sequence, value.is_conflict_free);
                    }
                    ControlFlow::Continue(())
                });
            }
            puts
        };
        channels.with_storage(compare).await
    }

    pub(super) fn served(&self) -> u64 {
        self.served.load(Ordering::Relaxed)
    }

    pub(super) fn store_stats(&self) -> Option<StoreStats> {
        self.storage.get()?.upgrade()?.stats()
    }

    /// The engine has read a document that has no stored value.
    pub(super) fn record_miss(&self, id: DocumentId) {
        if !self.is_open() {
            return;
        }

        let mut documents = self.misses.lock().unwrap_or_else(PoisonError::into_inner);
        if documents.is_empty() {
            self.has_misses.notify_one();
        }
        if documents.len() < MISSES_MAX {
            documents.insert(id);
        }
    }

    /// Waits until [`StoredValues::take_misses`] has a document.
    pub(super) async fn await_misses(&self) {
        self.has_misses.notified().await;
    }

    pub(super) fn take_misses(&self) -> Vec<DocumentId> {
        let misses = mem::take(&mut *self.misses.lock().unwrap_or_else(PoisonError::into_inner));
        misses.into_iter().collect()
    }

    /// `None` while no value may be served.
    fn source(&self) -> Option<ValueSource<'_>> {
        let sequence = self.sequence.load(Ordering::Acquire);
        if sequence == 0 {
            return None;
        }
        Some(ValueSource { storage: self.storage.get()?.upgrade()?, locator: self.locator.get()?, sequence })
    }

    /// Whether any value may be served.
    fn is_open(&self) -> bool {
        self.sequence.load(Ordering::Acquire) > 0
    }

    pub(super) fn has_spare_room(&self) -> bool {
        self.source().is_some_and(|source| source.storage.has_spare_room())
    }

    /// Whether the document should have a stored value, and has none. Never blocks.
    pub(super) fn lacks(&self, id: &DocumentId) -> bool {
        let Some(source) = self.source() else { return false };
        source.locator.place(id).is_some_and(|place| !source.storage.has_value(&place))
    }

    /// Answers for the first of `ids`. Unless `may_block`, it stops where it would need the disk.
    fn look_up(&self, ids: &[DocumentId], may_block: bool) -> VecDeque<Option<StoredValue>> {
        let Some(source) = self.source() else { return ids.iter().map(|_| None).collect() };

        let mut found = VecDeque::with_capacity(ids.len());
        let mut bytes = 0;
        while found.len() < ids.len() && bytes < LOOKUP_BYTES_MAX {
            // The store locates all documents of a round before it reads one, so ask only for those that should fit.
            let room_bytes = LOOKUP_BYTES_MAX - bytes;
            let fitting = (room_bytes * found.len()).checked_div(bytes).map_or(FIRST_LOOKUPS, |count| count + 1);
            let values = source.read(ids[found.len()..].iter().take(fitting), room_bytes, may_block);
            if values.is_empty() {
                break;
            }

            bytes += values.iter().flatten().map(|value| value.json.len()).sum::<usize>();
            found.extend(values);
        }
        found
    }
}

impl ValueSource<'_> {
    /// Answers for the first of `ids`, which must not be empty. It answers for none only if that would block.
    fn read<'a>(
        &self,
        ids: impl Iterator<Item = &'a DocumentId>,
        bytes_max: usize,
        may_block: bool,
    ) -> Vec<Option<StoredValue>> {
        let places: Vec<_> = ids.map_while(|id| self.locator.place(id)).collect();
        if places.is_empty() {
            // Only the engine may answer for the first document.
            return vec![None];
        }

        let mut values = Vec::with_capacity(places.len());
        let mut bytes = 0;
        self.visit(&places, may_block, |_, value| {
            bytes += value.as_ref().map_or(0, |value| value.json.len());
            values.push(value.map(|value| value.to_stored(Bytes::copy_from_slice(value.json))));
            if bytes < bytes_max { ControlFlow::Continue(()) } else { ControlFlow::Break(()) }
        });
        values
    }

    /// Visits the values of `places` with their indexes, until `visit` breaks. Unless `may_block`, it stops where it
    /// would need the disk. Lists, feeds, exports and single reads all get their values here.
    fn visit(
        &self,
        places: &[Place],
        may_block: bool,
        mut visit: impl FnMut(usize, Option<ValueView<'_>>) -> ControlFlow<()>,
    ) {
        let mut index = 0;
        let mut flow = ControlFlow::Continue(());
        while index < places.len() && flow.is_continue() {
            self.storage.visit_values(&places[index..], may_block, &mut |rows| {
                flow = match rows {
                    ValueRows::Found { record, value } => {
                        // The store can be ahead of the engine, and a read must not show what a later list would lack.
                        let value = ValueView::read(&places[index], record, value);
                        visit(index, value.filter(|value| value.sequence <= self.sequence))
                    }
                    ValueRows::WouldBlock if !may_block => ControlFlow::Break(()),
                    ValueRows::WouldBlock | ValueRows::Missing => visit(index, None),
                };
                index += 1;
                flow
            });
        }
    }
}

/// The driver's end. When it is dropped, all reads go to the engine again, and so learn that it has stopped.
pub(crate) struct ValuePublisher {
    values: Arc<StoredValues>,
    storage: Arc<dyn Storage>,
    /// The engine has been told to store values.
    keeps_values: bool,
}

impl ValuePublisher {
    /// Lets reads take the values that the engine's index covers. Call it before the engine's outputs are performed, so
    /// that an acknowledged write can be read from the store.
    pub(crate) fn publish(&mut self, engine: &mut ServerEngine) {
        if !self.keeps_values {
            self.values.storage.get_or_init(|| AssertUnwindSafe(Arc::downgrade(&self.storage)));
            // A store that is migrating keeps values only afterwards.
            if !self.storage.keeps_values() {
                return;
            }
            self.keeps_values = true;
            engine.keep_values();
        }

        let sequence = engine.value_sequence().unwrap_or(0);
        if sequence == self.values.sequence.load(Ordering::Relaxed) {
            return;
        }
        self.values.locator.get_or_init(|| engine.value_locator());
        self.values.sequence.store(sequence, Ordering::Release);
    }
}

impl Drop for ValuePublisher {
    fn drop(&mut self) {
        self.values.sequence.store(0, Ordering::Release);
    }
}
