//! What a server says about the writes that it may lack.

use std::time::Duration;

use knot_engine::Table;
use knot_engine::documents::{DocumentId, Scope};
use knot_engine::membership::Status;
use knot_measure::sampled;
use knot_testkit::cluster::Cluster;
use knot_testkit::draw::Draw;
use knot_testkit::{Disk, id};
use serde_json::json;

/// Enough to declare a member failed, and to end the wait after a restart.
pub(super) const DETECTION_MS: u64 = 70_000;
const RETIRE_AFTER: Duration = Duration::from_secs(600);

/// The first two servers are the zone `au`, and the others are in `gb`.
pub(super) fn cluster(nodes: usize) -> Cluster {
    let mut cluster = Cluster::keeping(0, Duration::from_secs(3_600));
    cluster.retention.retire_after = Some(RETIRE_AFTER);
    cluster.abroad = (2..nodes).collect();
    (0..nodes).for_each(|node| cluster.start(node, Disk::new()));
    cluster.run(10_000);
    cluster
}

pub(super) fn zone() -> Scope {
    Scope::Zone("au".into())
}

/// The server's answers for the global scope, and for its zone.
pub(super) fn answers(cluster: &Cluster, node: usize) -> [&'static str; 2] {
    [Scope::Global, zone()].map(|scope| match cluster.nodes[node].engine.completeness(&scope, cluster.now) {
        answer if answer.is_complete() => "complete",
        answer if answer.is_behind() => "behind",
        _ => "unknown",
    })
}

/// Server 1 takes a write while server 0 is away, and then fails for good.
fn outlive_first_server(cluster: &mut Cluster) {
    cluster.partition(&[0]);
    cluster.run(2 * DETECTION_MS);
    cluster.patch(1, &id(zone(), "order"), json!({"n": 1}));
    cluster.run(DETECTION_MS);
    cluster.split(&[&[0], &[1]]);
    cluster.run(DETECTION_MS);
    cluster.partition(&[1]);
}

#[test]
fn a_server_that_was_away_is_behind_the_member_that_outlived_it() {
    for has_restarted in [true, false] {
        let mut cluster = cluster(3);
        outlive_first_server(&mut cluster);
        if has_restarted {
            cluster.restart(0);
        }

        cluster.run(DETECTION_MS);
        let lost = cluster.nodes[1].engine.me().record.clone();
        assert_eq!(answers(&cluster, 0), ["complete", "behind"], "restarted: {has_restarted}");
        assert_eq!([0, 2].map(|node| cluster.nodes[node].engine.is_last_of_zone(&lost)), [true; 2]);
        assert!(cluster.nodes[0].engine.is_partial(cluster.now));

        // Neither time nor another restart makes it complete, and it retires no member.
        cluster.restart(0);
        cluster.run(2 * u64::try_from(RETIRE_AFTER.as_millis()).unwrap());
        assert_eq!(answers(&cluster, 0), ["complete", "behind"]);

        cluster.heal();
        cluster.run_watching(DETECTION_MS, &mut |cluster| {
            let has_order = cluster.nodes[0].engine.summary(&id(zone(), "order")).is_some();
            assert!(has_order || answers(cluster, 0)[1] == "behind");
        });
        assert_eq!(answers(&cluster, 0), ["complete"; 2]);
    }
}

/// Server 0 is away for that long. Server 1 takes a write meanwhile, and goes down just before server 0 is back.
/// Returns whether server 2 has noticed the absence.
fn go_down_during_absence(cluster: &mut Cluster, seconds: u64, is_graceful: bool) -> bool {
    cluster.partition(&[0]);
    cluster.patch(1, &id(zone(), "order"), json!({"n": 1}));
    cluster.run(seconds * 1_000);
    if is_graceful {
        cluster.nodes[1].engine.leave(false, cluster.now);
        cluster.run(100);
    }
    let is_noticed = cluster.nodes[2]
        .engine
        .members()
        .any(|member| member.record.node == cluster.nodes[0].engine.me().record.node && member.status != Status::Alive);

    cluster.suspended = None;
    cluster.partition(&[1]);
    cluster.run(DETECTION_MS);
    is_noticed
}

