//! Reads and writes records, which are the documents of system collections.
//!
//! Higher layers validate against an in-memory *index* of the records. The [`Follower`] updates it after each write, so
//! an operation takes the write lock and then waits until the index has caught up.

use std::fmt;
use std::sync::{Mutex, PoisonError};

use data_encoding::HEXLOWER;
use knot_engine::documents::{DocumentId, Edit, Scope};
use knot_engine::{DocumentView, EditRequest, Precondition, Random, ReadError, Seed, Summary};
use knot_node::handle::{CausalContext, Handle, Stopped, Submission};
use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::{Value, json};

use super::condition;
use super::error::RecordError;
use super::follower::Follower;

const LANES: usize = 64;

/// Reads and writes records of every kind in the replica. It checks no permissions.
pub(crate) struct RecordStore {
    handle: Handle,
    zone: String,
    follower: Follower,
    write_lock: tokio::sync::Mutex<()>,
    /// A user's requests queue in one lane, and only the first waits for the lock. Other users therefore overtake them.
    lanes: [tokio::sync::Mutex<()>; LANES],
    random: Mutex<Random>,
}

/// The type of a kind's records, for [`RecordStore::load`] and [`RecordStore::save`].
pub(crate) trait TypedRecord: DeserializeOwned + Serialize + Default {
    const COLLECTION: &'static str;
}

/// Serializes the read-modify-write operations of this server. Other servers can still write concurrently.
pub(crate) type WriteLock<'a> = tokio::sync::MutexGuard<'a, ()>;

impl fmt::Debug for RecordStore {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("RecordStore").field("zone", &self.zone).finish_non_exhaustive()
    }
}

/// The server's identity, and random ids and keys.
impl RecordStore {
    pub(crate) fn new(handle: Handle, zone: &str, seed: &Seed) -> Self {
        Self {
            follower: Follower::new(handle.clone()),
            handle,
            zone: zone.to_owned(),
            write_lock: tokio::sync::Mutex::default(),
            lanes: std::array::from_fn(|_| tokio::sync::Mutex::default()),
            random: Mutex::new(Random::new(seed, "accounts")),
        }
    }

    pub(crate) fn handle(&self) -> &Handle {
        &self.handle
    }

    pub(crate) fn zone(&self) -> &str {
        &self.zone
    }

    pub(crate) async fn node_id(&self) -> Result<String, RecordError> {
        Ok(self.handle.node_id().await?.to_string())
    }

    pub(crate) fn fresh_id(&self) -> String {
        HEXLOWER.encode(&self.fresh_bytes())
    }

    pub(crate) fn fresh_key(&self) -> [u8; 32] {
        self.random.lock().unwrap_or_else(PoisonError::into_inner).bytes()
    }

    pub(crate) fn fresh_bytes(&self) -> [u8; 16] {
        self.random.lock().unwrap_or_else(PoisonError::into_inner).bytes16()
    }
}

/// The follower and the write lock.
impl RecordStore {
    pub(crate) fn follower(&self) -> &Follower {
        &self.follower
    }

    /// See [`Follower::ready`].
    pub(crate) async fn ready(&self) -> Result<(), Stopped> {
        self.follower.ready().await
    }

    /// See [`Follower::caught_up`].
    pub(crate) async fn caught_up(&self) -> Result<(), Stopped> {
        self.follower.caught_up().await
    }

    /// Whether this server has met its configured peers and the index holds what they had.
    pub(crate) async fn knows_cluster(&self) -> Result<bool, Stopped> {
        let has_joined = self.handle.completeness(Scope::Global).await?.has_met_cluster();
        self.caught_up().await?;
        Ok(has_joined)
    }

    pub(crate) async fn lock(&self) -> WriteLock<'_> {
        self.write_lock.lock().await
    }

    /// Takes the lock for a request of `user`, checks its [`condition`], and waits for the index.
    pub(crate) async fn lock_as(&self, user: Option<&str>) -> Result<WriteLock<'_>, RecordError> {
        let user_hash = blake3::hash(user.unwrap_or_default().as_bytes());
        let lane = usize::from(user_hash.as_bytes()[0]) % LANES;
        let turn = self.lanes[lane].lock().await;
        let lock = self.lock().await;
        drop(turn);

        condition::check(&self.handle).await?;
        self.caught_up().await?;
        Ok(lock)
    }
}

/// Typed records.
impl RecordStore {
    /// Reads a global record. `None` if it is absent or damaged.
    pub(crate) async fn load<T: TypedRecord>(&self, key: &str) -> Result<Option<T>, RecordError> {
        Ok(self.read_intact(T::COLLECTION, key).await?.as_ref().map(super::read))
    }

    /// Writes the fields in which `record` differs from the stored one.
    pub(crate) async fn save<T: TypedRecord>(&self, scope: Scope, key: &str, record: &T) -> Result<(), RecordError> {
        match self.patch_for(scope.clone(), key, record).await? {
            Some(patch) => self.merge_in(scope, T::COLLECTION, key, patch).await,
            None => Ok(()),
        }
    }

    /// The merge patch that [`RecordStore::save`] would write.
    pub(crate) async fn patch_for<T: TypedRecord>(
        &self,
        scope: Scope,
        key: &str,
        record: &T,
    ) -> Result<Option<Value>, RecordError> {
        let stored = self.read_in(scope, T::COLLECTION, key).await?;
        Ok(super::patch(&stored.unwrap_or_else(|| json!({})), record))
    }
}

/// Records as JSON. Methods without a `scope` use the global one.
impl RecordStore {
    pub(crate) async fn read(&self, collection: &str, key: &str) -> Result<Option<Value>, RecordError> {
        self.read_in(Scope::Global, collection, key).await
    }

