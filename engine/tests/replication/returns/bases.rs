//! A write with a base merges like a concurrent one: chosen [histories](knot_testkit::returns::bases), and longer cases.

use knot_engine::EditRequest;
use knot_engine::documents::Edit;
use knot_testkit::cluster::{Cluster, EXPIRY_MS};
use knot_testkit::draw::Draw;
use knot_testkit::returns::bases::{
    DAY, Refusal, Route, compare, partitioned_cluster, run_concurrently, run_with_bases, suits, sync_and_split, write,
    write_on_kept,
};
use knot_testkit::returns::{HISTORIES_PER_CLUSTER, History, Verb, start};
use serde_json::{Value, json};

use crate::replication::late::named;

/// Checks `per_mille` of the histories with this many edits, for each of these routes.
pub(crate) fn assert_all_merge(routes: &[Route], edits: u32, per_mille: u64) {
    let mut draw = Draw::new(u64::from(edits), "bases");
    let mut histories: Vec<History> = History::all(edits).filter(suits).collect();
    histories.retain(|_| draw.chance(per_mille));

    let mut failures = Vec::new();
    let mut checked = 0;
    for batch in histories.chunks(HISTORIES_PER_CLUSTER) {
        let merged = run_concurrently(batch);
        for &route in routes {
            let comparison = compare(batch, &merged, route);
            checked += comparison.checked;
            failures.extend(comparison.breaches);
        }
    }

    let excused = histories.len() * routes.len() - checked;
    assert!(failures.is_empty(), "{}\n{} of {checked} histories fail", failures.join("\n"), failures.len());
    assert!(checked > excused);
    println!("{checked} histories of {edits} edits merge alike with a base; {excused} have a refusal after a delete");
}

#[test]
fn all_pairs_of_edits_merge_alike_with_a_base() {
    assert_all_merge(&Route::ALL, 2, 1_000);
}

#[test]
fn some_histories_of_three_edits_merge_alike_with_a_base() {
    assert_all_merge(&Route::ALL, 3, 10);
}

#[test]
fn the_lost_attempt_of_a_move_does_not_undo_a_later_move() {
    let histories = [History::new(&[(1, Verb::MoveFirst); 3])];
    assert_eq!(run_with_bases(&histories, Route::Retried), [run_concurrently(&histories).pop()]);
}

#[test]
fn an_element_that_returns_from_a_conflict_keeps_its_place() {
    let edits = [(0, Verb::RemoveFirst), (2, Verb::EditFirst), (1, Verb::Insert), (1, Verb::ReplaceFirst)];
    let histories = [History::new(&edits)];
    let merged = run_concurrently(&histories).pop().unwrap();
    for route in Route::ALL {
        let based = run_with_bases(&histories, route).pop().flatten().unwrap();
        assert_eq!(based.check_based(&merged, &histories[0]), Ok(()), "{based}");
    }
}

#[test]
fn the_lost_attempts_of_a_recreation_do_not_undo_a_later_delete() {
    let (mut cluster, ids) = partitioned_cluster(&[History::new(&[])]);
    let request = |edit: Edit| EditRequest::new(ids[0].clone(), edit);
    let first = cluster.nodes[0].engine.summary(&ids[0]).unwrap().etag;
    let [recreated, _lost] = [0, 1].map(|node| {
        let deleted = write(&mut cluster, node, request(Edit::Delete), first, "delete").unwrap();
        write(&mut cluster, node, request(Edit::Put(json!({"new": 1}))), deleted, "create").unwrap()
    });

    write(&mut cluster, 0, request(Edit::Delete), recreated, "again").unwrap();
    cluster.converge();
    assert!(cluster.nodes.iter().all(|node| node.engine.summary(&ids[0]).unwrap().deleted));
}

