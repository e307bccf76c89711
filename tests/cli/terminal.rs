//! The CLI against a local server.

use std::fs;
use std::io::{Read as _, Write as _};
use std::net::TcpListener;
use std::path::Path;
use std::process::{Child, Output, Stdio};
use std::time::Duration;

use serde_json::{Value, json};
use support::cli::knot_in;
use support::{Server, Setup, free_port, wait_for};

fn run(folder: &Path, arguments: &[&str]) -> Output {
    knot_in(folder, arguments).output().unwrap()
}

fn run_with_input(folder: &Path, arguments: &[&str], input: &[u8]) -> Output {
    let mut child =
        knot_in(folder, arguments).stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap();
    child.stdin.take().unwrap().write_all(input).unwrap();
    child.wait_with_output().unwrap()
}

fn text(bytes: &[u8]) -> String {
    String::from_utf8_lossy(bytes).into_owned()
}

struct Running(Child);

impl Drop for Running {
    fn drop(&mut self) {
        self.0.kill().unwrap();
        self.0.wait().unwrap();
    }
}

#[test]
fn get_output_can_be_put() {
    let server = Server::start(Setup::new("one", "au"));
    let (client, folder) = (server.client(), tempfile::tempdir().unwrap());
    let document = json!({"name": "Ann", "etag": "mine"});
    client.put("/api/documents/users/ann", &document).expect(201);
    let (url, token) = (server.setup.url(), fs::read_to_string(server.data_dir().join("admin.token")).unwrap());
    let at: &[&str] = &["--server", &url, "--token", token.trim()];
    for (copy, options) in
        [("one", &["--json"][..]), ("two", &["--json", "--conflicts"]), ("three", &["--conflicts"]), ("four", &[])]
    {
        let printed = run(folder.path(), &[&["doc", "get", "users/ann"], options, at].concat());
        let put =
            run_with_input(folder.path(), &[&["doc", "put", &format!("users/{copy}")], at].concat(), &printed.stdout);
        assert!(put.status.success(), "{}", text(&put.stderr));
        assert_eq!(client.get(&format!("/api/documents/users/{copy}")).expect(200).json(), document, "{options:?}");
    }
}

#[test]
fn a_file_in_utf_16_is_the_same_document() {
    let server = Server::start(Setup::new("one", "au"));
    let (client, folder) = (server.client(), tempfile::tempdir().unwrap());
    let (url, token) = (server.setup.url(), fs::read_to_string(server.data_dir().join("admin.token")).unwrap());
    let bytes: Vec<u8> = "\u{feff}{\"name\": \"Zoë\"}\r\n".encode_utf16().flat_map(u16::to_le_bytes).collect();
    fs::write(folder.path().join("zoe.json"), bytes).unwrap();
    let put = run(folder.path(), &["doc", "put", "users/zoe", "@zoe.json", "--server", &url, "--token", token.trim()]);
    assert!(put.status.success(), "{}", text(&put.stderr));
    assert_eq!(client.get("/api/documents/users/zoe").expect(200).json(), json!({"name": "Zoë"}));
}

/// Like `openssl req -x509`.
fn make_certificate(folder: &Path, name: &str) {
    let mut params = rcgen::CertificateParams::new(vec![name.to_owned()]).unwrap();
    params.is_ca = rcgen::IsCa::Ca(rcgen::BasicConstraints::Unconstrained);
    let key = rcgen::KeyPair::generate().unwrap();
    fs::write(folder.join("server.crt"), params.self_signed(&key).unwrap().pem()).unwrap();
    fs::write(folder.join("server.key"), key.serialize_pem()).unwrap();
}

#[test]
fn local_cli_accepts_a_certificate_for_another_name() {
    for (name, url) in
        [("localhost", ""), ("knot1.internal", ""), ("knot1.internal", "url = \"https://knot1.internal\"\n")]
    {
        let (folder, port) = (tempfile::tempdir().unwrap(), free_port());
        make_certificate(folder.path(), name);
        let config = format!(
            "[server]\nlisten = \"0.0.0.0:{port}\"\n{url}zone = \"au\"\ndata_dir = \"data\"\n[server.spaces]\nruntime = \"none\"\n[server.tls]\ncert_file = \"server.crt\"\nkey_file = \"server.key\"\n"
        );
        fs::write(folder.path().join("knot.toml"), config).unwrap();
        let server = knot_in(folder.path(), &["server"]).stdout(Stdio::null()).stderr(Stdio::null()).spawn().unwrap();
        let _server = Running(server);
        wait_for("the server answers", support::START_TIMEOUT, || {
            run(folder.path(), &["ping"]).status.success().then_some(())
        });
        let elsewhere = tempfile::tempdir().unwrap();
        let config = folder.path().join("knot.toml");
        let user = ["user", "create", "ann", "--admin", "--password-stdin", "--config", config.to_str().unwrap()];
        let created = run_with_input(elsewhere.path(), &user, b"correct horse battery\n");
        assert!(created.status.success(), "{name} {url}: {}", text(&created.stderr));
    }
}

