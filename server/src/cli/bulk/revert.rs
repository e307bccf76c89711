//! `knot doc revert`: undoes the changes since a time, by writing the earlier values as new changes.
//!
//! `docs/operate/history.md` states the laws. The command uses only the routes of any client, so it needs no rights of
//! its own and adds no kind of replicated data:
//!
//! 1. [`candidates`] lists the documents, and notes each one's ETag.
//! 2. [`history`] splits a document's changes into those to undo and those to keep.
//! 3. [`values`] computes the value that the document has without the former.
//! 4. [`document`] writes that value, if the document still has the ETag of step 1.
//! 5. [`report`] prints the outcomes.

mod candidates;
mod document;
mod history;
mod report;
mod values;

use std::cell::Cell;
use std::future::ready;

use clap::Args;
use futures_util::{StreamExt, stream};
use jiff::Timestamp;
use knot_domain::accounts::OWN_COLLECTIONS;
use knot_domain::durations::parse_duration;

use self::candidates::Selection;
use self::document::Reverter;
use self::report::Report;
use super::collection::Collection;
use crate::cli::client::{Client, ClientArgs};
use crate::cli::error::CliError;

/// Documents in progress. Their writes share the server's fsyncs.
const DOCUMENTS_AT_ONCE: usize = 16;
/// A time from a history can be ahead of this machine's clock. One that is further ahead has the wrong time zone.
const AHEAD_MS_MAX: i64 = 60_000;

pub(super) const EXAMPLES: &str = "EXAMPLES:
  knot doc revert users --to 15m --dry-run
  knot doc revert users --to 2026-12-29T09:30:00Z
  knot doc revert users --to 2026-12-29T17:30:00+08:00 --prefix eu- --by ann
Documents that were created after TIME are deleted, and deleted ones are restored.
TIME is compared with the clock of the server that accepted each write; `knot doc history` shows these times.
The exit code is 1 if a document could not be reverted.";

#[derive(Args, Debug)]
pub(in crate::cli) struct RevertArgs {
    /// The collection
    collection: String,
    /// Undo the changes after this time, such as 2026-12-29T09:30:00Z, or 15m for 15 minutes ago
    #[arg(long = "to", value_name = "TIME", value_parser = parse_time)]
    to_ms: i64,
    /// Only keys with this prefix
    #[arg(long)]
    prefix: Option<String>,
    /// Undo only the changes of this user, by name or id, or of admin.token
    #[arg(long, value_name = "USER", value_parser = clap::builder::NonEmptyStringValueParser::new())]
    by: Option<String>,
    /// Also restore documents that have expired
    #[arg(long)]
    include_expired: bool,
    /// Show what would change without writing
    #[arg(long)]
    dry_run: bool,
    /// Use this zone's documents
    #[arg(long)]
    zone: Option<String>,
    #[command(flatten)]
    client: ClientArgs,
}

pub(super) async fn run(args: &RevertArgs) -> Result<(), CliError> {
    if args.collection.starts_with(OWN_COLLECTIONS) {
        let why = "`knot.` collections are read-only: use their own commands, or `knot backup restore`";
        return Err(CliError::Usage(why.to_owned()));
    }

    let collection = Collection { zone: args.zone.clone(), name: args.collection.clone() };
    let (client, selection) = Selection::read(&Client::for_many_requests(&args.client)?, &collection, args).await?;
    let reverter = Reverter::new(&client, args);
    let mut report = Report::begin(&collection, args, &selection)?;

    // After an error, the documents in progress finish, so that the report has every write.
    let has_failed = Cell::new(false);
    let mut error = None;
    let mut outcomes = stream::iter(&selection.candidates)
        .take_while(|_| ready(!has_failed.get()))
        .map(|candidate| Box::pin(reverter.revert(candidate)))
        .buffered(DOCUMENTS_AT_ONCE);
    while let Some(outcome) = outcomes.next().await {
        if let Err(failure) = outcome.map_err(CliError::from).and_then(|outcome| report.add(outcome)) {
            has_failed.set(true);
            error.get_or_insert(failure);
        }
    }
    report.finish(&client, error).await
}

/// Parses a timestamp, or a duration before now, into Unix milliseconds.
fn parse_time(text: &str) -> Result<i64, String> {
    let now = Timestamp::now();
    let time = match parse_duration(text) {
        Ok(ago) => now.checked_sub(ago).ok(),
        Err(_) => text.parse().ok(),
    };
    let form = "give a time with its zone, such as 2026-12-29T09:30:00Z, or how long ago it was, such as 15m";
    let Some(time_ms @ 0..) = time.map(Timestamp::as_millisecond) else { return Err(form.to_owned()) };

    if time_ms > now.as_millisecond() + AHEAD_MS_MAX {
        return Err(format!("this time is in the future: it is {now:.0} on this machine"));
    }
    Ok(time_ms)
}
