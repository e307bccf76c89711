//! How many writes a server says that it lacks, under stalled streams, restarts and lost data.

use std::collections::BTreeSet;
use std::time::Duration;

use bytes::Bytes;
use knot_engine::documents::Scope;
use knot_engine::storage::LOST_COMMITS_KEY;
use knot_engine::{Faults, ReadError, Table};
use knot_testkit::cluster::{Cluster, Link};
use knot_testkit::{Disk, id};
use serde_json::json;

use super::completeness::{DETECTION_MS, answers, cluster, zone};
use super::returning::replacement_from;

fn write(cluster: &mut Cluster, node: usize, scope: &Scope, keys: std::ops::Range<usize>) {
    for key in keys {
        cluster.patch(node, &id(scope.clone(), &key.to_string()), json!({"n": key}));
    }
}

/// The writes that a server lacks of each other server, by its index.
fn missing(cluster: &Cluster, node: usize, scope: &Scope) -> Vec<(usize, u64)> {
    let index_of = |member| cluster.nodes.iter().position(|node| node.engine.me().record.node == member).unwrap();
    let missing = cluster.nodes[node].engine.completeness(scope, cluster.now).missing();
    missing.iter().map(|missing| (index_of(missing.member), missing.writes)).collect()
}

/// Stops a server in good order, while the servers `down` stay partitioned.
fn stop(cluster: &mut Cluster, node: usize, down: &[usize]) {
    cluster.nodes[node].engine.leave(false, cluster.now);
    cluster.run(1_000);
    let down: Vec<usize> = down.iter().copied().chain([node]).collect();
    cluster.split(&down.chunks(1).collect::<Vec<_>>());
}

/// Three servers. The two of the zone hold five writes of server 1, and then lose their direct link.
fn zone_with_failed_link() -> Cluster {
    let mut cluster = cluster(3);
    write(&mut cluster, 1, &zone(), 0..5);
    cluster.run(5_000);

    cluster.failed_links.insert((0, 1));
    cluster
}

/// Both servers of the zone have stopped. Also returns a copy of server 1's disk that lacks five writes, which only that
/// server holds.
fn stopped_zone_with_older_copy() -> (Cluster, Disk) {
    let mut cluster = cluster(3);
    write(&mut cluster, 1, &zone(), 0..3);
    cluster.run(5_000);
    let older = cluster.nodes[1].disk.clone();
    stop(&mut cluster, 0, &[]);
    write(&mut cluster, 1, &zone(), 3..8);
    stop(&mut cluster, 1, &[0]);
    (cluster, older)
}

/// Returns how many writes the server has given up.
fn give_up(cluster: &mut Cluster, node: usize) -> u64 {
    let scopes = cluster.nodes[node].engine.give_up_missing_writes(cluster.now).unwrap();
    scopes.iter().flat_map(|(_, members)| members).map(|missing| missing.writes).sum()
}

fn runs(cluster: &Cluster, node: usize) -> usize {
    cluster.nodes[node].engine.queues().iter().find(|queue| queue.name == "runs").unwrap().depth
}

#[test]
fn a_server_counts_the_writes_that_a_stalled_stream_holds_back() {
    let mut cluster = cluster(2);
    cluster.held = Some(Vec::new());
    write(&mut cluster, 1, &Scope::Global, 0..50);
    cluster.run(8_000);
    assert_eq!(answers(&cluster, 0), ["behind", "complete"]);
    assert_eq!(missing(&cluster, 0, &Scope::Global), [(1, 50)]);

    cluster.deliver_held();
    cluster.held = None;
    cluster.run(5_000);
    assert_eq!(answers(&cluster, 0), ["complete"; 2]);
}

#[test]
fn a_count_passes_a_failed_link_through_another_zone() {
    let mut cluster = zone_with_failed_link();
    write(&mut cluster, 1, &zone(), 5..25);
    cluster.run(4_500);
    assert_eq!(missing(&cluster, 0, &zone()), [(1, 20)]);

    cluster.partition(&[1]);
    cluster.run(DETECTION_MS);
    assert_eq!(missing(&cluster, 0, &zone()), [(1, 20)]);
}

