//! `knot login`, `knot signup` and `knot logout`.

pub(super) mod methods;

use std::path::PathBuf;

use clap::Args;
use hyper::{Method, StatusCode};
use knot_api::auth::{LoggedIn, PasswordLogin, SignUpRequest};
use knot_api::cluster::{MemberInfo, MemberList, MemberStatus};
use knot_api::users::WhoAmI;
use knot_api::{SecretText, build};
use knot_node::tls::is_stream;
use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::json;

use self::methods::{LoginServer, with_password, with_sign_on};
use super::client::{Ask, Client, ClientArgs, ClientError};
use super::connect::Endpoint;
use super::error::CliError;
use super::output::{print, printable};
use super::password::PasswordArgs;
use super::sessions::{LastLogin, read, write};
use super::typed::{get, send};

const MEMBERS_MAX: usize = 1_024;

#[derive(Args, Debug)]
pub(super) struct LoginArgs {
    /// Email address or username
    #[arg(required_unless_present = "sso")]
    name: Option<String>,
    /// Log in through single sign-on, in a browser
    #[arg(long, conflicts_with_all = ["name", "password_stdin"])]
    sso: bool,
    /// Link this account to single sign-on, which then replaces its password
    #[arg(long, conflicts_with = "sso")]
    link: bool,
    #[command(flatten)]
    password: PasswordArgs,
    #[command(flatten)]
    client: ClientArgs,
}

#[derive(Args, Debug)]
pub(super) struct SignUpArgs {
    /// The name of the new account
    name: String,
    /// The email address
    #[arg(long)]
    email: Option<String>,
    /// The link or code of an invitation
    #[arg(long, value_name = "LINK", allow_hyphen_values = true)]
    invitation: Option<String>,
    #[command(flatten)]
    password: PasswordArgs,
    #[command(flatten)]
    client: ClientArgs,
}

pub(super) const SIGNUP_EXAMPLES: &str = "EXAMPLES:
  knot signup ann --server https://knot1.internal:3000
  knot signup bob --server https://knot1.internal:3000 --invitation \"$LINK\"
Without an invitation, the server needs a signup_role.";
pub(super) const LOGIN_EXAMPLES: &str = "EXAMPLES:
  knot login ann --server https://knot1.internal:3000
  echo \"$PASSWORD\" | knot login ann@example.org --password-stdin
  knot login --sso --server https://knot1.internal:3000
With a second factor, the command also asks for a code. On standard input, that is the second line.
The session is saved for each URL in --server and each member that you may see, in the private file
~/.config/knot/sessions.json, and used unless a token is given. It lasts up to 14 days, or until `knot logout`.
On a machine without a server, later commands go to the servers of the latest login.";
pub(super) const LOGOUT_EXAMPLES: &str = "EXAMPLES:
  knot logout
  knot logout --server https://knot1.internal:3000";

pub(super) async fn login(args: &LoginArgs) -> Result<(), CliError> {
    let client = Client::anonymous(&args.client)?;
    let Some(name) = &args.name else { return login_with_sign_on(&client, &args.client).await };

    let password = args.password.ask(&format!("Password for {name} at {}: ", client.url()))?;
    let answer = if args.link {
        with_sign_on(&client, Some(build!(PasswordLogin { email: name.clone(), password }))).await?
    } else {
        with_password(&client, name, password).await?
    };
    finish_login(&client, &args.client, name, &answer).await
}

async fn login_with_sign_on(client: &Client, args: &ClientArgs) -> Result<(), CliError> {
    let answer = with_sign_on(client, None).await?;
    let me = get::<WhoAmI>(&client.pinned().with_token(answer.token.reveal())?, "/api/users/whoami").await?;
    let name = me.user.as_ref().map_or(&answer.user_id, |user| &user.username);
    finish_login(client, args, &printable(name), &answer).await
}

impl LoginServer for Client {
    async fn post<T: DeserializeOwned + Clone>(&self, path: &str, body: &impl Serialize) -> Result<T, CliError> {
        Ok(T::clone(&*send::<T>(self, Method::POST, path, body).await?))
    }
}

pub(super) async fn sign_up(args: &SignUpArgs) -> Result<(), CliError> {
    let client = Client::anonymous(&args.client)?;
    let password = args.password.ask_new(&format!("Password for {} at {}: ", args.name, client.url()))?;
    let invitation = args.invitation.as_deref().map(invitation_code).map(SecretText::new);

    let body = build!(SignUpRequest {
        username: args.name.clone(),
        email: args.email.clone().unwrap_or_default(),
        password,
        invitation
    });
    let answer = send::<LoggedIn>(&client, Method::POST, "/api/auth/signup", &body).await?;
    finish_login(&client, &args.client, &args.name, &answer).await
}

