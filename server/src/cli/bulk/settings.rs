//! `knot doc settings`.

use clap::Args;
use hyper::Method;
use indicatif::DecimalBytes;
use knot_api::build;
use knot_api::documents::{CollectionRequest, CollectionView, percent_encode};

use crate::cli::client::{Client, ClientArgs};
use crate::cli::error::CliError;
use crate::cli::output::{counted, print, printable};
use crate::cli::typed::{Received, get, send};

pub(super) const EXAMPLES: &str = "EXAMPLES:
  knot doc settings users
  knot doc settings users --index city --index address.zip
  knot doc settings services --ttl 30s";

#[derive(Args, Debug)]
pub(in crate::cli) struct SettingsArgs {
    /// The collection
    collection: String,
    /// Add an index of this field; repeat it for several
    #[arg(long, value_name = "FIELD")]
    index: Vec<String>,
    /// Remove the index of this field
    #[arg(long, value_name = "FIELD")]
    drop_index: Vec<String>,
    /// The time to live of documents that are created or replaced without one, such as 30s, or `never`
    #[arg(long, value_name = "DURATION")]
    ttl: Option<String>,
    #[command(flatten)]
    client: ClientArgs,
}

pub(super) async fn run(args: &SettingsArgs) -> Result<(), CliError> {
    let client = Client::from_args(&args.client)?;
    let path = format!("/api/collections/{}", percent_encode(&args.collection));
    let mut view: Received<CollectionView> = get(&client, &path).await?;
    if let Some(unknown) = args.drop_index.iter().find(|field| !view.indexes.contains(field)) {
        return Err(CliError::Usage(format!("the collection has no index of `{}`", printable(unknown))));
    }

    let has_changes = !args.index.is_empty() || !args.drop_index.is_empty() || args.ttl.is_some();
    if has_changes {
        let kept = view.indexes.iter().filter(|field| !args.drop_index.contains(field));
        let indexes = kept.chain(&args.index).cloned().collect();
        let request = build!(CollectionRequest { indexes, ttl: args.ttl.clone().or_else(|| view.ttl.clone()) });
        view = send(&client, Method::PUT, &path, &request).await?;
    }

    if args.client.json { print(view.json()) } else { print_settings(&args.collection, &view) }
}

fn print_settings(collection: &str, view: &CollectionView) -> Result<(), CliError> {
    let indexes = if view.indexes.is_empty() { "none".to_owned() } else { view.indexes.join(", ") };
    print(format_args!("ttl:     {}", printable(view.ttl.as_deref().unwrap_or("never"))))?;
    if view.schema.is_some() {
        print(format_args!("schema:  see `knot doc schema {collection}`"))?;
    }

    print(format_args!("indexes: {}", printable(&indexes)))?;
    for status in view.index_status.iter().filter(|status| status.zone.is_none() || status.documents > 0) {
        let scope = status.zone.as_deref().unwrap_or("global");
        let bytes = DecimalBytes(status.bytes as u64);
        let documents = counted(status.documents, "document");
        print(printable(&format!("  {scope}: {}, {documents}, {bytes}", status.state)))?;
    }
    Ok(())
}
