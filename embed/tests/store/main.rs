//! Stores on real sockets and disks.

#![expect(clippy::unwrap_used, reason = "a test fails by panicking")]

mod example;

use std::collections::BTreeMap;
use std::path::Path;
use std::time::Duration;

use knot_embed::{Builder, Completeness, Error, Store, Watch};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use tokio::time::timeout;

const KEY: &str = "an-example-key-that-is-no-secret";
const PATIENCE: Duration = Duration::from_secs(60);

#[derive(Debug, PartialEq, Serialize, Deserialize)]
struct User {
    name: String,
}

fn builder(folder: &Path, name: &str) -> Builder {
    Store::builder(folder.join(name)).address("127.0.0.1:0").key(KEY)
}

async fn next(watch: &mut Watch<Value>) -> (String, Option<Value>) {
    timeout(PATIENCE, watch.next()).await.unwrap().unwrap()
}

async fn wait_for_value(store: &Store, path: &str, wanted: &Value) {
    let mut watch = store.watch(path);
    while next(&mut watch).await.1.as_ref() != Some(wanted) {}
}

#[tokio::test]
async fn documents_are_written_read_and_deleted() {
    let folder = tempfile::tempdir().unwrap();
    let store = builder(folder.path(), "a").open().await.unwrap();
    let ann = User { name: "Ann".to_owned() };
    assert_eq!(store.get::<User>("users/a/b").await.unwrap(), None);
    store.put("users/a/b", &ann).await.unwrap();
    assert_eq!(store.get("users/a/b").await.unwrap(), Some(ann));
    assert_eq!(store.in_zone().get::<User>("users/a/b").await.unwrap(), None);

    assert_eq!(store.increment("users/a/b", "/visits", 2).await.unwrap(), 2);
    assert_eq!(store.increment("users/a/b", "/visits", 0).await.unwrap(), 2);
    store.patch("users/a/b", json!({"name": null})).await.unwrap();
    assert_eq!(store.get("users/a/b").await.unwrap(), Some(json!({"visits": 2})));
    assert!(matches!(store.get::<User>("users/a/b").await, Err(Error::Convert { path, .. }) if path == "users/a/b"));

    for path in ["users/a/b", "users/a/b", "users/nobody"] {
        store.delete(path).await.unwrap();
    }
    assert_eq!(store.get::<Value>("users/a/b").await.unwrap(), None);
    assert_eq!(store.increment("users/a/b", "/visits", 1).await.unwrap(), 1);
    assert_eq!(store.increment("users/new", "/visits", -3).await.unwrap(), -3);
}

#[tokio::test]
async fn invalid_settings_and_edits_are_named_and_write_nothing() {
    let folder = tempfile::tempdir().unwrap();
    let valid = || builder(folder.path(), "a");
    for (builder, words) in [
        (Store::builder(folder.path().join("a")).address("127.0.0.1:0"), "no key"),
        (Store::builder(folder.path().join("a")).key(KEY), "no address"),
        (valid().key("short"), "the key is invalid"),
        (valid().address("3100"), "cannot listen"),
        (valid().peers(["two words"]), "is no address"),
        (valid().zone("a b"), "a zone name"),
        (valid().history(Duration::ZERO), "at least"),
    ] {
        assert!(!format!("{builder:?}").contains(KEY));
        assert!(matches!(builder.open().await, Err(Error::Invalid(why)) if why.contains(words)), "{words}");
    }
    assert!(!folder.path().join("a").exists());

    let store = valid().history(Duration::MAX).open().await.unwrap();
    for (path, value) in [("users", json!({})), ("users/", json!({})), ("knot.users/a", json!({})), ("a/b", json!(1))] {
        assert!(matches!(store.put(path, value).await, Err(Error::Invalid(why)) if why.contains(path)), "{path}");
    }
    assert!(matches!(store.increment("a/b", "visits", 1).await, Err(Error::Invalid(_))));
    assert!(matches!(store.list::<Value>("knot.users").next().await, Err(Error::Invalid(_))));
    assert!(store.list::<Value>("a").next().await.unwrap().is_none());
}