#[test]
fn a_server_does_not_vouch_for_a_member_that_went_down_while_it_was_suspended_or_accused() {
    for seconds in [5, 6, 7, 8, 10, 12, 15, 20, 60] {
        for (suspended, is_graceful) in [(Some(0), false), (Some(0), true), (None, false), (None, true)] {
            let mut cluster = cluster(3);
            cluster.suspended = suspended;
            let case = format!("{seconds} s, suspended: {suspended:?}, graceful: {is_graceful}");

            assert!(go_down_during_absence(&mut cluster, seconds, is_graceful), "{case}");
            assert_ne!(answers(&cluster, 0)[1], "complete", "{case}");

            // After a partition, both sides have been accused, so server 2 may not vouch either.
            if suspended.is_some() {
                assert_eq!(answers(&cluster, 0), ["complete", "behind"], "{case}");
            }

            // Nor has server 0 closed the member's move in advance.
            change_zone(&mut cluster, 1);
            cluster.heal();
            cluster.run(DETECTION_MS);
            assert_eq!(answers(&cluster, 0), ["complete", "behind"], "{case}, moved");
        }
    }
}

#[test]
fn a_server_vouches_again_for_a_member_that_it_has_met_since_its_suspension() {
    let mut cluster = cluster(3);
    cluster.suspended = Some(0);
    cluster.partition(&[0]);
    cluster.run(DETECTION_MS);
    cluster.suspended = None;
    cluster.heal();
    cluster.run(5_000);

    cluster.partition(&[1]);
    cluster.run(DETECTION_MS);
    assert_eq!(answers(&cluster, 0), ["complete"; 2]);
}

#[test]
fn a_force_leave_gives_the_missed_writes_up() {
    let mut cluster = cluster(3);
    outlive_first_server(&mut cluster);
    cluster.restart(0);
    cluster.run(DETECTION_MS);

    cluster.force_leave(2, 1);
    cluster.run(5_000);
    assert_eq!(answers(&cluster, 0), ["complete"; 2]);
}

#[test]
fn a_server_that_has_seen_a_member_fail_stays_complete_after_a_restart() {
    let mut cluster = cluster(3);
    cluster.partition(&[1]);
    cluster.run(DETECTION_MS);
    assert_eq!(answers(&cluster, 0), ["complete"; 2]);

    cluster.restart(0);
    cluster.run(5_000);
    assert_eq!(answers(&cluster, 0), ["complete"; 2]);
}

#[test]
fn servers_that_have_stopped_together_cannot_tell() {
    let mut cluster = cluster(3);
    cluster.split(&[&[0], &[1], &[2]]);
    [0, 2].into_iter().for_each(|node| cluster.restart(node));
    cluster.partition(&[1]);

    // The lost member counts as suspect at first, and as failed later.
    let lost = cluster.nodes[1].engine.me().record.node;
    cluster.run_watching(DETECTION_MS, &mut |cluster| {
        assert!(cluster.nodes[2].engine.may_lack_last_writes(&lost, cluster.now))
    });
    assert_eq!(answers(&cluster, 0), ["unknown"; 2]);
    assert!(!cluster.nodes[0].engine.is_partial(cluster.now));
}

#[test]
fn a_server_without_peers_cannot_tell() {
    let mut cluster = cluster(3);
    cluster.partition(&[0]);
    let is_alone = |cluster: &Cluster| {
        cluster.nodes[0].engine.members().filter(|member| member.status == Status::Alive).count() == 1
    };
    cluster.run_until(DETECTION_MS, is_alone);
    assert_eq!(answers(&cluster, 0), ["unknown"; 2]);

    cluster.run(DETECTION_MS);
    assert_eq!(answers(&cluster, 0), ["unknown"; 2]);
}

#[test]
fn beyond_a_full_mesh_the_neighbours_of_a_failed_member_vouch_for_it() {
    const NODES: usize = 12;
    let mut cluster = Cluster::keeping(0, Duration::from_secs(3_600));
    cluster.full_mesh = Some(4);
    (0..NODES).for_each(|node| cluster.start(node, Disk::new()));
    cluster.run(DETECTION_MS);

    cluster.split(&[&[NODES - 1], &[NODES - 2]]);
    cluster.restart(0);
    cluster.run(2 * DETECTION_MS);
    for node in 0..NODES - 2 {
        assert_eq!(answers(&cluster, node), ["complete"; 2], "node {node}");
    }
}

