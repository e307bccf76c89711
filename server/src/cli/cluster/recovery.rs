//! `knot cluster unplaced` and `knot cluster damaged`.
//!
//! Each server keeps numbered lists of *entries* that need an operator's decision. `knot leaf refused` shares this
//! code.

use std::time::Duration;

use clap::{Args, Subcommand};
use hyper::Method;
use knot_api::Success;
use knot_api::recovery::{DamagedEntry, EntryPage, ResolvedEntries, ResolvedEntry, UnplacedEntry, UnplacedValue};
use serde::de::DeserializeOwned;
use serde_json::{Value, json};

use crate::cli::client::{Ask, Client, ClientArgs};
use crate::cli::error::CliError;
use crate::cli::output::{or_dash, print, print_pretty, print_table, printable, table};
use crate::cli::typed::{Received, get, receive};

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
    /// Merge the edits into their documents, and delete their entries
    Apply(Selection),
    /// Delete entries, with their values
    Dismiss(ConfirmedSelection),
}

#[derive(Debug, Subcommand)]
pub(in crate::cli) enum DamagedCommand {
    /// List the documents that are damaged on this server
    List(ClientArgs),
    /// Accept the loss: the server serves the remaining versions
    Dismiss(ConfirmedSelection),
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
    /// Confirm: this cannot be undone
    #[arg(long)]
    yes: bool,
    #[command(flatten)]
    selection: Selection,
}

/// The lists whose entries an operator applies or dismisses by number.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(in crate::cli) enum EntryList {
    Unplaced,
    Damaged,
    Refused,
}

/// The server syncs its disk for each entry that it applies.
const ALL_TIMEOUT: Duration = Duration::from_secs(600);

pub(super) const UNPLACED_EXAMPLES: &str = "EXAMPLES:
  knot cluster unplaced list
  knot cluster unplaced show 1
  knot cluster unplaced apply 1
  knot cluster unplaced dismiss 2 --yes
  knot cluster unplaced apply --all
  knot cluster unplaced dismiss --all --yes
A server that returns after the cluster has dropped history replays its edits. It lists those that cannot \
    be merged, such as edits of a purged document.";
pub(super) const DAMAGED_EXAMPLES: &str = "EXAMPLES:
  knot cluster damaged list
  knot cluster damaged dismiss 1 --yes
The server fetches a damaged document from its peers. If it is lost, put it again, delete it, or dismiss its entry.";

impl ConfirmedSelection {
    /// Fails without `--yes`.
    pub(in crate::cli) fn into_selection(self) -> Result<Selection, CliError> {
        if !self.yes {
            return Err(CliError::Usage("dismissing cannot be undone: add --yes to confirm".to_owned()));
        }
        Ok(self.selection)
    }
}

impl EntryList {
    pub(in crate::cli) fn path(self) -> &'static str {
        match self {
            Self::Unplaced => "/api/cluster/unplaced",
            Self::Damaged => "/api/cluster/damaged",
            Self::Refused => "/api/leaf/refused",
        }
    }
}

impl Selection {
    pub(in crate::cli) async fn apply(&self, client: &Client, list: EntryList) -> Result<(), CliError> {
        let path = list.path();
        let args = &self.client;
        if self.all {
            return resolve_all("applied", Ask::new(Method::POST, format!("{path}/apply")), client, args).await;
        }
        for number in &self.numbers {
            let ask = Ask::new(Method::POST, format!("{path}/{number}/apply"));
            resolve_one("applied", *number, ask, client, args).await?;
        }
        Ok(())
    }

    pub(in crate::cli) async fn dismiss(&self, client: &Client, list: EntryList) -> Result<(), CliError> {
        let path = list.path();
        let args = &self.client;
        if self.all {
            return resolve_all("dismissed", Ask::new(Method::DELETE, path.to_owned()), client, args).await;
        }
        for number in &self.numbers {
            let ask = Ask::new(Method::DELETE, format!("{path}/{number}"));
            if list == EntryList::Refused {
                // A leaf does not name the document of a dismissed entry.
                receive::<Success>(client, ask).await?.print_or(args, format_args!("dismissed {number}"))?;
            } else {
                resolve_one("dismissed", *number, ask, client, args).await?;
            }
        }
        Ok(())
    }
}

pub(super) async fn unplaced(command: UnplacedCommand) -> Result<(), CliError> {
    match command {
        UnplacedCommand::List(client) => {
            let header = ["NUMBER", "DOCUMENT", "MODIFIED", "FIELDS", "EXPLANATION"];
            list("unplaced", header, unplaced_row, &client).await
        }
        UnplacedCommand::Show { number, client } => show(number, &client).await,
        UnplacedCommand::Apply(selection) => {
            selection.apply(&Client::for_one_server(&selection.client)?, EntryList::Unplaced).await
        }
        UnplacedCommand::Dismiss(args) => {
            let selection = args.into_selection()?;
            selection.dismiss(&Client::for_one_server(&selection.client)?, EntryList::Unplaced).await
        }
    }
}

