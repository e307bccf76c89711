//! `knot doc delete --prefix`. Deletes only the keys that the preview counted.

use clap::Args;
use knot_api::bulk::{BulkQuery, BulkRecord};
use knot_api::documents::EditQuery;
use knot_formats::import::Counts;
use serde_json::json;

use super::batches::BATCH_RECORDS;
use super::collection::{Collection, RawDocument, ensure_complete};
use crate::cli::client::{Client, ClientArgs};
use crate::cli::doc::UNNAMED_DAMAGE;
use crate::cli::error::CliError;
use crate::cli::output::{is_confirmed, print, printable};

const PREVIEW_KEYS: usize = 10;

#[derive(Args, Debug)]
pub(in crate::cli) struct PrefixArgs {
    /// Delete all keys with this prefix, after a preview
    #[arg(long, conflicts_with_all = ["if_match", "if_none_match"])]
    pub(in crate::cli) prefix: Option<String>,
    /// Do not ask
    #[arg(long, requires = "prefix", conflicts_with_all = ["if_match", "if_none_match"])]
    yes: bool,
    /// Check and count without deleting
    #[arg(long, requires = "prefix", conflicts_with_all = ["if_match", "if_none_match"])]
    dry_run: bool,
}

pub(in crate::cli) async fn run(
    (zone, name): (Option<String>, String),
    args: &PrefixArgs,
    durability: &EditQuery,
    connection: &ClientArgs,
) -> Result<(), CliError> {
    let (client, collection) = (Client::from_args(connection)?, Collection { zone, name });
    let (prefix, mut keys) = (args.prefix.as_deref().unwrap_or_default(), Vec::new());
    let gather = |page: Vec<RawDocument<'_>>| {
        keys.extend(page.into_iter().map(|listed| listed.key.into_owned()));
        Ok(())
    };
    let (damaged, is_incomplete) = collection.list(&client, (prefix, &[]), false, gather).await?;
    keys.extend(damaged);
    if is_incomplete {
        eprintln!("warning: {UNNAMED_DAMAGE}");
    }
    let (preview, rest) = keys.split_at(keys.len().min(PREVIEW_KEYS));
    eprintln!("documents in {collection} with the prefix {prefix:?}: {}", keys.len());
    preview.iter().for_each(|key| eprintln!("  {}", printable(key)));
    if !rest.is_empty() {
        eprintln!("  and {} more", rest.len());
    }
    let mut counts = Counts::default();
    if !args.dry_run && !keys.is_empty() && !args.yes && !is_confirmed("Delete them on all servers?") {
        return Err(CliError::Usage("nothing was deleted: confirm with --yes".to_owned()));
    }
    let mut query = BulkQuery::default();
    (query.w, query.timeout, query.dry_run) = (durability.w, durability.timeout, args.dry_run);
    for keys in keys.chunks(BATCH_RECORDS) {
        let lines: Vec<String> =
            keys.iter().map(|key| json!(BulkRecord::<()>::new(key.clone(), None)).to_string()).collect();
        let written = collection.write(&client, query.clone(), lines.join("\n").into_bytes()).await?;
        counts += written.counts;
        for (index, message) in written.failures {
            eprintln!("{}: {message}", printable(keys.get(index).map_or("", String::as_str)));
        }
    }
    let (deleted, to_delete) = if args.dry_run { (0, counts.deleted) } else { (counts.deleted, 0) };
    if connection.json {
        let (matched, failed) = (keys.len(), counts.failed);
        print(
            json!({"matched": matched, "preview": preview, "deleted": deleted, "to_delete": to_delete, "failed": failed}),
        )?;
    } else if args.dry_run {
        print(format_args!("{to_delete} to delete (dry run: nothing was deleted)"))?;
    } else {
        print(format_args!("{deleted} deleted"))?;
    }
    ensure_complete(&counts)
}
