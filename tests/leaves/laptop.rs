//! A leaf as its user sees it: setup, login, error messages and commands.

use std::collections::BTreeMap;
use std::fs;
use std::io::{BufRead, BufReader, Write};
use std::net::{TcpListener, TcpStream};
use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::process::Stdio;

use knot_server::config::Settings;
use serde_json::{Value, json};
use steps::laptop::{TIMEOUT, create, leaf_of, login, synced, try_login, user, wait_until};
use support::accounts::PASSWORD;
use support::authority::Authority;
use support::between::Between;
use support::output::assert_has;
use support::{Server, Setup, cli, cluster, free_port, wait_for};

/// Runs in the server's folder with the password on standard input. Returns the output, or the errors without any.
#[track_caller]
fn knot(server: &Server, arguments: &str, exit: i32) -> String {
    let mut command = cli::knot_in(server.config().parent().unwrap(), &cli::words(arguments));
    command.envs(server.setup.variables.clone()).stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped());
    let mut child = command.spawn().unwrap();
    let _ = writeln!(child.stdin.take().unwrap(), "{PASSWORD}");
    let output = child.wait_with_output().unwrap();
    assert_eq!(output.status.code(), Some(exit), "{output:?}");
    String::from_utf8(if output.stdout.is_empty() { output.stderr } else { output.stdout }).unwrap()
}

#[test]
fn the_origin_section_is_validated() {
    const TOKEN: &str = "token = \"dp2IlH_wQWIA_ad_UApHjAGYLZMcvn4vsH383N-AB2I=\"";
    const SERVER: &str = "server = \"https://knot-server.internal\"";
    let parse = |lines: &[&str]| {
        let text = format!("[server.origin]\n{}", lines.join("\n"));
        Settings::parse(Some((Path::new("knot.toml"), &text)), &BTreeMap::new(), "laptop")
    };
    let config = parse(&[SERVER, TOKEN]).unwrap().config;
    assert_eq!((config.zone.as_str(), config.origin.unwrap().server.at.host.port()), ("leaf", 443));
    assert_has(&parse(&["server = 'http://knot1'", TOKEN]).unwrap().warnings[0], "not encrypted");
    for (lines, words) in [
        (&[SERVER][..], "needs `token`"),
        (&[TOKEN], "needs `server`"),
        (&["server = 'knot1'", TOKEN], "not a server's URL"),
        (&[SERVER, "token = ''"], "not an API token"),
        (&[SERVER, TOKEN, "collections = ['a b']"], "`collections`"),
        (&[SERVER, TOKEN, "[server.cluster]", "key = 'x'"], "cannot be a cluster member"),
    ] {
        let error = parse(lines).unwrap_err().to_string();
        assert!(error.contains(words) && !error.contains("dp2IlH"), "{error}");
    }
}

#[test]
fn login_follows_the_cluster_password_and_works_offline() {
    let mut origin = Server::start(Setup::new("origin", "au"));
    let ((ann, token), _) = (user(&origin, "ann"), user(&origin, "bob"));
    let mut leaf = Server::start(leaf_of(&origin.setup.url(), &token, ""));
    let session = login(&leaf, "ann");
    try_login(&leaf, "bob", PASSWORD).expect(401);
    try_login(&leaf, "ann", "wrong password").expect(401);
    let (path, new) = (format!("/api/users/{ann}"), json!({"password": "another password"}));
    leaf.client().put(&path, &new).expect_error(409, "read-only on a leaf");
    for path in ["/api/roles", "/api/groups", "/api/templates", "/api/templatevars"] {
        leaf.client().post(path, &json!({"name": "local"})).expect_error(409, "read-only on a leaf");
    }

    origin.kill();
    leaf.kill();
    leaf.restart();
    login(&leaf, "ann");
    try_login(&leaf, "ann", "wrong password").expect(401);
    session.get("/api/leaf").expect(200);

    origin.restart();
    origin.client().put(&path, &new).expect(200);
    wait_for("the session ends", TIMEOUT, || (session.get("/api/leaf").status == 401).then_some(()));
    origin.kill();
    try_login(&leaf, "ann", PASSWORD).expect_error(503, "log in once while it is online");
    assert!(!leaf.log().contains("/setup") && !leaf.log().contains(&token));
}

