//! `knot doc`.

use std::collections::BTreeSet;
use std::fmt::Display;
use std::time::Duration;

use clap::{Args, Subcommand};
use http_body_util::BodyExt;
use hyper::body::{Body, Frame};
use hyper::{Method, StatusCode};
use knot_http::api::path::encode;
use serde_json::{Value, json};
use tokio::time::timeout;

use super::bulk::{self, BulkCommand, collection_path};
use super::client::{Ask, Client, ClientArgs, Reply, with_query};
use super::error::CliError;
use super::events::{Event, Reader};
use super::output::{
    number, print, print_pretty, print_streamed, print_table, printable, shortened, table, text, time,
};
use super::value::{document_body, json_body};
use super::versions;

/// The server's page limit.
const PAGE_MAX: usize = 1000;
/// Three missed heartbeats.
const SILENCE_MAX: Duration = Duration::from_secs(45);
const VALUE_CHARACTERS: usize = 60;

#[derive(Debug, Subcommand)]
pub(super) enum DocCommand {
    /// Print a document
    #[command(after_help = GET_EXAMPLES)]
    Get {
        #[command(flatten)]
        document: Document,
        /// Show conflicting values
        #[arg(long)]
        conflicts: bool,
        /// Read the version at this hash or prefix
        #[arg(long, value_name = "HASH", conflicts_with = "conflicts")]
        at: Option<String>,
        #[command(flatten)]
        client: ClientArgs,
    },
    /// Create or replace a document
    #[command(after_help = PUT_EXAMPLES)]
    Put {
        #[command(flatten)]
        document: Document,
        /// JSON, @FILE, or - for stdin [default: -]; accepts `knot doc get --json` output
        value: Option<String>,
        /// Do not unwrap `knot doc get --json` output
        #[arg(long)]
        as_is: bool,
        /// Name this write, so that repeating the command applies it once
        #[arg(long, value_name = "KEY")]
        idempotency_key: Option<String>,
        #[command(flatten)]
        options: WriteOptions,
        #[command(flatten)]
        client: ClientArgs,
    },
    /// Update part of a document
    #[command(after_help = PATCH_EXAMPLES)]
    Patch {
        #[command(flatten)]
        document: Document,
        /// A merge patch (RFC 7396) as JSON, @FILE, or - for stdin [default: -]
        patch: Option<String>,
        /// Do not unwrap `knot doc get --json` output
        #[arg(long)]
        as_is: bool,
        /// Apply a JSON Patch (RFC 6902)
        #[arg(long)]
        json_patch: bool,
        /// Apply an increment: {"pointer": "/visits", "by": 1}
        #[arg(long, conflicts_with = "json_patch")]
        increment: bool,
        /// Name this write, so that repeating the command applies it once
        #[arg(long, value_name = "KEY")]
        idempotency_key: Option<String>,
        #[command(flatten)]
        options: WriteOptions,
        #[command(flatten)]
        client: ClientArgs,
    },
    /// Delete a document, or all with a key prefix
    #[command(after_help = DELETE_EXAMPLES)]
    Delete {
        /// The document; with --prefix, the collection
        #[arg(value_name = "COLLECTION/KEY")]
        name: String,
        /// Use this zone's documents
        #[arg(long)]
        zone: Option<String>,
        #[command(flatten)]
        many: bulk::delete::PrefixArgs,
        #[command(flatten)]
        options: WriteOptions,
        #[command(flatten)]
        client: ClientArgs,
    },
    /// List a collection in key order
    #[command(after_help = LIST_EXAMPLES)]
    List {
        /// The collection
        collection: String,
        /// Filter by key prefix
        #[arg(long)]
        prefix: Option<String>,
        /// Start after this key
        #[arg(long, value_name = "KEY")]
        after: Option<String>,
        /// Maximum number of documents
        #[arg(long, default_value_t = 100, value_parser = clap::value_parser!(u32).range(1..))]
        limit: u32,
        /// Use this zone's documents
        #[arg(long)]
        zone: Option<String>,
        #[command(flatten)]
        client: ClientArgs,
    },
    /// Show a document's history
    #[command(after_help = HISTORY_EXAMPLES)]
    History {
        #[command(flatten)]
        document: Document,
        /// Show only the latest COUNT changes
        #[arg(long, value_name = "COUNT", value_parser = clap::value_parser!(u32).range(1..=1000))]
        limit: Option<u32>,
        /// Show changes before this number, printed after a partial list
        #[arg(long, value_name = "NUMBER")]
        before: Option<u32>,
        #[command(flatten)]
        client: ClientArgs,
    },
    /// Compare two versions of a document
    #[command(after_help = DIFF_EXAMPLES)]
    Diff {
        #[command(flatten)]
        document: Document,
        /// Change hash or prefix
        #[arg(value_name = "FROM")]
        from: String,
        /// Change hash or prefix [default: current version]
        #[arg(value_name = "TO")]
        to: Option<String>,
        #[command(flatten)]
        client: ClientArgs,
    },
    /// Stream committed changes
    #[command(after_help = WATCH_EXAMPLES)]
    Watch {
        /// Only this collection
        collection: Option<String>,
        /// Filter by key prefix
        #[arg(long)]
        prefix: Option<String>,
        /// Resume after this event
        #[arg(long, value_name = "ID")]
        since: Option<String>,
        /// Show values too
        #[arg(long)]
        values: bool,
        /// Exit after the current state
        #[arg(long)]
        once: bool,
        #[command(flatten)]
        client: ClientArgs,
    },
    #[command(flatten)]
    Bulk(BulkCommand),
}

