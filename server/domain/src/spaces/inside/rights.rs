//! Who may enter a space.
//!
//! The owner's choice is the field `guests_admitted_by` of the space's record. It holds the id of the owner, and counts
//! only while that user owns the space. So it ends with a transfer even on a server of an earlier release, which keeps
//! the field without knowing it.

use std::time::Duration;

use knot_api::build;
use knot_api::inside::{Open, Reason, SpaceAccess};
use knot_spaces::record::{SPACES, SpaceRecord, Wanted};
use serde::{Deserialize, Serialize};
use serde_json::json;
use tokio::time::sleep;

use super::StreamError;
use crate::accounts::{AccountError, Caller, Permission, Refusal, SESSIONS, Secret, Session, TOKENS, Token};
use crate::records::fields::{text, time};
use crate::spaces::operations::{Found, find, may_change};
use crate::spaces::service::Spaces;

/// How often both servers check the right to an open stream.
pub const CHECK_INTERVAL: Duration = Duration::from_millis(500);
const ADMITTED_BY: &str = "guests_admitted_by";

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

impl Spaces {
    /// Fails unless the caller owns or manages the space, or is a guest whom the owner has admitted.
    pub async fn check_entry(&self, by: &Caller, id: &str) -> Result<(), AccountError> {
        self.store.caught_up().await?;
        self.enterable(by, id).await.map(drop)
    }

    /// Like [`Spaces::check_entry`], for a stream that is open. It also checks the scopes of the caller's token.
    pub async fn check_stream(&self, by: &Caller, id: &str, open: &Open) -> Result<(), StreamError> {
        self.admit(by, id, open).await.map(drop)
    }

    /// Whether the owner admits guests, and whether the caller may enter. Fails unless the caller may see the space.
    pub async fn access(&self, by: &Caller, id: &str) -> Result<SpaceAccess, AccountError> {
        self.store.caught_up().await?;
        let record = self.visible(by, id).await?;
        let guests_may_enter = self.admits_guests(&record).await?;
        Ok(build!(SpaceAccess { guests_may_enter, may_enter: guests_may_enter || may_change(by, &record) }))
    }

    /// Lets the users with whom the space is shared enter it, or no longer. Admitting needs the right to share.
    pub async fn admit_guests(&self, by: &Caller, id: &str, admits: bool) -> Result<(), AccountError> {
        let (_lock, by) = &self.store.lock_for(by).await?;
        let record = self.visible(by, id).await?;
        if !may_change(by, &record) {
            return Err(Refusal::AboveYou(vec![Permission::ManageSpaces]).into());
        }
        if admits && !by.may(Permission::ShareSpaces) && !by.may(Permission::ManageSpaces) {
            return Err(Refusal::AboveYou(vec![Permission::ShareSpaces]).into());
        }
        self.write_guest_choice(&record, admits).await?;
        let (event, verb) = if admits { ("space.admit", "allowed") } else { ("space.exclude", "forbade") };
        self.note(by, event, format!("{verb} guests to enter the space {}", record.name), &record).await;
        Ok(self.store.caught_up().await?)
    }

    pub(in crate::spaces) async fn write_guest_choice(
        &self,
        record: &SpaceRecord,
        admits: bool,
    ) -> Result<(), AccountError> {
        let wanted = if admits { record.user_id.as_str() } else { "" };
        if self.admitted_by(record).await? == wanted {
            return Ok(());
        }
        Ok(self.store.merge_in(record.scope(), SPACES, &record.id, json!({ADMITTED_BY: wanted})).await?)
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
                Ok(record) if record.node_id == self.node_id => {}
                Ok(_) => return StreamError::new(Reason::NotRunning, "the space has moved to another server"),
                Err(error) => return error,
            }
        }
    }

    async fn enterable(&self, by: &Caller, id: &str) -> Result<SpaceRecord, AccountError> {
        let record = self.visible(by, id).await?;
        let may_enter = may_change(by, &record) || self.admits_guests(&record).await?;
        if may_enter { Ok(record) } else { Err(Refusal::GuestsNotAdmitted.into()) }
    }

    async fn visible(&self, by: &Caller, id: &str) -> Result<SpaceRecord, AccountError> {
        let found = find(by, &self.store.directory(), id)?;
        match found {
            Found::Here(record, _) if record.wanted == Wanted::Deleted => Err(Refusal::Unknown("space").into()),
            Found::Here(record, _) => Ok(*record),
            Found::Away(stub) => {
                let urls = self.servers().await?.urls_in(&stub.zone);
                Err(AccountError::Elsewhere { zone: stub.zone, urls })
            }
        }
    }

    async fn admits_guests(&self, record: &SpaceRecord) -> Result<bool, AccountError> {
        Ok(!record.user_id.is_empty() && self.admitted_by(record).await? == record.user_id)
    }

    async fn admitted_by(&self, record: &SpaceRecord) -> Result<String, AccountError> {
        let stored = self.store.read_in(record.scope(), SPACES, &record.id).await?;
        Ok(stored.map(|value| text(&value, ADMITTED_BY)).unwrap_or_default())
    }
}
