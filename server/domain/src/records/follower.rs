//! Loads the directory at startup and keeps it current.
//!
//! ```text
//! Loading --> Ready --> UpTo(n) --> UpTo(n + 1) ...      any state --> Stopped
//! ```
//!
//! The follower lists each indexed collection, then reads every document that the change feed names. The directory
//! therefore lags behind a write. To read its own write, an operation awaits [`Follower::caught_up`].

use std::collections::VecDeque;
use std::sync::{Arc, PoisonError, RwLock, RwLockReadGuard, RwLockWriteGuard};
use std::time::Duration;

use knot_engine::documents::{DocumentId, Scope};
use knot_engine::{ReadError, Summary};
use knot_node::handle::{ChangeStream, Handle, ServerEngine, Stopped};
use knot_node::ordered;
use serde_json::Value;
use tokio::sync::Notify;
use tokio::sync::broadcast::error::RecvError;
use tokio::task::JoinSet;

use crate::accounts::collections::TOKENS;
use crate::accounts::directory::Directory;
use crate::accounts::token::OWNER;
use crate::clock::Clock;
use crate::defects::{Defects, planted};
use crate::registry;

const PAGE: usize = 512;
const READS_MAX: usize = 16;
const BUSY_PAUSE: Duration = Duration::from_millis(10);

/// The only writer of the [`Directory`].
#[derive(Debug)]
pub(crate) struct Follower {
    handle: Handle,
    own_scope: Scope,
    clock: Arc<Clock>,
    defects: Defects,
    directory: RwLock<Directory>,
    progress: ordered::Sender<Progress>,
    /// Forces an index read, because the stream skips other collections, and updates of damaged documents send no event.
    is_awaited: Notify,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Progress {
    Loading,
    /// Deferred kinds are still loading.
    Ready,
    /// Current up to this sequence number.
    UpTo(u64),
    Stopped,
}

/// Wakes waiters when the task ends for any reason.
struct StopGuard<'a>(&'a ordered::Sender<Progress>);

impl Drop for StopGuard<'_> {
    fn drop(&mut self) {
        self.0.send(Progress::Stopped);
    }
}

impl Follower {
    pub(crate) fn new(handle: Handle, zone: &str, clock: &Arc<Clock>, defects: &Defects) -> Self {
        Self {
            handle,
            own_scope: Scope::Zone(zone.into()),
            clock: clock.clone(),
            defects: defects.clone(),
            directory: RwLock::default(),
            progress: ordered::Sender::new(Progress::Loading),
            is_awaited: Notify::new(),
        }
    }

    /// Maintains the directory until shutdown.
    pub(crate) async fn run(&self) {
        let _end = StopGuard(&self.progress);
        let _ = self.keep_up().await;
    }

