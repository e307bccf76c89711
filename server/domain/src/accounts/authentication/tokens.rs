//! API tokens: documents `knot.tokens/{digest}`.

use std::collections::BTreeSet;
use std::sync::Arc;

use serde_json::{Map, Value, json};

use super::uses::TokenUses;
use crate::accounts::caller::Caller;
use crate::accounts::collections::{SEALED, TOKENS};
use crate::accounts::error::AccountError;
use crate::accounts::permission::Permission;
use crate::accounts::refusal::Refusal;
use crate::accounts::secret::Secret;
use crate::accounts::token::{TOKENS_A_USER_MAX, Token};
use crate::accounts::unicode::tidy;
use crate::audit::AuditLog;
use crate::clock::Clock;
use crate::defects::{Defects, planted};
use crate::records::fields::{set_patch, time};
use crate::records::store::RecordStore;

/// A token may have expired just after it authenticated the caller.
const JUST_EXPIRED_MS: i64 = 1_000;

/// `None` leaves a field unchanged.
#[derive(Clone, Debug, Default)]
pub struct TokenChange {
    /// The label that the owner sees; it need not be unique.
    pub name: Option<String>,
    /// Replaces all scopes. An empty set lifts every restriction.
    pub scopes: Option<BTreeSet<String>>,
}

/// Creates, checks, changes and revokes tokens.
#[derive(Debug)]
pub(crate) struct Tokens {
    store: Arc<RecordStore>,
    clock: Arc<Clock>,
    audit: AuditLog,
    uses: Arc<TokenUses>,
    defects: Defects,
}

impl Tokens {
    pub(crate) fn new(
        store: &Arc<RecordStore>,
        clock: &Arc<Clock>,
        audit: &AuditLog,
        uses: &Arc<TokenUses>,
        defects: &Defects,
    ) -> Self {
        Self {
            store: store.clone(),
            clock: clock.clone(),
            audit: audit.clone(),
            uses: uses.clone(),
            defects: defects.clone(),
        }
    }

    pub(crate) async fn authenticate(&self, token: &Secret) -> Result<Option<Caller>, AccountError> {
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
        let Some(caller) = self.store.directory().active_caller(&token.user, None, token.limits()) else {
            return Ok(None);
        };
        match self.uses.record(&stored).await {
            // Reads must work even when writes fail.
            Ok(()) | Err(AccountError::Edit(_)) => Ok(Some(caller)),
            Err(error) => Err(error),
        }
    }

    /// The earliest expiry among the user's tokens, in Unix milliseconds.
    pub(crate) fn next_expiry(&self, user: &str) -> Option<i64> {
        let since = self.clock.now().saturating_sub(JUST_EXPIRED_MS);
        if !self.store.follower().has_loaded_all() {
            // Tokens are still loading: force another check soon.
            return Some(since.saturating_add(2 * JUST_EXPIRED_MS));
        }
        self.store.directory().tokens_of(user).filter_map(|token| token.expires_at).filter(|at| *at > since).min()
    }

    pub(crate) async fn create(
        &self,
        by: &Caller,
        name: String,
        scopes: BTreeSet<String>,
        expires_at: Option<i64>,
    ) -> Result<(Token, Secret), AccountError> {
        let secret = self.store.fresh_secret();
        let token = self.insert(by, Token::fresh(&secret, name, scopes, expires_at), None).await?;
        Ok((token, secret))
    }

    pub(crate) fn check_new(&self, by: &Caller, new: &Token) -> Result<(), Refusal> {
        new.check()?;
        if new.expires_at.is_some_and(|at| at <= self.clock.now()) {
            return Err(Refusal::invalid("expires_after", "must be in the future"));
        }
        let user = by.user().ok_or(Refusal::Unknown("user"))?;
        if self.store.directory().tokens_of(user).count() >= TOKENS_A_USER_MAX {
            return Err(Refusal::TooMany { kind: "tokens", max: TOKENS_A_USER_MAX });
        }
        Ok(())
    }

