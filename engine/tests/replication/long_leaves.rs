//! A leaf and a server exchange long concurrent branches, in many rounds.

use std::cell::Cell;

use bytes::Bytes;
use knot_engine::documents::{Actor, AutomergeDocument, Document, Edit};
use knot_engine::transfer::{Holding, Rejection, Transfer};
use knot_engine::{Query, Wall, knobs};
use knot_testkit::cluster::Cluster;
use knot_testkit::disk::{Disk, chunks, scan};
use serde_json::{Value, json};

use super::late::page;

const SERVER: usize = 0;
const LEAF: usize = 1;
/// A round and a page each hold about three rewrites.
const ROUND_BYTES: usize = 2_000;

/// Counts what the rounds read from both disks.
#[derive(Default)]
struct Reads {
    total_bytes: Cell<usize>,
    largest_bytes: Cell<usize>,
}

impl Reads {
    fn of<'a>(&'a self, disk: &'a Disk) -> impl Fn(&Query) -> Option<Vec<(Bytes, Bytes)>> {
        |query| {
            let (rows, _, bytes) = scan(disk, query);
            if query.table == knot_engine::Table::Changes {
                self.total_bytes.update(|total| total + bytes);
                self.largest_bytes.update(|largest| largest.max(bytes));
            }
            Some(rows)
        }
    }
}

fn report(turn: usize) -> Value {
    json!({"rows": (0..40).map(|row| json!({"host": row, "ms": turn * 40 + row})).collect::<Vec<_>>()})
}

/// Both have rewritten the report since the leaf's last pull.
fn after_offline(rewrites: usize) -> Cluster {
    let size = u32::try_from(ROUND_BYTES).unwrap();
    knobs::set([("short_log_bytes".to_owned(), size), ("outline_page_bytes".to_owned(), size)].into());

    let mut cluster = Cluster::keeping(0, std::time::Duration::from_secs(86_400));
    cluster.partition(&[LEAF]);
    cluster.start(SERVER, Disk::new());
    cluster.start(LEAF, Disk::new());
    cluster.nodes[LEAF].engine.become_leaf(None);
    cluster.patch(SERVER, &page(), report(0));
    pull(&mut cluster, &Reads::default());
    for turn in 1..=rewrites {
        cluster.patch(SERVER, &page(), report(turn));
        cluster.patch(LEAF, &page(), report(rewrites + turn));
    }
    cluster
}

/// Pulls until the leaf has all changes of the server.
fn pull(cluster: &mut Cluster, reads: &Reads) {
    let mut resume = None;
    loop {
        let [server, leaf] = &cluster.nodes[..] else { unreachable!() };
        let node = leaf.engine.me().record.node;
        let own = leaf.engine.stored(&page());
        let mut holding = own.holding::<AutomergeDocument>(&reads.of(&leaf.disk), node).unwrap();
        own.unsent_creator::<AutomergeDocument>(&reads.of(&leaf.disk), node);

        // A leaf also names the last change that it has pushed.
        let theirs = server.engine.stored(&page());
        if let Some(heads) = server.engine.heads(&page()).filter(|heads| heads.len() > 1) {
            holding.earlier.extend(heads);
        }
        let export = match resume {
            Some(first) => theirs.export_from(&reads.of(&server.disk), first, ROUND_BYTES),
            None => theirs.export::<AutomergeDocument>(&reads.of(&server.disk), &holding, ROUND_BYTES),
        };

        let export = export.unwrap();
        cluster.nodes[LEAF].engine.transfer(page(), Transfer::FromCluster(export.changes), cluster.now);
        cluster.run(10);
        resume = export.next;
        if resume.is_none() {
            return;
        }
    }
}

/// Pushes one round, and returns the value that the server has checked. `None` if it lacks no change.
fn push(cluster: &mut Cluster, reads: &Reads) -> Option<Value> {
    let [server, leaf] = &cluster.nodes[..] else { unreachable!() };
    let theirs = server.engine.stored(&page());
    let holding = Holding::at(theirs.heads().to_vec());
    let own = leaf.engine.stored(&page());
    let changes = own.export::<AutomergeDocument>(&reads.of(&leaf.disk), &holding, ROUND_BYTES).unwrap().changes;
    if changes.is_empty() {
        return None;
    }

    let author = (leaf.engine.me().record.node, None);
    let checked = theirs.checked_value::<AutomergeDocument>(&reads.of(&server.disk), &changes, author).unwrap();
    assert_eq!(checked.count, changes.len());
    cluster.nodes[SERVER].engine.transfer(page(), Transfer::FromLeaf(changes), cluster.now);
    cluster.run(10);
    Some(checked.after)
}

fn reads_of_sync(rewrites: usize) -> Reads {
    let mut cluster = after_offline(rewrites);
    let reads = Reads::default();
    pull(&mut cluster, &reads);
    while let Some(checked) = push(&mut cluster, &reads) {
        assert_eq!(cluster.read(SERVER, &page()), Ok(checked));
        pull(&mut cluster, &reads);
    }
    assert_eq!(cluster.nodes[LEAF].engine.heads(&page()), cluster.nodes[SERVER].engine.heads(&page()));
    reads
}

#[test]
fn a_sync_reads_pages_in_proportion_to_the_branches() {
    let [short, long] = [30, 120].map(reads_of_sync);
    let [short_bytes, long_bytes] = [&short, &long].map(|reads| reads.total_bytes.get());
    assert!(long_bytes < 5 * short_bytes, "{short_bytes} and {long_bytes} bytes");
    assert!(long.largest_bytes.get() < 2 * ROUND_BYTES, "{} bytes at once", long.largest_bytes.get());
}

#[test]
fn a_check_of_a_long_log_takes_any_version_and_forgets_what_was_not_stored() {
    let mut cluster = after_offline(30);
    let reads = Reads::default();
    pull(&mut cluster, &reads);
    push(&mut cluster, &reads);

    let before = cluster.read(SERVER, &page()).unwrap();
    let [server, leaf] = &cluster.nodes[..] else { unreachable!() };
    let node = leaf.engine.me().record.node;
    let check = |changes: &[Bytes]| {
        server.engine.stored(&page()).checked_value::<AutomergeDocument>(&reads.of(&server.disk), changes, (node, None))
    };

    for seen in [20, 5, 31] {
        let mut version = AutomergeDocument::new(&page());
        version.apply(&chunks(&server.disk)[..seen]).unwrap();
        let actor = Actor::of_leaf(node, &page(), 7);
        let mut set = |field: &str| {
            let edit = Edit::JsonPatch(json!([
                {"op": "add", "path": format!("/{field}"), "value": seen},
                {"op": "replace", "path": "/rows/3/ms", "value": field},
            ]));
            version.edit(&actor, &edit, false, Wall(1)).unwrap().unwrap().chunk
        };
        let changes = [set("first"), set("second")];

        let checked = check(&changes).unwrap();
        assert_eq!((checked.before.as_ref(), &checked.after["second"]), (Some(&before), &json!(seen)));
        assert_eq!(check(&changes[1..]).err(), Some(Rejection::Gap));
    }
}
