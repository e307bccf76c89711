//! Reads and writes the records of all kinds.
//!
//! An operation that changes a record has five steps:
//!
//! ```text
//! let (_lock, by) = &store.lock_for(by).await?;        // 1. lock, with the caller's current permissions
//! let note = store.directory().documents(NOTES)...;    // 2. validate against the directory
//! store.save(Scope::Global, &id, &note).await?;        // 3. write only the changed fields
//! audit.record(by, "note.update", details, &[]).await; // 4. audit
//! store.caught_up().await?;                            // 5. let the next request see the write
//! ```

use std::fmt;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, PoisonError, RwLockReadGuard};

use data_encoding::HEXLOWER;
use knot_engine::documents::{DocumentId, Edit, Scope};
use knot_engine::{DocumentView, EditRequest, EtagMatch, Precondition, Random, ReadError, Seed, Summary};
use knot_node::handle::{CausalContext, Handle, Stopped};
use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::{Value, json};

use super::follower::Follower;
use crate::accounts::caller::Caller;
use crate::accounts::directory::Directory;
use crate::accounts::error::AccountError;
use crate::accounts::refusal::Refusal;
use crate::accounts::secret::Secret;

/// The way from every kind of record to the replica. It checks no permissions.
pub(crate) struct RecordStore {
    handle: Handle,
    zone: String,
    follower: Arc<Follower>,
    write_lock: tokio::sync::Mutex<()>,
    random: Mutex<Random>,
    is_leaf: AtomicBool,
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

/// The server.
impl RecordStore {
    pub(crate) fn new(handle: Handle, zone: &str, follower: &Arc<Follower>, seed: &Seed) -> Self {
        Self {
            handle,
            zone: zone.to_owned(),
            follower: follower.clone(),
            write_lock: tokio::sync::Mutex::default(),
            random: Mutex::new(Random::new(seed, "accounts")),
            is_leaf: AtomicBool::new(false),
        }
    }

    pub(crate) fn handle(&self) -> &Handle {
        &self.handle
    }

    pub(crate) fn zone(&self) -> &str {
        &self.zone
    }

    pub(crate) async fn node_id(&self) -> Result<String, AccountError> {
        Ok(self.handle.node_id().await?.to_string())
    }

    pub(crate) fn become_leaf(&self) {
        self.is_leaf.store(true, Ordering::Release);
    }

    pub(crate) fn is_leaf(&self) -> bool {
        self.is_leaf.load(Ordering::Acquire)
    }

    /// Guards the writes of records that a leaf only mirrors.
    pub(crate) fn refuse_on_leaf(&self) -> Result<(), Refusal> {
        if self.is_leaf() { Err(Refusal::ReadOnlyOnLeaf) } else { Ok(()) }
    }

    pub(crate) fn fresh_id(&self) -> String {
        HEXLOWER.encode(&self.fresh_bytes())
    }

    pub(crate) fn fresh_secret(&self) -> Secret {
        Secret::fresh(self.random.lock().unwrap_or_else(PoisonError::into_inner).bytes())
    }

    pub(crate) fn fresh_bytes(&self) -> [u8; 16] {
        self.random.lock().unwrap_or_else(PoisonError::into_inner).bytes16()
    }
}

/// The directory and the write lock.
impl RecordStore {
    /// Hold the guard briefly: it blocks updates.
    pub(crate) fn directory(&self) -> RwLockReadGuard<'_, Directory> {
        self.follower.directory()
    }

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

    /// Whether this server has met its configured peers and the directory holds what they had.
    pub(crate) async fn knows_cluster(&self) -> Result<bool, Stopped> {
        let has_joined = self.handle.query(|engine, now| !engine.is_joining() && engine.first_sync(now).is_some());
        let has_joined = has_joined.await?;
        self.caught_up().await?;
        Ok(has_joined)
    }

    /// Looks up the record that an update names. Without an id, the operation creates one.
    pub(crate) fn find<T>(
        &self,
        id: Option<&str>,
        kind: &'static str,
        find: impl FnOnce(&Directory, &str) -> Option<T>,
    ) -> Result<Option<T>, Refusal> {
        id.map(|id| find(&self.directory(), id).ok_or(Refusal::Unknown(kind))).transpose()
    }

    pub(crate) async fn lock(&self) -> WriteLock<'_> {
        self.write_lock.lock().await
    }

    /// Takes the write lock, waits for the directory, and refreshes the caller's permissions.
    pub(crate) async fn lock_for(&self, by: &Caller) -> Result<(WriteLock<'_>, Caller), AccountError> {
        let lock = self.lock().await;
        self.caught_up().await?;
        let permissions = match by.user() {
            None => by.permissions,
            Some(id) => {
                let directory = self.directory();
                let user = directory.user(id).filter(|user| user.active);
                user.map(|user| directory.permissions(user)).unwrap_or_default()
            }
        };
        Ok((lock, Caller { permissions, ..by.clone() }))
    }
}

/// Typed records.
impl RecordStore {
    /// Reads a global record. `None` if it is absent or damaged.
    pub(crate) async fn load<T: TypedRecord>(&self, key: &str) -> Result<Option<T>, AccountError> {
        Ok(self.read_intact(T::COLLECTION, key).await?.as_ref().map(super::read))
    }

