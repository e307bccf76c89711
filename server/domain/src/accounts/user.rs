//! Users: documents `knot.users/{id}`. Password hashes are stored separately in `knot.passwords`.
//!
//! Partitioned servers can give one name or address to two users. A record therefore only *claims* them, and the earlier
//! claim wins. The claims of a single sign-on provider are unrelated: they can grant roles and groups.

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};
use serde_json::{Map, Value, json};

use super::refusal::Refusal;
use crate::records::fields::{self, flag, number, set, text, time};
use crate::records::is_deleted;
use crate::unicode::has_bidi_controls;

/// The longest user name. Names are ASCII, so this is also their limit in bytes.
pub const USERNAME_CHARS_MAX: usize = 64;
/// The longest e-mail address that RFC 5321 allows.
pub const EMAIL_BYTES_MAX: usize = 254;
/// The longest text in a profile. It fits a 16,384-bit SSH key (2.8 kB).
pub const TEXT_BYTES_MAX: usize = 8 << 10;
const ID_DIGITS: usize = 32;
/// A user has at most this many roles, and as many groups.
pub const MEMBERSHIPS_MAX: usize = 256;

/// The field with the provider's permanent id for a user of single sign-on.
///
/// Such a user is active while the record lacks `active`. A first login thus need not write `active: true`, which on
/// a partitioned server could undo a block. Earlier releases require that field, so they deny the user.
pub(super) const SUBJECT: &str = "subject";
/// The field that links an account to an *identity*: a hash of an issuer and a subject. Without it, the identity of a
/// user of single sign-on is their id. It outlasts a deletion, so that the identity gets no new account.
pub(super) const IDENTITY: &str = "identity";
/// The field with what the provider has called the user at the last login. It is only shown.
pub(super) const SIGN_ON_NAME: &str = "sign_on_name";
/// The field that says when the sessions and tokens of a user of single sign-on stop working, unless the user logs in
/// again.
pub(super) const CONFIRMED_UNTIL: &str = "confirmed_until";

/// Marks a role or group that the single sign-on provider has granted: `{"id": "claim"}` instead of `{"id": true}`.
/// The entry and its source are one value, so no merge can separate them.
pub(super) const FROM_PROVIDER: &str = "claim";

/// A user's profile, memberships and quotas. Times are Unix milliseconds. A quota of zero is unlimited.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct User {
    /// 32 hexadecimal digits, never reused.
    pub id: String,
    /// The claimed name. [`Directory::username`](super::Directory::username) returns the effective one.
    pub username: String,
    /// When the name was claimed.
    pub username_at: i64,
    /// May be empty. If two users claim one address, only the earlier can log in with it.
    pub email: String,
    /// When the address was claimed.
    pub email_at: i64,
    /// An inactive user cannot log in, and their sessions and tokens are refused.
    pub active: bool,
    /// Role ids.
    pub roles: BTreeSet<String>,
    /// Group ids.
    pub groups: BTreeSet<String>,
    /// How many spaces the user may own, before their groups' quotas are added.
    pub max_spaces: u32,
    /// The quota of running spaces, before their groups' quotas are added.
    pub compute_units: u32,
    /// The quota of all spaces, running or not, before their groups' quotas are added.
    pub storage_units: u32,
    /// Default zone for new spaces.
    pub zone: String,
    /// An IANA name for `.user.timezone` in templates; empty for the server's.
    pub timezone: String,
    /// The shell of terminals in spaces, if their image has it.
    pub preferred_shell: String,
    /// The keys for SSH into spaces, one in each line.
    pub ssh_public_key: String,
    /// Stored for clients; the server does not use it.
    pub github_username: String,
    /// When the user was created, by the clock of the server that did so.
    pub created_at: i64,
    /// The last change of this record. The password is a separate record.
    pub updated_at: i64,
}

impl User {
    /// Reads a stored user. Returns `None` if the user is deleted.
    #[must_use]
    pub fn read(id: &str, value: &Value) -> Option<Self> {
        if is_deleted(value) {
            return None;
        }

        let is_active_by_sign_on = value.get(SUBJECT).is_some() && value.get("active").is_none();
        Some(Self {
            id: id.to_owned(),
            username: text(value, "username"),
            // A claim without a time counts as the latest.
            username_at: time(value, "username_at").unwrap_or(i64::MAX),
            email: text(value, "email"),
            email_at: time(value, "email_at").unwrap_or(i64::MAX),
            active: flag(value, "active") || is_active_by_sign_on,
            roles: &set(value, "roles") | &given_by_provider(value, "roles"),
            groups: &set(value, "groups") | &given_by_provider(value, "groups"),
            max_spaces: number(value, "max_spaces"),
            compute_units: number(value, "compute_units"),
            storage_units: number(value, "storage_units"),
            zone: text(value, "zone"),
            timezone: text(value, "timezone"),
            preferred_shell: text(value, "preferred_shell"),
            ssh_public_key: text(value, "ssh_public_key"),
            github_username: text(value, "github_username"),
            created_at: time(value, "created_at").unwrap_or_default(),
            updated_at: time(value, "updated_at").unwrap_or_default(),
        })
    }