#[test]
fn a_count_passes_a_failed_link_and_stalled_streams_by_datagram() {
    let mut cluster = zone_with_failed_link();
    cluster.held = Some(Vec::new());
    write(&mut cluster, 1, &zone(), 5..25);
    cluster.run(7_000);
    assert_eq!(missing(&cluster, 0, &zone()), [(1, 20)]);
}

#[test]
fn a_server_that_returns_just_after_a_goodbye_has_no_grace() {
    let mut cluster = cluster(3);
    stop(&mut cluster, 0, &[]);
    write(&mut cluster, 1, &zone(), 0..5);
    stop(&mut cluster, 1, &[0]);
    cluster.partition(&[1]);
    cluster.restart(0);
    cluster.run_watching(5_000, &mut |cluster| assert_ne!(answers(cluster, 0)[1], "complete"));
}

#[test]
fn a_restored_server_that_has_not_met_its_cluster_informs_no_new_one() {
    let mut cluster = cluster(1);
    write(&mut cluster, 0, &zone(), 0..5);
    let backup = replacement_from(&cluster.nodes[0].disk);
    write(&mut cluster, 0, &zone(), 5..10);

    cluster.partition(&[0]);
    cluster.start(1, backup);
    cluster.start(2, Disk::new());
    cluster.run(DETECTION_MS);
    assert!(!answers(&cluster, 2).contains(&"complete"));
    assert!(cluster.nodes[2].engine.is_joining());

    // Nor does the new server pass for a member of the cluster.
    cluster.start(3, Disk::new());
    cluster.partition(&[0]);
    cluster.run(DETECTION_MS);
    assert!([2, 3].iter().all(|node| !answers(&cluster, *node).contains(&"complete")));
    assert!([2, 3].iter().all(|node| cluster.nodes[*node].engine.is_joining()));
    for scope in [Scope::Global, zone()] {
        let unconfirmed: Vec<_> = cluster.nodes[2].engine.completeness(&scope, cluster.now).unconfirmed().collect();
        assert_eq!(unconfirmed, [cluster.nodes[1].engine.me().record.node]);
    }

    // A restart does not make it forget that.
    cluster.restart(2);
    cluster.partition(&[0, 1, 3]);
    cluster.run(DETECTION_MS);
    assert!(cluster.nodes[2].engine.is_joining());

    // The surviving member has restarted too, so it has no news for them but its data.
    cluster.restart(0);
    cluster.heal();
    cluster.run(3 * DETECTION_MS);
    assert_eq!([0, 1, 2, 3].map(|node| answers(&cluster, node)), [["complete"; 2]; 4]);
}

#[test]
fn a_server_gives_nothing_up_while_a_live_member_has_a_backlog() {
    let mut cluster = cluster(2);
    cluster.held = Some(Vec::new());
    write(&mut cluster, 1, &zone(), 0..30);
    cluster.run(8_000);

    assert_eq!(missing(&cluster, 0, &zone()), [(1, 30)]);
    assert!(cluster.nodes[0].engine.give_up_missing_writes(cluster.now).is_none());
}

#[test]
fn a_goodbye_passes_a_backlog() {
    let mut cluster = cluster(3);
    write(&mut cluster, 1, &zone(), 0..10);
    cluster.held = Some(Vec::new());
    write(&mut cluster, 1, &zone(), 10..40);
    cluster.nodes[1].engine.leave(false, cluster.now);
    cluster.run(0);
    cluster.held.as_mut().unwrap().retain(|(receiver, ..)| *receiver != 0);
    cluster.deliver_held();
    cluster.held = None;
    cluster.partition(&[1]);

    // A force-leave warns even of the writes that a complete server may still lack.
    let stopped = cluster.nodes[1].engine.me().record.clone();
    assert_eq!(cluster.nodes[0].engine.writes_at_stake(&stopped.node, cluster.now)[0].writes, 30);

    cluster.run(5_000);
    assert_eq!(missing(&cluster, 0, &zone()), [(1, 30)]);
    assert_eq!([0, 2].map(|node| cluster.nodes[node].engine.is_last_of_zone(&stopped)), [true; 2]);
}