#[test]
fn a_replacement_is_behind_a_member_that_gossip_no_longer_names() {
    for is_reaped in [false, true] {
        let mut cluster = Cluster::keeping(0, Duration::from_secs(3_600));
        cluster.failed_retention = Some(Duration::from_secs(300));
        cluster.abroad = [1].into();
        (0..2).for_each(|node| cluster.start(node, Disk::new()));
        cluster.patch(0, &id(zone(), "order"), json!({"n": 1}));
        cluster.run(10_000);

        cluster.partition(&[0]);
        if is_reaped {
            cluster.run(600_000);
        } else {
            cluster.restart(1);
        }
        cluster.start(2, Disk::new());
        cluster.run(DETECTION_MS);
        assert_eq!(answers(&cluster, 2)[1], "behind", "reaped: {is_reaped}");
        let lost = cluster.nodes[0].engine.me().record.clone();
        assert!(cluster.nodes[1].engine.is_last_of_zone(&lost));

        // The replacement remembers that without the server that has told it.
        cluster.split(&[&[0], &[1]]);
        cluster.restart(2);
        cluster.run(DETECTION_MS);
        assert_eq!(answers(&cluster, 2)[1], "behind", "reaped: {is_reaped}");

        cluster.heal();
        cluster.restart(0);
        cluster.run(2 * DETECTION_MS);
        assert_eq!(answers(&cluster, 2), ["complete", "complete"], "reaped: {is_reaped}");
    }
}

#[test]
fn a_new_server_is_complete_beside_one_that_holds_the_writes_of_a_reaped_member() {
    let mut cluster = Cluster::keeping(0, Duration::from_secs(3_600));
    cluster.failed_retention = Some(Duration::from_secs(300));
    (0..3).for_each(|node| cluster.start(node, Disk::new()));
    cluster.patch(0, &id(zone(), "order"), json!({"n": 1}));
    cluster.run(10_000);
    cluster.partition(&[0]);
    cluster.run(600_000);

    cluster.start(3, Disk::new());
    cluster.run(DETECTION_MS);
    assert_eq!(answers(&cluster, 3), ["complete", "complete"]);
}

/// Stops a server while the servers `away` are partitioned, and starts it in the other zone.
fn stop_and_move(cluster: &mut Cluster, node: usize, away: &[usize]) {
    cluster.partition(away);
    cluster.nodes[node].engine.leave(false, cluster.now);
    cluster.run(5_000);
    change_zone(cluster, node);
    cluster.run(DETECTION_MS);
}

fn change_zone(cluster: &mut Cluster, node: usize) {
    if !cluster.abroad.remove(&node) {
        cluster.abroad.insert(node);
    }
    cluster.restart(node);
}

/// Server 1 takes a write while server 0 is away, and then moves to the other zone.
fn move_with_the_only_copy() -> Cluster {
    let mut cluster = cluster(3);
    cluster.partition(&[0]);
    cluster.run(DETECTION_MS);
    cluster.patch(1, &id(zone(), "order"), json!({"n": 1}));
    stop_and_move(&mut cluster, 1, &[0]);
    cluster
}

#[test]
fn a_server_that_was_away_is_behind_a_member_that_has_moved_out_of_its_zone() {
    for is_mover_down in [false, true] {
        let mut cluster = move_with_the_only_copy();
        let down: &[usize] = if is_mover_down { &[1] } else { &[] };
        cluster.split(&[&[0], down]);
        cluster.run(DETECTION_MS);
        cluster.partition(down);
        cluster.run(DETECTION_MS);
        cluster.restart(0);
        cluster.start(3, Disk::new());
        cluster.run(DETECTION_MS);
        assert_eq!([0, 3].map(|node| answers(&cluster, node)), [["complete", "behind"]; 2], "down: {is_mover_down}");

        // The servers of the zone fetch the write when the member moves back, and stay complete when it leaves again.
        cluster.heal();
        for _ in 0..2 {
            stop_and_move(&mut cluster, 1, &[]);
            assert_eq!([0, 3].map(|node| answers(&cluster, node)), [["complete"; 2]; 2], "down: {is_mover_down}");
            assert!(cluster.nodes[0].engine.summary(&id(zone(), "order")).is_some());
        }
    }
}

