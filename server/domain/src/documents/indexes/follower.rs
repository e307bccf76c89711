//! Builds the declared indexes, and updates them from the change stream.
//!
//! Both read a document's current value and index that. They take turns on one task, so the later read always wins,
//! and a document that changes during a build is read again when the stream names it.
//!
//! A collection's settings *declare* its indexes. If the stream lags, a document can be purged before the task has seen
//! its delete. A *sweep* then goes through the indexes shard by shard, and removes the purged documents.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, PoisonError, RwLock, RwLockWriteGuard};
use std::time::Duration;

use knot_api::ExactValue;
use knot_engine::documents::{DocumentId, Scope};
use knot_engine::knob;
use knot_engine::{ReadError, Summary, Wall};
use knot_node::handle::{BusyWait, ChangeStream, Handle, Stopped};
use serde_json::Value;
use tokio::sync::broadcast::error::RecvError;
use tokio::sync::{mpsc, oneshot};
use tokio::time::sleep;

use super::{BuiltIndex, IndexState, ScopedCollection};
use crate::accounts::OWN_COLLECTIONS;
use crate::collections::{Collections, is_settings};
use crate::documents::search::{Index, IndexedField, Subject};

/// The estimated memory of all indexes together.
const BYTES_MAX: usize = 2 << 30;
/// Documents in one step. A query may wait for one step of a build.
const PAGE: usize = 256;
/// Without a query, updates gather this long.
const GATHER: Duration = Duration::from_millis(100);

pub(super) struct Follower {
    handle: Handle,
    collections: Collections,
    scopes: [Scope; 2],
    built: Arc<RwLock<BTreeMap<ScopedCollection, BuiltIndex>>>,
    /// The indexes whose build may be unfinished.
    building: BTreeSet<ScopedCollection>,
    /// The estimated memory of all indexes.
    bytes: usize,
    /// Documents may have been purged before the stream showed their deletes. Holds the next shard to look through.
    sweep: Option<usize>,
}

impl Follower {
    pub(super) const fn new(
        handle: Handle,
        collections: Collections,
        scopes: [Scope; 2],
        built: Arc<RwLock<BTreeMap<ScopedCollection, BuiltIndex>>>,
    ) -> Self {
        Self { handle, collections, scopes, built, building: BTreeSet::new(), bytes: 0, sweep: None }
    }

    /// Answers each of `waiting` once the indexes have every update from before its arrival.
    pub(super) async fn run(mut self, mut waiting: mpsc::Receiver<oneshot::Sender<()>>) -> Result<(), Stopped> {
        // Without indexes, only a new declaration matters, and other writes must not wake this task.
        let mut declarations = self.handle.system_changes(0);
        let mut queries = Vec::new();
        loop {
            let sequence = self.handle.sequence().await?;
            for (name, fields) in self.collections.indexes().await? {
                self.declare(&name, &fields);
            }
            self.follow_while_indexed(sequence, &mut waiting, &mut queries).await?;

            answer(&mut queries);
            queries.extend(wait_for_work(&mut waiting, &mut declarations, is_settings).await?);
        }
    }

    /// Applies the updates after `sequence` until no index is declared. `queries` have left `waiting`, and need
    /// answers.
    async fn follow_while_indexed(
        &mut self,
        sequence: u64,
        waiting: &mut mpsc::Receiver<oneshot::Sender<()>>,
        queries: &mut Vec<oneshot::Sender<()>>,
    ) -> Result<(), Stopped> {
        let mut changes = self.handle.changes(sequence);
        while !self.lock_indexes().is_empty() {
            while let Ok(query) = waiting.try_recv() {
                queries.push(query);
            }
            self.catch_up(&mut changes).await?;
            answer(queries);

            let has_worked = self.build_step().await? || self.sweep_step().await?;
            if !has_worked {
                // An update only ends the wait. The next catch-up must still read it.
                let cursor = changes.cursor();
                queries.extend(wait_for_work(waiting, &mut changes, |_| true).await?);
                changes.seek(cursor);
            }
        }
        Ok(())
    }

