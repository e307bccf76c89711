//! Turns the *claims* of a login, which are what the OpenID Connect provider states about a person, into a user.

use std::collections::BTreeSet;

use data_encoding::HEXLOWER;
use knot_oidc::Claims;
use serde_json::{Value, json};

use super::SignOnSettings;
use crate::accounts::directory::Directory;
use crate::accounts::permission::Permissions;
use crate::accounts::refusal::Refusal;
use crate::accounts::user::{SUBJECT, User, check_email, check_username};
use crate::clock::Clock;
use crate::unicode::decomposed;

/// The longest name that is taken from a claim. It leaves room for a dash and the user's id.
const NAME_CHARS_MAX: usize = 31;

/// The person whom the provider has confirmed. The *subject* is the provider's permanent name for them.
pub(super) struct Identity<'a> {
    settings: &'a SignOnSettings,
    claims: &'a Claims,
    subject: &'a str,
}

/// A user to whom the claims of a login have been applied.
pub(super) struct ClaimedUser {
    pub(super) user: User,
    /// Whether the claims give at least one role or group. Those that a manager has given do not count.
    pub(super) has_claimed_memberships: bool,
}

impl<'a> Identity<'a> {
    /// Returns `None` if the claims name no subject.
    pub(super) fn new(settings: &'a SignOnSettings, claims: &'a Claims) -> Option<Self> {
        let subject = claims.text("sub").filter(|subject| !subject.is_empty())?;
        Some(Self { settings, claims, subject })
    }

    /// Derives the id from the issuer and the subject, so two servers that each see a first login create the same user.
    pub(super) fn user_id(&self) -> String {
        let names = json!([self.settings.registration.issuer, self.subject]).to_string();
        HEXLOWER.encode(&blake3::derive_key("knot 2026 user of a provider", names.as_bytes())[..16])
    }

    /// Updates `old` from the claims, or creates a user. The roles and groups that the claims give replace
    /// `claimed_before`.
    pub(super) fn apply(
        &self,
        directory: &Directory,
        old: Option<&User>,
        claimed_before: &BTreeSet<String>,
        clock: &Clock,
    ) -> Result<ClaimedUser, Refusal> {
        let mut user = match old {
            Some(old) => old.clone(),
            None => self.new_user(directory, clock)?,
        };

        // An address that is invalid or taken is ignored, and does not fail the login.
        if let Some(email) = self.claims.text("email")
            && check_email(email).is_ok()
            && directory.find_user(email).is_none_or(|holder| holder.id == user.id)
            && email != user.email
        {
            user.email = email.to_owned();
            user.email_at = clock.naming_time();
        }

        let roles = self.mapped(&self.settings.roles, |name| Some(directory.find_role(name)?.id.clone()));
        let groups = self.mapped(&self.settings.groups, |name| Some(directory.find_group(name)?.id.clone()));
        let has_claimed_memberships = !roles.is_empty() || !groups.is_empty();

        user.roles.retain(|id| !claimed_before.contains(id));
        user.roles.extend(roles);
        user.groups.retain(|id| !claimed_before.contains(id));
        user.groups.extend(groups);
        user.updated_at = clock.now();
        Ok(ClaimedUser { user, has_claimed_memberships })
    }

    /// The merge patch that creates the record of `user` at their first login.
    pub(super) fn first_document(&self, user: &User) -> Value {
        let mut document = user.document();
        // Omit `active`: even a null would remove a block that arrives between the read and the write.
        if let Some(fields) = document.as_object_mut() {
            fields.remove("active");
        }
        document["issuer"] = json!(self.settings.registration.issuer);
        document[SUBJECT] = self.subject.into();
        document
    }

    /// The ids of the roles or groups that `table` gives for the values of the claim. `find` turns a name into an id.
    fn mapped(&self, table: &[(String, String)], find: impl Fn(&str) -> Option<String>) -> BTreeSet<String> {
        let values = self.claims.texts(&self.settings.registration.claim);
        let mut ids = BTreeSet::new();
        for (_, name) in table.iter().filter(|(value, _)| value == "*" || values.contains(&value.as_str())) {
            match find(name) {
                Some(id) => {
                    ids.insert(id);
                }
                None => tracing::warn!(name, "[server.oidc] names a role or group that does not exist"),
            }
        }
        ids
    }

    /// The user of a first login, still without an address, roles and groups.
    fn new_user(&self, directory: &Directory, clock: &Clock) -> Result<User, Refusal> {
        let id = self.user_id();
        let username = self.free_name(directory, &id);
        let named_at = clock.naming_time();
        let user = User {
            id,
            username,
            username_at: named_at,
            email_at: named_at,
            active: true,
            created_at: clock.now(),
            ..User::default()
        };

        directory.check_new_user(Permissions::all(), &user)?;
        Ok(user)
    }

    /// Chooses a name from the claims. A name that is taken gets a suffix; it never links the login to the account that
    /// has the name.
    fn free_name(&self, directory: &Directory, id: &str) -> String {
        let offered = ["preferred_username", "email", "name"].into_iter().filter_map(|claim| self.claims.text(claim));
        let name = offered.map(plain_name).find(|name| !name.is_empty()).unwrap_or_else(|| "user".to_owned());

        for candidate in [name.clone(), format!("{name}-{id:.6}")] {
            if check_username(&candidate).is_ok() && directory.find_user(&candidate).is_none() {
                return candidate;
            }
        }
        format!("{name}-{id}")
    }
}

/// `Zoë Lee@example.org` becomes `Zoe-Lee`.
fn plain_name(text: &str) -> String {
    let text = decomposed(text);
    let chars = text.chars().take_while(|c| *c != '@').map(|c| if c == ' ' { '-' } else { c });
    let chars = chars.skip_while(|c| !c.is_ascii_alphanumeric());
    chars.filter(|c| c.is_ascii_alphanumeric() || "._-".contains(*c)).take(NAME_CHARS_MAX).collect()
}
