//! Lines in the form of an export pass through unparsed. The oracle is the same input with a space in each line, which
//! takes the parser's path.

use std::collections::BTreeMap;

use serde_json::{Value, json};
use support::cluster::{self, JOIN_TIMEOUT};
use support::{Client, Server, Setup};

const EXPORT: (&str, &str) = ("accept", "application/vnd.knot.export+jsonl");

fn line(key: &str, value: &str) -> String {
    format!("{{\"key\":\"{key}\",\"value\":{value}}}\n")
}

/// Returns the answers and the summary, without the ETags and the causal token.
fn import(client: &Client, path: &str, body: &str) -> Vec<Value> {
    let reply = client.request("POST", &format!("/api/documents/{path}"), &[], Some(body.as_bytes()));
    let text = reply.expect(200).text();
    let mut lines: Vec<Value> = text.lines().map(|line| line.parse().unwrap()).collect();
    for line in &mut lines {
        // An error names a column, which the space moves.
        line.as_object_mut().unwrap().retain(|name, _| !["etag", "causal", "error"].contains(&name.as_str()));
    }
    lines
}

/// Follows the pages of an export.
fn export(client: &Client, collection: &str, prefix: &str) -> BTreeMap<String, Value> {
    let mut documents = BTreeMap::new();
    let mut after = String::new();
    loop {
        let path = format!("/api/documents/{collection}?prefix={prefix}{after}");
        let text = client.request("GET", &path, &[EXPORT], None).expect(200).text();
        let mut lines: Vec<Value> = text.lines().map(|line| line.parse().unwrap()).collect();
        let page = lines.pop().unwrap();

        for mut line in lines {
            let key = line["key"].as_str().unwrap().to_owned();
            assert!(documents.last_key_value().is_none_or(|(last, _)| *last < key), "{key} is out of order");
            documents.insert(key, line["value"].take());
        }
        let Some(next) = page["next"].as_str() else { return documents };
        after = format!("&after={next}");
    }
}

#[test]
fn lines_have_the_same_results_with_and_without_the_parser() {
    compare_paths(None);
}

#[test]
fn a_schema_applies_with_and_without_the_parser() {
    compare_paths(Some(&json!({"properties": {"n": {"type": "number", "maximum": 100}}})));
}

