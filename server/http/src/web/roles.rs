//! Role pages.

use std::borrow::Cow;

use askama::Template;
use axum::Extension;
use axum::extract::State;
use axum::http::Uri;
use axum::response::Response;
use axum::routing::{get, post};
use knot_domain::accounts::{
    ADMINISTRATOR, AccountError, Accounts, Caller, Directory, NAME_BYTES_MAX, Permission, Permissions, Refusal, Role,
};
use serde_json::json;

use super::form::Fields;
use super::home::{PermissionGroup, grouped};
use super::listing::{Column, Key, Listing};
use super::merge::{Values, to_values};
use super::page::{PageError, Problem, Shell, show};
use super::record::{self, Draft, Record};
use super::route::{Page, page};
use super::users::tally;
use crate::api::error::ApiError;
use crate::api::operation::Needs;
use crate::api::state::Shared;

pub(super) fn pages() -> Vec<Page> {
    const ROLES: Needs = Needs::OneOf(&[Permission::ManageRoles]);
    vec![
        page("/roles", ROLES, || get(list).post(record::create::<Role>)).keeping_text(),
        page("/roles/new", ROLES, || get(record::form_new::<Role>)),
        page("/roles/{id}", ROLES, || get(record::form_of::<Role>).post(record::change::<Role>)).keeping_text(),
        page("/roles/{id}/delete", ROLES, || post(record::remove::<Role>)),
    ]
}

const COLUMNS: &[Column] = &[("name", "Name"), ("users", "Users"), ("allows", "Permissions")];

struct Row {
    id: String,
    name: String,
    users: usize,
    titles: String,
}

#[derive(Template)]
#[template(path = "roles.html")]
struct List {
    shell: Shell,
    list: Listing,
    rows: Vec<Row>,
}

#[derive(Template)]
#[template(path = "role.html")]
struct RoleForm {
    shell: Shell,
    problem: Option<Problem>,
    draft: Draft<Role>,
    allows: Permissions,
    groups: Vec<PermissionGroup>,
    name_max: usize,
    is_built_in: bool,
}

async fn list(State(api): State<Shared>, Extension(shell): Extension<Shell>, uri: Uri) -> Result<Response, PageError> {
    api.accounts.ready().await?;
    let mut list = Listing::new("/roles", &uri, COLUMNS);
    let rows = {
        let directory = api.accounts.directory();
        let users = tally(&directory, |user| &user.roles);
        let row = |role: Cow<'_, Role>| Row {
            name: directory.role_name(&role).into_owned(),
            users: users.get(&role.id).copied().unwrap_or_default(),
            titles: match role.id == ADMINISTRATOR {
                true => "All permissions".to_owned(),
                false => role.allows().iter().map(Permission::title).collect::<Vec<_>>().join(", "),
            },
            id: role.id.clone(),
        };
        let found = directory.roles().filter(|role| list.matches(&[&role.name])).map(row).collect();
        list.arrange(found, |row, column| match column {
            "users" => Key::count(row.users),
            "allows" => Key::text(&row.titles),
            _ => Key::text(&row.name),
        })
    };
    Ok(show(&List { shell: shell.watching(&[("watch", "accounts")]), list, rows }))
}

impl RoleForm {
    fn has(&self, permission: &Permission) -> bool {
        self.allows.has(*permission)
    }
}

impl Record for Role {
    const PATH: &'static str = "/roles";
    const KIND: &'static str = "role";

    fn find(directory: &Directory, id: &str) -> Option<Self> {
        directory.role(id).map(Cow::into_owned)
    }

    fn filled(fields: &Fields) -> Values {
        let chosen: Vec<String> = fields.all("permission").into_iter().filter(|id| is_known(id)).collect();
        to_values(&json!({"name": fields.text("name"), "permissions": chosen}))
    }

    /// Omits permissions unknown to this version.
    fn shown(&self) -> Values {
        let permissions: Vec<&String> = self.permissions.iter().filter(|id| is_known(id)).collect();
        to_values(&json!({"name": self.name, "permissions": permissions}))
    }

    async fn page(_: &Shared, shell: Shell, draft: Draft<Self>) -> Result<impl Template + Send, ApiError> {
        Ok(RoleForm {
            shell,
            problem: draft.problem.clone(),
            allows: draft.record.allows(),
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
        accounts.put_role(by, id, change).await
    }

    async fn delete(accounts: &Accounts, by: &Caller, id: &str) -> Result<(), AccountError> {
        accounts.delete_role(by, id).await
    }
}

fn is_known(id: &str) -> bool {
    id.parse().ok().and_then(Permission::of).is_some()
}
