//! Documents as Automerge files. `.ci/run api` also tests both directions with the JavaScript library.

use std::fs;

use automerge::transaction::Transactable;
use automerge::{AutoCommit, AutoSerde, Automerge, ObjType, ROOT, ReadDoc, ScalarValue};
use serde_json::{Value, json};
use steps::grants::{OWN, SECRET, USE_TOKENS, User, leaf_setup, share, wait_for_keys};
use steps::history;
use steps::leaves::fixture::{Cluster, knot, merge, path};
use support::accounts::standalone;
use support::output::assert_has;
use support::{Client, Reply, Server, Setup};

/// Asserts that the library reads the document's value from its file.
#[track_caller]
pub(crate) fn open_file(client: &Client, document_path: &str) -> Reply {
    let file = client.get(&document_path.replacen("/documents/", "/automerge/", 1)).expect(200);
    let document = client.get(document_path).expect(200);
    assert_eq!(file.etag(), document.etag());

    let library = Automerge::load(&file.body).unwrap();
    assert_eq!(json!(AutoSerde::from(&library)), document.json());
    assert_eq!(library.stats().num_changes > 1, file.header("knot-history") == Some("whole"));
    file
}

/// Like [`open_file`], and asserts what the file has of the history.
#[track_caller]
pub(crate) fn expect_file(client: &Client, document_path: &str, history: &str) -> Reply {
    let file = open_file(client, document_path);
    assert_eq!(file.header("knot-history"), Some(history));
    file
}

fn has_secret(file: &Reply) -> bool {
    String::from_utf8_lossy(&file.body).contains(SECRET)
}

/// Stores a file as `notes/a`, and returns what the command has printed.
fn put_file(server: &Server, file: &[u8], exit: i32) -> String {
    fs::write(server.config().with_file_name("in.automerge"), file).unwrap();
    knot(server, "doc put notes/a --automerge in.automerge", exit)
}

#[test]
fn the_route_answers_like_a_read_of_the_document() {
    let server = standalone();
    let client = server.client();
    for scope in ["/api", "/api/zones/au"] {
        let document = format!("{scope}/documents/notes/a/b%2Fhistory");
        let file = format!("{scope}/automerge/notes/a/b%2Fhistory");
        client.get(&file).expect(404);
        client.put(&document, &json!({"old": [scope]})).expect(201);
        client.delete(&document).expect(200);
        client.get(&file).expect(410);
        client.put(&document, &json!({"": [scope]})).expect(201);
        expect_file(&client, &document, "whole");
        client.get(&format!("{file}?at=abcd")).expect(400);
        client.put(&file, &json!({})).expect(405);
    }
    client.get("/api/zones/uk/automerge/notes/a").expect(421);

    let reader = User::new(&client, "reader", &[1001], &[]);
    expect_file(&client, &path(&format!("knot.users/{}", reader.id)), "whole");
    reader.client.get(&format!("/api/automerge/knot.users/{}", reader.id)).expect(403);
    client.get(&format!("/api/automerge/knot.passwords/{}", reader.id)).expect(403);
}

#[test]
fn a_share_gives_no_earlier_value_on_a_server_or_a_leaf() {
    let cluster = Cluster::start(1, "1h");
    let [ann, bob] = ["ann", "bob"].map(|name| User::new(&cluster.admin(), name, &[USE_TOKENS], &[OWN]));
    let keys = ["edited", "new"].map(|name| format!("{}:{name}", ann.id));
    let [edited, new] = keys.each_ref().map(|key| path(&format!("todos/{key}")));
    ann.client.put(&edited, &json!({"title": SECRET})).expect(201);
    ann.client.put(&edited, &json!({"title": "public"})).expect(200);
    bob.client.get(&format!("/api/automerge/todos/{}", keys[0])).expect(403);

    share(&ann.client, "bob", "read", "{user_id}:");
    ann.client.put(&new, &json!({"n": 1})).expect(201);
    assert!(has_secret(&expect_file(&ann.client, &edited, "whole")));
    assert!(!has_secret(&expect_file(&bob.client, &edited, "withheld")));
    expect_file(&bob.client, &new, "whole");

    let (token, _) = bob.token(&["leaf"], &["read todos"]);
    let leaf = Server::start(leaf_setup(&cluster, token.token().unwrap()));
    wait_for_keys(&leaf, &[&keys[0], &keys[1]]);
    assert!(!has_secret(&expect_file(&leaf.client(), &edited, "trimmed")));
    expect_file(&leaf.client(), &new, "whole");
}

