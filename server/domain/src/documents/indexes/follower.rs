//! Builds the declared indexes, and updates them from the change stream.
//!
//! Both read a document's current value and index that. They take turns on one task, so the later read always wins,
//! and a document that changes during a build is read again when the stream names it.

use std::collections::BTreeMap;
use std::sync::{Arc, PoisonError, RwLock, RwLockWriteGuard};
use std::time::Duration;

use knot_api::ExactValue;
use knot_engine::documents::{DocumentId, Scope};
use knot_engine::{ReadError, Summary, Wall};
use knot_node::handle::{ChangeStream, Handle, Stopped};
use serde_json::Value;
use tokio::sync::broadcast::error::RecvError;
use tokio::sync::{mpsc, oneshot};
use tokio::time::sleep;

use super::{Built, IndexState, Place};
use crate::collections::{COLLECTION_SETTINGS, Collections};
use crate::documents::search::{Index, IndexedField, Subject};

/// The estimated memory of all indexes together.
const BYTES_MAX: usize = 2 << 30;
/// Documents in one step. A query may wait for one step of a build.
const PAGE: usize = 256;
/// Without a query, updates gather this long.
const GATHER: Duration = Duration::from_millis(100);
const BUSY_PAUSE: Duration = Duration::from_millis(20);

pub(super) struct Follower {
    handle: Handle,
    collections: Collections,
    zone: Scope,
    built: Arc<RwLock<BTreeMap<Place, Built>>>,
    /// Documents may have been purged before the stream showed their deletes. Holds the next part to look through.
    sweep: Option<usize>,
}

impl Follower {
    pub(super) const fn new(
        handle: Handle,
        collections: Collections,
        zone: Scope,
        built: Arc<RwLock<BTreeMap<Place, Built>>>,
    ) -> Self {
        Self { handle, collections, zone, built, sweep: None }
    }

    /// Answers each of `waiting` once the indexes have every update from before its arrival.
    pub(super) async fn run(mut self, mut waiting: mpsc::Receiver<oneshot::Sender<()>>) -> Result<(), Stopped> {
        // Without indexes, only a new declaration matters, and other writes must not wake this task.
        let (mut declarations, mut answers) = (self.handle.system_changes(0), Vec::new());
        loop {
            let sequence = self.handle.sequence().await?;
            self.declare().await?;
            let mut changes = self.handle.changes(sequence);
            while !self.write().is_empty() {
                answers.extend(std::iter::from_fn(|| waiting.try_recv().ok()));
                self.catch_up(&mut changes).await?;
                answer(&mut answers);
                if !(self.build_step().await? || self.sweep_step().await?) {
                    let cursor = changes.cursor();
                    answers.extend(next_reason(&mut waiting, &mut changes, |_| true).await?);
                    changes.seek(cursor);
                }
            }
            drop(changes);
            answer(&mut answers);
            let is_declaration = |id: &DocumentId| id.collection() == COLLECTION_SETTINGS;
            answers.extend(next_reason(&mut waiting, &mut declarations, is_declaration).await?);
        }
    }

    /// Only the last page proves that no update is left: a document that changes again moves to the end.
    async fn catch_up(&mut self, changes: &mut ChangeStream) -> Result<(), Stopped> {
        loop {
            let mut page = changes.next_page(PAGE).await?;
            if page.changes.iter().any(|summary| summary.id.collection() == COLLECTION_SETTINGS) {
                self.declare().await?;
            }
            if page.may_miss_deletes {
                self.set_sweep(Some(0));
            }
            {
                let all = self.write();
                let is_kept =
                    |id: &DocumentId| all.get(&place_of(id)).is_some_and(|built| built.state != IndexState::TooLarge);
                page.changes.retain(|summary| !all.is_empty() && is_kept(&summary.id));
            }
            self.update(&page.changes).await?;
            if !page.has_more {
                return Ok(());
            }
        }
    }

