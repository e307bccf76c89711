//! Roles and groups, as `knot.roles` and `knot.groups` store them.
//!
//! Partitioned servers can give one name to two records, so a record only *claims* its name. The earlier `name_at`
//! wins, and a record without one counts as the latest. The loser's *effective* name has a suffix.

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};
use serde_json::{Map, Value, json};

use super::permission::{Permission, Permissions};
use super::refusal::Refusal;
use crate::records::fields::{self, number, set, text, time};
use crate::records::is_deleted;
use crate::unicode::has_bidi_controls;

/// The built-in role with all permissions. It has no document and is immutable.
pub const ADMINISTRATOR: &str = "00000000000000000000000000000000";

/// The longest name of a role or group.
pub const NAME_BYTES_MAX: usize = 64;

/// Marks a role that requires a second factor. It is stored among the permissions, where the edits of earlier releases
/// preserve it.
pub(super) const SECOND_FACTOR: &str = "second-factor";

/// A named set of permissions.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Role {
    /// The document's key: 32 hexadecimal digits.
    pub id: String,
    /// The claimed name. [`Directory::role_name`](super::Directory::role_name) returns the effective one.
    pub name: String,
    /// When the name was claimed.
    pub name_at: i64,
    /// Permission ids, including unknown ones.
    pub permissions: BTreeSet<String>,
}

impl Role {
    /// The built-in role, with every permission that this release knows.
    #[must_use]
    pub fn administrator() -> Self {
        let permissions = Permission::ALL.iter().map(|permission| permission.id().to_string()).collect();
        Self { id: ADMINISTRATOR.to_owned(), name: "Administrator".to_owned(), name_at: i64::MIN, permissions }
    }

    /// Reads a stored role. Returns `None` if it is deleted.
    #[must_use]
    pub fn read(id: &str, value: &Value) -> Option<Self> {
        if is_deleted(value) {
            return None;
        }
        Some(Self {
            id: id.to_owned(),
            name: text(value, "name"),
            name_at: time(value, "name_at").unwrap_or(i64::MAX),
            permissions: set(value, "permissions"),
        })
    }

    /// The permissions that the role grants here. Unknown ids grant nothing.
    #[must_use]
    pub fn allows(&self) -> Permissions {
        self.permissions.iter().filter_map(|id| Permission::of(id.parse().ok()?)).collect()
    }

    /// Whether users with this role need a second factor to log in.
    #[must_use]
    pub fn requires_second_factor(&self) -> bool {
        self.permissions.contains(SECOND_FACTOR)
    }

    /// Sets [`Role::requires_second_factor`].
    pub fn require_second_factor(&mut self, is_required: bool) {
        if is_required {
            self.permissions.insert(SECOND_FACTOR.to_owned());
        } else {
            self.permissions.remove(SECOND_FACTOR);
        }
    }

    /// The value to store for a new role.
    #[must_use]
    pub fn document(&self) -> Value {
        json!({"name": self.name, "name_at": self.name_at, "permissions": fields::set_value(&self.permissions)})
    }

    /// The minimal merge patch to `wanted`, or `None` if nothing differs.
    #[must_use]
    pub fn patch(&self, wanted: &Self) -> Option<Value> {
        let mut patch = Map::new();
        if self.name != wanted.name {
            patch.insert("name".to_owned(), wanted.name.as_str().into());
            patch.insert("name_at".to_owned(), wanted.name_at.into());
        }
        if let Some(permissions) = fields::set_patch(&self.permissions, &wanted.permissions) {
            patch.insert("permissions".to_owned(), permissions);
        }
        (!patch.is_empty()).then_some(patch.into())
    }
}

/// A named set of users. Its quotas are added to those of each user in it.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Group {
    /// The document's key: 32 hexadecimal digits.
    pub id: String,
    /// The claimed name. [`Directory::group_name`](super::Directory::group_name) returns the effective one.
    pub name: String,
    /// When the name was claimed, in Unix milliseconds.
    pub name_at: i64,
    /// Added to [`User::max_spaces`](super::User::max_spaces), unless that is unlimited.
    pub max_spaces: u32,
    /// Added to [`User::compute_units`](super::User::compute_units), unless that is unlimited.
    pub compute_units: u32,
    /// Added to [`User::storage_units`](super::User::storage_units), unless that is unlimited.
    pub storage_units: u32,
}

impl Group {
    /// Reads a stored group. Returns `None` if it is deleted.
    #[must_use]
    pub fn read(id: &str, value: &Value) -> Option<Self> {
        if is_deleted(value) {
            return None;
        }
        Some(Self {
            id: id.to_owned(),
            name: text(value, "name"),
            name_at: time(value, "name_at").unwrap_or(i64::MAX),
            max_spaces: number(value, "max_spaces"),
            compute_units: number(value, "compute_units"),
            storage_units: number(value, "storage_units"),
        })
    }

    /// The value to store for a new group. It omits quotas of zero.
    #[must_use]
    pub fn document(&self) -> Value {
        Self::default().patch(self).unwrap_or_else(|| json!({}))
    }

    /// The minimal merge patch to `wanted`, or `None` if nothing differs.
    #[must_use]
    pub fn patch(&self, wanted: &Self) -> Option<Value> {
        let mut patch = Map::new();
        if self.name != wanted.name {
            patch.insert("name".to_owned(), wanted.name.as_str().into());
            patch.insert("name_at".to_owned(), wanted.name_at.into());
        }

        let quotas = [
            ("max_spaces", self.max_spaces, wanted.max_spaces),
            ("compute_units", self.compute_units, wanted.compute_units),
            ("storage_units", self.storage_units, wanted.storage_units),
        ];
        for (name, old, new) in quotas {
            if old != new {
                patch.insert(name.to_owned(), new.into());
            }
        }
        (!patch.is_empty()).then_some(patch.into())
    }
}

/// Validates the name of a role or group. `~` is reserved for the losers of name conflicts.
pub(super) fn check_name(name: &str) -> Result<(), Refusal> {
    let is_valid = (1..=NAME_BYTES_MAX).contains(&name.len())
        && name.trim() == name
        && !name.chars().any(|c| c.is_control() || c == '~')
        && !has_bidi_controls(name);
    if is_valid {
        return Ok(());
    }

    let why = format!(
        "use 1 to {NAME_BYTES_MAX} bytes of UTF-8 without ~ and control characters; this name has {}",
        name.len()
    );
    Err(Refusal::invalid("name", why))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn round_trips() {
        let role =
            Role { id: "1".to_owned(), name: "Ops".to_owned(), name_at: 3, permissions: ["12".to_owned()].into() };
        assert_eq!(Role::read("1", &role.document()), Some(role.clone()));
        assert!(role.allows().has(Permission::ClusterInfo));
        assert_eq!(Role::administrator().allows(), Permissions::all());
        let group = Group { id: "2".to_owned(), name: "Web".to_owned(), name_at: 4, max_spaces: 5, ..Group::default() };
        assert_eq!(Group::read("2", &group.document()), Some(group));
        assert_eq!(Role::read("1", &json!({"name": "Ops", "deleted_at": 1})), None);
    }

    #[test]
    fn permissions_that_are_not_known_stay() {
        let value = json!({"name": "Ops", "name_at": 1, "permissions": {"12": true, "4711": true}});
        let role = Role::read("1", &value).unwrap();
        let mut wanted = role.clone();
        wanted.permissions.insert("0".to_owned());
        assert_eq!(role.patch(&wanted), Some(json!({"permissions": {"0": true}})));
        assert_eq!(role.allows().iter().count(), 1);
    }
}
