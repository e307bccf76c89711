//! Steps for the tests of a node whose edits arrive after a trim.

use knot_engine::documents::{DocumentId, Edit, IdempotencyKey, Scope};
use knot_engine::{EditOptions, EditRequest, Event, Wall};
use knot_testkit::cluster::{Cluster, EXPIRY_MS};
use knot_testkit::id;
use serde_json::json;

pub(super) const LATE: usize = 2;

pub(super) fn page() -> DocumentId {
    id(Scope::Global, "page")
}

/// Adds 1 for each number. With `is_keyed`, the number is the idempotency key.
pub(super) fn count(cluster: &mut Cluster, node: usize, numbers: std::ops::Range<usize>, is_keyed: bool) {
    for number in numbers {
        let request = EditRequest::new(page(), Edit::Increment { pointer: "/visits".into(), by: 1 });
        let engine = &mut cluster.nodes[node].engine;
        if is_keyed {
            engine.edit_with(
                request,
                EditOptions::default().with_key(IdempotencyKey::new(&number.to_le_bytes())),
                Wall(1),
                cluster.now,
            );
        } else {
            engine.edit_with(request, EditOptions::default(), Wall(1), cluster.now);
        }
        cluster.answer(node, |event| if let Event::Edited(_, answer) = event { Some(answer) } else { None }).unwrap();
    }
}

/// The others have force-left node [`LATE`], and have trimmed the page.
pub(super) fn with_late_node() -> Cluster {
    let mut cluster = Cluster::new(3);
    cluster.patch(0, &page(), json!({"visits": 0}));
    cluster.run(1_000);
    cluster.partition(&[LATE]);
    cluster.run(60_000);
    cluster.force_leave(0, LATE);
    cluster.count_to(0, &page(), 50);
    cluster.run(8_000);
    cluster
}

#[track_caller]
pub(super) fn assert_visits(mut cluster: Cluster, visits: usize) {
    cluster.converge();
    cluster.assert_all_read(&page(), &Ok(json!({"visits": visits, "count": 49})));
    assert_eq!(cluster.nodes[LATE].engine.unplaced(0, 10), []);
}

pub(super) fn named(key: &str) -> DocumentId {
    id(Scope::Global, key)
}

pub(super) fn add(cluster: &mut Cluster, node: usize, id: &DocumentId, pointer: &str, by: i64) {
    cluster.edit(node, id, Edit::Increment { pointer: pointer.into(), by }).unwrap();
}

pub(super) fn listed(cluster: &Cluster) -> Vec<(usize, Vec<String>)> {
    let of = |node: usize| cluster.nodes[node].engine.unplaced(0, 100).into_iter().map(move |at| (node, at.fields));
    (0..cluster.nodes.len()).flat_map(of).collect()
}

/// Node 0 force-leaves the partitioned nodes, and trims the document.
pub(super) fn leave_behind(cluster: &mut Cluster, nodes: &[usize], id: &DocumentId) {
    cluster.run(60_000);
    nodes.iter().for_each(|node| cluster.force_leave(0, *node));
    cluster.count_to(0, id, 50);
    cluster.run(EXPIRY_MS);
    assert!(cluster.nodes[0].engine.history_start(id) > 0);
}
