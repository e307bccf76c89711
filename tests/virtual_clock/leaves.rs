//! How a leaf gets through an outage of its servers.

use std::io::{BufReader, Write};
use std::sync::Arc;
use std::time::Duration;

use knot_server::config::Settings;
use serde_json::{Value, json};
use steps::leaves::fixture::{create, path};
use support::accounts::{create_administrator, log_in, try_log_in};
use support::client::read_reply;
use tempfile::TempDir;

use super::clock::Clock;
use super::disk::FillableStorage;
use super::proxy::{Mode, Proxy};
use super::server::{JOIN_TIME_MAX, Server, cluster, member_settings, next_member_settings, settings, standalone};

const OFFLINE_LOGIN: Duration = Duration::from_secs(10);

#[test]
fn a_leaf_leaves_a_silent_server_within_seconds() {
    let Office { clock, servers, proxies, leaf } = Office::start();
    proxies[0].set(Mode::Stall);

    let head = leaf.client().head("PUT", &path("notes/a?w=1&timeout=60000"), &[("content-length", "2")]);
    let mut request = leaf.client().connect().unwrap();
    request.write_all(format!("{head}\r\n{{}}").as_bytes()).unwrap();
    clock.advance(Duration::from_secs(2));
    servers[1].client().get(&path("notes/a")).expect(404);

    clock.advance(Duration::from_secs(18));
    servers[1].client().get(&path("notes/a")).expect(200);
    read_reply(&mut BufReader::new(request), "PUT").unwrap().expect(201);
}

#[test]
fn a_silent_server_does_not_prolong_an_outage() {
    let Office { clock, servers, proxies, leaf } = Office::start();
    let accepted_before = proxies[1].accepted();
    proxies[1].set(Mode::Stall);
    proxies[0].set(Mode::Close);
    clock.advance_until("the leaf tries the silent server", Duration::from_secs(60), || {
        proxies[1].accepted() > accepted_before
    });
    assert_eq!(status(&leaf)["synced"], false);

    // That attempt would time out after 15 s.
    proxies[0].set(Mode::Forward(servers[0].running.http));
    clock.advance(Duration::from_secs(13));
    assert_eq!(status(&leaf)["synced"], true);
}

#[test]
fn the_offline_login_counts_from_the_last_contact() {
    let Office { clock, servers: _servers, proxies, leaf } = Office::start();
    let anonymous = leaf.client().with_token(None);
    try_log_in(&anonymous, "ann").expect(200);

    clock.advance(OFFLINE_LOGIN);
    clock.advance_until("the leaf has contact long after the login", Duration::from_secs(60), || {
        status(&leaf)["agreed_ms_ago"].as_u64().is_some_and(|ms| ms < 1_000)
    });
    for proxy in &proxies {
        proxy.set(Mode::Close);
    }
    clock.advance(Duration::from_secs(1));

    assert_eq!(status(&leaf)["state"], "offline");
    try_log_in(&anonymous, "ann").expect(200);
}

#[test]
fn a_leaf_confirms_a_write_only_once_its_server_has_stored_it() {
    let clock = Clock::new();
    let folder = TempDir::new().unwrap();
    let storage = Arc::new(FillableStorage::open(folder.path()));
    let server = clock.run(Server::start_on(storage.clone(), folder, settings("n0", "")));
    let leaf = start_leaf(&clock, &server, &server.running.url);
    storage.set_full(true);

    let head = leaf.client().head("PUT", &path("notes/a?w=1&timeout=2000"), &[("content-length", "2")]);
    let mut request = leaf.client().connect().unwrap();
    request.write_all(format!("{head}\r\n{{}}").as_bytes()).unwrap();
    clock.advance(Duration::from_secs(3));
    let reply = read_reply(&mut BufReader::new(request), "PUT").unwrap();
    assert_eq!((reply.status, &reply.json()["held_by"]), (202, &json!(0)), "{}", reply.text());
    server.client().get(&path("notes/a")).expect(404);

    storage.set_full(false);
    clock.advance_until("the leaf repeats its push", Duration::from_secs(60), || {
        server.client().get(&path("notes/a")).status == 200
    });
}

#[test]
fn a_leaf_is_complete_only_while_it_keeps_up() {
    let clock = Clock::new();
    let server = standalone(&clock);
    let folder = TempDir::new().unwrap();
    let storage = Arc::new(FillableStorage::open(folder.path()));
    let settings = leaf_settings(&server, &server.running.url);
    let leaf = clock.run(Server::start_on(storage.clone(), folder, settings));
    clock.advance(JOIN_TIME_MAX);

    for key in 0..40 {
        server.client().put(&path(&format!("notes/{key}")), &json!({})).expect(201);
        clock.advance(Duration::from_millis(500));
        assert!(is_complete(&leaf), "after write {key}");
        assert_eq!(status(&leaf).get("behind_s"), None, "after write {key}");
    }

    storage.set_full(true);
    server.client().put(&path("notes/refused"), &json!({})).expect(201);
    clock.advance(Duration::from_secs(4));
    assert!(!is_complete(&leaf));
    assert_eq!((&status(&leaf)["behind_s"], &status(&leaf)["backlog"]), (&json!(4), &json!(1)));
    assert_eq!(lag_findings(&leaf), [""; 0]);

    clock.advance(Duration::from_secs(8));
    assert_eq!(
        lag_findings(&leaf),
        ["this leaf is at least 12 s behind its server, with 1 or more documents left to sync"]
    );

    storage.set_full(false);
    clock.advance_until("the leaf is complete again", Duration::from_secs(60), || is_complete(&leaf));
    leaf.client().get(&path("notes/refused")).expect(200);
    assert_eq!(lag_findings(&leaf), [""; 0]);
}

