//! Servers that join and leave.

use std::time::Duration;

use serde_json::json;
use support::accounts::{create_administrator, log_in};
use support::cluster::member;
use tokio::time::{Instant, sleep_until, timeout_at};

use super::clock::Clock;
use super::server::{JOIN_TIME_MAX, Server, cluster, join, next_member_settings};

/// A server is also ready while no seed has answered for 2 s. On the real clock, a busy machine is enough for that.
#[test]
fn a_joiner_is_ready_only_once_it_serves_the_documents_and_users_of_its_peers() {
    let clock = Clock::new();
    let servers = cluster(&clock, ["zone = 'au'", "zone = 'gb'"]);
    let admin = servers[0].client();
    let lines: String = (0..3_000).map(|id| format!("{{\"id\": \"{id}\"}}\n")).collect();
    let headers = [("content-type", "application/x-ndjson")];
    admin.request("POST", "/api/documents/many?key=id", &headers, Some(lines.as_bytes())).expect(200);
    create_administrator(&admin, "ann");
    let session = log_in(&admin, "ann");
    clock.advance(JOIN_TIME_MAX);

    let joiner = join(&clock, &servers, "zone = 'us'");
    clock.advance_until("the joiner is ready", JOIN_TIME_MAX, || joiner.client().get("/readyz").status == 200);

    let ann = joiner.client().with_token(session.token());
    for id in (0..3_000).step_by(100) {
        ann.get(&format!("/api/documents/many/{id}")).expect(200);
    }
}

#[test]
fn a_stopped_server_is_listed_as_left_within_seconds() {
    let clock = Clock::new();
    let [au, gb, us] = cluster(&clock, ["zone = 'au'", "zone = 'gb'", "zone = 'us'"]);
    assert_eq!(member(&au.client(), "n2").unwrap()["status"], "alive");

    // The five seconds include the shutdown.
    clock.run(async {
        let deadline = Instant::now() + Duration::from_secs(5);
        timeout_at(deadline, us.stop()).await.expect("the server stops in time");
        sleep_until(deadline).await;
    });
    for peer in [&au, &gb] {
        assert_eq!(member(&peer.client(), "n2").unwrap()["status"], "left");
    }
}

#[test]
fn a_restarted_server_catches_up_within_seconds() {
    let clock = Clock::new();
    let [others @ .., us] = cluster(&clock, ["zone = 'au'", "zone = 'gb'", "zone = 'us'"]);
    let folder = clock.run(us.stop());
    others[0].client().put("/api/documents/notes/missed", &json!({})).expect(201);
    clock.advance(Duration::from_secs(30));

    let us = clock.run(Server::start_in(folder, next_member_settings(&others, "zone = 'us'")));
    clock.advance(JOIN_TIME_MAX);
    us.client().get("/api/documents/notes/missed").expect(200);
}
