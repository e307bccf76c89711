//! Plays the cases that all clients share. `clients/cases/README.md` describes them.

use std::collections::BTreeMap;
use std::fs;
use std::net::{Ipv4Addr, SocketAddr};
use std::path::Path;
use std::time::Duration;

use futures_util::future::join_all;
use knot_api::bulk::{self, BulkQuery};
use knot_api::changes::FeedEvent;
use knot_api::documents::{ListQuery, collection_path};
use knot_client::{ApiRequest, ChangeFeed, Client, Collection, Error, ErrorKind, Field, Method, Query, Write};
use serde::Deserialize;
use serde::de::DeserializeOwned;
use serde_json::{Map, Value, json};
use steps::client::{run, start};
use support::{START_TIMEOUT, Server, Setup, TOKEN};
use tokio::net::TcpSocket;
use tokio::time::timeout;

use super::proxy::FaultProxy;

const CASE_TIMEOUT: Duration = Duration::from_secs(120);
const REPLICAS_TIMEOUT_MS: u64 = 30_000;

type Object = Map<String, Value>;

#[test]
fn the_client_passes_the_cases_of_all_clients() {
    let mut c = Server::prepare(Setup { name: "c".to_owned(), ..Setup::cluster(&["us"]).remove(0) });
    c.spawn();
    let [a, b] = start(["au", "gb"]);
    c.wait_until_ready();

    // A socket that does not listen refuses connections, and keeps other programs from its port.
    let refusing = TcpSocket::new_v4().unwrap();
    refusing.bind((Ipv4Addr::LOCALHOST, 0).into()).unwrap();

    run(async {
        let cases = read_cases().into_iter().enumerate().map(|(number, (name, steps))| {
            let case = Case::new(format!("case-{number}"), [&a, &b, &c], refusing.local_addr().unwrap());
            // A task of its own lets the other cases finish if this one panics.
            let task = tokio::spawn(timeout(CASE_TIMEOUT, Box::pin(case.play(steps))));
            async move {
                match task.await {
                    Ok(Ok(())) => None,
                    Ok(Err(elapsed)) => Some(format!("{name}: {elapsed}")),
                    Err(panic) => Some(format!("{name}: {panic}")),
                }
            }
        });
        let failures: Vec<String> = join_all(cases).await.into_iter().flatten().collect();
        assert!(failures.is_empty(), "\n{}\n", failures.join("\n"));
    });
}

fn read_cases() -> Vec<(String, Vec<Value>)> {
    let mut cases = Vec::new();
    for path in support::files_in(&Path::new(env!("CARGO_MANIFEST_DIR")).join("../clients/cases")) {
        if path.extension().is_some_and(|extension| extension == "json") {
            let file: BTreeMap<String, Vec<Value>> = serde_json::from_slice(&fs::read(path).unwrap()).unwrap();
            cases.extend(file);
        }
    }
    assert!(!cases.is_empty());
    cases
}

/// The fields of a step that the runner has not used yet.
struct Step(Object);

impl Step {
    fn optional<T: DeserializeOwned>(&mut self, name: &str) -> Option<T> {
        self.0.remove(name).map(|value| serde_json::from_value(value).unwrap())
    }

    fn required<T: DeserializeOwned>(&mut self, name: &str) -> T {
        self.optional(name).unwrap_or_else(|| panic!("the step lacks `{name}`"))
    }

    fn text(&mut self, name: &str) -> String {
        self.required(name)
    }

    fn flag(&mut self, name: &str) -> bool {
        self.optional(name).unwrap_or(false)
    }
}

#[derive(Deserialize)]
#[serde(untagged, deny_unknown_fields)]
enum Where {
    Text(String),
    Equals { field: Vec<String>, equals: Value },
    StartsWith { field: Vec<String>, starts_with: String },
}

struct Case {
    collection: String,
    urls: BTreeMap<&'static str, String>,
    proxies: BTreeMap<&'static str, FaultProxy>,
    clients: BTreeMap<String, Client>,
    feed: Option<ChangeFeed>,
    /// The outcomes that have a name.
    outcomes: BTreeMap<String, Value>,
}

impl Case {
    fn new(collection: String, [a, b, c]: [&Server; 3], refusing: SocketAddr) -> Self {
        let proxies =
            [("proxy-a", a), ("proxy-b", b)].map(|(name, server)| (name, FaultProxy::start(server.address())));
        let mut urls = BTreeMap::from([("a", a), ("b", b), ("c", c)].map(|(name, server)| (name, server.setup.url())));
        urls.extend(proxies.iter().map(|(name, proxy)| (*name, proxy.url.clone())));
        urls.insert("refusing", format!("http://{refusing}"));

        let clients = ["main", "other"].map(|name| (name.to_owned(), steps::client::client(&[a])));
        Self {
            collection,
            urls,
            proxies: proxies.into(),
            clients: clients.into(),
            feed: None,
            outcomes: BTreeMap::new(),
        }
    }

