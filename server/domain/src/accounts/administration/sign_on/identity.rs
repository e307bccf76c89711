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
use crate::defects::planted;
use crate::unicode::{decomposed, has_bidi_controls};

/// The longest name that is taken from a claim. It leaves room for a dash and the user's id.
const NAME_CHARS_MAX: usize = 31;
const DISPLAY_NAME_CHARS_MAX: usize = 254;
const SHOWN_CLAIMS_CHARS_MAX: usize = 2_000;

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
    /// A role or group that the settings give for these claims, and that does not exist.
    pub(super) unknown: Option<String>,
}

/// The roles or groups that one table of the settings gives.
#[derive(Default)]
struct Mapped {
    ids: BTreeSet<String>,
    unknown: Option<String>,
}

impl<'a> Identity<'a> {
    /// Returns `None` if the claims name no subject.
    pub(super) fn new(settings: &'a SignOnSettings, claims: &'a Claims) -> Option<Self> {
        let subject = claims.text("sub").filter(|subject| !subject.is_empty())?;
        Some(Self { settings, claims, subject })
    }

    /// The id of the account that a first login creates.
    pub(super) fn user_id(&self) -> String {
        identity_of(self.settings, self.subject)
    }

    pub(super) const fn subject(&self) -> &str {
        self.subject
    }

    /// What the provider calls the user, for a manager to read.
    pub(super) fn display_name(&self) -> String {
        shown(self.claims.display_name().unwrap_or(self.subject), DISPLAY_NAME_CHARS_MAX)
    }

    /// The claims that decide about a login, for a manager to read.
    pub(super) fn decisive_claims(&self) -> String {
        let stated =
            ["amr", &self.settings.registration.claim].map(|name| format!("{name} {}", json!(self.claims.texts(name))));
        shown(&stated.join(" and "), SHOWN_CLAIMS_CHARS_MAX)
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
        planted!(grants, MissingRoleIgnored, let roles = Mapped { unknown: None, ..roles });
        let groups = self.mapped(&self.settings.groups, |name| Some(directory.find_group(name)?.id.clone()));
        let has_claimed_memberships = !roles.ids.is_empty() || !groups.ids.is_empty();

        // An unknown name may be that of a renamed role. Removing that must not lift its demand for a second factor.
        let may_be_renamed_guard = |id: &str| roles.unknown.is_some() && directory.role_needs_factor(id);
        user.roles.retain(|id| !claimed_before.contains(id) || may_be_renamed_guard(id));
        user.roles.extend(roles.ids);
        user.groups.retain(|id| !claimed_before.contains(id));
        user.groups.extend(groups.ids);
        user.updated_at = clock.now();
        Ok(ClaimedUser { user, has_claimed_memberships, unknown: roles.unknown.or(groups.unknown) })
    }

    /// The merge patch that creates the record of `user` at their first login.
    pub(super) fn first_document(&self, user: &User) -> Value {
        let mut document = user.document();
        // The user may exist on another server. A default must not compete with a block or a quota that was set there.
        if let Some(fields) = document.as_object_mut() {
            fields.retain(|name, value| name != "active" && *value != 0 && *value != "");
        }
        document["issuer"] = json!(self.settings.registration.issuer);
        document[SUBJECT] = self.subject.into();
        document
    }

    /// The roles or groups that `table` gives for the values of the claim. `find` turns a name into an id.
    fn mapped(&self, table: &[(String, String)], find: impl Fn(&str) -> Option<String>) -> Mapped {
        let values = self.claims.texts(&self.settings.registration.claim);
        let mut mapped = Mapped::default();
        for (_, name) in table.iter().filter(|(value, _)| value == "*" || values.contains(&value.as_str())) {
            match find(name) {
                Some(id) => {
                    mapped.ids.insert(id);
                }
                None => mapped.unknown = Some(name.clone()),
            }
        }
        mapped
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

/// Hashes the issuer and a subject, so that two servers that each see a first login create the same user.
pub(super) fn identity_of(settings: &SignOnSettings, subject: &str) -> String {
    let names = json!([settings.registration.issuer, subject]).to_string();
    HEXLOWER.encode(&blake3::derive_key("knot 2026 user of a provider", names.as_bytes())[..16])
}

/// The start of a text, without the characters that could disguise it.
fn shown(text: &str, chars_max: usize) -> String {
    text.chars().filter(|c| !c.is_control() && !has_bidi_controls(&c.to_string())).take(chars_max).collect()
}

/// `Zoë Lee@example.org` becomes `Zoe-Lee`.
fn plain_name(text: &str) -> String {
    let text = decomposed(text);
    let chars = text.chars().take_while(|c| *c != '@').map(|c| if c == ' ' { '-' } else { c });
    let chars = chars.skip_while(|c| !c.is_ascii_alphanumeric());
    chars.filter(|c| c.is_ascii_alphanumeric() || "._-".contains(*c)).take(NAME_CHARS_MAX).collect()
}
