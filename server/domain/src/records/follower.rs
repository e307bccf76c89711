//! Loads an in-memory index of records at startup and keeps it current.
//!
//! ```text
//! Loading --> Ready --> UpTo(n) --> UpTo(n + 1) ...      any state --> Stopped
//! ```
//!
//! The follower lists each indexed collection, then reads every document that the change feed names. The index
//! therefore lags behind a write. To read its own write, an operation awaits [`Follower::caught_up`].

use std::collections::VecDeque;

use knot_engine::documents::{DocumentId, Scope};
use knot_engine::{ReadError, Summary};
use knot_node::handle::{BusyWait, ChangeStream, Handle, ServerEngine, Stopped};
use knot_node::ordered;
use serde_json::Value;
use tokio::sync::Notify;
use tokio::sync::broadcast::error::RecvError;
use tokio::task::JoinSet;

const PAGE: usize = 512;
const READS_MAX: usize = 16;

/// When the follower loads a collection.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum LoadPhase {
    /// Before the server is ready.
    Startup,
    /// While the server already answers requests.
    Deferred,
}

/// What a higher layer keeps in memory of the records. Only the [`Follower`] updates it.
pub(crate) trait RecordIndex {
    /// The collections to load in this phase, in order.
    fn collections(&self, phase: LoadPhase) -> Vec<(Scope, &'static str)>;

    /// Whether the index needs the value of this document.
    fn is_indexed(&self, id: &DocumentId) -> bool;

    /// Receives the current value of an indexed document, or `None` if it was deleted.
    fn apply(&self, id: &DocumentId, value: Option<Value>);

    /// Learns that a document which is not indexed has changed.
    fn on_unindexed_change(&self, id: &DocumentId);

    /// The indexed documents that the engine may purge. A lagging follower can miss their deletion.
    fn purgeable(&self) -> Vec<DocumentId>;

    /// Receives those of [`RecordIndex::purgeable`] that the engine has purged.
    fn forget(&self, purged: &[DocumentId]);
}

/// Feeds a [`RecordIndex`], and lets operations wait for it.
#[derive(Debug)]
pub(crate) struct Follower {
    handle: Handle,
    progress: ordered::Sender<Progress>,
    /// Tells the task that an operation waits, so that it asks the engine for the latest sequence number. The live
    /// stream alone may never reach that number: it skips the collections of applications, and damaged documents.
    is_awaited: Notify,
}

/// How far the index has come. The module doc draws the transitions.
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
    pub(super) fn new(handle: Handle) -> Self {
        Self { handle, progress: ordered::Sender::new(Progress::Loading), is_awaited: Notify::new() }
    }

    /// Maintains `index` until shutdown.
    pub(crate) async fn run(&self, index: &impl RecordIndex) {
        let _end = StopGuard(&self.progress);
        let _ = self.keep_up(index).await;
    }

    /// Waits for the initial load, except for deferred kinds.
    pub(crate) async fn ready(&self) -> Result<(), Stopped> {
        self.wait_for_progress(|known| *known != Progress::Loading).await
    }

    /// Waits until the index reflects all locally durable updates.
    pub(crate) async fn caught_up(&self) -> Result<(), Stopped> {
        let wanted = self.handle.sequence().await?;
        self.caught_up_to(wanted).await
    }

