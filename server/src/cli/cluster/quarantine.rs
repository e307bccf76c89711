//! `knot cluster quarantine`.

use clap::Subcommand;
use hyper::Method;
use serde_json::{Value, json};

use super::elements;
use crate::cli::client::{Ask, Client, ClientArgs};
use crate::cli::error::CliError;
use crate::cli::output::{number, print, print_table, shortened, table, text, time};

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
        QuarantineCommand::Release { document, change, client } => release(&document, change, &client).await,
        QuarantineCommand::Drop { yes: false, .. } => {
            Err(CliError::Usage("add --yes to drop the change; see --help for the effects".to_owned()))
        }
        QuarantineCommand::Drop { document, change, yes: true, client } => {
            drop_change(&document, &change, &client).await
        }
    }
}

async fn ask(client: &ClientArgs) -> Result<Value, CliError> {
    Ok(Client::from_args(client)?.ask(Ask::new(Method::GET, "/api/cluster/quarantine".to_owned())).await?.body)
}

fn author(row: &Value) -> String {
    let name = row.get("by").and_then(Value::as_str);
    name.map_or_else(|| shortened(&text(row, "node"), 12), |_| text(row, "by"))
}

async fn list(args: &ClientArgs) -> Result<(), CliError> {
    let answer = ask(args).await?;
    if args.json {
        return print(answer);
    }
    let rows = elements(&answer, "data");
    let mut shown = table(&["HASH", "DOCUMENT", "BY", "TIME", "BYTES", "WHY"]);
    for row in rows {
        shown.add_row(vec![
            shortened(&text(row, "hash"), 12).into(),
            text(row, "document").into(),
            author(row).into(),
            time(row).into(),
            number(text(row, "bytes")),
            text(row, "quarantine").into(),
        ]);
    }
    print_table(shown)?;
    let listed = rows.len() as u64;
    let total = answer.get("total").and_then(Value::as_u64).unwrap_or(listed);
    if total > listed { print(format_args!("and {} more", total - listed)) } else { Ok(()) }
}

async fn show(hash: &str, args: &ClientArgs) -> Result<(), CliError> {
    let answer = ask(args).await?;
    // The list abbreviates hashes with dots.
    let hash = hash.trim_end_matches('.');
    let is_match = |row: &&Value| row.get("hash").and_then(Value::as_str).is_some_and(|known| known.starts_with(hash));
    let found: Vec<&Value> = elements(&answer, "data").iter().filter(is_match).collect();
    if found.is_empty() {
        return Err(CliError::Usage(format!(
            "no change in quarantine has a hash that begins with {hash}; see `knot cluster quarantine list`"
        )));
    }
    if args.json {
        return print(json!({ "data": found }));
    }
    for (at, row) in found.into_iter().enumerate() {
        if at > 0 {
            print("")?;
        }
        let mut shown = table(&[]);
        shown.add_row(["time".to_owned(), time(row)]);
        for name in ["hash", "document", "quarantine", "by", "node", "actor", "seq", "kind", "bytes"] {
            shown.add_row([name.to_owned(), text(row, name)]);
        }
        print_table(shown)?;
    }
    Ok(())
}

async fn post(path: &str, document: &str, change: Option<String>, client: &ClientArgs) -> Result<Value, CliError> {
    let change = change.map(|change| change.trim_end_matches('.').to_owned());
    let body = match change {
        Some(change) => json!({ "document": document, "change": change }),
        None => json!({ "document": document }),
    };
    let ask = Ask::new(Method::POST, path.to_owned()).body("application/json", body.to_string());
    Ok(Client::for_one_server(client)?.ask(ask).await?.body)
}

async fn release(document: &str, change: Option<String>, args: &ClientArgs) -> Result<(), CliError> {
    let answer = post("/api/cluster/quarantine/release", document, change, args).await?;
    if args.json {
        return print(answer);
    }
    let rows = elements(&answer, "data");
    if rows.is_empty() {
        return print(format_args!("{} has no change in quarantine", text(&answer, "document")));
    }
    let mut shown = table(&["HASH", "OUTCOME"]);
    for row in rows {
        let refused = row.get("quarantine").and_then(Value::as_str).is_some();
        let outcome =
            if refused { format!("still refused: {}", text(row, "quarantine")) } else { "applied".to_owned() };
        shown.add_row([shortened(&text(row, "hash"), 12), outcome]);
    }
    print_table(shown)
}

async fn drop_change(document: &str, change: &str, args: &ClientArgs) -> Result<(), CliError> {
    let answer = post("/api/cluster/quarantine/drop", document, Some(change.to_owned()), args).await?;
    if args.json {
        return print(answer);
    }
    let (hash, document) = (text(&answer, "hash"), text(&answer, "document"));
    print(format_args!("{hash} of {document} is dropped here; other servers list it until it is dropped there too"))
}
