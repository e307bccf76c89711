//! Authenticates, creates, changes and revokes API tokens: documents `knot.tokens/{digest}`.
//!
//! A token's id is the digest of its secret. It acts with its user's rights, which its scopes and grants can narrow. A
//! *revealable* token also has a *sealed* copy of its secret, encrypted under the user's password.

use std::collections::BTreeSet;
use std::sync::Arc;

use knot_node::tls::ClusterPin;
use serde_json::{Map, Value, json};

use super::leaf_logins::LeafLogins;
use super::uses::TokenUses;
use crate::accounts::access::Access;
use crate::accounts::caller::Caller;
use crate::accounts::collections::{SEALED, TOKENS};
use crate::accounts::error::AccountError;
use crate::accounts::grant::{self, Grants};
use crate::accounts::permission::Permission;
use crate::accounts::refusal::Refusal;
use crate::accounts::rights::{self, Decisions, Restrictions};
use crate::accounts::secret::Secret;
use crate::accounts::store::IndexedStore;
use crate::accounts::token::{OWNER, TOKENS_A_USER_MAX, Token, can_connect_leaf};
use crate::accounts::usage::CountedRequest;
use crate::audit::AuditLog;
use crate::clock::Clock;
use crate::defects::{Defects, planted};
use crate::records::fields::{set_patch, time};
use crate::unicode::tidy;

/// A token may have expired just after it authenticated the caller.
const JUST_EXPIRED_MS: i64 = 1_000;

/// The fields to change in a token. `None` leaves a field unchanged.
#[derive(Clone, Debug, Default)]
pub struct TokenChange {
    /// The label that the owner sees; it need not be unique.
    pub name: Option<String>,
    /// Replaces all scopes. An empty set lifts every restriction.
    pub scopes: Option<BTreeSet<String>>,
}

/// The input of [`Accounts::issue_token`](crate::accounts::Accounts::issue_token).
#[derive(Clone, Debug, Default)]
#[non_exhaustive]
pub struct NewToken {
    /// The label that the owner sees; it need not be unique.
    pub name: String,
    /// The text forms of [`TokenScope`](crate::accounts::TokenScope). An empty set does not restrict the token.
    pub scopes: BTreeSet<String>,
    /// If set, the token can only use documents, and only those that both these grants and its user's rights allow.
    pub grants: Option<Grants>,
    /// When the token expires, in Unix milliseconds.
    pub expires_at: Option<i64>,
    /// The token carries this pin if it can connect a leaf.
    #[doc(hidden)]
    pub cluster_pin: Option<ClusterPin>,
}

impl NewToken {
    /// Creates the token's secret from random bytes.
    pub(super) fn secret(&self, random: [u8; 32]) -> Secret {
        let connects_leaf = can_connect_leaf(&self.scopes, self.grants.as_ref());
        Secret::fresh_token(random, if connects_leaf { self.cluster_pin } else { None })
    }
}

/// Creates, checks, changes and revokes tokens.
#[derive(Debug)]
pub(crate) struct Tokens {
    store: Arc<IndexedStore>,
    clock: Arc<Clock>,
    audit: AuditLog,
    uses: Arc<TokenUses>,
    leaf_logins: Arc<LeafLogins>,
    defects: Defects,
}

impl Tokens {
    pub(crate) fn new(
        store: &Arc<IndexedStore>,
        clock: &Arc<Clock>,
        audit: &AuditLog,
        uses: &Arc<TokenUses>,
        leaf_logins: &Arc<LeafLogins>,
        defects: &Defects,
    ) -> Self {
        Self {
            store: store.clone(),
            clock: clock.clone(),
            audit: audit.clone(),
            uses: uses.clone(),
            leaf_logins: leaf_logins.clone(),
            defects: defects.clone(),
        }
    }

    pub(crate) async fn authenticate(&self, token: &Secret) -> Result<Option<Access>, AccountError> {
        self.store.ready().await?;
        let id = token.digest();
        let now = self.clock.now();
        let Some(stored) = self.uses.stored_token(&id).await? else { return Ok(None) };

        let token = &stored.token;
        let is_valid = token.is_good(now);
        planted!(self.defects, UseUnrevokes if time(&stored.value, "used_at") > token.revoked_at, let is_valid = true);
        if !is_valid {
            return Ok(None);
        }
        planted!(self.defects, UseUnrevokes, self.store.merge(TOKENS, &id, json!({"used_at": now})).await?);

        // A leaf that signs out removes its copy of the user, but a full disk can delay that.
        if self.leaf_logins.has_lost_access().await {
            return Ok(None);
        }
        let Some(caller) = self.store.directory().active_caller(&token.user, None, token.limits()) else {
            return Ok(None);
        };
        let access = self.store.directory().access(caller).within(Token::grants(&stored.value).as_ref());

        match self.uses.record(&stored).await {
            // Reads must work even when writes fail.
            Ok(()) | Err(AccountError::Edit(_)) => Ok(Some(access)),
            Err(error) => Err(error),
        }
    }

