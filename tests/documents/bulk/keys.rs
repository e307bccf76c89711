//! Keys, and the other decisions that hold for a whole file.

use std::collections::BTreeSet;

use knot_http::import::Options;
use serde_json::{Value, json};
use steps::bulk::knot;
use support::{Server, Setup};

use super::commands::save;
use super::formats::entries;
use super::numbered;

#[test]
fn the_first_record_decides_the_key_field() {
    let input = br#"{"title": "no key"}
        {"id": "1"}
        {"id": "2", "key": "Am"}
        {"key": "C"}"#;
    let (documents, messages) = entries(input, &Options::default());
    assert_eq!(documents, json!([["1", {"id": "1"}], ["2", {"id": "2", "key": "Am"}]]));
    assert!(messages.contains("line 4: the record has no field `id`, which is the key in line 2"), "{messages}");
}

#[test]
fn the_first_record_decides_whether_values_are_unwrapped() {
    let (plain, wrapped) = (json!({"key": "a", "value": 5}), json!({"key": "b", "value": {"n": 1}}));
    let read = |first: &Value, second: &Value| entries(format!("{first}\n{second}").as_bytes(), &Options::default());
    assert_eq!(read(&plain, &wrapped), (json!([["a", plain], ["b", wrapped]]), String::new()));
    let (documents, messages) = read(&wrapped, &plain);
    assert!(documents == json!([["b", {"n": 1}]]) && messages.contains("--key key"), "{messages}");
}

#[test]
fn the_key_is_a_field_a_path_or_a_pointer() {
    let record = json!({"a.b": "flat", "a": {"b": "deep", "c/d": 7, "list": [{"id": {"$oid": "65a1"}}]}}).to_string();
    let read = |path: &str| entries(record.as_bytes(), &Options { key: Some(path.to_owned()), ..Options::default() });
    for (path, key) in [("a.b", "flat"), ("/a/b", "deep"), ("/a/c~1d", "7"), ("a.list.0.id", "65a1"), (".a.b", "deep")]
    {
        assert_eq!(read(path).0[0][0], key, "{path}");
    }
    assert!(read("a.x").1.contains("no field `a.x`") && read("a").1.contains("a path such as"));
}

#[test]
fn repeated_keys_are_found_across_batches_and_over_http() {
    let server = Server::start(Setup::new("one", "au"));
    let input = numbered(600) + &numbered(12);
    save(&server, "far.jsonl", &input);
    let (_, errors) = knot(&server, "doc import far.jsonl", 0);
    let summary = server.client().request("POST", "/api/documents/far?errors_only=true", &[], Some(input.as_bytes()));
    let warnings: Vec<String> = serde_json::from_value(summary.json()["warnings"].take()).unwrap();
    for text in [errors, warnings.join("\n")] {
        assert!(text.contains("line 602 repeats the key \"k00001\" of line 2"), "{text}");
        assert!(text.lines().count() == 11 && text.contains("12 records repeat"), "{text}");
    }
    let line = |collection| json!({"collection": collection, "key": "a", "value": {}});
    save(&server, "two.jsonl", &format!("{}\n{}", line("x"), line("y")));
    assert_eq!(knot(&server, "doc import two.jsonl", 0).1, "");
}

#[test]
fn a_dry_run_counts_repeated_keys_as_the_import_does() {
    let server = Server::start(Setup::new("one", "au"));
    let repeats = r#"{"id":"k00001","n":1}
        {"id":"k00002","other":true}
        {"id":"k00002","other":true}
        {"key":"k00003","deleted":true}
        {"key":"k00003","deleted":true}
        {"id":"k00003","again":true}"#;
    save(&server, "input", &(numbered(600) + repeats));
    for (mode, exit) in [("replace", 0), ("create", 0), ("merge", 1)] {
        // Into an empty collection, and then into a full one.
        for _ in 0..2 {
            let line = format!("doc import input --collection {mode} --mode {mode} --json");
            let [predicted, done] = [format!("{line} --dry-run"), line].map(|line| {
                let (counts, errors) = knot(&server, &line, exit);
                (counts, errors.lines().map(str::to_owned).collect::<BTreeSet<_>>())
            });
            assert_eq!(predicted, done, "{mode}");
        }
    }
}