#[test]
fn a_list_keeps_its_order_however_many_of_its_edits_each_server_has_taken() {
    const PARTITIONED_EDITS_MAX: usize = 6;
    let (mut cluster, ids) = partitioned_cluster(&vec![History::new(&[]); knot_measure::sampled(1_000)]);
    let mut draw = Draw::new(1, "orders");
    let mut copies = Vec::new();
    for id in &ids {
        let mut list = start()["list"].as_array().unwrap().clone();
        let first = cluster.nodes[0].engine.summary(id).unwrap().etag;

        // Each server gets the client's edits up to some number, as if its last response were lost.
        let taken = [(); 3].map(|()| draw.index(PARTITIONED_EDITS_MAX + 1));
        let mut bases = [first; 3];
        let mut kept = [None, None, None];
        let mut latest = first;
        for number in 0..taken.into_iter().max().unwrap() {
            let key = number.to_string();
            let request = EditRequest::new(id.clone(), edit_list(&mut list, &key, &mut draw));
            for node in (0..3).filter(|node| number < taken[*node]) {
                latest =
                    write_on_kept(&mut cluster, node, request.clone(), bases[node], &key, &mut kept[node]).unwrap();
                bases[node] = latest;
            }
        }
        copies.push((id, list, latest, taken));
    }

    // The first read of each server makes its correction, so these are concurrent too.
    sync_and_split(&mut cluster);
    let mut failures = Vec::new();
    for (id, list, _, taken) in &copies {
        for node in 0..3 {
            let read = cluster.read(node, id).unwrap()["list"].take();
            if read != json!(list) {
                failures.push(format!("{id} after {taken:?} edits: {read} is not {}", json!(list)));
            }
        }
    }

    cluster.converge();
    for (id, mut list, mut base, taken) in copies {
        for key in ["next", "last"] {
            let request = EditRequest::new(id.clone(), edit_list(&mut list, key, &mut draw));
            base = write(&mut cluster, 0, request, base, key).unwrap();
        }
        let read = cluster.read(0, id).unwrap()["list"].take();
        if read != json!(list) {
            failures.push(format!("{id} after {taken:?} and further edits: {read} is not {}", json!(list)));
        }
    }
    assert!(failures.is_empty(), "{}\n{} reads are wrong", failures.join("\n"), failures.len());
}

#[test]
fn a_server_finds_a_version_that_only_a_third_one_has_held() {
    let mut cluster = Cluster::keeping(3, DAY);
    let id = named("mixed");
    cluster.patch(0, &id, json!({"list": ["a", "b"]}));

    // Server 2 gets the first edit of each writer. The writers then continue without having seen each other.
    for writer in [0, 1] {
        cluster.split(&[&[0], &[1]]);
        cluster.patch(writer, &id, json!({ format!("by {writer}"): true }));
    }
    let disks = [0, 1].map(|writer| cluster.nodes[writer].disk.clone());
    cluster.converge();
    let base = cluster.nodes[2].engine.summary(&id).unwrap().etag;
    cluster.split(&[&[0], &[1]]);
    for (writer, disk) in disks.into_iter().enumerate() {
        cluster.start(writer, disk);
        cluster.count_to(writer, &id, 40);
    }
    cluster.edit(0, &id, Edit::JsonPatch(json!([{"op": "add", "path": "/list/0", "value": "c"}]))).unwrap();
    cluster.converge();

    let removal = Edit::JsonPatch(json!([{"op": "remove", "path": "/list/0"}]));
    write(&mut cluster, 0, EditRequest::new(id.clone(), removal), base, "key").unwrap();
    assert_eq!(cluster.read(0, &id).unwrap()["list"], json!(["c", "b"]));
}

#[test]
fn a_branch_outlives_snapshots_and_restarts_but_not_a_trim() {
    let mut cluster = Cluster::new(1);
    let id = named("long");
    let mut base = cluster.edit(0, &id, Edit::Put(json!({"own": 0}))).unwrap().etag;
    let set = |number: u32| EditRequest::new(id.clone(), Edit::MergePatch(json!({"own": number})));
    for number in 1..=5 {
        cluster.count_to(0, &id, 30);
        cluster.restart(0);
        base = write(&mut cluster, 0, set(number), base, &number.to_string()).unwrap();
    }
    assert_eq!(cluster.read(0, &id), Ok(json!({"own": 5, "count": 29})));
    assert!(cluster.contested(0, &id).is_empty());

    cluster.run(3 * EXPIRY_MS);
    assert_eq!(write(&mut cluster, 0, set(6), base, "6"), Err(Refusal::UnknownBase));
}

#[test]
fn a_kept_branch_gives_the_version_that_a_rebuilt_one_would() {
    let (mut cluster, ids) = partitioned_cluster(&[History::new(&[])]);
    let mut base = cluster.nodes[0].engine.summary(&ids[0]).unwrap().etag;
    let mut list = start()["list"].as_array().unwrap().clone();
    let mut draw = Draw::new(1, "kept");
    let mut kept = None;
    for number in 0..60 {
        for node in [0, 1] {
            cluster.patch(node, &ids[0], json!({ format!("by {node}"): number }));
        }

        let key = number.to_string();
        let request = EditRequest::new(ids[0].clone(), edit_list(&mut list, &key, &mut draw));
        let rebuilt = write(&mut cluster, 1, request.clone(), base, &key).unwrap();
        base = write_on_kept(&mut cluster, 0, request, base, &key, &mut kept).unwrap();
        assert_eq!(base, rebuilt);
    }
    assert_eq!([0, 1].map(|node| cluster.read(node, &ids[0]).unwrap()["list"].take()), [json!(list), json!(list)]);
}

