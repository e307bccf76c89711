//! User endpoints.

use std::collections::BTreeSet;

use axum::Extension;
use axum::body::Body;
use axum::extract::{Path, State};
use axum::http::{HeaderMap, StatusCode, Uri};
use axum::response::{IntoResponse, Response};
use knot_api::auth::AccountDeletion;
use knot_api::grants::GrantInfo;
use knot_api::users::{UserCreated, UserInfo, UserList, UserPermissions, UserRequest, UsersQuery, WhoAmI};
use knot_api::{Success, build};
use knot_domain::accounts::{Caller, Directory, NewUser, Permission, Refusal, Restrictions, USERS, User, UserChange};
use knot_formats::timestamp;

use super::auth::{login_from, secret_of};
use super::error::{ApiError, RequestError};
use super::guard::Peer;
use super::operation::{Needs, Operation, get, post, put};
use super::query::{self, NoQuery};
use super::set_change::SetChange;
use super::state::Shared;
use super::{body, grants, list, operation};

const TAG: &str = "Users";

pub(super) fn operations() -> Vec<Operation> {
    const VIEW: Needs = Needs::OneOf(&[Permission::ManageUsers, Permission::ManageSpaces]);
    const OWN: Needs = Needs::OwnOr(Permission::ManageUsers);
    vec![
        get("/api/users", TAG, "List users", VIEW, list).query::<UsersQuery>().gives::<UserList>(),
        post("/api/users", TAG, "Create a user", Needs::OneOf(&[Permission::ManageUsers]), create)
            .takes::<UserRequest>()
            .requires(&["username", "password"])
            .gives::<UserCreated>()
            .status(201),
        get("/api/users/whoami", TAG, "Get the current user", Needs::Login, whoami).gives::<WhoAmI>(),
        get("/api/users/{user_id}", TAG, "Read a user", OWN, read).of_record(USERS).gives::<UserInfo>(),
        put("/api/users/{user_id}", TAG, "Update a user; omitted fields are unchanged", OWN, update)
            .takes::<UserRequest>()
            .of_record(USERS)
            .gives::<Success>(),
        operation::delete(
            "/api/users/{user_id}",
            TAG,
            "Delete a user",
            Needs::OneOf(&[Permission::ManageUsers]),
            remove,
        )
        .of_record(USERS)
        .gives::<Success>(),
        post("/api/auth/delete", TAG, "Delete your own account", Needs::Login, remove_own)
            .takes::<AccountDeletion>()
            .gives::<Success>(),
        get("/api/users/{user_id}/permissions", TAG, "List a user's permissions", OWN, permissions)
            .gives::<UserPermissions>(),
    ]
}

pub(super) const SUCCESS: axum::Json<Success> = axum::Json(Success::OK);

fn describe(directory: &Directory, user: &User, by: &Caller) -> UserInfo {
    build!(UserInfo {
        user_id: user.id.clone(),
        username: directory.username(user).into_owned(),
        email: user.email.clone(),
        active: user.active,
        roles: user.roles.clone(),
        groups: user.groups.clone(),
        max_spaces: user.max_spaces,
        compute_units: user.compute_units,
        storage_units: user.storage_units,
        zone: user.zone.clone(),
        timezone: user.timezone.clone(),
        preferred_shell: user.preferred_shell.clone(),
        ssh_public_key: user.ssh_public_key.clone(),
        github_username: user.github_username.clone(),
        sso: directory.uses_sign_on(&user.id),
        sso_name: directory.sign_on_name(&user.id).to_owned(),
        sso_subject: directory.sign_on_subject(&user.id).to_owned(),
        current: by.user() == Some(&user.id),
        created_at: timestamp::rfc3339(knot_engine::Wall(user.created_at)),
        updated_at: timestamp::rfc3339(knot_engine::Wall(user.updated_at)),
    })
}

fn grants_of(directory: &Directory, user: &User) -> Vec<GrantInfo> {
    grants::describe(directory.user_grants(user).collect::<BTreeSet<_>>())
}

/// Converts a request. Its additions and removals of roles and groups apply to those of `old`.
fn change_of(request: UserRequest, old: &User) -> Result<UserChange, Refusal> {
    let roles =
        SetChange { field: "roles", whole: request.roles, add: request.add_roles, remove: request.remove_roles };
    let groups =
        SetChange { field: "groups", whole: request.groups, add: request.add_groups, remove: request.remove_groups };
    Ok(UserChange {
        username: request.username,
        email: request.email,
        password: request.password.as_ref().map(secret_of),
        active: request.active,
        roles: roles.apply(&old.roles)?,
        groups: groups.apply(&old.groups)?,
        max_spaces: request.max_spaces,
        compute_units: request.compute_units,
        storage_units: request.storage_units,
        zone: request.zone,
        timezone: request.timezone,
        preferred_shell: request.preferred_shell,
        ssh_public_key: request.ssh_public_key,
        github_username: request.github_username,
    })
}

