//! A replayed element keeps its place: it follows every element that its author saw before it.
//!
//! Each list first gets duplicates, by a JSON Patch that two partitioned servers both take. The author then edits its
//! copy, while the cluster removes and moves elements. Every element has a value of its own.

use std::collections::BTreeMap;

use knot_engine::documents::{DocumentId, Edit, IdempotencyKey};
use knot_engine::{EditOptions, EditRequest, Event, Wall};
use knot_testkit::cluster::Cluster;
use knot_testkit::draw::Draw;
use knot_testkit::returns::bases::{DAY, write};
use knot_testkit::returns::{CLUSTER, PADDING, let_servers_meet, pad};
use serde_json::{Value, json};

use super::bases::list_operation;
use crate::replication::late::named;

const AUTHOR: usize = 1;
const ALL_OPS: &[&str] = &["add", "add", "move", "replace", "remove"];

/// Edits the lists of a cluster at random.
struct Lists {
    cluster: Cluster,
    ids: Vec<DocumentId>,
    draw: Draw,
    marks: usize,
    /// The edits of each list so far, for the message of a failure.
    edits: BTreeMap<DocumentId, String>,
}

#[test]
fn an_edit_with_a_base_keeps_the_order_that_its_client_saw() {
    let mut lists = Lists::with_duplicates(Cluster::keeping(3, DAY), 1_000);
    lists.cluster.converge();
    lists.edit_all(CLUSTER, ALL_OPS, 2);

    for id in lists.ids.clone() {
        let mut copy = lists.read(CLUSTER, &id);
        let mut base = lists.cluster.nodes[CLUSTER].engine.summary(&id).unwrap().etag;
        let moved = lists.remove_and_move(&id);
        for key in ["first", "second", "third"] {
            let request = EditRequest::new(id.clone(), lists.patch(&mut copy, ALL_OPS, 2));
            base = write(&mut lists.cluster, CLUSTER, request, base, key).unwrap();
            lists.assert_order(&id, &copy, moved.as_ref());
        }
    }
}

#[test]
fn an_element_follows_its_predecessors_although_an_unseen_duplicate_has_reordered_them() {
    let mut lists = Lists::with_duplicates(Cluster::keeping(3, DAY), 1_000);
    let mut versions = Vec::new();
    for id in lists.ids.clone() {
        let copy = lists.read(AUTHOR, &id);
        versions.push((lists.cluster.nodes[AUTHOR].engine.summary(&id).unwrap().etag, copy, id));
    }
    lists.cluster.converge();

    for (base, mut copy, id) in versions {
        lists.edit(CLUSTER, &id, &["remove"], 1);
        let append = Edit::JsonPatch(json!([{"op": "add", "path": "/list/-", "value": "last"}]));
        write(&mut lists.cluster, CLUSTER, EditRequest::new(id.clone(), append), base, "append").unwrap();

        copy.push(json!("last"));
        let mut read = lists.read(CLUSTER, &id);
        read.retain(|element| copy.contains(element));
        assert_eq!(read.last(), copy.last(), "{id}: {} after {}", json!(read), json!(copy));
    }
}

#[test]
fn a_late_edit_keeps_the_order_that_its_server_saw() {
    let mut lists = Lists::with_duplicates(Cluster::new(3), 1_000);
    lists.cluster.converge();
    lists.edit_all(CLUSTER, ALL_OPS, 2);
    lists.part();

    // The author's last edits build on concurrent ones, which are late too.
    for node in [1, 2] {
        lists.edit_all(node, &["add", "add", "move"], 3);
    }
    let ids = lists.ids.clone();
    let moved: Vec<_> = ids.iter().map(|id| lists.remove_and_move(id)).collect();
    pad(&mut lists.cluster, &ids, PADDING);
    let_servers_meet(&mut lists.cluster, &ids);
    for _ in 0..2 {
        lists.edit_all(AUTHOR, ALL_OPS, 2);
    }
    let copies: Vec<_> = ids.iter().map(|id| lists.read(AUTHOR, id)).collect();

    lists.bring_back();
    for ((id, copy), moved) in ids.iter().zip(copies).zip(moved) {
        lists.assert_order(id, &copy, moved.as_ref());
    }
}

#[test]
fn a_late_move_past_a_removed_element_stays_behind_a_concurrent_insertion() {
    let mut lists = Lists::new(Cluster::new(3), 2, &json!(["draft"]));
    let patch = |op: &str, path: &str, value: &str| json!({"op": op, "from": "/list/0", "path": path, "value": value});
    let ids = lists.ids.clone();
    for id in &ids {
        let request = EditRequest::new(id.clone(), Edit::JsonPatch(json!([patch("add", "/list/0", "retried")])));
        [CLUSTER, AUTHOR].into_iter().for_each(|node| lists.send_with_key(node, request.clone(), "key"));
    }
    lists.cluster.converge();
    lists.part();

    // Either edit is replayed first in one of the lists.
    for (delayed, id) in [1, 2].into_iter().zip(&ids) {
        lists.cluster.count_to(delayed, id, 2);
        let edits = [patch("remove", "/list/1", ""), patch("add", "/list/1", "new"), patch("move", "/list/1", "")];
        for (node, edit) in edits.into_iter().enumerate() {
            lists.cluster.edit(node, id, Edit::JsonPatch(json!([edit]))).unwrap();
        }
    }
    pad(&mut lists.cluster, &ids, PADDING);
    let_servers_meet(&mut lists.cluster, &ids);
    lists.bring_back();
    assert!(ids.iter().all(|id| lists.read(CLUSTER, id) == ["new", "retried"]));
}

