//! An earlier release and today's binary edit the same documents, as two members or as a server and its leaf.

use std::collections::BTreeSet;
use std::path::PathBuf;

use serde_json::{Value, json};
use steps::upgrade::{
    INCREMENT, MERGE, assert_nothing_is_quarantined, create_leaf_token, leaf_setup, wait_until_synced,
};
use support::accounts::create_administrator;
use support::releases::{self, Commit};
use support::{START_TIMEOUT, Server, Setup, cluster, wait_for};

const PATCH: &str = "application/json-patch+json";

enum Edit {
    Put(Value),
    Merge(Value),
    /// One operation of a JSON Patch.
    Patch(Value),
    Increment(&'static str, i64),
    Delete,
}

impl Edit {
    fn move_task(from: usize, to: usize) -> Self {
        Self::Patch(json!({"op": "move", "from": format!("/tasks/{from}"), "path": format!("/tasks/{to}")}))
    }

    fn add(path: &str, value: impl Into<Value>) -> Self {
        Self::Patch(json!({"op": "add", "path": path, "value": value.into()}))
    }

    fn remove(path: &str) -> Self {
        Self::Patch(json!({"op": "remove", "path": path}))
    }

    fn send(&self, server: &Server, path: &str) {
        let client = server.client();
        let reply = match self {
            Self::Put(value) => client.put(path, value),
            Self::Merge(patch) => client.patch(path, MERGE, patch),
            Self::Patch(operation) => client.patch(path, PATCH, &json!([operation])),
            Self::Increment(pointer, by) => client.patch(path, INCREMENT, &json!({"pointer": pointer, "by": by})),
            Self::Delete => client.delete(path),
        };
        assert!(matches!(reply.status, 200 | 201), "{path} on {}: {}", server.setup.name, reply.text());
    }
}

/// Edits, each with the value that it leaves. Null is a deleted document.
fn sequence() -> Vec<(Edit, Value)> {
    let put = |value: Value| (Edit::Put(value.clone()), value);
    let tasks = |tasks: Value| json!({"tasks": tasks});
    let (one, two, four) = (json!({"id": 1}), json!({"id": 2}), json!({"id": 4}));
    let three = |votes: u32| json!({"id": 3, "done": true, "votes": votes});
    vec![
        put(json!({"tasks": [one, two], "title": "Plan"})),
        put(json!({"tasks": [one, two, {"id": 3}], "title": "Trip"})),
        (Edit::Merge(json!({"title": null})), tasks(json!([one, two, {"id": 3}]))),
        (Edit::Increment("/tasks/2/votes", 1), tasks(json!([one, two, {"id": 3, "votes": 1}]))),
        (Edit::move_task(2, 0), tasks(json!([{"id": 3, "votes": 1}, one, two]))),
        (Edit::add("/tasks/0/done", true), tasks(json!([three(1), one, two]))),
        (Edit::Increment("/tasks/0/votes", 2), tasks(json!([three(3), one, two]))),
        (Edit::move_task(0, 1), tasks(json!([one, three(3), two]))),
        (Edit::Increment("/tasks/1/votes", 4), tasks(json!([one, three(7), two]))),
        (Edit::add("/tasks/1", four.clone()), tasks(json!([one, four, three(7), two]))),
        put(tasks(json!([two, three(7), four, one]))),
        (Edit::remove("/tasks/1"), tasks(json!([two, four, one]))),
        (Edit::Merge(tasks(json!([one, two, "x", "x"]))), tasks(json!([one, two, "x", "x"]))),
        (Edit::Patch(json!({"op": "replace", "path": "/tasks/0", "value": [1]})), tasks(json!([[1], two, "x", "x"]))),
        (
            Edit::Patch(json!({"op": "move", "from": "/tasks/1", "path": "/top"})),
            json!({"tasks": [[1], "x", "x"], "top": two}),
        ),
        (Edit::Delete, Value::Null),
        put(json!({"state": "open"})),
        (Edit::Increment("/visits", 1), json!({"state": "open", "visits": 1})),
        (Edit::Increment("/visits", 1), json!({"state": "open", "visits": 2})),
    ]
}

/// The edits before the concurrent ones.
fn common_edits() -> [Edit; 2] {
    [
        Edit::Put(json!({"title": "Plan", "tasks": [{"id": 1}, {"id": 2}, {"id": 3}]})),
        Edit::Increment("/tasks/2/votes", 1),
    ]
}

/// What one side does while the other is stopped. Every ordered pair of them gets a document.
fn concurrent_edits() -> Vec<(&'static str, Vec<Edit>)> {
    let sorted = json!({"title": "Trip", "tasks": [{"id": 3, "votes": 1}, {"id": 2}, {"id": 1}, {"id": 4}]});
    vec![
        ("put", vec![Edit::Put(sorted)]),
        ("merge", vec![Edit::Merge(json!({"title": "Tour", "tags": ["a"], "prefs": {"lang": "en"}}))]),
        ("append", vec![Edit::add("/tasks/-", json!({"id": 4}))]),
        ("remove", vec![Edit::remove("/tasks/2")]),
        ("move", vec![Edit::move_task(2, 0)]),
        ("move_and_edit", vec![Edit::move_task(2, 1), Edit::add("/tasks/1/done", "yes")]),
        ("edit", vec![Edit::add("/tasks/2/done", true)]),
        ("increment", vec![Edit::Increment("/tasks/2/votes", 2), Edit::Increment("/visits", 1)]),
        ("delete", vec![Edit::Delete]),
        ("recreate", vec![Edit::Delete, Edit::Put(json!({"title": "New", "tasks": [{"id": 9}]}))]),
    ]
}

/// An old and a new process that replicate the collection `mixed`. A leaf comes second.
struct Pair([Server; 2]);

impl Pair {
    fn members(old: PathBuf) -> Self {
        let mut setups = Setup::cluster(&["au"; 2]);
        setups[0].binary = Some(old);
        Self(cluster::start(setups).try_into().unwrap())
    }