    pub(crate) async fn read_in(
        &self,
        scope: Scope,
        collection: &str,
        key: &str,
    ) -> Result<Option<Value>, RecordError> {
        Ok(self.view_in(scope, collection, key).await?.map(|view| view.value))
    }

    /// Reads a document, and treats a damaged one as absent. Not for documents whose absence grants access.
    pub(crate) async fn read_intact(&self, collection: &str, key: &str) -> Result<Option<Value>, RecordError> {
        match self.read(collection, key).await {
            Err(RecordError::Read(ReadError::Unreadable)) => Ok(None),
            outcome => outcome,
        }
    }

    pub(crate) async fn view(&self, collection: &str, key: &str) -> Result<Option<DocumentView>, RecordError> {
        self.view_in(Scope::Global, collection, key).await
    }

    async fn view_in(&self, scope: Scope, collection: &str, key: &str) -> Result<Option<DocumentView>, RecordError> {
        match self.handle.read(document(scope, collection, key)?, false).await? {
            Ok(view) => Ok(Some(view)),
            Err(ReadError::NotFound | ReadError::Gone { .. }) => Ok(None),
            Err(error) => Err(error.into()),
        }
    }

    /// Up to `limit` undeleted records whose keys start with `prefix` and follow `after`, in key order.
    pub(crate) async fn list(
        &self,
        collection: &'static str,
        prefix: &str,
        after: Option<String>,
        limit: usize,
    ) -> Result<Vec<Summary>, Stopped> {
        let prefix = prefix.to_owned();
        self.handle
            .query(move |engine, _| engine.list(&Scope::Global, collection, &prefix, after.as_deref(), limit))
            .await
    }

    /// Creates the record. Fails if it exists.
    pub(crate) async fn create(&self, collection: &str, key: &str, value: Value) -> Result<(), RecordError> {
        self.edit(collection, key, Edit::Put(value), condition::if_absent()).await
    }

    /// Applies a merge patch, and creates the document if needed.
    pub(crate) async fn merge(&self, collection: &str, key: &str, patch: Value) -> Result<(), RecordError> {
        self.merge_in(Scope::Global, collection, key, patch).await
    }

    pub(crate) async fn merge_in(
        &self,
        scope: Scope,
        collection: &str,
        key: &str,
        patch: Value,
    ) -> Result<(), RecordError> {
        let document = document(scope, collection, key)?;
        self.submit(EditRequest::new(document, Edit::MergePatch(patch))).await
    }

    pub(crate) async fn edit(
        &self,
        collection: &str,
        key: &str,
        edit: Edit,
        precondition: Precondition,
    ) -> Result<(), RecordError> {
        let document = document(Scope::Global, collection, key)?;
        self.submit(EditRequest { precondition, ..EditRequest::new(document, edit) }).await
    }

    async fn submit(&self, mut request: EditRequest) -> Result<(), RecordError> {
        request.precondition = condition::for_write(&request.document).unwrap_or(request.precondition);
        self.handle.submit(request, Submission::InOrder(None)).await?.outcome?;
        Ok(())
    }

    /// Makes the request's causal token cover a record that the request has only read.
    pub(crate) fn depend_on(collection: &str, key: &str) {
        if let Ok(document) = document(Scope::Global, collection, key) {
            CausalContext::depend_on(&document);
        }
    }
}

fn document(scope: Scope, collection: &str, key: &str) -> Result<DocumentId, RecordError> {
    DocumentId::new(scope, collection, key).map_err(|_| RecordError::InvalidKey)
}

#[cfg(test)]
mod tests {
    use knot_engine::EditError;
    use serde::{Deserialize, Serialize};

    use super::*;
    use crate::fixture::Fixture;

    #[derive(Debug, Default, PartialEq, Serialize, Deserialize)]
    #[serde(default)]
    struct Note {
        title: String,
        stars: u32,
    }

    impl TypedRecord for Note {
        const COLLECTION: &'static str = "knot.notes";
    }

    #[tokio::test]
    async fn saving_writes_only_what_differs() {
        let fixture = Fixture::start();
        let store = fixture.records();
        assert_eq!(store.load::<Note>("a").await, Ok(None));
        store.create(Note::COLLECTION, "a", json!({"title": "old", "of_a_later_release": 1})).await.unwrap();
        let note = Note { stars: 2, ..store.load("a").await.unwrap().unwrap() };
        assert_eq!(store.patch_for(Scope::Global, "a", &note).await, Ok(Some(json!({"stars": 2}))));
        store.save(Scope::Global, "a", &note).await.unwrap();
        let stored = json!({"title": "old", "stars": 2, "of_a_later_release": 1});
        assert_eq!(store.read(Note::COLLECTION, "a").await, Ok(Some(stored)));
        assert_eq!(store.patch_for(Scope::Global, "a", &note).await, Ok(None));
    }

    #[tokio::test]
    async fn keys_are_listed_in_pages_and_never_created_twice() {
        let fixture = Fixture::start();
        let store = fixture.records();
        for key in ["a.1", "a.2", "a.3", "b.1"] {
            store.create(Note::COLLECTION, key, json!({})).await.unwrap();
        }
        let again = store.create(Note::COLLECTION, "a.1", json!({})).await;
        assert!(matches!(again, Err(RecordError::Edit(EditError::Precondition { .. }))), "{again:?}");
        let page = store.list(Note::COLLECTION, "a.", Some("a.1".to_owned()), 10).await.unwrap();
        assert_eq!(page.iter().map(|summary| summary.id.key()).collect::<Vec<_>>(), ["a.2", "a.3"]);
        assert_eq!(store.read(Note::COLLECTION, "").await, Err(RecordError::InvalidKey));
    }
}
