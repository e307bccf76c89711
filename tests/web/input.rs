//! Unusual bodies, headers and connections from real clients and proxies.

use std::io::{Read, Write};
use std::net::{Ipv4Addr, Shutdown, SocketAddr, TcpStream};

use serde_json::{Value, json};
use socket2::{Domain, Socket, Type};
use support::{Client, Reply, STOP_TIMEOUT, Server, Setup, wait_for};

const PATH: &str = "/api/documents/things/a";

fn start() -> (Server, Client) {
    let server = Server::start(Setup::new("n1", "au"));
    let client = server.client();
    (server, client)
}

fn put(client: &Client, headers: &[(&str, &str)], body: &[u8]) -> Reply {
    client.request("PUT", PATH, headers, Some(body))
}

/// Sends `text`, half-closes and reads to the end.
fn say(server: &Server, text: &str) -> String {
    let mut stream = TcpStream::connect(server.address()).unwrap();
    stream.write_all(text.as_bytes()).unwrap();
    stream.shutdown(Shutdown::Write).unwrap();
    let mut answer = String::new();
    stream.read_to_string(&mut answer).unwrap();
    answer
}

#[test]
fn lossy_input_is_rejected() {
    let (_server, client) = start();
    put(&client, &[], b"{\"n\": 1}").expect(201);
    for (body, words) in [
        (&b"{\"n\": 18446744073709551617}"[..], "18446744073709551617 at /n"),
        (b"{\"n\": 0.1234567890123456789}", "string"),
        (b"{\"n\": 1e400}", "1e400"),
        (b"{\"a\": {\"role\": \"admin\", \"role\": \"reader\"}}", "/a/role appears twice"),
    ] {
        put(&client, &[], body).expect_error(400, words);
        client.request("PATCH", PATH, &[("content-type", "application/merge-patch+json")], Some(body)).expect(400);
    }
    put(&client, &[("content-range", "bytes 0-7/100")], b"{\"n\": 2}").expect_error(400, "PATCH");
    put(&client, &[("content-encoding", "gzip")], b"\x1F\x8B\x08").expect_error(415, "uncompressed");
    put(&client, &[("x-http-method-override", "PATCH")], b"{\"n\": 2}").expect_error(400, "method");
    assert_eq!(client.get(PATH).expect(200).json(), json!({"n": 1}));
}

#[test]
fn numbers_read_back_as_they_were_sent() {
    let (_server, client) = start();
    let body = "{\"a\":0.14285714285714285,\"b\":18446744073709551615,\"c\":-9223372036854775808,\"d\":5e-324,\"e\":1234.5678901234567}";
    put(&client, &[], body.as_bytes()).expect(201);
    assert_eq!(client.get(PATH).expect(200).text(), body);
}

#[test]
fn dot_segment_names_are_rejected() {
    let (_server, client) = start();
    for path in ["/api/documents/things/%2E%2E", "/api/documents/things/.", "/api/documents/../a"] {
        client.put(path, &json!({})).expect_error(400, "`.` or `..`");
        client.get(path).expect_error(404, "no such document");
        client.delete(path).expect_error(404, "no such document");
    }
    client.put("/api/documents/things/.%2Fa..", &json!({})).expect(201);
}

#[test]
fn accepts_common_json_encodings() {
    let (_server, client) = start();
    let text = "{\r\n\t\"name\": \"Zo\u{EB}\"\r\n}\r\n";
    let marked = |units: Vec<u8>, mark: &[u8]| [mark, &units].concat();
    for body in [
        marked(text.into(), b"\xEF\xBB\xBF"),
        marked(text.encode_utf16().flat_map(u16::to_le_bytes).collect(), b"\xFF\xFE"),
        marked(text.encode_utf16().flat_map(u16::to_be_bytes).collect(), b"\xFE\xFF"),
    ] {
        // The default of `curl -d`.
        put(&client, &[("content-type", "application/x-www-form-urlencoded")], &body);
        assert_eq!(client.get(PATH).expect(200).json(), json!({"name": "Zo\u{EB}"}));
        client.delete(PATH).expect(200);
    }
    for (body, words) in [
        (&b"{\"name\": \"Zo\xEB\"}"[..], "Windows-1252"),
        (b"{\"a\": 1,}", "comma"),
        (b"{\"a\": 1} // one", "comment"),
        (b"{'a': 1}", "single quotes"),
        (b"{\"a\": NaN}", "NaN"),
        (b"a=1&b=2", "form"),
        (b"", "empty"),
    ] {
        put(&client, &[], body).expect_error(400, words);
    }
}

