//! Finds, lists and deletes roles and groups, which commands name by name or id.

use std::collections::{BTreeMap, BTreeSet};

use hyper::Method;
use knot_api::Success;
use knot_api::groups::GroupList;
use knot_api::roles::RoleList;

use super::client::{Client, ClientArgs};
use super::error::CliError;
use super::output::{print, print_table, printable, table};
use super::typed::{NoFields, Received, get, send};

#[derive(Clone, Copy, Debug)]
pub(super) enum NamedRecord {
    Role,
    Group,
}

impl NamedRecord {
    fn noun(self) -> &'static str {
        match self {
            Self::Role => "role",
            Self::Group => "group",
        }
    }

    /// Returns the names of all roles or groups, by id.
    pub(super) async fn names(self, client: &Client) -> Result<BTreeMap<String, String>, CliError> {
        Ok(match self {
            Self::Role => {
                let list = get::<RoleList>(client, "/api/roles").await?;
                list.roles.iter().map(|role| (printable(&role.role_id), printable(&role.name))).collect()
            }
            Self::Group => {
                let list = get::<GroupList>(client, "/api/groups").await?;
                list.groups.iter().map(|group| (printable(&group.group_id), printable(&group.name))).collect()
            }
        })
    }

    /// Resolves a name or an id to the id. Names match in any case.
    pub(super) async fn id(self, client: &Client, wanted: &str) -> Result<String, CliError> {
        self.find(&self.names(client).await?, wanted)
    }

    pub(super) async fn ids(self, client: &Client, wanted: &[String]) -> Result<BTreeSet<String>, CliError> {
        let known = if wanted.is_empty() { BTreeMap::new() } else { self.names(client).await? };
        wanted.iter().map(|wanted| self.find(&known, wanted)).collect()
    }

    fn find(self, known: &BTreeMap<String, String>, wanted: &str) -> Result<String, CliError> {
        let found = known.iter().find(|(id, name)| *id == wanted || name.to_lowercase() == wanted.to_lowercase());
        let absent = || CliError::Absent(format!("no {0} is named {wanted}; see `knot {0} list`", self.noun()));
        found.map(|(id, _)| id.clone()).ok_or_else(absent)
    }

    pub(super) async fn delete(self, args: &ClientArgs, name: &str) -> Result<(), CliError> {
        let client = Client::from_args(args)?;
        let noun = self.noun();
        let path = format!("/api/{noun}s/{}", self.id(&client, name).await?);
        let answer = send::<Success>(&client, Method::DELETE, &path, &NoFields {}).await?;
        answer.print_or(args, format_args!("deleted the {noun} {name}"))
    }
}

/// `rows` are the ids and names in `list`.
pub(super) fn print_names<'a, T>(
    args: &ClientArgs,
    list: &Received<T>,
    rows: impl Iterator<Item = [&'a String; 2]>,
) -> Result<(), CliError> {
    if args.json {
        return print(list.json());
    }
    let mut shown = table(&["ID", "NAME"]);
    shown.add_rows(rows.map(|row| row.map(|cell| printable(cell))));
    print_table(shown)
}
