//! Group pages.

use askama::Template;
use axum::Extension;
use axum::extract::State;
use axum::http::Uri;
use axum::response::Response;
use knot_domain::accounts::{AccountError, Accounts, Caller, Directory, Group, NAME_BYTES_MAX, Permission, Refusal};
use knot_routes::api::error::ApiError;
use knot_routes::api::operation::Needs;
use knot_routes::api::state::Shared;
use serde_json::json;

use super::form::Fields;
use super::listing::{Column, Listing, SortKey};
use super::merge::{Values, to_values};
use super::page::{PageError, Problem, Shell, show};
use super::record::{self, Draft, Record};
use super::route::{Page, get, page, post};
use super::users::count_users;

pub(crate) fn pages() -> Vec<Page> {
    const GROUPS: Needs = Needs::OneOf(&[Permission::ManageGroups]);
    vec![
        page("/groups", GROUPS, get(list).post(record::create::<Group>)).preserving_input(),
        page("/groups/new", GROUPS, get(record::form_new::<Group>)),
        page("/groups/{id}", GROUPS, get(record::form_edit::<Group>).post(record::change::<Group>)).preserving_input(),
        page("/groups/{id}/delete", GROUPS, post(record::remove::<Group>)),
    ]
}

const COLUMNS: &[Column] = &[
    ("name", "Name"),
    ("users", "Users"),
    ("spaces", "Spaces"),
    ("compute", "Compute units"),
    ("storage", "Storage units"),
];

struct GroupRow {
    group: Group,
    name: String,
    users: usize,
}

#[derive(Template)]
#[template(path = "groups.html")]
struct GroupsPage {
    shell: Shell,
    list: Listing,
    rows: Vec<GroupRow>,
}

#[derive(Template)]
#[template(path = "group.html")]
struct GroupForm {
    shell: Shell,
    problem: Option<Problem>,
    draft: Draft<Group>,
    name_max: usize,
}

async fn list(State(api): State<Shared>, Extension(shell): Extension<Shell>, uri: Uri) -> Result<Response, PageError> {
    api.accounts.ready().await?;

    let mut list = Listing::new("/groups", &uri, COLUMNS);
    let rows = {
        let directory = api.accounts.directory();
        let users = count_users(&directory, |user| &user.groups);
        let row = |group: &Group| GroupRow {
            name: directory.group_name(group).into_owned(),
            users: users.get(&group.id).copied().unwrap_or_default(),
            group: group.clone(),
        };

        let found = directory.groups().filter(|group| list.matches(&[&group.name])).map(row).collect();
        list.arrange(found, |row, column| match column {
            "users" => SortKey::count(row.users),
            "spaces" => SortKey::count(row.group.max_spaces),
            "compute" => SortKey::count(row.group.compute_units),
            "storage" => SortKey::count(row.group.storage_units),
            _ => SortKey::text(&row.name),
        })
    };
    Ok(show(&GroupsPage { shell: shell.watching(&[("watch", "accounts")]), list, rows }))
}

impl Record for Group {
    const PATH: &'static str = "/groups";
    const KIND: &'static str = "group";

    fn find(directory: &Directory, id: &str) -> Option<Self> {
        directory.group(id).cloned()
    }

    fn submitted(fields: &Fields) -> Values {
        to_values(&json!({
            "name": fields.text("name"),
            "max_spaces": fields.count("max_spaces"),
            "compute_units": fields.count("compute_units"),
            "storage_units": fields.count("storage_units"),
        }))
    }

    async fn page(_: &Shared, shell: Shell, draft: Draft<Self>) -> Result<impl Template + Send, ApiError> {
        Ok(GroupForm { shell, problem: draft.problem.clone(), draft, name_max: NAME_BYTES_MAX })
    }

    async fn put(
        accounts: &Accounts,
        by: &Caller,
        id: Option<&str>,
        change: impl FnOnce(Self) -> Result<Self, Refusal> + Send,
    ) -> Result<String, AccountError> {
        accounts.put_group(by, id, change).await
    }

    async fn delete(accounts: &Accounts, by: &Caller, id: &str) -> Result<(), AccountError> {
        accounts.delete_group(by, id).await
    }
}