#[test]
fn explicit_server_ignores_a_broken_configuration() {
    let server = Server::start(Setup::new("one", "au"));
    let folder = tempfile::tempdir().unwrap();
    fs::write(folder.path().join("knot.toml"), "[server\n").unwrap();
    let url = server.setup.url();
    assert!(run(folder.path(), &["ping", "--server", &url]).status.success());
    let denied = run(folder.path(), &["doc", "list", "users", "--server", &url]);
    assert_eq!(denied.status.code(), Some(4));
    assert!(text(&denied.stderr).contains("the configuration here was not used"), "{}", text(&denied.stderr));
    assert_eq!(run(folder.path(), &["ping"]).status.code(), Some(2));
}

#[test]
fn early_503_is_reported() {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let url = format!("http://{}", listener.local_addr().unwrap());
    let answering = std::thread::spawn(move || {
        let (mut stream, _) = listener.accept().unwrap();
        let body =
            json!({"error": "1024 connections are open already", "hint": "try again after a moment"}).to_string();
        write!(
            stream,
            "HTTP/1.1 503 Service Unavailable\r\ncontent-length: {}\r\nconnection: close\r\n\r\n{body}",
            body.len()
        )
        .unwrap();
        stream.shutdown(std::net::Shutdown::Write).unwrap();
        stream.set_read_timeout(Some(Duration::from_secs(5))).unwrap();
        // Closing with unread bytes would reset the connection.
        let _ = stream.read_to_end(&mut Vec::new());
    });
    let folder = tempfile::tempdir().unwrap();
    let ping = run(folder.path(), &["ping", "--server", &url]);
    assert!(text(&ping.stderr).contains("1024 connections are open already"), "{}", text(&ping.stderr));
    answering.join().unwrap();
}

#[test]
fn a_variable_that_does_not_exist_is_reported_with_the_nearest() {
    let folder = tempfile::tempdir().unwrap();
    let ping =
        knot_in(folder.path(), &["ping", "--server", "http://127.0.0.1:1"]).env("KNOT_SEVER", "x").output().unwrap();
    let message = text(&ping.stderr);
    assert!(
        message.contains("warning: ") && message.contains("KNOT_SEVER") && message.contains("KNOT_SERVER"),
        "{message}"
    );
}

#[test]
fn the_history_and_the_audit_log_name_who_changed_and_deleted_a_document() {
    let server = Server::start(Setup::new("one", "au"));
    let (folder, url) = (tempfile::tempdir().unwrap(), server.setup.url());
    let config = server.config();
    let as_machine = ["--config", config.to_str().unwrap()];
    let password = b"correct horse battery\n";
    let create = ["user", "create", "ann", "--admin", "--password-stdin"];
    assert!(run_with_input(folder.path(), &[&create[..], &as_machine].concat(), password).status.success());
    let ask = |arguments: &[&str]| {
        let output = run(folder.path(), &[arguments, &["--server", &url]].concat());
        assert!(output.status.success(), "{arguments:?}: {}", text(&output.stderr));
        text(&output.stdout)
    };
    let login = ["login", "ann", "--password-stdin", "--server", &url];
    assert!(run_with_input(folder.path(), &login, password).status.success());
    ask(&["doc", "put", "things/one", "{\"a\": 1}"]);
    ask(&["doc", "put", "things/one", "{\"a\": [1, 2]}"]);
    ask(&["doc", "delete", "things/one"]);
    ask(&["doc", "put", "things/one", "{}"]);
    let history = server.client().get("/api/documents/things/one/history").expect(200).json();
    let versions: Vec<(&Value, &Value)> =
        history["data"].as_array().unwrap().iter().map(|row| (&row["kind"], &row["editor_name"])).collect();
    let (edit, delete, ann) = (json!("edit"), json!("delete"), json!("ann"));
    assert_eq!(versions, [(&edit, &ann), (&edit, &ann), (&delete, &ann), (&edit, &ann)]);
    assert!(ask(&["doc", "history", "things/one"]).contains("ann"));
    let audit = ask(&["audit"]);
    assert!(audit.contains("deleted the document things/one") && audit.contains("changed the document things/one"));
}

#[test]
fn help_is_a_command_too() {
    let folder = tempfile::tempdir().unwrap();
    for arguments in [&["help"][..], &["help", "doc"], &["help", "doc", "put"], &["doc", "help", "put"]] {
        let help = run(folder.path(), arguments);
        assert!(help.status.success() && text(&help.stdout).contains("EXAMPLES:"), "{arguments:?}");
    }
}

#[test]
fn json_output_is_stable() {
    let server = Server::start(Setup::new("one", "au"));
    let client = server.client();
    client.put("/api/documents/users/ann", &json!({"name": "Ann"})).expect(201);
    let folder = tempfile::tempdir().unwrap();
    let (url, token) = (server.setup.url(), fs::read_to_string(server.data_dir().join("admin.token")).unwrap());
    let got = run(folder.path(), &["doc", "get", "users/ann", "--json", "--server", &url, "--token", token.trim()]);
    let printed: Value = serde_json::from_slice(&got.stdout).unwrap();
    let fields: Vec<&String> = printed.as_object().unwrap().keys().collect();
    assert_eq!(fields, ["collection", "etag", "key", "value"]);
}