    /// The value to store for a new user.
    #[must_use]
    pub fn document(&self) -> Value {
        let mut value = json!({
            "active": self.active,
            "roles": fields::set_value(&self.roles),
            "groups": fields::set_value(&self.groups),
            "max_spaces": self.max_spaces,
            "compute_units": self.compute_units,
            "storage_units": self.storage_units,
            "created_at": self.created_at,
            "updated_at": self.updated_at,
        });

        for (name, text) in self.texts() {
            value[name] = text.into();
        }
        value["username_at"] = self.username_at.into();
        value["email_at"] = self.email_at.into();
        value
    }

    /// The minimal merge patch, or `None` if nothing differs. Concurrent edits of other fields therefore survive.
    #[must_use]
    pub fn patch(&self, wanted: &Self) -> Option<Value> {
        let mut patch = self.changed_fields(wanted);
        if patch.is_empty() {
            return None;
        }

        // The time of a claim changes only together with its name.
        for (name, at) in [("username", wanted.username_at), ("email", wanted.email_at)] {
            if patch.contains_key(name) {
                patch.insert(format!("{name}_at"), at.into());
            }
        }
        patch.insert("updated_at".to_owned(), wanted.updated_at.into());
        Some(patch.into())
    }

    /// The merge patch that deletes a user. It erases personal data except the name, which the audit log refers to.
    #[must_use]
    pub fn deletion(at: i64) -> Value {
        json!({
            "deleted_at": at, "active": false, "email": null, "ssh_public_key": null, "github_username": null,
            "roles": null, "groups": null, SUBJECT: null, SIGN_ON_NAME: null,
        })
    }

    /// Validates the e-mail address, the texts and the number of roles and groups. It does not check the name's form or
    /// uniqueness.
    pub fn check(&self) -> Result<(), Refusal> {
        check_email(&self.email)?;
        let memberships = self.roles.len().max(self.groups.len());
        if memberships > MEMBERSHIPS_MAX {
            return Err(Refusal::invalid("roles", format!("at most {MEMBERSHIPS_MAX} roles and as many groups")));
        }

        for (name, text) in self.texts() {
            if text.len() > TEXT_BYTES_MAX {
                return Err(Refusal::invalid(name, format!("at most {TEXT_BYTES_MAX} bytes")));
            }
            if text.chars().any(|c| c.is_control() && c != '\n') {
                return Err(Refusal::invalid(name, "no control characters"));
            }
        }
        Ok(())
    }

    /// The merge patch to `wanted`, without any timestamps.
    fn changed_fields(&self, wanted: &Self) -> Map<String, Value> {
        let mut patch = Map::new();
        for ((name, old), (_, new)) in self.texts().into_iter().zip(wanted.texts()) {
            if old != new {
                patch.insert(name.to_owned(), new.into());
            }
        }
        for ((name, old), (_, new)) in self.quotas().into_iter().zip(wanted.quotas()) {
            if old != new {
                patch.insert(name.to_owned(), new.into());
            }
        }
        if self.active != wanted.active {
            patch.insert("active".to_owned(), wanted.active.into());
        }

        for (name, old, new) in [("roles", &self.roles, &wanted.roles), ("groups", &self.groups, &wanted.groups)] {
            if let Some(difference) = fields::set_patch(old, new) {
                patch.insert(name.to_owned(), difference);
            }
        }
        patch
    }

