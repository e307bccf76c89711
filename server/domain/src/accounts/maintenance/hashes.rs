//! Keeps the password hashes of users with a second factor [hidden](crate::accounts::credential) from earlier releases.
//!
//! A hidden hash is in a field that those releases do not read. They would accept the password without a code.
//!
//! An enrolment and a password change hide the hash themselves. This covers the other cases: a role begins to require a
//! factor, a user gets such a role, or a password arrives from a server that knew nothing of the factor.

use std::collections::BTreeSet;
use std::sync::Arc;

use knot_engine::ReadError;
use knot_engine::documents::Edit;

use crate::accounts::authentication::sessions::Sessions;
use crate::accounts::collections::PASSWORDS;
use crate::accounts::credential::Credential;
use crate::accounts::error::AccountError;
use crate::accounts::store::IndexedStore;
use crate::records::condition::if_unchanged;
use crate::records::error::RecordError;

/// The most users that one round of maintenance checks.
const USERS_MAX: usize = 1_000;

/// The state of the sweep. It belongs to the maintenance task.
#[derive(Debug)]
pub(crate) struct HashSweep {
    store: Arc<IndexedStore>,
    sessions: Arc<Sessions>,
    /// The users who needed a factor in the last round.
    required: BTreeSet<String>,
    /// The users whose hashes have yet to be checked.
    due: BTreeSet<String>,
}

impl HashSweep {
    pub(crate) fn new(store: &Arc<IndexedStore>, sessions: &Arc<Sessions>) -> Self {
        Self { store: store.clone(), sessions: sessions.clone(), required: BTreeSet::new(), due: BTreeSet::new() }
    }

    /// Checks the users who newly need a factor or have a new password. Changed passwords stay noted while another
    /// server sweeps, in case that one fails first.
    pub(super) async fn run(&mut self) -> Result<(), AccountError> {
        let required = self.store.directory().users_who_need_factor();
        self.due.extend(required.difference(&self.required).cloned());
        self.due.append(&mut self.store.take_changed_passwords());
        self.required = required;

        // After an error, the user stays due for the next round.
        for _ in 0..USERS_MAX {
            let Some(id) = self.due.first().cloned() else { break };
            self.hide(&id).await?;
            self.due.remove(&id);
        }
        Ok(())
    }

    async fn hide(&self, id: &str) -> Result<(), AccountError> {
        let view = match self.store.view(PASSWORDS, id).await {
            Ok(Some(view)) => view,
            Ok(None) | Err(RecordError::Read(ReadError::Unreadable)) => return Ok(()),
            Err(error) => return Err(error.into()),
        };

        let credential = Credential::new(view.value);
        if credential.factor().is_none() && !self.required.contains(id) {
            return Ok(());
        }
        let Some(patch) = credential.patch_hide_hash() else { return Ok(()) };

        // Revoke first, because a retry stops above once the hash is hidden.
        self.sessions.revoke_those_without_factor(id).await?;
        Ok(self.store.edit(PASSWORDS, id, Edit::MergePatch(patch), if_unchanged(view.summary.etag)).await?)
    }
}
