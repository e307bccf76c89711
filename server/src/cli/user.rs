//! `knot user`.

use std::fs::File;
use std::io::Read;
use std::path::{Path, PathBuf};

use clap::{Args, Subcommand};
use hyper::{Method, StatusCode};
use knot_api::auth::{AccountDeletion, SessionInfo};
use knot_api::documents::percent_encode;
use knot_api::sign_on::SignOnLink;
use knot_api::users::{UserCreated, UserInfo, UserList, UserRequest, WhoAmI};
use knot_api::{Success, build};
use knot_domain::accounts::ADMINISTRATOR;

use super::client::{Client, ClientArgs, ClientError, with_query};
use super::error::CliError;
use super::factor;
use super::login::methods::post_with_code;
use super::named_record::NamedRecord;
use super::output::{print, print_pretty, print_table, printable, table, yes_or_no};
use super::password::{PasswordArgs, ask_current};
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
        memberships: MembershipChanges,
        #[command(flatten)]
        client: ClientArgs,
    },
    /// Set a password and end the user's other sessions
    #[command(after_help = PASSWORD_EXAMPLES)]
    Password {
        /// Name, email or id
        user: String,
        #[command(flatten)]
        password: PasswordArgs,
        #[command(flatten)]
        client: ClientArgs,
    },
    /// List the logins of a user
    Sessions {
        /// Name, email or id
        user: String,
        #[command(flatten)]
        client: ClientArgs,
    },
    /// End the logins of a user, except the one of this command
    Logout {
        /// Name, email or id
        user: String,
        /// End only the login with this id
        #[arg(long, value_name = "ID")]
        session: Option<String>,
        #[command(flatten)]
        client: ClientArgs,
    },
    /// Link a user to single sign-on, which replaces their password or their earlier link
    Link {
        /// Name, email or id
        user: String,
        /// The claim `sub` that the identity provider sends for this user
        #[arg(long, allow_hyphen_values = true)]
        subject: String,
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
    /// Restore admin access with a new password and no second factor (run on the server)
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
    /// A public key for SSH into spaces, such as ~/.ssh/id_ed25519.pub (repeatable); replaces current keys
    #[arg(long = "ssh-key", value_name = "FILE")]
    ssh_keys: Vec<PathBuf>,
}

/// Unlike a replacement, these cannot undo what somebody else removes at the same time.
#[derive(Args, Debug)]
pub(super) struct MembershipChanges {
    /// Add one role (repeatable)
    #[arg(long, value_name = "ROLE", conflicts_with = "roles")]
    add_role: Vec<String>,
    /// Remove one role (repeatable)
    #[arg(long, value_name = "ROLE", conflicts_with = "roles")]
    remove_role: Vec<String>,
    /// Add one group (repeatable)
    #[arg(long, value_name = "GROUP", conflicts_with = "groups")]
    add_group: Vec<String>,
    /// Remove one group (repeatable)
    #[arg(long, value_name = "GROUP", conflicts_with = "groups")]
    remove_group: Vec<String>,
}

const PASSWORD_EXAMPLES: &str = "EXAMPLES:
  knot user password bob
  printf '%s\\n' \"$NEW\" \"$CURRENT\" | knot user password ann --password-stdin
For your own account, the command also asks for your current password. On standard input, that is the second line.";
pub(super) const EXAMPLES: &str = "EXAMPLES:
  knot user create ann --admin --email ann@example.org
  echo \"$PASSWORD\" | knot user create bob --role Developer --password-stdin
  knot user list
  knot user update bob --add-role Reader --remove-group web
  knot user update ann --ssh-key ~/.ssh/id_ed25519.pub
  knot user update bob --active false
  knot user sessions bob
  knot user logout bob
  knot user recover ann";
const RECOVER_EXAMPLES: &str = "EXAMPLES:
  knot user recover ann
Use this if no administrator can log in. It requires the admin token, admin.token in the
server's data folder.";