    async fn play(mut self, steps: Vec<Value>) {
        for written in steps {
            let mut step = Step(serde_json::from_value(self.substitute(written.clone())).unwrap());
            let expected: Object = step.optional("expect").unwrap_or_default();
            let name: Option<String> = step.optional("as");

            let outcome = match Box::pin(self.perform(&mut step)).await {
                Ok(outcome) => outcome,
                Err(error) if expected.contains_key("error") => describe_error(&error),
                Err(error) => panic!("{written} failed: {error}"),
            };
            assert!(step.0.is_empty(), "{written} has unknown fields: {:?}", step.0.keys().collect::<Vec<_>>());
            for (field, value) in &expected {
                assert!(outcome.get(field) == Some(value), "{written} gave another `{field}`: {outcome}");
            }

            if let Some(name) = name {
                self.outcomes.insert(name, outcome);
            }
        }
    }

    /// Replaces each `$NAME.FIELD`.
    fn substitute(&self, value: Value) -> Value {
        if let Some(reference) = value.as_str().and_then(|text| text.strip_prefix('$')) {
            let (name, field) = reference.split_once('.').unwrap();
            return self.outcomes[name].get(field).unwrap().clone();
        }
        let Value::Object(fields) = value else { return value };
        fields.into_iter().map(|(name, value)| (name, self.substitute(value))).collect()
    }

    /// Takes the fields that it knows out of `step` before any call can fail.
    async fn perform(&mut self, step: &mut Step) -> Result<Value, Error> {
        let client_name = step.optional("client").unwrap_or_else(|| "main".to_owned());
        let client = self.clients[&client_name].clone();

        match step.text("do").as_str() {
            "connect" => {
                let servers: Vec<String> = step.required("servers");
                let token = step.optional("token").unwrap_or_else(|| TOKEN.to_owned());
                let urls = servers.iter().map(|name| &self.urls[name.as_str()]);
                self.clients.insert(client_name, Client::builder().servers(urls).token(token).build()?);
            }
            "fault" => {
                let proxy = &self.proxies[step.text("proxy").as_str()];
                proxy.set(serde_json::from_value(std::mem::take(&mut step.0).into()).unwrap());
            }
            "export-token" => return Ok(json!({"token": client.causal_token().encode()})),
            "import-token" => client.import_causal_token(&step.text("token").parse()?),
            "drop-token" => client.drop_causal_token(),
            "open-feed" => {
                let mut query = selection(step).to_changes(&self.collection);
                query.since = step.optional("since");
                self.feed = Some(client.changes(&query).await?);
            }
            "read-feed" => return read_feed(self.feed.as_mut().unwrap(), step.required("until")).await,
            "import" => return import(&client, &self.collection, step).await,
            action => {
                let mut documents = client.collection(&self.collection);
                if let Some(zone) = step.optional::<String>("zone") {
                    documents = documents.in_zone(zone);
                }
                return call(&documents, action, step).await;
            }
        }
        Ok(json!({}))
    }
}

async fn call(documents: &Collection, action: &str, step: &mut Step) -> Result<Value, Error> {
    match action {
        "get" => {
            let found = documents.get::<Value>(&step.text("key")).await?;
            let (value, etag) = found.map(|found| (found.value, found.etag)).unzip();
            Ok(json!({"value": value, "etag": etag}))
        }
        "get-many" => {
            let found = documents.get_many::<Value>(step.required::<Vec<String>>("keys")).await?;
            Ok(json!({"values": found.into_iter().map(|(key, found)| (key, found.value)).collect::<Object>()}))
        }
        "put" => write(documents.put(&step.text("key"), &step.required::<Value>("value")), step).await,
        "merge" => write(documents.merge(&step.text("key"), &step.required::<Value>("value")), step).await,
        "patch" => write(documents.patch(&step.text("key"), &step.required::<Value>("value")), step).await,
        "increment" => {
            write(documents.increment(&step.text("key"), &step.text("pointer"), step.required("by")), step).await
        }
        "delete" => write(documents.delete(&step.text("key")), step).await,
        "count" => Ok(json!({"count": documents.count(&selection(step)).await?})),
        "list" => {
            let mut pages = documents.list::<Value>(&list_query(step));
            let mut rows = Vec::new();
            while let Some(page) = pages.next().await? {
                rows.extend(page.data.into_iter().map(|row| (row.key, row.value)));
            }
            let (keys, values): (Vec<_>, Vec<_>) = rows.into_iter().unzip();
            Ok(json!({"keys": keys, "values": values}))
        }
        "page" => {
            let mut query = list_query(step);
            query.after = step.optional("after");
            query.count = step.flag("count");
            let page = documents.list::<Value>(&query).next().await?.unwrap();
            let keys: Vec<_> = page.data.into_iter().map(|row| row.key).collect();
            Ok(json!({"keys": keys, "next": page.next, "count": page.count}))
        }
        _ => panic!("the step `{action}` is unknown"),
    }
}

