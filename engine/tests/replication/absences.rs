//! Members that stay away, and the last server of a zone.

use std::time::Duration;

use knot_engine::documents::{Edit, Scope, Ttl};
use knot_engine::{EditOptions, EditRequest, Wall};
use knot_testkit::cluster::Cluster;
use knot_testkit::{Disk, id};
use serde_json::json;

const RETIRE_AFTER_MS: u64 = 60_000;
/// Enough to declare a member failed.
const DETECTION_MS: u64 = 60_000;

fn cluster(nodes: usize, abroad: &[usize], retires: bool) -> Cluster {
    let mut cluster = Cluster::new(0);
    cluster.retention.retire_after = retires.then_some(Duration::from_millis(RETIRE_AFTER_MS));
    cluster.abroad = abroad.iter().copied().collect();
    (0..nodes).for_each(|node| cluster.start(node, Disk::new()));
    cluster.run(10_000);
    cluster
}

fn missing(cluster: &Cluster, node: usize) -> usize {
    cluster.nodes[node].engine.departures().missing().count()
}

fn write_expiring_document(cluster: &mut Cluster) {
    let request = EditRequest::new(id(Scope::Global, "invitation"), Edit::Put(json!({})));
    let mut options = EditOptions::default();
    options.ttl = Ttl::For(Duration::from_secs(3_600));
    cluster.nodes[0].engine.edit_with(request, options, Wall(0), cluster.now);
    cluster.run(1_000);
}

#[test]
fn only_the_larger_side_retires_a_member_and_only_after_the_set_time() {
    let mut cluster = cluster(3, &[], true);
    cluster.partition(&[2]);
    cluster.run_until(DETECTION_MS, |cluster| missing(cluster, 0) == 1);
    cluster.run(RETIRE_AFTER_MS * 9 / 10);
    assert_eq!(missing(&cluster, 0), 1);
    cluster.run(3 * RETIRE_AFTER_MS);
    assert_eq!([0, 1, 2].map(|node| missing(&cluster, node)), [0, 0, 2]);
    cluster.patch(2, &id(Scope::Global, "late"), json!({"a": 1}));
    cluster.converge();
    assert!(cluster.nodes[0].engine.members().all(|member| member.is_expected()));
    cluster.assert_all_read(&id(Scope::Global, "late"), &Ok(json!({"a": 1})));
}

#[test]
fn a_member_that_has_been_back_gets_the_whole_time_again() {
    let mut cluster = cluster(3, &[], true);
    for _ in 0..3 {
        cluster.partition(&[2]);
        cluster.run_until(DETECTION_MS, |cluster| missing(cluster, 0) == 1);
        cluster.run(RETIRE_AFTER_MS * 2 / 3);
        assert_eq!(missing(&cluster, 0), 1);
        cluster.heal();
        cluster.run_until(DETECTION_MS, |cluster| (0..3).all(|node| missing(cluster, node) == 0));
    }
}

#[test]
fn no_member_is_retired_as_the_last_of_its_zone_at_half_or_without_the_setting() {
    for (nodes, abroad, retires) in [(3, &[0][..], true), (2, &[], true), (3, &[], false)] {
        let mut cluster = cluster(nodes, abroad, retires);
        cluster.partition(&[0]);
        cluster.run(DETECTION_MS + 2 * RETIRE_AFTER_MS);
        assert_eq!(missing(&cluster, 1), 1, "{nodes} {abroad:?} {retires}");
    }
}