/// Streams a [`UserList`].
async fn list(State(api): State<Shared>, Extension(by): Extension<Caller>, uri: Uri) -> Result<Response, ApiError> {
    let UsersQuery { q, limit, offset, .. } = query::parse(&uri)?;
    api.accounts.ready().await?;
    let wanted = q.unwrap_or_default().trim().to_lowercase();
    let found = search(&api.accounts.directory(), &wanted);

    // Each row is read when it is sent. A user who has been deleted by then is skipped.
    let count = found.len();
    let accounts = api.accounts.clone();
    let shown = found.into_iter().skip(offset.unwrap_or(0)).take(limit.unwrap_or(usize::MAX));
    let rows = shown.filter_map(move |(_, id)| {
        let directory = accounts.directory();
        directory.user(&id).map(|user| describe(&directory, user, &by))
    });
    Ok(list::rows(format!("{{\"count\":{count},\"users\":["), rows, "]}".to_owned()))
}

/// Finds the users whose name, email address or name at the identity provider contains `wanted`. Returns their
/// lower-case names and ids, sorted.
fn search(directory: &Directory, wanted: &str) -> Vec<(String, String)> {
    let mut found = Vec::new();
    for user in directory.users() {
        let username = user.username.to_lowercase();
        let other_names = [&user.email, directory.sign_on_name(&user.id)];
        if username.contains(wanted) || other_names.iter().any(|name| name.to_lowercase().contains(wanted)) {
            found.push((username, user.id.clone()));
        }
    }
    found.sort_unstable();
    found
}

async fn create(
    State(api): State<Shared>,
    Extension(by): Extension<Caller>,
    uri: Uri,
    headers: HeaderMap,
    body: Body,
) -> Result<Response, ApiError> {
    let NoQuery {} = query::parse(&uri)?;
    let request: UserRequest = body::form(&api, &headers, body).await?;

    let mut rest = change_of(request, &User::default())?;
    let (Some(username), Some(password)) = (rest.username.take(), rest.password.take()) else {
        return Err(RequestError::BadBody("\"username\" and \"password\" are required").into());
    };
    let new = NewUser {
        username,
        password,
        email: rest.email.take().unwrap_or_default(),
        roles: rest.roles.take().unwrap_or_default(),
        active: rest.active.take().unwrap_or(true),
        rest,
    };

    let user_id = api.accounts.create_user(&by, new).await?;
    Ok((StatusCode::CREATED, axum::Json(build!(UserCreated { status: true, user_id }))).into_response())
}

async fn whoami(State(api): State<Shared>, Extension(by): Extension<Caller>) -> Result<axum::Json<WhoAmI>, ApiError> {
    let directory = api.accounts.directory();
    let user = by.user().and_then(|id| directory.user(id));
    let grants = user.map(|user| grants_of(&directory, user)).unwrap_or_default();
    let user = user.map(|user| describe(&directory, user, &by));
    Ok(axum::Json(build!(WhoAmI { user, grants, permissions: by.permissions.iter().map(Permission::id).collect() })))
}

async fn read(
    State(api): State<Shared>,
    Extension(by): Extension<Caller>,
    Path(id): Path<String>,
) -> Result<axum::Json<UserInfo>, ApiError> {
    api.accounts.ready().await?;
    let directory = api.accounts.directory();
    let user = directory.user(&id).ok_or(Refusal::Unknown("user"))?;
    Ok(axum::Json(describe(&directory, user, &by)))
}

async fn update(
    State(api): State<Shared>,
    Extension(by): Extension<Caller>,
    Path(id): Path<String>,
    peer: Option<Extension<Peer>>,
    headers: HeaderMap,
    body: Body,
) -> Result<axum::Json<Success>, ApiError> {
    let request: UserRequest = body::form(&api, &headers, body).await?;
    let password = request.current_password.as_ref().map(secret_of);
    let from = login_from(&api, peer.as_deref(), &headers);
    let confirmation = password.as_ref().map(|password| (password, &from));

    let named =
        Restrictions::default().removing("roles", &request.remove_roles).removing("groups", &request.remove_groups);
    let change = |_: &Directory, old: &User| change_of(request, old);
    api.accounts.update_user(&by, &id, confirmation, named, change).await?;
    Ok(SUCCESS)
}

async fn remove(
    State(api): State<Shared>,
    Extension(by): Extension<Caller>,
    Path(id): Path<String>,
) -> Result<axum::Json<Success>, ApiError> {
    api.accounts.delete_user(&by, &id).await?;
    Ok(SUCCESS)
}

async fn remove_own(
    State(api): State<Shared>,
    Extension(by): Extension<Caller>,
    peer: Option<Extension<Peer>>,
    headers: HeaderMap,
    body: Body,
) -> Result<axum::Json<Success>, ApiError> {
    let AccountDeletion { password, code, .. } = body::form(&api, &headers, body).await?;
    let password = password.as_ref().map(secret_of);
    let code = code.as_ref().map(secret_of);

    let from = login_from(&api, peer.as_deref(), &headers);
    api.accounts.self_deletion().delete(&by, password.as_ref(), code.as_ref(), &from).await?;
    Ok(SUCCESS)
}

async fn permissions(
    State(api): State<Shared>,
    Path(id): Path<String>,
) -> Result<axum::Json<UserPermissions>, ApiError> {
    api.accounts.ready().await?;
    let directory = api.accounts.directory();
    let user = directory.user(&id).ok_or(Refusal::Unknown("user"))?;
    let permissions = directory.permissions(user).iter().map(Permission::id).collect();
    Ok(axum::Json(build!(UserPermissions { permissions, grants: grants_of(&directory, user) })))
}