#[test]
fn a_trimmed_history_becomes_one_change() {
    let servers = history::start(vec![history::short(Setup::new("one", "au"))]);
    history::churn(&servers[0]);
    history::wait_until_trimmed(&servers);
    expect_file(&servers[0].client(), history::HOT, "trimmed");
    assert_has(&knot(&servers[0], "doc get things/hot --automerge hot", 0), "because the history is trimmed");
}

#[test]
fn a_history_beyond_the_limit_becomes_one_change() {
    let server = standalone();
    for letter in 'a'..='q' {
        merge(&server, "notes/a", &json!({"text": letter.to_string().repeat(1_000_000)}));
    }
    expect_file(&server.client(), &path("notes/a"), "too-long");
}

#[test]
fn a_saved_file_is_stored_with_the_same_value() {
    let server = standalone();
    // It has the fields of `knot doc get --conflicts`, and must not be unwrapped.
    let value = json!({"value": {"": [null, 1.0, -1, u64::MAX, "\u{1f600}"]}, "conflicts": [], "revived": false});
    server.client().put("/api/zones/au/documents/notes/a", &value).expect(201);

    let saved: Value = knot(&server, "doc get notes/a --zone au --automerge a --json", 0).parse().unwrap();
    assert_eq!(saved["history"], "whole");
    knot(&server, "doc get notes/missing --automerge a", 5);
    assert_eq!(knot(&server, "doc put notes/b --automerge a", 0).lines().count(), 1);
    assert_eq!(server.client().get(&path("notes/b")).json(), value);
    knot(&server, "doc put notes/b --automerge a --if-none-match *", 6);
}

#[test]
fn put_says_what_it_has_converted() {
    let mut library = AutoCommit::new();
    let list = library.put_object(ROOT, "a/b", ObjType::List).unwrap();
    for index in 0..5 {
        library.insert(&list, index, ScalarValue::counter(1)).unwrap();
    }
    library.increment(&list, 0, 2).unwrap();
    library.put(ROOT, "far", ScalarValue::Timestamp(i64::MAX)).unwrap();
    library.put(ROOT, "nan", f64::NAN).unwrap();

    let server = standalone();
    let printed = put_file(&server, &library.save(), 0);
    assert_has(&printed, "counters to numbers: /a~1b/0, /a~1b/1, /a~1b/2 and 2 more");
    assert_has(&printed, "9999 to numbers: /far");
    assert_has(&printed, "to null: /nan");
    let expected = json!({"a/b": [3, 1, 1, 1, 1], "far": i64::MAX, "nan": null});
    assert_eq!(server.client().get(&path("notes/a")).json(), expected);
}

#[test]
fn put_refuses_a_bad_file_and_stores_nothing() {
    let mut library = AutoCommit::new();
    library.put(ROOT, "n", 0).unwrap();
    let first = library.save();
    let [second, third] = [1, 2].map(|n| {
        library.put(ROOT, "n", n).unwrap();
        library.save_incremental()
    });

    let mut long = AutoCommit::new();
    long.put(ROOT, "text", "x".repeat(1 << 20)).unwrap();
    let mut deep = AutoCommit::new();
    let mut parent = ROOT;
    for _ in 0..32 {
        parent = deep.put_object(&parent, "a", ObjType::Map).unwrap();
    }

    let server = standalone();
    for (file, words) in [
        (Vec::new(), "is empty"),
        (b"{}".to_vec(), "not an Automerge file"),
        ([&first, &second[..20]].concat(), "truncated"),
        ([&first[..], &third].concat(), "lacks changes"),
        (third, "lacks changes"),
        (long.save(), "split the document"),
        (deep.save(), "levels deep"),
    ] {
        assert_has(&put_file(&server, &file, 2), words);
    }
    server.client().get(&path("notes/a")).expect(404);
}