#[test]
fn an_empty_replacement_does_not_count_as_a_copy_of_its_zone() {
    for (abroad, is_kept) in [(&[3, 4][..], true), (&[2, 3, 4], false)] {
        let mut cluster = cluster(4, abroad, true);
        cluster.patch(3, &id(Scope::Zone("gb".into()), "here"), json!({"a": 1}));
        let lost = cluster.nodes[3].engine.me().record.clone();
        cluster.partition(&[3]);
        cluster.start(4, Disk::new());
        cluster.run_until(DETECTION_MS, |cluster| missing(cluster, 0) == 1 && missing(cluster, 4) == 1);
        cluster.run(1_000);
        assert_eq!([0, 4].map(|node| cluster.nodes[node].engine.is_last_of_zone(&lost)), [is_kept; 2]);
        cluster.run(2 * RETIRE_AFTER_MS);
        assert_eq!(missing(&cluster, 0), usize::from(is_kept));
    }
}

#[test]
fn a_member_without_a_stream_does_not_count_as_a_copy_of_its_zone() {
    let mut cluster = cluster(4, &[2, 3], false);
    let lost = cluster.nodes[3].engine.me().record.clone();
    assert!(!cluster.nodes[0].engine.is_last_of_zone(&lost));
    cluster.partition(&[2, 3]);
    assert!(cluster.nodes[0].engine.is_last_of_zone(&lost));
}

#[test]
fn the_status_says_when_too_few_replicas_are_live_for_expiry() {
    let mut cluster = cluster(3, &[], false);
    write_expiring_document(&mut cluster);
    cluster.partition(&[0]);
    cluster.run(2 * DETECTION_MS);
    let lacks_replicas = |node: usize| cluster.nodes[node].engine.expiry_status(cluster.now).lacks_replicas;
    assert_eq!([0, 1].map(lacks_replicas), [true, false]);
}

#[test]
fn a_node_that_joins_two_peers_at_once_goes_on_expiring_with_either() {
    for retired in [0, 1] {
        // Node 2 starts last, and opens both sessions before it has the record of either peer.
        let mut cluster = cluster(3, &[], false);
        write_expiring_document(&mut cluster);

        cluster.partition(&[retired]);
        cluster.run_until(DETECTION_MS, |cluster| missing(cluster, 2) == 1);
        cluster.force_leave(2, retired);
        assert!(!cluster.nodes[2].engine.expiry_status(cluster.now).lacks_replicas, "without node {retired}");
    }
}

#[test]
fn the_last_server_of_a_zone_may_retire_once_the_zone_is_empty_or_given_up() {
    let (mut cluster, here) = (cluster(2, &[1], false), id(Scope::Zone("gb".into()), "here"));
    let may_retire = |cluster: &mut Cluster, gives_up| {
        cluster.run(100);
        cluster.nodes[1].engine.give_up_zone(gives_up, cluster.now);
        cluster.nodes[1].engine.is_held_elsewhere()
    };
    cluster.patch(1, &here, json!({"a": 1}));
    assert_eq!([false, true].map(|gives_up| may_retire(&mut cluster, gives_up)), [false, true]);
    cluster.edit(1, &here, Edit::Delete).unwrap();
    assert!(may_retire(&mut cluster, false));
    cluster.partition(&[1]);
    cluster.patch(1, &id(Scope::Global, "unsent"), json!({"a": 1}));
    assert!(!may_retire(&mut cluster, true), "global documents are never given up");
}

#[test]
fn trimming_waits_for_a_reaped_member_after_a_restart() {
    let mut cluster = Cluster::new(0);
    cluster.failed_retention = Some(Duration::from_secs(30));
    (0..3).for_each(|node| cluster.start(node, Disk::new()));
    cluster.run(10_000);
    cluster.partition(&[2]);
    cluster.run(2 * DETECTION_MS);

    for node in [0, 1] {
        cluster.restart(node);
        assert_eq!(cluster.nodes[node].engine.members().count(), 2, "the third member is reaped");
        assert_eq!(missing(&cluster, node), 1);
    }

    let counter = id(Scope::Global, "counter");
    cluster.run(10_000);
    cluster.count_to(0, &counter, 30);
    cluster.run(60_000);
    assert_eq!(cluster.nodes[0].engine.history_start(&counter), 0);
}