pub(super) async fn damaged(command: DamagedCommand) -> Result<(), CliError> {
    match command {
        DamagedCommand::List(client) => {
            list("damaged", ["NUMBER", "DOCUMENT", "STATE", "CHANGES", "KIND"], damaged_row, &client).await
        }
        DamagedCommand::Dismiss(args) => dismiss_damaged(args.into_selection()?).await,
    }
}

async fn dismiss_damaged(mut selection: Selection) -> Result<(), CliError> {
    let client = Client::for_one_server(&selection.client)?;
    if !selection.all {
        return selection.dismiss(&client, EntryList::Damaged).await;
    }

    // For this list, `--all` dismisses each entry by its number.
    selection.all = false;
    let mut entries = all_entries::<DamagedEntry>(&client, "damaged").await?;

    // Lost commits go first, because each takes the entries of its doubtful documents with it.
    selection.numbers = entries.iter().filter(|entry| entry.kind == "lost_commits").map(|entry| entry.number).collect();
    if !selection.numbers.is_empty() {
        selection.dismiss(&client, EntryList::Damaged).await?;
        entries = all_entries(&client, "damaged").await?;
    }

    selection.numbers = entries.iter().map(|entry| entry.number).collect();
    selection.dismiss(&client, EntryList::Damaged).await
}

async fn list<T: DeserializeOwned + Clone + Default, const N: usize>(
    name: &str,
    header: [&str; N],
    row: fn(&T) -> [String; N],
    args: &ClientArgs,
) -> Result<(), CliError> {
    let entries = all_entries::<T>(&Client::from_args(args)?, name).await?;
    if args.json {
        let entries: Vec<&Value> = entries.iter().map(Received::json).collect();
        return print(json!({"data": entries}));
    }
    if entries.is_empty() {
        return print(format_args!("nothing is {name} on this server"));
    }

    let mut shown = table(&header);
    shown.add_rows(entries.iter().map(|entry| row(entry)));
    print_table(shown)
}

/// Reads all pages of the list with this name.
async fn all_entries<T: DeserializeOwned + Clone + Default>(
    client: &Client,
    name: &str,
) -> Result<Vec<Received<T>>, CliError> {
    let mut entries = Vec::new();
    let mut next = Some(0);
    while let Some(after) = next {
        let page = get::<EntryPage<Received<T>>>(client, &format!("/api/cluster/{name}?after={after}")).await?;
        entries.extend_from_slice(&page.data);
        next = page.next.filter(|next| *next > after);
    }
    Ok(entries)
}

fn unplaced_row(entry: &UnplacedEntry) -> [String; 5] {
    let fields = match entry.fields.as_deref() {
        None => "-".to_owned(),
        Some([]) => "all".to_owned(),
        Some(pointers) => pointers.join(" "),
    };
    [&entry.number.to_string(), &entry.document, &entry.modified, &fields, &entry.explanation]
        .map(|cell| printable(cell))
}

fn damaged_row(entry: &DamagedEntry) -> [String; 5] {
    let kind = if entry.kind.is_empty() { "damaged".to_owned() } else { printable(&entry.kind).replace('_', " ") };
    let document = or_dash(entry.document.as_deref());
    [entry.number.to_string(), document, printable(&entry.state), entry.changes.to_string(), kind]
}

async fn show(number: u64, args: &ClientArgs) -> Result<(), CliError> {
    let edit = get::<UnplacedValue>(&Client::from_args(args)?, &format!("/api/cluster/unplaced/{number}")).await?;
    if args.json {
        return print(edit.json());
    }
    eprintln!("{}: {}", printable(&edit.entry.document), printable(&edit.entry.explanation));
    match &edit.value {
        Some(value) => print_pretty(value),
        None => {
            eprintln!("the edit deleted the document, so it has no value");
            Ok(())
        }
    }
}

/// Sends a request that applies or dismisses one entry. `verb` says which in the output.
async fn resolve_one(verb: &str, number: u64, ask: Ask, client: &Client, args: &ClientArgs) -> Result<(), CliError> {
    let answer = receive::<ResolvedEntry>(client, ask).await?;
    let document = answer.document.as_deref().map(|name| format!(": {}", printable(name))).unwrap_or_default();
    answer.print_or(args, format_args!("{verb} {number}{document}"))
}

/// Sends a request that applies or dismisses all entries. Fails if the server has skipped any.
async fn resolve_all(verb: &str, ask: Ask, client: &Client, args: &ClientArgs) -> Result<(), CliError> {
    let answer = receive::<ResolvedEntries>(client, ask.waiting(ALL_TIMEOUT)).await?;
    for entry in &answer.errors {
        eprintln!("skipped {}: {}: {}", entry.number, printable(&entry.document), printable(&entry.error));
    }
    answer.print_or(args, format_args!("{} {verb}", answer.resolved))?;
    match answer.skipped {
        0 => Ok(()),
        skipped => Err(CliError::NotSo(format!("{skipped} skipped and still listed"))),
    }
}
