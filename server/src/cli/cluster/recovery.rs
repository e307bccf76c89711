//! `knot cluster unplaced` and `knot cluster damaged`.

use std::time::Duration;

use clap::{Args, Subcommand};
use hyper::Method;
use serde_json::{Value, json};

use super::elements;
use crate::cli::client::{Ask, Client, ClientArgs};
use crate::cli::error::CliError;
use crate::cli::output::{print, print_pretty, print_table, printable, table, text};
use crate::cli::people::get;

#[derive(Debug, Subcommand)]
pub(in crate::cli) enum UnplacedCommand {
    /// List the edits that this server could not merge
    List(ClientArgs),
    /// Print the document as this server had it
    Show {
        /// The entry's number in the list
        number: u64,
        #[command(flatten)]
        client: ClientArgs,
    },
    /// Write the edits over the cluster's values, and delete their entries
    Apply(Selection),
    /// Delete entries, with their values
    Dismiss(ConfirmedSelection),
}

#[derive(Debug, Subcommand)]
pub(in crate::cli) enum DamagedCommand {
    /// List the documents that are damaged on this server
    List(ClientArgs),
    /// Accept the loss: the server serves the remaining versions
    Dismiss(Dismissal),
}

#[derive(Debug, Args)]
pub(in crate::cli) struct Selection {
    /// The entries' numbers in the list
    #[arg(required_unless_present = "all", conflicts_with = "all")]
    numbers: Vec<u64>,
    /// Every entry, oldest first
    #[arg(long)]
    all: bool,
    #[command(flatten)]
    pub(in crate::cli) client: ClientArgs,
}

#[derive(Debug, Args)]
pub(in crate::cli) struct ConfirmedSelection {
    #[command(flatten)]
    selection: Selection,
    /// Confirm: this cannot be undone
    #[arg(long)]
    yes: bool,
}

#[derive(Debug, Args)]
pub(in crate::cli) struct Dismissal {
    /// The entries' numbers in the list
    #[arg(required = true)]
    numbers: Vec<u64>,
    /// Confirm: this cannot be undone
    #[arg(long)]
    yes: bool,
    #[command(flatten)]
    client: ClientArgs,
}

const UNPLACED: &str = "/api/cluster/unplaced";
/// The server syncs its disk for each entry that it applies.
const ALL_TIMEOUT: Duration = Duration::from_secs(600);

pub(super) const UNPLACED_EXAMPLES: &str = "EXAMPLES:
  knot cluster unplaced list
  knot cluster unplaced show 1
  knot cluster unplaced apply 1
  knot cluster unplaced dismiss 2 --yes
  knot cluster unplaced apply --all
  knot cluster unplaced dismiss --all --yes
A server that returns after the cluster has dropped history repeats its edits. It lists those that conflict.";
pub(super) const DAMAGED_EXAMPLES: &str = "EXAMPLES:
  knot cluster damaged list
  knot cluster damaged dismiss 1 --yes
The server fetches a damaged document from its peers. If it is lost, put it again, delete it, or dismiss its entry.";

impl ConfirmedSelection {
    /// Fails without `--yes`.
    pub(in crate::cli) fn into_selection(self) -> Result<Selection, CliError> {
        ensure_confirmed(self.yes)?;
        Ok(self.selection)
    }
}

impl Selection {
    /// `list` is the path of the entries.
    pub(in crate::cli) async fn apply(&self, client: &Client, list: &str) -> Result<(), CliError> {
        if self.all {
            return resolve_all("applied", Ask::new(Method::POST, format!("{list}/apply")), client, &self.client).await;
        }
        let ask = |number| Ask::new(Method::POST, format!("{list}/{number}/apply"));
        resolve_each("applied", &self.numbers, ask, client, &self.client).await
    }

    pub(in crate::cli) async fn dismiss(&self, client: &Client, list: &str) -> Result<(), CliError> {
        if self.all {
            return resolve_all("dismissed", Ask::new(Method::DELETE, list.to_owned()), client, &self.client).await;
        }
        let ask = |number| Ask::new(Method::DELETE, format!("{list}/{number}"));
        resolve_each("dismissed", &self.numbers, ask, client, &self.client).await
    }
}