#[test]
fn a_leaf_is_complete_only_while_its_server_is() {
    let clock = Clock::new();
    let folder = TempDir::new().unwrap();
    let storage = Arc::new(FillableStorage::open(folder.path()));
    let author = [clock.run(Server::start(member_settings("n0", &[], "")))];
    let server = clock.run(Server::start_on(storage.clone(), folder, next_member_settings(&author, "")));
    clock.advance(JOIN_TIME_MAX);
    let leaf = start_leaf(&clock, &server, &server.running.url);
    clock.advance_until("the leaf is complete", Duration::from_secs(10), || is_complete(&leaf));

    storage.set_full(true);
    author[0].client().put(&path("notes/a"), &json!({})).expect(201);
    clock.advance(Duration::from_secs(10));
    assert_eq!((&status(&leaf)["connected"], is_complete(&leaf)), (&json!(true), false));
    assert!(status(&leaf)["server_incomplete_s"].is_u64());
    assert_eq!(lag_findings(&leaf), [""; 0]);

    clock.advance(Duration::from_secs(10));
    let findings = lag_findings(&leaf);
    assert!(matches!(&findings[..], [only] if only.contains("server has not been complete")), "{findings:?}");

    storage.set_full(false);
    clock.advance_until("the leaf is complete again", Duration::from_secs(60), || is_complete(&leaf));
    leaf.client().get(&path("notes/a")).expect(200);
    assert_eq!(lag_findings(&leaf), [""; 0]);
}

#[test]
fn an_offline_leaf_reports_no_lag() {
    let Office { clock, servers: _servers, proxies, leaf } = Office::start();
    for proxy in &proxies {
        proxy.set(Mode::Close);
    }
    clock.advance(Duration::from_secs(30));

    assert_eq!(status(&leaf).get("behind_s"), None);
    assert_eq!(lag_findings(&leaf), [""; 0]);
}

fn lag_findings(leaf: &Server) -> Vec<String> {
    let status = leaf.client().get("/api/cluster/status").expect(200).json();
    let findings = status["findings"].as_array().unwrap().iter().filter(|finding| finding["kind"] == "leaf_lagging");
    findings.map(|finding| finding["message"].as_str().unwrap().to_owned()).collect()
}

fn is_complete(leaf: &Server) -> bool {
    leaf.client().get("/api/documents/notes").expect(200).json()["unconfirmed"] != true
}

fn status(leaf: &Server) -> Value {
    leaf.client().get("/api/leaf").expect(200).json()
}

/// Two servers, each behind a proxy, and a leaf of the user `ann` that is in sync with the first.
struct Office {
    clock: Clock,
    servers: [Server; 2],
    proxies: [Proxy; 2],
    leaf: Server,
}

impl Office {
    fn start() -> Self {
        let clock = Clock::new();
        let proxies = [clock.run(Proxy::start()), clock.run(Proxy::start())];
        let [first, second] = proxies.each_ref().map(|proxy| format!("url = '{}'", proxy.url));
        let servers = cluster(&clock, [&first, &second]);
        for (proxy, server) in proxies.iter().zip(&servers) {
            proxy.set(Mode::Forward(server.running.http));
        }

        let leaf = start_leaf(&clock, &servers[0], &proxies[0].url);
        Self { clock, servers, proxies, leaf }
    }
}

/// Starts a leaf of the new user `ann`, which reaches `server` at `url`, and waits until it is in sync.
fn start_leaf(clock: &Clock, server: &Server, url: &str) -> Server {
    let leaf = clock.run(Server::start(leaf_settings(server, url)));
    clock.advance(JOIN_TIME_MAX);
    assert_eq!(status(&leaf)["synced"], true);
    leaf
}

fn leaf_settings(server: &Server, url: &str) -> Settings {
    create_administrator(&server.client(), "ann");
    let ann = log_in(&server.client(), "ann");
    let token = create(&ann, "tokens", "token", &json!({"name": "laptop", "scopes": ["leaf"]}));

    let origin = format!(
        "[server.origin]\nserver = '{url}'\ntoken = '{token}'\ncollections = ['notes']\noffline_login = '{}s'",
        OFFLINE_LOGIN.as_secs(),
    );
    settings("laptop", &origin)
}
