//! `knot doc schema`, `knot doc invalid` and `knot doc quotas`.

use std::path::{Path, PathBuf};

use clap::Args;
use hyper::Method;
use indicatif::DecimalBytes;
use knot_api::documents::{CollectionView, percent_encode};
use knot_api::quotas::QuotaList;
use knot_api::schemas::InvalidPage;
use knot_formats::json;
use serde_json::Value;

use crate::cli::client::{Client, ClientArgs, with_query};
use crate::cli::error::CliError;
use crate::cli::input::body_of;
use crate::cli::output::{print, print_table, printable, table};
use crate::cli::typed::{NoFields, get, send};
use crate::cli::user::find_user;

pub(super) const SCHEMA_EXAMPLES: &str = "EXAMPLES:
  knot doc schema todos --set todo.schema.json
  knot doc schema todos
  knot doc schema todos --remove";
pub(super) const QUOTA_EXAMPLES: &str = "EXAMPLES:
  knot role update To-do --add-grant 'write+documents=1000+bytes=5MB:todos/{user_id}:'
  knot doc quotas --user ann";

#[derive(Args, Debug)]
pub(in crate::cli) struct SchemaArgs {
    /// The collection
    collection: String,
    /// Replace the schema with this JSON file, or with standard input for -
    #[arg(long, value_name = "FILE")]
    set: Option<PathBuf>,
    /// Remove the schema
    #[arg(long, conflicts_with = "set")]
    remove: bool,
    #[command(flatten)]
    client: ClientArgs,
}

#[derive(Args, Debug)]
pub(in crate::cli) struct InvalidArgs {
    /// The collection
    collection: String,
    /// Check this zone's documents instead of the global ones
    #[arg(long)]
    zone: Option<String>,
    #[command(flatten)]
    client: ClientArgs,
}

#[derive(Args, Debug)]
pub(in crate::cli) struct QuotasArgs {
    /// Another user's name, email or id; requires Manage Users
    #[arg(long)]
    user: Option<String>,
    #[command(flatten)]
    client: ClientArgs,
}

pub(super) async fn schema(SchemaArgs { collection, set, remove, client: args }: &SchemaArgs) -> Result<(), CliError> {
    let client = Client::from_args(args)?;
    let path = path_of(collection, "/schema");
    if let Some(file) = set {
        let view = send::<CollectionView>(&client, Method::PUT, &path, &read_schema(file)?).await?;
        for warning in &view.schema_warnings {
            eprintln!("warning: {}", printable(warning));
        }
        view.print_or(
            args,
            format_args!("saved the schema; `knot doc invalid {collection}` checks the existing documents"),
        )
    } else if *remove {
        let view = send::<CollectionView>(&client, Method::DELETE, &path, &NoFields {}).await?;
        view.print_or(args, format_args!("removed the schema of {collection}"))
    } else {
        let schema = stored_schema(&client, collection).await?;
        if args.json { print(schema) } else { print(format_args!("{schema:#}")) }
    }
}

pub(super) async fn invalid(InvalidArgs { collection, zone, client: args }: &InvalidArgs) -> Result<(), CliError> {
    let client = Client::from_args(args)?;
    // A misspelled collection must not pass as valid.
    stored_schema(&client, collection).await?;

    let mut after = None;
    let mut count = 0;
    loop {
        let path = with_query(&path_of(collection, "/invalid"), &[("zone", zone.clone()), ("after", after.clone())]);
        let page = get::<InvalidPage>(&client, &path).await?;
        for (index, document) in page.data.iter().enumerate() {
            let line = printable(&format!("{}: {}", document.key, document.error));
            print(if args.json { page.json()["data"][index].to_string() } else { line })?;
        }

        count += page.data.len();
        after = match page.next.clone() {
            None if count == 0 => return Ok(()),
            None => return Err(CliError::NotSo(format!("invalid documents: {count}"))),
            next if next > after => next,
            Some(_) => return Err(client.malformed("the pages do not advance".to_owned()).into()),
        };
    }
}

pub(super) async fn quotas(QuotasArgs { user, client: args }: &QuotasArgs) -> Result<(), CliError> {
    let client = Client::from_args(args)?;
    let user_id = if let Some(user) = user { Some(find_user(&client, user).await?.user_id.clone()) } else { None };
    let list = get::<QuotaList>(&client, &with_query("/api/quotas", &[("user_id", user_id)])).await?;
    if args.json {
        return print(list.json());
    }

    let mut shown = table(&["COLLECTION", "PREFIX", "DOCUMENTS", "SIZE", "HISTORY"]);
    for quota in &list.data {
        let of_documents = quota.max_documents.map(|max| format!(" of {max}")).unwrap_or_default();
        let of_bytes = quota.max_bytes.map(|max| format!(" of {}", DecimalBytes(max))).unwrap_or_default();
        let history = quota.history_bytes.zip(quota.max_history_bytes);
        shown.add_row([
            printable(&quota.collection),
            printable(&quota.prefix),
            format!("{}{of_documents}", quota.documents),
            format!("{}{of_bytes}", DecimalBytes(quota.bytes)),
            history.map(|(used, max)| format!("{} of {}", DecimalBytes(used), DecimalBytes(max))).unwrap_or_default(),
        ]);
    }
    print_table(shown)
}

async fn stored_schema(client: &Client, collection: &str) -> Result<Value, CliError> {
    let view = get::<CollectionView>(client, &path_of(collection, "")).await?;
    view.schema.clone().ok_or_else(|| CliError::Absent(format!("the collection {collection} has no schema")))
}

fn read_schema(file: &Path) -> Result<Value, CliError> {
    let unreadable = |why: String| CliError::Usage(format!("cannot read {}: {why}", file.display()));
    let argument = (file != Path::new("-")).then(|| format!("@{}", file.display()));
    let text = body_of(argument.as_deref()).map_err(|error| unreadable(error.to_string()))?;
    json::parse(&text).map_err(|error| unreadable(error.to_string()))
}

fn path_of(collection: &str, rest: &str) -> String {
    format!("/api/collections/{}{rest}", percent_encode(collection))
}
