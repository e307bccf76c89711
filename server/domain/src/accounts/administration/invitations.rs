//! Invitations, with which a visitor creates an account: documents `knot.invitations/{digest}`.
//!
//! The account is created with the rights that the inviter has at that time. So an invitation gives nothing that its
//! inviter could no longer give.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use serde_json::{Value, json};

use crate::accounts::caller::Caller;
use crate::accounts::collections::INVITATIONS;
use crate::accounts::error::AccountError;
use crate::accounts::permission::Permission;
use crate::accounts::refusal::Refusal;
use crate::accounts::secret::Secret;
use crate::accounts::store::IndexedStore;
use crate::accounts::user::User;
use crate::audit::AuditLog;
use crate::clock::{Clock, millis};
use crate::records::fields::{flag, revocation, set, set_value, text, time};
use crate::unicode::tidy;

const DAY: Duration = Duration::from_secs(24 * 3_600);
const DEFAULT_LIFETIME: Duration = DAY.saturating_mul(7);
pub(crate) const INVITATION_LIFETIME_MAX: Duration = DAY.saturating_mul(90);
/// The most invitations that can be open at once.
const INVITATIONS_MAX: usize = 1_000;
const NOTE_BYTES_MAX: usize = 256;

/// The input of [`Invitations::create`].
#[derive(Clone, Debug, Default)]
#[doc(hidden)]
pub struct NewInvitation {
    /// A reminder of whom the invitation is for.
    pub note: String,
    pub roles: BTreeSet<String>,
    pub groups: BTreeSet<String>,
    /// How long the invitation can be used; a week by default.
    pub lifetime: Option<Duration>,
}

/// An invitation that can still be used. Times are Unix milliseconds.
#[derive(Clone, Debug)]
#[doc(hidden)]
pub struct Invitation {
    /// The digest of its code.
    pub id: String,
    pub note: String,
    pub roles: BTreeSet<String>,
    pub groups: BTreeSet<String>,
    /// A user's id, or `None` for the admin token.
    pub inviter: Option<String>,
    pub expires_at: i64,
}

/// Creates, lists and revokes invitations.
#[derive(Debug)]
#[doc(hidden)]
pub struct Invitations {
    store: Arc<IndexedStore>,
    clock: Arc<Clock>,
    audit: AuditLog,
}

impl Invitations {
    pub(crate) fn new(store: &Arc<IndexedStore>, clock: &Arc<Clock>, audit: &AuditLog) -> Self {
        Self { store: store.clone(), clock: clock.clone(), audit: audit.clone() }
    }

    /// Creates an invitation. Its code is returned only once; the server stores its digest.
    pub async fn create(&self, by: &Caller, new: NewInvitation) -> Result<(Invitation, Secret), AccountError> {
        self.store.refuse_on_leaf()?;
        let NewInvitation { note, roles, groups, lifetime } = new;
        let note = tidy(&note);
        let lifetime = lifetime.unwrap_or(DEFAULT_LIFETIME);
        if note.len() > NOTE_BYTES_MAX || note.chars().any(char::is_control) {
            return Err(Refusal::invalid("note", format!("one line of at most {NOTE_BYTES_MAX} bytes")).into());
        }
        if lifetime.is_zero() || lifetime > INVITATION_LIFETIME_MAX {
            return Err(Refusal::invalid("expires_in_s", "an invitation lasts from 1 s to 90 days").into());
        }

        let (_lock, by) = &self.store.lock_for(by).await?;
        let code = self.store.fresh_secret();
        let expires_at = self.clock.now().saturating_add(millis(lifetime));
        let inviter = by.user().map(str::to_owned);
        let invitation = Invitation { id: code.digest(), note, roles, groups, inviter, expires_at };
        self.check_may_invite(by, &invitation)?;

        // The keys include ended invitations, but counting them is cheaper than reading each record.
        let may_be_full = self.store.list(INVITATIONS, "", None, INVITATIONS_MAX).await?.len() == INVITATIONS_MAX;
        if may_be_full && self.list().await?.len() >= INVITATIONS_MAX {
            return Err(Refusal::TooMany { kind: "invitations", max: INVITATIONS_MAX }.into());
        }

        self.store.create(INVITATIONS, &invitation.id, invitation.document()).await?;
        let details = format!("created the invitation {:?}", invitation.note);
        self.audit.record(by, "invitation.create", details, &[("invitation_id", &invitation.id)]).await;
        Ok((invitation, code))
    }