    pub(crate) async fn has_issued(&self, token: &Secret) -> Result<bool, AccountError> {
        Ok(token.has_token_prefix() || self.uses.stored_token(&token.digest()).await?.is_some())
    }

    /// The earliest expiry among the user's tokens, in Unix milliseconds.
    pub(crate) fn next_expiry(&self, user: &str) -> Option<i64> {
        let since = self.clock.now().saturating_sub(JUST_EXPIRED_MS);
        if !self.store.follower().has_loaded_all() {
            // Tokens are still loading: force another check soon.
            return Some(since.saturating_add(2 * JUST_EXPIRED_MS));
        }

        let directory = self.store.directory();
        let ends = directory.tokens_of(user).filter_map(|token| token.expires_at);
        ends.chain(directory.confirmed_until(user)).filter(|at| *at > since).min()
    }

    pub(crate) async fn create(&self, by: &Caller, new: NewToken) -> Result<(Token, Secret), AccountError> {
        let secret = new.secret(self.store.fresh_key());
        let NewToken { name, scopes, grants, expires_at, .. } = new;
        let token = self.insert(by, Token::fresh(&secret, name, scopes, expires_at), grants, None).await?;
        Ok((token, secret))
    }

    /// Fails unless the token is valid, and the caller is a user with room for another one.
    pub(crate) fn check_new(&self, by: &Caller, new: &Token) -> Result<(), Refusal> {
        new.check()?;
        if new.expires_at.is_some_and(|at| at <= self.clock.now()) {
            return Err(Refusal::invalid("expires_after", "must be in the future"));
        }

        let user = by.user().ok_or(Refusal::Unknown("user"))?;
        let now = self.clock.now();
        if self.store.directory().tokens_of(user).filter(|token| token.is_good(now)).count() >= TOKENS_A_USER_MAX {
            return Err(Refusal::TooMany { kind: "tokens", max: TOKENS_A_USER_MAX });
        }
        Ok(())
    }

    /// Stores `new` as a token of the caller, with its `sealed` secret if it is revealable.
    pub(crate) async fn insert(
        &self,
        by: &Caller,
        new: Token,
        grants: Option<Grants>,
        sealed: Option<Value>,
    ) -> Result<Token, AccountError> {
        let (_lock, by) = &self.store.lock_rechecking(by, Permission::UseTokens).await?;
        self.check_new(by, &new)?;
        if let Some(grants) = &grants {
            grant::check_for_token(&Grants::new(), grants)?;
        }
        let user = by.user().ok_or(Refusal::Unknown("user"))?.to_owned();
        let token = Token { user, created_at: self.clock.now(), ..new };
        let document = token.document_with(grants.as_ref());
        self.store.count_write(by.user(), CountedRequest::Token, &document).await?;

        // Written first: a sealed copy without its token is harmless.
        if let Some(sealed) = sealed {
            self.store.create(SEALED, &token.id, sealed).await?;
        }
        self.store.create(TOKENS, &token.id, document).await?;

        let details = format!("created the token {:?}", token.name);
        self.audit.record(by, "token.create", details, &[("token_id", &token.id)]).await;
        self.store.caught_up().await?;
        Ok(token)
    }

