//! Snapshots of documents with long histories.

use bytes::Bytes;
use knot_engine::documents::{Actor, AutomergeDocument, Document, DocumentId, Edit, Editor, Scope};
use knot_engine::wire::{DocumentChanges, Frame};
use knot_engine::{DocumentView, EditOptions, EditRequest, Event, Limits, Table, Wall};
use knot_testkit::disk::chunks;
use knot_testkit::{Disk, TestNode, id};
use serde_json::json;

type Automerge = TestNode<AutomergeDocument>;

fn start(disk: Disk) -> Automerge {
    let mut node = Automerge::numbered(1, "au", disk, Limits::default());
    node.settle();
    node
}

fn read(node: &mut Automerge, document: &DocumentId) -> DocumentView {
    let asked = node.engine.read(document, true, node.now);
    node.settle();
    let answer = node.events.iter().find_map(|event| {
        if let Event::Read(id, answer) = event { (*id == asked).then(|| answer.clone()) } else { None }
    });
    answer.expect("it is answered").expect("it can be read")
}

fn edit(node: &mut Automerge, document: &DocumentId, times: i64) {
    for turn in 0..times {
        let edit = match turn % 2 {
            0 => Edit::Increment { pointer: "/count".to_owned(), by: 1 },
            _ => Edit::MergePatch(json!({"state": turn, "list": [turn, "x"]})),
        };
        let asked = node.edit(EditRequest::new(document.clone(), edit));
        assert!(node.edited(asked).is_some_and(|edited| edited.changed));
    }
}

/// The reference: a replay of all changes.
fn whole(node: &Automerge, document: &DocumentId) -> AutomergeDocument {
    let mut whole = AutomergeDocument::new(document);
    whole.apply(&chunks(&node.disk)).unwrap();
    whole
}

fn assert_whole(node: &mut Automerge, document: &DocumentId) {
    let mut whole = whole(node, document);
    let view = read(node, document);
    assert_eq!((view.value, view.conflicts), (whole.value(), whole.conflicts()));
}

/// Bytes loaded by the first read after a restart.
fn opening_bytes(disk: &Disk, document: &DocumentId) -> usize {
    let mut node = start(disk.clone());
    node.load_bytes.clear();
    assert_whole(&mut node, document);
    node.load_bytes.iter().sum()
}

fn push(node: &mut Automerge, document: &DocumentId, changes: Vec<Bytes>) {
    let peer = node.connect_from(2, "au");
    let changes = vec![DocumentChanges { document: document.clone(), changes }];
    node.receive(peer, &Frame::Push { seq: 1, ack: false, changes });
}

#[test]
fn a_document_opens_with_its_latest_changes_alone() {
    let document = id(Scope::Global, "ada");
    let mut node = start(Disk::new());
    edit(&mut node, &document, 3_000);
    let view = read(&mut node, &document);
    assert_eq!(view.value, json!({"count": 1_500, "state": 2_999, "list": [2_999, "x"]}));
    assert_eq!(view.summary.changes, 3_000);
    let all: usize = chunks(&node.disk).iter().map(Bytes::len).sum();
    let opening = opening_bytes(&node.disk, &document);
    assert!(opening * 10 < all, "{opening} of {all} bytes");
    assert_whole(&mut node, &document);
}

#[test]
fn a_change_from_before_a_snapshot_is_merged() {
    let document = id(Scope::Global, "ada");
    let mut node = start(Disk::new());
    edit(&mut node, &document, 500);
    // A server that was partitioned has the first changes.
    let mut other = AutomergeDocument::new(&document);
    other.apply(&chunks(&node.disk)[..20]).unwrap();
    let actor = Actor(Bytes::from_static(&[7; 24]));
    let mut late = Vec::new();
    for edit in [
        Edit::Increment { pointer: "/count".to_owned(), by: 1_000 },
        Edit::MergePatch(json!({"late": true, "state": "late"})),
        Edit::JsonPatch(json!([{"op": "add", "path": "/list/0", "value": "late"}])),
    ] {
        late.push(other.edit(&actor, &edit, false, Wall(1)).unwrap().unwrap().chunk);
    }
    push(&mut node, &document, late);
    assert_whole(&mut node, &document);
    let view = read(&mut node, &document);
    assert_eq!((&view.value["count"], &view.value["late"]), (&json!(1_250), &json!(true)));
    assert_eq!(node.engine.quarantined_changes(), 0);
    // Further edits create a new snapshot.
    edit(&mut node, &document, 400);
    assert_whole(&mut node, &document);
    assert!(opening_bytes(&node.disk, &document) < 50_000);
}