#[test]
fn a_server_stays_complete_through_the_stops_and_restarts_of_its_peers() {
    for nodes in [2, 3] {
        let mut cluster = cluster(nodes);
        for round in 0..10 {
            write(&mut cluster, 1, &zone(), round..round + 1);
            stop(&mut cluster, 1, &[]);
            cluster.run_watching(20_000, &mut |cluster| assert_eq!(answers(cluster, 0), ["complete"; 2], "{nodes}"));

            cluster.heal();
            cluster.restart(1);
            cluster.run_watching(5_000, &mut |cluster| assert!(!answers(cluster, 0).contains(&"behind"), "{nodes}"));
            assert_eq!([0, 1].map(|node| answers(&cluster, node)), [["complete"; 2]; 2], "{nodes}");
        }
        assert!(runs(&cluster, 0) <= nodes, "each run replaces the one before");
    }
}

#[test]
fn a_partition_after_a_goodbye_leaves_no_gap() {
    for seconds in [3, 10, 120] {
        let mut cluster = cluster(3);
        write(&mut cluster, 1, &zone(), 0..1);
        stop(&mut cluster, 1, &[]);
        cluster.split(&[&[0], &[1]]);
        cluster.run(seconds * 1_000);
        cluster.partition(&[1]);
        cluster.run(20_000);
        assert_eq!(answers(&cluster, 0), ["complete"; 2], "{seconds} s");
    }
}

#[test]
fn steady_writes_on_all_servers_leave_them_complete_without_a_comparison() {
    let mut cluster = cluster(4);
    let repairs = |cluster: &Cluster| cluster.nodes.iter().map(|node| node.engine.stats().repairs).sum::<u64>();
    let before = repairs(&cluster);
    for key in 0..200 {
        write(&mut cluster, key % 4, &Scope::Global, key..key + 1);
        cluster.run_watching(50, &mut |cluster| assert!((0..4).all(|node| answers(cluster, node) == ["complete"; 2])));
    }
    assert_eq!(repairs(&cluster), before);
}

/// The first writes after the restart precede its streams. A repair fetches them seconds before their proof.
#[test]
fn a_restart_under_writes_on_a_slow_link_leaves_no_server_behind() {
    let mut cluster = cluster(4);
    cluster.link.insert(Link::default()).delay = Duration::from_millis(250);
    stop(&mut cluster, 0, &[]);
    cluster.heal();
    cluster.restart(0);

    for step in 0..200 {
        write(&mut cluster, step % 4, &Scope::Global, step..step + 1);
        cluster.patch(step % 4, &id(Scope::Global, &format!("busy{}", step % 5)), json!({"step": step}));
        cluster.run(50);
        assert!((0..4).all(|node| answers(&cluster, node)[0] != "behind"), "step {step}");
    }
    assert_eq!([0, 1, 2, 3].map(|node| answers(&cluster, node)[0]), ["complete"; 4]);
}

/// The stored table has the count of the writes, but is older than the writes themselves.
#[test]
fn a_crash_just_after_writes_have_arrived_leaves_no_server_behind() {
    let mut cluster = cluster(2);
    cluster.held = Some(Vec::new());
    write(&mut cluster, 1, &Scope::Global, 0..50);
    cluster.run(12_000);
    cluster.deliver_held();
    cluster.held = None;
    cluster.run(100);
    assert_eq!(answers(&cluster, 0), ["complete"; 2]);

    cluster.partition(&[1]);
    for _ in 0..2 {
        cluster.restart(0);
        cluster.run_watching(DETECTION_MS, &mut |cluster| assert_eq!(answers(cluster, 0)[0], "unknown"));
        assert_eq!(missing(&cluster, 0, &Scope::Global), []);
    }
    cluster.heal();
    cluster.run(5_000);
    assert_eq!(answers(&cluster, 0), ["complete"; 2]);
}