    /// Waits until the index reflects the updates up to this sequence number.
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
        let waited = progress.wait_for(|known| *known == Progress::Stopped || is_enough(known)).await;
        if waited.is_ok() && *progress.borrow() != Progress::Stopped { Ok(()) } else { Err(Stopped) }
    }

    async fn keep_up(&self, index: &impl RecordIndex) -> Result<(), Stopped> {
        // Subscribe first, so that no change during the load is missed.
        let mut changes = self.handle.system_changes(self.handle.sequence().await?);
        self.load(index, LoadPhase::Startup, &mut changes).await?;
        self.progress.send(Progress::Ready);
        self.load(index, LoadPhase::Deferred, &mut changes).await?;

        loop {
            self.catch_up(index, &mut changes).await?;
            self.progress.send(Progress::UpTo(changes.cursor()));

            // Follow single changes until the stream lags, or an operation waits for the index.
            loop {
                let received = tokio::select! {
                    biased;
                    received = changes.recv() => received,
                    () = self.is_awaited.notified() => break,
                };
                match received {
                    Ok(summary) => {
                        self.apply_changes(index, &[summary]).await?;
                        self.progress.send(Progress::UpTo(changes.cursor()));
                    }
                    Err(RecvError::Lagged(_)) => break,
                    Err(RecvError::Closed) => return Ok(()),
                }
            }
        }
    }

    async fn load(
        &self,
        index: &impl RecordIndex,
        phase: LoadPhase,
        changes: &mut ChangeStream,
    ) -> Result<(), Stopped> {
        for (scope, collection) in index.collections(phase) {
            let mut after = None;
            while let Some(last_key) = self.load_page(index, &scope, collection, after.take()).await? {
                after = Some(last_key);
                if phase == LoadPhase::Deferred {
                    // The server is already serving, so keep the other kinds current.
                    self.catch_up(index, changes).await?;
                }
            }
        }
        Ok(())
    }

    /// Loads the page of records that follows the key `after`. Returns its last key if more pages may follow.
    async fn load_page(
        &self,
        index: &impl RecordIndex,
        scope: &Scope,
        collection: &'static str,
        after: Option<String>,
    ) -> Result<Option<String>, Stopped> {
        let scope = scope.clone();
        let list = move |engine: &ServerEngine, _| engine.list(&scope, collection, "", after.as_deref(), PAGE);
        let page = self.handle.query(list).await?;
        self.apply_changes(index, &page).await?;

        if page.len() < PAGE {
            return Ok(None);
        }
        Ok(page.last().map(|last| last.id.key().to_owned()))
    }

    /// Applies all changes after the stream's cursor, a page at a time.
    async fn catch_up(&self, index: &impl RecordIndex, changes: &mut ChangeStream) -> Result<(), Stopped> {
        loop {
            let page = changes.next_page(PAGE).await?;
            if page.may_miss_deletes {
                index.forget(&self.handle.purged_among(&index.purgeable()).await?);
            }
            self.apply_changes(index, &page.changes).await?;
            if !page.has_more {
                return Ok(());
            }
        }
    }

    /// Passes changed documents to the index: the indexed ones with their values, and the others by name.
    async fn apply_changes(&self, index: &impl RecordIndex, summaries: &[Summary]) -> Result<(), Stopped> {
        let indexed: VecDeque<DocumentId> =
            summaries.iter().map(|summary| &summary.id).filter(|id| index.is_indexed(id)).cloned().collect();
        self.read_into(index, indexed).await?;

        for summary in summaries {
            if !index.is_indexed(&summary.id) {
                index.on_unindexed_change(&summary.id);
            }
        }
        Ok(())
    }

    /// Reads the documents, several at a time, and applies their values. It retries while the engine is busy.
    async fn read_into(&self, index: &impl RecordIndex, mut wanted: VecDeque<DocumentId>) -> Result<(), Stopped> {
        while !wanted.is_empty() {
            let mut reads = JoinSet::new();
            for id in wanted.drain(..wanted.len().min(READS_MAX)) {
                let handle = self.handle.clone();
                reads.spawn(async move {
                    let answer = Handle::read_waiting(BusyWait::Unbounded, || handle.read(id.clone(), false)).await;
                    (id, answer)
                });
            }

            // Order is irrelevant: each read returns the current value.
            for (id, answer) in reads.join_all().await {
                let value = match answer? {
                    Ok(view) => Some(view.value),
                    Err(ReadError::NotFound | ReadError::Gone { .. }) => None,
                    Err(error) => {
                        tracing::error!(document = %id, %error, "cannot read a record; keeping its cached value");
                        continue;
                    }
                };
                index.apply(&id, value);
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;
    use std::sync::{Arc, Mutex};

    use serde_json::json;

    use super::*;
    use crate::fixture::Fixture;

    const NOTES: &str = "knot.notes";

    #[derive(Default)]
    struct Notes(Mutex<BTreeMap<String, Option<Value>>>);

    impl RecordIndex for Notes {
        fn collections(&self, phase: LoadPhase) -> Vec<(Scope, &'static str)> {
            if phase == LoadPhase::Deferred { Vec::new() } else { vec![(Scope::Global, NOTES)] }
        }

        fn is_indexed(&self, id: &DocumentId) -> bool {
            id.collection() == NOTES
        }

        fn apply(&self, id: &DocumentId, value: Option<Value>) {
            self.0.lock().unwrap().insert(id.key().to_owned(), value);
        }

        fn on_unindexed_change(&self, _: &DocumentId) {}

        fn purgeable(&self) -> Vec<DocumentId> {
            Vec::new()
        }

        fn forget(&self, _: &[DocumentId]) {}
    }

    #[tokio::test]
    async fn loads_earlier_records_then_follows_later_ones() {
        let fixture = Fixture::start();
        let store = fixture.records();
        store.merge(NOTES, "a", json!({"title": "early"})).await.unwrap();
        let (follower, notes) = (Arc::new(Follower::new(store.handle().clone())), Arc::new(Notes::default()));
        let note = || notes.0.lock().unwrap()["a"].clone();
        assert!(!follower.has_loaded_all());
        let (running, index) = (follower.clone(), notes.clone());
        let task = tokio::spawn(async move { running.run(&*index).await });
        follower.ready().await.unwrap();
        assert_eq!(note(), Some(json!({"title": "early"})));

        store.merge(NOTES, "a", json!({"title": "late"})).await.unwrap();
        follower.caught_up().await.unwrap();
        assert!(follower.has_loaded_all());
        assert_eq!(note(), Some(json!({"title": "late"})));

        task.abort();
        assert!(follower.caught_up_to(u64::MAX).await.is_err(), "a waiter learns that the follower has ended");
    }
}