#[test]
fn edits_of_a_removed_element_leave_one_conflict_with_all_of_them() {
    let mut cluster = Cluster::keeping(1, DAY);
    let id = named("removed");
    let mut base = cluster.edit(0, &id, Edit::Put(json!({"list": [{"id": 1, "old": 1}]}))).unwrap().etag;
    cluster.patch(0, &id, json!({"list": []}));

    for element in [json!({"id": 1, "old": 1, "a": 1}), json!({"id": 1, "old": 1, "a": 2}), json!({"id": 1, "a": 2})] {
        let put = EditRequest::new(id.clone(), Edit::Put(json!({"list": [element]})));
        base = write(&mut cluster, 0, put, base, &element.to_string()).unwrap();
        assert_eq!(cluster.contested(0, &id), [json!(null), element]);
    }
}

#[test]
fn the_conflict_of_a_removed_element_shows_no_write_of_its_remover() {
    let patch =
        |op: &str, path: &str, value: Value| json!([{"op": op, "path": format!("/list/0{path}"), "value": value}]);
    // Bob's first edit, and Ann's. Bob then removes the element.
    let clashes = [
        (patch("replace", "/title", json!("")), patch("replace", "/title", json!("ann"))),
        (patch("replace", "/inner/x", json!("")), patch("replace", "/inner/x", json!("ann"))),
        (patch("replace", "/inner", json!({})), patch("replace", "/inner/x", json!("ann"))),
        (patch("remove", "/inner", json!(null)), patch("replace", "/inner/x", json!("ann"))),
        (patch("replace", "/tags/0", json!("")), patch("replace", "/tags/0", json!("ann"))),
        (patch("remove", "/tags/0", json!(null)), patch("replace", "/tags/0/x", json!("ann"))),
    ];

    let mut cluster = Cluster::keeping(1, DAY);
    let start = json!({"list": [{"title": "old", "inner": {"x": "old"}, "tags": [{"x": "old"}]}]});
    for (number, (first, anns)) in clashes.into_iter().enumerate() {
        let [before, between, after] = [0, 1, 2].map(|arrival| {
            let id = named(&format!("{number}.{arrival}"));
            let mut bases = [cluster.edit(0, &id, Edit::Put(start.clone())).unwrap().etag; 2];
            let mut edits = vec![(0, first.clone()), (0, patch("remove", "", json!(null)))];
            edits.insert(arrival, (1, anns.clone()));
            for (key, (client, edit)) in edits.into_iter().enumerate() {
                let request = EditRequest::new(id.clone(), Edit::JsonPatch(edit));
                bases[client] = write(&mut cluster, 0, request, bases[client], &key.to_string()).unwrap();
            }
            cluster.contested(0, &id)
        });
        assert!(matches!(&after[..], [Value::Null, element] if element.to_string().contains("ann")), "{after:?}");
        assert_eq!([&before, &between], [&after; 2], "{first} and {anns}");
    }
}

/// Inserts, replaces, moves or removes a random element of a client's copy, and returns that edit.
fn edit_list(list: &mut Vec<Value>, mark: &str, draw: &mut Draw) -> Edit {
    Edit::JsonPatch(json!([list_operation(list, mark, &["add", "replace", "move", "remove"], draw)]))
}

/// Applies one of these operations of a JSON Patch to a random place of a list, and returns it.
pub(super) fn list_operation(list: &mut Vec<Value>, mark: &str, ops: &[&str], draw: &mut Draw) -> Value {
    let op = if list.len() < 2 { "add" } else { *draw.pick(ops) };
    let [from, to] = [(); 2].map(|()| draw.index(list.len() + usize::from(op == "add")));
    match op {
        "add" => list.insert(to, mark.into()),
        "replace" => list[to] = mark.into(),
        "remove" => drop(list.remove(to)),
        _ => {
            let moved = list.remove(from);
            list.insert(to, moved);
        }
    }
    json!({"op": op, "from": format!("/list/{from}"), "path": format!("/list/{to}"), "value": mark})
}
