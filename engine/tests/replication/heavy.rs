//! A *heavy* log has few changes, but large ones. The engine takes its snapshots by their work, not by their number.

use std::time::Duration;

use bytes::Bytes;
use knot_engine::documents::{Actor, AutomergeDocument, Document, DocumentId, Edit, Editor, Scope};
use knot_engine::{
    EditOptions, EditRequest, Event, Limits, Output, ReadError, Retention, StorageEvent, Table, Wall, knobs,
};
use knot_testkit::disk::{chunks, scan};
use knot_testkit::{Disk, TestNode, id};
use serde_json::{Value, json};

use super::history::version;

type Node = TestNode<AutomergeDocument>;

/// A log of small changes gets its first snapshot at this length.
const LONG_CHANGES: usize = 32;
const REWRITES: usize = 60;
const KEPT_VERSIONS: u32 = 4;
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
fn loads_skip_the_old_rewrites_again_once_an_edit_has_followed_a_late_change() {
    let (mut node, _) = rewritten();
    let mut partitioned = AutomergeDocument::new(&document());
    partitioned.apply(&chunks(&node.disk)[..1]).unwrap();
    let patch = |by: &str| Edit::MergePatch(json!({by: true}));
    let late = partitioned.edit(&Actor(vec![2; 24].into()), &patch("late"), false, Wall(1)).unwrap().unwrap();
    let peer = node.connect_from(2, "au");
    assert!(node.push(peer, &document(), vec![late.chunk]));

    let mut node = start(node.disk);
    node.edit(EditRequest::new(document(), patch("next")));
    let expected = node.read(&document());

    let mut node = start(node.disk);
    assert_eq!(node.read(&document()), expected);
    let loaded_change_bytes = *node.load_bytes.last().unwrap();
    assert!(loaded_change_bytes < chunks(&node.disk)[1].len(), "{loaded_change_bytes} bytes");
}

/// Release 0.1.2 leaves the snapshot of a short log behind when it purges the document.
#[test]
fn the_snapshot_of_an_earlier_document_with_the_same_name_is_ignored() {
    let (purged, turns) = rewritten();
    let snapshots = purged.disk.iter().filter(|((_, key), _)| key.starts_with(b"snapshot/"));

    // One of these logs ends exactly where the latest snapshot does.
    let mut recreated = start(Disk::new());
    for turn in 0..=turns[turns.len() - 1] {
        recreated.put(&document(), json!({"turn": turn}));
        let mut disk = recreated.disk.clone();
        disk.extend(snapshots.clone().map(|(key, row)| (key.clone(), row.clone())));
        assert_eq!(start(disk).read(&document()), Ok(json!({"turn": turn})));
    }
}

#[test]
fn early_middle_and_recent_versions_are_read_through_several_pages() {
    let (mut node, _) = rewritten();
    let changes = chunks(&node.disk);

    for turn in (0..REWRITES).step_by(4).chain([REWRITES - 1]) {
        let hash = AutomergeDocument::header(&changes[turn]).unwrap().hash.to_string();
        node.load_bytes.clear();
        assert_eq!(version(&mut node, &document(), &[&hash]).unwrap().value, report(turn));
        assert!(node.load_bytes.len() > 2, "turn {turn}: {:?}", node.load_bytes);
    }
    assert_eq!(version(&mut node, &document(), &[&"07".repeat(32)]).err(), Some(ReadError::NoVersion));
}

#[test]
fn a_version_after_more_changes_than_fit_at_once_is_read_in_parts() {
    let text =
        |turn: usize| json!({"text": format!("{turn:02}").repeat(400_000), "turns": (0..turn).collect::<Vec<_>>()});
    let mut node = Node::numbered(1, "au", Disk::new(), Limits::default());
    (0..24).for_each(|turn| node.put(&document(), text(turn)));
    let history = node.history(&document()).unwrap();

    node.load_bytes.clear();
    assert!(version(&mut node, &document(), &[&history[22].hash]).unwrap().value == text(22));
    assert!(node.load_bytes.iter().all(|bytes| *bytes < 6 << 20), "{:?}", node.load_bytes);
}

#[test]
fn a_listing_is_the_same_whatever_the_size_of_its_pages() {
    let mut node = start(Disk::new());
    for turn in 0..10 {
        node.put(&document(), json!({"turn": turn}));
        let by_ann = EditOptions::by(Editor::new("ann"));
        node.engine.edit_with(EditRequest::new(document(), Edit::Delete), by_ann, Wall(1), node.now);
        node.settle();
    }
    let list = |window_bytes| {
        let mut node = Node::numbered(1, "au", node.disk.clone(), Limits { window_bytes, ..Limits::default() });
        node.settle();
        node.load_bytes.clear();
        (node.history(&document()).unwrap(), node.load_bytes.len())
    };

    let (whole, loads) = list(1 << 20);
    assert_eq!((whole.len(), loads), (20, 1));
    for window_bytes in [1, 30, 60, 100] {
        let (paged, loads) = list(window_bytes);
        assert_eq!(paged, whole);
        assert!(loads > 3, "{loads} loads");
    }
}

