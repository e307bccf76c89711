//! Eviction and readmission.

use std::time::Duration;

use serde_json::{Value, json};
use support::cluster::{self, SPREAD_TIMEOUT, wait_for_status, wait_until_alive, wait_until_equal, wait_until_reads};
use support::{Reply, Server, Setup, wait_for};

const RETRY_TIMEOUT: Duration = Duration::from_secs(60);

fn post_as_json(server: &Server, path: &str, body: &Value) -> Reply {
    let json = ("Content-Type", "application/json");
    server.client().request("POST", path, &[json], Some(body.to_string().as_bytes()))
}

/// Waits for the refusal and returns its `since`.
fn refused(server: &Server, by: &Server) -> String {
    let address = &by.setup.cluster.as_ref().unwrap().address;
    wait_for("the evicted server reports the refusal", RETRY_TIMEOUT, || {
        let list = server.client().get("/api/cluster").json();
        let trouble = list["troubles"].as_array()?.iter().find(|trouble| trouble["address"] == **address)?.clone();
        let is_it = trouble["error"].as_str()?.contains("which was evicted from the cluster");
        is_it.then(|| trouble["since"].as_str().map(str::to_owned))?
    })
}

#[test]
fn an_evicted_server_is_refused_by_all_until_it_is_readmitted() {
    let mut servers = cluster::start(Setup::cluster(&["au", "gb", "us"]));
    let evict = json!({"name": "n2", "reason": "stolen"});
    let answer = post_as_json(&servers[0], "/api/cluster/evict", &evict).expect(200).json();
    assert_eq!((&answer["name"], &answer["status"]), (&json!("n2"), &json!("evicted")));
    let id = answer["id"].as_str().unwrap().to_owned();
    for server in &servers[..2] {
        wait_for_status(server, "n2", "evicted", SPREAD_TIMEOUT);
        assert_eq!(server.client().get("/api/cluster/status").json()["evicted"], json!([id]));
        let listed = server.client().get("/api/cluster?status=evicted").expect(200).json();
        assert_eq!((&listed["total"], &listed["data"][0]["name"]), (&json!(1), &json!("n2")));
        let others = server.client().get("/api/cluster?status=alive").expect(200).json();
        assert_eq!(others["total"], json!(2), "{others}");
    }
    wait_for("it is told", SPREAD_TIMEOUT, || servers[2].log().contains("evicted from the cluster").then_some(()));

    // Nothing replicates in either direction, even after restarts.
    servers[2].client().put("/api/documents/users/from-outside", &json!({"n": 1})).expect(201);
    servers[0].client().put("/api/documents/users/inside?w=1", &json!({"n": 2})).expect(201);
    servers[2].stop();
    servers[2].restart();
    let since = refused(&servers[2], &servers[1]);
    let refusals = || servers[1].log().matches("refused a server that was evicted").count();
    let before = refusals();
    wait_for("it tries again", RETRY_TIMEOUT, || (refusals() > before).then_some(()));
    assert_eq!(refused(&servers[2], &servers[1]), since, "it is the same trouble as before");
    servers[1].kill();
    servers[1].restart();
    wait_until_alive(&servers[..2]);
    assert_eq!(servers[1].client().get("/api/cluster/status").json()["evicted"], json!([id]));
    refused(&servers[2], &servers[1]);
    servers[2].client().get("/api/documents/users/inside").expect(404);
    for server in &servers[..2] {
        server.client().get("/api/documents/users/from-outside").expect(404);
        assert!(server.log().contains("refused a server that was evicted"), "{}", server.log());
    }

    let readmit = json!({"id": id});
    post_as_json(&servers[1], "/api/cluster/readmit", &readmit).expect(200);
    post_as_json(&servers[1], "/api/cluster/readmit", &readmit).expect(404);
    for server in &servers[..2] {
        wait_for_status(server, "n2", "alive", RETRY_TIMEOUT);
    }
    wait_until_reads(&servers, "/api/documents/users/from-outside", &json!({"n": 1}));
    wait_until_equal(&servers, SPREAD_TIMEOUT);
}

#[test]
fn eviction_target_is_validated() {
    let server = Server::start(Setup::cluster(&["au"]).remove(0));
    let ask = |path: &str, body: Value| post_as_json(&server, path, &body);
    let me = server.client().get("/api/cluster/status").json()["id"].clone();
    assert!(ask("/api/cluster/evict", json!({"id": me})).expect(409).text().contains("cannot remove itself"));
    ask("/api/cluster/evict", json!({"name": "nobody"})).expect(404);
    ask("/api/cluster/evict", json!({"name": "n1", "id": "00"})).expect(400);
    ask("/api/cluster/readmit", json!({"name": "nobody"})).expect(404);
    let own = server.client().put(&format!("/api/documents/knot.evicted/{}", me.as_str().unwrap()), &json!({}));
    assert!(own.expect(403).text().contains("reserved and read-only"));
    // An unknown id can be evicted in advance.
    let nobody = "00".repeat(16);
    ask("/api/cluster/evict", json!({"id": nobody})).expect(200);
    assert_eq!(server.client().get("/api/cluster/status").json()["evicted"], json!([nobody]));
    let listed = server.client().get("/api/cluster?status=evicted").expect(200).json();
    let [row] = &listed["data"].as_array().unwrap()[..] else { panic!("{listed}") };
    assert_eq!((&row["id"], &row["status"], &row["name"]), (&json!(nobody), &json!("evicted"), &Value::Null));
    assert_eq!(server.client().get("/api/cluster").json()["total"], json!(2));
    ask("/api/cluster/readmit", json!({"id": nobody})).expect(200);
    assert_eq!(server.client().get("/api/cluster/status").json()["evicted"], json!([]));
}
