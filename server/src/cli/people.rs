//! `knot user`, `knot role` and `knot group`.

use std::collections::{BTreeMap, BTreeSet};

use clap::{Args, Subcommand};
use hyper::Method;
use knot_api::grants::GrantRequest;
use knot_api::groups::{GroupCreated, GroupList, GroupRequest};
use knot_api::roles::{PermissionList, RoleCreated, RoleDetails, RoleList, RoleRequest};
use knot_api::users::{UserCreated, UserInfo, UserList, UserRequest, WhoAmI};
use knot_api::{Success, build};
use knot_domain::accounts::ADMINISTRATOR;
use knot_http::api::path::encode;

use super::client::{Client, ClientArgs, with_query};
use super::error::CliError;
use super::grants::{self, GRANT_HELP};
use super::output::{number, print, print_pretty, print_table, printable, table, yes_or_no};
use super::password::PasswordArgs;
use super::typed::{NoFields, Received, get, send};

#[derive(Debug, Subcommand)]
pub(super) enum UserCommand {
    /// List users
    List {
        /// Filter by name or email address
        search: Option<String>,
        #[command(flatten)]
        client: ClientArgs,
    },
    /// Show a user
    Show {
        /// Name, email or id
        user: String,
        #[command(flatten)]
        client: ClientArgs,
    },
    /// Create a user, prompting for the password
    Create {
        /// The name
        username: String,
        /// Grant all permissions
        #[arg(long)]
        admin: bool,
        #[command(flatten)]
        attributes: UserArgs,
        #[command(flatten)]
        password: PasswordArgs,
        #[command(flatten)]
        client: ClientArgs,
    },
    /// Update the given fields of a user
    Update {
        /// Name, email or id
        user: String,
        /// New name
        #[arg(long)]
        username: Option<String>,
        /// Whether the user may log in
        #[arg(long)]
        active: Option<bool>,
        #[command(flatten)]
        attributes: UserArgs,
        #[command(flatten)]
        client: ClientArgs,
    },
    /// Set a password and end the user's other sessions
    Password {
        /// Name, email or id
        user: String,
        #[command(flatten)]
        password: PasswordArgs,
        #[command(flatten)]
        client: ClientArgs,
    },
    /// Delete a user, with their tokens and sessions
    Delete {
        /// Name, email or id
        user: String,
        #[command(flatten)]
        client: ClientArgs,
    },
    /// Restore admin access with a new password (run on the server)
    #[command(after_help = RECOVER_EXAMPLES)]
    Recover {
        /// Name, email or id
        user: String,
        #[command(flatten)]
        password: PasswordArgs,
        #[command(flatten)]
        client: ClientArgs,
    },
}

/// User attributes.
#[derive(Args, Debug)]
pub(super) struct UserArgs {
    /// The e-mail address
    #[arg(long)]
    email: Option<String>,
    /// Role name or id (repeatable); replaces current roles
    #[arg(long = "role", value_name = "ROLE")]
    roles: Vec<String>,
    /// Group name or id (repeatable); replaces current groups
    #[arg(long = "group", value_name = "GROUP")]
    groups: Vec<String>,
    /// Default zone for new spaces
    #[arg(long)]
    zone: Option<String>,
}

#[derive(Debug, Subcommand)]
pub(super) enum RoleCommand {
    /// List roles
    List {
        #[command(flatten)]
        client: ClientArgs,
    },
    /// Show a role's permissions and grants
    Show {
        /// The name or id
        role: String,
        #[command(flatten)]
        client: ClientArgs,
    },
    /// List all permissions
    Permissions {
        #[command(flatten)]
        client: ClientArgs,
    },
    /// Create a role
    Create {
        /// The name
        name: String,
        /// Permission name or number (repeatable)
        #[arg(long = "allow", value_name = "PERMISSION")]
        allowed: Vec<String>,
        #[arg(long = "grant", value_name = "GRANT", value_parser = grants::parse, help = GRANT_HELP)]
        grants: Vec<GrantRequest>,
        #[command(flatten)]
        client: ClientArgs,
    },
    /// Replace a role's permissions, its grants, or both
    Update {
        /// The name or id
        role: String,
        /// Permission name or number (repeatable)
        #[arg(long = "allow", value_name = "PERMISSION", required_unless_present_any = ["grants", "no_grants"])]
        allowed: Vec<String>,
        #[arg(long = "grant", value_name = "GRANT", value_parser = grants::parse, help = GRANT_HELP)]
        grants: Vec<GrantRequest>,
        /// Remove all grants
        #[arg(long, conflicts_with = "grants")]
        no_grants: bool,
        #[command(flatten)]
        client: ClientArgs,
    },
    /// Delete a role
    Delete {
        /// The name or id
        role: String,
        #[command(flatten)]
        client: ClientArgs,
    },
}

