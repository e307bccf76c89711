//! Which callers may enter a space.
//!
//! Managers may enter, and so may an owner who has Use Spaces.
//!
//! A *guest*, with whom the space is shared, may enter only if the owner
//! admits guests. A token's scopes and the template can forbid single kinds of request. Each web port has an audience
//! of its own.
//!
//! To *enter* is to open a stream to the space's log, a command, a port or its files. The *entry server*, which the
//! user talks to, verifies the credential. The *hosting server*, which has the container, checks the right again.

use std::sync::Arc;
use std::time::Duration;

use knot_api::build;
use knot_api::inside::{Open, Reason, SpaceAccess};
use knot_records::audience::Audience;
use knot_spaces::record::SpaceRecord;
use knot_spaces::templates::definition::Rules;
use serde::{Deserialize, Serialize};
use tokio::time::sleep;

use super::StreamError;
use crate::accounts::rights::settled;
use crate::accounts::store::IndexedStore;
use crate::accounts::usage::CountedRequest;
use crate::accounts::{AccountError, Caller, Permission, Refusal, SESSIONS, Secret, Session, TOKENS, Token};
use crate::clock::Clock;
use crate::records::fields::time;
use crate::spaces::access::{may_change, may_see, web_ports};
use crate::spaces::local::LocalServer;
use crate::spaces::store::SpaceStore;
use crate::templates::template_index;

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
        let token_id = if is_api_token { bearer.map(Secret::digest) } else { None };
        Self { caller, token_id }
    }

    pub(super) fn identity(&self) -> Identity {
        Identity {
            user_id: self.caller.user().map(str::to_owned),
            session_id: self.caller.session().map(str::to_owned),
            token_id: self.token_id.clone(),
        }
    }
}

/// What the hosting server learns of an [`Entrant`]. It holds no secret.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) struct Identity {
    /// `None` for the entry server's admin token.
    pub(super) user_id: Option<String>,
    pub(super) session_id: Option<String>,
    pub(super) token_id: Option<String>,
}

impl Identity {
    /// A visitor of a public web port. No user has this id.
    pub(super) fn anonymous() -> Self {
        Self { user_id: Some(String::new()), session_id: None, token_id: None }
    }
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

