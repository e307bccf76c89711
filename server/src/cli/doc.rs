//! `knot doc`: its command line, and the commands for one document.

mod files;
mod list;
mod watch;

use std::path::PathBuf;
use std::time::Duration;

use clap::{Args, Subcommand};
use hyper::{Method, StatusCode};
use knot_api::build;
use knot_api::changes::ChangesQuery;
use knot_api::documents::{
    BASE_HEADER, EditQuery, HistoryPage, HistoryQuery, INCREMENT, JSON_PATCH, ListQuery, MERGE_PATCH, ReadQuery,
    RecordedChange, WriteResult, collection_path, document_path,
};
use knot_engine::Wall;
use knot_formats::timestamp::rfc3339;
use serde::Deserialize;
use serde_json::{Value, json};

use super::bulk::{self, BulkCommand};
use super::client::{Ask, Client, ClientArgs, Reply};
use super::error::CliError;
use super::output::{abbreviated, number, print, print_pretty, print_table, printable, table};
use super::value::{document_body, json_body};
use super::versions;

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
        /// Save the document and its history as an Automerge file; - for stdout
        #[arg(long, value_name = "FILE", conflicts_with_all = ["conflicts", "at"])]
        automerge: Option<PathBuf>,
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
        /// Store the value of an Automerge file; - for stdin
        #[arg(long, value_name = "FILE", conflicts_with_all = ["value", "as_is"])]
        automerge: Option<PathBuf>,
        /// Do not unwrap `knot doc get --json` output
        #[arg(long)]
        as_is: bool,
        /// Name this write, so that repeating the command applies it once
        #[arg(long, value_name = "KEY")]
        idempotency_key: Option<String>,
        /// Delete the document after this time, such as 30s, unless it is written again; `never` keeps it
        #[arg(long, value_name = "DURATION")]
        ttl: Option<String>,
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
        /// Create a deleted or expired document again
        #[arg(long, conflicts_with = "json_patch")]
        recreate: bool,
        /// Like --ttl, but only if the patch creates the document
        #[arg(long, value_name = "DURATION", conflicts_with = "ttl")]
        initial_ttl: Option<String>,
        /// Name this write, so that repeating the command applies it once
        #[arg(long, value_name = "KEY")]
        idempotency_key: Option<String>,
        /// Delete the document after this time, such as 30s, unless it is written again; `never` keeps it
        #[arg(long, value_name = "DURATION")]
        ttl: Option<String>,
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
        /// Name this delete, so that repeating the command applies it once
        #[arg(long, value_name = "KEY", conflicts_with = "prefix")]
        idempotency_key: Option<String>,
        #[command(flatten)]
        options: WriteOptions,
        #[command(flatten)]
        client: ClientArgs,
    },
    /// List or query a collection
    #[command(after_help = LIST_EXAMPLES)]
    List {
        /// The collection
        collection: String,
        /// Filter by key prefix
        #[arg(long)]
        prefix: Option<String>,
        /// Filter by a condition, such as done.eq.false; repeat it for several
        #[arg(long = "where", value_name = "CONDITION")]
        conditions: Vec<String>,
        /// Show only documents that have conflicts, and where those are
        #[arg(long)]
        conflicts: bool,
        /// Sort by fields, such as due.desc,title [default: by key]
        #[arg(long, value_name = "FIELDS")]
        order: Option<String>,
        /// Show only these fields, such as title,address.city
        #[arg(long)]
        fields: Option<String>,
        /// Also count all matching documents
        #[arg(long)]
        count: bool,
        /// Start after this key; with --order, after the position that a partial list prints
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
        /// Filter by a condition, such as done.eq.false; repeat it for several
        #[arg(long = "where", value_name = "CONDITION")]
        conditions: Vec<String>,
        /// Show only documents that have conflicts
        #[arg(long)]
        conflicts: bool,
        /// Resume after this event; `now` skips the current state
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
    /// Internal: the child process of `knot doc put --automerge`
    #[command(name = files::PARSER_COMMAND, hide = true)]
    ParseAutomerge,
}

pub(super) const EXAMPLES: &str = "EXAMPLES:
  knot doc put users/ann '{\"name\": \"Ann\"}'
  knot doc get users/ann
  knot doc list users";
pub(super) const INCOMPLETE: &str =
    "documents may be missing, because this server is behind its cluster or has damaged data: see `knot status`";
const GET_EXAMPLES: &str = "EXAMPLES:
  knot doc get users/ann
  knot doc get users/ann --at 5f0c12
  knot doc get users/ann --automerge ann.automerge
  knot doc get spaces/one --zone au --conflicts";
const DIFF_EXAMPLES: &str = "EXAMPLES:
  knot doc diff users/ann 5f0c12
  knot doc diff users/ann 5f0c12 9a41 --json
