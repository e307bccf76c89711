//! The *starter records* of a new installation: the role Developer, and one record of a higher layer, which is the
//! example template.
//!
//! The server writes them together with the first account, if that is an administrator. It cannot write them at its
//! start, because a new server adopts its cluster's identity, and takes a restore, only while it is empty.
//!
//! | Case | Outcome |
//! |---|---|
//! | an upgrade or a restore | users exist or have existed, so nothing is added |
//! | a server that has not met its peers | its cluster may have users, so nothing is added |
//! | two servers create a first account at once | the ids and values are fixed, so the copies merge into one |
//! | another record claims the same name | the starter records have no claim time, so the other keeps the name |
//! | an administrator edits or deletes them | they are ordinary records, and are never written again |

use serde_json::{Value, json};

use crate::accounts::collections::ROLES;
use crate::accounts::directory::Directory;
use crate::accounts::error::AccountError;
use crate::accounts::permission::Permission::{ShareSpaces, TransferSpaces, UseSpaces, UseTokens};
use crate::accounts::rights;
use crate::accounts::role::{ADMINISTRATOR, Role};
use crate::accounts::store::IndexedStore;
use crate::accounts::user::User;
use crate::unicode::folded;

const ROLE_ID: &str = "00000000000000000000000000000001";

/// A starter record that a higher layer adds to the role.
#[derive(Clone, Copy, Debug)]
pub(crate) struct StarterRecord {
    pub(crate) collection: &'static str,
    pub(crate) key: &'static str,
    /// Returns the merge patch that creates the record.
    pub(crate) patch: fn() -> Option<Value>,
    /// Whether the operator has created records of this kind already.
    pub(crate) has_others: fn(&Directory) -> bool,
}

/// Whether `user`, which is not stored yet, is the administrator with which the installation begins.
pub(super) async fn are_due(store: &IndexedStore, user: &User) -> Result<bool, AccountError> {
    if !user.roles.contains(ADMINISTRATOR) || store.directory().has_had_users() {
        return Ok(false);
    }

    // Look again, because users may have arrived while the directory caught up.
    Ok(store.knows_cluster().await? && !store.directory().has_had_users())
}

/// Writes the starter records, except of a kind of which the operator has created records already. The caller holds the
/// write lock.
pub(super) async fn write(store: &IndexedStore, example: StarterRecord) -> Result<(), AccountError> {
    let (has_roles, has_others) = {
        let directory = store.directory();
        (directory.roles().any(|role| role.id != ADMINISTRATOR), (example.has_others)(&directory))
    };

    if !has_roles {
        let mut document = role().document();
        if let Some(fields) = document.as_object_mut() {
            fields.remove("name_at");
        }
        write_once(store, ROLES, ROLE_ID, Some(document)).await?;
    }
    if !has_others {
        write_once(store, example.collection, example.key, (example.patch)()).await?;
    }
    Ok(())
}

/// The starter role, if a new role named `name` replaces it: no administrator has changed it, and no user has it.
///
/// Provisioning scripts that were written for earlier releases create a role Developer of their own.
pub(super) fn role_replaced_by(directory: &Directory, name: &str) -> Option<Role> {
    let starter = role();
    let is_replaced = folded(name) == folded(&starter.name)
        && directory.role(ROLE_ID).is_some_and(|stored| *stored == starter)
        && directory.role_grants(ROLE_ID).is_empty()
        && !directory.users().any(|user| user.roles.contains(ROLE_ID));
    is_replaced.then_some(starter)
}

/// Writes the record unless it exists, even if it is marked as deleted.
async fn write_once(
    store: &IndexedStore,
    collection: &str,
    key: &str,
    value: Option<Value>,
) -> Result<(), AccountError> {
    if store.read(collection, key).await?.is_some() {
        return Ok(());
    }
    Ok(rights::write(store, collection, key, &json!({}), value).await?)
}

fn role() -> Role {
    let permissions = [UseSpaces, ShareSpaces, TransferSpaces, UseTokens].map(|permission| permission.id().to_string());
    Role { id: ROLE_ID.to_owned(), name: "Developer".to_owned(), name_at: i64::MAX, permissions: permissions.into() }
}