fn compare_paths(schema: Option<&Value>) {
    let server = Server::start(Setup::new("one", "au"));
    let client = server.client();
    for collection in ["direct", "parsed"] {
        if let Some(schema) = schema {
            client.put(&format!("/api/collections/{collection}/schema"), schema);
        }
        client.put(&format!("/api/documents/{collection}/deleted"), &json!({})).expect(201);
        client.request("DELETE", &format!("/api/documents/{collection}/deleted"), &[], None);
    }

    let large = format!(r#"{{"text":"{}"}}"#, "x".repeat(300_000));
    let deep = format!("{}1{}", r#"{"a":"#.repeat(200), "}".repeat(200));
    let unusual = [
        ("ordinary", r#"{"z":[1,{"b":2.50}],"a":"\u00e9\n"}"#),
        ("first", r#"{"n":2}"#),
        ("last", r#"{"n":2}"#),
        ("refused", r#"{"n":101}"#),
        ("twice", r#"{"n":1,"n":1}"#),
        ("inexact", r#"{"n":0.1234567890123456789012345}"#),
        ("broken", r#"{"n":}"#),
        ("further", r#"{"n":1},"more":{"n":2}"#),
        ("array", "[1]"),
        ("..", "{}"),
        ("", "{}"),
        (r"esc\u0061ped", "{}"),
        ("é", "{}"),
        ("deleted", r#"{"n":3}"#),
        ("large", &large),
        ("deep", &deep),
    ];

    // After an unusual line, the parser takes the rest of its group. So each has a request of its own.
    for mode in ["create", "replace", "replace", "create"] {
        for (key, value) in unusual {
            let lines = [line("first", r#"{"n":1}"#), line("second", "{}"), line(key, value), line("last", "{}")];
            let spaced = lines.iter().map(|line| line.replacen(':', ": ", 1)).collect::<String>();
            let direct = import(&client, &format!("direct?mode={mode}"), &lines.concat());
            assert_eq!(direct, import(&client, &format!("parsed?mode={mode}"), &spaced), "{mode} {key}");
        }

        let documents = cluster::documents(&client, "parsed");
        assert!(documents.contains_key("ordinary") && documents.contains_key("refused") == schema.is_none());
        assert_eq!(cluster::documents(&client, "direct"), documents);
        assert_eq!(export(&client, "direct", ""), documents);
    }
}

#[test]
fn a_new_server_fetches_an_import_beside_edits_and_exports_the_same() {
    let [first, second] = <[Setup; 2]>::try_from(Setup::cluster(&["au", "uk"])).ok().unwrap();
    let importer = Server::start(first);
    let client = importer.client();

    let key = |number: usize| format!("k{:04}", number * 7 % 3_000);
    let mut expected: BTreeMap<String, Value> = (0..3_000).map(|number| (key(number), json!({"n": number}))).collect();
    let body: String = (0..3_000).map(|number| line(&key(number), &json!({"n": number}).to_string())).collect();
    assert_eq!(import(&client, "things?errors_only=true", &body)[0]["created"], 3_000);
    assert_eq!(import(&client, "things?errors_only=true", &body)[0]["unchanged"], 3_000);

    // These documents move to the end of the feed, some of them while the new server fetches it.
    let mut receiver = Server::prepare(second);
    receiver.spawn();
    for number in (0..3_000).step_by(30) {
        let path = format!("/api/documents/things/{}", key(number));
        if number % 60 == 0 {
            client.request("DELETE", &path, &[], None);
            expected.remove(&key(number));
        } else {
            client.put(&path, &json!({"edited": true})).expect(200);
            expected.insert(key(number), json!({"edited": true}));
        }
    }
    receiver.wait_until_ready();
    cluster::wait_until_equal([&importer, &receiver], JOIN_TIMEOUT);

    for server in [&importer, &receiver] {
        assert_eq!(export(&server.client(), "things", ""), expected);
        assert!(
            export(&server.client(), "things", "k12").keys().eq(expected.keys().filter(|it| it.starts_with("k12")))
        );
    }
}

#[test]
fn pages_have_every_document_once_whatever_the_sizes() {
    let server = Server::start(Setup::new("one", "au"));
    let client = server.client();

    // Runs of larger documents end a batch early, and the largest have no stored value.
    let text_bytes = |number: usize| match number {
        700..1_100 => 12_000,
        _ if number % 450 == 449 => 60_000,
        _ => 10,
    };
    let value = |number: usize| json!({"text": "x".repeat(text_bytes(number))});
    let expected: BTreeMap<String, Value> = (0..2_000).map(|number| (format!("k{number:04}"), value(number))).collect();
    let body: String = expected.iter().map(|(key, value)| line(key, &value.to_string())).collect();
    assert_eq!(import(&client, "things?errors_only=true", &body)[0]["created"], 2_000);
    assert!(export(&client, "things", "") == expected);

    for limit in [100, 101, 1_000] {
        let mut listed = Vec::new();
        let mut after = String::new();
        loop {
            let path = format!("/api/documents/things?limit={limit}{after}");
            let page: Value = client.request("GET", &path, &[], None).expect(200).text().parse().unwrap();
            let entries = page["data"].as_array().unwrap();
            assert!((1..=limit).contains(&entries.len()), "{path} has {} entries", entries.len());
            listed.extend(
                entries.iter().map(|entry| (entry["key"].as_str().unwrap().to_owned(), entry["value"].clone())),
            );

            let Some(next) = page["next"].as_str() else { break };
            after = format!("&after={next}");
        }
        assert!(listed.iter().map(|(key, value)| (key, value)).eq(&expected), "limit {limit}");
    }
}

#[test]
fn an_import_and_patches_together_keep_the_schema() {
    let server = Server::start(Setup::new("one", "au"));
    let client = server.client();
    // Each write alone is valid, but a patch that was checked against `{"free":true}` must not follow `{}`.
    client.put("/api/collections/things/schema", &json!({"dependentRequired": {"gift": ["free"]}})).expect(200);
    client.put("/api/documents/things/a", &json!({"free": true})).expect(201);

    let patcher = server.client();
    std::thread::scope(|scope| {
        scope.spawn(move || {
            let merge = [("content-type", "application/merge-patch+json")];
            for _ in 0..100 {
                patcher.request("PATCH", "/api/documents/things/a", &merge, Some(br#"{"gift":1}"#));
                let value = &cluster::documents(&patcher, "things")["a"];
                assert!(value.get("gift").is_none() || value.get("free").is_some(), "{value}");
            }
        });
        for value in [r#"{"free":true}"#, "{}"].into_iter().cycle().take(100) {
            // The parser takes the first line of a request.
            import(&client, "things", &[line("first", "{}"), line("a", value)].concat());
        }
    });
}