`knot doc history users/ann` has the hashes.";
const PUT_EXAMPLES: &str = "EXAMPLES:
  knot doc put users/ann '{\"name\": \"Ann\"}'
  knot doc get users/ann --json | knot doc put users/anna
  knot doc put users/ann @ann.json --if-none-match '*'
  knot doc put users/ann @ann.json --replicas 2 --timeout 1000
  knot doc put users/ann --automerge ann.automerge
  knot doc put services/web-1 '{\"port\": 8080}' --ttl 30s";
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
  knot doc list users --prefix a --limit 20 --json
  knot doc list users --conflicts
  knot doc list todos --where done.eq.false --order due.desc --fields title,due";
const HISTORY_EXAMPLES: &str = "EXAMPLES:
  knot doc history users/ann";
const WATCH_EXAMPLES: &str = "EXAMPLES:
  knot doc watch
  knot doc watch users --prefix a --values --json
  knot doc watch todos --where done.eq.false --since now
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
    /// The version that you edited, or `none`; the write merges with all writes since
    #[arg(long, value_name = "ETAG")]
    base: Option<String>,
    /// Wait until W other servers have stored the write
    #[arg(long, value_name = "W")]
    replicas: Option<usize>,
    /// Replication timeout in milliseconds
    #[arg(long, value_name = "MS", requires = "replicas")]
    timeout: Option<u64>,
}

pub(super) async fn run(command: DocCommand) -> Result<(), CliError> {
    match command {
        DocCommand::Get { document, automerge: Some(file), client, .. } => files::save(&document, &file, &client).await,
        DocCommand::Get { document, conflicts, at, automerge: None, client } => {
            get(&document, conflicts, at, &client).await
        }
        DocCommand::Put { document, value, automerge, as_is, idempotency_key, ttl, options, client } => {
            let text = match automerge {
                Some(file) => files::read(&file)?,
                None => document_body(value.as_deref(), as_is)?,
            };
            let body = Body { media_type: "application/json", text };
            let mut query = options.query();
            query.ttl = ttl;
            let request = WriteRequest { method: Method::PUT, body: Some(body), idempotency_key, query };
            write(request, &document, &options, &client).await
        }
        DocCommand::Patch {
            document,
            patch,
            as_is,
            json_patch,
            increment,
            recreate,
            initial_ttl,
            idempotency_key,
            ttl,
            options,
            client,
        } => {
            // Only a merge patch can be the output of `knot doc get`, and need unwrapping.
            let body = if json_patch {
                Body { media_type: JSON_PATCH, text: json_body(patch.as_deref())? }
            } else if increment {
                Body { media_type: INCREMENT, text: json_body(patch.as_deref())? }
            } else {
                Body { media_type: MERGE_PATCH, text: document_body(patch.as_deref(), as_is)? }
            };

            let mut query = options.query();
            query.ttl = ttl;
            query.initial_ttl = initial_ttl;
            query.recreate = recreate;
            let request = WriteRequest { method: Method::PATCH, body: Some(body), idempotency_key, query };
            write(request, &document, &options, &client).await
        }
        DocCommand::ParseAutomerge => files::run_parser(),
        DocCommand::Bulk(command) => bulk::run(command).await,
        DocCommand::Delete { name, zone, many, options, client, .. } if many.prefix.is_some() => {
            bulk::delete::run(zone, name, &many, &options.query(), &client).await
        }
        DocCommand::Delete { name, zone, idempotency_key, options, client, .. } => {
            let document = Document { name: document_name(&name).map_err(CliError::Usage)?, zone };
            let request = WriteRequest { method: Method::DELETE, body: None, idempotency_key, query: options.query() };
            write(request, &document, &options, &client).await
        }
        DocCommand::List {
            collection,
            prefix,
            conditions,
            conflicts,
            order,
            fields,
            count,
            after,
            limit,
            zone,
            client,
        } => {
            let prefix = prefix.unwrap_or_default();
            let query = build!(ListQuery { prefix, conditions, conflicts, order, fields, count, after });
            list::run(&collection_path(zone.as_deref(), &collection), query, limit, &client).await
        }
        DocCommand::History { document, limit, before, client } => {
            let query = build!(HistoryQuery { limit, before });
            history(&document, &query, &client).await
        }
        DocCommand::Diff { document, from, to, client } => {
            versions::diff(&document.path(), &from, to.as_deref(), &client).await
        }
        DocCommand::Watch { collection, prefix, conditions, conflicts, since, values, once, client } => {
            let prefix = prefix.unwrap_or_default();
            let query = build!(ChangesQuery { collection, prefix, conditions, conflicts, since, values });
            watch::run(&query, once, &client).await
        }
    }
}

