//! `Idempotency-Key`: a repeated edit counts once.

use std::io::{self, BufReader, Write};
use std::net::{Shutdown, SocketAddr, TcpListener, TcpStream};
use std::thread;

use serde_json::{Value, json};
use steps::operate::Shell;
use support::client::read_reply;
use support::cluster::{self, SPREAD_TIMEOUT, wait_until_equal, wait_until_reads};
use support::{Client, Reply, Server, Setup, wait_until};

const DOC: &str = "/api/documents/c/k";
const INCREMENT: &str = "application/vnd.knot.increment+json";
const PATCH: &str = "application/json-patch+json";

fn patch(client: &Client, kind: &str, key: &str, body: &Value) -> Reply {
    let headers = [("content-type", kind), ("idempotency-key", key)];
    client.request("PATCH", DOC, &headers, Some(body.to_string().as_bytes()))
}

fn increment(client: &Client, key: &str, by: i64) -> Reply {
    patch(client, INCREMENT, key, &json!({"pointer": "/n", "by": by}))
}

#[test]
fn a_repeated_edit_changes_nothing() {
    let mut server = Server::start(Setup::new("n1", "au"));
    let client = server.client();
    let create = || client.request("PUT", DOC, &[("idempotency-key", "new"), ("if-none-match", "*")], Some(b"{}"));
    create().expect(201);
    let first = increment(&client, r#"a"b"#, 1).expect(200);
    server.kill();
    server.restart();
    for again in [increment(&client, r#"a"b"#, 1), increment(&client, r#""a\"b""#, 1), create()] {
        let again = again.expect(200);
        assert_eq!((&again.json()["changed"], again.etag()), (&json!(false), first.etag()));
    }
    increment(&client, r#"a"b"#, 2).expect_error(422, "new key");
    increment(&client, &"k".repeat(255), 1).expect(200);
    assert_eq!(client.get(DOC).json(), json!({"n": 2}));
}

#[test]
fn the_repeat_of_a_delete_or_of_a_write_without_effect_undoes_nothing() {
    let [a, b]: [Server; 2] = cluster::start(Setup::cluster(&["au", "au"])).try_into().unwrap();
    let client = a.client();
    let modified = || client.get("/api/documents/c").json()["data"][0]["modified"].clone();
    let same = Some(&br#"{"n": 1}"#[..]);

    for (method, query, body) in [("PUT", "", same), ("PUT", "?ttl=1h", same), ("DELETE", "", None)] {
        let key = format!("{method}{query}");
        let send =
            |client: &Client| client.request(method, &format!("{DOC}{query}"), &[("idempotency-key", &key)], body);
        client.put(DOC, &json!({"n": 1}));
        let before = modified();
        let first = send(&client).expect(200).json();
        if key == "PUT" {
            assert_eq!((&first["changed"], modified()), (&json!(false), before));
        }

        client.put(&format!("{DOC}?w=1"), &json!({"n": 2}));
        for server in [&a, &b] {
            assert_eq!(send(&server.client()).expect(200).json()["changed"], false, "{key}");
            assert_eq!(server.client().get(DOC).json(), json!({"n": 2}), "{key}");
        }
    }
}

#[test]
fn the_repeat_of_a_delete_that_found_no_document_deletes_no_later_one() {
    let [mut a, b]: [Server; 2] = cluster::start(Setup::cluster(&["au", "au"])).try_into().unwrap();
    let delete = |server: &Server, key: &str| server.client().request("DELETE", DOC, &[("idempotency-key", key)], None);

    for (key, status) in [("missing", 404), ("deleted", 410)] {
        delete(&a, key).expect(status);
        a.client().get(DOC).expect(status);
        a.kill();
        a.restart();

        a.client().put(DOC, &json!({"n": 1})).expect(201);
        wait_until_equal([&a, &b], SPREAD_TIMEOUT);
        for server in [&a, &b] {
            delete(server, key).expect(status);
            server.client().get(DOC).expect(200);
        }
        delete(&a, &format!("after-{key}")).expect(200);
    }
}

#[test]
fn a_write_without_effect_does_not_undo_a_concurrent_delete() {
    let [mut a, mut b]: [Server; 2] = cluster::start(Setup::cluster(&["au", "au"])).try_into().unwrap();
    a.client().put(&format!("{DOC}?w=1"), &json!({})).expect(201);
    b.kill();
    a.client().request("PUT", DOC, &[("idempotency-key", "same")], Some(b"{}")).expect(200);
    a.kill();
    b.restart();
    b.client().delete(DOC).expect(200);
    a.restart();

    wait_until_equal([&a, &b], SPREAD_TIMEOUT);
    for server in [&a, &b] {
        wait_until("the document is deleted", || server.client().get(DOC).status == 410);
    }
}

#[test]
fn invalid_keys_are_refused() {
    let server = Server::start(Setup::new("n1", "au"));
    let client = server.client();
    for key in ["", "\"\"", "\"", "\"open", "\"a\"b\"", "\"a\\b\"", "two words", "é", &"k".repeat(256)] {
        increment(&client, key, 1).expect_error(400, "Idempotency-Key");
    }
    let twice = [("idempotency-key", "a"), ("idempotency-key", "b")];
    client.request("PUT", DOC, &twice, Some(b"{}")).expect_error(400, "Idempotency-Key");
    client.get(DOC).expect(404);

    let openapi = client.get("/api/openapi.json").json();
    let document = &openapi["paths"]["/api/documents/{collection}/{key}"];
    let takes_key = |method: &str| document[method]["parameters"].to_string().contains("Idempotency-Key");
    assert_eq!(["put", "patch", "delete"].map(takes_key), [true; 3]);
}

#[test]
fn a_retry_counts_once_on_any_server() {
    let [mut a, mut b]: [Server; 2] = cluster::start(Setup::cluster(&["au", "au"])).try_into().unwrap();
    a.client().put(DOC, &json!({"n": 0, "list": []})).expect(201);
    let causal = increment(&a.client(), "held", 10).expect(200).header("knot-causal").unwrap().to_owned();
    assert_eq!(b.client().request("GET", DOC, &[("knot-causal", &causal)], None).json()["n"], 10);
    assert_eq!(increment(&b.client(), "held", 10).expect(200).json()["changed"], false);

    let attempt = |server: &Server| {
        increment(&server.client(), "count", 1).expect(200);
        patch(&server.client(), PATCH, "add", &json!([{"op": "add", "path": "/list/-", "value": "milk"}])).expect(200);
    };
    b.kill();
    attempt(&a);
    a.kill();
    b.restart();
    attempt(&b);
    a.restart();
    wait_until_equal([&a, &b], SPREAD_TIMEOUT);
    wait_until_reads([&a, &b], DOC, &json!({"n": 11, "list": ["milk"]}));
}

/// Reports that it is ready, then passes one request on to `server` and drops the response.
fn losing_the_response(server: SocketAddr) -> String {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let url = format!("http://{}", listener.local_addr().unwrap());
    thread::spawn(move || {
        for response in [&b"HTTP/1.1 200 OK\r\ncontent-length: 0\r\n\r\n"[..], b""] {
            let ((mut client, _), upstream) = (listener.accept().unwrap(), TcpStream::connect(server).unwrap());
            let (mut from, mut to) = (client.try_clone().unwrap(), upstream.try_clone().unwrap());
            thread::spawn(move || io::copy(&mut from, &mut to));
            read_reply(&mut BufReader::new(upstream), "GET").unwrap();
            client.write_all(response).unwrap();
            let _ = client.shutdown(Shutdown::Both);
        }
    });
    url
}

#[test]
fn a_command_with_a_key_can_be_repeated_after_a_lost_response() {
    let server = Server::start(Setup::new("n1", "au"));
    let (shell, client) = (Shell::on(&server), server.client());
    let increment = r#"knot doc patch c/k --increment '{"pointer": "/n", "by": 1}'"#;
    let (token, lossy, url) = (client.token().unwrap(), losing_the_response(server.address()), server.setup.url());
    let unanswered = format!("KNOT_TOKEN={token} {increment} --idempotency-key order-7 --server {lossy},{url}");
    shell.expect(&unanswered, 3, "may have been applied");
    shell.expect(&format!("{increment} --idempotency-key order-7"), 0, "unchanged");
    shell.expect("knot doc put c/k {} --idempotency-key order-7", 1, "different edit");
    assert_eq!(client.get(DOC).json()["n"], 1);
}