pub(super) const EXAMPLES: &str = "EXAMPLES:
  knot doc put users/ann '{\"name\": \"Ann\"}'
  knot doc get users/ann
  knot doc list users";
const GET_EXAMPLES: &str = "EXAMPLES:
  knot doc get users/ann
  knot doc get users/ann --at 5f0c12
  knot doc get spaces/one --zone au --conflicts";
const DIFF_EXAMPLES: &str = "EXAMPLES:
  knot doc diff users/ann 5f0c12
  knot doc diff users/ann 5f0c12 9a41 --json
`knot doc history users/ann` has the hashes.";
const PUT_EXAMPLES: &str = "EXAMPLES:
  knot doc put users/ann '{\"name\": \"Ann\"}'
  knot doc get users/ann --json | knot doc put users/anna
  knot doc put users/ann @ann.json --if-none-match '*'
  knot doc put users/ann @ann.json --replicas 2 --timeout 1000";
const PATCH_EXAMPLES: &str = "EXAMPLES:
  knot doc patch users/ann '{\"email\": \"ann@example.org\"}'
  knot doc patch users/ann --json-patch '[{\"op\": \"remove\", \"path\": \"/email\"}]'
  knot doc patch users/ann --increment '{\"pointer\": \"/visits\", \"by\": 1}'";
const DELETE_EXAMPLES: &str = "EXAMPLES:
  knot doc delete users/ann
  knot doc delete users --prefix test-
  knot doc delete users/ann --if-match 5f0c9a...";
const LIST_EXAMPLES: &str = "EXAMPLES:
  knot doc list users
  knot doc list users --prefix a --limit 20 --json";
const HISTORY_EXAMPLES: &str = "EXAMPLES:
  knot doc history users/ann";
const WATCH_EXAMPLES: &str = "EXAMPLES:
  knot doc watch
  knot doc watch users --prefix a --values --json
  knot doc watch users --once";