pub(super) async fn run(command: UserCommand) -> Result<(), CliError> {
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
        UserCommand::Update { user, username, active, attributes, memberships, client } => {
            let api = Client::from_args(&client)?;
            let mut body = attributes.into_request(&api).await?;
            body.username = username;
            body.active = active;
            body.add_roles = NamedRecord::Role.ids(&api, &memberships.add_role).await?;
            body.remove_roles = NamedRecord::Role.ids(&api, &memberships.remove_role).await?;
            body.add_groups = NamedRecord::Group.ids(&api, &memberships.add_group).await?;
            body.remove_groups = NamedRecord::Group.ids(&api, &memberships.remove_group).await?;
            update_user(&api, &client, &user, &body, "changed").await
        }
        UserCommand::Password { user, password, client } => {
            let api = Client::from_args(&client)?;
            let password = Some(password.ask_new(&format!("New password for {user}: "))?);
            update_user(&api, &client, &user, &build!(UserRequest { password }), "set the password of").await
        }
        UserCommand::Sessions { user, client } => list_sessions(&user, &client).await,
        UserCommand::Logout { user, session, client } => end_sessions(&user, session.as_deref(), &client).await,
        UserCommand::Link { user, subject, client } => link(&user, subject, &client).await,
        UserCommand::Delete { user, client } => delete(&user, &client).await,
        UserCommand::Recover { user, password, client } => recover(&user, password, &client).await,
    }
}

async fn list_sessions(user: &str, args: &ClientArgs) -> Result<(), CliError> {
    let client = Client::from_args(args)?;
    let path = format!("/api/users/{}/sessions", find_user(&client, user).await?.user_id);
    let sessions = get::<Vec<SessionInfo>>(&client, &path).await?;
    if args.json {
        return print(sessions.json());
    }

    let mut shown = table(&["ID", "ADDRESS", "STARTED", "EXPIRES", "CURRENT", "CLIENT"]);
    for SessionInfo { session_id, ip, created_at, expires_at, current, user_agent, .. } in sessions.iter() {
        shown.add_row([session_id, ip, created_at, expires_at, yes_or_no(*current), user_agent].map(printable));
    }
    print_table(shown)
}

async fn end_sessions(user: &str, session: Option<&str>, args: &ClientArgs) -> Result<(), CliError> {
    let client = Client::from_args(args)?;
    let all = format!("/api/users/{}/sessions", find_user(&client, user).await?.user_id);
    let (path, ended) = match session {
        Some(id) => (format!("{all}/{}", percent_encode(id)), "a login"),
        None => (all, "the logins"),
    };

    let answer = send::<Success>(&client, Method::DELETE, &path, &NoFields {}).await?;
    answer.print_or(args, format_args!("ended {ended} of the user {user}"))
}

async fn link(user: &str, subject: String, args: &ClientArgs) -> Result<(), CliError> {
    let client = Client::from_args(args)?;
    let path = format!("/api/users/{}/sso", find_user(&client, user).await?.user_id);
    let answer = send::<Success>(&client, Method::PUT, &path, &build!(SignOnLink { subject })).await?;
    answer.print_or(args, format_args!("linked the user {user}"))
}

async fn delete(user: &str, args: &ClientArgs) -> Result<(), CliError> {
    let client = Client::from_args(args)?;
    let found = find_user(&client, user).await?;

    let path = format!("/api/users/{}", found.user_id);
    let answer = match send::<Success>(&client, Method::DELETE, &path, &NoFields {}).await {
        // A user who is no manager may still be allowed to delete their own account.
        Err(ClientError::Refused { status: StatusCode::FORBIDDEN, .. }) if found.current => {
            let password = if found.sso { None } else { Some(ask_current()?) };
            let request = |code| build!(AccountDeletion { password: password.clone(), code });
            post_with_code(&client, "/api/auth/delete", request).await?
        }
        answer => answer?,
    };
    answer.print_or(args, format_args!("deleted the user {user}"))
}

/// Makes the user an active administrator, with a new password and no second factor.
async fn recover(user: &str, password: PasswordArgs, args: &ClientArgs) -> Result<(), CliError> {
    let client = Client::with_admin_token(args)?;
    let found = find_user(&client, user).await?;

    let mut roles = found.roles.clone();
    roles.insert(ADMINISTRATOR.to_owned());
    let password = Some(password.ask_new(&format!("New password for {user}: "))?);
    let body = build!(UserRequest { active: Some(true), roles: Some(roles), password });
    update_user(&client, args, user, &body, "recovered").await?;

    match send::<Success>(&client, Method::DELETE, &factor::path_of(&found.user_id), &NoFields {}).await {
        // Earlier releases lack the route.
        Ok(_) | Err(ClientError::Refused { status: StatusCode::NOT_FOUND, .. }) => Ok(()),
        Err(error) => Err(error.into()),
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
        if !self.ssh_keys.is_empty() {
            let keys: Result<Vec<_>, _> = self.ssh_keys.iter().map(|file| public_keys(file)).collect();
            body.ssh_public_key = Some(keys?.concat().join("\n"));
        }
        Ok(body)
    }
}

