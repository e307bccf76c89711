//! What the tests in `client` share across tiers.

use knot_api::changes::{ChangesQuery, FeedEvent};
use knot_api::documents::{HistoryQuery, ListQuery};
use knot_client::{ChangeFeed, Client, ClientBuilder, Error, ErrorKind};
use serde_json::{Value, json};
use support::{START_TIMEOUT, Server, Setup, TOKEN, cluster};
use tokio::runtime::Runtime;
use tokio::time::timeout;

pub fn start<const N: usize>(zones: [&str; N]) -> [Server; N] {
    cluster::start(Setup::cluster(&zones)).try_into().unwrap()
}

pub fn builder(servers: &[&Server]) -> ClientBuilder {
    Client::builder().servers(servers.iter().map(|server| server.setup.url())).token(TOKEN)
}

pub fn client(servers: &[&Server]) -> Client {
    builder(servers).build().unwrap()
}

/// Its threads keep running while the test blocks on a server process.
pub fn runtime() -> Runtime {
    tokio::runtime::Builder::new_multi_thread().worker_threads(2).enable_all().build().unwrap()
}

pub fn run(test: impl Future<Output = ()>) {
    runtime().block_on(Box::pin(test));
}

pub async fn failure<T: std::fmt::Debug>(call: impl IntoFuture<Output = Result<T, Error>>) -> ErrorKind {
    call.await.unwrap_err().kind()
}

pub async fn value(client: &Client, key: &str) -> Result<Option<Value>, Error> {
    Ok(client.collection("c").get(key).await?.map(|document| document.value))
}

/// Returns the keys before the next `snapshot-end`, and `!` for a reset.
pub async fn snapshot(feed: &mut ChangeFeed) -> Vec<String> {
    let mut seen = Vec::new();
    loop {
        let event = timeout(START_TIMEOUT, feed.next()).await.unwrap().unwrap().unwrap();
        if let FeedEvent::Change(change) = &event {
            seen.push(change.key.clone());
        }
        match event.name() {
            "reset" => seen.push("!".to_owned()),
            "snapshot-end" => return seen,
            _ => {}
        }
    }
}

pub fn changes_of(collection: &str) -> ChangesQuery {
    let mut query = ChangesQuery::default();
    (query.collection, query.values) = (Some(collection.to_owned()), true);
    query
}

/// What every release supports.
pub async fn exercise(client: &Client) {
    let (documents, key) = (client.collection("c"), "a b/é+%/history");
    assert_eq!(value(client, key).await.unwrap(), None);
    let created = documents.put(key, &json!({"n": 1, "old": true})).if_absent().await.unwrap();
    assert!(created.created && created.changed && created.replicated);
    assert_eq!(documents.get::<Value>(key).await.unwrap().unwrap().etag, created.etag);
    let merged = documents.merge(key, &json!({"old": null})).if_match(&created.etag).await.unwrap();
    let stale = documents.put(key, &json!({})).if_match(&created.etag).await.unwrap_err();
    assert_eq!(stale.kind(), ErrorKind::PreconditionFailed);
    assert_eq!(stale.response().unwrap().body.as_ref().unwrap().etag, Some(Some(merged.etag)));
    documents.patch(key, &json!([{"op": "add", "path": "/tags", "value": ["x"]}])).if_exists().await.unwrap();
    let test = json!([{"op": "test", "path": "/n", "value": 9}]);
    assert_eq!(failure(documents.patch(key, &test)).await, ErrorKind::Conflict);
    documents.increment(key, "/n", 2).await.unwrap();
    let view = documents.get_with_conflicts::<Value>(key).await.unwrap().unwrap().value;
    assert_eq!((view.value, view.conflicts), (json!({"n": 3, "tags": ["x"]}), Vec::new()));
    let history = documents.history(key, &HistoryQuery::default()).await.unwrap().data;
    assert_eq!(history.len(), 4);
    assert_eq!(documents.get_at::<Value>(key, &history[1].hash).await.unwrap(), json!({"n": 1}));
    assert_eq!(failure(documents.get::<u8>(key)).await, ErrorKind::Decode);
    documents.delete(key).await.unwrap();
    assert_eq!(value(client, key).await.unwrap(), None);
    assert_eq!(failure(documents.delete(key)).await, ErrorKind::Deleted);

    let (listed, keys) = (client.collection("listed"), ["p &1", "p &2", "p &3", "q"]);
    for key in keys {
        listed.put(key, &json!({"key": key})).await.unwrap();
    }
    let mut query = ListQuery::default();
    (query.prefix, query.limit) = ("p &".to_owned(), Some(2));
    let (mut pages, mut found) = (listed.list::<Value>(&query), Vec::new());
    while let Some(page) = pages.next().await.unwrap() {
        found.push(page.data.into_iter().map(|row| row.key).collect::<Vec<_>>());
    }
    assert_eq!(found, [&keys[..2], &keys[2..3]]);
    assert_eq!(snapshot(&mut client.changes(&changes_of("listed")).await.unwrap()).await, keys);
    assert_eq!(failure(value(&client.with_token("wrong").unwrap(), "k")).await, ErrorKind::Unauthenticated);
}
