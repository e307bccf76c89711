//! What becomes of a leaf's edits when the cluster purges the document.

use bytes::Bytes;
use knot_engine::documents::{AutomergeDocument, Edit};
use knot_engine::transfer::Transfer;
use knot_engine::{Query, ReadError};
use knot_testkit::cluster::Cluster;
use knot_testkit::disk::{Disk, scan};
use serde_json::{Value, json};

use super::late::named;

const SERVER: usize = 0;
const LEAF: usize = 1;

fn rows_of(disk: &Disk) -> impl Fn(&Query) -> Option<Vec<(Bytes, Bytes)>> {
    |query| Some(scan(disk, query).0)
}

/// A server and a leaf both create a document, and the leaf pulls. It then makes each edit in a run of its own, and
/// learns that the cluster has purged the server's document. Returns what the leaf reads afterwards.
fn recreate_after(edits: Vec<Edit>) -> Result<Value, ReadError> {
    let job = named("job");
    let mut cluster = Cluster::new(0);
    cluster.partition(&[LEAF]);
    cluster.start(SERVER, Disk::new());
    cluster.start(LEAF, Disk::new());
    cluster.nodes[LEAF].engine.become_leaf(None);
    cluster.patch(SERVER, &job, json!({"server": 1}));
    cluster.patch(LEAF, &job, json!({"leaf": {"first": 1}}));

    let server = &cluster.nodes[SERVER];
    let pulled = server.engine.stored(&job).export_from(&rows_of(&server.disk), 0, usize::MAX).unwrap();
    cluster.nodes[LEAF].engine.transfer(job.clone(), Transfer::FromCluster(pulled.changes), cluster.now);
    cluster.run(100);
    assert_eq!(cluster.read(LEAF, &job), Ok(json!({"server": 1, "leaf": {"first": 1}})));

    for edit in edits {
        cluster.restart(LEAF);
        cluster.nodes[LEAF].engine.become_leaf(None);
        cluster.edit(LEAF, &job, edit).unwrap();
    }

    let leaf = &cluster.nodes[LEAF];
    let node = leaf.engine.me().record.node;
    let creator = leaf.engine.stored(&job).unsent_creator::<AutomergeDocument>(&rows_of(&leaf.disk), node).unwrap();
    cluster.nodes[LEAF].engine.transfer(job.clone(), Transfer::Recreate(creator), cluster.now);
    cluster.run(100);
    cluster.nodes[LEAF].engine.place(&[job.clone()].into(), cluster.now);
    cluster.run(100);
    cluster.read(LEAF, &job)
}

#[test]
fn a_recreation_keeps_the_edits_of_later_runs() {
    let patch = Edit::MergePatch(json!({"leaf": {"later": 1}}));
    assert_eq!(recreate_after(vec![patch]), Ok(json!({"leaf": {"first": 1, "later": 1}})));
}

#[test]
fn a_recreation_keeps_the_delete_of_a_later_run() {
    let read = recreate_after(vec![Edit::Delete]);
    assert!(matches!(read, Err(ReadError::Gone { .. })), "{read:?}");
}

#[test]
fn a_recreation_keeps_the_next_recreation() {
    let edits = vec![Edit::Delete, Edit::Put(json!({"again": 1}))];
    assert_eq!(recreate_after(edits), Ok(json!({"again": 1})));
}
