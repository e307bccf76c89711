//! The `knot doc` commands for many documents.

mod batches;
mod checkpoint;
mod collection;
pub(super) mod delete;
pub(super) mod export;
mod grouping;
mod import;
mod revert;
mod rules;
mod settings;

use clap::Subcommand;
use hyper::Method;
use indicatif::DecimalBytes;
use knot_api::documents::CollectionList;

use super::client::{Ask, Client, ClientArgs};
use super::error::CliError;
use super::output::{number, print, print_table, printable, table};

#[derive(Debug, Subcommand)]
pub(super) enum BulkCommand {
    /// Import JSON Lines, a JSON array, CSV, or an export of MongoDB, CouchDB, etcd or Consul
    #[command(after_help = import::EXAMPLES)]
    Import(import::ImportArgs),
    /// Print documents as JSON Lines
    #[command(after_help = export::EXAMPLES)]
    Export(export::ExportArgs),
    /// Undo the writes since a time, by writing the earlier values as new changes
    #[command(after_help = revert::EXAMPLES)]
    Revert(revert::RevertArgs),
    /// List collections with counts and sizes
    #[command(after_help = "EXAMPLES:\n  knot doc collections")]
    Collections(ClientArgs),
    /// Show or change a collection's indexes and default time to live
    #[command(after_help = settings::EXAMPLES)]
    Settings(settings::SettingsArgs),
    /// Show or change a collection's JSON Schema
    #[command(after_help = rules::SCHEMA_EXAMPLES)]
    Schema(rules::SchemaArgs),
    /// List the documents that break their collection's schema, and fail if there are any
    #[command(after_help = "EXAMPLES:\n  knot doc invalid todos")]
    Invalid(rules::InvalidArgs),
    /// Show your quotas and their use
    #[command(after_help = rules::QUOTA_EXAMPLES)]
    Quotas(rules::QuotasArgs),
}

pub(super) async fn run(command: BulkCommand) -> Result<(), CliError> {
    match command {
        BulkCommand::Import(args) => import::run(&args).await,
        BulkCommand::Export(args) => export::run(&args).await,
        BulkCommand::Revert(args) => revert::run(&args).await,
        BulkCommand::Collections(args) => collections(&args).await,
        BulkCommand::Settings(args) => settings::run(&args).await,
        BulkCommand::Schema(args) => rules::schema(&args).await,
        BulkCommand::Invalid(args) => rules::invalid(&args).await,
        BulkCommand::Quotas(args) => rules::quotas(&args).await,
    }
}

async fn collections(args: &ClientArgs) -> Result<(), CliError> {
    let client = Client::from_args(args)?;
    let body = client.ask(Ask::new(Method::GET, "/api/collections".to_owned())).await?.body;
    if args.json {
        return print(body);
    }

    let mut shown = table(&["COLLECTION", "ZONE", "DOCUMENTS", "SIZE"]);
    for row in client.view::<CollectionList>(&body)?.data {
        let size = row.bytes.map_or_else(|| "-".to_owned(), |bytes| DecimalBytes(bytes).to_string());
        shown.add_row([
            printable(&row.name).into(),
            printable(row.zone.as_deref().unwrap_or("-")).into(),
            number(row.documents.to_string()),
            number(size),
        ]);
    }
    print_table(shown)
}