        // Only an exclusion that ends an admission is free, because that was counted.
        if admits || !self.records.admits_guests(&record).await? {
            self.store.count_request(by.user(), CountedRequest::Space).await?;
        }
        self.records.write_guest_choice(&record, admits).await?;
        let (event, verb) = if admits { ("space.admit", "allowed") } else { ("space.exclude", "forbade") };
        self.records.audit(by, event, format!("{verb} guests to enter the space {}", record.name), &record).await;
        Ok(self.store.caught_up().await?)
    }

    /// Returns the space's record if the caller may make this request.
    pub(super) async fn admit(&self, by: &Caller, id: &str, open: &Open) -> Result<SpaceRecord, StreamError> {
        let only_reads = matches!(open, Open::Logs { .. });
        if !by.is_within_limits(only_reads, None) {
            return Err(StreamError::new(Reason::Denied, "the token's scopes do not allow this request"));
        }
        if let Open::Web { port } = open {
            return Ok(self.admit_to_port(Some(by), id, *port).await?);
        }

        let record = self.enterable(by, id).await?;
        let rules = template_index(&self.store.directory()).rules(&record.template_id);
        match forbidding_switch(&rules, open) {
            Some(key) => Err(StreamError::new(Reason::Denied, format!("the space's template has `{key}: false`"))),
            None => Ok(record),
        }
    }

    /// Returns the space's record if the caller may open a web port. `by` is `None` for a visitor without a login.
    pub(in crate::spaces) async fn admit_to_port(
        &self,
        by: Option<&Caller>,
        id: &str,
        port: u16,
    ) -> Result<SpaceRecord, AccountError> {
        // The audience decides, and may include callers that cannot see the space.
        let (record, _) = self.records.accessible(&Caller::machine(), id).await?;
        let found = web_ports(&self.store.directory(), &record).into_iter().find(|web_port| web_port.port == port);
        let audience = found.ok_or(Refusal::Unknown("web port"))?.audience;

        if self.is_in_audience(by, &record, audience).await? { Ok(record) } else { Err(Refusal::WebPortClosed.into()) }
    }

    async fn is_in_audience(
        &self,
        by: Option<&Caller>,
        record: &SpaceRecord,
        audience: Audience,
    ) -> Result<bool, AccountError> {
        // A web application can change the space. A token whose scopes forbid that counts as no login.
        let Some(by) = by.filter(|by| by.is_within_limits(false, None)) else {
            return Ok(audience == Audience::Public);
        };

        let is_visible = may_see(by, &self.store.directory(), record);
        Ok(match audience {
            Audience::Public => true,
            Audience::Users => is_visible || by.may(Permission::UseSpaces),
            Audience::Shared => is_visible,
            Audience::Private => is_visible && self.may_enter(by, record).await?,
        })
    }

    /// The hosting server's own check. The entry server has verified the secret, and a new session or token may not
    /// have arrived here yet. So only a credential that is known to be invalid counts against the caller.
    pub(super) async fn admit_identity(
        &self,
        identity: &Identity,
        id: &str,
        open: &Open,
    ) -> Result<SpaceRecord, StreamError> {
        // The admin token has no record here, so the entry server's word for it counts.
        let Some(user) = &identity.user_id else { return self.admit(&Caller::machine(), id, open).await };

        let is_anonymous = user.is_empty();
        if is_anonymous && let Open::Web { port } = open {
            return Ok(self.admit_to_port(None, id, *port).await?);
        }

        let Some(caller) = self.caller_for(user, identity).await? else {
            return Err(StreamError::new(Reason::Denied, "your login or token is no longer valid"));
        };
        self.admit(&caller, id, open).await
    }

    /// The user with the present permissions. `None` if the user is not active, or the credential is known to be
    /// invalid.
    async fn caller_for(&self, user: &str, identity: &Identity) -> Result<Option<Caller>, AccountError> {
        let now = self.clock.now();
        if let Some(session) = &identity.session_id {
            let key = format!("{user}.{session}");
            let stored = self.store.read(SESSIONS, &key).await?;
            if stored.and_then(|value| Session::read(&key, &value)).is_some_and(|session| !session.is_good(now)) {
                return Ok(None);
            }
        }

        let mut scopes = None;
        if let Some(token) = &identity.token_id
            && let Some(stored) = self.store.read(TOKENS, token).await?
        {
            if time(&stored, "revoked_at").is_some() {
                return Ok(None);
            }
            scopes = Token::read(token, &settled(TOKENS, &stored)).limits();
        }

        Ok(self.store.directory().active_caller(user, None, scopes))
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
        if self.may_enter(by, &record).await? { Ok(record) } else { Err(Refusal::GuestsNotAdmitted.into()) }
    }

    /// Whether a caller that may see the space may also enter it.
    async fn may_enter(&self, by: &Caller, record: &SpaceRecord) -> Result<bool, AccountError> {
        Ok(may_change(by, record) || self.records.admits_guests(record).await?)
    }
}

/// The key with which the template forbids this kind of request, if it does.
fn forbidding_switch(rules: &Rules, open: &Open) -> Option<&'static str> {
    let is_shell = matches!(open, Open::Shell { .. } | Open::Session { .. } | Open::Exec { terminal: Some(_), .. });
    if rules.without_terminal && is_shell {
        Some("with_terminal")
    } else if rules.without_ssh && matches!(open, Open::Ssh { .. }) {
        Some("with_ssh")
    } else if rules.without_run_command && matches!(open, Open::Exec { .. }) {
        Some("with_run_command")
    } else {
        None
    }
}