/// Selects a document.
#[derive(Args, Debug)]
pub(super) struct Document {
    /// The document, as collection/key
    #[arg(value_name = "COLLECTION/KEY", value_parser = document_name)]
    name: DocumentName,
    /// Use this zone's documents
    #[arg(long)]
    zone: Option<String>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
struct DocumentName {
    collection: String,
    key: String,
}

/// Write preconditions and replication.
#[derive(Args, Debug)]
pub(super) struct WriteOptions {
    /// Only if the document has this etag, or exists (*)
    #[arg(long, value_name = "ETAG")]
    if_match: Option<String>,
    /// Only if the etag differs, or the document does not exist (*)
    #[arg(long, value_name = "ETAG")]
    if_none_match: Option<String>,
    /// Wait until W other servers have stored the write
    #[arg(long, value_name = "W")]
    replicas: Option<usize>,
    /// Replication timeout in milliseconds
    #[arg(long, value_name = "MS", requires = "replicas")]
    timeout: Option<u64>,
}

pub(super) async fn run(command: DocCommand) -> Result<(), CliError> {
    match command {
        DocCommand::Get { document, conflicts, at, client } => get(&document, conflicts, at, &client).await,
        DocCommand::Put { document, value, as_is, idempotency_key, options, client } => {
            let body = document_body(value.as_deref(), as_is)?;
            write(Method::PUT, Some(("application/json", body)), idempotency_key, &document, &options, &client).await
        }
        DocCommand::Patch { document, patch, as_is, json_patch, increment, idempotency_key, options, client } => {
            let (kind, is_whole) = match (json_patch, increment) {
                (true, _) => ("application/json-patch+json", true),
                (false, true) => ("application/vnd.knot.increment+json", true),
                (false, false) => ("application/merge-patch+json", as_is),
            };
            let patch = patch.as_deref();
            let body = if is_whole { json_body(patch)? } else { document_body(patch, false)? };
            write(Method::PATCH, Some((kind, body)), idempotency_key, &document, &options, &client).await
        }
        DocCommand::Bulk(command) => bulk::run(command).await,
        DocCommand::Delete { name, zone, many, options, client } if many.prefix.is_some() => {
            bulk::delete::run((zone, name), &many, &options.query(), &client).await
        }
        DocCommand::Delete { name, zone, options, client, .. } => {
            let document = Document { name: document_name(&name).map_err(CliError::Usage)?, zone };
            write(Method::DELETE, None, None, &document, &options, &client).await
        }
        DocCommand::List { collection, prefix, after, limit, zone, client } => {
            let path = collection_path(zone.as_deref(), &collection);
            list(&path, prefix, after, limit, &client).await
        }
        DocCommand::History { document, limit, before, client } => history(&document, [limit, before], &client).await,
        DocCommand::Diff { document, from, to, client } => {
            versions::diff(&document.path(), &from, to.as_deref(), &client).await
        }
        DocCommand::Watch { collection, prefix, since, values, once, client } => {
            let path = with_query(
                "/api/changes",
                &[
                    ("since", since),
                    ("collection", collection),
                    ("prefix", prefix),
                    ("values", values.then(|| "true".to_owned())),
                ],
            );
            watch(path, once, &client).await
        }
    }
}

async fn get(document: &Document, conflicts: bool, at: Option<String>, args: &ClientArgs) -> Result<(), CliError> {
    let path = with_query(&document.path(), &[("conflicts", conflicts.then(|| "true".to_owned())), ("at", at)]);
    let reply = Client::from_args(args)?.ask(Ask::new(Method::GET, path)).await?;
    if !args.json {
        return print_pretty(&reply.body);
    }
    let mut answer = json!({"collection": document.name.collection, "key": document.name.key, "etag": reply.etag});
    match (answer.as_object_mut(), reply.body) {
        (Some(answer), Value::Object(body)) if conflicts => answer.extend(body),
        (Some(answer), value) => {
            answer.insert("value".to_owned(), value);
        }
        (None, _) => {}
    }
    print(answer)
}

async fn write(
    method: Method,
    body: Option<(&'static str, String)>,
    idempotency_key: Option<String>,
    document: &Document,
    options: &WriteOptions,
    args: &ClientArgs,
) -> Result<(), CliError> {
    let deleting = method == Method::DELETE;
    let path = with_query(&document.path(), &options.query());
    let mut ask = Ask::new(method, path)
        .header("idempotency-key", idempotency_key.as_deref())?
        .header("if-match", options.if_match.as_deref().map(quoted).as_deref())?
        .header("if-none-match", options.if_none_match.as_deref().map(quoted).as_deref())?
        .waiting(Duration::from_millis(options.timeout.unwrap_or(0)));
    if let Some((kind, body)) = body {
        ask = ask.body(kind, body);
    }
    let reply = Client::from_args(args)?.ask(ask).await?;
    if args.json {
        print(&reply.body)?;
    } else {
        print(written(document, deleting, &reply))?;
    }
    if reply.status == StatusCode::ACCEPTED {
        return Err(CliError::NotReplicated {
            held_by: reply.body.get("held_by").and_then(Value::as_u64).unwrap_or(0),
            wanted: options.replicas.unwrap_or(0),
        });
    }
    Ok(())
}

fn written(document: &Document, deleting: bool, reply: &Reply) -> String {
    let flag = |name: &str| reply.body.get(name).and_then(Value::as_bool);
    let what = if deleting {
        "deleted"
    } else if flag("created") == Some(true) {
        "created"
    } else if flag("changed") == Some(false) {
        "unchanged"
    } else {
        "changed"
    };
    let etag = reply.etag.clone().unwrap_or_else(|| text(&reply.body, "etag"));
    format!("{}/{} {what} {}", document.name.collection, document.name.key, printable(&etag))
}

async fn list(
    path: &str,
    prefix: Option<String>,
    mut after: Option<String>,
    limit: u32,
    args: &ClientArgs,
) -> Result<(), CliError> {
    let client = Client::from_args(args)?;
    let limit = usize::try_from(limit).unwrap_or(usize::MAX);
    let mut rows = Vec::new();
    let mut damaged = BTreeSet::new();
    loop {
        let parameters = [
            ("prefix", prefix.clone()),
            ("after", after.clone()),
            ("limit", Some((limit - rows.len()).min(PAGE_MAX).to_string())),
        ];
        let mut page = client.ask(Ask::new(Method::GET, with_query(path, &parameters))).await?.body;
        let Some(data) = page.get_mut("data").and_then(Value::as_array_mut) else {
            return Err(client.malformed("a page has no `data`".to_owned()).into());
        };
        let got = data.len();
        rows.append(data);
        let keys = page.get("damaged").and_then(Value::as_array).into_iter().flatten();
        damaged.extend(keys.filter_map(Value::as_str).map(printable));
        after = page.get("next").and_then(Value::as_str).map(str::to_owned);
        if after.is_none() || got == 0 || rows.len() >= limit {
            break;
        }
    }
    for key in damaged {
        eprintln!("{key} is damaged on this server and left out: see `knot cluster damaged list`");
    }
    if args.json {
        return print(json!({"data": rows, "next": after}));
    }
    let mut shown = table(&["KEY", "MODIFIED", "ETAG", "VALUE"]);
    for row in &rows {
        let value = shortened(&text(row, "value"), VALUE_CHARACTERS);
        shown.add_row([text(row, "key"), text(row, "modified"), shortened(&text(row, "etag"), 12), value]);
    }
    print_table(shown)?;
    if let Some(after) = after {
        eprintln!("more results: continue with --after '{}'", printable(&after));
    }
    Ok(())
}

async fn history(document: &Document, part: [Option<u32>; 2], args: &ClientArgs) -> Result<(), CliError> {
    let client = Client::from_args(args)?;
    let [limit, before] = part.map(|number| number.map(|number| number.to_string()));
    let path = with_query(&format!("{}/history", document.path()), &[("limit", limit), ("before", before)]);
    let body = client.ask(Ask::new(Method::GET, path)).await?.body;
    if args.json {
        return print(body);
    }
    let Some(rows) = body.get("data").and_then(Value::as_array) else {
        return Err(client.malformed("the history has no `data`".to_owned()).into());
    };
    let mut shown = table(&["TIME", "KIND", "NODE", "SEQ", "HASH", "USER"]);
    for row in rows {
        let (node, hash) = (shortened(&text(row, "node"), 12), shortened(&text(row, "hash"), 12));
        let user = text(row, "editor_name");
        shown.add_row(vec![
            time(row).into(),
            kind(row).into(),
            node.into(),
            number(text(row, "seq")),
            hash.into(),
            user.into(),
        ]);
    }
    print_table(shown)?;
    if let Some(next) = body.get("next").and_then(Value::as_u64) {
        eprintln!("earlier changes: --before {next}");
    } else if let Some(start @ 1..) = body.get("start").and_then(Value::as_u64) {
        eprintln!("the history begins here; earlier changes that were dropped after their retention: {start}");
    }
    Ok(())
}

fn kind(row: &Value) -> String {
    let kind = text(row, "kind");
    match row.get("quarantine").and_then(Value::as_str) {
        None => kind,
        Some(_) if row.get("dropped").and_then(Value::as_bool) == Some(true) => format!("{kind}, dropped"),
        Some(_) => format!("{kind}, in quarantine"),
    }
}

async fn watch(path: String, once: bool, args: &ClientArgs) -> Result<(), CliError> {
    let client = Client::from_args(args)?;
    let mut answer = client.send(Ask::new(Method::GET, path)).await?;
    let mut reader = Reader::default();
    let mut last = None;
    while let Some(frame) = next_frame(&mut answer.body).await.map_err(|reason| ended(reason, &last))? {
        let Ok(bytes) = frame.into_data() else {
            continue;
        };
        let events = reader.read(&bytes).map_err(|_| client.malformed("the feed is no stream of events".to_owned()))?;
        for event in events {
            if event.name == "snapshot-end" && once {
                if let Some(id) = event.id.or(last) {
                    eprintln!("later changes: --since {}", printable(&id));
                }
                return Ok(());
            }
            if event.name == "reset" && event.id.is_none() {
                return Err(ended("this reader was too far behind, or the server is overloaded".to_owned(), &last));
            }
            show(&event, args.json)?;
            last = event.id.or(last);
        }
    }
    Err(ended("the server closed it".to_owned(), &last))
}

async fn next_frame<B>(feed: &mut B) -> Result<Option<Frame<B::Data>>, String>
where
    B: Body<Error: Display> + Unpin,
{
    match timeout(SILENCE_MAX, feed.frame()).await {
        Ok(frame) => frame.transpose().map_err(|error| error.to_string()),
        Err(_) => Err(format!("the server has sent nothing for {} s, not even a heartbeat", SILENCE_MAX.as_secs())),
    }
}

fn show(event: &Event, as_json: bool) -> Result<(), CliError> {
    match event.name.as_str() {
        "change" if as_json => {
            let mut change: Value = serde_json::from_str(&event.data).unwrap_or_default();
            if let (Some(change), Some(id)) = (change.as_object_mut(), &event.id) {
                change.insert("id".to_owned(), id.as_str().into());
            }
            print_streamed(change)
        }
        "change" => print_streamed(change_line(&event.data)),
        "reset" => {
            eprintln!(
                "the feed starts over: {}",
                text(&serde_json::from_str(&event.data).unwrap_or_default(), "reason")
            );
            Ok(())
        }
        // Markers, heartbeats and unknown events.
        _ => Ok(()),
    }
}

fn change_line(data: &str) -> String {
    let change: Value = serde_json::from_str(data).unwrap_or_default();
    let deleted = change.get("deleted").and_then(Value::as_bool) == Some(true);
    let state = if deleted { "deleted".to_owned() } else { shortened(&text(&change, "etag"), 12) };
    let value = change.get("value").map(|value| format!("  {value}")).unwrap_or_default();
    let (scope, collection, key) = (text(&change, "scope"), text(&change, "collection"), text(&change, "key"));
    format!("{}  {scope}  {collection}/{key}  {state}{value}", text(&change, "sequence"))
}

fn ended(reason: String, last: &Option<String>) -> CliError {
    CliError::WatchEnded { reason, last: last.as_deref().map(printable) }
}

impl WriteOptions {
    fn query(&self) -> [(&'static str, Option<String>); 2] {
        [("w", self.replicas.map(|w| w.to_string())), ("timeout", self.timeout.map(|ms| ms.to_string()))]
    }
}

impl Document {
    fn path(&self) -> String {
        format!("{}/{}", collection_path(self.zone.as_deref(), &self.name.collection), encode(&self.name.key))
    }
}

fn document_name(text: &str) -> Result<DocumentName, String> {
    match text.split_once('/') {
        Some((collection, key)) if !collection.is_empty() && !key.is_empty() => {
            Ok(DocumentName { collection: collection.to_owned(), key: key.to_owned() })
        }
        _ => Err("a document is named collection/key, such as users/ann".to_owned()),
    }
}

/// Quotes a bare etag.
fn quoted(etag: &str) -> String {
    if etag == "*" || etag.contains('"') { etag.to_owned() } else { format!("\"{etag}\"") }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use http_body_util::{Full, StreamBody};

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_feed_without_heartbeats_ends_with_the_reason() {
        let silent = futures_util::stream::pending::<Result<Frame<Bytes>, std::io::Error>>();
        let reason = next_frame(&mut StreamBody::new(silent)).await.expect_err("nothing came");
        assert!(reason.contains("sent nothing for 45 s"), "{reason}");
        let mut feed = Full::new(Bytes::from_static(b"event"));
        assert!(next_frame(&mut feed).await.expect("it came").is_some());
        assert!(next_frame(&mut feed).await.expect("it has ended").is_none());
    }
}
