//! Loads the directory at startup and keeps it current.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use knot_engine::documents::{DocumentId, Scope};
use knot_engine::{ReadError, Summary};
use knot_node::handle::{ChangeStream, ServerEngine, Stopped};
use knot_node::ordered;
use serde_json::Value;
use tokio::sync::broadcast::error::RecvError;
use tokio::task::JoinSet;

use super::caller::Caller;
use super::collections::{SESSIONS, TOKENS};
use super::error::AccountError;
use super::service::{Accounts, Progress};
use super::session::Session;
use crate::defects::planted;
use crate::records::registry;

const PAGE: usize = 512;
const READS_MAX: usize = 16;
const BUSY_PAUSE: Duration = Duration::from_millis(10);

/// A token may have expired just after it authenticated the caller.
const JUST_EXPIRED_MS: i64 = 1_000;

/// Wakes waiters when the task ends for any reason.
struct StopGuard<'a>(&'a ordered::Sender<Progress>);

impl Drop for StopGuard<'_> {
    fn drop(&mut self) {
        self.0.send(Progress::Stopped);
    }
}

impl Accounts {
    /// Maintains the directory until shutdown.
    pub async fn follow(self: Arc<Self>) {
        let _end = StopGuard(&self.progress);
        let _ = self.keep_up().await;
    }

    async fn keep_up(&self) -> Result<(), Stopped> {
        let mut changes = self.handle.changes(self.handle.look(|engine, _| engine.sequence()).await?);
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
        let zonal = kinds().filter(|kind| kind.is_zonal).map(|kind| (self.own_scope(), kind.collection));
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
        let list = move |engine: &mut ServerEngine, _| engine.list(&scope, collection, "", after.as_deref(), PAGE);
        let page = self.handle.look(list).await?;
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
        let own = self.own_scope();
        let is_indexed = |Summary { id, .. }: &&Summary| {
            registry::kind(id.collection()).is_some_and(|kind| kind.is_indexed_in(id.scope(), &own))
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
                planted!(self, NamesByArrival, let value = self.claimed_on_arrival(id.key(), value));
                planted!(self, DeletedSpaceReturns, let value = undeleted_space(value));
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
            self.handle.rights().note(kind.owner.user(id.key(), value));
        }
    }

    /// When the caller's credential expires, in Unix milliseconds. `Caller` does not identify its token, so this uses
    /// the earliest expiry among the user's tokens.
    pub async fn right_expires_at(&self, caller: &Caller) -> Result<Option<i64>, AccountError> {
        let Some(user) = caller.user() else { return Ok(None) };
        if let Some(session) = caller.session() {
            let key = format!("{user}.{session}");
            let session = self.read(SESSIONS, &key).await?.and_then(|value| Session::read(&key, &value));
            return Ok(session.map(|session| session.expires_at));
        }
        let since = self.now().saturating_sub(JUST_EXPIRED_MS);
        if !matches!(*self.progress.borrow(), Progress::UpTo(_)) {
            // Tokens are still loading: force another check soon.
            return Ok(Some(since.saturating_add(2 * JUST_EXPIRED_MS)));
        }
        let directory = self.directory();
        Ok(directory.tokens_of(user).filter_map(|token| token.expires_at).filter(|at| *at > since).min())
    }

    fn own_scope(&self) -> Scope {
        Scope::Zone(self.zone.as_ref().into())
    }

    /// Planted bug: dates a user's name claim from the record's first arrival.
    fn claimed_on_arrival(&self, id: &str, mut value: Option<Value>) -> Option<Value> {
        if let Some(Value::Object(user)) = &mut value {
            let known = self.directory().user(id).map(|user| user.username_at);
            user.insert("username_at".to_owned(), known.unwrap_or_else(|| self.now()).into());
        }
        value
    }

    /// Waits until the directory reflects all locally durable updates.
    pub async fn caught_up(&self) -> Result<(), Stopped> {
        let wanted = self.handle.look(|engine, _| engine.sequence()).await?;
        self.caught_up_to(wanted).await
    }

    /// Waits until the directory reflects the updates up to this sequence number.
    pub async fn caught_up_to(&self, wanted: u64) -> Result<(), Stopped> {
        let is_enough = |known: &Progress| matches!(known, Progress::UpTo(known) if *known >= wanted);
        if !is_enough(&self.progress.borrow()) {
            self.is_awaited.notify_one();
        }
        self.wait_for_progress(is_enough).await
    }

    async fn wait_for_progress(&self, is_enough: impl Fn(&Progress) -> bool) -> Result<(), Stopped> {
        let mut progress = self.progress.subscribe();
        let known = progress.wait_for(|known| *known == Progress::Stopped || is_enough(known)).await;
        if known.is_ok() && *progress.borrow() != Progress::Stopped { Ok(()) } else { Err(Stopped) }
    }

    /// Waits for the initial load, except for deferred kinds.
    pub async fn ready(&self) -> Result<(), Stopped> {
        self.wait_for_progress(|known| *known != Progress::Loading).await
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
