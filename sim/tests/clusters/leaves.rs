//! Three servers in two regions and three leaves, under crashes, partitions and changing rights.

use knot_sim::l2::leaves;

use crate::scenarios::assert_passes;

#[test]
fn a_cluster_of_two_regions_keeps_its_promises_to_leaves() {
    const SEED: u64 = 3;
    let nodes = leaves::scenario(SEED).nodes;
    for zone in ["gb", "us", "leaf"] {
        assert!(nodes.iter().any(|node| node.zone == zone), "no machine is in {zone}");
    }

    let report = leaves::run(SEED, None);
    assert_passes("leaves", &report);
    assert!(report.account.kept > 50, "{:?}", report.account);
    assert!(report.counts.faults > 0 && report.counts.crashes > 0, "{:?}", report.counts);
}
