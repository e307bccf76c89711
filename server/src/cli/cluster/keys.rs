//! `knot cluster keys`: key rotation without downtime.

use std::collections::BTreeMap;
use std::io::Read;

use clap::Subcommand;
use hyper::Method;
use knot_api::cluster::MemberList;
use knot_api::status::{ReloadOutcome, ServerStatus};
use serde_json::{Value, json};

use crate::cli::client::{Ask, Client, ClientArgs};
use crate::cli::error::CliError;
use crate::cli::output::{or_dash, print, print_table, table};
use crate::cli::typed::{get, receive};
use crate::config::{KeyChange, KeyRing, change_keys};
use crate::genkey::generate_key;

/// Key operations.
#[derive(Debug, Subcommand)]
pub(in crate::cli) enum KeysCommand {
    /// List a server's keys and the peers using each
    List {
        #[command(flatten)]
        client: ClientArgs,
    },
    /// Add a secondary key to the local server
    Add {
        /// Key from `knot genkey`, or `-` for stdin [default: generate and print one]
        key: Option<String>,
        #[command(flatten)]
        client: ClientArgs,
    },
    /// Make a key the primary key
    Promote {
        /// Key id
        id: String,
        #[command(flatten)]
        client: ClientArgs,
    },
    /// Remove a key
    Remove {
        /// Key id
        id: String,
        /// Even if peers still use it
        #[arg(long)]
        force: bool,
        #[command(flatten)]
        client: ClientArgs,
    },
}

pub(super) const EXAMPLES: &str = "EXAMPLES, each step on every server before the next:
  knot cluster keys add              on the first server: prints a new key
  knot cluster keys add -            on each other one, with that key on standard input
  knot cluster keys promote f7b72740
  knot cluster keys list             which servers still use the old one
  knot cluster keys remove 1963b367
These commands edit `keys` in the local knot.toml and reload the server.";

const KEY_BYTES_MAX: u64 = 1 << 10;

pub(super) async fn run(command: KeysCommand) -> Result<(), CliError> {
    match command {
        KeysCommand::List { client } => list(&client).await,
        KeysCommand::Add { key, client } => {
            let is_new = key.is_none();
            let key = match key.as_deref() {
                Some("-") => read_key()?,
                Some(key) => key.to_owned(),
                None => generate_key()?,
            };
            change(&client, KeyChange::Add(key.clone()), is_new.then_some(key)).await
        }
        KeysCommand::Promote { id, client } => change(&client, KeyChange::Promote(id), None).await,
        KeysCommand::Remove { id, force, client } => {
            if !force {
                ensure_unused(&client, &id).await?;
            }
            change(&client, KeyChange::Remove(id), None).await
        }
    }
}

fn read_key() -> Result<String, CliError> {
    let mut key = String::new();
    let read = std::io::stdin().take(KEY_BYTES_MAX).read_to_string(&mut key);
    read.map_err(|source| CliError::Io { what: "cannot read the key".to_owned(), source })?;
    Ok(key.trim().to_owned())
}

/// Peer names by key id.
async fn in_use(client: &Client) -> Result<BTreeMap<String, Vec<String>>, CliError> {
    let members = get::<MemberList>(client, "/api/cluster").await?;
    let mut users: BTreeMap<String, Vec<String>> = BTreeMap::new();
    for member in &members.data {
        if let Some(key) = &member.key {
            users.entry(key.clone()).or_default().push(or_dash(member.name.as_deref()));
        }
    }
    Ok(users)
}

async fn list(args: &ClientArgs) -> Result<(), CliError> {
    let client = Client::from_args(args)?;
    let status = get::<ServerStatus>(&client, "/api/cluster/status").await?;
    let users = in_use(&client).await?;
    let held = status.keys.iter().map(String::as_str);
    let users_of = |id: &str| users.get(id).cloned().unwrap_or_default();
    if args.json {
        let rows: Vec<Value> = held.map(|id| json!({"id": id, "in_use_with": users_of(id)})).collect();
        return print(json!({ "data": rows }));
    }
    let mut shown = table(&["KEY", "", "IN USE WITH"]);
    for (at, id) in held.enumerate() {
        let users = users_of(id).join(", ");
        let users = if users.is_empty() { "-".to_owned() } else { users };
        shown.add_row([id, if at == 0 { "primary" } else { "secondary" }, &users]);
    }
    print_table(shown)
}

async fn ensure_unused(args: &ClientArgs, id: &str) -> Result<(), CliError> {
    let client = Client::from_args(args)?;
    let users = in_use(&client).await?;
    let Some(users) = users.get(id) else { return Ok(()) };
    let status = get::<ServerStatus>(&client, "/api/cluster/status").await?;
    let names = users.join(", ");
    let advice = match &status.keys[..] {
        [first, ..] if first != id => format!(
            "{first} is primary here but not on those servers; run `knot cluster keys promote {first}` there, and restart servers of an earlier release. --force closes these streams"
        ),
        [_, other, ..] => format!("run `knot cluster keys promote {other}` on every server first"),
        [_] | [] => "run `knot cluster keys add` and `knot cluster keys promote` on every server first".to_owned(),
    };
    Err(CliError::Usage(format!("key {id} is still in use by {names}: {advice}")))
}

async fn change(args: &ClientArgs, change: KeyChange, new: Option<String>) -> Result<(), CliError> {
    args.ensure_one_server()?;
    // Holds the lock until the reload is verified.
    let changed = change_keys(args.config.as_deref(), &change)?;
    let wanted: Vec<String> = changed.keys.iter().map(|key| key.id().to_string()).collect();
    let reloaded = async {
        let client = Client::from_args(args)?;
        let answer = receive::<ReloadOutcome>(&client, Ask::new(Method::POST, "/api/reload".to_owned())).await?;
        if answer.keys == wanted {
            Ok(())
        } else {
            let what = format!(
                "it has the keys {} after reloading, so it reads a different configuration file",
                answer.keys.join(", ")
            );
            Err(client.malformed(what))
        }
    };
    let reloaded = reloaded.await;
    // Print the key even if the reload failed: it is already in the file.
    show(args, &changed.keys, new)?;
    reloaded.map_err(|source| CliError::Untold { path: changed.path, source: Box::new(source) })
}

fn show(args: &ClientArgs, keys: &KeyRing, new: Option<String>) -> Result<(), CliError> {
    let ids: Vec<String> = keys.iter().map(|key| key.id().to_string()).collect();
    if args.json {
        return print(json!({"keys": ids, "new": new}));
    }
    if let Some(new) = new {
        print(new)?;
    }
    eprintln!("keys: {}", ids.join(", "));
    Ok(())
}
