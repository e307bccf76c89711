//! Concurrent attempts of one request insert each array element once, and bring back none that a client has removed.

use std::time::Duration;

use knot_engine::documents::{DocumentId, Edit, IdempotencyKey, Scope};
use knot_engine::{EditOptions, EditRequest, Wall};
use knot_testkit::cluster::Cluster;
use knot_testkit::id;
use serde_json::{Value, json};

fn board() -> DocumentId {
    id(Scope::Global, "board")
}

/// No frame is delivered after the first write.
fn apart(nodes: usize, first: Value) -> Cluster {
    let mut cluster = Cluster::keeping(nodes, Duration::from_secs(86_400));
    cluster.patch(0, &board(), first);
    cluster.held = Some(Vec::new());
    cluster
}

fn attempt(cluster: &mut Cluster, node: usize, edit: &Edit) {
    let request = EditRequest::new(board(), edit.clone());
    cluster.nodes[node].engine.edit_with(
        request,
        EditOptions::default().with_key(IdempotencyKey::new(b"k")),
        Wall(1),
        cluster.now,
    );
    cluster.run(0);
}

fn remove(cluster: &mut Cluster, node: usize, index: usize) {
    cluster.edit(node, &board(), Edit::JsonPatch(json!([{"op": "remove", "path": format!("/l/{index}")}]))).unwrap();
}

/// All nodes read before they hear of each other's corrections. The order of the elements is arbitrary.
#[track_caller]
fn assert_merges_to(mut cluster: Cluster, expected: &[&str]) {
    for _ in 0..8 {
        cluster.deliver_held();
        (0..cluster.nodes.len()).for_each(|node| drop(cluster.read(node, &board())));
    }
    cluster.held = None;
    cluster.converge();
    for node in 0..cluster.nodes.len() {
        cluster.restart(node);
        let value = cluster.read(node, &board()).unwrap();
        let mut elements: Vec<&str> = value["l"].as_array().unwrap().iter().filter_map(Value::as_str).collect();
        elements.sort_unstable();
        assert_eq!(elements, expected, "node {node}");
    }
}

#[test]
fn a_retried_put_neither_doubles_nor_revives_an_element() {
    let put = Edit::Put(json!({"l": ["a", "b", "c"]}));
    let outcomes = [(None, &["a", "b", "c"][..]), (Some(1), &["a", "c"]), (Some(2), &["a", "b"])];
    for (nodes, first) in [2, 3, 4].into_iter().flat_map(|nodes| (0..nodes).map(move |first| (nodes, first))) {
        for (is_ahead, (removed, expected)) in [false, true].into_iter().flat_map(|is| outcomes.map(|it| (is, it))) {
            let mut cluster = apart(nodes, json!({"l": ["a"]}));
            if is_ahead {
                cluster.patch(first, &board(), json!({"l": ["a", "b"]}));
            }
            (0..nodes).for_each(|node| attempt(&mut cluster, node, &put));
            removed.into_iter().for_each(|index| remove(&mut cluster, first, index));
            assert_merges_to(cluster, expected);
        }
    }
}

#[test]
fn an_element_that_an_attempt_has_replaced_counts_as_inserted() {
    let put = Edit::Put(json!({"l": ["a", "b"]}));
    for (first, (removed, expected)) in
        [0, 1].into_iter().flat_map(|it| [(it, (false, &["a", "b"][..])), (it, (true, &["a"]))])
    {
        let mut cluster = apart(2, json!({"l": ["a"]}));
        cluster.patch(1 - first, &board(), json!({"l": ["a", "x"]}));
        (0..2).for_each(|node| attempt(&mut cluster, node, &put));
        if removed {
            remove(&mut cluster, first, 1);
        }
        assert_merges_to(cluster, expected);
    }
}

#[test]
fn an_element_that_both_attempts_have_replaced_stays() {
    let mut cluster = apart(2, json!({"l": ["a", "x", "y"]}));
    (0..2).for_each(|node| attempt(&mut cluster, node, &Edit::Put(json!({"l": ["a", "b", "b"]}))));
    assert_merges_to(cluster, &["a", "b", "b"]);
}

#[test]
fn of_two_equal_elements_one_stays() {
    let mut cluster = apart(2, json!({"l": []}));
    (0..2).for_each(|node| attempt(&mut cluster, node, &Edit::Put(json!({"l": ["b", "b"]}))));
    remove(&mut cluster, 0, 0);
    assert_merges_to(cluster, &["b"]);
}

#[test]
fn a_removal_counts_in_arrays_that_were_created_concurrently() {
    let append = Edit::JsonPatch(json!([{"op": "add", "path": "/l/-", "value": "b"}]));
    for (edit, first) in [append, Edit::Put(json!({"l": ["a", "b"]}))].iter().flat_map(|edit| [(edit, 0), (edit, 1)]) {
        let mut cluster = apart(2, json!({"x": 1}));
        for node in 0..2 {
            if matches!(edit, Edit::JsonPatch(_)) {
                cluster.patch(node, &board(), json!({"l": ["a"]}));
            }
            attempt(&mut cluster, node, edit);
        }
        remove(&mut cluster, first, 1);
        assert_merges_to(cluster, &["a"]);
    }
}

#[test]
fn a_removal_counts_if_it_arrives_after_the_attempts_have_met() {
    let mut cluster = apart(2, json!({"l": ["a"]}));
    (0..2).for_each(|node| attempt(&mut cluster, node, &Edit::Put(json!({"l": ["a", "b"]}))));
    let attempts = cluster.held.replace(Vec::new()).unwrap();
    remove(&mut cluster, 0, 1);
    let removal = cluster.held.replace(attempts).unwrap();
    cluster.deliver_held();
    assert_eq!(cluster.read(1, &board()), Ok(json!({"l": ["a", "b"]})));
    cluster.held.as_mut().unwrap().splice(0..0, removal);
    cluster.deliver_held();
    assert_eq!(cluster.read(1, &board()), Ok(json!({"l": ["a"]})));
    assert_merges_to(cluster, &["a"]);
}
