//! The exports of other databases, and files in no known format.

use knot_http::import::{Format, Options};
use serde_json::{Value, json};
use steps::bulk::knot;
use support::{Server, Setup};

use super::commands::save;
use super::formats::entries;

/// Written by etcdctl 3.4.23.
const ETCD: &str = r#"{"header":{"cluster_id":15118495548433857066,"member_id":13668033151171901709,"revision":6,"raft_term":2},"kvs":[{"key":"L2FwcC9iaW4=","create_revision":5,"mod_revision":5,"version":1,"value":"/wA="},{"key":"L2FwcC9kYg==","create_revision":2,"mod_revision":2,"version":1,"value":"eyJob3N0IjoiZGIxIiwicG9ydCI6NTQzMn0="},{"key":"L2FwcC9lbXB0eQ==","create_revision":4,"mod_revision":4,"version":1},{"key":"L2FwcC9u","create_revision":6,"mod_revision":6,"version":1,"value":"MDA3"}],"count":4}"#;
const COUCH: &str = "{\"total_rows\":2,\"offset\":0,\"rows\":[\r
{\"id\":\"a\",\"key\":\"a\",\"value\":{\"rev\":\"1-a\"},\"doc\":{\"_id\":\"a\",\"_rev\":\"1-a\",\"key\":\"Am\"}},\r
{\"id\":\"b\",\"key\":\"b\",\"value\":{\"rev\":\"1-b\"},\"doc\":{\"_id\":\"b\",\"_rev\":\"1-b\"}}\r
]}\n";
const CONSUL: &str = r#"[
    {"key": "app/", "flags": 0, "value": ""},
    {"key": "app/db", "flags": 0, "value": "eyJwb3J0Ijo1NDMyfQ=="},
    {"key": "app/n", "flags": 42, "value": "MDA3"}
]"#;
const MONGO: &str = r#"{"_id":{"$oid":"65a1f0c2e4b0a1b2c3d4e5f6"},"at":{"$date":"2024-01-13T00:00:00Z"}}
{"_id":{"$numberLong":"7"}}"#;

fn read(text: &str) -> (Value, String) {
    entries(text.as_bytes(), &Options::default())
}

#[test]
fn each_export_is_read_as_written_and_as_jq_rewrites_it() {
    let mongo: Vec<Value> = MONGO.lines().map(|line| line.parse().unwrap()).collect();
    let etcd = json!([
        ["/app/bin", {"value_base64": "/wA="}],
        ["/app/db", {"host": "db1", "port": 5432}],
        ["/app/empty", {"value": ""}],
        ["/app/n", {"value": "007"}],
    ]);
    let couch = json!([["a", {"_id": "a", "_rev": "1-a", "key": "Am"}], ["b", {"_id": "b", "_rev": "1-b"}]]);
    let consul = json!([["app/", {"value": ""}], ["app/db", {"port": 5432}], ["app/n", {"value": "007", "flags": 42}]]);
    let by_id = json!([["65a1f0c2e4b0a1b2c3d4e5f6", mongo[0]], ["7", mongo[1]]]);
    for (text, expected) in [(ETCD, etcd), (COUCH, couch), (CONSUL, consul), (MONGO, by_id)] {
        let sorted = text.parse().unwrap_or_else(|_| json!(mongo));
        for text in [text.to_owned(), format!("{sorted}"), format!("{sorted:#}")] {
            let (documents, messages) = read(&text);
            assert_eq!(documents, expected, "{text}");
            assert_eq!(messages.contains("`value_base64`"), !messages.is_empty(), "{messages}");
        }
    }
    assert_eq!(read(&COUCH.repeat(2)).0.as_array().unwrap().len(), 4);
    assert_eq!(read(&format!("{}}}", ETCD.split_once(",\"kvs").unwrap().0)), (json!([]), String::new()));
    let as_is = entries(CONSUL.as_bytes(), &Options { key: Some("key".to_owned()), ..Options::default() });
    assert_eq!(as_is.0[2][1]["value"], "MDA3");
}