#[test]
fn the_count_of_missing_writes_falls_during_a_repair() {
    const WRITES: usize = 1_500;
    let mut cluster = cluster(3);
    cluster.partition(&[2]);
    write(&mut cluster, 1, &Scope::Global, 0..WRITES);
    cluster.run(5_000);
    cluster.link.insert(Link::default()).bytes_per_second = Some(20_000);
    cluster.heal();

    let mut figures = BTreeSet::new();
    for _ in 0..300 {
        cluster.run(100);
        if answers(&cluster, 2)[0] == "behind" {
            let is_lacked =
                |key: &usize| cluster.nodes[2].engine.summary(&id(Scope::Global, &key.to_string())).is_none();
            let lacked = (0..WRITES).filter(is_lacked).count() as u64;
            assert_eq!(missing(&cluster, 2, &Scope::Global), [(1, lacked)]);
            figures.insert(lacked);
        }
    }
    assert!(figures.len() > 2, "{figures:?}");
    assert_eq!(answers(&cluster, 2)[0], "complete");
}

#[test]
fn an_older_copy_of_a_disk_is_behind_until_an_operator_gives_the_later_writes_up() {
    let (mut cluster, older) = stopped_zone_with_older_copy();

    // The new writes use the numbers of the lost ones again.
    cluster.heal();
    cluster.start(1, older);
    cluster.restart(0);
    write(&mut cluster, 1, &zone(), 10..20);
    cluster.run(10_000);
    cluster.restart(1);
    cluster.run(DETECTION_MS);
    assert_eq!([0, 1].map(|node| missing(&cluster, node, &zone())), [[(1, 5)]; 2]);

    assert_eq!(give_up(&mut cluster, 0), 5);
    cluster.run(5_000);
    assert_eq!([0, 1].map(|node| answers(&cluster, node)), [["complete"; 2]; 2]);
    assert_eq!(give_up(&mut cluster, 1), 0);
}

#[test]
fn a_copy_from_before_the_last_start_lacks_only_the_later_writes() {
    for lost in [0, 3] {
        let mut cluster = cluster(3);
        write(&mut cluster, 1, &zone(), 0..20);
        stop(&mut cluster, 1, &[]);
        let older = cluster.nodes[1].disk.clone();
        cluster.heal();
        cluster.restart(1);
        cluster.run(5_000);
        stop(&mut cluster, 0, &[]);
        write(&mut cluster, 1, &zone(), 20..20 + lost);
        stop(&mut cluster, 1, &[0]);

        let expected = if lost == 0 { Vec::new() } else { vec![(1, lost as u64)] };
        cluster.start(1, older);
        cluster.partition(&[0]);
        cluster.run(DETECTION_MS);
        assert_eq!(missing(&cluster, 1, &zone()), expected);

        // New writes with the numbers of the lost ones do not hide those.
        write(&mut cluster, 1, &zone(), 30..40);
        cluster.restart(1);
        cluster.partition(&[0]);
        cluster.run(DETECTION_MS);
        assert_eq!(missing(&cluster, 1, &zone()), expected);
    }
}

/// The run on the copy begins with ten writes. Its peers hold those under the numbers of the lost run.
#[test]
fn a_start_from_an_older_copy_adds_nothing_to_what_its_peers_lack() {
    for lost in [0, 4] {
        let mut cluster = cluster(3);
        write(&mut cluster, 1, &Scope::Global, 0..10);
        let older = cluster.nodes[1].disk.clone();
        write(&mut cluster, 1, &Scope::Global, 10..30);
        cluster.run(DETECTION_MS);
        cluster.held = Some(Vec::new());
        write(&mut cluster, 1, &Scope::Global, 30..30 + lost);
        cluster.run(8_000);
        cluster.held = None;

        let expected = if lost == 0 { Vec::new() } else { vec![(1, lost as u64)] };
        let mut watch = |cluster: &Cluster| {
            for peer in [0, 2] {
                assert_eq!(missing(cluster, peer, &Scope::Global), expected);
                assert_eq!(answers(cluster, peer)[0] == "behind", lost > 0);
            }
        };
        cluster.start_watching(1, older, &mut watch);
        cluster.run_watching(10_000, &mut watch);
        assert_eq!(answers(&cluster, 0)[0], if lost == 0 { "complete" } else { "behind" });
    }
}