#[derive(Debug, Subcommand)]
pub(super) enum GroupCommand {
    /// List groups
    List {
        #[command(flatten)]
        client: ClientArgs,
    },
    /// Create a group
    Create {
        /// The name
        name: String,
        #[command(flatten)]
        client: ClientArgs,
    },
    /// Update the given fields of a group
    Update {
        /// The name or id
        group: String,
        #[command(flatten)]
        attributes: GroupArgs,
        #[command(flatten)]
        client: ClientArgs,
    },
    /// Delete a group
    Delete {
        /// The name or id
        group: String,
        #[command(flatten)]
        client: ClientArgs,
    },
}

/// Group attributes.
#[derive(Args, Debug)]
#[group(required = true, multiple = true)]
pub(super) struct GroupArgs {
    /// New name
    #[arg(long)]
    name: Option<String>,
    /// Additional spaces per member
    #[arg(long, value_name = "COUNT")]
    max_spaces: Option<u32>,
    /// Additional compute units per member
    #[arg(long, value_name = "COUNT")]
    compute_units: Option<u32>,
    /// Additional storage units per member
    #[arg(long, value_name = "COUNT")]
    storage_units: Option<u32>,
}

pub(super) const USER_EXAMPLES: &str = "EXAMPLES:
  knot user create ann --admin --email ann@example.org
  echo \"$PASSWORD\" | knot user create bob --role Developer --password-stdin
  knot user list
  knot user update bob --active false
  knot user recover ann";
const RECOVER_EXAMPLES: &str = "EXAMPLES:
  knot user recover ann
Use this if no administrator can log in. It requires the admin token, admin.token in the
server's data folder.";
pub(super) const ROLE_EXAMPLES: &str = "EXAMPLES:
  knot role permissions
  knot role create Reader --allow 'Read Documents' --allow 'Use API Tokens'
  knot role create 'To-do user' --grant 'write:todos/{user_id}:' --grant read:flags
  knot role show Developer";
pub(super) const GROUP_EXAMPLES: &str = "EXAMPLES:
  knot group create web
  knot group update web --max-spaces 5 --compute-units 20
  knot group list --json";

/// Roles and groups are both found by name or id.
#[derive(Clone, Copy, Debug)]
enum NamedRecord {
    Role,
    Group,
}

pub(super) async fn user(command: UserCommand) -> Result<(), CliError> {
    match command {
        UserCommand::List { search, client } => list_users(search, &client).await,
        UserCommand::Show { user, client } => {
            let found = find_user(&Client::from_args(&client)?, &user).await?;
            if client.json { print(found.json()) } else { print_pretty(found.json()) }
        }
        UserCommand::Create { username, admin, attributes, password, client } => {
            let api = Client::from_args(&client)?;
            let mut body = attributes.into_request(&api).await?;
            if admin {
                body.roles.get_or_insert_default().insert(ADMINISTRATOR.to_owned());
            }
            body.password = Some(password.ask_new(&format!("Password for {username}: "))?);
            body.username = Some(username.clone());
            let answer = send::<UserCreated>(&api, Method::POST, "/api/users", &body).await?;
            answer.print_or(&client, format_args!("created the user {username} ({})", printable(&answer.user_id)))
        }
        UserCommand::Update { user, username, active, attributes, client } => {
            let api = Client::from_args(&client)?;
            let mut body = attributes.into_request(&api).await?;
            (body.username, body.active) = (username, active);
            update_user(&api, &client, &user, &body, "changed").await
        }
        UserCommand::Password { user, password, client } => {
            let api = Client::from_args(&client)?;
            let password = Some(password.ask_new(&format!("New password for {user}: "))?);
            update_user(&api, &client, &user, &build!(UserRequest { password }), "set the password of").await
        }
        UserCommand::Delete { user, client } => {
            let api = Client::from_args(&client)?;
            let path = format!("/api/users/{}", find_user(&api, &user).await?.user_id);
            let answer = send::<Success>(&api, Method::DELETE, &path, &NoFields {}).await?;
            answer.print_or(&client, format_args!("deleted the user {user}"))
        }
        UserCommand::Recover { user, password, client } => {
            let api = Client::with_admin_token(&client)?;
            let mut roles = find_user(&api, &user).await?.roles.clone();
            roles.insert(ADMINISTRATOR.to_owned());
            let password = Some(password.ask_new(&format!("New password for {user}: "))?);
            let body = build!(UserRequest { active: Some(true), roles: Some(roles), password });
            update_user(&api, &client, &user, &body, "recovered").await
        }
    }
}

