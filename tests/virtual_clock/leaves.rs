//! How a leaf gets through an outage of its servers.

use std::io::{BufReader, Write};
use std::time::Duration;

use serde_json::{Value, json};
use steps::leaves::fixture::{create, path};
use support::accounts::{create_administrator, log_in, try_log_in};
use support::client::read_reply;

use super::clock::Clock;
use super::proxy::{Mode, Proxy};
use super::server::{JOIN_TIME_MAX, Server, cluster, settings};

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

        create_administrator(&servers[0].client(), "ann");
        let ann = log_in(&servers[0].client(), "ann");
        let token = create(&ann, "tokens", "token", &json!({"name": "laptop", "scopes": ["leaf"]}));

        let origin = format!(
            "[server.origin]\nserver = '{}'\ntoken = '{token}'\ncollections = ['notes']\noffline_login = '{}s'",
            proxies[0].url,
            OFFLINE_LOGIN.as_secs(),
        );
        let leaf = clock.run(Server::start(settings("laptop", &origin)));
        clock.advance(JOIN_TIME_MAX);
        assert_eq!(status(&leaf)["synced"], true);

        Self { clock, servers, proxies, leaf }
    }
}
