//! The indexes of roles and of groups. The built-in administrator role has no record, so it is not here.

use std::collections::{BTreeMap, BTreeSet};

use serde_json::Value;

use crate::accounts::grant::{self, Grants};
use crate::accounts::names::Names;
use crate::accounts::role::{ADMINISTRATOR, Group, Role};
use crate::records::is_deleted;

#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct RoleIndex {
    by_id: BTreeMap<String, Role>,
    names: Names,
    /// By role id. No set is empty.
    grants: BTreeMap<String, Grants>,
    /// The ids of deleted roles, which users keep.
    deleted: BTreeSet<String>,
}

#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct GroupIndex {
    by_id: BTreeMap<String, Group>,
    names: Names,
    /// The ids of deleted groups, which users keep.
    deleted: BTreeSet<String>,
}

impl RoleIndex {
    /// Returns the grants that the role had before.
    pub(super) fn set(&mut self, id: &str, value: Option<&Value>) -> Option<Grants> {
        note_deletion(&mut self.deleted, id, value);

        if let Some(old) = self.by_id.remove(id) {
            self.names.remove(&old.name, old.name_at, id);
        }
        let old_grants = self.grants.remove(id);

        // A document cannot override the built-in role.
        if id != ADMINISTRATOR
            && let Some(value) = value
            && let Some(role) = Role::read(id, value)
        {
            self.names.insert(&role.name, role.name_at, id);
            self.by_id.insert(id.to_owned(), role);
            let grants = grant::read(value);
            if !grants.is_empty() {
                self.grants.insert(id.to_owned(), grants);
            }
        }
        old_grants
    }

    pub(super) fn get(&self, id: &str) -> Option<&Role> {
        self.by_id.get(id)
    }

    pub(super) fn iter(&self) -> impl ExactSizeIterator<Item = &Role> {
        self.by_id.values()
    }

    pub(super) fn names(&self) -> &Names {
        &self.names
    }

    pub(super) fn grants(&self, id: &str) -> Option<&Grants> {
        self.grants.get(id)
    }

    pub(super) fn is_deleted(&self, id: &str) -> bool {
        self.deleted.contains(id)
    }
}

impl GroupIndex {
    pub(super) fn set(&mut self, id: &str, value: Option<&Value>) {
        note_deletion(&mut self.deleted, id, value);

        if let Some(old) = self.by_id.remove(id) {
            self.names.remove(&old.name, old.name_at, id);
        }
        if let Some(group) = value.and_then(|value| Group::read(id, value)) {
            self.names.insert(&group.name, group.name_at, id);
            self.by_id.insert(id.to_owned(), group);
        }
    }

    pub(super) fn get(&self, id: &str) -> Option<&Group> {
        self.by_id.get(id)
    }

    pub(super) fn iter(&self) -> impl ExactSizeIterator<Item = &Group> {
        self.by_id.values()
    }

    pub(super) fn names(&self) -> &Names {
        &self.names
    }

    pub(super) fn is_deleted(&self, id: &str) -> bool {
        self.deleted.contains(id)
    }
}

/// Keeps `id` in `deleted` for as long as its record is marked as deleted.
fn note_deletion(deleted: &mut BTreeSet<String>, id: &str, value: Option<&Value>) {
    if value.is_some_and(is_deleted) {
        deleted.insert(id.to_owned());
    } else {
        deleted.remove(id);
    }
}