async fn get(document: &Document, conflicts: bool, at: Option<String>, args: &ClientArgs) -> Result<(), CliError> {
    let query = build!(ReadQuery { conflicts, at });
    let reply = Client::from_args(args)?.ask(Ask::new(Method::GET, document.path()).parameters(&query)?).await?;
    if !args.json {
        return print_pretty(&reply.body);
    }

    let mut answer = json!({"collection": document.name.collection, "key": document.name.key, "etag": reply.etag});
    match (answer.as_object_mut(), reply.body) {
        // With `--conflicts`, the body already has the document in its field `value`.
        (Some(answer), Value::Object(body)) if conflicts => answer.extend(body),
        (Some(answer), value) => {
            answer.insert("value".to_owned(), value);
        }
        (None, _) => {}
    }
    print(answer)
}

/// A put, patch or delete of one document.
struct WriteRequest {
    method: Method,
    body: Option<Body>,
    idempotency_key: Option<String>,
    query: EditQuery,
}

struct Body {
    media_type: &'static str,
    text: String,
}

/// Sends a write, and prints its effect. Fails if too few replicas confirm it, although it is stored.
async fn write(
    request: WriteRequest,
    document: &Document,
    options: &WriteOptions,
    args: &ClientArgs,
) -> Result<(), CliError> {
    let WriteRequest { method, body, idempotency_key, query } = request;
    let is_delete = method == Method::DELETE;
    let mut ask = Ask::new(method, document.path())
        .parameters(&query)?
        .header("idempotency-key", idempotency_key.as_deref())?
        .header(BASE_HEADER, options.base.as_deref())?
        .header("if-match", options.if_match.as_deref().map(quoted).as_deref())?
        .header("if-none-match", options.if_none_match.as_deref().map(quoted).as_deref())?
        .waiting(Duration::from_millis(options.timeout.unwrap_or(0)));
    if let Some(body) = body {
        ask = ask.body(body.media_type, body.text);
    }
    let reply = Client::from_args(args)?.ask(ask).await?;

    // The status says that the write is stored, so an unexpected body must not fail the command.
    let result = WriteResult::deserialize(&reply.body).ok();
    if args.json {
        print(&reply.body)?;
    } else {
        let effect = if is_delete { "deleted" } else { effect(result.as_ref()) };
        print_write(&document.name, effect, &reply, result.as_ref())?;
    }

    if reply.status == StatusCode::ACCEPTED {
        return Err(CliError::NotReplicated {
            held_by: result.map_or(0, |result| result.held_by as u64),
            wanted: options.replicas.unwrap_or(0),
        });
    }
    Ok(())
}

fn print_write(name: &DocumentName, effect: &str, reply: &Reply, result: Option<&WriteResult>) -> Result<(), CliError> {
    if let Some(total) = result.and_then(|result| result.total) {
        eprintln!("total: {total}");
    }

    let etag = reply.etag.as_deref().or(result.map(|result| result.etag.as_str())).unwrap_or("-");
    let DocumentName { collection, key } = name;
    print(format_args!("{collection}/{key} {effect} {}", printable(etag)))
}

/// The word for what a put or a patch has done.
fn effect(result: Option<&WriteResult>) -> &'static str {
    match result {
        Some(WriteResult { created: true, .. }) => "created",
        Some(WriteResult { changed: false, .. }) => "unchanged",
        _ => "changed",
    }
}

async fn history(document: &Document, query: &HistoryQuery, args: &ClientArgs) -> Result<(), CliError> {
    let client = Client::from_args(args)?;
    let body = client.ask(Ask::new(Method::GET, document.path() + "/history").parameters(query)?).await?.body;
    if args.json {
        return print(body);
    }

    let page: HistoryPage = client.view(&body)?;
    let mut shown = table(&["TIME", "KIND", "NODE", "SEQ", "HASH", "USER"]);
    for change in &page.data {
        shown.add_row(vec![
            if change.time == 0 { "-".into() } else { rfc3339(Wall(change.time)).into() },
            kind(change).into(),
            abbreviated(&change.node).into(),
            number(change.seq.to_string()),
            abbreviated(&change.hash).into(),
            printable(change.editor_name.as_deref().unwrap_or("-")).into(),
        ]);
    }
    print_table(shown)?;

    if let Some(next) = page.next {
        eprintln!("earlier changes: --before {next}");
    } else if page.start > 0 {
        eprintln!("the history begins here; earlier changes that were dropped after their retention: {}", page.start);
    }
    Ok(())
}

fn kind(change: &RecordedChange) -> String {
    let kind = printable(if change.expired { "expiry" } else { &change.kind });
    match change.quarantine {
        None => kind,
        Some(_) if change.dropped => format!("{kind}, dropped"),
        Some(_) => format!("{kind}, in quarantine"),
    }
}

impl WriteOptions {
    fn query(&self) -> EditQuery {
        let mut query = EditQuery::new(self.replicas, self.timeout);
        query.require_base = self.base.is_some();
        query
    }
}

impl Document {
    fn path(&self) -> String {
        document_path(self.zone.as_deref(), &self.name.collection, &self.name.key)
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
