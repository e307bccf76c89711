//! A leaf holds and changes only what its user and its token may.

use knot_domain::leaves::wire::{Bucket, Pulled, Request, Response};
use serde_json::json;
use steps::grants::{SECRET, USE_TOKENS, User, fill, grants, keys, leaf_setup, wait_for_keys};
use steps::leaves::fixture::{Cluster, ManualLeaf, id, merge, path, wait_for_code, wait_for_status};
use support::accounts::{log_in, standalone};
use support::{Server, wait_until};

fn refused_keys(leaf: &Server) -> Vec<String> {
    let page = leaf.client().get("/api/leaf/refused").json();
    page["data"].as_array().unwrap().iter().map(|entry| entry["key"].as_str().unwrap().to_owned()).collect()
}

#[test]
fn a_leaf_follows_the_grants_of_its_user_and_its_token() {
    let mut cluster = Cluster::start(1, "1h");
    let admin = cluster.admin();
    let ann = User::new(&admin, "ann", &[USE_TOKENS], &["write todos a:", "read todos r:", "read other"]);
    fill(&admin, &["todos/a:1", "todos/b:1", "todos/r:1", &format!("todos/{SECRET}"), &format!("other/{SECRET}")]);
    let (token, token_path) = ann.token(&["leaf"], &["write todos"]);
    let leaf = Server::start(leaf_setup(&cluster, token.token().unwrap()));
    wait_for_keys(&leaf, &["a:1", "r:1"]);

    let local = log_in(&leaf.client(), "ann");
    local.put(&path("todos/a:2"), &json!({})).expect(201);
    local.put(&path("todos/r:1"), &json!({})).expect(403);
    wait_for_code(&cluster.servers[0], "todos/a:2", 200);
    // The leaf's own admin token can write anything there.
    ["todos/r:1", "todos/b:2"].iter().for_each(|name| merge(&leaf, name, &json!({"forged": true})));
    wait_for_status(&leaf, "refused", 2);
    assert!(!admin.get(&path("todos")).text().contains("forged"));
    fill(&admin, &[format!("todos/{SECRET}2"), "todos/a:3".to_owned()]);
    wait_for_keys(&leaf, &["a:1", "a:2", "a:3", "r:1"]);

    ann.set_grants(&admin, &["write todos a:", "write todos b:"]);
    wait_for_keys(&leaf, &["a:1", "a:2", "a:3", "b:1"]);
    ann.client.put(&token_path, &json!({"grants": grants(&["write todos a:1", "write todos b:"])})).expect(200);
    wait_for_keys(&leaf, &["a:1", "b:1"]);
    assert!(!String::from_utf8_lossy(&cluster.traffic()).contains(SECRET));

    // The leaf keeps an edit that it can no longer send.
    cluster.cut();
    merge(&leaf, "todos/b:1", &json!({"offline": true}));
    ann.set_grants(&admin, &["write todos a:"]);
    cluster.connect(0);
    leaf.client().request("POST", "/api/leaf/retry", &[], None).expect(200);
    wait_for_keys(&leaf, &["a:1"]);
    wait_for_status(&leaf, "synced", true);
    assert_eq!(refused_keys(&leaf).last().unwrap(), "b:1");
    assert_eq!(keys(&admin, "todos?where=offline.eq.true"), [""; 0]);
    wait_until("the lost document is erased", || !support::is_on_disk(&leaf.data_dir(), "todos/a:3"));
}

#[test]
fn a_returning_server_does_not_act_on_its_old_grants() {
    let mut cluster = Cluster::start(2, "1h");
    let ann = User::new(&cluster.admin(), "ann", &[USE_TOKENS], &["read other"]);
    let (token, _) = ann.token(&["leaf"], &["read other"]);
    let reader = cluster.servers[0].client().with_token(ann.client.token());
    support::cluster::wait_until_equal(&cluster.servers, support::cluster::SPREAD_TIMEOUT);
    support::cluster::wait_until_remembered(&cluster.servers[0], &cluster.servers[1]);
    cluster.servers.iter_mut().for_each(Server::kill);
    cluster.servers[0].restart();
    // The other server may know of a new grant.
    reader.get("/api/changes?collection=todos").expect_error(503, "has not caught up");
    let leaf = Server::start(leaf_setup(&cluster, token.token().unwrap()));
    wait_until("the leaf is turned away", || {
        leaf.client().get("/api/leaf").text().contains("the server has not synced with the other servers yet")
    });
    cluster.servers[1].restart();
    wait_until("the refusal is final", || reader.get("/api/changes?collection=todos").status == 403);
    leaf.client().request("POST", "/api/leaf/retry", &[], None).expect(200);
    wait_for_status(&leaf, "synced", true);
}

#[tokio::test]
async fn a_leaf_that_knows_no_grants_gets_nothing_whatever_it_asks() {
    let server = standalone();
    let admin = server.client();
    let ann = User::new(&admin, "ann", &[USE_TOKENS, 1001], &[]);
    fill(&admin, &["todos/a:1", "todos/b:1"]);
    let (token, _) = ann.token(&["leaf"], &["read todos a:"]);
    let mut leaf = ManualLeaf::open(&server, token.token().unwrap(), [1; 32]).await.unwrap();
    for key in ["a:1", "b:1"] {
        assert!(matches!(leaf.pull(id("todos", key), Vec::new()).await, Pulled::Retry));
    }
    let compared = leaf.ask(&Request::Compare(vec![(Bucket::default(), true)])).await;
    assert!(matches!(&compared, Ok(Response::Compared(contents)) if contents.is_empty()), "{compared:?}");
    let (unscoped, _) = ann.token(&[], &["read *"]);
    assert!(ManualLeaf::open(&server, unscoped.token().unwrap(), [2; 32]).await.is_err());
}
