//! Role pages.

use std::borrow::Cow;

use askama::Template;
use axum::Extension;
use axum::extract::State;
use axum::http::Uri;
use axum::response::Response;
use knot_domain::accounts::{
    ADMINISTRATOR, AccountError, Accounts, Caller, Directory, Grant, Grants, NAME_BYTES_MAX, Permission, Permissions,
    Refusal, Role,
};
use knot_routes::api::error::ApiError;
use knot_routes::api::operation::Needs;
use knot_routes::api::state::Shared;
use serde::{Deserialize, Serialize};
use serde_json::json;

use super::form::Fields;
use super::grants::{self, GrantRow};
use super::home::{PermissionGroup, grouped};
use super::listing::{Column, Listing, SortKey};
use super::merge::{Values, to_values};
use super::page::{PageError, Problem, Shell, show};
use super::record::{self, Draft, Record};
use super::route::{Page, get, page, post};
use super::users::count_users;

pub(crate) fn pages() -> Vec<Page> {
    const ROLES: Needs = Needs::OneOf(&[Permission::ManageRoles]);
    vec![
        page("/roles", ROLES, get(list).post(record::create::<RoleRecord>)).preserving_input(),
        page("/roles/new", ROLES, get(record::form_new::<RoleRecord>)),
        page("/roles/{id}", ROLES, get(record::form_edit::<RoleRecord>).post(record::change::<RoleRecord>))
            .preserving_input(),
        page("/roles/{id}/delete", ROLES, post(record::remove::<RoleRecord>)),
    ]
}

const COLUMNS: &[Column] = &[("name", "Name"), ("users", "Users"), ("allows", "Permissions")];

/// A role with the text forms of its grants.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
struct RoleRecord {
    #[serde(flatten)]
    role: Role,
    grants: Vec<String>,
    second_factor: bool,
}

struct RoleRow {
    id: String,
    name: String,
    users: usize,
    titles: String,
}

#[derive(Template)]
#[template(path = "roles.html")]
struct RolesPage {
    shell: Shell,
    list: Listing,
    rows: Vec<RoleRow>,
}

#[derive(Template)]
#[template(path = "role.html")]
struct RoleForm {
    shell: Shell,
    problem: Option<Problem>,
    draft: Draft<RoleRecord>,
    allows: Permissions,
    groups: Vec<PermissionGroup>,
    grant_rows: Vec<GrantRow>,
    name_max: usize,
    is_built_in: bool,
}

async fn list(State(api): State<Shared>, Extension(shell): Extension<Shell>, uri: Uri) -> Result<Response, PageError> {
    api.accounts.ready().await?;

    let mut list = Listing::new("/roles", &uri, COLUMNS);
    let rows = {
        let directory = api.accounts.directory();
        let users = count_users(&directory, |user| &user.roles);
        let row = |role: Cow<'_, Role>| RoleRow {
            name: directory.role_name(&role).into_owned(),
            users: users.get(&role.id).copied().unwrap_or_default(),
            titles: describe_rights(&directory, &role),
            id: role.id.clone(),
        };

        let found = directory.roles().filter(|role| list.matches(&[&role.name])).map(row).collect();
        list.arrange(found, |row, column| match column {
            "users" => SortKey::count(row.users),
            "allows" => SortKey::text(&row.titles),
            _ => SortKey::text(&row.name),
        })
    };
    Ok(show(&RolesPage { shell: shell.watching(&[("watch", "accounts")]), list, rows }))
}

/// Lists a role's permissions and grants in one line.
fn describe_rights(directory: &Directory, role: &Role) -> String {
    if role.id == ADMINISTRATOR {
        return "All permissions".to_owned();
    }

    let mut titles: Vec<String> = role.allows().iter().map(|permission| permission.title().to_owned()).collect();
    titles.extend(directory.role_grants(&role.id).iter().map(Grant::to_string));
    titles.join(", ")
}

impl RoleForm {
    /// Whether `grant_rows.html` offers sharing and quotas.
    const ALLOWS_SHARING: bool = true;

    fn has(&self, permission: &Permission) -> bool {
        self.allows.has(*permission)
    }
}

impl RoleRecord {
    fn new(role: Role, grants: &Grants) -> Self {
        Self {
            second_factor: role.requires_second_factor(),
            role,
            grants: grants.iter().map(Grant::to_string).collect(),
        }
    }
}

impl Record for RoleRecord {
    const PATH: &'static str = "/roles";
    const KIND: &'static str = "role";

    fn find(directory: &Directory, id: &str) -> Option<Self> {
        Some(Self::new(directory.role(id)?.into_owned(), directory.role_grants(id)))
    }

    fn submitted(fields: &Fields) -> Values {
        let chosen: Vec<String> = fields.all("permission").into_iter().filter(|id| is_known_permission(id)).collect();
        let name = fields.text("name");
        let grants = grants::submitted(fields);
        let second_factor = fields.has("second_factor");
        to_values(&json!({"name": name, "permissions": chosen, "grants": grants, "second_factor": second_factor}))
    }

    /// Omits permissions unknown to this version.
    fn shown(&self) -> Values {
        let permissions: Vec<&String> = self.role.permissions.iter().filter(|id| is_known_permission(id)).collect();
        let Self { role: Role { name, .. }, grants, second_factor } = self;
        to_values(&json!({"name": name, "permissions": permissions, "grants": grants, "second_factor": second_factor}))
    }

    async fn page(_: &Shared, shell: Shell, draft: Draft<Self>) -> Result<impl Template + Send, ApiError> {
        Ok(RoleForm {
            shell,
            problem: draft.problem.clone(),
            allows: draft.record.role.allows(),
            grant_rows: grants::rows(&draft.record.grants),
            is_built_in: draft.id.as_deref() == Some(ADMINISTRATOR),
            draft,
            groups: grouped(Permission::ALL.iter().copied()),
            name_max: NAME_BYTES_MAX,
        })
    }

    async fn put(
        accounts: &Accounts,
        by: &Caller,
        id: Option<&str>,
        change: impl FnOnce(Self) -> Result<Self, Refusal> + Send,
    ) -> Result<String, AccountError> {
        let change = |role, old: Grants| {
            let Self { mut role, grants, second_factor } = change(Self::new(role, &old))?;
            role.require_second_factor(second_factor);
            Ok((role, grants::parse(&grants)?))
        };
        accounts.put_role_with_grants(by, id, change).await
    }

    async fn delete(accounts: &Accounts, by: &Caller, id: &str) -> Result<(), AccountError> {
        accounts.delete_role(by, id).await
    }
}

fn is_known_permission(id: &str) -> bool {
    id.parse().ok().and_then(Permission::of).is_some()
}
