//! `knot token` and `knot audit`.

use clap::{Args, Subcommand};
use hyper::Method;
use knot_api::audit::AuditPage;
use knot_api::grants::GrantRequest;
use knot_api::tokens::{RevealRequest, TokenCreated, TokenInfo, TokenRequest, TokenRevealed};
use knot_api::{Success, build};

use super::client::{Client, ClientArgs, with_query};
use super::error::CliError;
use super::grants::{self, GRANT_HELP};
use super::output::{or_dash, print, print_streamed, print_table, printable, table};
use super::password::PasswordArgs;
use super::typed::{NoFields, Received, get, send};

#[derive(Debug, Subcommand)]
pub(super) enum TokenCommand {
    /// List your tokens
    List {
        #[command(flatten)]
        client: ClientArgs,
    },
    /// Create a token and print it once
    Create {
        /// Token name
        name: String,
        /// Limit to read, leaf or documents:COLLECTION (repeatable)
        #[arg(long = "scope", value_name = "SCOPE")]
        scopes: Vec<String>,
        #[arg(long = "grant", value_name = "GRANT", value_parser = grants::parse, help = GRANT_HELP)]
        grants: Vec<GrantRequest>,
        /// Days until expiry
        #[arg(long, value_name = "DAYS", value_parser = clap::value_parser!(u32).range(1..=3650))]
        expires: Option<u32>,
        /// Store it encrypted with your password, for `knot token reveal`
        #[arg(long)]
        revealable: bool,
        #[command(flatten)]
        password: PasswordArgs,
        #[command(flatten)]
        client: ClientArgs,
    },
    /// Print a --revealable token, prompting for your password
    Reveal {
        /// Its name or id
        #[arg(value_name = "TOKEN")]
        which: String,
        #[command(flatten)]
        password: PasswordArgs,
        #[command(flatten)]
        client: ClientArgs,
    },
    /// Revoke a token on all servers
    Revoke {
        /// Its name or id
        #[arg(value_name = "TOKEN")]
        which: String,
        #[command(flatten)]
        client: ClientArgs,
    },
}

pub(super) const TOKEN_EXAMPLES: &str = "EXAMPLES:
  knot login ann
  knot token create 'Leaf Test'
  knot token create backup --scope read --expires 30
  knot token create web1 --grant write:services/web1/
  knot token create phone --revealable
  knot token reveal phone
  knot token revoke backup
A token belongs to a user: log in first.";

#[derive(Args, Debug)]
pub(super) struct AuditArgs {
    /// Filter by text
    search: Option<String>,
    /// Filter by user
    #[arg(long)]
    actor: Option<String>,
    /// Filter by event or prefix, such as user.
    #[arg(long)]
    event: Option<String>,
    /// Maximum number of entries
    #[arg(long, default_value_t = 100, value_parser = clap::value_parser!(u16).range(1..=1000))]
    limit: u16,
    /// Cursor from the previous page
    #[arg(long)]
    after: Option<String>,
    #[command(flatten)]
    client: ClientArgs,
}

pub(super) const AUDIT_EXAMPLES: &str = "EXAMPLES:
  knot audit
  knot audit --event user. --actor ann
  knot audit 'the role' --json";

pub(super) async fn token(command: TokenCommand) -> Result<(), CliError> {
    match command {
        TokenCommand::List { client } => list(&client).await,
        TokenCommand::Create { name, scopes, grants, expires, revealable, password, client } => {
            let api = Client::from_args(&client)?;
            let expires_in_s = expires.map(|days| days.saturating_mul(24 * 3_600));
            let password = if revealable { Some(password.ask("Your password: ")?) } else { None };
            let body = build!(TokenRequest {
                name: name.clone(),
                scopes: scopes.into_iter().collect(),
                grants: (!grants.is_empty()).then_some(grants),
                expires_in_s,
                password
            });

            let answer = send::<TokenCreated>(&api, Method::POST, "/api/tokens", &body).await?;
            print_new_token(&answer, &name, &client)
        }
        TokenCommand::Reveal { which, password, client } => {
            let api = Client::from_args(&client)?;
            let id = find_id(&api, &which).await?;
            let body = build!(RevealRequest { password: password.ask("Your password: ")? });
            let answer = send::<TokenRevealed>(&api, Method::POST, &format!("/api/tokens/{id}/reveal"), &body).await?;
            answer.print_or(&client, format_args!("{}", printable(answer.token.reveal())))
        }
        TokenCommand::Revoke { which: token, client } => {
            let api = Client::from_args(&client)?;
            let id = find_id(&api, &token).await?;
            let answer = send::<Success>(&api, Method::DELETE, &format!("/api/tokens/{id}"), &NoFields {}).await?;
            answer.print_or(&client, format_args!("revoked the token {token}"))
        }
    }
}

