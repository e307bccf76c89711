//! Replays that exceed what a document remembers or a change holds. They belong to the target `full`.

use knot_engine::documents::IDEMPOTENCY_KEYS_KEPT;
use knot_testkit::cluster::Cluster;
use serde_json::json;

use super::late::{LATE, add, assert_visits, count, leave_behind, listed, named, with_late_node};

#[test]
fn a_long_replay_leaves_the_keys_of_clients() {
    let (mut cluster, late) = (with_late_node(), IDEMPOTENCY_KEYS_KEPT + 100);
    count(&mut cluster, 0, 0..1, true);
    count(&mut cluster, LATE, 0..late, false);
    cluster.converge();
    cluster.restart(0);
    count(&mut cluster, 0, 0..1, true);
    assert_visits(cluster, late + 1);
}

#[test]
fn late_edits_beyond_one_change_merge_past_the_limits_of_a_document() {
    let (mut cluster, ann, part) = (Cluster::new(2), named("ann"), "x".repeat(600_000));
    cluster.patch(0, &ann, json!({"owner": "old", "n": 10}));
    cluster.converge();
    cluster.partition(&[1]);
    ["a", "b"].into_iter().for_each(|field| cluster.patch(1, &ann, json!({field: part})));
    // These pass the limit on elements together with the cluster's, as any merge can.
    (0..3).for_each(|field| cluster.patch(1, &ann, json!({format!("mine{field}"): vec![0; 17_000]})));
    add(&mut cluster, 1, &ann, "/n", 5);
    (0..3).for_each(|field| cluster.patch(0, &ann, json!({format!("theirs{field}"): vec![0; 17_000]})));
    cluster.patch(0, &ann, json!({"owner": "new"}));
    leave_behind(&mut cluster, &[1], &ann);
    cluster.converge();
    let value = cluster.read(0, &ann).unwrap();
    assert!(value["a"] == part && value["b"] == part && value["owner"] == "new" && value["n"] == 15);
    assert!((0..3).all(|field| value[format!("mine{field}")] == value[format!("theirs{field}")]));
    assert_eq!(listed(&cluster), []);
}