    /// Hold the guard briefly: it blocks updates.
    pub(crate) fn directory(&self) -> RwLockReadGuard<'_, Directory> {
        self.directory.read().unwrap_or_else(PoisonError::into_inner)
    }

    /// Waits for the initial load, except for deferred kinds.
    pub(crate) async fn ready(&self) -> Result<(), Stopped> {
        self.wait_for_progress(|known| *known != Progress::Loading).await
    }

    /// Waits until the directory reflects all locally durable updates.
    pub(crate) async fn caught_up(&self) -> Result<(), Stopped> {
        let wanted = self.handle.sequence().await?;
        self.caught_up_to(wanted).await
    }

    /// Waits until the directory reflects the updates up to this sequence number.
    pub(crate) async fn caught_up_to(&self, wanted: u64) -> Result<(), Stopped> {
        let is_enough = |known: &Progress| matches!(known, Progress::UpTo(known) if *known >= wanted);
        if !is_enough(&self.progress.borrow()) {
            self.is_awaited.notify_one();
        }
        self.wait_for_progress(is_enough).await
    }

    /// Whether the deferred kinds have loaded too.
    pub(crate) fn has_loaded_all(&self) -> bool {
        matches!(*self.progress.borrow(), Progress::UpTo(_))
    }

    async fn wait_for_progress(&self, is_enough: impl Fn(&Progress) -> bool) -> Result<(), Stopped> {
        let mut progress = self.progress.subscribe();
        let known = progress.wait_for(|known| *known == Progress::Stopped || is_enough(known)).await;
        if known.is_ok() && *progress.borrow() != Progress::Stopped { Ok(()) } else { Err(Stopped) }
    }

    async fn keep_up(&self) -> Result<(), Stopped> {
        let mut changes = self.handle.system_changes(self.handle.sequence().await?);
        for (scope, collection) in self.indexed_collections(false) {
            let mut after = None;
            while let Some(from) = self.load_page(&scope, collection, after.take()).await? {
                after = Some(from);
            }
        }
        self.progress.send(Progress::Ready);
        for (scope, collection) in self.indexed_collections(true) {
            let mut after = None;
            while let Some(from) = self.load_page(&scope, collection, after.take()).await? {
                after = Some(from);
                // The server is already serving, so keep the other kinds current.
                self.catch_up(&mut changes).await?;
            }
        }
        loop {
            self.catch_up(&mut changes).await?;
            self.progress.send(Progress::UpTo(changes.cursor()));
            loop {
                let received = tokio::select! {
                    biased;
                    received = changes.recv() => received,
                    () = self.is_awaited.notified() => break,
                };
                match received {
                    Ok(summary) => {
                        self.apply_changes(&[summary]).await?;
                        self.progress.send(Progress::UpTo(changes.cursor()));
                    }
                    Err(RecvError::Lagged(_)) => break,
                    Err(RecvError::Closed) => return Ok(()),
                }
            }
        }
    }

    fn indexed_collections(&self, is_deferred: bool) -> Vec<(Scope, &'static str)> {
        let kinds = || registry::kinds().filter(|kind| kind.is_indexed() && kind.is_deferred == is_deferred);
        let zonal = kinds().filter(|kind| kind.is_zonal).map(|kind| (self.own_scope.clone(), kind.collection));
        kinds().map(|kind| (Scope::Global, kind.collection)).chain(zonal).collect()
    }

    /// Returns the last key if more pages may follow.
    async fn load_page(
        &self,
        scope: &Scope,
        collection: &'static str,
        after: Option<String>,
    ) -> Result<Option<String>, Stopped> {
        let scope = scope.clone();
        let list = move |engine: &ServerEngine, _| engine.list(&scope, collection, "", after.as_deref(), PAGE);
        let page = self.handle.query(list).await?;
        self.apply_changes(&page).await?;
        Ok(page.last().filter(|_| page.len() == PAGE).map(|last| last.id.key().to_owned()))
    }

    async fn catch_up(&self, changes: &mut ChangeStream) -> Result<(), Stopped> {
        loop {
            let page = changes.next_page(PAGE).await?;
            if page.may_miss_deletes {
                self.forget_purged_tokens().await?;
            }
            self.apply_changes(&page.changes).await?;
            if !page.has_more {
                return Ok(());
            }
        }
    }

    /// Other indexed records are only marked as deleted, so they are never purged.
    async fn forget_purged_tokens(&self) -> Result<(), Stopped> {
        let known: Vec<DocumentId> = self
            .directory()
            .tokens()
            .filter_map(|token| DocumentId::new(Scope::Global, TOKENS, &token.id).ok())
            .collect();
        for id in self.handle.purged_among(&known).await? {
            self.directory_mut().apply(TOKENS, id.key(), None);
        }
        self.handle.rights().note(None);
        Ok(())
    }

    async fn apply_changes(&self, summaries: &[Summary]) -> Result<(), Stopped> {
        let is_indexed = |Summary { id, .. }: &&Summary| {
            registry::kind(id.collection()).is_some_and(|kind| kind.is_indexed_in(id.scope(), &self.own_scope))
        };
        let mut wanted: VecDeque<DocumentId> =
            summaries.iter().filter(is_indexed).map(|summary| summary.id.clone()).collect();
        while !wanted.is_empty() {
            let mut reads = JoinSet::new();
            for id in wanted.drain(..wanted.len().min(READS_MAX)) {
                let handle = self.handle.clone();
                reads.spawn(async move { (id.clone(), handle.read(id, false).await) });
            }
            // Order is irrelevant: each read returns the current value.
            for (id, answer) in reads.join_all().await {
                let value = match answer? {
                    Ok(view) => Some(view.value),
                    Err(ReadError::NotFound | ReadError::Gone { .. }) => None,
                    Err(ReadError::Busy) => {
                        wanted.push_back(id);
                        tokio::time::sleep(BUSY_PAUSE).await;
                        continue;
                    }
                    Err(error) => {
                        tracing::error!(document = %id, %error, "cannot read a record; keeping its cached value");
                        continue;
                    }
                };
                planted!(self.defects, NamesByArrival, let value = self.claimed_on_arrival(id.key(), value));
                planted!(self.defects, DeletedSpaceReturns, let value = undeleted_space(value));
                self.directory_mut().apply(id.collection(), id.key(), value.as_ref());
                self.note_rights(&id, value.as_ref());
            }
        }
        let is_unindexed = |id: &&DocumentId| registry::kind(id.collection()).is_some_and(|kind| !kind.is_indexed());
        summaries.iter().map(|summary| &summary.id).filter(is_unindexed).for_each(|id| self.note_rights(id, None));
        Ok(())
    }

    fn note_rights(&self, id: &DocumentId, value: Option<&Value>) {
        if let Some(kind) = registry::kind(id.collection()).filter(|kind| kind.affects_rights) {
            let token_owner = || value.filter(|_| kind.collection == TOKENS)?.get(OWNER)?.as_str();
            self.handle.rights().note(kind.owner.user(id.key(), value).or_else(token_owner));
        }
    }

    fn directory_mut(&self) -> RwLockWriteGuard<'_, Directory> {
        self.directory.write().unwrap_or_else(PoisonError::into_inner)
    }

    /// Planted bug: dates a user's name claim from the record's first arrival.
    fn claimed_on_arrival(&self, id: &str, mut value: Option<Value>) -> Option<Value> {
        if let Some(Value::Object(user)) = &mut value {
            let known = self.directory().user(id).map(|user| user.username_at);
            user.insert("username_at".to_owned(), known.unwrap_or_else(|| self.clock.now()).into());
        }
        value
    }
}