/// The records of an export without their wrapper.
fn records(export: &str) -> Vec<Value> {
    let export: Value = export.parse().unwrap();
    [&export, &export["kvs"], &export["rows"]].into_iter().find_map(Value::as_array).unwrap().clone()
}

#[test]
fn records_without_their_wrapper_are_decoded() {
    for export in [ETCD, COUCH, CONSUL] {
        let lines: Vec<String> = records(export).iter().map(Value::to_string).collect();
        for text in [lines.join("\n"), format!("[{}]", lines.join(","))] {
            assert_eq!(read(&text), read(export), "{text}");
        }
    }
}

#[test]
fn a_near_miss_of_an_export_is_refused() {
    for (export, field, value, words) in [
        (CONSUL, "flags", json!("0"), "`flags` is not"),
        (CONSUL, "flags", json!(1.5e19), "`flags` is not"),
        (CONSUL, "flags", json!(-1), "`flags` is not"),
        (CONSUL, "flags", json!(null), "`flags` is not"),
        (CONSUL, "value", json!("decoded text"), "`value` is not Base64"),
        (CONSUL, "session", json!("a"), "the field `session`"),
        (ETCD, "key", json!("/app/db"), "`key` is not Base64"),
        (ETCD, "value", json!({"port": 1}), "`value` is not Base64"),
        (ETCD, "note", json!(1), "the field `note`"),
        (COUCH, "note", json!(1), "the field `note`"),
    ] {
        for (altered, stored) in [(0, 0), (1, records(export).len() - 1)] {
            let mut records = records(export);
            records[altered][field] = value.clone();
            let text = json!(records).to_string();
            let (documents, messages) = read(&text);
            assert_eq!(documents.as_array().unwrap().len(), stored, "{text}: {documents}");
            assert!(messages.contains(words) && messages.contains("--key key"), "{text}: {messages}");
            let as_is = entries(text.as_bytes(), &Options { key: Some("key".to_owned()), ..Options::default() });
            assert_eq!(as_is.0[altered][1], records[altered]);
        }
    }
    for (text, stored, words) in [
        (r#"[{"LockIndex":0,"Key":"a","Flags":0,"Value":"MDA3","ModifyIndex":7}]"#, 0, "consul kv export"),
        (r#"[{"id":"a","key":"a","value":{"rev":"1-a"}}]"#, 0, "include_docs=true"),
        (r#"[{"key":"a","flags":0,"value":""},{"key":"b","name":"MDA3"}]"#, 1, "this one is not"),
        (r#"[{"key":"a"},{"key":"b","flags":0,"value":"MDA3"}]"#, 1, "the first is not"),
    ] {
        let (documents, messages) = read(text);
        assert!(documents.as_array().unwrap().len() == stored && messages.contains(words), "{text}: {messages}");
    }
}

#[test]
fn ordinary_data_with_the_field_names_of_an_export_stays_as_it_is() {
    for records in [
        json!([{"key": "a", "flags": ["new"], "value": "on"}, {"key": "b", "flags": [], "value": "true"}]),
        json!([{"key": "a", "value": "test"}, {"key": "b", "value": "MDA3"}]),
        json!([{"id": 1, "key": "a", "value": {"rev": "draft"}}, {"id": 2, "key": "b", "value": 7}]),
    ] {
        assert_eq!(read(&records.to_string()), (json!([["a", records[0]], ["b", records[1]]]), String::new()));
    }
}

#[test]
fn an_incomplete_export_is_reported() {
    for (text, words) in [
        (ETCD.replace("\"count\"", "\"more\":true,\"count\""), "--limit"),
        (ETCD.replace("\"version\"", "\"lease\":7,\"version\""), "first of 4 such records: etcd's lease"),
        (MONGO.replace("\"at\"", "\"id\":1,\"at\""), "not from MongoDB's `_id`"),
        (COUCH.replace("\"doc\"", "\"other\""), "include_docs=true"),
        (COUCH.replace("]}", "],\"error\":\"timeout\"}"), "stopped: line 4: the export ends with the error"),
        (COUCH.replace("]}", ""), "truncated"),
        (COUCH.replace("]}", "]"), "truncated"),
        (format!("{COUCH}done\n"), "stopped: line 5: other text"),
    ] {
        let (_, messages) = read(&text);
        assert!(messages.contains(words), "{words}: {messages}");
    }
}

/// CouchDB 3.3.1 wrote the files, with `limit=2`, `skip=2&conflicts=true` and `attachments=true`.
#[test]
fn couchdb_exports_say_what_they_lack() {
    let [first, second] = [include_str!("exports/couch-page-1.json"), include_str!("exports/couch-page-2.json")];
    for (text, expected) in [
        (first, &["with row 3", "`note.txt`"][..]),
        (second, &["with row 1", "conflicts"]),
        (&[first, first].concat(), &["with row 3", "`note.txt`"]),
        (&[first, second].concat(), &["`note.txt`", "conflicts"]),
        (include_str!("exports/couch-whole.json"), &[]),
    ] {
        let (_, messages) = read(text);
        for words in ["with row 1", "with row 3", "`note.txt`", "conflicts"] {
            assert_eq!(messages.contains(words), expected.contains(&words), "{words}: {messages}");
        }
    }
}

/// mongoexport 100.13.0 wrote the files.
#[test]
fn mongo_uuids_become_keys_and_typed_numbers_get_a_warning() {
    for (text, place) in [
        (include_str!("exports/mongo-relaxed.jsonl"), "line 1: "),
        (include_str!("exports/mongo-canonical.jsonl"), "first of 2 such records"),
    ] {
        let (documents, messages) = read(text);
        assert_eq!(documents[0][0], "5542bbe20111243b62a966c53641af8c");
        assert_eq!(documents[1][0], "3b241101-e2bb-4255-8caf-4136c566a962");
        assert!(messages.contains(place) && messages.contains("stays an object"), "{messages}");
    }
}

#[test]
fn an_unknown_format_yields_no_document() {
    let json = Options { format: Some(Format::Json), ..Options::default() };
    let any_key = Options { generate_keys: true, ..Options::default() };
    for (text, options, words) in [
        ("{\"data\":[\n{\"id\":1},\n{\"id\":2}\n]}", &json, "if `data` lists the records"),
        ("{\"data\":[\n{\"id\":1}\n", &json, "truncated"),
        ("const rows = [\n{\"id\":1},\n{\"id\":2}\n];", &json, "stopped: line 1"),
        ("<!DOCTYPE html>\n<p>502</p>\n", &any_key, "XML or HTML"),
        ("- id: 1\n  name: Ann\n", &any_key, "not recognised"),
        ("name = \"Ann\"\nage = 3\n", &any_key, "not recognised"),
        ("SQLite format 3\0\u{10}\0", &any_key, "binary"),
    ] {
        let (documents, messages) = entries(text.as_bytes(), options);
        assert!(documents == json!([]) && messages.contains(words), "{text}: {documents} {messages}");
    }
    // A broken first line does not hide that the others are JSON Lines.
    assert_eq!(read("{\"id\":\n{\"id\":2}\n{\"id\":3}").0.as_array().unwrap().len(), 2);
}

#[test]
fn an_export_may_be_larger_than_a_record() {
    let server = Server::start(Setup::new("one", "au"));
    let row =
        |id| json!({"id": format!("k{id}"), "key": id, "value": {"rev": "1-a"}, "doc": {"t": "x".repeat(70_000)}});
    let rows: Vec<String> = (0..40).map(|id| row(id).to_string()).collect();
    save(&server, "couch.json", &format!("{{\"total_rows\":40,\"offset\":0,\"rows\":[{}]}}", rows.join(",")));
    assert!(knot(&server, "doc import couch.json", 0).0.contains("couch: 40 created"));
    server.client().request("POST", "/api/documents/etcd", &[], Some(ETCD.as_bytes())).expect(200);
    assert!(knot(&server, "doc get etcd//app/db", 0).0.contains("5432"));
}