#[test]
fn an_older_copy_that_writes_and_restarts_in_isolation_does_not_hide_the_lost_writes() {
    for restarts in [1, 7] {
        let (mut cluster, older) = stopped_zone_with_older_copy();

        cluster.start(1, older);
        write_and_restart_in_isolation(&mut cluster, restarts);
        cluster.heal();
        cluster.restart(0);
        cluster.run(DETECTION_MS);
        assert_eq!([0, 1].map(|node| missing(&cluster, node, &zone())), [[(1, 5)]; 2]);
    }
}

#[test]
fn restarts_in_isolation_leave_no_gap_and_one_entry_for_each_member() {
    let mut cluster = cluster(3);
    write(&mut cluster, 1, &zone(), 0..3);
    cluster.restart(1);
    cluster.run(5_000);

    write_and_restart_in_isolation(&mut cluster, 7);
    cluster.heal();
    cluster.run(DETECTION_MS);
    assert_eq!([0, 1, 2].map(|node| answers(&cluster, node)), [["complete"; 2]; 3]);
    assert_eq!([0, 1, 2].map(|node| runs(&cluster, node)), [3; 3]);
}

/// Server 1 takes ten writes before each restart.
fn write_and_restart_in_isolation(cluster: &mut Cluster, restarts: usize) {
    for round in 1..=restarts {
        cluster.split(&[&[0], &[1]]);
        write(cluster, 1, &zone(), 10 * round..10 * round + 10);
        cluster.run(5_000);
        cluster.restart(1);
    }
}

#[test]
fn a_restarted_server_gives_nothing_up_before_its_peers_can_answer() {
    let mut cluster = cluster(3);
    write(&mut cluster, 1, &zone(), 0..3);
    cluster.run(5_000);

    cluster.partition(&[0]);
    cluster.restart(0);
    cluster.run(1_000);
    assert!(cluster.nodes[0].engine.give_up_missing_writes(cluster.now).is_none());

    cluster.heal();
    cluster.run(DETECTION_MS);
    assert_eq!(give_up(&mut cluster, 0), 0);
}

#[test]
fn writes_that_were_given_up_count_again_when_a_server_returns_with_them() {
    let mut cluster = cluster(3);
    stop(&mut cluster, 0, &[]);
    write(&mut cluster, 1, &zone(), 0..5);
    stop(&mut cluster, 1, &[0]);
    cluster.partition(&[1]);
    cluster.restart(0);
    cluster.run(10_000);
    assert_eq!(give_up(&mut cluster, 0), 5);
    assert_eq!(answers(&cluster, 0), ["complete"; 2]);

    cluster.full.insert(0);
    cluster.heal();
    cluster.restart(1);
    cluster.run(10_000);
    assert_eq!(missing(&cluster, 0, &zone()), [(1, 5)]);
}

#[test]
fn a_new_server_lacks_the_writes_of_a_retired_member_that_only_a_stopped_one_holds() {
    let mut cluster = cluster(3);
    write(&mut cluster, 1, &zone(), 0..5);
    stop(&mut cluster, 1, &[]);
    cluster.force_leave(2, 1);
    cluster.run(5_000);
    stop(&mut cluster, 0, &[1]);

    cluster.start(3, Disk::new());
    cluster.run(DETECTION_MS);
    assert_eq!(missing(&cluster, 3, &zone()), [(1, 5)]);
}

