//! `knot cluster quarantine`.
//!
//! A server *quarantines* a change that fails validation: it stores and replicates the change, but does not apply it.

use clap::Subcommand;
use hyper::Method;
use knot_api::build;
use knot_api::quarantine::{DropOutcome, QuarantineList, QuarantinedChange, ReleaseOutcome, ReviewRequest};
use knot_engine::Wall;
use knot_formats::timestamp::rfc3339;
use serde::de::DeserializeOwned;
use serde_json::{Value, json};

use crate::cli::client::{Client, ClientArgs};
use crate::cli::error::CliError;
use crate::cli::output::{abbreviated, number, or_dash, print, print_table, printable, table};
use crate::cli::typed::{Received, get, send};

/// Quarantine operations.
#[derive(Debug, Subcommand)]
pub(in crate::cli) enum QuarantineCommand {
    /// List quarantined changes
    List {
        #[command(flatten)]
        client: ClientArgs,
    },
    /// Show a change
    Show {
        /// Hash or hash prefix
        hash: String,
        #[command(flatten)]
        client: ClientArgs,
    },
    /// Revalidate a document's quarantined changes
    #[command(after_help = RELEASE_HELP)]
    Release {
        /// Document, such as global/users/ann
        document: String,
        /// Hash, or a prefix of at least four digits [default: all]
        change: Option<String>,
        #[command(flatten)]
        client: ClientArgs,
    },
    /// Hide a change from this server's lists and counts
    #[command(after_help = DROP_HELP)]
    Drop {
        /// Document, such as global/users/ann
        document: String,
        /// Hash, or a prefix of at least four digits
        change: String,
        /// Confirm
        #[arg(long)]
        yes: bool,
        #[command(flatten)]
        client: ClientArgs,
    },
}

pub(super) const EXAMPLES: &str = "EXAMPLES:
  knot cluster quarantine list
  knot cluster quarantine show 5f3c9a
  knot cluster quarantine release global/users/ann
  knot cluster quarantine drop global/users/ann 5f3c9a --yes
Every server stores a quarantined change, but none applies it. \
Investigate the sender: a correct server never creates one.";
const RELEASE_HELP: &str = "EXAMPLES:
  knot cluster quarantine release global/users/ann
  knot cluster quarantine release zone:au/users/ann 5f3c9a --server http://127.0.0.1:3001
This helps only after an upgrade that relaxes validation. \
Run it on every server, once all run the same version. \
Dropped changes are included, and listed again if still invalid.";
const DROP_HELP: &str = "EXAMPLES:
  knot cluster quarantine drop global/users/ann 5f3c9a --yes
A dropped change is no longer listed, counted or reported on this server, even after a restart. \
It stays unapplied and remains in the document's history. \
It is still stored and replicated, \
because servers need the same set of changes to converge. \
Other servers list it until it is dropped there as well. `release` undoes a drop.";

pub(super) async fn run(command: QuarantineCommand) -> Result<(), CliError> {
    match command {
        QuarantineCommand::List { client } => list(&client).await,
        QuarantineCommand::Show { hash, client } => show(&hash, &client).await,
        QuarantineCommand::Release { document, change, client } => release(document, change, &client).await,
        QuarantineCommand::Drop { yes: false, .. } => {
            Err(CliError::Usage("add --yes to drop the change; see --help for the effects".to_owned()))
        }
        QuarantineCommand::Drop { document, change, yes: true, client } => drop_change(document, change, &client).await,
    }
}

async fn fetch(args: &ClientArgs) -> Result<Received<QuarantineList<Received<QuarantinedChange>>>, CliError> {
    Ok(get(&Client::from_args(args)?, "/api/cluster/quarantine").await?)
}

async fn list(args: &ClientArgs) -> Result<(), CliError> {
    let quarantine = fetch(args).await?;
    if args.json {
        return print(quarantine.json());
    }

    let mut shown = table(&["HASH", "DOCUMENT", "BY", "TIME", "BYTES", "WHY"]);
    for change in &quarantine.data {
        shown.add_row(vec![
            abbreviated(&change.hash).into(),
            printable(&change.document).into(),
            change.by.as_deref().map_or_else(|| abbreviated(&change.node), printable).into(),
            rfc3339(Wall(change.time)).into(),
            number(change.bytes.to_string()),
            or_dash(change.quarantine.as_deref()).into(),
        ]);
    }
    print_table(shown)?;

    let unlisted = quarantine.total.saturating_sub(quarantine.data.len() as u64);
    if unlisted > 0 { print(format_args!("and {unlisted} more")) } else { Ok(()) }
}

async fn show(hash: &str, args: &ClientArgs) -> Result<(), CliError> {
    let quarantine = fetch(args).await?;
    // The list abbreviates hashes with dots.
    let hash = hash.trim_end_matches('.');
    let found: Vec<_> = quarantine.data.iter().filter(|change| change.hash.starts_with(hash)).collect();
    if found.is_empty() {
        return Err(CliError::Usage(format!(
            "no change in quarantine has a hash that begins with {hash}; see `knot cluster quarantine list`"
        )));
    }

    if args.json {
        let found: Vec<&Value> = found.into_iter().map(Received::json).collect();
        return print(json!({ "data": found }));
    }
    for (at, change) in found.into_iter().enumerate() {
        if at > 0 {
            print("")?;
        }
        print_change(change)?;
    }
    Ok(())
}

fn print_change(change: &QuarantinedChange) -> Result<(), CliError> {
    let rows = [
        ["time", &rfc3339(Wall(change.time))],
        ["hash", &change.hash],
        ["document", &change.document],
        ["quarantine", &or_dash(change.quarantine.as_deref())],
        ["by", &or_dash(change.by.as_deref())],
        ["node", &change.node],
        ["actor", &change.actor],
        ["seq", &change.seq.to_string()],
        ["kind", &change.kind],
        ["bytes", &change.bytes.to_string()],
    ];
    let mut shown = table(&[]);
    shown.add_rows(rows.map(|row| row.map(printable)));
    print_table(shown)
}

/// Sends a release or a drop. `change` may still have the dots with which the list abbreviates hashes.
async fn review<T: DeserializeOwned>(
    path: &str,
    document: String,
    change: Option<String>,
    args: &ClientArgs,
) -> Result<Received<T>, CliError> {
    let change = change.map(|change| change.trim_end_matches('.').to_owned());
    Ok(send(&Client::for_one_server(args)?, Method::POST, path, &build!(ReviewRequest { document, change })).await?)
}

async fn release(document: String, change: Option<String>, args: &ClientArgs) -> Result<(), CliError> {
    let answer = review::<ReleaseOutcome>("/api/cluster/quarantine/release", document, change, args).await?;
    if args.json {
        return print(answer.json());
    }
    if answer.data.is_empty() {
        return print(format_args!("{} has no change in quarantine", printable(&answer.document)));
    }

    let mut shown = table(&["HASH", "OUTCOME"]);
    for change in &answer.data {
        let outcome = match &change.quarantine {
            Some(why) => format!("still refused: {}", printable(why)),
            None => "applied".to_owned(),
        };
        shown.add_row([abbreviated(&change.hash), outcome]);
    }
    print_table(shown)
}

async fn drop_change(document: String, change: String, args: &ClientArgs) -> Result<(), CliError> {
    let answer = review::<DropOutcome>("/api/cluster/quarantine/drop", document, Some(change), args).await?;
    let hash = printable(&answer.hash);
    let document = printable(&answer.document);
    answer.print_or(
        args,
        format_args!("{hash} of {document} is dropped here; other servers list it until it is dropped there too"),
    )
}
