//! `knot doc delete --prefix`. Deletes only the keys that the preview counted.

use clap::Args;
use knot_api::build;
use knot_api::bulk::{BulkQuery, BulkRecord};
use knot_api::documents::EditQuery;
use knot_formats::import::Counts;
use serde_json::json;

use super::batches::BATCH_RECORDS;
use super::collection::{Collection, ListOptions, ensure_complete};
use crate::cli::client::{Client, ClientArgs};
use crate::cli::doc::INCOMPLETE;
use crate::cli::error::CliError;
use crate::cli::output::{is_confirmed, print, printable};

const PREVIEW_KEYS: usize = 10;

#[derive(Args, Debug)]
pub(in crate::cli) struct PrefixArgs {
    /// Delete all keys with this prefix, after a preview
    #[arg(long, conflicts_with_all = ["base", "if_match", "if_none_match"])]
    pub(in crate::cli) prefix: Option<String>,
    /// Do not ask
    #[arg(long, requires = "prefix", conflicts_with_all = ["if_match", "if_none_match"])]
    yes: bool,
    /// Check and count without deleting
    #[arg(long, requires = "prefix", conflicts_with_all = ["if_match", "if_none_match"])]
    dry_run: bool,
}

pub(in crate::cli) async fn run(
    zone: Option<String>,
    name: String,
    args: &PrefixArgs,
    durability: &EditQuery,
    connection: &ClientArgs,
) -> Result<(), CliError> {
    let client = Client::from_args(connection)?;
    let collection = Collection { zone, name };
    let prefix = args.prefix.as_deref().unwrap_or_default();
    let keys = list_keys(&client, &collection, prefix).await?;

    let (preview, rest) = keys.split_at(keys.len().min(PREVIEW_KEYS));
    eprintln!("documents in {collection} with the prefix {prefix:?}: {}", keys.len());
    for key in preview {
        eprintln!("  {}", printable(key));
    }
    if !rest.is_empty() {
        eprintln!("  and {} more", rest.len());
    }

    let needs_consent = !args.dry_run && !keys.is_empty() && !args.yes;
    if needs_consent && !is_confirmed("Delete them on all servers?") {
        return Err(CliError::Usage("nothing was deleted: confirm with --yes".to_owned()));
    }
    let query = build!(BulkQuery { w: durability.w, timeout: durability.timeout, dry_run: args.dry_run });
    let counts = delete_keys(&client, &collection, &keys, &query).await?;

    let deleted = if args.dry_run { 0 } else { counts.deleted };
    let to_delete = if args.dry_run { counts.deleted } else { 0 };
    if connection.json {
        print(json!({
            "matched": keys.len(), "preview": preview, "deleted": deleted, "to_delete": to_delete,
            "failed": counts.failed,
        }))?;
    } else if args.dry_run {
        print(format_args!("{to_delete} to delete (dry run: nothing was deleted)"))?;
    } else {
        print(format_args!("{deleted} deleted"))?;
    }
    ensure_complete(&counts)
}

/// Lists the keys with this prefix, including those of damaged documents.
async fn list_keys(client: &Client, collection: &Collection, prefix: &str) -> Result<Vec<String>, CliError> {
    let (mut keys, omissions) = collection.list(client, ListOptions::keys(prefix), Vec::new()).await?;
    keys.extend(omissions.damaged_keys);
    if omissions.is_incomplete {
        eprintln!("warning: {INCOMPLETE}");
    }
    Ok(keys)
}

/// Deletes the documents in batches, and prints the error of each one that fails.
async fn delete_keys(
    client: &Client,
    collection: &Collection,
    keys: &[String],
    query: &BulkQuery,
) -> Result<Counts, CliError> {
    let mut counts = Counts::default();
    for batch in keys.chunks(BATCH_RECORDS) {
        // A record without a value deletes its document.
        let lines: Vec<String> =
            batch.iter().map(|key| json!(BulkRecord::<()>::new(key.clone(), None)).to_string()).collect();
        let written = collection.write(client, query.clone(), lines.join("\n").into_bytes()).await?;

        counts += written.counts;
        for (index, message) in written.failures {
            eprintln!("{}: {message}", printable(batch.get(index).map_or("", String::as_str)));
        }
    }
    Ok(counts)
}
