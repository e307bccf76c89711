//! The laws of "Undoing a bad write" in `docs/operate/history.md`, on real servers.

mod corners;
mod page;

use serde_json::{Value, json};
use steps::grants::User;
use steps::revert::{Printed, documents, now, path, revert, run, user};
use support::accounts::standalone;

const MERGE: &str = "application/merge-patch+json";

/// One field of the report's rows, by key.
fn column(report: &Value, field: &str) -> Value {
    let rows = report["data"].as_array().unwrap().iter().filter(|row| !row[field].is_null());
    rows.map(|row| (row["key"].as_str().unwrap(), row[field].clone())).collect()
}

#[test]
fn the_example_of_the_manual_prints_what_it_says() {
    let server = standalone();
    let (admin, importer) = (server.client(), user(&server, "importer"));
    admin.put("/api/documents/users/ann", &json!({"email": "ann@example.org", "plan": "pro"})).expect(201);
    admin.put("/api/documents/users/bob", &json!({"plan": "free"})).expect(201);
    let time = now();
    importer.put("/api/documents/users/ann", &json!({"plan": "free"})).expect(200);
    importer.delete("/api/documents/users/bob").expect(200);
    importer.put("/api/documents/users/test", &json!({})).expect(201);

    let manual = include_str!("../../docs/operate/history.md").replace("2026-12-29T09:30:00.000Z", &time);
    let examples = manual.lines().filter_map(|line| line.strip_prefix("    knot doc revert "));
    let printed: Vec<Printed> = examples.map(|arguments| run(&server.setup.url(), &admin, arguments)).collect();
    assert!(printed.len() == 2 && printed.iter().all(|it| it.code == 0));
    let (first, notes) = printed[0].err.split_once('\n').unwrap();
    let shown = format!("```text\n{first}\n{}{notes}```", printed[0].out);
    assert!(manual.contains(&shown), "{shown}");
    assert!(printed[1].out.ends_with("1 changed, 1 restored, 1 deleted, 0 failed\n"), "{}", printed[1].out);
}

#[test]
fn wrong_arguments_write_nothing_and_say_why() {
    let server = standalone();
    let admin = server.client();
    admin.put(&path("a"), &json!({})).expect(201);
    for (arguments, code, words) in [
        ("c", 2, "--to"),
        ("c --to yesterday", 2, "such as 15m"),
        ("c --to 2020-01-01T09:30:00", 2, "with its zone"),
        ("c --to 99999999d", 2, "such as 15m"),
        ("c --to 2999-01-01T00:00:00Z", 2, "in the future"),
        ("c --to 1h --by=", 2, "--by"),
        ("knot.users --to 1h", 2, "read-only"),
        ("c/a --to 1h", 1, "collection"),
        ("d --to 1h", 5, "d has no documents"),
        ("c --to 1h --prefix b", 5, "no documents with the prefix"),
        ("c --to 1h --zone gb", 1, "zone"),
        ("c --to 1h --by anne", 5, "anne has no changes after that time; authors: admin.token"),
    ] {
        let printed = run(&server.setup.url(), &admin, arguments);
        assert!(printed.code == code && printed.err.contains(words), "{arguments}: {} {}", printed.code, printed.err);
    }
    assert_eq!(documents(&server), json!({"a": {}}));
}

#[test]
fn a_revert_stays_within_its_prefix_zone_and_grants() {
    let server = standalone();
    let (admin, url) = (server.client(), server.setup.url());
    let ann = User::new(&admin, "ann", &[], &["write c own", "read c shared"]).client;
    let zoned = "/api/zones/au/documents/c/own".to_owned();
    let paths = [path("own"), path("shared"), path("secret"), path("p%2Fhistory"), zoned];
    let write = |n: u8, status| paths.iter().for_each(|path| drop(admin.put(path, &json!({"n": n})).expect(status)));
    let values = || paths.each_ref().map(|path| admin.get(path).json()["n"].as_u64().unwrap());
    write(0, 201);
    let time = now();
    write(1, 200);

    let printed = run(&url, &ann, &format!("c --to {time}"));
    assert!(printed.code == 1 && printed.out.contains("failed    shared: permission denied"), "{}", printed.out);
    assert!(!(printed.out + &printed.err).contains("secret"));
    assert_eq!(values(), [0, 1, 1, 1, 1]);
    assert_eq!(run(&url, &ann, &format!("c --to {time} --prefix secret")).code, 4);
    revert(&server, &format!("c --to {time} --prefix p/"), 0);
    assert_eq!(values(), [0, 1, 1, 0, 1]);
    revert(&server, &format!("c --to {time} --zone au --by admin.token"), 0);
    assert_eq!(values(), [0, 1, 1, 0, 0]);
}

#[test]
fn a_revert_finds_two_bad_writes_among_more_documents_than_one_page_holds() {
    let server = standalone();
    let admin = server.client();
    let lines: String = (0..1_500).map(|at| json!({"key": format!("k{at}"), "value": {}}).to_string() + "\n").collect();
    let kind = [("content-type", "application/x-ndjson")];
    admin.request("POST", "/api/documents/c", &kind, Some(lines.as_bytes())).expect(200);
    let time = now();
    admin.put(&path("k1"), &json!({"bad": true})).expect(200);
    admin.delete(&path("k2")).expect(200);
    let report = revert(&server, &format!("c --to {time}"), 0);
    assert_eq!(report["documents"], 1_500);
    assert_eq!(column(&report, "action"), json!({"k1": "changed", "k2": "restored"}));
}
