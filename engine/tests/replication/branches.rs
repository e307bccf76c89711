//! A server merges the branches of a long partition with about one page of their changes in memory.

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;
use knot_engine::documents::{Actor, AutomergeDocument, Document, DocumentId, Edit, IdempotencyKey, Scope, Signature};
use knot_engine::{EditRequest, Limits, Retention, Wall, knobs};
use knot_measure::sampled;
use knot_testkit::{Disk, TestNode, id};
use serde_json::{Value, json};

type Node = TestNode<AutomergeDocument>;

const PAGE_BYTES: usize = 200_000;
const TEXT_BYTES: usize = 20_000;
/// Each branch has about ten pages.
const TURNS: usize = 100;

fn document() -> DocumentId {
    id(Scope::Global, "report")
}

fn report(side: u8, turn: usize) -> Edit {
    let text = format!("{side}{turn:4}").repeat(TEXT_BYTES / 5);
    Edit::MergePatch(json!({"text": text, "rows": [{"side": side, "turn": turn}], format!("by{side}"): turn}))
}

/// One side of the partition.
struct Side {
    number: u8,
    content: AutomergeDocument,
    changes: Vec<Bytes>,
}

impl Side {
    fn after(number: u8, shared: &[Bytes]) -> Self {
        let mut content = AutomergeDocument::new(&document());
        content.apply(shared).unwrap();
        Self { number, content, changes: Vec::new() }
    }

    fn edit(&mut self, edit: &Edit, key: Option<&[u8]>) {
        let actor = Actor(vec![self.number; 24].into());
        let mut by = Signature::new(&actor, Wall(1));
        by.key = key.map(IdempotencyKey::new);
        self.changes.extend(self.content.edit_signed(by, edit, false).unwrap().into_iter().map(|made| made.chunk));
    }

    fn rewritten(mut self, turns: usize) -> Self {
        (0..turns).for_each(|turn| self.edit(&report(self.number, turn), None));
        self
    }
}

fn creation() -> Vec<Bytes> {
    let mut first = Side::after(9, &[]);
    first.edit(&Edit::Put(json!({"text": "", "rows": [], "tags": ["a"]})), None);
    first.changes
}

/// The creation, and then the changes of three sides.
fn branches(turns: usize) -> Vec<Bytes> {
    let shared = creation();
    let sides = [2, 3, 4].map(|number| Side::after(number, &shared).rewritten(turns).changes);
    [shared, sides.concat()].concat()
}

fn merged(changes: &[Bytes]) -> Value {
    let mut whole = AutomergeDocument::new(&document());
    whole.stop_pruning();
    whole.apply(changes).unwrap();
    whole.value()
}

fn start(disk: Disk) -> Node {
    knobs::set(BTreeMap::from([("log_page_bytes".to_owned(), PAGE_BYTES.try_into().unwrap())]));
    let mut node = Node::numbered(1, "au", disk, Limits::default());
    node.settle();
    node.load_bytes.clear();
    node
}

/// Pushes the changes a few at a time, and calls `between` after each push.
fn deliver(node: &mut Node, changes: &[Bytes], between: impl Fn(&mut Node)) {
    let peer = node.connect_from(2, "au");
    for window in changes.chunks(5) {
        assert!(node.push(peer, &document(), window.to_vec()));
        between(node);
    }
}

fn read(node: &mut Node) {
    node.read(&document()).unwrap();
}

fn bytes_of(changes: &[Bytes]) -> usize {
    changes.iter().map(Bytes::len).sum()
}

/// A checkpoint has a few versions and the history, and so does not exceed two pages here.
fn assert_loads_are_pages(node: &Node) {
    assert!(node.load_bytes.iter().all(|bytes| *bytes < 2 * PAGE_BYTES), "{:?}", node.load_bytes);
}

#[test]
fn a_merge_loads_pages_and_reads_the_log_a_few_times_at_most() {
    let changes = branches(TURNS);
    for between in [read, |_: &mut Node| ()] {
        let mut node = start(Disk::new());
        deliver(&mut node, &changes, between);
        assert_eq!(node.read(&document()), Ok(merged(&changes)));

        assert_loads_are_pages(&node);
        let loaded_bytes: usize = node.load_bytes.iter().sum();
        assert!(loaded_bytes < 3 * bytes_of(&changes), "{loaded_bytes} of {} bytes", bytes_of(&changes));
    }
}