#[test]
fn a_member_that_has_moved_with_the_only_copy_retires_only_by_an_operators_decision() {
    let mut cluster = move_with_the_only_copy();
    cluster.abroad.extend([3, 4]);
    [3, 4].into_iter().for_each(|node| cluster.start(node, Disk::new()));
    cluster.heal();
    cluster.run(DETECTION_MS);
    assert!(!cluster.nodes[1].engine.is_held_elsewhere());

    cluster.partition(&[1]);
    cluster.run(2 * u64::try_from(RETIRE_AFTER.as_millis()).unwrap());
    assert_eq!(answers(&cluster, 0), ["complete", "behind"]);
    let moved = cluster.nodes[1].engine.me().record.node;
    assert_eq!(cluster.nodes[2].engine.zone_at_stake(&moved).as_deref(), Some("au"));

    cluster.force_leave(2, 1);
    cluster.run(5_000);
    assert_eq!(answers(&cluster, 0), ["complete"; 2]);
}

#[test]
fn a_server_waits_for_no_member_that_its_peers_have_seen_go_down() {
    let mut cluster = cluster(3);
    outlive_first_server(&mut cluster);
    cluster.restart(0);
    cluster.run(20_000);
    assert_eq!(answers(&cluster, 0), ["complete", "behind"]);
}

#[test]
fn a_member_that_has_moved_during_a_partition_may_have_writes_from_after_its_failure() {
    let mut cluster = cluster(3);
    cluster.partition(&[1]);
    cluster.run(DETECTION_MS);
    cluster.patch(1, &id(zone(), "order"), json!({"n": 1}));
    change_zone(&mut cluster, 1);

    cluster.heal();
    cluster.run(DETECTION_MS);
    assert_eq!(answers(&cluster, 0), ["complete", "behind"]);
}

#[test]
fn a_member_that_has_moved_can_abandon_the_documents_of_its_former_zone() {
    let mut cluster = move_with_the_only_copy();
    cluster.heal();
    cluster.restart(0);
    cluster.run(DETECTION_MS);
    assert_eq!(answers(&cluster, 0), ["complete", "behind"]);

    cluster.nodes[1].engine.abandon_zone("au", cluster.now);
    cluster.run(5_000);
    assert_eq!(answers(&cluster, 0), ["complete"; 2]);
}

#[test]
fn a_move_leaves_no_gap_if_a_server_of_the_zone_has_seen_it() {
    let mut cluster = cluster(3);
    cluster.patch(1, &id(zone(), "order"), json!({"n": 1}));
    cluster.run(5_000);
    stop_and_move(&mut cluster, 1, &[]);
    assert_eq!(answers(&cluster, 0), ["complete"; 2]);
    assert!(cluster.nodes[1].engine.is_held_elsewhere());

    // The move stays closed through a partition and a restart, and for new servers.
    cluster.partition(&[0]);
    cluster.run(DETECTION_MS);
    cluster.heal();
    cluster.restart(0);
    cluster.start(3, Disk::new());
    cluster.run(DETECTION_MS);
    cluster.partition(&[0]);
    cluster.run(DETECTION_MS);
    cluster.start(4, Disk::new());
    cluster.run(DETECTION_MS);
    assert_eq!([3, 4].map(|node| answers(&cluster, node)), [["complete"; 2]; 2]);
}

/// Changes a server's zone as an earlier release does, which has not stored its former one.
fn change_zone_unawares(cluster: &mut Cluster, node: usize) {
    cluster.nodes[node].disk.retain(|(table, key), _| *table != Table::Meta || key[..] != *b"moves");
    change_zone(cluster, node);
}