pub(super) async fn unplaced(command: UnplacedCommand) -> Result<(), CliError> {
    match command {
        UnplacedCommand::List(client) => {
            list("unplaced", &["NUMBER", "DOCUMENT", "MODIFIED", "FIELDS", "EXPLANATION"], &client).await
        }
        UnplacedCommand::Show { number, client } => show(number, &client).await,
        UnplacedCommand::Apply(selection) => {
            selection.apply(&Client::for_one_server(&selection.client)?, UNPLACED).await
        }
        UnplacedCommand::Dismiss(args) => {
            let selection = args.into_selection()?;
            selection.dismiss(&Client::for_one_server(&selection.client)?, UNPLACED).await
        }
    }
}

pub(super) async fn damaged(command: DamagedCommand) -> Result<(), CliError> {
    match command {
        DamagedCommand::List(client) => list("damaged", &["NUMBER", "DOCUMENT", "STATE", "CHANGES"], &client).await,
        DamagedCommand::Dismiss(Dismissal { numbers, yes, client }) => {
            ensure_confirmed(yes)?;
            let selection = Selection { numbers, all: false, client };
            selection.dismiss(&Client::for_one_server(&selection.client)?, "/api/cluster/damaged").await
        }
    }
}

async fn list(name: &str, columns: &[&str], args: &ClientArgs) -> Result<(), CliError> {
    let client = Client::from_args(args)?;
    let (mut rows, mut next) = (Vec::new(), Some(0));
    while let Some(after) = next {
        let page = get(&client, &format!("/api/cluster/{name}?after={after}")).await?;
        rows.extend_from_slice(elements(&page, "data"));
        next = page.get("next").and_then(Value::as_u64).filter(|next| *next > after);
    }
    if args.json {
        return print(json!({"data": rows}));
    }
    if rows.is_empty() {
        return print(format_args!("nothing is {name} on this server"));
    }
    let mut shown = table(columns);
    for row in &rows {
        shown.add_row(columns.iter().map(|column| cell(row, &column.to_ascii_lowercase())));
    }
    print_table(shown)
}

fn cell(row: &Value, field: &str) -> String {
    match row.get(field).and_then(Value::as_array) {
        Some(pointers) if pointers.is_empty() => "all".to_owned(),
        Some(pointers) => printable(&pointers.iter().filter_map(Value::as_str).collect::<Vec<_>>().join(" ")),
        None => text(row, field),
    }
}

async fn show(number: u64, args: &ClientArgs) -> Result<(), CliError> {
    let entry = get(&Client::from_args(args)?, &format!("/api/cluster/unplaced/{number}")).await?;
    if args.json {
        return print(entry);
    }
    eprintln!("{}: {}", text(&entry, "document"), text(&entry, "explanation"));
    match entry.get("value").filter(|value| !value.is_null()) {
        Some(value) => print_pretty(value),
        None => {
            eprintln!("the edit deleted the document, so it has no value");
            Ok(())
        }
    }
}

fn ensure_confirmed(yes: bool) -> Result<(), CliError> {
    if yes { Ok(()) } else { Err(CliError::Usage("dismissing cannot be undone: add --yes to confirm".to_owned())) }
}

async fn resolve_each(
    did: &str,
    numbers: &[u64],
    ask: impl Fn(u64) -> Ask,
    client: &Client,
    args: &ClientArgs,
) -> Result<(), CliError> {
    for number in numbers {
        let answer = client.ask(ask(*number)).await?.body;
        if args.json {
            print(answer)?;
        } else {
            // A leaf does not name the document of a dismissed entry.
            let document = answer.get("document").map(|_| format!(": {}", text(&answer, "document")));
            print(format_args!("{did} {number}{}", document.unwrap_or_default()))?;
        }
    }
    Ok(())
}

async fn resolve_all(did: &str, ask: Ask, client: &Client, args: &ClientArgs) -> Result<(), CliError> {
    let answer = client.ask(ask.waiting(ALL_TIMEOUT)).await?.body;
    for entry in elements(&answer, "errors") {
        let [number, document, error] = ["number", "document", "error"].map(|name| text(entry, name));
        eprintln!("skipped {number}: {document}: {error}");
    }
    if args.json {
        print(&answer)?;
    } else {
        print(format_args!("{} {did}", text(&answer, "resolved")))?;
    }
    match answer["skipped"].as_u64() {
        Some(skipped @ 1..) => Err(CliError::NotSo(format!("{skipped} skipped and still listed"))),
        Some(0) | None => Ok(()),
    }
}