    /// Writes the fields in which `record` differs from the stored one.
    pub(crate) async fn save<T: TypedRecord>(&self, scope: Scope, key: &str, record: &T) -> Result<(), AccountError> {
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
    ) -> Result<Option<Value>, AccountError> {
        let stored = self.read_in(scope, T::COLLECTION, key).await?;
        Ok(super::patch(&stored.unwrap_or_else(|| json!({})), record))
    }
}

/// Records as JSON. Methods without a `scope` use the global one.
impl RecordStore {
    pub(crate) async fn read(&self, collection: &str, key: &str) -> Result<Option<Value>, AccountError> {
        self.read_in(Scope::Global, collection, key).await
    }

    pub(crate) async fn read_in(
        &self,
        scope: Scope,
        collection: &str,
        key: &str,
    ) -> Result<Option<Value>, AccountError> {
        Ok(self.view_in(scope, collection, key).await?.map(|view| view.value))
    }

    /// Reads a document, and treats a damaged one as absent. Not for documents whose absence grants access.
    pub(crate) async fn read_intact(&self, collection: &str, key: &str) -> Result<Option<Value>, AccountError> {
        match self.read(collection, key).await {
            Err(AccountError::Read(ReadError::Unreadable)) => Ok(None),
            outcome => outcome,
        }
    }

    pub(crate) async fn view(&self, collection: &str, key: &str) -> Result<Option<DocumentView>, AccountError> {
        self.view_in(Scope::Global, collection, key).await
    }

    async fn view_in(&self, scope: Scope, collection: &str, key: &str) -> Result<Option<DocumentView>, AccountError> {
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

    /// Fails if the record exists.
    pub(crate) async fn create(&self, collection: &str, key: &str, value: Value) -> Result<(), AccountError> {
        let precondition = Precondition { if_none_match: Some(EtagMatch::Any), ..Precondition::default() };
        self.edit(collection, key, Edit::Put(value), precondition).await
    }

    /// Creates the document if needed.
    pub(crate) async fn merge(&self, collection: &str, key: &str, patch: Value) -> Result<(), AccountError> {
        self.merge_in(Scope::Global, collection, key, patch).await
    }

    /// Does nothing without a patch.
    pub(crate) async fn merge_if(&self, collection: &str, key: &str, patch: Option<Value>) -> Result<(), AccountError> {
        match patch {
            Some(patch) => self.merge(collection, key, patch).await,
            None => Ok(()),
        }
    }

    pub(crate) async fn merge_in(
        &self,
        scope: Scope,
        collection: &str,
        key: &str,
        patch: Value,
    ) -> Result<(), AccountError> {
        let document = document(scope, collection, key)?;
        self.handle.edit(EditRequest::new(document, Edit::MergePatch(patch))).await??;
        Ok(())
    }

    pub(crate) async fn edit(
        &self,
        collection: &str,
        key: &str,
        edit: Edit,
        precondition: Precondition,
    ) -> Result<(), AccountError> {
        let document = document(Scope::Global, collection, key)?;
        self.handle.edit(EditRequest { precondition, ..EditRequest::new(document, edit) }).await??;
        Ok(())
    }

    /// Makes the request's causal token cover a record that the request has only read.
    pub(crate) fn depend_on(collection: &str, key: &str) {
        if let Ok(document) = document(Scope::Global, collection, key) {
            CausalContext::depend_on(&document);
        }
    }
}

/// Keys come from requests and may be invalid.
fn document(scope: Scope, collection: &str, key: &str) -> Result<DocumentId, AccountError> {
    DocumentId::new(scope, collection, key).map_err(|_| Refusal::Unknown("record").into())
}

#[cfg(test)]
mod tests {
    use knot_engine::EditError;
    use serde::{Deserialize, Serialize};

    use super::*;
    use crate::accounts::{ADMINISTRATOR, Permission, USERS};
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
        let store = fixture.store();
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
        let store = fixture.store();
        for key in ["a.1", "a.2", "a.3", "b.1"] {
            store.create(Note::COLLECTION, key, json!({})).await.unwrap();
        }
        let again = store.create(Note::COLLECTION, "a.1", json!({})).await;
        assert!(matches!(again, Err(AccountError::Edit(EditError::Precondition { .. }))), "{again:?}");
        let page = store.list(Note::COLLECTION, "a.", Some("a.1".to_owned()), 10).await.unwrap();
        assert_eq!(page.iter().map(|summary| summary.id.key()).collect::<Vec<_>>(), ["a.2", "a.3"]);
        assert_eq!(store.read(Note::COLLECTION, "").await, Err(Refusal::Unknown("record").into()));
    }

    #[tokio::test]
    async fn a_caller_that_waited_for_the_lock_loses_revoked_permissions() {
        let fixture = Fixture::start();
        let (store, ann) = (fixture.store(), fixture.administrator("ann").await);
        assert!(store.lock_for(&ann).await.unwrap().1.may(Permission::ManageUsers));
        let lock = store.lock().await;
        let demote = async {
            store.merge(USERS, ann.user().unwrap(), json!({"roles": {ADMINISTRATOR: null}})).await.unwrap();
            drop(lock);
        };
        let (locked, ()) = tokio::join!(store.lock_for(&ann), demote);
        assert!(!locked.unwrap().1.may(Permission::ManageUsers));
    }
}
