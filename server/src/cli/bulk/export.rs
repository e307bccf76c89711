//! `knot doc export`. Equal documents give equal bytes.

use std::collections::BTreeSet;

use clap::Args;
use hyper::Method;
use knot_api::cluster::MemberList;
use knot_api::documents::{CollectionList, CollectionsQuery};
use serde_json::json;
use serde_json::value::RawValue;

use super::collection::{Collection, RawDocument};
use crate::cli::client::{Ask, Client, ClientArgs};
use crate::cli::doc::UNNAMED_DAMAGE;
use crate::cli::error::CliError;
use crate::cli::output::{print_streamed, printable};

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
    let (mut exported, mut damaged, mut is_incomplete) = (0, 0, false);
    for collection in &collections {
        let zone = collection.zone.as_ref().map(|zone| format!("\"zone\":{},", json!(zone))).unwrap_or_default();
        let source = format!("{zone}\"collection\":{}", json!(collection.name));
        let visit = |page: Vec<RawDocument<'_>>| {
            exported += page.len();
            if page.is_empty() { Ok(()) } else { print_streamed(lines(&source, &page)) }
        };
        let wanted = (args.prefix.as_deref().unwrap_or_default(), &args.conditions[..]);
        let (keys, may_lack_more) = match collection.list(&client, wanted, true, visit).await {
            Err(CliError::Unread) if damaged > 0 || is_incomplete => break,
            listed => listed?,
        };
        is_incomplete |= may_lack_more;
        for key in keys {
            damaged += 1;
            eprintln!("{}", printable(&format!("{key} in {collection} is damaged on this server")));
        }
    }
    if is_incomplete {
        return Err(CliError::NotSo(UNNAMED_DAMAGE.to_owned()));
    }
    if damaged > 0 {
        return Err(CliError::NotSo(format!("{damaged} documents are missing: export from another server")));
    }
    if let (0, Some(name), None, []) = (exported, &args.collection, &args.prefix, &args.conditions[..]) {
        return Err(CliError::Absent(format!("{name} has no documents: see `knot doc collections`")));
    }
    eprintln!("documents exported: {exported}");
    Ok(())
}

/// One line for each document, without the last line break. Servers send compact JSON, so values are copied.
fn lines(source: &str, page: &[RawDocument<'_>]) -> String {
    let mut text = String::new();
    for RawDocument { key, value } in page {
        let key = serde_json::to_string(key).unwrap_or_default();
        text.extend(["{", source, ",\"key\":", &key, ",\"value\":", value.map_or("null", RawValue::get), "}\n"]);
    }
    text.pop();
    text
}

async fn all_collections(client: &Client) -> Result<Vec<Collection>, CliError> {
    let (get, mut query) = (|path: &str| Ask::new(Method::GET, path.to_owned()), CollectionsQuery::default());
    query.sizes = Some(false);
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
