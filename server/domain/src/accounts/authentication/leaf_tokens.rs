//! Authenticates the API token with which a leaf connects to this cluster server, and finds what the leaf may sync.

use std::sync::Arc;

use knot_engine::documents::{DocumentId, Scope};

use super::credentials::Credentials;
use super::uses::TokenUses;
use crate::accounts::access::Access;
use crate::accounts::collections::{TOKENS, USERS};
use crate::accounts::error::AccountError;
use crate::accounts::grant::Grants;
use crate::accounts::secret::Secret;
use crate::accounts::store::IndexedStore;
use crate::accounts::token::{Token, TokenScope, UNUSED};
use crate::clock::Clock;
use crate::records::fields::time;

/// What a leaf with a valid token may do.
#[derive(Clone, Debug)]
pub(crate) struct LeafAccess {
    pub(crate) documents: Access,
    pub(crate) token: Token,
    pub(crate) token_grants: Option<Grants>,
    /// See [`LeafTokens::password_mark`]. When it changes, the leaf ends its own login sessions.
    pub(crate) password_mark: String,
    /// When the token expires or the provider's confirmation of its user lapses, in Unix milliseconds.
    pub(crate) expires_at: Option<i64>,
}

/// Why the token of a leaf is refused.
#[derive(Clone, Copy, Debug)]
pub(crate) enum NoAccess {
    /// This server has no record of the token or of its user. It may still arrive.
    Unknown,
    /// The token's document has been deleted.
    Deleted,
    Revoked,
    Expired,
    /// The token was removed for lack of use.
    Unused,
    /// The token is restricted, and lacks the scope `leaf`.
    Scope,
    /// The user is blocked or deleted.
    Inactive,
    /// The user's provider has not confirmed the user for too long.
    Lapsed,
}

/// Unlike other clients, a leaf learns why its token is refused, so that it can decide whether to sign out.
#[derive(Debug)]
pub(crate) struct LeafTokens {
    store: Arc<IndexedStore>,
    clock: Arc<Clock>,
    credentials: Arc<Credentials>,
    uses: Arc<TokenUses>,
}

impl LeafTokens {
    pub(crate) fn new(
        store: &Arc<IndexedStore>,
        clock: &Arc<Clock>,
        credentials: &Arc<Credentials>,
        uses: &Arc<TokenUses>,
    ) -> Self {
        Self { store: store.clone(), clock: clock.clone(), credentials: credentials.clone(), uses: uses.clone() }
    }

    /// Checks the token with this id. A success counts as a use of the token.
    pub(crate) async fn access(&self, token_id: &str) -> Result<Result<LeafAccess, NoAccess>, AccountError> {
        self.store.ready().await?;
        let Some(stored) = self.uses.stored_token(token_id).await? else {
            return Ok(Err(self.why_missing(token_id).await?));
        };

        // A token that was removed as unused also reads as revoked, but that removal need not be permanent.
        let token = &stored.token;
        let is_unused = time(&stored.value, UNUSED).is_some() && time(&stored.value, "revoked_at").is_none();
        if token.revoked_at.is_some() && !is_unused {
            return Ok(Err(NoAccess::Revoked));
        }

        if self.is_closed(&token.user) {
            // The token may have replicated before its user.
            if self.store.read(USERS, &token.user).await?.is_none() {
                return Ok(Err(NoAccess::Unknown));
            }
            self.store.caught_up().await?;
        }
        if self.is_closed(&token.user) {
            return Ok(Err(NoAccess::Inactive));
        }

        if !token.is_good(self.clock.now()) {
            return Ok(Err(if is_unused { NoAccess::Unused } else { NoAccess::Expired }));
        }
        let token_grants = Token::grants(&stored.value);
        if !allows_leaf(token, token_grants.as_ref()) {
            return Ok(Err(NoAccess::Scope));
        }
        let documents = match self.documents(&token.user, token_grants.as_ref()) {
            Ok(documents) => documents,
            Err(why) => return Ok(Err(why)),
        };

        // A leaf must be able to read even when writes fail.
        match self.uses.record(&stored).await {
            Ok(()) | Err(AccountError::Edit(_)) => {}
            Err(error) => return Err(error),
        }

        let confirmed_until = self.store.directory().confirmed_until(&token.user);
        let expires_at = token.expires_at.into_iter().chain(confirmed_until).min();
        let password_mark = self.password_mark(&token.user).await?;
        Ok(Ok(LeafAccess { documents, token: stored.token, token_grants, password_mark, expires_at }))
    }

    /// A digest that changes with the user's password, when that stops being enough for a login, and when all of the
    /// user's sessions end.
    pub(crate) async fn password_mark(&self, user: &str) -> Result<String, AccountError> {
        let suffix = if self.store.needs_factor(user) { " needs a factor" } else { "" };
        let logouts: String = self.store.directory().logouts(user).cloned().collect();
        Ok(Secret::new(self.credentials.login_mark(user).await? + suffix + &logouts).digest())
    }

    /// What a leaf may sync now.
    pub(crate) fn documents(&self, user: &str, token_grants: Option<&Grants>) -> Result<Access, NoAccess> {
        let why_not = if self.is_closed(user) { NoAccess::Inactive } else { NoAccess::Lapsed };
        let directory = self.store.directory();
        let caller = directory.active_caller(user, None, None).ok_or(why_not)?;
        Ok(directory.access(caller).within(token_grants))
    }

    /// Tells a deleted token from one that this server does not know.
    async fn why_missing(&self, token_id: &str) -> Result<NoAccess, AccountError> {
        let id = DocumentId::new(Scope::Global, TOKENS, token_id).ok();
        let summary = self.store.handle().query(move |engine, _| engine.summary(&id?)).await?;
        let is_deleted = summary.is_some_and(|summary| summary.deleted);
        Ok(if is_deleted { NoAccess::Deleted } else { NoAccess::Unknown })
    }

    /// Whether the user is blocked, deleted or unknown. Unlike a lapse, the first two make a leaf remove its data.
    fn is_closed(&self, user: &str) -> bool {
        self.store.directory().user(user).is_none_or(|user| !user.active)
    }
}

/// Whether the token is unrestricted, or has the scope `leaf`.
fn allows_leaf(token: &Token, grants: Option<&Grants>) -> bool {
    match token.limits() {
        Some(scopes) => scopes.contains(&TokenScope::Leaf),
        // A leaf also receives templates and variables, which grants alone do not allow.
        None => grants.is_none(),
    }
}