/// Unless a token is revealable, the server shows it only once, so a closed output is an error here.
fn print_new_token(created: &Received<TokenCreated>, name: &str, args: &ClientArgs) -> Result<(), CliError> {
    let line = if args.json { created.json().to_string() } else { printable(created.token.reveal()) };
    match print_streamed(line) {
        Err(CliError::Unread) => {
            Err(CliError::NotSo(format!("the output is closed, so the new token is lost: revoke {name}")))
        }
        printed => printed,
    }
}

async fn list(args: &ClientArgs) -> Result<(), CliError> {
    let tokens = get::<Vec<TokenInfo>>(&Client::from_args(args)?, "/api/tokens").await?;
    if args.json {
        return print(tokens.json());
    }

    let mut shown = table(&["NAME", "SCOPES", "CREATED", "LAST USED", "EXPIRES", "ID"]);
    for token in tokens.iter() {
        let scopes = describe_limits(token);
        let used = or_dash(token.last_used.as_deref());
        let expires = or_dash(token.expires_after.as_deref());
        shown.add_row(
            [&token.name, &scopes, &token.created_at, &used, &expires, &token.token_id].map(|cell| printable(cell)),
        );
    }
    print_table(shown)
}

/// Lists the scopes and grants of a token. An empty list of grants allows no documents, and an absent one is no limit.
fn describe_limits(token: &TokenInfo) -> String {
    let mut limits: Vec<String> = token.scopes.iter().cloned().collect();
    match token.grants.as_deref() {
        Some([]) => limits.push("no documents".to_owned()),
        Some(granted) => limits.extend(granted.iter().map(grants::text)),
        None => {}
    }
    if limits.is_empty() { "all".to_owned() } else { limits.join(", ") }
}

async fn find_id(api: &Client, token: &str) -> Result<String, CliError> {
    let tokens = get::<Vec<TokenInfo>>(api, "/api/tokens").await?;
    let found = tokens.iter().filter(|known| known.token_id == token || known.name == token);
    let found: Vec<String> = found.map(|known| printable(&known.token_id)).collect();
    match &found[..] {
        [id] => Ok(id.clone()),
        [] => Err(CliError::Absent(format!("no token of yours is named {token}; see `knot token list`"))),
        several => {
            let why = format!("several tokens are named {token}; give one of their ids: {}", several.join(", "));
            Err(CliError::Usage(why))
        }
    }
}

pub(super) async fn audit(args: &AuditArgs) -> Result<(), CliError> {
    let query = [
        ("q", args.search.clone()),
        ("actor", args.actor.clone()),
        ("event", args.event.clone()),
        ("after", args.after.clone()),
        ("max-items", Some(args.limit.to_string())),
    ];
    let page = get::<AuditPage>(&Client::from_args(&args.client)?, &with_query("/api/audit-logs", &query)).await?;
    if args.client.json {
        return print(page.json());
    }

    let mut shown = table(&["WHEN", "ZONE", "WHO", "WHAT", "DETAILS"]);
    for entry in &page.items {
        shown.add_row(
            [&entry.when, &entry.zone, &entry.actor, &entry.event, &entry.details].map(|cell| printable(cell)),
        );
    }
    print_table(shown)?;

    match &page.next {
        Some(next) => print(format_args!("\nmore: --after {}", printable(next))),
        None => Ok(()),
    }
}