    /// Applies all updates after the stream's cursor. Only the last page proves that no update is left, because a
    /// document that changes again moves to the end.
    async fn catch_up(&mut self, changes: &mut ChangeStream) -> Result<(), Stopped> {
        loop {
            let mut page = changes.next_page(knob!("page_documents", PAGE)).await?;
            // The stream names each change of settings, because their records are never purged.
            for summary in page.changes.iter().filter(|summary| is_settings(&summary.id)) {
                let name = summary.id.key();
                let fields = self.collections.get(name).await?.indexes;
                if !name.starts_with(OWN_COLLECTIONS) {
                    self.declare(name, &fields);
                }
            }
            if page.may_miss_deletes {
                self.set_sweep(Some(0));
            }

            self.retain_indexed(&mut page.changes);
            self.update(&page.changes).await?;
            if !page.has_more {
                return Ok(());
            }
        }
    }

    /// Keeps only the updates of collections whose index is ready or being built.
    fn retain_indexed(&self, changes: &mut Vec<Summary>) {
        let all = self.lock_indexes();
        let is_indexed =
            |id: &DocumentId| all.get(&collection_of(id)).is_some_and(|built| built.state != IndexState::TooLarge);
        changes.retain(|summary| !all.is_empty() && is_indexed(&summary.id));
    }

    /// Gives a collection the indexes of these fields, unless it has them. Without any field, it drops its indexes.
    fn declare(&mut self, name: &str, declared: &BTreeSet<String>) {
        // A later release may know more forms of fields.
        let fields: Vec<IndexedField> = declared.iter().filter_map(|field| IndexedField::parse(field).ok()).collect();
        for scope in self.scopes.clone() {
            let scoped = (scope, Arc::from(name));
            if declared.is_empty() {
                self.replace(scoped, None);
            } else if self.lock_indexes().get(&scoped).is_none_or(|built| built.index.fields() != fields) {
                self.building.insert(scoped.clone());
                self.replace(scoped, Some(BuiltIndex::empty(fields.clone(), IndexState::Building(None))));
            }
        }
    }

    /// Replaces an index by an empty one, or removes it.
    fn replace(&mut self, scoped: ScopedCollection, empty: Option<BuiltIndex>) {
        // The lock ends before `old` is dropped: freeing a large index takes a while, and queries must not wait for it.
        let old = match empty {
            Some(empty) => self.lock_indexes().insert(scoped, empty),
            None => self.lock_indexes().remove(&scoped),
        };
        self.bytes -= old.map_or(0, |old| old.index.bytes());
    }

    /// Changes an index, if the document's collection has one.
    fn edit_index(&mut self, id: &DocumentId, edit: impl FnOnce(&mut Index)) {
        let mut all = self.built.write().unwrap_or_else(PoisonError::into_inner);
        let Some(BuiltIndex { index, .. }) = all.get_mut(&collection_of(id)) else { return };
        self.bytes -= index.bytes();
        edit(index);
        self.bytes += index.bytes();
    }

    /// Adds one page of documents to an index that is being built. Returns false if no build is left.
    async fn build_step(&mut self) -> Result<bool, Stopped> {
        let Some(scoped) = self.building.first().cloned() else { return Ok(false) };
        let state = self.lock_indexes().get(&scoped).map(|built| built.state.clone());
        let Some(IndexState::Building(after)) = state else {
            self.building.remove(&scoped);
            return Ok(true);
        };

        let (scope, name) = scoped.clone();
        let size = knob!("page_documents", PAGE);
        let page = self.handle.query(move |engine, _| engine.list(&scope, &name, "", after.as_deref(), size)).await?;
        self.update(&page).await?;

        // The update may have dropped the index for its size.
        if let Some(built) = self.lock_indexes().get_mut(&scoped)
            && built.state != IndexState::TooLarge
        {
            built.state = match page.last() {
                Some(last) if page.len() == size => IndexState::Building(Some(last.id.key().to_owned())),
                Some(_) | None => IndexState::Ready,
            };
        }
        Ok(true)
    }

    /// Removes purged documents, which would otherwise stay candidates for ever. Returns false if there is no sweep.
    async fn sweep_step(&mut self) -> Result<bool, Stopped> {
        let Some(shard) = self.sweep.take() else { return Ok(false) };
        let mut documents = Vec::new();
        for ((scope, name), built) in self.lock_indexes().iter() {
            documents.extend(
                built.index.keys_of_shard(shard).filter_map(|key| DocumentId::new(scope.clone(), name, key).ok()),
            );
        }

        for id in self.handle.purged_among(&documents).await? {
            self.edit_index(&id, |index| index.remove(id.key()));
        }

        let next = shard + 1;
        self.set_sweep((next < Index::SHARDS).then_some(next));
        Ok(true)
    }