    /// Drops the indexes that are no longer declared, and begins those that are new or have other fields.
    async fn declare(&self) -> Result<(), Stopped> {
        let declared = self.collections.indexes().await?;
        let mut all = self.write();
        let mut old = std::mem::take(&mut *all);
        for (name, fields) in declared {
            // A later release may know more forms of fields.
            let fields: Vec<IndexedField> = fields.iter().filter_map(|field| IndexedField::parse(field).ok()).collect();
            for scope in [Scope::Global, self.zone.clone()] {
                let place = (scope, Arc::from(name.as_str()));
                let is_same = old.get(&place).is_some_and(|built| built.index.fields() == fields);
                let kept = is_same.then(|| old.remove(&place)).flatten();
                let new = || Built::empty(fields.clone(), IndexState::Building(None));
                all.insert(place, kept.unwrap_or_else(new));
            }
        }
        // Freeing a large index takes a while, so queries must not wait for it.
        drop(all);
        Ok(())
    }

    /// Returns false if no build is left.
    async fn build_step(&self) -> Result<bool, Stopped> {
        let next = |(place, built): (&Place, &Built)| match &built.state {
            IndexState::Building(after) => Some((place.clone(), after.clone())),
            IndexState::Ready | IndexState::TooLarge => None,
        };
        let Some((place, after)) = self.write().iter().find_map(next) else { return Ok(false) };
        let (scope, name) = place.clone();
        let page = self.handle.query(move |engine, _| engine.list(&scope, &name, "", after.as_deref(), PAGE)).await?;
        self.update(&page).await?;
        if let Some(built) = self.write().get_mut(&place).filter(|built| built.state != IndexState::TooLarge) {
            let last = page.last().filter(|_| page.len() == PAGE).map(|last| last.id.key().to_owned());
            built.state = last.map_or(IndexState::Ready, |last| IndexState::Building(Some(last)));
        }
        Ok(true)
    }

    /// Removes purged documents, which would otherwise stay candidates for ever. Returns false if there is no sweep.
    async fn sweep_step(&mut self) -> Result<bool, Stopped> {
        let Some(part) = self.sweep.take() else { return Ok(false) };
        let mut documents = Vec::new();
        for ((scope, name), built) in self.write().iter() {
            documents.extend(
                built.index.keys_of_part(part).filter_map(|key| DocumentId::new(scope.clone(), name, key).ok()),
            );
        }
        for id in self.handle.purged_among(&documents).await? {
            self.write().entry(place_of(&id)).and_modify(|built| built.index.remove(id.key()));
        }
        self.set_sweep(Some(part + 1).filter(|next| *next < Index::PARTS));
        Ok(true)
    }

    fn set_sweep(&mut self, part: Option<usize>) {
        self.sweep = part;
        self.write().values_mut().for_each(|built| built.may_hold_purged = part.is_some());
    }

    async fn update(&self, mut documents: &[Summary]) -> Result<(), Stopped> {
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
                let mut all = self.write();
                let Some(Built { index, .. }) = all.get_mut(&place_of(&summary.id)) else { continue };
                match value {
                    Ok((modified, value)) => index.set(Subject { key: summary.id.key(), modified, value: &value }),
                    Err(ReadError::NotFound | ReadError::Gone { .. }) => index.remove(summary.id.key()),
                    Err(_) => index.set_unknown(summary.id.key()),
                }
            }
            documents = rest;
        }
        self.enforce_limit();
        Ok(())
    }

    async fn load(&self, id: &DocumentId) -> Result<Result<(Wall, Value), ReadError>, Stopped> {
        loop {
            match self.handle.read(id.clone(), false).await? {
                Err(ReadError::Busy) => sleep(BUSY_PAUSE).await,
                answer => return Ok(answer.map(|view| (view.summary.modified, view.value))),
            }
        }
    }

    /// Gives up the largest index while all together take too much memory.
    fn enforce_limit(&self) {
        let mut all = self.write();
        if all.values().map(|built| built.index.bytes()).sum::<usize>() <= BYTES_MAX {
            return;
        }
        let Some(((scope, name), built)) = all.iter_mut().max_by_key(|(_, built)| built.index.bytes()) else { return };
        tracing::warn!(
            "the indexes of {scope}/{name} are dropped, because all indexes would exceed {} GiB",
            BYTES_MAX >> 30
        );
        let empty = Built::empty(built.index.fields().to_vec(), IndexState::TooLarge);
        let _freed_last = std::mem::replace(built, empty);
        drop(all);
    }

    fn write(&self) -> RwLockWriteGuard<'_, BTreeMap<Place, Built>> {
        self.built.write().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Waits for a query, and returns it, or for an update that `matters`.
async fn next_reason(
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

fn place_of(id: &DocumentId) -> Place {
    (id.scope().clone(), id.collection().into())
}
