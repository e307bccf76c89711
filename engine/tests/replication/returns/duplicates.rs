//! What a client removes with a base stays removed, even if the retry of a PUT has duplicated it.
//!
//! Two partitioned servers take one PUT, and a client reads one of them. Its edit arrives after the servers have
//! synced. In the oracle, that server takes the edit during the partition.

use std::time::Duration;

use knot_engine::documents::{DocumentId, Edit, IdempotencyKey};
use knot_engine::{EditOptions, EditRequest, Etag, Event, Wall};
use knot_testkit::cluster::Cluster;
use knot_testkit::returns::bases::{write, write_on_kept};
use serde_json::{Value, json};

use crate::replication::late::named;

const DAY: Duration = Duration::from_secs(86_400);
/// A snapshot then covers both attempts.
const MANY_CHANGES: u32 = 140;

#[test]
fn a_removal_or_a_replacement_reaches_every_repetition() {
    let body = json!({"list": ["a", "b", {"id": "c"}]});

    // What the two servers hold before the PUT. Its elements unite or are duplicated, depending on their neighbours.
    let starts = [
        [json!({}), json!({})],
        [json!({"list": ["a"]}), json!({"list": ["a"]})],
        [json!({"list": ["a", "b"]}), json!({"list": ["a"]})],
        [json!({"list": ["b"]}), json!({"list": []})],
    ];

    let mut failures = Vec::new();
    for start in &starts {
        for (reader, edit) in [0, 1].into_iter().flat_map(|reader| edits().map(move |edit| (reader, edit))) {
            let merged = list_after_concurrent_edit(start, &body, reader, &edit);
            for later_changes in [0, MANY_CHANGES] {
                let based = list_after_edit_with_base(start, &body, reader, &edit, later_changes);
                if based != merged {
                    let case = format!("{}, {edit:?} of server {reader} after {later_changes} changes", json!(start));
                    failures.push(format!("{case}: {based} is not {merged}"));
                }
            }
        }
    }
    assert!(failures.is_empty(), "{}", failures.join("\n"));
}

#[test]
fn a_kept_branch_finds_a_repetition_that_has_arrived_since() {
    let start = [json!({"list": ["a"]}), json!({"list": ["a"]})];
    let (mut cluster, id, [base, _]) = put_twice(&start, &json!({"list": ["a", "b"]}));
    let request = |edit: Edit| EditRequest::new(id.clone(), edit);
    let mut kept = None;
    cluster.patch(0, &id, json!({"unseen": true}));
    let base = write_on_kept(&mut cluster, 0, request(patch("replace", 0, "new")), base, "first", &mut kept).unwrap();

    cluster.converge();
    write_on_kept(&mut cluster, 0, request(patch("remove", 1, "")), base, "second", &mut kept).unwrap();
    assert_eq!(cluster.read(0, &id).unwrap()["list"], json!(["new"]));
}

#[test]
fn an_equal_element_of_another_request_stays() {
    let start = [json!({"list": ["a"]}), json!({"list": ["a"]})];
    let (mut cluster, id, [base, _]) = put_twice(&start, &json!({"list": ["a", "b"]}));
    cluster.converge();
    cluster.edit(0, &id, patch("add", 0, "b")).unwrap();

    write(&mut cluster, 0, EditRequest::new(id.clone(), patch("remove", 1, "")), base, "edit").unwrap();
    assert_eq!(cluster.read(0, &id).unwrap()["list"], json!(["b", "a"]));
}

/// The removal and the replacement of each element.
fn edits() -> impl Iterator<Item = Edit> {
    (0..3).flat_map(|index| ["remove", "replace"].map(|op| patch(op, index, "new")))
}

fn patch(op: &str, index: usize, value: &str) -> Edit {
    Edit::JsonPatch(json!([{"op": op, "path": format!("/list/{index}"), "value": value}]))
}

fn list_after_concurrent_edit(start: &[Value; 2], body: &Value, reader: usize, edit: &Edit) -> Value {
    let (mut cluster, id, _) = put_twice(start, body);
    cluster.edit(reader, &id, edit.clone()).unwrap();
    cluster.converge();
    cluster.read(0, &id).unwrap()["list"].take()
}

fn list_after_edit_with_base(
    start: &[Value; 2],
    body: &Value,
    reader: usize,
    edit: &Edit,
    later_changes: u32,
) -> Value {
    let (mut cluster, id, versions) = put_twice(start, body);
    cluster.converge();
    assert_eq!(cluster.read(0, &id).as_ref(), Ok(body));
    cluster.count_to(0, &id, later_changes);
    cluster.restart(0);

    write(&mut cluster, 0, EditRequest::new(id.clone(), edit.clone()), versions[reader], "edit").unwrap();
    cluster.read(0, &id).unwrap()["list"].take()
}

/// The first server has edited what the second holds. Returns their versions after the PUT, and leaves them
/// partitioned.
fn put_twice([first, second]: &[Value; 2], body: &Value) -> (Cluster, DocumentId, [Etag; 2]) {
    let mut cluster = Cluster::keeping(2, DAY);
    let id = named("list");
    cluster.edit(0, &id, Edit::Put(second.clone())).unwrap();
    cluster.converge();
    cluster.split(&[&[0], &[1]]);
    cluster.edit(0, &id, Edit::Put(first.clone())).unwrap();

    let options = EditOptions::default().with_key(IdempotencyKey::new(b"put"));
    let versions = [(0, Wall(1)), (1, Wall(2))].map(|(node, wall)| {
        let request = EditRequest::new(id.clone(), Edit::Put(body.clone()));
        cluster.nodes[node].engine.edit_with(request, options.clone(), wall, cluster.now);
        let answer = |event| if let Event::Edited(_, answer) = event { Some(answer) } else { None };
        cluster.answer(node, answer).unwrap().etag
    });
    (cluster, id, versions)
}
