//! The record store together with the [`Directory`].
//!
//! An operation that changes a record has five steps:
//!
//! ```text
//! let (_lock, by) = &store.lock_rechecking(by, ManageNotes).await?; // 1. lock, and check the permission again
//! let note = store.directory().documents(NOTES)...;                 // 2. validate against the directory
//! store.save(Scope::Global, &id, &note).await?;                     // 3. write only the changed fields
//! audit.record(by, "note.update", details, &[]).await;              // 4. audit
//! store.caught_up().await?;                                         // 5. let the next request see the write
//! ```
//!
//! If the required right depends on the record, the operation calls `lock_for`, and checks the returned caller itself.

use std::collections::BTreeSet;
use std::ops::Deref;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, RwLockReadGuard};

use knot_engine::EditError;
use knot_node::handle::Stopped;
use serde::Serialize;

use super::caller::Caller;
use super::directory::Directory;
use super::error::AccountError;
use super::indexer::Indexer;
use super::permission::Permission;
use super::refusal::Refusal;
use super::secret::Secret;
use super::usage::{CountedRequest, RecordUsage};
use crate::records::store::{RecordStore, WriteLock};

/// How often an operation starts over because a peer has changed its record.
const ATTEMPTS_MAX: usize = 8;

/// Adds the directory and callers to a [`RecordStore`], to which it dereferences. A part that needs neither takes the
/// `RecordStore` itself.
#[derive(Debug)]
pub(crate) struct IndexedStore {
    records: Arc<RecordStore>,
    indexer: Indexer,
    usage: RecordUsage,
    is_leaf: AtomicBool,
}

impl IndexedStore {
    pub(crate) fn new(records: &Arc<RecordStore>, indexer: Indexer) -> Self {
        let usage = RecordUsage::new(records.handle().clone());
        Self { records: records.clone(), indexer, usage, is_leaf: AtomicBool::new(false) }
    }

    pub(crate) fn records(&self) -> &Arc<RecordStore> {
        &self.records
    }

    /// Maintains the directory until shutdown.
    pub(crate) async fn follow(&self) {
        tokio::select! {
            biased;
            () = self.indexer.follow_clock() => {}
            () = self.records.follower().run(&self.indexer) => {}
        }
    }

    /// Locks the directory for reading. Hold the guard briefly: it blocks updates.
    pub(crate) fn directory(&self) -> RwLockReadGuard<'_, Directory> {
        self.indexer.directory()
    }

    /// Looks up the record that an update names. Without an id, the operation creates one.
    pub(crate) fn find<T>(
        &self,
        id: Option<&str>,
        kind: &'static str,
        find: impl FnOnce(&Directory, &str) -> Option<T>,
    ) -> Result<Option<T>, Refusal> {
        let Some(id) = id else { return Ok(None) };
        let record = find(&self.directory(), id).ok_or(Refusal::Unknown(kind))?;
        Ok(Some(record))
    }

    /// Takes the write lock, checks the request's condition, waits for the directory, and refreshes the caller's permissions.
    pub(crate) async fn lock_for(&self, by: &Caller) -> Result<(WriteLock<'_>, Caller), AccountError> {
        let lock = self.lock_as(by.user()).await?;

        // The user may have been blocked, or have lost a role, while the request waited for the lock.
        let permissions = match by.user() {
            None => by.permissions,
            Some(id) => {
                let directory = self.directory();
                directory.acting_user(id).map(|user| directory.permissions(user)).unwrap_or_default()
            }
        };
        Ok((lock, Caller { permissions, ..by.clone() }))
    }

    /// Like [`IndexedStore::lock_for`], and fails if the caller has lost `permission` since the request began.
    ///
    /// The API and the pages require the permission before they call an operation. A program that embeds the server
    /// may act for a user who never had it.
    pub(crate) async fn lock_rechecking(
        &self,
        by: &Caller,
        permission: Permission,
    ) -> Result<(WriteLock<'_>, Caller), AccountError> {
        let (lock, refreshed) = self.lock_for(by).await?;
        if by.may(permission) {
            refreshed.require(permission)?;
        }
        Ok((lock, refreshed))
    }

    /// [Counts](super::usage) a request against the user's quotas, if there are any. Call it after the request's checks,
    /// and before its writes. What a leaf stores stays there, so it counts nothing.
    pub(crate) async fn count_request(&self, user: Option<&str>, kind: CountedRequest) -> Result<(), AccountError> {
        self.count_write(user, kind, &()).await
    }

    /// Like [`Self::count_request`], but counts the size of `written` as JSON.
    pub(crate) async fn count_write(
        &self,
        user: Option<&str>,
        kind: CountedRequest,
        written: &(impl Serialize + Sync),
    ) -> Result<(), AccountError> {
        let Some(user) = user else { return Ok(()) };
        let bytes_max = self.directory().record_bytes_max(user);
        match bytes_max {
            Some(bytes_max) if !self.is_leaf() => {
                let written_bytes = serde_json::to_vec(written).map_or(0, |json| json.len() as u64);
                Box::pin(self.usage.count(user, kind, written_bytes, bytes_max)).await
            }
            Some(_) | None => Ok(()),
        }
    }

    /// What the user's counted requests add to the history of each quota.
    pub(crate) async fn record_bytes(&self, user: &str) -> Result<u64, Stopped> {
        self.usage.bytes(user).await
    }

    /// Whether a role of the user requires a second factor. For a leaf, its cluster checks that.
    pub(crate) fn needs_factor(&self, user: &str) -> bool {
        let directory = self.directory();
        !self.is_leaf() && directory.user(user).is_some_and(|user| directory.needs_factor(user))
    }

    /// The users whose credentials have changed since the last call.
    pub(crate) fn take_changed_passwords(&self) -> BTreeSet<String> {
        std::mem::take(&mut self.indexer.changed_passwords())
    }

    /// The number of servers among which a limit of the cluster is divided.
    pub(crate) async fn expected_servers(&self) -> Result<usize, AccountError> {
        Ok(self.handle().members().await?.iter().filter(|member| member.is_expected()).count())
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

    pub(crate) fn fresh_secret(&self) -> Secret {
        Secret::fresh(self.fresh_key())
    }
}

