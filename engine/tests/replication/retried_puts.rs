//! A client sends one PUT both to the cluster and to a node whose edits arrive after a trim. The elements of its body
//! appear once, and equal elements of other requests stay.

use knot_engine::documents::{Edit, IdempotencyKey};
use knot_engine::{EditOptions, EditRequest, Event, Wall};
use knot_testkit::cluster::Cluster;
use serde_json::{Value, json};

use super::late::{LATE, leave_behind, page};

/// An edit with its idempotency key.
type Request = (Edit, Option<&'static str>);

fn append(element: u32, key: Option<&'static str>) -> Request {
    (Edit::JsonPatch(json!([{"op": "add", "path": "/list/-", "value": element}])), key)
}

fn put(fields: Value) -> Request {
    (Edit::MergePatch(fields), Some("put"))
}

/// The sorted list after the return.
fn merge(late: &[Request], in_cluster: &[Request]) -> Vec<u32> {
    let mut value = after_return(late, in_cluster).read(0, &page()).unwrap();
    let mut list: Vec<u32> = serde_json::from_value(value["list"].take()).unwrap();
    list.sort_unstable();
    list
}

fn after_return(late: &[Request], in_cluster: &[Request]) -> Cluster {
    let mut cluster = Cluster::new(3);
    cluster.patch(0, &page(), json!({"list": [], "other": []}));
    cluster.run(1_000);
    cluster.partition(&[LATE]);

    for (node, requests) in [(LATE, late), (0, in_cluster)] {
        for (edit, key) in requests {
            let mut options = EditOptions::default();
            options.key = key.map(|key| IdempotencyKey::new(key.as_bytes()));
            cluster.nodes[node].engine.edit_with(EditRequest::new(page(), edit.clone()), options, Wall(1), cluster.now);
            cluster.answer(node, |event| matches!(event, Event::Edited(_, Ok(_))).then_some(()));
        }
    }
    leave_behind(&mut cluster, &[LATE], &page());
    cluster.converge();

    let value = cluster.read(0, &page());
    cluster.assert_all_read(&page(), &value);
    cluster
}

#[test]
fn a_large_body_appears_once_although_no_identities_agree() {
    let list: Vec<u32> = (0..10_000).collect();
    let put = put(json!({"list": list}));
    assert_eq!(merge(&[append(0, None), put.clone()], &[put]), list);
}

#[test]
fn an_append_counts_once_if_the_put_has_overtaken_its_retry() {
    let requests = [append(1, Some("first")), put(json!({"list": [1, 2]}))];
    let [append, put] = requests.clone();
    assert_eq!(merge(&requests, &[put, append]), [1, 2]);
}

#[test]
fn an_equal_append_after_both_retries_stays() {
    let requests = [append(1, Some("first")), put(json!({"list": [1, 2]})), append(1, Some("second"))];
    assert_eq!(merge(&requests[..2], &requests), [1, 1, 2]);
}

#[test]
fn equal_appends_stay_beside_a_put_of_another_array() {
    for [late_key, key] in [[None, None], [Some("first"), Some("second")]] {
        let put = put(json!({"other": [2]}));
        assert_eq!(merge(&[append(1, late_key), put.clone()], &[append(1, key), put]), [1, 1]);
    }
}

#[test]
fn an_append_counts_once_if_the_put_has_changed_only_another_array() {
    let put = put(json!({"list": [1], "other": [2]}));
    assert_eq!(merge(&[append(1, None), put.clone()], &[put]), [1]);
}

#[test]
fn an_edit_of_an_element_stays_out_of_its_replacement() {
    let put = put(json!({"list": [{"id": "old"}]}));
    let edit = Edit::JsonPatch(json!([{"op": "add", "path": "/list/0/done", "value": true}]));
    let replace = Edit::JsonPatch(json!([{"op": "replace", "path": "/list/0", "value": {"id": "new"}}]));

    let mut cluster = after_return(&[put.clone(), (edit, None)], &[put, (replace, None)]);
    assert_eq!(cluster.contested(0, &page()), [json!({"id": "new"}), json!({"id": "old", "done": true})]);
}
