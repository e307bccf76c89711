//! `knot cluster keys`: key rotation without downtime.

use std::collections::BTreeMap;
use std::io::Read;

use clap::Subcommand;
use hyper::Method;
use knot_api::cluster::MemberList;
use knot_api::status::{ReloadOutcome, ServerStatus};
use serde_json::{Value, json};

use crate::cli::client::{Ask, Client, ClientArgs, ClientError};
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

/// Returns the names of the peers that use each key, by the key's id.
async fn peers_by_key(client: &Client) -> Result<BTreeMap<String, Vec<String>>, CliError> {
    let members = get::<MemberList>(client, "/api/cluster").await?;
    let mut peers: BTreeMap<String, Vec<String>> = BTreeMap::new();
    for member in &members.data {
        if let Some(key) = &member.key {
            peers.entry(key.clone()).or_default().push(or_dash(member.name.as_deref()));
        }
    }
    Ok(peers)
}

async fn list(args: &ClientArgs) -> Result<(), CliError> {
    let client = Client::from_args(args)?;
    let status = get::<ServerStatus>(&client, "/api/cluster/status").await?;
    let peers = peers_by_key(&client).await?;
    let held = status.keys.iter().map(String::as_str);
    let peers_of = |id: &str| peers.get(id).cloned().unwrap_or_default();
    if args.json {
        let rows: Vec<Value> = held.map(|id| json!({"id": id, "in_use_with": peers_of(id)})).collect();
        return print(json!({ "data": rows }));
    }

    let mut shown = table(&["KEY", "", "IN USE WITH"]);
    for (at, id) in held.enumerate() {
        let peers = peers_of(id).join(", ");
        let peers = if peers.is_empty() { "-".to_owned() } else { peers };
        shown.add_row([id, if at == 0 { "primary" } else { "secondary" }, &peers]);
    }
    print_table(shown)
}

/// Fails if a peer still uses the key, and names the missing step of the rotation.
async fn ensure_unused(args: &ClientArgs, id: &str) -> Result<(), CliError> {
    let client = Client::from_args(args)?;
    let peers = peers_by_key(&client).await?;
    let Some(peers) = peers.get(id) else { return Ok(()) };

    let status = get::<ServerStatus>(&client, "/api/cluster/status").await?;
    let names = peers.join(", ");
    let advice = match &status.keys[..] {
        [first, ..] if first != id => format!(
            "{first} is primary here but not on those servers; run `knot cluster keys promote {first}` there, and restart servers of an earlier release. --force closes these streams"
        ),
        [_, other, ..] => format!("run `knot cluster keys promote {other}` on every server first"),
        [_] | [] => "run `knot cluster keys add` and `knot cluster keys promote` on every server first".to_owned(),
    };
    Err(CliError::Usage(format!("key {id} is still in use by {names}: {advice}")))
}

/// Edits the keys in the local configuration, and reloads the server. `new` is a generated key to print.
async fn change(args: &ClientArgs, change: KeyChange, new: Option<String>) -> Result<(), CliError> {
    args.ensure_one_server()?;
    // `changed` holds the lock until the reload is verified.
    let changed = change_keys(args.config.as_deref(), &change)?;
    let reloaded = reload(args, &changed.keys).await;

    // Print the key even if the reload failed: it is already in the file.
    show(args, &changed.keys, new)?;
    reloaded.map_err(|source| CliError::Untold { path: changed.path, source: Box::new(source) })
}

/// Makes the server reload its configuration, and verifies that it then has `keys`.
async fn reload(args: &ClientArgs, keys: &KeyRing) -> Result<(), ClientError> {
    let client = Client::from_args(args)?;
    let answer = receive::<ReloadOutcome>(&client, Ask::new(Method::POST, "/api/reload".to_owned())).await?;
    if answer.keys == key_ids(keys) {
        return Ok(());
    }

    Err(client.malformed(format!(
        "it has the keys {} after reloading, so it reads a different configuration file",
        answer.keys.join(", ")
    )))
}

fn key_ids(keys: &KeyRing) -> Vec<String> {
    keys.iter().map(|key| key.id().to_string()).collect()
}

fn show(args: &ClientArgs, keys: &KeyRing, new: Option<String>) -> Result<(), CliError> {
    let ids = key_ids(keys);
    if args.json {
        return print(json!({"keys": ids, "new": new}));
    }
    if let Some(new) = new {
        print(new)?;
    }
    eprintln!("keys: {}", ids.join(", "));
    Ok(())
}