impl Deref for IndexedStore {
    type Target = RecordStore;

    fn deref(&self) -> &RecordStore {
        &self.records
    }
}

/// Runs an operation that reads a record, and writes it on the condition that it is unchanged. The lock does not stop
/// peers, so the operation starts over if one has written in between. Its client has set no condition, and gets no 412.
pub(crate) async fn retry_if_changed<T, F>(attempt: impl Fn() -> F) -> Result<T, AccountError>
where
    F: Future<Output = Result<T, AccountError>>,
{
    for _ in 0..ATTEMPTS_MAX {
        match attempt().await {
            Err(AccountError::Edit(EditError::Precondition { .. })) => {}
            outcome => return outcome,
        }
    }
    Err(EditError::Busy.into())
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use crate::accounts::{ADMINISTRATOR, AccountError, NewToken, Permission, Refusal, TokenChange, USERS};
    use crate::fixture::Fixture;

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

    #[tokio::test]
    async fn operations_refuse_a_caller_who_was_demoted_after_authentication() {
        let fixture = Fixture::start();
        let accounts = fixture.accounts();
        let ann = fixture.administrator("ann").await;
        fixture.store().merge(USERS, ann.user().unwrap(), json!({"roles": {ADMINISTRATOR: null}})).await.unwrap();

        let errors = [
            (Permission::ManageRoles, accounts.put_role(&ann, None, Ok).await.err()),
            (Permission::ManageRoles, accounts.delete_role(&ann, "id").await.err()),
            (Permission::ManageGroups, accounts.put_group(&ann, None, Ok).await.err()),
            (Permission::ManageGroups, accounts.delete_group(&ann, "id").await.err()),
            (Permission::ManageTemplates, accounts.put_template(&ann, None, Ok).await.err()),
            (Permission::ManageTemplates, accounts.delete_template(&ann, "id").await.err()),
            (Permission::ManageVariables, accounts.put_variable(&ann, None, Ok).await.err()),
            (Permission::ManageVariables, accounts.delete_variable(&ann, "id").await.err()),
            (Permission::ManageUsers, accounts.sign_up().invitations().revoke(&ann, "id").await.err()),
            (Permission::UseTokens, accounts.issue_token(&ann, NewToken::default(), None).await.err()),
            (Permission::UseTokens, accounts.change_token(&ann, "id", TokenChange::default()).await.err()),
        ];
        for (permission, error) in errors {
            assert_eq!(error, Some(AccountError::Refused(Refusal::AboveYou(vec![permission]))));
        }
    }
}