    /// `None` is today's binary.
    fn server_and_leaf(server: Option<PathBuf>, leaf: Option<PathBuf>) -> Self {
        let server = Server::start(Setup { binary: server, ..Setup::new("origin", "au") });
        create_administrator(&server.client(), "ann");
        let setup = leaf_setup(&server.setup, &create_leaf_token(&server), &["mixed"]);
        let leaf = Server::start(Setup { binary: leaf, ..setup });
        wait_until_synced(&leaf);
        Self([server, leaf])
    }

    fn upgraded(&self) -> &Server {
        self.0.iter().find(|server| server.setup.binary.is_none()).unwrap()
    }

    fn wait_until_replicated(&self, path: &str) {
        let changes = |server: &Server| -> BTreeSet<String> {
            let history = server.client().get(&format!("{path}/history")).json();
            history["data"].as_array().into_iter().flatten().map(|change| change["hash"].to_string()).collect()
        };
        wait_for(&format!("both hold the changes of {path}"), START_TIMEOUT, || {
            (changes(&self.0[0]) == changes(&self.0[1])).then_some(())
        });
    }

    /// Null for a deleted document.
    fn values(&self, path: &str) -> [Value; 2] {
        self.wait_until_replicated(path);
        self.0.each_ref().map(|server| {
            let reply = server.client().get(path);
            if reply.status == 410 { Value::Null } else { reply.expect(200).json() }
        })
    }

    /// Uses two documents, so that each side makes each edit.
    fn edit_in_turns(&self) {
        let paths = ["/api/documents/mixed/even", "/api/documents/mixed/odd"];
        for (step, (edit, expected)) in sequence().into_iter().enumerate() {
            for (first, path) in paths.iter().enumerate() {
                edit.send(&self.0[(first + step) % 2], path);
            }
            for path in paths {
                assert_eq!(self.values(path), [expected.clone(), expected.clone()], "{path} after step {step}");
            }
        }
    }

    /// The releases may read concurrent edits differently, but only until the new one writes again.
    fn edit_concurrently(&mut self) {
        let edits = concurrent_edits();
        let pairs = edits.iter().flat_map(|first| edits.iter().map(move |second| (first, second)));
        let documents: Vec<(String, [&[Edit]; 2])> = pairs
            .map(|(first, second)| (format!("/api/documents/mixed/{}-{}", first.0, second.0), [&*first.1, &*second.1]))
            .collect();
        for (path, _) in &documents {
            common_edits().iter().for_each(|edit| edit.send(self.upgraded(), path));
        }
        documents.iter().for_each(|(path, _)| self.wait_until_replicated(path));

        self.0.iter_mut().for_each(|server| assert!(server.stop().success()));
        for (side, server) in self.0.iter_mut().enumerate() {
            server.restart();
            for (path, edits) in &documents {
                edits[side].iter().for_each(|edit| edit.send(server, path));
            }
            assert!(server.stop().success());
        }
        self.0.iter_mut().for_each(Server::restart);

        for (path, _) in &documents {
            self.wait_until_replicated(path);
            let is_deleted = self.upgraded().client().get(path).status == 410;
            let edit = if is_deleted { Edit::Put } else { Edit::Merge };
            edit(json!({"settled": true})).send(self.upgraded(), path);
        }
        let differences: Vec<String> = documents
            .iter()
            .map(|(path, _)| (path, self.values(path)))
            .filter(|(_, [first, second])| first != second || first["settled"] != true)
            .map(|(path, [first, second])| format!("{path}\n  {first}\n  {second}"))
            .collect();
        assert!(differences.is_empty(), "{}", differences.join("\n"));
    }

    fn edit_in_every_way(&mut self) {
        self.edit_in_turns();
        self.edit_concurrently();
        self.0.iter().for_each(assert_nothing_is_quarantined);
    }
}

#[test]
fn an_old_and_a_new_member_agree_on_every_kind_of_edit() {
    releases::with_each(Commit::C4847fd2.., "edits beside an old member", |old| {
        Pair::members(old.binary.clone()).edit_in_every_way();
    });
}

#[test]
fn an_old_leaf_and_a_new_server_agree_on_every_kind_of_edit() {
    releases::with_each(Commit::C4847fd2.., "an old leaf", |old| {
        let mut pair = Pair::server_and_leaf(None, Some(old.binary.clone()));
        pair.edit_in_every_way();
        wait_until_synced(&pair.0[1]);
    });
}

#[test]
fn a_new_leaf_and_an_old_server_agree_on_every_kind_of_edit() {
    releases::with_each(Commit::C4847fd2.., "a leaf of an old server", |old| {
        let mut pair = Pair::server_and_leaf(Some(old.binary.clone()), None);
        pair.edit_in_every_way();
        wait_until_synced(&pair.0[1]);
    });
}