    /// Changes a token of the caller. `change_grants` gets the present grants, and returns `None` to keep them.
    pub(crate) async fn change(
        &self,
        by: &Caller,
        id: &str,
        change: TokenChange,
        named: Restrictions,
        change_grants: impl FnOnce(Option<&Grants>) -> Result<Option<Grants>, Refusal>,
    ) -> Result<(), AccountError> {
        let (_lock, by) = &self.store.lock_rechecking(by, Permission::UseTokens).await?;
        let stored = rights::read(&self.store, TOKENS, Some(id)).await?;
        let old = self.manageable_token(by, id)?;
        if by.user() != Some(&old.user) {
            return Err(Refusal::Unknown("token").into());
        }

        let named = named.setting("limited", change.scopes.as_ref().map(|scopes| !scopes.is_empty()));
        let new = Token {
            name: change.name.map_or_else(|| old.name.clone(), |name| tidy(&name)),
            scopes: change.scopes.unwrap_or_else(|| old.scopes.clone()),
            ..old.clone()
        };
        new.check()?;
        let mut patch = changed_fields(&old, &new);

        let old_grants = self.store.directory().token_grants(id).cloned();
        let grants = change_grants(old_grants.as_ref())?;
        // Concurrent first grants narrow all later ones, until a change decides again.
        let are_first_grants = old_grants.is_none() || Decisions::new(&stored).about(OWNER).len() > 1;
        if grants.is_some() && are_first_grants {
            // With its first grants, the token must stop working on releases that would ignore them.
            patch.insert("user".to_owned(), Value::Null);
            patch.insert(OWNER.to_owned(), old.user.as_str().into());
        }
        let old_grants = old_grants.unwrap_or_default();
        let grants = grants.as_ref().unwrap_or(&old_grants);
        grant::check_for_token(&old_grants, grants)?;

        let patch = named.added_to(grant::patch((!patch.is_empty()).then_some(patch.into()), &old_grants, grants));
        self.store.count_write(by.user(), CountedRequest::Token, &patch).await?;
        rights::write(&self.store, TOKENS, id, &stored, patch).await?;
        self.audit.record(by, "token.update", format!("changed the token {:?}", new.name), &[("token_id", id)]).await;
        Ok(self.store.caught_up().await?)
    }

    pub(crate) async fn revoke(&self, by: &Caller, id: &str) -> Result<(), AccountError> {
        let (_lock, by) = &self.store.lock_for(by).await?;
        let token = self.manageable_token(by, id)?;
        self.store.merge(TOKENS, id, Token::revocation(self.clock.now())).await?;
        self.audit.record(by, "token.revoke", format!("revoked the token {:?}", token.name), &[("token_id", id)]).await;
        Ok(self.store.caught_up().await?)
    }

    /// Finds a token that the caller owns or may manage. Any other token looks as if it did not exist.
    fn manageable_token(&self, by: &Caller, id: &str) -> Result<Token, Refusal> {
        let directory = self.store.directory();
        let token = directory.token(id).filter(|token| directory.check_manages(by, &token.user).is_ok());
        token.cloned().ok_or(Refusal::Unknown("token"))
    }
}

/// The merge patch for a token's name and scopes.
fn changed_fields(old: &Token, new: &Token) -> Map<String, Value> {
    let mut patch = Map::new();
    if new.name != old.name {
        patch.insert("name".to_owned(), new.name.as_str().into());
    }
    if let Some(scopes) = set_patch(&old.scopes, &new.scopes) {
        patch.insert("limited".to_owned(), (!new.scopes.is_empty()).into());
        patch.insert("scopes".to_owned(), scopes);
    }
    patch
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::accounts::Who;
    use crate::elapsed::Elapsed;
    use crate::fixture::Fixture;

    #[tokio::test]
    async fn a_token_works_until_its_owner_revokes_it() {
        let fixture = Fixture::start();
        let (store, clock, audit) = (fixture.store(), fixture.clock(), fixture.audit());
        let uses = Arc::new(TokenUses::new(store, clock, audit, &Arc::new(Elapsed::new(fixture.records(), clock))));
        let tokens = Tokens::new(store, clock, audit, &uses, fixture.accounts().leaf_logins(), &Defects::default());
        let (ann, expires_at) = (fixture.administrator("ann").await, Some(clock.now() + 3_600_000));
        let new = NewToken { name: "ci".to_owned(), expires_at, ..NewToken::default() };
        let (token, secret) = tokens.create(&ann, new).await.unwrap();
        assert_eq!(uses.last(&token.id).await, Ok(None));
        assert_eq!(tokens.authenticate(&secret).await.unwrap().unwrap().caller(), &ann);
        assert!(uses.last(&token.id).await.unwrap().is_some());
        assert_eq!(tokens.next_expiry(&token.user), expires_at);

        let who = Who::User { id: "another".to_owned(), username: "bob".to_owned(), session: None };
        let refused = tokens.revoke(&Caller { who, ..ann.clone() }, &token.id).await;
        assert_eq!(refused, Err(Refusal::Unknown("token").into()));
        tokens.revoke(&ann, &token.id).await.unwrap();
        assert_eq!(tokens.authenticate(&secret).await, Ok(None));
    }
}