#[test]
fn conditions_hold_through_proxies() {
    let (_server, client) = start();
    let first = put(&client, &[], b"{\"n\": 1}").expect(201).json()["etag"].as_str().unwrap().to_owned();
    let gzip = format!("\"{first}-gzip\"");
    assert_eq!(client.request("GET", PATH, &[("if-none-match", &gzip)], None).status, 304);
    let second = put(&client, &[("if-match", &gzip)], b"{\"n\": 2}").expect(200).etag();
    put(&client, &[("if-match", &gzip)], b"{\"n\": 3}").expect(412);
    let both = [("if-match", gzip.as_str()), ("if-none-match", &second)];
    client.request("GET", PATH, &both, None).expect_error(412, "If-Match");
}

#[test]
fn follows_http_header_rules() {
    let (server, client) = start();
    let say = |head: &str| say(&server, &format!("{head}\r\n\r\n"));
    assert!(say("GET /api/ping HTTP/1.1").starts_with("HTTP/1.1 400"));
    assert!(say("GET /api/ping HTTP/1.1\r\nhost: a\r\nhost: b").starts_with("HTTP/1.1 400"));
    assert!(say("GET /api/ping HTTP/1.0").contains(" 200 OK"));
    assert!(say("GET http://knot.example/api/ping HTTP/1.1\r\nhost: knot.example").contains(" 200 OK"));
    let coded = "POST /api/auth HTTP/1.1\r\nhost: a\r\ntransfer-encoding: gzip, chunked\r\n\r\n0";
    assert!(say(coded).starts_with("HTTP/1.1 501"), "{}", say(coded));
    client.put(PATH, &json!({})).expect(201);
    assert_eq!(client.get(PATH).header("cache-control"), Some("no-cache"));
}

#[test]
fn half_closed_client_gets_its_response() {
    let (server, client) = start();
    let body = "{\"n\": 1}";
    for version in ["1.1", "1.0"] {
        let head = client.head("PUT", PATH, &[]).replace("HTTP/1.1", &format!("HTTP/{version}"));
        let answer = say(&server, &format!("{head}content-length: {}\r\n\r\n{body}", body.len()));
        assert!(answer.contains("\"etag\":"), "{answer}");
    }
}

#[test]
fn idle_connections_do_not_block_clients() {
    let (server, client) = start();
    let connect = |host: u8| {
        let socket = Socket::new(Domain::IPV4, Type::STREAM, None).unwrap();
        socket.bind(&SocketAddr::from((Ipv4Addr::new(127, 0, 0, host), 0)).into()).unwrap();
        socket.connect(&server.address().into()).unwrap();
        let mut stream = TcpStream::from(socket);
        // The connection may already be evicted.
        let _ = stream.write_all(b"PUT /api/documents/things/a HTTP/1.1\r\nhost:");
        stream
    };
    let half_sent: Vec<TcpStream> =
        [2, 3].into_iter().flat_map(|host| (0..700).map(move |_| host)).map(connect).collect();
    for n in 0..20 {
        put(&client, &[], json!({"n": n}).to_string().as_bytes());
        assert_eq!(client.get(PATH).expect(200).json(), json!({"n": n}));
    }
    drop(half_sent);
}

#[test]
fn detects_disconnected_feed_readers() {
    let (_server, client) = start();
    drop(client.changes("", &[]));
    wait_for("one connection is left", STOP_TIMEOUT, || {
        let text = client.get("/metrics").expect(200).text();
        text.lines().any(|line| line == "knot_http_connections 1").then_some(())
    });
}

#[test]
fn server_urls_require_cluster_access() {
    let (_server, client) = start();
    let post = |client: &Client, path: &str, body: Value| client.post(path, &body);
    let role = post(&client, "/api/roles", json!({"name": "reader", "permissions": [1001]})).expect(201).json();
    let user = json!({"username": "ann", "password": "correct horse battery", "roles": [role["role_id"]]});
    post(&client, "/api/users", user).expect(201);
    let login = post(&client, "/api/auth", json!({"email": "ann", "password": "correct horse battery"})).expect(200);
    let reader = client.with_token(login.json()["token"].as_str());
    let path = "/api/zones/gb/documents/things/a";
    let all = client.get(path).expect_error(421, "zone gb").json();
    assert!(all["urls"].is_array(), "{all}");
    let less = reader.get(path).expect_error(421, "administrator").json();
    assert!(less.get("urls").is_none() && !less.to_string().contains("gb"), "{less}");
}
