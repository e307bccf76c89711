//! Leaves that return after a revocation or a restore.

use serde_json::json;
use steps::leaves::fixture::{Cluster, increment, knot, merge, path, wait_for_code, wait_for_status, wait_for_value};
use steps::leaves::{back_up, reconfigure, refused, restore};
use support::wait_until;

#[test]
fn a_leaf_that_returns_long_after_its_revocation_keeps_no_cluster_data() {
    let mut cluster = Cluster::start(1, "1s");
    let (admin, ann) = (cluster.admin(), cluster.user("ann"));
    merge(&cluster.servers[0], "notes/a", &json!({"text": "shown-note"}));
    let leaf = cluster.leaf(&ann);
    cluster.cut();
    merge(&leaf, "notes/a", &json!({"mine": 1}));
    admin.delete(&format!("/api/tokens/{}", ann.token_id)).expect(200);
    wait_for_code(&cluster.servers[0], &format!("knot.tokens/{}", ann.token_id), 404);
    cluster.connect(0);
    wait_for_code(&leaf, "notes/a", 404);
    assert_eq!(refused(&leaf), json!({"a": {"mine": 1}}));
    wait_until("the files are erased", || !support::is_on_disk(&leaf.data_dir(), "shown-"));
}

#[test]
fn a_cluster_restored_to_before_the_token_gets_the_work_back() {
    let mut cluster = Cluster::start(1, "30d");
    let mut ann = cluster.user("ann");
    let (backup, first_token) = (back_up(&mut cluster.servers[0]), ann.token.clone());
    (ann.token, ann.token_id) = cluster.token("ann");
    merge(&cluster.servers[0], "notes/theirs", &json!({"by": "bob"}));
    let mut leaf = cluster.leaf(&ann);
    leaf.client().put(&path("notes/mine?w=1&timeout=60000"), &json!({"by": "ann"})).expect(201);

    restore(&mut cluster.servers[0], &backup);
    wait_for_status(&leaf, "warnings/0/code", "restored");
    wait_for_status(&leaf, "state", "offline");
    for name in ["notes/mine", "notes/theirs"] {
        leaf.client().get(&path(name)).expect(200);
    }
    reconfigure(&mut leaf, &ann.token, &first_token);
    wait_for_value(&[&leaf, &cluster.servers[0]], "notes/mine", &json!({"by": "ann"}));
    // A leaf may not send changes of other authors.
    wait_for_status(&leaf, "synced", true);
    assert_eq!(refused(&leaf), json!({"theirs": {"by": "bob"}}));
}

#[test]
fn a_folder_that_is_restored_twice_creates_no_document_twice() {
    let mut cluster = Cluster::start(1, "1s");
    let (admin, ann) = (cluster.admin(), cluster.user("ann"));
    let mut leaf = cluster.leaf(&ann);
    cluster.cut();
    // The leaf creates `both` beside the cluster, which trims it.
    increment(&leaf, "notes/both", 5).expect(201);
    (1..=160).for_each(|n| merge(&cluster.servers[0], "notes/both", &json!({"version": n})));
    let start = || admin.get(&path("notes/both/history?limit=1")).json()["start"].as_u64();
    wait_until("the history is trimmed", || start() > Some(5));
    let first = back_up(&mut leaf);
    cluster.connect(0);
    wait_for_value(&[&leaf, &cluster.servers[0]], "notes/both", &json!({"version": 160, "n": 5}));

    // It creates `again` on a tombstone that the cluster purges.
    merge(&leaf, "notes/again", &json!({"old": 1}));
    leaf.client().delete(&path("notes/again?w=1&timeout=60000")).expect(200);
    cluster.cut();
    leaf.client().put(&path("notes/again"), &json!({})).expect(201);
    increment(&leaf, "notes/again", 7).expect(200);
    wait_for_code(&cluster.servers[0], "notes/again", 404);
    let second = back_up(&mut leaf);
    increment(&cluster.servers[0], "notes/again", 100).expect(201);
    cluster.connect(0);
    wait_for_value(&[&leaf, &cluster.servers[0]], "notes/again", &json!({"n": 107}));
    wait_for_status(&leaf, "synced", true);
    restore(&mut leaf, &second);
    wait_for_status(&leaf, "synced", true);
    assert!(knot(&leaf, "leaf refused apply --all", 1).contains("has received some or all"));
    wait_for_value(&[&leaf, &cluster.servers[0]], "notes/again", &json!({"n": 107}));

    for name in ["notes/both", "notes/again"] {
        admin.delete(&path(name)).expect(200);
        wait_for_code(&cluster.servers[0], name, 404);
    }
    for (copy, listed) in [(first, json!({"both": {"n": 5}})), (second, json!({"again": {"n": 7}}))] {
        restore(&mut leaf, &copy);
        wait_for_status(&leaf, "synced", true);
        assert_eq!(refused(&leaf), listed);
        ["notes/both", "notes/again"].into_iter().for_each(|name| drop(admin.get(&path(name)).expect(404)));
    }
}