#[test]
fn a_new_token_does_not_revive_the_sessions_of_a_sign_out() {
    let origin = Server::start(Setup::new("origin", "au"));
    let (_, old_token) = user(&origin, "ann");
    let mut leaf = synced(Server::start(leaf_of(&origin.setup.url(), &old_token, "")));
    let session = login(&leaf, "ann");
    let local_token = create(&session, "/api/tokens", &json!({"name": "local"}), "token");

    // Unlike a deactivation, a revoked token leaves the password mark unchanged.
    wait_until(&origin.client(), "/api/leaves", "/data/0/connected", true);
    knot(&origin, "leaf disconnect laptop", 0);
    wait_until(&leaf.client(), "/api/leaf", "/state", "signed_out");
    session.get("/api/leaf").expect(401);
    leaf.client().with_token(Some(&local_token)).get("/api/leaf").expect(401);

    let new_token = create(&login(&origin, "ann"), "/api/tokens", &json!({"name": "new"}), "token");
    leaf.kill();
    leaf.configure(|setup| setup.extra = setup.extra.replace(&old_token, &new_token));
    leaf.restart();
    let leaf = synced(leaf);
    login(&leaf, "ann").get("/api/leaf").expect(200);
    session.get("/api/leaf").expect(401);
}

#[test]
fn only_an_online_leaf_is_complete() {
    let mut origin = Server::start(Setup::new("origin", "au"));
    let (_, token) = user(&origin, "ann");
    let leaf = Server::start(leaf_of(&origin.setup.url(), &token, ""));
    let is_unconfirmed = || leaf.client().get("/api/documents/notes").expect(200).json()["unconfirmed"] == true;
    wait_for("it has caught up", TIMEOUT, || (!is_unconfirmed()).then_some(()));

    origin.kill();
    wait_for("it cannot tell", TIMEOUT, || is_unconfirmed().then_some(()));
}

#[test]
fn offline_login_expires() {
    let mut origin = Server::start(Setup::new("origin", "au"));
    let leaf = synced(Server::start(leaf_of(&origin.setup.url(), &user(&origin, "ann").1, "offline_login = '1s'")));
    login(&leaf, "ann");
    origin.kill();
    wait_for("the verifier expires", TIMEOUT, || (try_login(&leaf, "ann", PASSWORD).status == 503).then_some(()));
}

fn captive_portal() -> String {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let url = format!("http://{}", listener.local_addr().unwrap());
    let redirect = |mut stream: TcpStream| {
        BufReader::new(&stream).lines().map_while(Result::ok).find(String::is_empty);
        let _ = stream.write_all(b"HTTP/1.1 302 Found\r\nlocation: http://localhost/wifi\r\ncontent-length: 0\r\n\r\n");
    };
    std::thread::spawn(move || listener.incoming().map_while(Result::ok).for_each(redirect));
    url
}

#[test]
fn each_failure_has_its_own_sentence_in_log_status_and_pages() {
    let origin = Server::start(Setup::new("origin", "au"));
    let extra = "[server.cluster]\nallow_leaf_nodes = false\n".to_owned();
    let closed = Server::start(Setup { extra, ..Setup::new("closed", "au") });
    let (url, (_, token)) = (origin.setup.url(), user(&origin, "ann"));
    let reader = create(&login(&origin, "ann"), "/api/tokens", &json!({"name": "r", "scopes": ["read"]}), "token");
    let folder = tempfile::tempdir().unwrap();
    let (ours, theirs) = (Authority::new(folder.path(), "ours"), Authority::new(folder.path(), "theirs"));
    let expired = ours.sign("old", "127.0.0.1", |params| params.not_after = rcgen::date_time_ymd(2020, 1, 1));
    let [expired, unknown] = [expired, theirs.sign("other", "127.0.0.1", |_| {})]
        .map(|signed| Between::ending_tls(&signed, "", origin.address()));
    for (url, token, code, words) in [
        (format!("http://127.0.0.1:{}", free_port()), &token, "unreachable", "refused"),
        (format!("{url}/wrong"), &token, "not_knot", "404"),
        (url.replace("http", "https"), &token, "not_knot", "does not speak TLS"),
        (captive_portal(), &token, "not_knot", "redirects to localhost"),
        (format!("https://{}", expired.address), &token, "certificate", "has expired"),
        (format!("https://{}", unknown.address), &token, "certificate", "unknown issuer"),
        (closed.setup.url(), &user(&closed, "ann").1, "disabled", "allow_leaf_nodes"),
        (url.clone(), &"mistyped".to_owned(), "token_unknown", "token"),
        (url.clone(), &reader, "token_scope", "scope"),
    ] {
        let leaf = Server::start(leaf_of(&url, token, &format!("tls.ca_file = {:?}", ours.file)));
        let problem = wait_until(&leaf.client(), "/api/leaf", "/problem/code", code)["problem"].take();
        println!("{problem}");
        let status = knot(&leaf, "status", 1);
        assert_has(&status, words);
        assert_has(&status, problem["hint"].as_str().unwrap());
        assert_has(&leaf.client().with_token(None).get("/login").text(), words);
        wait_for(words, TIMEOUT, || leaf.log().contains(words).then_some(()));
    }
}

