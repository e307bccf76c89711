//! Creates, changes and deletes roles and groups.
//!
//! A caller *holds* a permission or a grant if its own roles give it that much. It can neither give nor remove a right
//! that it does not hold. `name_at` dates a name: if partitioned servers give one name to two records, the earlier
//! keeps it. The *starter role* is the role Developer, with which a new installation begins.

use std::borrow::Cow;
use std::sync::Arc;

use super::starter;
use crate::accounts::caller::Caller;
use crate::accounts::collections::{GROUPS, ROLES};
use crate::accounts::error::AccountError;
use crate::accounts::grant::{self, Grants};
use crate::accounts::permission::Permission;
use crate::accounts::refusal::Refusal;
use crate::accounts::rights::{self, Restrictions};
use crate::accounts::role::{Group, Role};
use crate::accounts::store::IndexedStore;
use crate::audit::AuditLog;
use crate::clock::Clock;
use crate::records::fields::deletion;
use crate::unicode::tidy;

/// Saves and deletes roles and groups.
#[derive(Debug)]
pub(crate) struct Roles {
    store: Arc<IndexedStore>,
    clock: Arc<Clock>,
    audit: AuditLog,
}

impl Roles {
    pub(crate) fn new(store: &Arc<IndexedStore>, clock: &Arc<Clock>, audit: &AuditLog) -> Self {
        Self { store: store.clone(), clock: clock.clone(), audit: audit.clone() }
    }

    pub(crate) async fn put_role(
        &self,
        by: &Caller,
        id: Option<&str>,
        named: Restrictions,
        change: impl FnOnce(Role, Grants) -> Result<(Role, Grants), Refusal>,
    ) -> Result<String, AccountError> {
        self.store.refuse_on_leaf()?;
        let (_lock, by) = &self.store.lock_rechecking(by, Permission::ManageRoles).await?;

        let stored = rights::read(&self.store, ROLES, id).await?;
        let old = self.store.find(id, "role", |directory, id| directory.role(id).map(Cow::into_owned))?;
        let id = id.map_or_else(|| self.store.fresh_id(), str::to_owned);
        let old_grants = self.store.directory().role_grants(&id).clone();
        let (role, grants) = change(old.clone().unwrap_or_default(), old_grants.clone())?;
        let role = Role { id, name: tidy(&role.name), name_at: self.clock.naming_time(), ..role };

        // A new role may replace the starter role of the same name. That needs the same rights as an update of it.
        let replaced =
            if old.is_none() { starter::role_replaced_by(&self.store.directory(), &role.name) } else { None };
        let checked = Role { id: replaced.as_ref().unwrap_or(&role).id.clone(), ..role.clone() };
        self.store.directory().check_role(by.permissions, &checked)?;
        grant::check_count(&old_grants, &grants)?;
        // Removing a grant also requires holding it.
        self.store.directory().check_holds(by, grants.union(&old_grants), None)?;

        if let Some(replaced) = &replaced {
            self.mark_deleted(by, replaced).await?;
        }
        match &old {
            None => self.store.create(ROLES, &role.id, grant::with_grants(role.document(), &grants)).await?,
            Some(old) => {
                let patch = grant::patch(old.patch(&role), &old_grants, &grants);
                rights::write(&self.store, ROLES, &role.id, &stored, named.added_to(patch)).await?;
            }
        }

        let event = if old.is_none() { "role.create" } else { "role.update" };
        self.audit.record(by, event, format!("saved the role {}", role.name), &[("role_id", &role.id)]).await;
        self.store.caught_up().await?;
        Ok(role.id)
    }

    pub(crate) async fn delete_role(&self, by: &Caller, id: &str) -> Result<(), AccountError> {
        self.store.refuse_on_leaf()?;
        let (_lock, by) = &self.store.lock_rechecking(by, Permission::ManageRoles).await?;
        let role = self.store.directory().role(id).ok_or(Refusal::Unknown("role"))?.into_owned();
        {
            let directory = self.store.directory();
            directory.check_role_deletion(by.permissions, &role)?;
            directory.check_holds(by, directory.role_grants(id), None)?;
        }

        self.mark_deleted(by, &role).await?;
        Ok(self.store.caught_up().await?)
    }

    async fn mark_deleted(&self, by: &Caller, role: &Role) -> Result<(), AccountError> {
        self.store.merge(ROLES, &role.id, deletion(self.clock.now())).await?;
        self.audit.record(by, "role.delete", format!("deleted the role {}", role.name), &[("role_id", &role.id)]).await;
        Ok(())
    }

    pub(crate) async fn put_group(
        &self,
        by: &Caller,
        id: Option<&str>,
        named: Restrictions,
        change: impl FnOnce(Group) -> Result<Group, Refusal>,
    ) -> Result<String, AccountError> {
        self.store.refuse_on_leaf()?;
        let (_lock, by) = &self.store.lock_rechecking(by, Permission::ManageGroups).await?;

        let stored = rights::read(&self.store, GROUPS, id).await?;
        let old = self.store.find(id, "group", |directory, id| directory.group(id).cloned())?;
        let id = id.map_or_else(|| self.store.fresh_id(), str::to_owned);
        let group = change(old.clone().unwrap_or_default())?;
        let group = Group { id, name: tidy(&group.name), name_at: self.clock.naming_time(), ..group };

        self.store.directory().check_group(&group)?;
        if old.as_ref().is_some_and(|old| old.name != group.name) {
            // Single sign-on finds a group by name, so a new name can give it new members.
            let directory = self.store.directory();
            directory.check_holds(by, directory.group_grants(&group.id), None)?;
        }

        match &old {
            None => self.store.create(GROUPS, &group.id, group.document()).await?,
            Some(old) => {
                rights::write(&self.store, GROUPS, &group.id, &stored, named.added_to(old.patch(&group))).await?
            }
        }

        let event = if old.is_none() { "group.create" } else { "group.update" };
        self.audit.record(by, event, format!("saved the group {}", group.name), &[("group_id", &group.id)]).await;
        self.store.caught_up().await?;
        Ok(group.id)
    }

    pub(crate) async fn delete_group(&self, by: &Caller, id: &str) -> Result<(), AccountError> {
        self.store.refuse_on_leaf()?;
        let (_lock, by) = &self.store.lock_rechecking(by, Permission::ManageGroups).await?;
        let group = self.store.directory().group(id).ok_or(Refusal::Unknown("group"))?.clone();

        self.store.merge(GROUPS, id, deletion(self.clock.now())).await?;
        self.audit.record(by, "group.delete", format!("deleted the group {}", group.name), &[("group_id", id)]).await;
        Ok(self.store.caught_up().await?)
    }
}