#[test]
fn a_trim_between_two_pages_leaves_no_gap_in_a_listing_and_fails_no_version() {
    let (mut node, _) = rewritten();
    let history = node.history(&document()).unwrap();
    let mut without_snapshots = node.disk.clone();
    without_snapshots.retain(|(_, key), _| !key.starts_with(b"snapshot/"));

    node.engine.history(&document(), node.now);
    let Event::History(_, listed) = answer_across_trim(&mut node) else { panic!("the answer is a listing") };
    assert_eq!(listed.unwrap(), history[REWRITES - KEPT_VERSIONS as usize..]);

    let mut node = start(without_snapshots);
    node.engine.version(&document(), vec![history[REWRITES - 2].hash.parse().unwrap()], node.now);
    let Event::Version(_, read) = answer_across_trim(&mut node) else { panic!("the answer is a version") };
    assert_eq!(read.unwrap().value, report(REWRITES - 2));
}

/// Delays the third load of the running read until the document is trimmed.
fn answer_across_trim(node: &mut Node) -> Event {
    let mut loads = 0;
    while loads < 3 {
        let output = node.engine.poll_output().expect("the read has further pages");
        if let Output::Verify(job) = output {
            node.engine.handle_verdict(job.run(), node.now);
        } else if let Output::Load { load, query } = output {
            loads += 1;
            if loads == 3 {
                trim(node);
            }
            let (entries, complete, _) = scan(&node.disk, &query);
            node.engine.handle_storage(StorageEvent::Loaded { load, entries, complete }, node.now);
        }
    }

    node.settle();
    node.events.pop().unwrap()
}

fn trim(node: &mut Node) {
    let mut retention = Retention::new(Duration::from_secs(2));
    retention.versions = KEPT_VERSIONS;
    node.engine.retain(retention, node.now);
    node.wait(Duration::from_secs(60));
    assert_eq!((node.engine.history_start(&document()) + KEPT_VERSIONS) as usize, REWRITES);
}

#[test]
fn large_changes_are_stored_and_leave_memory_while_a_job_has_the_content() {
    let mut author = AutomergeDocument::new(&document());
    let mut next_change = |turn: usize| {
        let edit = Edit::Put(json!({"text": turn.to_string().repeat(if turn == 0 { 100_000 } else { 400_000 })}));
        vec![author.edit(&Actor(vec![2; 24].into()), &edit, turn == 0, Wall(1)).unwrap().unwrap().chunk]
    };
    knobs::set([("log_page_bytes".to_owned(), 500_000)].into());
    let mut node = start(Disk::new());
    let peer = node.connect_from(2, "au");
    assert!(node.push(peer, &document(), next_change(0)));

    node.faults.drops_jobs = true;
    node.edit(EditRequest::new(document(), Edit::MergePatch(json!({"a": 1}))));
    for turn in 1..=5 {
        assert!(node.push(peer, &document(), next_change(turn)));
    }
    let cached = node.engine.caches().into_iter().find(|cache| cache.name == "document_cache_bytes").unwrap();
    assert!(cached.depth < 500_000, "{} bytes", cached.depth);
}

#[test]
fn an_edit_inside_large_concurrent_arrays_takes_a_job() {
    let edit = |document: &mut AutomergeDocument, author: u8, edit: &Edit| {
        document.edit(&Actor(vec![author; 24].into()), edit, false, Wall(1)).unwrap().unwrap().chunk
    };
    let create = Edit::Put(json!({"list": (0..3_000).collect::<Vec<_>>()}));
    let set = |number: u8| Edit::MergePatch(json!({"n": number}));
    let append = Edit::JsonPatch(json!([{"op": "add", "path": "/list/-", "value": 1}]));

    let mut own = AutomergeDocument::new(&document());
    for change in [&create, &set(1), &set(2)] {
        edit(&mut own, 1, change);
    }
    assert!(!own.is_slow(Some(&append)));

    own.apply(&[edit(&mut AutomergeDocument::new(&document()), 2, &create)]).unwrap();
    edit(&mut own, 1, &set(3));
    assert!(own.is_slow(Some(&append)) && !own.is_slow(Some(&set(4))));
}
