//! `knot doc export`: prints documents as JSON Lines. Equal documents give equal bytes.

use std::collections::BTreeSet;

use clap::Args;
use hyper::Method;
use knot_api::build;
use knot_api::cluster::MemberList;
use knot_api::documents::{CollectionList, CollectionsQuery};
use knot_formats::export::{LineFormat, count_lines};
use serde_json::value::RawValue;

use super::collection::{Collection, ListOptions, PageVisitor, RawDocument};
use crate::cli::client::{Ask, Client, ClientArgs};
use crate::cli::doc::INCOMPLETE;
use crate::cli::error::CliError;
use crate::cli::output::{print_bytes, printable};

pub(super) const EXAMPLES: &str = "EXAMPLES:
  knot doc export users > users.jsonl
  knot doc export users --where address.city.eq.Perth > perth.jsonl
  knot doc export --all | gzip > all.jsonl.gz";

#[derive(Args, Debug)]
pub(in crate::cli) struct ExportArgs {
    /// The collection
    #[arg(required_unless_present = "all")]
    collection: Option<String>,
    /// All collections on this server, except knot.*
    #[arg(long, conflicts_with_all = ["collection", "zone"])]
    all: bool,
    /// Filter by key prefix
    #[arg(long)]
    prefix: Option<String>,
    /// Filter by a condition, such as done.eq.false; repeat it for several
    #[arg(long = "where", value_name = "CONDITION")]
    conditions: Vec<String>,
    /// Use this zone's documents
    #[arg(long)]
    zone: Option<String>,
    #[command(flatten)]
    client: ClientArgs,
}

pub(super) async fn run(args: &ExportArgs) -> Result<(), CliError> {
    let client = Client::from_args(&args.client)?;
    let collections = match &args.collection {
        Some(name) => vec![Collection { zone: args.zone.clone(), name: name.clone() }],
        None => all_collections(&client).await?,
    };
    let prefix = args.prefix.as_deref().unwrap_or_default();
    let options = ListOptions { prefix, conditions: &args.conditions, with_values: true };

    let mut totals = Totals::default();
    for collection in &collections {
        match export_collection(&client, collection, options, &mut totals).await {
            // A closed output counts as success, which must not hide that documents are missing.
            Err(CliError::Unread) if totals.damaged > 0 || totals.is_incomplete => break,
            outcome => outcome?,
        }
    }
    report(args, totals)
}

#[derive(Default)]
struct Totals {
    exported: usize,
    damaged: usize,
    /// The server may lack documents that it cannot name.
    is_incomplete: bool,
    /// The server cannot tell whether it does.
    is_unconfirmed: bool,
}

async fn export_collection(
    client: &Client,
    collection: &Collection,
    options: ListOptions<'_>,
    totals: &mut Totals,
) -> Result<(), CliError> {
    let format = collection.line_format();
    let (printer, omissions) =
        collection.list(client, options, Printer { format, text: Vec::new(), printed: 0 }).await?;

    totals.exported += printer.printed;
    totals.is_incomplete |= omissions.is_incomplete;
    totals.is_unconfirmed |= omissions.is_unconfirmed;
    for key in omissions.damaged_keys {
        totals.damaged += 1;
        eprintln!("{}", printable(&format!("{key} in {collection} is damaged on this server")));
    }
    Ok(())
}

/// Prints the count. Fails if documents are missing, or if the named collection has none at all.
fn report(
    args: &ExportArgs,
    Totals { exported, damaged, is_incomplete, is_unconfirmed }: Totals,
) -> Result<(), CliError> {
    if is_incomplete {
        return Err(CliError::NotSo(INCOMPLETE.to_owned()));
    }
    if damaged > 0 {
        return Err(CliError::NotSo(format!("{damaged} documents are missing: export from another server")));
    }

    if is_unconfirmed {
        eprintln!("warning: this server cannot tell whether it has the writes of all others: see `knot status`");
    }

    let is_filtered = args.prefix.is_some() || !args.conditions.is_empty();
    if exported == 0
        && !is_filtered
        && let Some(name) = &args.collection
    {
        return Err(CliError::Absent(format!("{name} has no documents: see `knot doc collections`")));
    }
    eprintln!("documents exported: {exported}");
    Ok(())
}

/// Prints one line for each document. Servers send compact JSON, so values are copied.
struct Printer {
    format: LineFormat,
    /// The lines of one page. All pages reuse its memory.
    text: Vec<u8>,
    printed: usize,
}

impl PageVisitor for Printer {
    fn visit(&mut self, page: Vec<RawDocument<'_>>) -> Result<(), CliError> {
        self.text.clear();
        for RawDocument { key, value } in &page {
            self.format.append(&mut self.text, key, value.map_or("null", RawValue::get).as_bytes());
        }

        self.printed += page.len();
        print_bytes(&self.text)
    }

    fn visit_lines(&mut self, lines: &[u8]) -> Result<(), CliError> {
        self.printed += count_lines(lines);
        print_bytes(lines)
    }
}

/// Lists the collections on this server, and warns if the cluster has other zones.
async fn all_collections(client: &Client) -> Result<Vec<Collection>, CliError> {
    let get = |path: &str| Ask::new(Method::GET, path.to_owned());
    let query = build!(CollectionsQuery { sizes: Some(false) });
    let list: CollectionList = client.view(&client.ask(get("/api/collections").parameters(&query)?).await?.body)?;

    // The caller may lack the permission to see members.
    let members = client.ask(get("/api/cluster")).await.and_then(|reply| client.view::<MemberList>(&reply.body));
    let zones: BTreeSet<String> =
        members.into_iter().flat_map(|list| list.data).filter_map(|member| member.zone).collect();
    if zones.len() > 1 {
        eprintln!("warning: documents of other zones are not included: export them from a server in each zone");
    }

    Ok(list.data.into_iter().map(|row| Collection { zone: row.zone, name: row.name }).collect())
}