/// Planted bug: ignores the deletion of a space.
fn undeleted_space(mut value: Option<Value>) -> Option<Value> {
    if let Some(Value::Object(record)) = &mut value
        && record.contains_key("space_id")
    {
        record.remove("deleted_at");
    }
    value
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::accounts::GROUPS;
    use crate::fixture::Fixture;

    #[tokio::test]
    async fn loads_earlier_records_then_follows_later_ones() {
        let fixture = Fixture::start();
        let store = fixture.store();
        store.merge(GROUPS, "g1", json!({"name": "early"})).await.unwrap();
        let follower = Arc::new(Follower::new(store.handle().clone(), "gb", fixture.clock(), &Defects::default()));
        assert!(!follower.has_loaded_all());
        let running = follower.clone();
        let task = tokio::spawn(async move { running.run().await });
        follower.ready().await.unwrap();
        assert_eq!(follower.directory().group("g1").unwrap().name, "early");

        store.merge(GROUPS, "g1", json!({"deleted_at": 1})).await.unwrap();
        follower.caught_up().await.unwrap();
        assert!(follower.has_loaded_all() && follower.directory().group("g1").is_none());

        task.abort();
        assert!(follower.caught_up_to(u64::MAX).await.is_err(), "a waiter learns that the follower has ended");
    }
}