pub(super) async fn role(command: RoleCommand) -> Result<(), CliError> {
    match command {
        RoleCommand::List { client } => {
            let list = get::<RoleList>(&Client::from_args(&client)?, "/api/roles").await?;
            print_names(&client, &list, list.roles.iter().map(|role| [&role.role_id, &role.name]))
        }
        RoleCommand::Permissions { client } => list_permissions(&client).await,
        RoleCommand::Show { role, client } => {
            let api = Client::from_args(&client)?;
            let id = NamedRecord::Role.id(&api, &role).await?;
            let role = get::<RoleDetails>(&api, &format!("/api/roles/{id}")).await?;
            if client.json {
                return print(role.json());
            }
            let known = permissions(&api).await?;
            let named = |id: &u16| known.get(id).cloned().unwrap_or_else(|| id.to_string());
            print(format_args!("{} ({id})", printable(&role.name)))?;
            let granted = role.grants.iter().map(|grant| format!("grant {}", printable(&grants::text(grant))));
            role.permissions.iter().map(named).chain(granted).try_for_each(|name| print(format_args!("  {name}")))
        }
        RoleCommand::Create { name, allowed, grants, client } => {
            let api = Client::from_args(&client)?;
            let permissions = Some(permission_ids(&api, &allowed).await?);
            let grants = (!grants.is_empty()).then_some(grants);
            let body = build!(RoleRequest { name: Some(name.clone()), permissions, grants });
            let answer = send::<RoleCreated>(&api, Method::POST, "/api/roles", &body).await?;
            answer.print_or(&client, format_args!("created the role {name} ({})", printable(&answer.role_id)))
        }
        RoleCommand::Update { role, allowed, grants, no_grants, client } => {
            let api = Client::from_args(&client)?;
            let id = NamedRecord::Role.id(&api, &role).await?;
            let permissions = if allowed.is_empty() { None } else { Some(permission_ids(&api, &allowed).await?) };
            let body = build!(RoleRequest { permissions, grants: (no_grants || !grants.is_empty()).then_some(grants) });
            let answer = send::<Success>(&api, Method::PUT, &format!("/api/roles/{id}"), &body).await?;
            answer.print_or(&client, format_args!("changed the role {role}"))
        }
        RoleCommand::Delete { role, client } => NamedRecord::Role.delete(&client, &role).await,
    }
}

pub(super) async fn group(command: GroupCommand) -> Result<(), CliError> {
    match command {
        GroupCommand::List { client } => {
            let list = get::<GroupList>(&Client::from_args(&client)?, "/api/groups").await?;
            print_names(&client, &list, list.groups.iter().map(|group| [&group.group_id, &group.name]))
        }
        GroupCommand::Create { name, client } => {
            let api = Client::from_args(&client)?;
            let body = build!(GroupRequest { name: Some(name.clone()) });
            let answer = send::<GroupCreated>(&api, Method::POST, "/api/groups", &body).await?;
            answer.print_or(&client, format_args!("created the group {name} ({})", printable(&answer.group_id)))
        }
        GroupCommand::Update { group, attributes, client } => {
            let api = Client::from_args(&client)?;
            let id = NamedRecord::Group.id(&api, &group).await?;
            let GroupArgs { name, max_spaces, compute_units, storage_units } = attributes;
            let body = build!(GroupRequest { name, max_spaces, compute_units, storage_units });
            let answer = send::<Success>(&api, Method::PUT, &format!("/api/groups/{id}"), &body).await?;
            answer.print_or(&client, format_args!("changed the group {group}"))
        }
        GroupCommand::Delete { group, client } => NamedRecord::Group.delete(&client, &group).await,
    }
}

impl UserArgs {
    async fn into_request(self, client: &Client) -> Result<UserRequest, CliError> {
        let mut body = build!(UserRequest { email: self.email, zone: self.zone });
        if !self.roles.is_empty() {
            body.roles = Some(NamedRecord::Role.ids(client, &self.roles).await?);
        }
        if !self.groups.is_empty() {
            body.groups = Some(NamedRecord::Group.ids(client, &self.groups).await?);
        }
        Ok(body)
    }
}