#[test]
fn commands_connect_through_a_proxy_list_and_disconnect() {
    let servers = cluster::start(Setup::cluster(&["au", "gb"]));
    user(&servers[0], "ann");
    user(&servers[0], "bob");
    let folder = tempfile::tempdir().unwrap();
    let authority = Authority::new(folder.path(), "ca");
    let front = Between::ending_tls(&authority.sign("front", "127.0.0.1", |_| {}), "/knot", servers[0].address());
    let proxy = Between::connecting();
    let mut setup = Setup::new("laptop", "au");
    setup.extra += "# my comment\n";
    setup.variables.extend([("HTTPS_PROXY", format!("http://{}", proxy.address)), ("NO_PROXY", "none".to_owned())]);
    let mut leaf = Server::prepare(setup);

    let before = fs::read_to_string(leaf.config()).unwrap();
    let connect = format!("leaf connect https://{}/knot --collection notes", front.address);
    assert_has(&knot(&leaf, &format!("{connect} --user ann"), 3), "unknown issuer");
    let connect = format!("{connect} --cacert {}", authority.file.display());
    assert_has(&knot(&leaf, &format!("{connect} --user eve"), 4), "wrong name or password");
    knot(&leaf, &format!("{connect} --token mistyped"), 4);
    assert_eq!(fs::read_to_string(leaf.config()).unwrap(), before);
    assert_has(&knot(&leaf, &format!("{connect} --user ann --json"), 0), r#""username":"ann""#);
    assert_has(&fs::read_to_string(leaf.config()).unwrap(), "# my comment");
    assert_eq!(fs::metadata(leaf.config()).unwrap().permissions().mode() & 0o777, 0o600);

    proxy.seen.lock().unwrap().clear();
    leaf.restart();
    let leaf = synced(leaf);
    assert!(proxy.seen.lock().unwrap().len() > 1_000);
    assert_has(&knot(&leaf, "leaf status", 0), "online");
    assert_has(&knot(&leaf, "status", 0), "healthy");
    assert_has(&leaf.client().get("/metrics").text(), "knot_leaf_online 1");
    assert_has(&servers[0].client().get("/metrics").text(), "knot_leaves_connected 1");

    let listed = wait_until(&servers[1].client(), "/api/leaves", "/data/0/connected", true);
    assert_has(&knot(&servers[1], "leaf list", 0), "laptop  ann   online");
    assert_has(&servers[1].client().get("/cluster-info").text(), "laptop");
    let bob = login(&servers[0], "bob");
    assert_eq!(bob.get("/api/leaves").json()["data"], json!([]));
    bob.delete(&format!("/api/leaves/{}", listed["data"][0]["id"].as_str().unwrap())).expect(404);

    let session = login(&leaf, "ann");
    knot(&servers[1], "leaf disconnect laptop", 0);
    wait_until(&leaf.client(), "/api/leaf", "/state", "signed_out");
    assert_has(&knot(&leaf, "leaf status --json", 1), "token_revoked");
    wait_for("the session ends", TIMEOUT, || (session.get("/api/leaf").status == 401).then_some(()));
    try_login(&leaf, "ann", PASSWORD).expect_error(403, "signed out");
}

#[test]
fn refused_changes_are_exported_after_a_disconnect() {
    const CHANGES: usize = 55;
    let origin = Server::start(Setup::new("origin", "au"));
    let leaf = synced(Server::start(leaf_of(&origin.setup.url(), &user(&origin, "ann").1, "collections = ['notes']")));
    for number in 0..CHANGES {
        leaf.client().put(&format!("/api/documents/notes/{number}"), &json!({"text": "mine"})).expect(201);
    }
    wait_until(&leaf.client(), "/api/leaf", "/refused", CHANGES);
    knot(&leaf, "leaf disconnect", 0);
    wait_until(&leaf.client(), "/api/users", "/users", json!([]));
    let exported = knot(&leaf, "leaf refused --json", 0);
    assert_eq!(exported.lines().filter(|line| line.contains("mine")).count(), CHANGES);
    assert_eq!(leaf.client().get("/api/leaf/refused.jsonl").text(), exported);
    let first: Value = serde_json::from_str(exported.lines().next().unwrap()).unwrap();
    let dismiss = format!("leaf refused --dismiss {}", first["number"]);
    knot(&leaf, &dismiss, 0);
    knot(&leaf, &dismiss, 5);
}

#[test]
fn a_data_folder_keeps_its_role() {
    let mut origin = Server::start(Setup::new("origin", "au"));
    let mut leaf = synced(Server::start(leaf_of(&origin.setup.url(), &user(&origin, "ann").1, "")));
    std::mem::swap(&mut origin.setup.extra, &mut leaf.setup.extra);
    for (mut server, words) in [(leaf, "belongs to a leaf"), (origin, "has its own users")] {
        assert!(server.stop().success());
        server.configure(|_| {});
        server.spawn();
        assert!(!server.wait_for_exit().success());
        assert_has(&server.log(), words);
    }
}
