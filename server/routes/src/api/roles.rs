//! Role, group and permission endpoints.

use std::collections::BTreeSet;

use axum::Extension;
use axum::body::Body;
use axum::extract::{Path, State};
use axum::http::{HeaderMap, StatusCode};
use axum::response::{IntoResponse, Response};
use knot_api::groups::{GroupCreated, GroupInfo, GroupList, GroupRequest};
use knot_api::roles::{PermissionInfo, PermissionList, RoleCreated, RoleDetails, RoleInfo, RoleList, RoleRequest};
use knot_api::{Success, build};
use knot_domain::accounts::{self, Caller, Directory, Grants, Group, Permission, Refusal, Restrictions, Role};

use super::error::{ApiError, RequestError};
use super::operation::{Needs, Operation, get, post, put};
use super::set_change::SetChange;
use super::state::Shared;
use super::users::SUCCESS;
use super::{body, grants, operation};

/// Any of these permissions shows all roles and groups, because their holders work with users or templates, which name
/// them. Other users see only their own.
const SEES_ALL: [Permission; 5] = [
    Permission::ManageUsers,
    Permission::ManageRoles,
    Permission::ManageGroups,
    Permission::ManageSpaces,
    Permission::ManageTemplates,
];

type ChangedRole = Result<(Role, Grants), Refusal>;

pub(super) fn operations() -> Vec<Operation> {
    const ROLES: Needs = Needs::OneOf(&[Permission::ManageRoles]);
    const GROUPS: Needs = Needs::OneOf(&[Permission::ManageGroups]);
    vec![
        get("/api/permissions", "Roles", "List permissions", Needs::Login, permissions).gives::<PermissionList>(),
        get("/api/roles", "Roles", "List roles", Needs::Login, list_roles).gives::<RoleList>(),
        post("/api/roles", "Roles", "Create a role", ROLES, create_role)
            .takes::<RoleRequest>()
            .requires(&["name"])
            .gives::<RoleCreated>()
            .status(201),
        get("/api/roles/{role_id}", "Roles", "Read a role", ROLES, read_role)
            .of_record(accounts::ROLES)
            .gives::<RoleDetails>(),
        put("/api/roles/{role_id}", "Roles", "Update a role; omitted fields are unchanged", ROLES, update_role)
            .takes::<RoleRequest>()
            .of_record(accounts::ROLES)
            .gives::<Success>(),
        operation::delete("/api/roles/{role_id}", "Roles", "Delete a role", ROLES, remove_role)
            .of_record(accounts::ROLES)
            .gives::<Success>(),
        get("/api/groups", "Groups", "List groups", Needs::Login, list_groups).gives::<GroupList>(),
        post("/api/groups", "Groups", "Create a group", GROUPS, create_group)
            .takes::<GroupRequest>()
            .requires(&["name"])
            .gives::<GroupCreated>()
            .status(201),
        get("/api/groups/{group_id}", "Groups", "Read a group", GROUPS, read_group)
            .of_record(accounts::GROUPS)
            .gives::<GroupInfo>(),
        put("/api/groups/{group_id}", "Groups", "Update a group; omitted fields are unchanged", GROUPS, update_group)
            .takes::<GroupRequest>()
            .of_record(accounts::GROUPS)
            .gives::<Success>(),
        operation::delete("/api/groups/{group_id}", "Groups", "Delete a group", GROUPS, remove_group)
            .of_record(accounts::GROUPS)
            .gives::<Success>(),
    ]
}

async fn permissions() -> axum::Json<PermissionList> {
    let info = |permission: &Permission| {
        build!(PermissionInfo {
            id: permission.id(),
            name: permission.title().to_owned(),
            group: permission.group().to_owned(),
            description: permission.help().to_owned(),
        })
    };
    let permissions: Vec<_> = Permission::ALL.iter().map(info).collect();
    axum::Json(build!(PermissionList { count: permissions.len(), permissions }))
}