#[test]
fn the_peers_open_a_move_of_which_the_member_knows_nothing() {
    for (is_reaped, has_written) in [(false, true), (true, true), (false, false)] {
        let mut cluster = Cluster::keeping(0, Duration::from_secs(3_600));
        cluster.failed_retention = Some(Duration::from_secs(300));
        (0..3).for_each(|node| cluster.start(node, Disk::new()));
        cluster.run(10_000);

        cluster.partition(&[1]);
        if has_written {
            cluster.patch(1, &id(zone(), "order"), json!({"n": 1}));
        }
        cluster.run(if is_reaped { 600_000 } else { DETECTION_MS });
        change_zone_unawares(&mut cluster, 1);
        cluster.heal();
        cluster.run(DETECTION_MS);

        cluster.restart(0);
        cluster.start(3, Disk::new());
        cluster.run(DETECTION_MS);
        let expected = if has_written { "behind" } else { "complete" };
        assert_eq!([0, 2, 3].map(|node| answers(&cluster, node)[1]), [expected; 3], "reaped: {is_reaped}");

        cluster.nodes[1].engine.abandon_zone("au", cluster.now);
        cluster.run(5_000);
        assert_eq!([0, 2, 3].map(|node| answers(&cluster, node)[1]), ["complete"; 3], "reaped: {is_reaped}");
    }
}

#[test]
fn the_documents_of_a_former_zone_do_not_count_for_the_present_one() {
    let mut cluster = cluster(2);
    cluster.patch(1, &id(zone(), "order"), json!({"n": 1}));
    cluster.run(5_000);
    stop_and_move(&mut cluster, 1, &[]);

    let moved = &cluster.nodes[1].engine;
    assert_eq!(moved.documents_only_here(), Some(0));
    assert_eq!(moved.zone_at_stake(&moved.me().record.node), None);
}

/// Which servers run, and what they have acknowledged.
struct Outages {
    cluster: Cluster,
    down: Vec<usize>,
    written: Vec<DocumentId>,
}

impl Outages {
    const NODES: usize = 5;
    /// This server never stops, so the cluster could know of every write.
    const OBSERVER: usize = 4;

    /// Stops a server, or starts it again. With `moves`, it starts in the other zone.
    fn toggle(&mut self, node: usize, moves: bool) {
        let was_down = self.down.contains(&node);
        if was_down {
            self.down.retain(|down| *down != node);
        } else {
            self.down.push(node);
        }

        self.cluster.split(&self.down.chunks(1).collect::<Vec<_>>());
        if was_down && moves {
            change_zone(&mut self.cluster, node);
        } else if was_down {
            self.cluster.restart(node);
        }
    }

    fn write(&mut self, node: usize) {
        let zone = Scope::Zone(self.cluster.nodes[node].engine.me().record.zone.as_str().into());
        for scope in [Scope::Global, zone] {
            let document = id(scope, &self.written.len().to_string());
            self.cluster.patch(node, &document, json!({}));
            self.written.push(document);
        }
    }

    /// Returns how many servers have called a scope complete.
    fn check(&self, seed: u64) -> usize {
        let mut all_clears = 0;
        for node in (0..Self::NODES).filter(|node| !self.down.contains(node)) {
            let engine = &self.cluster.nodes[node].engine;
            for document in self.written.iter().filter(|id| id.scope().is_held_in(&engine.me().record.zone)) {
                if engine.completeness(document.scope(), self.cluster.now).is_complete() {
                    assert!(engine.summary(document).is_some(), "seed {seed}: node {node} lacks {document}");
                    all_clears += 1;
                }
            }
        }
        all_clears
    }
}

#[test]
fn a_complete_server_has_every_acknowledged_write() {
    let mut all_clears = 0;
    for seed in 0..sampled(40) {
        let mut draw = Draw::new(seed, "completeness");
        let mut cluster = Cluster::keeping(0, Duration::from_secs(3_600));
        cluster.abroad = [3, Outages::OBSERVER].into();
        (0..Outages::NODES).for_each(|node| cluster.start(node, Disk::new()));
        cluster.run(10_000);

        let mut outages = Outages { cluster, down: Vec::new(), written: Vec::new() };
        for _ in 0..16 {
            let moves = seed % 2 == 1 && draw.index(3) == 0;
            outages.toggle(draw.index(Outages::OBSERVER), moves);
            outages.cluster.run(*draw.pick(&[5_000, 20_000, DETECTION_MS]));
            all_clears += outages.check(seed);

            let author = draw.index(Outages::OBSERVER);
            if !outages.down.contains(&author) {
                outages.write(author);
                outages.cluster.run(5_000);
            }
        }
    }
    assert!(all_clears > 0);
}