#[test]
fn a_peer_that_was_away_confirms_no_lost_commits() {
    for loses_whole_run in [false, true] {
        let mut cluster = cluster(2);
        write(&mut cluster, 0, &zone(), 0..1);
        cluster.run(5_000);
        if loses_whole_run {
            // The peer hears this goodbye, and nothing of the next run.
            stop(&mut cluster, 0, &[]);
        }
        let mut damaged = cluster.nodes[0].disk.clone();
        stop(&mut cluster, 1, &[0]);
        if loses_whole_run {
            cluster.restart(0);
        }
        write(&mut cluster, 0, &zone(), 1..5);

        // The store keeps a copy of the node's record, with its count of starts.
        let node_row = (Table::Meta, Bytes::from_static(b"node"));
        damaged.insert(node_row.clone(), cluster.nodes[0].disk[&node_row].clone());
        damaged.insert((Table::Meta, Bytes::from_static(LOST_COMMITS_KEY)), u64::MAX.to_be_bytes().to_vec().into());
        cluster.start(0, damaged);
        cluster.restart(1);
        cluster.heal();
        cluster.run(2 * DETECTION_MS);
        assert_eq!(cluster.read(0, &id(zone(), "0")), Err(ReadError::Unreadable), "whole run: {loses_whole_run}");
        assert_ne!(answers(&cluster, 1)[1], "complete", "whole run: {loses_whole_run}");
    }
}

#[test]
fn a_base_can_be_gone_while_a_member_is_stopped_but_not_while_it_has_failed() {
    for is_graceful in [true, false] {
        let mut cluster = cluster(3);
        if is_graceful {
            stop(&mut cluster, 2, &[]);
        }
        cluster.partition(&[2]);
        cluster.run(DETECTION_MS);

        let asked_at = cluster.now;
        cluster.nodes[0].engine.confirm_roots(asked_at);
        cluster.run(100);
        assert_eq!(cluster.nodes[0].engine.is_current_as_of(&Scope::Global, asked_at, cluster.now), is_graceful);
    }
}

#[test]
fn another_zone_knows_the_counts_of_a_zone_whose_servers_all_crash() {
    let mut cluster = cluster(3);
    write(&mut cluster, 0, &zone(), 0..1);
    cluster.run(5_000);
    let copy = cluster.nodes[0].disk.clone();
    for keys in [1..6, 6..13] {
        write(&mut cluster, 1, &zone(), keys);
        cluster.run(5_000);
    }
    cluster.run(30_000);

    // The other zone watches each of them fail, and so closes both runs.
    cluster.partition(&[1]);
    cluster.run(DETECTION_MS);
    cluster.split(&[&[0], &[1]]);
    cluster.run(DETECTION_MS);

    cluster.start(0, copy);
    cluster.partition(&[1]);
    cluster.run(DETECTION_MS);
    assert_eq!(missing(&cluster, 0, &zone()), [(1, 12)]);
}

#[test]
fn the_writes_of_a_retired_member_stay_missing_while_a_stopped_one_may_hold_them() {
    let mut cluster = cluster(2);
    cluster.abroad.insert(3);
    for node in [2, 3] {
        cluster.start(node, Disk::new());
    }
    cluster.run(10_000);

    stop(&mut cluster, 0, &[]);
    write(&mut cluster, 1, &zone(), 0..12);
    cluster.run(5_000);
    stop(&mut cluster, 1, &[0]);
    stop(&mut cluster, 2, &[0, 1]);
    cluster.restart(0);
    cluster.split(&[&[1], &[2]]);
    cluster.run(DETECTION_MS);
    assert_eq!(missing(&cluster, 0, &zone()), [(1, 12)]);

    let [author, holder] = [1, 2].map(|node| cluster.nodes[node].engine.me().record.node);
    cluster.nodes[0].engine.force_leave(&author, false, cluster.now).unwrap();
    cluster.run(5_000);
    assert_eq!(missing(&cluster, 0, &zone()), [(1, 12)]);
    assert!(cluster.nodes[0].engine.may_lack_last_writes(&holder, cluster.now));
    let at_stake = cluster.nodes[0].engine.writes_at_stake(&holder, cluster.now);
    assert_eq!(Vec::from_iter(at_stake.iter().map(|missing| (missing.member, missing.writes))), [(author, 12)]);

    cluster.nodes[0].engine.force_leave(&holder, false, cluster.now).unwrap();
    cluster.run(5_000);
    assert_eq!(missing(&cluster, 0, &zone()), []);
}