async fn write(mut write: Write, step: &mut Step) -> Result<Value, Error> {
    if let Some(etag) = step.optional::<String>("if_match") {
        write = if etag == "*" { write.if_exists() } else { write.if_match(&etag) };
    }
    if step.flag("if_absent") {
        write = write.if_absent();
    }
    if let Some(base) = step.optional::<String>("base") {
        write = if base == "none" { write.base_absent() } else { write.base(&base) };
    }
    if let Some(key) = step.optional::<String>("idempotency_key") {
        write = write.idempotency_key(&key);
    }
    if step.flag("recreate") {
        write = write.recreate();
    }
    if let Some(ttl_s) = step.optional("ttl_s") {
        write = write.ttl(Duration::from_secs(ttl_s));
    }
    if let Some(replicas) = step.optional("replicas") {
        let timeout_ms = step.optional("replicas_timeout_ms").unwrap_or(REPLICAS_TIMEOUT_MS);
        write = write.replicas(replicas, Duration::from_millis(timeout_ms));
    }
    if step.flag("retry") {
        write = write.retries(2);
    }

    let written = write.await?;
    Ok(json!({
        "etag": written.etag,
        "created": written.created,
        "changed": written.changed,
        "held_by": written.held_by,
        "replicated": written.replicated,
        "total": written.total,
        "base": written.base,
    }))
}

/// This client has no method for imports. Its documentation says to use `send`, and to import the last line's token.
async fn import(client: &Client, collection: &str, step: &mut Step) -> Result<Value, Error> {
    let mut query = BulkQuery::default();
    query.key = step.optional("key");
    query.errors_only = true;
    let request = ApiRequest::new(Method::POST, collection_path(None, collection)).query(&query)?;
    let response = client.send(request.body("text/plain", step.text("text"))).await?;

    let (failures, summary) = bulk::parse_response(&response.into_body().read(START_TIMEOUT).await?).unwrap();
    if let Some(token) = &summary.causal {
        client.import_causal_token(&token.parse()?);
    }
    let failures: Vec<_> =
        failures.iter().map(|record| json!({"line": record.line, "status": record.status})).collect();
    Ok(json!({
        "created": summary.created,
        "changed": summary.changed,
        "unchanged": summary.unchanged,
        "deleted": summary.deleted,
        "failed": summary.failed,
        "failures": failures,
    }))
}

async fn read_feed(feed: &mut ChangeFeed, until: Vec<Value>) -> Result<Value, Error> {
    let mut events: Vec<Vec<Value>> = Vec::new();
    while !events.last().is_some_and(|event| event.starts_with(&until)) {
        let event = feed.next().await.unwrap()?;
        events.push(match &event {
            FeedEvent::Heartbeat(_) => continue,
            FeedEvent::Change(change) if change.deleted => vec![json!("delete"), json!(change.key)],
            FeedEvent::Change(change) => vec![json!("change"), json!(change.key), json!(change.value)],
            FeedEvent::Leave(change) => vec![json!("leave"), json!(change.key)],
            FeedEvent::SnapshotEnd(_) | FeedEvent::Reset(_) | _ => vec![json!(event.name())],
        });
    }
    Ok(json!({"events": events, "position": feed.position()}))
}

fn selection(step: &mut Step) -> Query {
    let mut query = Query::new().prefix(step.optional::<String>("prefix").unwrap_or_default());
    if step.flag("conflicts") {
        query = query.with_conflicts();
    }
    for condition in step.optional::<Vec<Where>>("where").unwrap_or_default() {
        query = match condition {
            Where::Text(text) => query.matching_text(text),
            Where::Equals { field, equals } => query.matching(Field::from_names(field).eq(equals)),
            Where::StartsWith { field, starts_with } => {
                query.matching(Field::from_names(field).starts_with(&starts_with))
            }
        };
    }
    query
}

fn list_query(step: &mut Step) -> ListQuery {
    let mut query = selection(step).to_list();
    query.order = step.optional("order");
    query.fields = step.optional("fields");
    query.limit = step.optional("limit");
    query
}

fn describe_error(error: &Error) -> Value {
    let body = error.response().and_then(|response| response.body.clone()).unwrap_or_default();
    json!({"error": kebab_case(error.kind()), "etag": body.etag, "base": body.base})
}

/// Writes `NotFound` as `not-found`.
fn kebab_case(kind: ErrorKind) -> String {
    let mut name = String::new();
    for letter in format!("{kind:?}").chars() {
        if letter.is_uppercase() && !name.is_empty() {
            name.push('-');
        }
        name.push(letter.to_ascii_lowercase());
    }
    name
}