    /// Lists the open invitations, the first to expire first. It checks no permission.
    pub async fn list(&self) -> Result<Vec<Invitation>, AccountError> {
        self.store.refuse_on_leaf()?;

        let mut open = Vec::new();
        let mut after = String::new();
        loop {
            let page = self.store.list(INVITATIONS, "", Some(after), INVITATIONS_MAX).await?;
            let Some(last) = page.last() else { break };
            after = last.id.key().to_owned();
            for summary in &page {
                if let Some(invitation) = self.find(summary.id.key()).await? {
                    open.push(invitation);
                }
            }
        }

        open.sort_by_key(|invitation| invitation.expires_at);
        Ok(open)
    }

    /// Ends an open invitation. Check first that the caller has `ManageUsers`.
    pub async fn revoke(&self, by: &Caller, id: &str) -> Result<(), AccountError> {
        self.store.refuse_on_leaf()?;
        let (_lock, by) = &self.store.lock_rechecking(by, Permission::ManageUsers).await?;
        let invitation = self.find(id).await?.ok_or(Refusal::Unknown("invitation"))?;

        self.end(&invitation).await?;
        let details = format!("revoked the invitation {:?}", invitation.note);
        self.audit.record(by, "invitation.revoke", details, &[("invitation_id", id)]).await;
        Ok(())
    }

    /// The invitation with this code, and its inviter, if that can still create the account.
    pub(super) async fn open(&self, code: &Secret) -> Result<(Invitation, Caller), AccountError> {
        let invitation = self.find(&code.digest()).await?.ok_or(Refusal::InvitationOver)?;
        let inviter = match &invitation.inviter {
            Some(id) => self.store.directory().active_caller(id, None, None),
            None => Some(Caller::machine()),
        };

        let inviter = inviter.ok_or(Refusal::InvitationOver)?;
        self.check_may_invite(&inviter, &invitation).map_err(|_| Refusal::InvitationOver)?;
        Ok((invitation, inviter))
    }

    /// Marks the invitation as used or revoked. The record does not tell these apart.
    pub(super) async fn end(&self, invitation: &Invitation) -> Result<(), AccountError> {
        Ok(self.store.merge(INVITATIONS, &invitation.id, revocation(self.clock.now())).await?)
    }

    /// Reads an invitation, unless it is used, revoked or expired.
    async fn find(&self, id: &str) -> Result<Option<Invitation>, AccountError> {
        let Some(value) = self.store.read_intact(INVITATIONS, id).await? else { return Ok(None) };
        Ok(Invitation::read(id, &value).filter(|invitation| self.clock.now() < invitation.expires_at))
    }

    /// Fails unless `by` could create a user with the invitation's roles and groups now.
    fn check_may_invite(&self, by: &Caller, invitation: &Invitation) -> Result<(), Refusal> {
        by.require(Permission::ManageUsers)?;

        let Invitation { id, roles, groups, .. } = invitation.clone();
        // The digest is no user's id, so it stands for that of the future user.
        self.store.directory().check_new_member(by, &User { id, roles, groups, ..User::default() })
    }
}

impl Invitation {
    fn read(id: &str, value: &Value) -> Option<Self> {
        if value.get("revoked_at").is_some() {
            return None;
        }
        Some(Self {
            id: id.to_owned(),
            note: text(value, "note"),
            roles: set(value, "roles"),
            groups: set(value, "groups"),
            inviter: (!flag(value, "by_machine")).then(|| text(value, "inviter")),
            expires_at: time(value, "expires_at")?,
        })
    }

    fn document(&self) -> Value {
        json!({
            "note": self.note, "roles": set_value(&self.roles), "groups": set_value(&self.groups),
            "inviter": self.inviter, "by_machine": self.inviter.is_none(), "expires_at": self.expires_at,
        })
    }
}