async fn list_roles(
    State(api): State<Shared>,
    Extension(by): Extension<Caller>,
) -> Result<axum::Json<RoleList>, ApiError> {
    api.accounts.ready().await?;
    let directory = api.accounts.directory();
    let sees_all = SEES_ALL.iter().any(|permission| by.may(*permission));
    let user = by.user().and_then(|id| directory.user(id));
    let shown = directory.roles().filter(|role| sees_all || user.is_some_and(|user| user.roles.contains(&role.id)));

    let info =
        |role: &Role| build!(RoleInfo { role_id: role.id.clone(), name: directory.role_name(role).into_owned() });
    let mut roles: Vec<_> = shown.map(|role| info(&role)).collect();
    roles.sort_by_cached_key(|role| (role.name.to_lowercase(), role.role_id.clone()));
    Ok(axum::Json(build!(RoleList { count: roles.len(), roles })))
}

async fn read_role(State(api): State<Shared>, Path(id): Path<String>) -> Result<axum::Json<RoleDetails>, ApiError> {
    api.accounts.ready().await?;
    let directory = api.accounts.directory();
    let role = directory.role(&id).ok_or(Refusal::Unknown("role"))?;
    let permissions = role.permissions.iter().filter_map(|id| id.parse().ok()).collect();
    let name = directory.role_name(&role).into_owned();
    let grants = grants::describe(directory.role_grants(&id));
    Ok(axum::Json(build!(RoleDetails {
        role_id: id,
        name,
        permissions,
        grants,
        second_factor: role.requires_second_factor()
    })))
}

async fn create_role(
    State(api): State<Shared>,
    Extension(by): Extension<Caller>,
    headers: HeaderMap,
    body: Body,
) -> Result<Response, ApiError> {
    let request: RoleRequest = body::form(&api, &headers, body).await?;
    if request.name.is_none() {
        return Err(RequestError::BadBody("\"name\" is required").into());
    }
    let role_id = api.accounts.put_role_with_grants(&by, None, role_change(request)?).await?;
    Ok((StatusCode::CREATED, axum::Json(build!(RoleCreated { status: true, role_id }))).into_response())
}

async fn update_role(
    State(api): State<Shared>,
    Extension(by): Extension<Caller>,
    Path(id): Path<String>,
    headers: HeaderMap,
    body: Body,
) -> Result<axum::Json<Success>, ApiError> {
    let request: RoleRequest = body::form(&api, &headers, body).await?;
    api.accounts.update_role(&by, &id, role_restrictions(&request)?, role_change(request)?).await?;
    Ok(SUCCESS)
}

async fn remove_role(
    State(api): State<Shared>,
    Extension(by): Extension<Caller>,
    Path(id): Path<String>,
) -> Result<axum::Json<Success>, ApiError> {
    api.accounts.delete_role(&by, &id).await?;
    Ok(SUCCESS)
}

fn role_restrictions(request: &RoleRequest) -> Result<Restrictions, ApiError> {
    let grants = grants::change(None, &request.add_grants, &request.remove_grants)?;
    Ok(Restrictions::default()
        .removing("permissions", &stored_permissions(request.remove_permissions.clone())?)
        .removing_grants(&grants.remove)
        .limiting_grants(&grants.add)
        .requiring_factor(request.second_factor == Some(true)))
}

/// What a request does to a role and its grants.
fn role_change(request: RoleRequest) -> Result<impl FnOnce(Role, Grants) -> ChangedRole, ApiError> {
    let permissions = SetChange {
        field: "permissions",
        whole: request.permissions.map(stored_permissions).transpose()?,
        add: stored_permissions(request.add_permissions)?,
        remove: stored_permissions(request.remove_permissions)?,
    };
    let name = request.name;
    let grants = grants::change(request.grants, &request.add_grants, &request.remove_grants)?;

    Ok(move |old: Role, old_grants: Grants| {
        let mut role = Role { name: name.unwrap_or_else(|| old.name.clone()), ..old };
        if let Some(permissions) = permissions.apply(&role.permissions)? {
            // Preserve permissions unknown to this version.
            role.permissions.retain(|id| id.parse().ok().and_then(Permission::of).is_none());
            role.permissions.extend(permissions);
        }
        if let Some(is_required) = request.second_factor {
            role.require_second_factor(is_required);
        }

        let new_grants = grants::replacing_quotas(grants, &old_grants).apply(&old_grants)?;
        Ok((role, new_grants.unwrap_or(old_grants)))
    })
}

