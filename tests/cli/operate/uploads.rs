//! Requests that the server refuses before it has read their bodies.

use std::io::{BufReader, Read, Write};

use steps::operate::Shell;
use support::client::read_reply;
use support::proxy::Proxy;
use support::{Server, Setup};

/// Exceeds the socket buffers.
const LARGE_BYTES: usize = 12 << 20;

#[test]
fn a_client_that_sends_everything_before_it_reads_gets_the_refusal() {
    let server = Server::start(Setup::new("n1", "au"));
    let (admin, body) = (server.client(), vec![b' '; LARGE_BYTES]);
    let (stranger, padding) = (admin.with_token(Some("expired")), "x".repeat(100 << 10));
    for (client, method, path, header, status) in [
        (&stranger, "POST", "/api/documents/c", ("x-any", "1"), 401),
        (&admin, "POST", "/api/zones/gb/documents/c", ("x-any", "1"), 421),
        (&admin, "POST", "/api/documents/c?mode=none", ("x-any", "1"), 400),
        (&admin, "PUT", "/api/documents/c/k", ("x-any", "1"), 413),
        (&admin, "PUT", "/api/nothing", ("x-any", "1"), 404),
        (&admin, "PUT", "/api/documents/c/k", ("x-padding", padding.as_str()), 431),
    ] {
        let mut stream = client.connect().unwrap();
        let head = client.head(method, path, &[header, ("content-length", &LARGE_BYTES.to_string())]);
        stream.write_all(&[head.as_bytes(), b"\r\n", &body].concat()).expect(path);
        read_reply(&mut BufReader::new(stream), method).unwrap().expect(status);
    }
}

#[test]
fn a_refusal_says_whether_the_connection_stays_open() {
    let server = Server::start(Setup::new("n1", "au"));
    let mut reader = BufReader::new(server.client().connect().unwrap());
    let mut refused = |length: usize, body: &str| {
        let request = format!("PUT /api/documents/c/k HTTP/1.1\r\nhost: x\r\ncontent-length: {length}\r\n\r\n{body}");
        reader.get_mut().write_all(request.as_bytes()).unwrap();
        read_reply(&mut reader, "PUT").unwrap().expect(401).header("connection").map(str::to_owned)
    };
    assert_eq!(refused(2, "{}"), None);
    assert_eq!(refused(1 << 20, "{").as_deref(), Some("close"));
    assert_eq!(reader.read(&mut [0]).unwrap(), 0);
}

#[test]
fn the_server_stops_discarding_an_endless_body() {
    let server = Server::start(Setup::new("n1", "au"));
    let client = server.client().with_token(None);
    let mut stream = client.connect().unwrap();
    let head = client.head("POST", "/api/documents/c", &[("content-length", "9999999999")]) + "\r\n";
    stream.write_all(head.as_bytes()).unwrap();
    let mebibyte = vec![b' '; 1 << 20];
    assert!((0..128).any(|_| stream.write_all(&mebibyte).is_err()));
}

#[test]
fn an_import_with_a_bad_token_uploads_nothing() {
    let (server, shell) = (Server::start(Setup::new("n1", "au")), Shell::new());
    let recorder = Proxy::start(server.address());
    shell.run(r#"echo '{"id": "canary"}' > users.jsonl"#);
    let import = format!("knot doc import users.jsonl --server http://{} --token", recorder.address);
    let has_uploaded = || recorder.recording().pieces().any(|piece| String::from_utf8_lossy(piece).contains("canary"));
    shell.expect(&format!("! {import} expired"), 0, "the token is invalid");
    assert!(!has_uploaded());
    shell.expect(&format!("{import}={}", server.client().token().unwrap()), 0, "1 created");
    assert!(has_uploaded());
}