    /// Stores `new` as a token of the caller, with its `sealed` secret if it is revealable.
    pub(crate) async fn insert(&self, by: &Caller, new: Token, sealed: Option<Value>) -> Result<Token, AccountError> {
        let (_lock, by) = &self.store.lock_for(by).await?;
        self.check_new(by, &new)?;
        let user = by.user().ok_or(Refusal::Unknown("user"))?.to_owned();
        let token = Token { user, created_at: self.clock.now(), ..new };
        // Written first: a sealed copy without its token is harmless.
        if let Some(sealed) = sealed {
            self.store.create(SEALED, &token.id, sealed).await?;
        }
        self.store.create(TOKENS, &token.id, token.document()).await?;
        let details = format!("created the token {:?}", token.name);
        self.audit.record(by, "token.create", details, &[("token_id", &token.id)]).await;
        self.store.caught_up().await?;
        Ok(token)
    }

    pub(crate) async fn change(&self, by: &Caller, id: &str, change: TokenChange) -> Result<(), AccountError> {
        let (_lock, by) = &self.store.lock_for(by).await?;
        let old = self.token_for(by, id)?;
        if by.user() != Some(&old.user) {
            return Err(Refusal::Unknown("token").into());
        }
        let new = Token {
            name: change.name.map_or_else(|| old.name.clone(), |name| tidy(&name)),
            scopes: change.scopes.unwrap_or_else(|| old.scopes.clone()),
            ..old.clone()
        };
        new.check()?;
        let mut patch = Map::new();
        if new.name != old.name {
            patch.insert("name".to_owned(), new.name.as_str().into());
        }
        if new.scopes != old.scopes {
            patch.insert("limited".to_owned(), (!new.scopes.is_empty()).into());
        }
        patch.extend(set_patch(&old.scopes, &new.scopes).map(|scopes| ("scopes".to_owned(), scopes)));
        self.store.merge_if(TOKENS, id, (!patch.is_empty()).then_some(patch.into())).await?;
        self.audit.record(by, "token.update", format!("changed the token {:?}", new.name), &[("token_id", id)]).await;
        Ok(self.store.caught_up().await?)
    }

    pub(crate) async fn revoke(&self, by: &Caller, id: &str) -> Result<(), AccountError> {
        let (_lock, by) = &self.store.lock_for(by).await?;
        let token = self.token_for(by, id)?;
        self.store.merge(TOKENS, id, Token::revocation(self.clock.now())).await?;
        self.audit.record(by, "token.revoke", format!("revoked the token {:?}", token.name), &[("token_id", id)]).await;
        Ok(self.store.caught_up().await?)
    }

    fn token_for(&self, by: &Caller, id: &str) -> Result<Token, Refusal> {
        let directory = self.store.directory();
        let token = directory.token(id).ok_or(Refusal::Unknown("token"))?;
        if by.user() == Some(&token.user) {
            return Ok(token.clone());
        }
        let owner = directory.user(&token.user).map(|owner| directory.permissions(owner)).unwrap_or_default();
        let manages = by.may(Permission::ManageUsers) && by.permissions.covers(owner);
        if manages { Ok(token.clone()) } else { Err(Refusal::Unknown("token")) }
    }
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
        let uses = Arc::new(TokenUses::new(store, clock, audit, &Arc::new(Elapsed::new(store, clock))));
        let tokens = Tokens::new(store, clock, audit, &uses, &Defects::default());
        let (ann, expires_at) = (fixture.administrator("ann").await, Some(clock.now() + 3_600_000));
        let (token, secret) = tokens.create(&ann, "ci".to_owned(), BTreeSet::new(), expires_at).await.unwrap();
        assert_eq!(uses.last(&token.id).await, Ok(None));
        assert_eq!(tokens.authenticate(&secret).await, Ok(Some(ann.clone())));
        assert!(uses.last(&token.id).await.unwrap().is_some());
        assert_eq!(tokens.next_expiry(&token.user), expires_at);

        let who = Who::User { id: "another".to_owned(), username: "bob".to_owned(), session: None };
        let refused = tokens.revoke(&Caller { who, ..ann.clone() }, &token.id).await;
        assert_eq!(refused, Err(Refusal::Unknown("token").into()));
        tokens.revoke(&ann, &token.id).await.unwrap();
        assert_eq!(tokens.authenticate(&secret).await, Ok(None));
    }
}