#[tokio::test]
async fn closing_frees_the_folder_and_the_address_and_ends_a_watch() {
    let folder = tempfile::tempdir().unwrap();
    let store = builder(folder.path(), "a").open().await.unwrap();
    store.put("users/ann", json!({})).await.unwrap();
    assert!(matches!(builder(folder.path(), "a").open().await, Err(Error::Failed(_))));

    let mut watch = store.watch("users");
    next(&mut watch).await;
    let (watched, closed) = tokio::join!(timeout(PATIENCE, watch.next()), store.close());
    closed.unwrap();
    assert!(matches!(watched, Ok(Err(Error::Closed))), "{watched:?}");
    assert!(matches!(store.get::<Value>("users/ann").await, Err(Error::Closed)));
    store.close().await.unwrap();

    // The earlier store and its watch still exist.
    let again = builder(folder.path(), "a").address(store.address()).open().await.unwrap();
    assert_eq!(again.get("users/ann").await.unwrap(), Some(json!({})));
    drop(watch);

    let address = again.address().to_owned();
    drop(again);
    builder(folder.path(), "a").address(address).open().await.unwrap();
}

#[tokio::test]
async fn edits_from_both_sides_of_an_outage_merge() {
    let folder = tempfile::tempdir().unwrap();
    let open = async |name, zone, peers: &[&str]| {
        builder(folder.path(), name).zone(zone).peers(peers.iter().copied()).open().await.unwrap()
    };
    let a = open("a", "gb", &[]).await;
    let b = open("b", "us", &[a.address()]).await;
    a.in_zone().put("pages/home", json!({"local": true})).await.unwrap();
    a.with_replicas(1).put("pages/home", json!({"title": "Home", "visits": 0})).await.unwrap();
    b.close().await.unwrap();

    let edit = async |store: &Store, title| {
        store.patch("pages/home", json!({"title": title})).await.unwrap();
        store.increment("pages/home", "/visits", 1).await.unwrap();
    };
    edit(&a, "Start").await;
    a.close().await.unwrap();
    let b = open("b", "us", &[]).await;
    edit(&b, "Index").await;
    assert_ne!(b.completeness().await.unwrap(), Completeness::Complete);

    let a = open("a", "gb", &[b.address()]).await;
    let mut watch = a.watch("pages");
    while next(&mut watch).await.1.unwrap()["visits"] != 2 {}
    let merged: Value = a.get("pages/home").await.unwrap().unwrap();
    wait_for_value(&b, "pages/home", &merged).await;

    let [conflict] = &b.conflicts("pages/home").await.unwrap()[..] else { panic!("one field has a conflict") };
    assert_eq!((conflict.pointer.as_str(), &conflict.values[0]), ("/title", &merged["title"]));
    assert!(["Start", "Index"].iter().all(|title| conflict.values.contains(&json!(title))));
    assert_eq!(b.in_zone().get::<Value>("pages/home").await.unwrap(), None);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_list_and_a_slow_watch_miss_no_document() {
    // More than the node buffers for a watch.
    const WRITERS: usize = 50;
    const WRITES: usize = 180;
    let folder = tempfile::tempdir().unwrap();
    let store = builder(folder.path(), "a").open().await.unwrap();
    for path in ["jobs/x-gone", "jobs/x-first", "jobs/y", "other/x"] {
        store.put(path, json!({})).await.unwrap();
    }
    store.delete("jobs/x-gone").await.unwrap();
    let mut watch = store.watch("jobs/x");
    assert_eq!(next(&mut watch).await, ("x-first".to_owned(), Some(json!({}))));
    assert!(timeout(Duration::from_millis(50), watch.next()).await.is_err(), "nothing else is selected");

    store.delete("jobs/x-first").await.unwrap();
    let mut writers = tokio::task::JoinSet::new();
    for writer in 0..WRITERS {
        let store = store.clone();
        writers.spawn(async move {
            for write in 0..WRITES {
                let collection = if write < 6 { "jobs" } else { "other" };
                store.put(&format!("{collection}/x-{writer}-{write}"), json!({"writer": writer})).await.unwrap();
            }
        });
    }
    writers.join_all().await;

    let mut listed = Vec::new();
    let mut list = store.list::<Value>("jobs/x");
    while let Some((key, value)) = list.next().await.unwrap() {
        listed.push((key, Some(value)));
    }
    assert!(listed.len() == 6 * WRITERS && listed.is_sorted_by(|one, other| one.0 < other.0));

    let mut watched = BTreeMap::new();
    while watched.len() <= listed.len() {
        watched.extend([next(&mut watch).await]);
    }
    assert_eq!(watched.remove("x-first"), Some(None));
    assert_eq!(Vec::from_iter(watched), listed);
}