impl Lists {
    /// Creates equal lists, and partitions the author from the cluster.
    fn new(mut cluster: Cluster, count: usize, list: &Value) -> Self {
        let ids: Vec<DocumentId> = (0..count).map(|number| named(&number.to_string())).collect();
        for id in &ids {
            cluster.patch(CLUSTER, id, json!({ "list": list }));
        }
        cluster.converge();
        cluster.split(&[&[AUTHOR]]);
        Self { cluster, ids, draw: Draw::new(1, "places"), marks: 0, edits: BTreeMap::new() }
    }

    /// Leaves the author partitioned.
    fn with_duplicates(cluster: Cluster, count: usize) -> Self {
        let mut lists = Self::new(cluster, knot_measure::sampled(count), &json!(["a", "b", "c"]));
        let ids = lists.ids.clone();
        for id in &ids {
            for key in ["one", "two"] {
                let mut copy = vec![Value::Null; 3];
                let request = EditRequest::new(id.clone(), lists.patch(&mut copy, &["add"], 1));
                for node in [CLUSTER, AUTHOR] {
                    lists.send_with_key(node, request.clone(), key);
                    if lists.draw.chance(400) {
                        lists.edit(node, id, &["add"], 1);
                    }
                }
            }
        }
        lists
    }

    /// Partitions the other two servers from the cluster and from each other, and makes the cluster retire them.
    fn part(&mut self) {
        self.cluster.run(1_000);
        self.cluster.split(&[&[1], &[2]]);
        self.cluster.run(60_000);
        [1, 2].into_iter().for_each(|node| self.cluster.force_leave(CLUSTER, node));
    }

    /// The author returns first, and replays alone.
    fn bring_back(&mut self) {
        self.cluster.heal();
        self.cluster.partition(&[2]);
        self.cluster.run(20_000);
        self.cluster.converge();
    }

    fn send_with_key(&mut self, node: usize, request: EditRequest, key: &str) {
        let options = EditOptions::default().with_key(IdempotencyKey::new(key.as_bytes()));
        self.cluster.nodes[node].engine.edit_with(request, options, Wall(1), self.cluster.now);
        let answer = |event| if let Event::Edited(_, answer) = event { Some(answer) } else { None };
        self.cluster.answer(node, answer).unwrap();
    }

    fn read(&mut self, node: usize, id: &DocumentId) -> Vec<Value> {
        serde_json::from_value(self.cluster.read(node, id).unwrap()["list"].take()).unwrap()
    }

    /// Applies up to `ops_max` operations to a copy, and returns their patch.
    fn patch(&mut self, copy: &mut Vec<Value>, ops: &[&str], ops_max: usize) -> Edit {
        let mut operations = Vec::new();
        for _ in 0..=self.draw.index(ops_max) {
            self.marks += 1;
            operations.push(list_operation(copy, &self.marks.to_string(), ops, &mut self.draw));
        }
        Edit::JsonPatch(operations.into())
    }

    fn edit(&mut self, node: usize, id: &DocumentId, ops: &[&str], ops_max: usize) {
        let mut copy = self.read(node, id);
        let patch = self.patch(&mut copy, ops, ops_max);
        self.cluster.edit(node, id, patch.clone()).unwrap();
        let Edit::JsonPatch(patch) = patch else { unreachable!() };
        *self.edits.entry(id.clone()).or_default() += &format!("\n{node}: {patch} gives {}", json!(copy));
    }

    fn edit_all(&mut self, node: usize, ops: &[&str], ops_max: usize) {
        for id in self.ids.clone() {
            self.edit(node, &id, ops, ops_max);
        }
    }

    /// Makes the cluster's edits. Returns the element that they have moved, if any.
    fn remove_and_move(&mut self, id: &DocumentId) -> Option<Value> {
        self.edit(CLUSTER, id, &["remove"], 3);
        if self.draw.chance(500) {
            return None;
        }

        let list = self.read(CLUSTER, id);
        let [from, to] = [(); 2].map(|()| self.draw.index(list.len()));
        let patch = json!([{"op": "move", "from": format!("/list/{from}"), "path": format!("/list/{to}")}]);
        self.cluster.edit(CLUSTER, id, Edit::JsonPatch(patch)).unwrap();
        Some(list[from].clone())
    }

    #[track_caller]
    fn assert_order(&mut self, id: &DocumentId, copy: &[Value], moved: Option<&Value>) {
        // If the author has replaced the moved element, any of its values can be that element.
        if moved.is_some_and(|moved| !copy.contains(moved)) {
            return;
        }

        let read = self.read(CLUSTER, id);
        let [own, expected] = [&read[..], copy].map(|list| {
            let is_in_both = |element: &&Value| read.contains(element) && copy.contains(element);
            list.iter().filter(is_in_both).filter(|element| Some(*element) != moved).collect::<Vec<_>>()
        });
        assert_eq!(own, expected, "{} after {}, with {moved:?} moved{}", json!(read), json!(copy), self.edits[id]);
    }
}
