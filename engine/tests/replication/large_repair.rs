//! The repair of a large store. It belongs to the target `full`.

use knot_engine::Limits;
use knot_testkit::Disk;
use knot_testkit::cluster::Cluster;
use serde_json::json;

use super::late::named;

#[test]
fn a_repair_of_many_ranges_takes_few_round_trips() {
    const DOCUMENTS: usize = 24_000;
    let mut cluster = Cluster::keeping(0, std::time::Duration::MAX);
    cluster.limits = Limits::default();
    (0..2).for_each(|node| cluster.start(node, Disk::new()));
    cluster.run(3_000);
    (0..DOCUMENTS).for_each(|key| cluster.patch(0, &named(&key.to_string()), json!({})));
    cluster.partition(&[1]);
    // Nearly all of the root's 256 ranges differ, and each is too large to list.
    (0..DOCUMENTS).step_by(20).for_each(|key| cluster.patch(0, &named(&key.to_string()), json!({"n": 1})));
    cluster.run(2_000);
    cluster.held = Some(Vec::new());
    cluster.heal();
    let is_equal = |cluster: &Cluster| cluster.nodes[0].engine.scopes() == cluster.nodes[1].engine.scopes();
    let hops = (0..1_000).take_while(|_| {
        cluster.deliver_held();
        !is_equal(&cluster)
    });
    let round_trips = hops.count() / 2;
    assert!(round_trips <= 12, "{round_trips}");
}