#[test]
fn a_damaged_snapshot_is_ignored() {
    let document = id(Scope::Global, "ada");
    let mut node = start(Disk::new());
    edit(&mut node, &document, 300);
    let is_snapshot = |(table, key): &(Table, Bytes)| *table == Table::Meta && key.starts_with(b"snapshot/");
    let key = node.disk.keys().find(|key| is_snapshot(key)).unwrap().clone();
    for at in [0, 1, 20, 300] {
        let mut disk = node.disk.clone();
        let mut value = disk[&key].to_vec();
        value[at] ^= 1;
        disk.insert(key.clone(), value.into());
        let mut again = start(disk);
        assert_whole(&mut again, &document);
    }
}

#[test]
fn diverged_servers_fetch_little_more_than_they_lack() {
    let document = id(Scope::Global, "ada");
    let mut one = start(Disk::new());
    edit(&mut one, &document, 3_000);
    let mut other = Automerge::numbered(5, "au", one.disk.clone(), Limits::default());
    other.settle();
    for node in [&mut one, &mut other] {
        edit(node, &document, 400);
    }
    let late = chunks(&one.disk).last().cloned().expect("it was edited");
    push(&mut other, &document, vec![late]);
    let asked = other.take(|_, frame| if let Frame::Want { wanted, .. } = frame { Some(wanted) } else { None });
    let [wanted] = &asked[..] else { panic!("it asks for what the change depends on: {asked:?}") };
    let peer = one.connect_from(3, "au");
    one.load_bytes.clear();
    one.receive(peer, &Frame::Want { request: 1, wanted: wanted.clone() });
    let windows = one.take(|_, frame| if let Frame::Window { changes, .. } = frame { Some(changes) } else { None });
    let sent: usize = windows.iter().flatten().map(|document| document.changes.len()).sum();
    assert!((400..=1_000).contains(&sent), "{sent} changes");
}

#[test]
fn a_history_page_loads_only_its_range() {
    let document = id(Scope::Global, "ada");
    let mut node = start(Disk::new());
    edit(&mut node, &document, 300);
    let delete = EditRequest::new(document.clone(), Edit::Delete);
    let ann = Editor::new("ann");
    node.engine.edit_with(delete, EditOptions::by(ann), Wall(1), node.now);
    node.settle();
    let mut part = |changes: std::ops::Range<u32>| {
        node.load_bytes.clear();
        let asked = node.engine.history_part(&document, changes, node.now);
        node.settle();
        let answer = node.events.iter().find_map(|event| {
            if let Event::History(id, answer) = event { (*id == asked).then(|| answer.clone().unwrap()) } else { None }
        });
        (answer.expect("it is answered"), node.load_bytes.iter().sum::<usize>())
    };
    let (all, bytes) = part(0..u32::MAX);
    assert_eq!((all.len(), all[300].kind, all[300].editor.as_deref()), (301, "delete", Some("ann")));
    for (changes, expected) in
        [(0..10, 0..10), (100..150, 100..150), (290..301, 290..300), (301..302, 300..301), (400..500, 0..0)]
    {
        let (found, read) = part(changes.clone());
        assert_eq!(found, all[expected], "{changes:?}");
        assert!(read * 4 < bytes, "{changes:?}: {read} of {bytes} bytes");
    }
}

#[test]
fn two_large_documents_stay_cached_beside_small_ones() {
    let mut node = start(Disk::new());
    let documents = ["a", "b", "small"].map(|key| id(Scope::Global, key));
    for (document, elements) in documents.iter().zip([49_000, 49_000, 1]) {
        node.edit(EditRequest::new(document.clone(), Edit::Put(json!({"list": vec![0; elements]}))));
        read(&mut node, document);
    }
    assert_eq!(node.engine.cached_documents(), 3);
    for key in 0..40 {
        let document = id(Scope::Global, &key.to_string());
        node.edit(EditRequest::new(document.clone(), Edit::Put(json!({"list": vec![0; 49_000]}))));
        read(&mut node, &document);
    }
    assert!(node.engine.cached_documents() < 40);
}
