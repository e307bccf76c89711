//! A *heavy* log has few changes, but large ones. The engine takes its snapshots by their work, not by their number.

use bytes::Bytes;
use knot_engine::documents::{Actor, AutomergeDocument, Document, DocumentId, Edit, Scope};
use knot_engine::{Limits, ReadError, Table, Wall};
use knot_testkit::disk::chunks;
use knot_testkit::{Disk, TestNode, id};
use serde_json::{Value, json};

use super::history::version;

type Node = TestNode<AutomergeDocument>;

/// A log of small changes gets its first snapshot at this length.
const LONG_CHANGES: usize = 32;
const REWRITES: usize = 60;
/// A page of eight windows holds one or two rewrites.
const WINDOW_BYTES: usize = 512;
/// What follows the document's key in the row of the latest snapshot, and in that of its image.
const LATEST_SUFFIX: &[u8] = &[];
const IMAGE_SUFFIX: &[u8] = &[0];

fn document() -> DocumentId {
    id(Scope::Global, "report")
}

fn report(turn: usize) -> Value {
    (0..1_000).map(|field| (format!("f{field}"), turn)).collect()
}

fn start(disk: Disk) -> Node {
    let mut node = Node::numbered(1, "au", disk, Limits { window_bytes: WINDOW_BYTES, ..Limits::default() });
    node.engine.compact_after(LONG_CHANGES, LONG_CHANGES / 2);
    node.settle();
    node
}

fn snapshot_row(disk: &Disk, suffix: &[u8]) -> Option<Bytes> {
    let is_wanted = |key: &Bytes| key.strip_prefix(b"snapshot/").is_some_and(|rest| rest.get(24..) == Some(suffix));
    disk.iter().find(|((table, key), _)| *table == Table::Meta && is_wanted(key)).map(|(_, row)| row.clone())
}

/// A node after all rewrites, and the turns in which it has stored a snapshot.
fn rewritten() -> (Node, Vec<usize>) {
    let mut node = start(Disk::new());
    let mut snapshot_turns = Vec::new();
    for turn in 0..REWRITES {
        let before = snapshot_row(&node.disk, LATEST_SUFFIX);
        node.put(&document(), report(turn));
        if snapshot_row(&node.disk, LATEST_SUFFIX) != before {
            snapshot_turns.push(turn);
        }
    }
    (node, snapshot_turns)
}

#[test]
fn a_heavy_log_gets_early_and_repeated_snapshots_and_loads_from_the_latest() {
    let (node, turns) = rewritten();
    assert!((3..REWRITES / 4).contains(&turns.len()) && turns[0] < LONG_CHANGES * 3 / 4, "{turns:?}");

    let rows = [LATEST_SUFFIX, IMAGE_SUFFIX].map(|suffix| snapshot_row(&node.disk, suffix).unwrap());
    let snapshot_bytes: usize = rows.iter().map(Bytes::len).sum();
    let log_bytes: usize = chunks(&node.disk).iter().map(Bytes::len).sum();

    let mut node = start(node.disk);
    node.load_bytes.clear();
    assert_eq!(node.read(&document()), Ok(report(REWRITES - 1)));
    let loaded_bytes: usize = node.load_bytes.iter().sum();
    assert!(loaded_bytes < snapshot_bytes + log_bytes / 2, "{loaded_bytes} of {snapshot_bytes} + {log_bytes} bytes");
}

#[test]
fn a_heavy_log_merges_changes_from_before_its_snapshots() {
    let (mut node, _) = rewritten();
    let peer = node.connect_from(2, "au");
    let mut expected = report(REWRITES - 1);

    for seen in [35_u8, 2] {
        let mut partitioned = AutomergeDocument::new(&document());
        partitioned.apply(&chunks(&node.disk)[..usize::from(seen)]).unwrap();
        let edit = Edit::MergePatch(json!({"f0": "loses", seen.to_string(): true}));
        let late = partitioned.edit(&Actor(vec![seen; 24].into()), &edit, false, Wall(1)).unwrap().unwrap();
        assert!(node.push(peer, &document(), vec![late.chunk]));

        expected[seen.to_string()] = json!(true);
        assert_eq!(node.read(&document()).unwrap(), expected);
        assert_eq!(start(node.disk.clone()).read(&document()).unwrap(), expected);
    }
    assert_eq!(node.engine.quarantined_changes(), 0);
}

#[test]
fn early_middle_and_recent_versions_are_read_through_several_pages() {
    let (mut node, _) = rewritten();
    let changes = chunks(&node.disk);

    for turn in (0..REWRITES).step_by(4).chain([REWRITES - 1]) {
        let hash = AutomergeDocument::header(&changes[turn]).unwrap().hash.to_string();
        node.load_bytes.clear();
        assert_eq!(version(&mut node, &document(), &[&hash]).unwrap().value, report(turn));
        assert!(node.load_bytes.len() > 3, "turn {turn}: {:?}", node.load_bytes);
    }
    assert_eq!(version(&mut node, &document(), &[&"07".repeat(32)]).err(), Some(ReadError::NoVersion));
}