#[test]
fn a_server_hears_the_counts_of_a_member_that_cannot_hear_it() {
    let mut cluster = cluster(2);
    cluster.held = Some(Vec::new());
    cluster.deaf.insert(1);
    write(&mut cluster, 1, &zone(), 0..10);
    cluster.run(8_000);
    assert_eq!(missing(&cluster, 0, &zone()), [(1, 10)]);

    // By then, each has declared the other failed.
    cluster.run(DETECTION_MS);
    write(&mut cluster, 1, &zone(), 10..20);
    cluster.run(DETECTION_MS);
    assert_eq!(missing(&cluster, 0, &zone()), [(1, 20)]);
}

/// Servers of one zone, and the index of the last, which is the only one that plays an earlier release.
fn mixed_cluster() -> (Cluster, usize) {
    let mut cluster = Cluster::keeping(0, Duration::from_secs(3_600));
    cluster.faults = Faults::default().with_mixed_versions(true);
    let mut last = 0;
    loop {
        cluster.start(last, Disk::new());
        // The engine chooses by the node's id.
        if cluster.nodes[last].engine.me().record.node.0[1].is_multiple_of(3) {
            break;
        }
        last += 1;
    }
    assert!(last >= 2, "a third server must reach both ends of a failed link");

    cluster.run(10_000);
    (cluster, last)
}

#[test]
fn a_failed_link_to_an_earlier_release_makes_the_answer_unknown() {
    let (mut cluster, earlier) = mixed_cluster();
    assert_eq!(answers(&cluster, 0), ["complete"; 2]);

    cluster.failed_links.insert((0, earlier));
    cluster.held = Some(Vec::new());
    write(&mut cluster, earlier, &zone(), 0..5);

    // Each member is probed at least once in two rounds.
    cluster.run(2_000 * u64::try_from(cluster.nodes.len()).unwrap());
    cluster.run_watching(10_000, &mut |cluster| assert_eq!(answers(cluster, 0)[1], "unknown"));
}

#[test]
fn a_copy_that_repeats_the_start_of_the_lost_run_does_not_hide_its_writes() {
    // The boots of the two runs are random. With the higher one, the copy needs no refutation.
    let refutations: BTreeSet<u32> = (0..6).map(repeat_a_start).collect();
    assert_eq!(refutations, [0, 1].into());
}

/// Returns how often the run on the copy has refuted. Earlier `restarts` of a bystander vary the boots.
fn repeat_a_start(restarts: usize) -> u32 {
    let mut cluster = cluster(3);
    (0..restarts).for_each(|_| cluster.restart(2));
    write(&mut cluster, 1, &zone(), 0..10);
    cluster.run(5_000);
    stop(&mut cluster, 0, &[]);
    stop(&mut cluster, 1, &[0]);
    let older = cluster.nodes[1].disk.clone();
    let start_copy = |cluster: &mut Cluster| {
        cluster.partition(&[0]);
        cluster.start(1, older.clone());
        cluster.run(5_000);
    };

    start_copy(&mut cluster);
    write(&mut cluster, 1, &zone(), 10..30);
    stop(&mut cluster, 1, &[0]);
    start_copy(&mut cluster);
    assert_eq!(missing(&cluster, 1, &zone()), [(1, 20)]);
    let refutations = cluster.nodes[1].engine.me().record.incarnation.refutations;

    write(&mut cluster, 1, &zone(), 30..60);
    stop(&mut cluster, 1, &[0]);
    cluster.heal();
    cluster.restart(1);
    cluster.restart(0);
    cluster.run(DETECTION_MS);
    assert_eq!([0, 1].map(|node| missing(&cluster, node, &zone())), [[(1, 20)]; 2]);
    refutations
}