#[test]
fn a_restart_reads_the_log_once_and_applies_only_its_last_pages() {
    let changes = branches(TURNS);
    let (first, rest) = changes.split_at(5 * TURNS / 2);
    let mut node = start(Disk::new());
    deliver(&mut node, first, read);

    let mut node = start(node.disk);
    assert_eq!(node.read(&document()), Ok(merged(first)));
    deliver(&mut node, rest, read);
    assert_eq!(node.read(&document()), Ok(merged(&changes)));

    let loaded_bytes: usize = node.load_bytes.iter().sum();
    assert!(loaded_bytes < bytes_of(first) + 6 * PAGE_BYTES, "{loaded_bytes} of {} bytes", bytes_of(first));
    assert_loads_are_pages(&node);
}

#[test]
fn writes_after_a_merge_bring_a_snapshot_and_let_a_trim_pass_the_branches() {
    let changes = branches(TURNS);
    let mut node = start(Disk::new());
    deliver(&mut node, &changes, |_| ());
    for turn in 0..3 * TURNS {
        node.edit(EditRequest::new(document(), report(1, turn)));
    }
    let expected = node.read(&document());

    let mut node = start(node.disk);
    assert_eq!(node.read(&document()), expected);
    assert!(node.load_bytes.iter().sum::<usize>() < bytes_of(&changes), "{:?}", node.load_bytes);

    node.engine.retain(Retention::new(Duration::from_secs(2)), node.now);
    node.wait(Duration::from_secs(60));
    assert!(node.engine.history_start(&document()) as usize > changes.len());
    assert_loads_are_pages(&node);

    node.disk.retain(|(_, key), _| !key.starts_with(b"snapshot/"));
    assert_eq!(start(node.disk).read(&document()), expected);
}

#[test]
fn a_request_that_both_sides_carried_out_long_ago_counts_once() {
    let append = Edit::JsonPatch(json!([{"op": "add", "path": "/tags/-", "value": "removed"}]));
    let put = Edit::MergePatch(json!({"tags": ["a", "b", "c"]}));
    let shared = creation();
    let [mut one, mut other] = [2, 3].map(|number| Side::after(number, &shared));

    one.edit(&append, Some(b"append"));
    one.edit(&Edit::JsonPatch(json!([{"op": "replace", "path": "/tags/1", "value": "b"}])), None);
    one.edit(&put, Some(b"put"));
    other.edit(&put, Some(b"put"));
    other.edit(&append, Some(b"append"));
    let changes = [shared, one.rewritten(TURNS).changes, other.rewritten(TURNS).changes].concat();

    let mut at_once = Node::numbered(1, "au", Disk::new(), Limits::default());
    at_once.settle();
    deliver(&mut at_once, &changes, |_| ());
    let expected = at_once.read(&document()).unwrap();
    assert!(expected["tags"].as_array().unwrap().len() < merged(&changes)["tags"].as_array().unwrap().len());

    let mut node = start(Disk::new());
    deliver(&mut node, &changes, |_| ());
    assert_loads_are_pages(&node);
    assert_eq!(start(node.disk).read(&document()), Ok(expected));
}

#[test]
fn a_change_that_builds_on_a_dropped_version_is_merged() {
    let mut changes = branches(TURNS);
    let mut node = start(Disk::new());
    deliver(&mut node, &changes, read);

    let mut late = Side::after(5, &changes[..TURNS / 2]);
    late.edit(&Edit::JsonPatch(json!([{"op": "add", "path": "/rows/0/late", "value": true}])), None);
    deliver(&mut node, &late.changes, read);
    changes.extend(late.changes);

    assert_eq!(node.read(&document()), Ok(merged(&changes)));
    assert_eq!(node.engine.quarantined_changes(), 0);
    assert_loads_are_pages(&node);
}

#[test]
fn drawn_partitions_merge_within_the_bound_on_memory() {
    for seed in 0..sampled(40) {
        assert_eq!(knot_testkit::branches::run(seed), Ok(()), "seed {seed}");
    }
}
