use std::io::{BufRead, BufReader, Write};

use serde_json::{Value, json};
use support::{Client, Reply, START_TIMEOUT, Server, Setup, cluster, wait_for};

use super::numbered;

fn post_text(client: &Client, path: &str, body: &str) -> Reply {
    client.request("POST", &format!("/api/{path}"), &[], Some(body.as_bytes()))
}

/// Returns the answers and the summary.
#[track_caller]
fn write(client: &Client, query: &str, body: &str) -> (Vec<Value>, Value) {
    let text = post_text(client, &format!("documents/things?{query}"), body).expect(200).text();
    let mut answers: Vec<Value> = text.lines().map(|line| line.parse().unwrap()).collect();
    let summary = answers.pop().unwrap();
    (answers, summary)
}

#[test]
fn each_line_is_answered_as_the_dry_run_predicts() {
    let server = Server::start(Setup::new("one", "au"));
    let client = server.client();
    let mixed = "{\"id\":\"a\",\"n\":1}\n{oops\n{\"id\":\"..\"}\n{\"id\":\"b\"}\n{\"key\":\"c\",\"deleted\":true}";
    for (mode, body, statuses) in [
        ("replace", "id,n\na,1\nb,2\nc,3", &[201, 201, 201][..]),
        ("replace", mixed, &[200, 400, 400, 200, 200]),
        ("replace", mixed, &[200, 400, 400, 200, 200]),
        ("create", "id,n\na,9\nd,9", &[412, 201]),
        ("merge", "id,m\na,2\nc,2", &[200, 410]),
    ] {
        let (_, predicted) = write(&client, &format!("mode={mode}&dry_run=true"), body);
        let (answers, summary) = write(&client, &format!("mode={mode}"), body);
        assert_eq!(answers.iter().map(|answer| answer["status"].clone()).collect::<Vec<_>>(), statuses);
        assert_eq!(summary, predicted);
    }
    assert_eq!(client.get("/api/documents/things/a").json(), json!({"id": "a", "n": 1, "m": 2}));

    let (answers, summary) = write(&client, "", "[{\"id\":\"e\"},\n{\"id\":\"e\",\"n\":2},{\"id\"");
    let stored = client.get("/api/documents/things/e");
    let etag = stored.etag().replace('"', "");
    assert_eq!(answers[1], json!({"line": 2, "index": 1, "key": "e", "status": 200, "etag": etag}));
    assert!(summary["done"] == false && stored.json()["n"] == 2, "{summary}");
    post_text(&client, "documents/things", "name\nAnn").expect_error(400, "?key=");
    post_text(&client, "documents/knot.users", "id\na").expect(403);
    post_text(&client, "zones/uk/documents/things", "id\na").expect(421);
    post_text(&client.with_token(None), "documents/things", "id\na").expect(401);
}

#[test]
fn answered_writes_are_durable_and_replicated() {
    let mut servers = cluster::start(Setup::cluster(&["au", "uk"]));
    let (_, summary) = write(&servers[0].client(), "w=1&timeout=60000", &numbered(1_000));
    assert!(summary["created"] == 1_000 && summary["unreplicated"] == 0, "{summary}");
    servers.iter_mut().for_each(Server::kill);
    for server in &mut servers {
        server.restart();
        let listed = server.client().get("/api/collections").json()["data"][0].clone();
        assert!(listed["name"] == "things" && listed["documents"] == 1_000, "{listed}");
        assert!((100_000..400_000).contains(&listed["bytes"].as_u64().unwrap()), "{listed}");
        server.kill();
    }
}

#[test]
fn a_client_may_send_everything_before_it_reads() {
    let server = Server::start(Setup::new("one", "au"));
    // Both directions exceed the socket buffers, and the records exceed the window.
    let body: String = (0..12_000).map(|number| format!("{{\"key\":\"{number:0500}\",\"deleted\":true}}\n")).collect();
    let (answers, summary) = write(&server.client(), "", &body);
    assert_eq!(summary["unchanged"], 12_000);
    assert!(answers.iter().map(|answer| answer["line"].as_u64().unwrap()).eq(1..=12_000));
}

#[test]
fn an_open_upload_is_answered_until_its_session_ends() {
    let server = Server::start(Setup::new("one", "au"));
    let (machine, password) = (server.client(), "correct horse battery");
    let account = json!({"code": server.setup_code(), "username": "ann", "password": password});
    let ann = machine.with_token(post_text(&machine, "auth/setup", &account.to_string()).json()["token"].as_str());
    let mut stream = ann.connect().unwrap();
    write!(stream, "{}\r\n", ann.head("POST", "/api/documents/things", &[("content-length", "1000000")])).unwrap();
    let mut lines = BufReader::new(stream.try_clone().unwrap()).lines().map(Result::unwrap);
    let mut exchange = || {
        stream.write_all(numbered(1).as_bytes()).unwrap();
        lines.find(|line| line.starts_with('{')).unwrap().parse::<Value>().unwrap()
    };
    assert_eq!(exchange()["status"], 201);
    post_text(&ann, "auth/logout", "");
    let summary = wait_for("the upload ends", START_TIMEOUT, || Some(exchange()).filter(|line| line["done"] == false));
    assert_eq!(summary["error"], "authentication required");
    assert!(machine.get("/api/audit-logs?event=document.bulk").text().contains("created 1,"));
}