/// Validates permission ids, and converts them to the strings that a role stores.
fn stored_permissions(permissions: BTreeSet<u16>) -> Result<BTreeSet<String>, ApiError> {
    if permissions.iter().any(|id| Permission::of(*id).is_none()) {
        return Err(RequestError::BadBody("`permissions` must contain ids from /api/permissions").into());
    }
    Ok(permissions.into_iter().map(|id| id.to_string()).collect())
}

fn describe_group(directory: &Directory, group: &Group) -> GroupInfo {
    build!(GroupInfo {
        group_id: group.id.clone(),
        name: directory.group_name(group).into_owned(),
        max_spaces: group.max_spaces,
        compute_units: group.compute_units,
        storage_units: group.storage_units,
    })
}

async fn list_groups(
    State(api): State<Shared>,
    Extension(by): Extension<Caller>,
) -> Result<axum::Json<GroupList>, ApiError> {
    api.accounts.ready().await?;
    let directory = api.accounts.directory();
    let sees_all = SEES_ALL.iter().any(|permission| by.may(*permission));
    let user = by.user().and_then(|id| directory.user(id));
    let shown = directory.groups().filter(|group| sees_all || user.is_some_and(|user| user.groups.contains(&group.id)));

    let mut groups: Vec<_> = shown.map(|group| describe_group(&directory, group)).collect();
    groups.sort_by_cached_key(|group| (group.name.to_lowercase(), group.group_id.clone()));
    Ok(axum::Json(build!(GroupList { count: groups.len(), groups })))
}

async fn read_group(State(api): State<Shared>, Path(id): Path<String>) -> Result<axum::Json<GroupInfo>, ApiError> {
    api.accounts.ready().await?;
    let directory = api.accounts.directory();
    let group = directory.group(&id).ok_or(Refusal::Unknown("group"))?;
    Ok(axum::Json(describe_group(&directory, group)))
}

async fn create_group(
    State(api): State<Shared>,
    Extension(by): Extension<Caller>,
    headers: HeaderMap,
    body: Body,
) -> Result<Response, ApiError> {
    let request: GroupRequest = body::form(&api, &headers, body).await?;
    if request.name.is_none() {
        return Err(RequestError::BadBody("\"name\" is required").into());
    }
    let group_id = api.accounts.put_group(&by, None, |new| Ok(changed_group(request, new))).await?;
    Ok((StatusCode::CREATED, axum::Json(build!(GroupCreated { status: true, group_id }))).into_response())
}

async fn update_group(
    State(api): State<Shared>,
    Extension(by): Extension<Caller>,
    Path(id): Path<String>,
    headers: HeaderMap,
    body: Body,
) -> Result<axum::Json<Success>, ApiError> {
    let request: GroupRequest = body::form(&api, &headers, body).await?;
    let named = Restrictions::default()
        .setting("max_spaces", request.max_spaces)
        .setting("compute_units", request.compute_units)
        .setting("storage_units", request.storage_units);
    api.accounts.update_group(&by, &id, named, |old| Ok(changed_group(request, old))).await?;
    Ok(SUCCESS)
}

async fn remove_group(
    State(api): State<Shared>,
    Extension(by): Extension<Caller>,
    Path(id): Path<String>,
) -> Result<axum::Json<Success>, ApiError> {
    api.accounts.delete_group(&by, &id).await?;
    Ok(SUCCESS)
}

fn changed_group(request: GroupRequest, old: Group) -> Group {
    Group {
        name: request.name.unwrap_or(old.name),
        max_spaces: request.max_spaces.unwrap_or(old.max_spaces),
        compute_units: request.compute_units.unwrap_or(old.compute_units),
        storage_units: request.storage_units.unwrap_or(old.storage_units),
        ..old
    }
}