/// Reads the public keys in a file. It refuses all other content, because a private key must not leave this machine.
fn public_keys(file: &Path) -> Result<Vec<String>, CliError> {
    const FILE_BYTES_MAX: u64 = 1 << 20;
    let mut bytes = Vec::new();
    let read = File::open(file).and_then(|opened| opened.take(FILE_BYTES_MAX).read_to_end(&mut bytes));
    read.map_err(|source| CliError::cannot("read", file, source))?;

    let wrong = || {
        CliError::Usage(format!("{} is not a public key of OpenSSH; name the file that ends in .pub", file.display()))
    };
    let text = knot_node::text::decode(&bytes).map_err(|_| wrong())?;
    let lines = text.split(['\n', '\r']).map(|line| line.trim().replace('\t', " "));
    let keys: Vec<String> = lines.filter(|line| !line.is_empty() && !line.starts_with('#')).collect();
    // The data of every key begins with the length of its type, whose leading zero bytes are `AAAA` in Base64.
    if keys.iter().all(|key| key.contains(" AAAA")) { Ok(keys) } else { Err(wrong()) }
}

async fn list_users(search: Option<String>, args: &ClientArgs) -> Result<(), CliError> {
    let client = Client::from_args(args)?;
    let list = get::<UserList>(&client, &with_query("/api/users", &[("q", search)])).await?;
    if args.json {
        return print(list.json());
    }

    let roles = NamedRecord::Role.names(&client).await?;
    let mut columns = vec!["NAME", "E-MAIL", "ACTIVE", "ROLES", "ID"];
    if list.users.iter().any(|user| !user.sso_name.is_empty()) {
        columns.push("SIGNS ON AS");
    }

    let mut shown = table(&columns);
    for user in &list.users {
        let held: Vec<&str> = user.roles.iter().map(|id| roles.get(id).unwrap_or(id).as_str()).collect();
        let cells =
            [&user.username, &user.email, yes_or_no(user.active), &held.join(", "), &user.user_id, &user.sso_name];
        shown.add_row(cells.into_iter().take(columns.len()).map(printable));
    }
    print_table(shown)
}

async fn update_user(
    client: &Client,
    args: &ClientArgs,
    user: &str,
    body: &UserRequest,
    done: &str,
) -> Result<(), CliError> {
    let found = find_user(client, user).await?;
    let path = format!("/api/users/{}", found.user_id);

    let answer = match send::<Success>(client, Method::PUT, &path, body).await {
        // Earlier releases refuse the field `current_password`, so it is sent only on demand.
        Err(ClientError::Refused { status: StatusCode::FORBIDDEN, .. }) if needs_current_password(&found, body) => {
            let mut confirmed = body.clone();
            confirmed.current_password = Some(ask_current()?);
            send::<Success>(client, Method::PUT, &path, &confirmed).await?
        }
        answer => answer?,
    };
    answer.print_or(args, format_args!("{done} the user {user}"))
}

/// Whether the request changes the login details of the caller's own account, and that account has a password.
fn needs_current_password(user: &UserInfo, body: &UserRequest) -> bool {
    let changes_login =
        body.password.is_some() || body.email.is_some() || body.username.is_some() || body.ssh_public_key.is_some();
    user.current && !user.sso && changes_login
}

/// Finds a user by id, name or email address.
pub(super) async fn find_user(client: &Client, wanted: &str) -> Result<Received<UserInfo>, CliError> {
    let is_id = wanted.len() == 32 && wanted.bytes().all(|byte| byte.is_ascii_hexdigit());
    if is_id {
        return Ok(get(client, &format!("/api/users/{wanted}")).await?);
    }

    // The loser of a name conflict is shown as `NAME~SUFFIX`, but the search knows only `NAME`.
    let asked_for = wanted.rsplit_once('~').map_or(wanted, |(name, _)| name);
    let is_match = |user: &&Received<UserInfo>| {
        [&user.username, &user.email].iter().any(|name| name.to_lowercase() == wanted.to_lowercase())
    };

    let path = format!("/api/users?q={}", percent_encode(asked_for));
    let found = match get::<UserList<Received<UserInfo>>>(client, &path).await {
        Ok(list) => list.users.iter().find(is_match).cloned(),
        // Users without list permission can still look up themselves.
        Err(refused) => {
            let me = get::<WhoAmI<Received<UserInfo>>>(client, "/api/users/whoami").await?;
            Some(me.user.as_ref().filter(is_match).cloned().ok_or(refused)?)
        }
    };
    found.ok_or_else(|| CliError::Absent(format!("no user is named {wanted}; see `knot user list`")))
}
