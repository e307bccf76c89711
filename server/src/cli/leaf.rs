//! `knot leaf`.

mod connect;

use std::collections::BTreeSet;

use clap::Subcommand;
use hyper::Method;
use knot_engine::Wall;
use knot_http::api::path::encode;
use knot_http::api::rfc3339;
use serde_json::{Map, Value};

use super::client::{Client, ClientArgs};
use super::cluster::recovery::{ConfirmedSelection, Selection};
use super::error::CliError;
use super::output::{print, print_table, printable, table, text};
use super::people::{change, get, print_result, rows};

#[derive(Debug, Subcommand)]
pub(super) enum LeafCommand {
    /// Log in to a cluster and write the origin into knot.toml
    Connect(connect::ConnectArgs),
    /// Show this leaf's connection; exits with 1 unless online
    Status {
        #[command(flatten)]
        client: ClientArgs,
    },
    /// List the cluster's leaves
    List {
        #[command(flatten)]
        client: ClientArgs,
    },
    /// List, apply or dismiss this leaf's refused changes; --json exports them
    #[command(after_help = REFUSED_EXAMPLES, args_conflicts_with_subcommands = true)]
    Refused {
        #[command(subcommand)]
        command: Option<Box<RefusedCommand>>,
        /// Delete this entry
        #[arg(long, value_name = "NUMBER")]
        dismiss: Option<u64>,
        #[command(flatten)]
        client: ClientArgs,
    },
    /// Sign a leaf out and remove the cluster's data from it
    Disconnect {
        /// On a cluster server: the leaf's name or id. Revokes its token
        leaf: Option<String>,
        #[command(flatten)]
        client: ClientArgs,
    },
}

#[derive(Debug, Subcommand)]
pub(super) enum RefusedCommand {
    /// List the changes that the cluster did not accept; --json exports them
    List(ClientArgs),
    /// Write the changes over the cluster's values, and delete their entries
    Apply(Selection),
    /// Delete entries, with their values
    Dismiss(ConfirmedSelection),
}

const REFUSED: &str = "/api/leaf/refused";
const REFUSED_EXAMPLES: &str = "EXAMPLES:
  knot leaf refused
  knot leaf refused apply 1
  knot leaf refused dismiss 2 --yes
  knot leaf refused apply --all
  knot leaf refused dismiss --all --yes";

pub(super) const EXAMPLES: &str = "EXAMPLES:
  knot leaf connect https://knot1.internal:3000 --collection settings
  knot leaf status
  knot leaf refused --json > refused.jsonl
  knot leaf disconnect laptop --server https://knot1.internal:3000";

pub(super) async fn run(command: LeafCommand) -> Result<(), CliError> {
    match command {
        LeafCommand::Connect(args) => Box::pin(connect::run(&args)).await,
        LeafCommand::Status { client } => status(&client).await,
        LeafCommand::List { client } => list(&client).await,
        LeafCommand::Refused { command: Some(command), .. } => resolve(*command).await,
        LeafCommand::Refused { command: None, dismiss: None, client } => refused(&client).await,
        LeafCommand::Refused { command: None, dismiss: Some(number), client } => {
            let path = format!("{REFUSED}/{number}");
            let answer = change(&this_leaf(&client)?, Method::DELETE, &path, Map::new()).await?;
            print_result(&client, &answer, format_args!("dismissed the refused change {number}"))
        }
        LeafCommand::Disconnect { leaf: None, client } => {
            let answer = change(&this_leaf(&client)?, Method::POST, "/api/leaf/disconnect", Map::new()).await?;
            let done = "signed out and removed the cluster's data; `knot leaf refused` lists unsent changes";
            print_result(&client, &answer, format_args!("{done}"))
        }
        LeafCommand::Disconnect { leaf: Some(leaf), client } => {
            let api = Client::from_args(&client)?;
            let path = format!("/api/leaves/{}", encode(&find_id(&api, &leaf).await?));
            let answer = change(&api, Method::DELETE, &path, Map::new()).await?;
            print_result(&client, &answer, format_args!("disconnected the leaf {leaf} and revoked its token"))
        }
    }
}

async fn resolve(command: RefusedCommand) -> Result<(), CliError> {
    match command {
        RefusedCommand::List(client) => refused(&client).await,
        RefusedCommand::Apply(selection) => selection.apply(&this_leaf(&selection.client)?, REFUSED).await,
        RefusedCommand::Dismiss(args) => {
            let selection = args.into_selection()?;
            selection.dismiss(&this_leaf(&selection.client)?, REFUSED).await
        }
    }
}

/// Prefers the admin token, because a sign-out ends all sessions.
fn this_leaf(args: &ClientArgs) -> Result<Client, CliError> {
    Ok(if args.server.is_none() { Client::with_admin_token(args)? } else { Client::for_one_server(args)? })
}