fn invitation_code(link_or_code: &str) -> String {
    let code = match link_or_code.rsplit_once("code=") {
        Some((_, code)) if link_or_code.contains('?') => code,
        Some(_) | None => link_or_code,
    };
    // The padding is the only part of a code that a link encodes.
    code.trim().replace("%3D", "=")
}

/// Saves the session, and says so.
async fn finish_login(client: &Client, args: &ClientArgs, name: &str, answer: &LoggedIn) -> Result<(), CliError> {
    save(client, &answer.token).await?;
    if let ClientArgs { server: Some(_), cacert, .. } = args.given() {
        save_last_login(client, cacert)?;
    }

    if args.json {
        return print(json!({"url": client.url(), "user_id": answer.user_id}));
    }
    print(format_args!("logged in at {}; commands without a token run as {name}", client.url()))
}

/// Remembers the client's servers as the default of later commands. Says so if something else takes precedence.
fn save_last_login(client: &Client, cacert: Option<PathBuf>) -> Result<(), CliError> {
    let urls: Vec<String> = client.each().map(|server| server.url().to_owned()).collect();
    // Later commands would read their own standard input.
    let file = cacert.filter(|path| !is_stream(path));
    LastLogin { urls: urls.clone(), cacert: file.and_then(|file| std::path::absolute(file).ok()) }.write()?;

    let next = ClientArgs { server: std::env::var("KNOT_SERVER").ok(), ..ClientArgs::default() }.or_last_login();
    let is_default = Client::anonymous(&next).is_ok_and(|next| urls.iter().any(|url| url == next.url()));
    if !is_default {
        eprintln!("note: commands here use another server, unless --server or KNOT_SERVER names {}", client.url());
    }
    Ok(())
}

/// Saves the session for the URLs in `--server`, and for the other members of their cluster.
pub(super) async fn save(client: &Client, token: &SecretText) -> Result<(), CliError> {
    let token = token.reveal().to_owned();
    let members = member_urls(&client.pinned().with_token(&token)?).await?;

    let mut sessions = read()?;
    let mut replaced: Vec<String> = Vec::new();
    for server in client.each() {
        replaced.extend(sessions.insert(server.url().to_owned(), token.clone()));
    }

    for url in members {
        // A server must not displace the session of another cluster.
        if sessions.get(&url).is_none_or(|saved| replaced.contains(saved)) {
            client.causal_tokens().share_with(&url);
            sessions.insert(url, token.clone());
        }
    }
    write(&sessions)
}

/// Returns the URLs of the current members that may receive the session.
async fn member_urls(client: &Client) -> Result<Vec<String>, CliError> {
    let used = Endpoint::parse(client.url())?;
    // Users who may not see the members get only the URLs in `--server`.
    let list = get::<MemberList>(client, "/api/cluster").await.unwrap_or_default();

    let is_current = |member: &&MemberInfo| member.status != MemberStatus::Evicted && member.retired != Some(true);
    let members = list.data.iter().filter(is_current).take(MEMBERS_MAX);
    let members = members.filter_map(|member| Endpoint::parse(member.url.as_deref()?).ok());
    Ok(members.filter(|member| may_receive_session(member, &used)).map(|member| member.url).collect())
}

/// The server `used` has named the member's URL. It must not make the session travel without TLS, or send it to this
/// machine instead of a remote one.
fn may_receive_session(member: &Endpoint, used: &Endpoint) -> bool {
    let loses_tls = used.tls && !member.tls;
    let becomes_local = !used.is_local() && member.is_local();
    !loses_tls && !becomes_local
}

pub(super) async fn logout(args: &ClientArgs) -> Result<(), CliError> {
    let client = Client::anonymous(&args.or_last_login())?;
    let mut sessions = read()?;
    let Some(token) = client.each().find_map(|server| sessions.get(server.url()).cloned()) else {
        return Err(CliError::Usage(format!("not logged in at {}", client.url())));
    };
    // The login has saved this session for the other members too.
    sessions.retain(|_, saved| *saved != token);

    let ask = Ask::new(Method::POST, "/api/auth/logout".to_owned());
    match client.with_token(&token)?.ask(ask).await {
        // Unauthorized means already expired.
        Ok(_) | Err(ClientError::Refused { status: StatusCode::UNAUTHORIZED, .. }) => write(&sessions)?,
        Err(error) => return Err(error.into()),
    }
    if args.json { print(json!({"url": client.url()})) } else { print(format_args!("logged out at {}", client.url())) }
}