    /// The quota fields with their stored names.
    fn quotas(&self) -> [(&'static str, u32); 3] {
        [("max_spaces", self.max_spaces), ("compute_units", self.compute_units), ("storage_units", self.storage_units)]
    }

    /// The text fields with their stored names.
    fn texts(&self) -> [(&'static str, &str); 7] {
        [
            ("username", &self.username),
            ("email", &self.email),
            ("zone", &self.zone),
            ("timezone", &self.timezone),
            ("preferred_shell", &self.preferred_shell),
            ("ssh_public_key", &self.ssh_public_key),
            ("github_username", &self.github_username),
        ]
    }
}

/// The [`FROM_PROVIDER`] entries of a set.
pub(super) fn given_by_provider(user: &Value, field: &str) -> BTreeSet<String> {
    let entries = user[field].as_object().into_iter().flatten();
    entries.filter(|(_, source)| *source == FROM_PROVIDER).map(|(id, _)| id.clone()).collect()
}

/// The ids of the roles and groups that claims have given to a stored user.
pub(super) fn claimed_memberships(user: &Value) -> BTreeSet<String> {
    &given_by_provider(user, "roles") | &given_by_provider(user, "groups")
}

/// Actor names and types in the audit log.
const RESERVED_NAMES: [&str; 4] = ["admin.token", "knot", "machine", "system"];

pub(super) fn check_username(name: &str) -> Result<(), Refusal> {
    let is_allowed = |c: char| c.is_ascii_alphanumeric() || matches!(c, '.' | '_' | '-');
    let is_valid = (1..=USERNAME_CHARS_MAX).contains(&name.len())
        && name.chars().all(is_allowed)
        && name.starts_with(|c: char| c.is_ascii_alphanumeric());
    if !is_valid {
        let why = format!(
            "use 1 to {USERNAME_CHARS_MAX} letters from a to z, digits, dots, dashes or underscores, with a letter or digit first"
        );
        return Err(Refusal::invalid("username", why));
    }

    if RESERVED_NAMES.iter().any(|reserved| reserved.eq_ignore_ascii_case(name)) {
        let why = format!("{name} is reserved for the audit log; choose another name");
        return Err(Refusal::invalid("username", why));
    }
    if name.len() == ID_DIGITS && name.bytes().all(|byte| byte.is_ascii_hexdigit()) {
        return Err(Refusal::invalid("username", "it looks like the id of a user; choose another name"));
    }
    Ok(())
}

pub(super) fn check_email(email: &str) -> Result<(), Refusal> {
    if email.is_empty() {
        return Ok(());
    }

    let is_valid = email.len() <= EMAIL_BYTES_MAX
        && !email.chars().any(|c| c.is_whitespace() || c.is_control())
        && !has_bidi_controls(email)
        && email
            .split_once('@')
            .is_some_and(|(name, host)| !name.is_empty() && !host.is_empty() && !host.contains('@'));
    if is_valid { Ok(()) } else { Err(Refusal::invalid("email", "an address such as ann@example.org, or nothing")) }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::accounts::{AuditEntry, Caller};

    fn ann() -> User {
        User {
            id: "1".to_owned(),
            username: "ann".to_owned(),
            email: "ann@example.org".to_owned(),
            active: true,
            roles: ["a".to_owned(), "b".to_owned()].into(),
            ..User::default()
        }
    }

    #[test]
    fn round_trips() {
        assert_eq!(User::read("1", &ann().document()), Some(ann()));
        assert_eq!(User::read("1", &json!({"deleted_at": 5, "username": "ann"})), None);
        assert_eq!(User::read("1", &json!({"username": 5, "roles": [1]})).unwrap().username, "");
    }

    #[test]
    fn a_patch_names_only_what_differs() {
        let wanted = User {
            email: "ann@example.net".to_owned(),
            email_at: 7,
            roles: ["b".to_owned(), "c".to_owned()].into(),
            updated_at: 7,
            ..ann()
        };
        let patch = json!({
            "email": "ann@example.net", "email_at": 7, "roles": {"a": null, "c": true}, "updated_at": 7,
        });
        assert_eq!(ann().patch(&wanted), Some(patch));
        assert_eq!(ann().patch(&User { updated_at: 9, ..ann() }), None);
    }

    #[test]
    fn names_that_could_be_mistaken_are_refused() {
        let id = "0123456789abcdefABCDEF0123456789";
        for name in ["", "-ann", "an n", "ann~1", "\u{e4}nn", &"a".repeat(65), id] {
            assert!(check_username(name).is_err(), "{name}");
        }
        let (machine, knot) = (Caller::machine(), AuditEntry::system("", "", 0, String::new(), &[]));
        for name in
            [machine.actor().0, machine.actor().1, knot.actor.as_str(), knot.actor_type.as_str(), "Knot", "SYSTEM"]
        {
            assert!(check_username(name).is_err(), "{name}");
        }
        for email in ["ann", "@example.org", "ann@", "a@b@c", "a b@c", &format!("{}@c", "a".repeat(254))] {
            assert!(User { email: email.to_owned(), ..ann() }.check().is_err(), "{email}");
        }
        assert_eq!(ann().check(), Ok(()));
        assert_eq!(User { email: String::new(), ..ann() }.check(), Ok(()));
        assert_eq!(check_username("A.n-n_1"), Ok(()));
        assert!(User { timezone: "a\0".to_owned(), ..ann() }.check().is_err());
    }
}
