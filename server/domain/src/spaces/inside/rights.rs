//! Which callers may enter a space.

use std::sync::Arc;
use std::time::Duration;

use knot_api::build;
use knot_api::inside::{Open, Reason, SpaceAccess};
use knot_spaces::record::SpaceRecord;
use serde::{Deserialize, Serialize};
use tokio::time::sleep;

use super::StreamError;
use crate::accounts::store::IndexedStore;
use crate::accounts::{AccountError, Caller, Permission, Refusal, SESSIONS, Secret, Session, TOKENS, Token};
use crate::clock::Clock;
use crate::records::fields::time;
use crate::spaces::access::may_change;
use crate::spaces::local::LocalServer;
use crate::spaces::store::SpaceStore;

/// How often both servers check the right to an open stream.
pub const CHECK_INTERVAL: Duration = Duration::from_millis(500);

/// A caller who wants to enter a space.
#[derive(Clone, Debug)]
pub struct Entrant {
    pub(super) caller: Caller,
    token_id: Option<String>,
}

impl Entrant {
    /// `bearer` is the secret that the caller has presented in a header, if any.
    #[must_use]
    pub fn new(caller: Caller, bearer: Option<&Secret>) -> Self {
        let is_api_token = caller.user().is_some() && caller.session().is_none();
        Self { token_id: bearer.filter(|_| is_api_token).map(Secret::digest), caller }
    }

    pub(super) fn identity(&self) -> Identity {
        let owned = |text: Option<&str>| text.map(str::to_owned);
        let (user_id, session_id) = (owned(self.caller.user()), owned(self.caller.session()));
        Identity { user_id, session_id, token_id: self.token_id.clone() }
    }
}

/// What the hosting server learns of an [`Entrant`]. It holds no secret.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) struct Identity {
    /// `None` for the entry server's admin token.
    pub(super) user_id: Option<String>,
    session_id: Option<String>,
    token_id: Option<String>,
}

/// Decides whether a caller may enter a space, on the entry server and on the hosting server.
pub(in crate::spaces) struct EntryRights {
    store: Arc<IndexedStore>,
    clock: Arc<Clock>,
    local: Arc<LocalServer>,
    records: Arc<SpaceStore>,
}

impl EntryRights {
    pub(in crate::spaces) fn new(
        store: &Arc<IndexedStore>,
        clock: &Arc<Clock>,
        local: &Arc<LocalServer>,
        records: &Arc<SpaceStore>,
    ) -> Self {
        Self { store: store.clone(), clock: clock.clone(), local: local.clone(), records: records.clone() }
    }

    pub(in crate::spaces) async fn check_entry(&self, by: &Caller, id: &str) -> Result<(), AccountError> {
        self.store.caught_up().await?;
        self.enterable(by, id).await.map(drop)
    }

    pub(in crate::spaces) async fn check_stream(&self, by: &Caller, id: &str, open: &Open) -> Result<(), StreamError> {
        self.admit(by, id, open).await.map(drop)
    }

    pub(in crate::spaces) async fn access(&self, by: &Caller, id: &str) -> Result<SpaceAccess, AccountError> {
        self.store.caught_up().await?;
        let (record, _) = self.records.accessible(by, id).await?;
        let guests_may_enter = self.records.admits_guests(&record).await?;
        Ok(build!(SpaceAccess { guests_may_enter, may_enter: guests_may_enter || may_change(by, &record) }))
    }

    pub(in crate::spaces) async fn admit_guests(
        &self,
        by: &Caller,
        id: &str,
        admits: bool,
    ) -> Result<(), AccountError> {
        let (_lock, by) = &self.store.lock_for(by).await?;
        let (record, _) = self.records.accessible(by, id).await?;
        if !may_change(by, &record) {
            return Err(Refusal::AboveYou(vec![Permission::ManageSpaces]).into());
        }
        if admits && !by.may(Permission::ShareSpaces) && !by.may(Permission::ManageSpaces) {
            return Err(Refusal::AboveYou(vec![Permission::ShareSpaces]).into());
        }
        self.records.write_guest_choice(&record, admits).await?;
        let (event, verb) = if admits { ("space.admit", "allowed") } else { ("space.exclude", "forbade") };
        self.records.audit(by, event, format!("{verb} guests to enter the space {}", record.name), &record).await;
        Ok(self.store.caught_up().await?)
    }

    pub(super) async fn admit(&self, by: &Caller, id: &str, open: &Open) -> Result<SpaceRecord, StreamError> {
        if !by.is_within_limits(matches!(open, Open::Logs { .. }), None) {
            return Err(StreamError::new(Reason::Denied, "the token's scopes do not allow this request"));
        }
        Ok(self.enterable(by, id).await?)
    }

    /// The hosting server's own check. The entry server has verified the secret, and a new session or token may not
    /// have arrived here yet. So only a credential that is known to be invalid counts against the caller.
    pub(super) async fn admit_identity(
        &self,
        identity: &Identity,
        id: &str,
        open: &Open,
    ) -> Result<SpaceRecord, StreamError> {
        let ended = || StreamError::new(Reason::Denied, "your login or token is no longer valid");
        let Some(user) = &identity.user_id else { return self.admit(&Caller::machine(), id, open).await };
        let (now, mut limits) = (self.clock.now(), None);
        if let Some(session) = &identity.session_id {
            let key = format!("{user}.{session}");
            let stored = self.store.read(SESSIONS, &key).await.map_err(AccountError::from)?;
            if stored.and_then(|value| Session::read(&key, &value)).is_some_and(|session| !session.is_good(now)) {
                return Err(ended());
            }
        }
        if let Some(token) = &identity.token_id
            && let Some(stored) = self.store.read(TOKENS, token).await.map_err(AccountError::from)?
        {
            if time(&stored, "revoked_at").is_some() {
                return Err(ended());
            }
            limits = Token::read(token, &stored).limits();
        }
        let caller = self.store.directory().active_caller(user, None, limits).ok_or_else(ended)?;
        self.admit(&caller, id, open).await
    }

    /// Resolves when the hosting server's check fails, or the space has moved to another server.
    pub(super) async fn right_lost(&self, identity: &Identity, id: &str, open: &Open) -> StreamError {
        loop {
            sleep(CHECK_INTERVAL).await;
            match self.admit_identity(identity, id, open).await {
                Ok(record) if record.node_id == self.local.node_id() => {}
                Ok(_) => return StreamError::new(Reason::NotRunning, "the space has moved to another server"),
                Err(error) => return error,
            }
        }
    }

    async fn enterable(&self, by: &Caller, id: &str) -> Result<SpaceRecord, AccountError> {
        let (record, _) = self.records.accessible(by, id).await?;
        let may_enter = may_change(by, &record) || self.records.admits_guests(&record).await?;
        if may_enter { Ok(record) } else { Err(Refusal::GuestsNotAdmitted.into()) }
    }
}
