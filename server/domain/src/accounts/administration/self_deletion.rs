//! Lets users delete their own account, where the operator allows it.

use std::sync::Arc;

use super::users::Users;
use crate::accounts::authentication::logins::Logins;
use crate::accounts::authentication::sessions::{LoginFrom, Sessions};
use crate::accounts::caller::Caller;
use crate::accounts::error::AccountError;
use crate::accounts::refusal::Refusal;
use crate::accounts::secret::Secret;
use crate::accounts::store::IndexedStore;

#[derive(Debug)]
#[doc(hidden)]
pub struct SelfDeletion {
    store: Arc<IndexedStore>,
    sessions: Arc<Sessions>,
    logins: Arc<Logins>,
    users: Arc<Users>,
    is_allowed: bool,
}

impl SelfDeletion {
    pub(crate) fn new(
        store: &Arc<IndexedStore>,
        sessions: &Arc<Sessions>,
        logins: &Arc<Logins>,
        users: &Arc<Users>,
    ) -> Self {
        Self {
            store: store.clone(),
            sessions: sessions.clone(),
            logins: logins.clone(),
            users: users.clone(),
            is_allowed: false,
        }
    }

    pub(crate) fn with_allowed(self, is_allowed: bool) -> Self {
        Self { is_allowed, ..self }
    }

    pub const fn is_allowed(&self) -> bool {
        self.is_allowed
    }

    /// Deletes the caller. A stolen session must not suffice, so this takes all that a login does.
    pub async fn delete(
        &self,
        by: &Caller,
        password: Option<&Secret>,
        code: Option<&Secret>,
        from: &LoginFrom,
    ) -> Result<(), AccountError> {
        self.store.refuse_on_leaf()?;
        if !self.is_allowed {
            return Err(Refusal::NoSelfDeletion.into());
        }

        let id = by.user().ok_or(Refusal::NeedsUser)?;
        let has_password = !self.store.directory().uses_sign_on(id);
        if has_password {
            let verified =
                self.logins.confirm(id, password.ok_or(Refusal::UnconfirmedDeletion("your password"))?, from).await?;
            self.logins.codes().check(&verified, code).await?;
        } else if !self.sessions.has_just_signed_on(by).await? {
            return Err(Refusal::UnconfirmedDeletion("a login within the last five minutes").into());
        }
        self.users.delete(by, id).await
    }
}