impl NamedRecord {
    fn noun(self) -> &'static str {
        match self {
            Self::Role => "role",
            Self::Group => "group",
        }
    }

    /// Names by id.
    async fn names(self, client: &Client) -> Result<BTreeMap<String, String>, CliError> {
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

    async fn id(self, client: &Client, wanted: &str) -> Result<String, CliError> {
        self.find(&self.names(client).await?, wanted)
    }

    async fn ids(self, client: &Client, wanted: &[String]) -> Result<BTreeSet<String>, CliError> {
        let known = self.names(client).await?;
        wanted.iter().map(|wanted| self.find(&known, wanted)).collect()
    }

    fn find(self, known: &BTreeMap<String, String>, wanted: &str) -> Result<String, CliError> {
        let found = known.iter().find(|(id, name)| *id == wanted || name.to_lowercase() == wanted.to_lowercase());
        let absent = || CliError::Absent(format!("no {0} is named {wanted}; see `knot {0} list`", self.noun()));
        found.map(|(id, _)| id.clone()).ok_or_else(absent)
    }

    async fn delete(self, args: &ClientArgs, name: &str) -> Result<(), CliError> {
        let (client, noun) = (Client::from_args(args)?, self.noun());
        let path = format!("/api/{noun}s/{}", self.id(&client, name).await?);
        let answer = send::<Success>(&client, Method::DELETE, &path, &NoFields {}).await?;
        answer.print_or(args, format_args!("deleted the {noun} {name}"))
    }
}

async fn list_users(search: Option<String>, args: &ClientArgs) -> Result<(), CliError> {
    let client = Client::from_args(args)?;
    let list = get::<UserList>(&client, &with_query("/api/users", &[("q", search)])).await?;
    if args.json {
        return print(list.json());
    }
    let roles = NamedRecord::Role.names(&client).await?;
    let mut shown = table(&["NAME", "E-MAIL", "ACTIVE", "ROLES", "ID"]);
    for user in &list.users {
        let held: Vec<&str> = user.roles.iter().map(|id| roles.get(id).unwrap_or(id).as_str()).collect();
        shown.add_row(
            [&user.username, &user.email, yes_or_no(user.active), &held.join(", "), &user.user_id].map(printable),
        );
    }
    print_table(shown)
}

async fn list_permissions(args: &ClientArgs) -> Result<(), CliError> {
    let list = get::<PermissionList>(&Client::from_args(args)?, "/api/permissions").await?;
    if args.json {
        return print(list.json());
    }
    let mut shown = table(&["ID", "NAME", "GROUP", "DESCRIPTION"]);
    for permission in &list.permissions {
        let texts = [&permission.name, &permission.group, &permission.description].map(|text| printable(text).into());
        shown.add_row(std::iter::once(number(permission.id.to_string())).chain(texts).collect::<Vec<_>>());
    }
    print_table(shown)
}

/// `rows` are the ids and names in `list`.
fn print_names<'a, T>(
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

async fn update_user(
    client: &Client,
    args: &ClientArgs,
    user: &str,
    body: &UserRequest,
    done: &str,
) -> Result<(), CliError> {
    let path = format!("/api/users/{}", find_user(client, user).await?.user_id);
    send::<Success>(client, Method::PUT, &path, body).await?.print_or(args, format_args!("{done} the user {user}"))
}

async fn find_user(client: &Client, wanted: &str) -> Result<Received<UserInfo>, CliError> {
    if wanted.len() == 32 && wanted.bytes().all(|byte| byte.is_ascii_hexdigit()) {
        return Ok(get(client, &format!("/api/users/{wanted}")).await?);
    }
    // A user renamed after a name conflict is indexed under the requested name.
    let asked_for = wanted.rsplit_once('~').map_or(wanted, |(name, _)| name);
    let is_match = |user: &&Received<UserInfo>| {
        [&user.username, &user.email].iter().any(|name| name.to_lowercase() == wanted.to_lowercase())
    };
    let found = match get::<UserList<Received<UserInfo>>>(client, &format!("/api/users?q={}", encode(asked_for))).await
    {
        Ok(list) => list.users.iter().find(is_match).cloned(),
        // Users without list permission can still look up themselves.
        Err(refused) => {
            let me = get::<WhoAmI<Received<UserInfo>>>(client, "/api/users/whoami").await?;
            Some(me.user.as_ref().filter(is_match).cloned().ok_or(refused)?)
        }
    };
    found.ok_or_else(|| CliError::Absent(format!("no user is named {wanted}; see `knot user list`")))
}

/// Names by id.
async fn permissions(client: &Client) -> Result<BTreeMap<u16, String>, CliError> {
    let list = get::<PermissionList>(client, "/api/permissions").await?;
    Ok(list.permissions.iter().map(|permission| (permission.id, printable(&permission.name))).collect())
}

async fn permission_ids(client: &Client, allowed: &[String]) -> Result<BTreeSet<u16>, CliError> {
    let known = permissions(client).await?;
    let find = |wanted: &String| {
        let found =
            known.iter().find(|(id, name)| id.to_string() == *wanted || name.to_lowercase() == wanted.to_lowercase());
        let absent = || CliError::Absent(format!("no permission is named {wanted}; see `knot role permissions`"));
        found.map(|(id, _)| *id).ok_or_else(absent)
    };
    allowed.iter().map(find).collect()
}
