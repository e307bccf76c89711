//! A document loads without a job even if it was trimmed, compacted or merged.

use bytes::Bytes;
use knot_engine::documents::{AutomergeDocument, DocumentId, Edit, Scope};
use knot_engine::{EditRequest, Limits, Table};
use knot_testkit::cluster::{Cluster, EXPIRY_MS};
use knot_testkit::{Disk, TestNode, id};
use serde_json::{Value, json};

use super::history::version;

fn ann() -> DocumentId {
    id(Scope::Global, "ann")
}

/// Too large for the engine's task to decode its snapshot, and small enough to load its image there.
fn items() -> Value {
    json!({"items": (0..120).map(|id| json!({"name": format!("{id:040}")})).collect::<Vec<_>>()})
}

fn image_key(disk: &Disk) -> Option<(Table, Bytes)> {
    let is_image = |key: &Bytes| key.strip_prefix(b"snapshot/").is_some_and(|rest| rest.get(24..) == Some(&[0]));
    disk.keys().find(|(table, key)| *table == Table::Meta && is_image(key)).cloned()
}

fn started(disk: &Disk) -> TestNode<AutomergeDocument> {
    let mut node = TestNode::numbered(1, "au", disk.clone(), Limits::default());
    node.engine.compact_after(16, 8);
    node.settle();
    node
}

/// Whether a restarted server edits the document without a job.
fn loads_quickly(disk: &Disk) -> bool {
    let mut node = started(disk);
    node.faults.drops_jobs = true;
    let edit = node.edit(EditRequest::new(ann(), Edit::MergePatch(json!({"new": 1}))));
    node.edited(edit).is_some()
}

fn cluster() -> Cluster {
    let mut cluster = Cluster::new(2);
    cluster.patch(0, &ann(), items());
    cluster.converge();
    cluster
}

#[test]
fn a_trim_leaves_an_image_and_a_received_base_gets_one_at_its_first_load() {
    for changes in [8, 40] {
        let mut cluster = cluster();
        cluster.count_to(0, &ann(), changes);
        cluster.run(EXPIRY_MS);
        assert!(cluster.nodes.iter().all(|node| node.engine.history_start(&ann()) > 0 && loads_quickly(&node.disk)));
        cluster.start(2, Disk::new());
        cluster.converge();
        assert!(!loads_quickly(&cluster.nodes[2].disk));
        assert_eq!(cluster.read(2, &ann()), cluster.read(0, &ann()));
        assert!(loads_quickly(&cluster.nodes[2].disk));
    }
}

#[test]
fn a_merged_document_loads_quickly_without_an_image() {
    let mut cluster = Cluster::keeping(2, std::time::Duration::from_secs(3_600));
    cluster.nodes.iter_mut().for_each(|node| node.engine.compact_after(128, 64));
    cluster.patch(0, &ann(), items());
    cluster.converge();
    cluster.partition(&[1]);
    (0..2).for_each(|node| cluster.patch(node, &ann(), json!({node.to_string(): true})));
    cluster.heal();
    cluster.converge();

    let mut node = started(&cluster.nodes[0].disk);
    assert_eq!(image_key(&node.disk), None);
    node.faults.drops_jobs = true;
    assert_eq!(node.read(&ann()), cluster.read(1, &ann()));
}

#[test]
fn a_snapshot_has_an_image_and_a_damaged_image_is_replaced() {
    let mut node = started(&Disk::new());
    node.put(&ann(), items());
    for count in 0..20 {
        node.edit(EditRequest::new(ann(), Edit::MergePatch(json!({"count": count}))));
    }
    assert!(loads_quickly(&node.disk));
    let key = image_key(&node.disk).unwrap();
    for at in [0, 1, 2, 300] {
        let (mut disk, mut row) = (node.disk.clone(), node.disk[&key].to_vec());
        row[at] ^= 1;
        disk.insert(key.clone(), row.into());
        assert!(!loads_quickly(&disk));
        let mut again = started(&disk);
        assert_eq!(again.read(&ann()), node.read(&ann()));
        assert!(loads_quickly(&again.disk));
    }
}

#[test]
fn versions_before_and_after_the_image_have_their_own_values() {
    let mut node = started(&Disk::new());
    node.put(&ann(), items());
    for count in 1..22 {
        node.edit(EditRequest::new(ann(), Edit::MergePatch(json!({"count": count}))));
    }
    assert!(image_key(&node.disk).is_some());
    let history = node.history(&ann()).unwrap();
    assert_eq!(history.len(), 22);
    for (count, entry) in history.iter().enumerate().skip(1) {
        let expected = json!({"count": count, "items": items()["items"]});
        assert_eq!(version(&mut node, &ann(), &[&entry.hash]).unwrap().value, expected);
    }
}

#[test]
fn a_purge_removes_the_image_and_a_leftover_never_shows_in_a_new_document() {
    let mut cluster = cluster();
    cluster.count_to(0, &ann(), 8);
    cluster.run(EXPIRY_MS);
    let key = image_key(&cluster.nodes[0].disk).unwrap();
    let old = cluster.nodes[0].disk[&key].clone();
    cluster.edit(0, &ann(), Edit::Delete).unwrap();
    cluster.run(3 * EXPIRY_MS);
    assert_eq!((cluster.rows(0, Table::Changes), image_key(&cluster.nodes[0].disk)), (0, None));

    // An earlier release purges a document without knowing its image.
    cluster.patch(0, &ann(), json!({"other": true}));
    cluster.count_to(0, &ann(), 8);
    cluster.run(EXPIRY_MS);
    cluster.nodes[0].disk.insert(key, old);
    cluster.restart(0);
    cluster.assert_all_read(&ann(), &Ok(json!({"other": true, "count": 7})));
}
