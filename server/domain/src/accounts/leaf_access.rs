//! Authenticates the token of a leaf.

use knot_engine::documents::{DocumentId, Scope};

use super::caller::Caller;
use super::collections::{TOKENS, USERS};
use super::error::AccountError;
use super::fields::time;
use super::secret::Secret;
use super::service::Accounts;
use super::token::{Token, TokenScope, UNUSED};

#[derive(Clone, Debug)]
pub(crate) struct LeafAccess {
    pub(crate) caller: Caller,
    pub(crate) token: Token,
    pub(crate) password_mark: String,
}

#[derive(Clone, Copy, Debug)]
pub(crate) enum NoAccess {
    Unknown,
    Deleted,
    Revoked,
    Expired,
    Unused,
    Scope,
    Inactive,
}

impl Accounts {
    /// Counts as a use of the token.
    pub(crate) async fn leaf_access(&self, token_id: &str) -> Result<Result<LeafAccess, NoAccess>, AccountError> {
        self.ready().await?;
        let Some(stored) = self.stored_token(token_id).await? else {
            let id = DocumentId::new(Scope::Global, TOKENS, token_id).ok();
            let summary = self.handle.look(move |engine, _| engine.summary(&id?)).await?;
            return Ok(Err(if summary.is_some_and(|summary| summary.deleted) {
                NoAccess::Deleted
            } else {
                NoAccess::Unknown
            }));
        };
        let token = &stored.token;
        let is_unused = time(&stored.value, UNUSED).is_some() && time(&stored.value, "revoked_at").is_none();
        if token.revoked_at.is_some() && !is_unused {
            return Ok(Err(NoAccess::Revoked));
        }
        if self.active_caller(&token.user).is_none() {
            // The token may have replicated before its user.
            if self.read(USERS, &token.user).await?.is_none() {
                return Ok(Err(NoAccess::Unknown));
            }
            self.caught_up().await?;
        }
        let Some(caller) = self.active_caller(&token.user) else { return Ok(Err(NoAccess::Inactive)) };
        if !token.is_good(self.now()) {
            return Ok(Err(if is_unused { NoAccess::Unused } else { NoAccess::Expired }));
        }
        if token.limits().is_some_and(|scopes| !scopes.contains(&TokenScope::Leaf)) {
            return Ok(Err(NoAccess::Scope));
        }
        match self.note_use(&stored).await {
            Ok(()) | Err(AccountError::Edit(_)) => {}
            Err(error) => return Err(error),
        }
        let password_mark = self.leaf_password_mark(&token.user).await?;
        Ok(Ok(LeafAccess { caller, token: stored.token, password_mark }))
    }

    pub(crate) async fn leaf_password_mark(&self, user: &str) -> Result<String, AccountError> {
        Ok(Secret::new(self.password_mark(user).await?).digest())
    }

    pub(crate) fn active_caller(&self, user: &str) -> Option<Caller> {
        let directory = self.directory();
        directory.user(user).filter(|user| user.active).map(|user| directory.caller(user, None, None))
    }
}
