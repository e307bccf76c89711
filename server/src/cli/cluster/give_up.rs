//! `knot cluster give-up`: stops waiting for writes that no server can supply any more.

use std::collections::BTreeSet;
use std::io::{IsTerminal, stdin};

use hyper::Method;
use knot_api::cluster::{GivenUp, SyncStatus};
use serde_json::json;

use crate::cli::client::{Client, ClientArgs};
use crate::cli::error::CliError;
use crate::cli::output::{is_confirmed, printable};
use crate::cli::typed::{get, send};

pub(super) const EXAMPLES: &str = "EXAMPLES:
  knot cluster give-up
  knot cluster give-up --yes --server http://127.0.0.1:3001
Run it on a server that `knot status` calls behind, after a disk was lost or replaced with an older copy.
It deletes nothing. If a server with some of those writes returns, the cluster still takes them.";

#[derive(Debug, clap::Args)]
pub(in crate::cli) struct GiveUpArgs {
    /// Do not ask on a terminal
    #[arg(long)]
    yes: bool,
    #[command(flatten)]
    client: ClientArgs,
}

pub(super) async fn run(args: GiveUpArgs) -> Result<(), CliError> {
    let client = Client::for_one_server(&args.client)?;
    if stdin().is_terminal() && !args.yes {
        ask(&client).await?;
    }

    let answer = send::<GivenUp>(&client, Method::POST, "/api/cluster/give-up", &json!({})).await?;
    answer.print_or(&args.client, format_args!("{}", describe(&answer)))?;
    warn_of_remaining_gaps(&client).await
}

/// The command covers neither a member that still counts as running, nor a server that reaches no other.
async fn warn_of_remaining_gaps(client: &Client) -> Result<(), CliError> {
    let status = get::<SyncStatus>(client, "/api/cluster/sync").await?;
    let gaps = status.completeness.iter().flat_map(|scope| scope.behind.iter().chain(&scope.unconfirmed));
    // A connected peer supplies its writes itself, and must not be removed.
    let is_connected = |name: &str| status.peers.iter().filter(|peer| peer.name == name).all(|peer| peer.connected);
    let absent: BTreeSet<&str> = gaps.map(String::as_str).filter(|name| !is_connected(name)).collect();
    if !absent.is_empty() {
        eprintln!(
            "warning: this server still waits for {}, which it cannot reach; while such a member is suspect, retry in a \
             minute; if it is lost for good, remove it with `knot cluster force-leave`",
            printable(&Vec::from_iter(absent).join(", "))
        );
    }
    Ok(())
}

async fn ask(client: &Client) -> Result<(), CliError> {
    let status = get::<SyncStatus>(client, "/api/cluster/sync").await?;
    let mut lacks_any = false;
    for scope in &status.completeness {
        for missing in &scope.missing {
            eprintln!("{}", printable(&format!("{}: this server lacks {missing}", scope.scope)));
        }
        for name in &scope.unconfirmed {
            eprintln!("{}", printable(&format!("{}: this server may lack writes of {name}", scope.scope)));
        }
        lacks_any |= !scope.behind.is_empty() || !scope.unconfirmed.is_empty();
    }

    if lacks_any && !is_confirmed("Give up those that no running server can supply?") {
        return Err(CliError::NotSo("nothing was given up".to_owned()));
    }
    Ok(())
}

fn describe(answer: &GivenUp) -> String {
    let mut lines = Vec::new();
    for scope in &answer.scopes {
        let counted = scope.missing.iter().map(ToString::to_string);
        let uncounted = scope.unconfirmed.iter().map(|name| format!("an unknown number of writes of {name}"));
        lines.extend(counted.chain(uncounted).map(|what| printable(&format!("{}: gave up {what}", scope.scope))));
    }
    if lines.is_empty() { "no writes to give up in the scopes of this server".to_owned() } else { lines.join("\n") }
}