/// Each problem with its remedy.
pub(super) fn problems(leaf: &Value) -> Vec<(String, String)> {
    let mut problems = Vec::new();
    if leaf["problem"].is_object() {
        let says = format!("this leaf is {}: {}", state(leaf), text(&leaf["problem"], "error"));
        problems.push((says, text(&leaf["problem"], "hint")));
    } else if leaf["connected"] == false {
        problems.push((format!("this leaf is {}", state(leaf)), "knot leaf status".to_owned()));
    }
    problems.extend(rows(leaf, "warnings").iter().map(|warning| (text(warning, "error"), text(warning, "hint"))));
    if let Some(count @ 1..) = leaf["refused"].as_u64() {
        problems.push((format!("changes that the cluster refused: {count}"), "knot leaf refused".to_owned()));
    }
    problems
}

pub(super) fn details(leaf: &Value) -> [[String; 2]; 5] {
    let collections: Vec<_> = rows(leaf, "collections").iter().filter_map(Value::as_str).map(printable).collect();
    let since = leaf["offline_since"].as_str().map(|since| format!(", no contact since {}", printable(since)));
    let fetching = (leaf["fetched"] == false && leaf["connected"] == true).then(|| ", not fetched yet".to_owned());
    [
        ("leaf", state(leaf) + &since.or(fetching).unwrap_or_default()),
        ("origin", text(leaf, "server")),
        ("user", text(leaf, "username")),
        ("collections", if collections.is_empty() { "none".to_owned() } else { collections.join(", ") }),
        ("changes", format!("{} waiting, {} refused", text(leaf, "waiting"), text(leaf, "refused"))),
    ]
    .map(|(label, value)| [label.to_owned(), value])
}

fn state(leaf: &Value) -> String {
    text(leaf, "state").replace('_', " ")
}

async fn status(args: &ClientArgs) -> Result<(), CliError> {
    let leaf = get(&this_leaf(args)?, "/api/leaf").await?;
    if args.json {
        print(&leaf)?;
    } else {
        let mut shown = table(&[]);
        shown.add_rows(details(&leaf));
        print_table(shown)?;
        problems(&leaf).iter().try_for_each(|(says, next)| print(format_args!("\nproblem: {says}\nnext: {next}")))?;
    }
    if leaf["connected"] == true { Ok(()) } else { Err(CliError::Unwell) }
}

async fn list(args: &ClientArgs) -> Result<(), CliError> {
    let answer = get(&Client::from_args(args)?, "/api/leaves").await?;
    if args.json {
        return print(answer);
    }
    let mut shown = table(&["NAME", "USER", "STATE", "LAST CONTACT", "SERVER", "VERSION", "SPACES", "ID"]);
    for leaf in rows(&answer, "data") {
        let [name, user, server, version, id] =
            ["name", "username", "server", "version", "id"].map(|name| text(leaf, name));
        let state = if leaf["connected"] == true { "online" } else { "offline" }.to_owned();
        let spaces = rows(leaf, "spaces").len().to_string();
        shown.add_row([name, user, state, date(&leaf["last_contact"]), server, version, spaces, id]);
    }
    print_table(shown)
}

async fn refused(args: &ClientArgs) -> Result<(), CliError> {
    let api = this_leaf(args)?;
    let mut shown = table(&["NUMBER", "WHEN", "DOCUMENT", "REASON"]);
    let mut next = Some(0);
    while let Some(after) = next {
        let page = get(&api, &format!("{REFUSED}?after={after}")).await?;
        for entry in rows(&page, "data") {
            if args.json {
                print(entry)?;
            } else {
                let document = format!("{}/{}", text(entry, "collection"), text(entry, "key"));
                shown.add_row([text(entry, "number"), date(&entry["at"]), document, text(entry, "reason")]);
            }
        }
        next = page["next"].as_u64().filter(|next| *next > after);
    }
    if args.json { Ok(()) } else { print_table(shown) }
}

fn date(ms: &Value) -> String {
    ms.as_i64().map_or_else(|| "-".to_owned(), |ms| rfc3339(Wall(ms)))
}

async fn find_id(api: &Client, leaf: &str) -> Result<String, CliError> {
    let answer = get(api, "/api/leaves").await?;
    let found = rows(&answer, "data").iter().filter(|row| row["id"] == leaf || row["name"] == leaf);
    // Copies of a data folder share one id.
    let ids: BTreeSet<String> = found.map(|row| text(row, "id")).collect();
    match &Vec::from_iter(ids)[..] {
        [id] => Ok(id.clone()),
        [] => Err(CliError::Absent(format!("no leaf is named {leaf}; see `knot leaf list`"))),
        ids => Err(CliError::Usage(format!("several leaves are named {leaf}; give one id: {}", ids.join(", ")))),
    }
}