    fn set_sweep(&mut self, shard: Option<usize>) {
        self.sweep = shard;
        for built in self.lock_indexes().values_mut() {
            built.may_hold_purged = shard.is_some();
        }
    }

    /// Reads the current values of these documents, and indexes them.
    async fn update(&mut self, mut documents: &[Summary]) -> Result<(), Stopped> {
        while !documents.is_empty() {
            let ids: Vec<&DocumentId> = documents.iter().map(|summary| &summary.id).collect();
            let stored = self.handle.stored_json(ids.into_iter()).await?;
            let (read, rest) = documents.split_at(stored.len());
            for (summary, stored) in read.iter().zip(stored) {
                let value = match stored {
                    Some(stored) => ExactValue::parse(&stored.json)
                        .map(|value| (stored.modified, value))
                        .map_err(|_| ReadError::Unreadable),
                    // The stream names it again if it is recreated.
                    None if summary.deleted => Err(ReadError::NotFound),
                    None => self.load(&summary.id).await?,
                };
                self.index_document(&summary.id, value);
            }
            documents = rest;
        }

        self.enforce_limit();
        Ok(())
    }

    fn index_document(&mut self, id: &DocumentId, read: Result<(Wall, Value), ReadError>) {
        self.edit_index(id, |index| match read {
            Ok((modified, value)) => index.set(Subject { key: id.key(), modified, value: &value }),
            Err(ReadError::NotFound | ReadError::Gone { .. }) => index.remove(id.key()),
            Err(_) => index.set_unknown(id.key()),
        });
    }

    /// Asks the engine for the time of modification and the value of a document that has no stored value.
    async fn load(&self, id: &DocumentId) -> Result<Result<(Wall, Value), ReadError>, Stopped> {
        let read = Handle::read_waiting(BusyWait::Unbounded, || self.handle.read(id.clone(), false)).await?;
        Ok(read.map(|view| (view.summary.modified, view.value)))
    }

    /// Drops the largest index if all together take too much memory.
    fn enforce_limit(&mut self) {
        if self.bytes <= BYTES_MAX {
            return;
        }

        let all = self.lock_indexes();
        let Some((scoped, largest)) = all.iter().max_by_key(|(_, built)| built.index.bytes()) else { return };
        let (scope, name) = scoped.clone();
        let empty = BuiltIndex::empty(largest.index.fields().to_vec(), IndexState::TooLarge);
        drop(all);

        tracing::warn!(
            "the indexes of {scope}/{name} are dropped, because all indexes would exceed {} GiB",
            BYTES_MAX >> 30
        );
        self.replace((scope, name), Some(empty));
    }

    fn lock_indexes(&self) -> RwLockWriteGuard<'_, BTreeMap<ScopedCollection, BuiltIndex>> {
        self.built.write().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Waits for a query, or for an update that `matters`. Returns the query, if one has ended the wait.
async fn wait_for_work(
    waiting: &mut mpsc::Receiver<oneshot::Sender<()>>,
    changes: &mut ChangeStream,
    matters: fn(&DocumentId) -> bool,
) -> Result<Option<oneshot::Sender<()>>, Stopped> {
    let update = async {
        loop {
            match changes.recv().await {
                Err(RecvError::Closed) => return Err(Stopped),
                Ok(summary) if !matters(&summary.id) => {}
                Ok(_) | Err(RecvError::Lagged(_)) => break,
            }
        }
        sleep(GATHER).await;
        Ok(None)
    };
    tokio::select! {
        biased;
        query = waiting.recv() => query.map(Some).ok_or(Stopped),
        updated = update => updated,
    }
}

fn answer(queries: &mut Vec<oneshot::Sender<()>>) {
    for query in queries.drain(..) {
        // The query may have given up.
        let _ = query.send(());
    }
}

fn collection_of(id: &DocumentId) -> ScopedCollection {
    (id.scope().clone(), id.collection().into())
}
