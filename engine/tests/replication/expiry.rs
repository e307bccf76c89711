//! The laws of `docs/decisions/expiry.md`, one case at a time.

use std::time::Duration;

use knot_engine::documents::{DocumentId, Edit, IdempotencyKey, Scope, Ttl};
use knot_engine::{EditError, EditOptions, EditRequest, Edited, Event, ReadError, Table, Wall};
use knot_testkit::cluster::Cluster;
use knot_testkit::{Disk, id};
use serde_json::{Value, json};

use super::returning::replacement_from;

const DAY: Duration = Duration::from_secs(86_400);
const YEAR_S: i64 = 365 * 86_400;

fn cluster(nodes: usize) -> Cluster {
    Cluster::keeping(nodes, 30 * DAY)
}

fn service() -> DocumentId {
    id(Scope::Global, "service")
}

fn body() -> Value {
    json!({"port": 80, "tags": ["a"]})
}

const fn seconds(count: u64) -> Ttl {
    Ttl::For(Duration::from_secs(count))
}

fn write(cluster: &mut Cluster, node: usize, id: &DocumentId, edit: Edit, ttl: Ttl) -> Edited {
    try_write(cluster, node, id, edit, ttl).unwrap()
}

fn try_write(cluster: &mut Cluster, node: usize, id: &DocumentId, edit: Edit, ttl: Ttl) -> Result<Edited, EditError> {
    let mut options = EditOptions::default();
    (options.ttl, options.key) =
        (ttl, Some(IdempotencyKey::new(format!("{} {edit:?} {ttl:?}", cluster.now).as_bytes())));
    cluster.nodes[node].engine.edit_with(EditRequest::new(id.clone(), edit), options, Wall(1), cluster.now);
    cluster.answer(node, |event| if let Event::Edited(_, answer) = event { Some(answer) } else { None })
}

fn register(cluster: &mut Cluster, node: usize, ttl: Ttl) -> Edited {
    write(cluster, node, &service(), Edit::Put(body()), ttl)
}

fn is_live(cluster: &Cluster, node: usize) -> bool {
    cluster.nodes[node].engine.summary(&service()).is_some_and(|summary| !summary.deleted)
}

/// Runs, and asserts at every step that these nodes have the document.
#[track_caller]
fn assert_lives(cluster: &mut Cluster, nodes: &[usize], milliseconds: u64) {
    let is_missing = |cluster: &Cluster| nodes.iter().any(|node| !is_live(cluster, *node));
    cluster.run_until(milliseconds, is_missing);
    assert!(!is_missing(cluster), "deleted at {}", cluster.now);
}

#[track_caller]
fn assert_expires_in(cluster: &mut Cluster, seconds: u64) {
    let all: Vec<usize> = (0..cluster.nodes.len()).collect();
    assert_lives(cluster, &all, seconds * 1_000);
    cluster.run(2_000);
    assert!(all.iter().all(|node| !is_live(cluster, *node)));
}

fn set_clocks(cluster: &mut Cluster, ahead_s: &[i64]) {
    let now_ms = i64::try_from(cluster.now.as_micros() / 1_000).unwrap();
    for (node, ahead_s) in cluster.nodes.iter_mut().zip(ahead_s) {
        node.engine.set_wall(Wall(1_800_000_000_000 + now_ms + ahead_s * 1_000), cluster.now);
    }
}

fn expired(cluster: &Cluster) -> u64 {
    cluster.nodes.iter().map(|node| node.engine.expiry_status(cluster.now).expired).sum()
}

#[test]
fn one_node_deletes_a_document_within_two_seconds_of_its_last_deadline() {
    for nodes in [1, 2, 5] {
        let mut cluster = cluster(nodes);
        register(&mut cluster, 0, seconds(10));
        cluster.run(8_000);
        assert!(register(&mut cluster, nodes - 1, seconds(10)).changed);
        assert_eq!(cluster.read(0, &service()), Ok(body()));
        assert_eq!(cluster.nodes[0].engine.expires_in(&service(), cluster.now), Some(Duration::from_secs(10)));
        assert_expires_in(&mut cluster, 10);
        assert_eq!((expired(&cluster), cluster.nodes[0].engine.expiry_status(cluster.now).expiring), (1, 0));
    }
}

#[test]
fn an_edit_keeps_sets_or_removes_the_deadline() {
    let patch = || Edit::MergePatch(json!({"port": 81}));
    for (ttl, left) in [(Ttl::Keep, 6), (Ttl::IfNew(DAY), 6), (seconds(2), 2), (seconds(20), 20)] {
        let mut cluster = cluster(2);
        register(&mut cluster, 0, Ttl::IfNew(Duration::from_secs(10)));
        cluster.run(4_000);
        write(&mut cluster, 1, &service(), patch(), ttl);
        assert_expires_in(&mut cluster, left);
        // A new document has nothing of the old one's deadline.
        register(&mut cluster, 0, Ttl::Keep);
        assert_lives(&mut cluster, &[0, 1], 30_000);
    }
    let mut cluster = cluster(2);
    register(&mut cluster, 0, seconds(10));
    assert!(!register(&mut cluster, 1, Ttl::Keep).changed);
    assert!(register(&mut cluster, 1, Ttl::Never).changed);
    assert!(!register(&mut cluster, 1, Ttl::Never).changed);
    assert_lives(&mut cluster, &[0, 1], 30_000);
}

#[test]
fn an_edit_after_the_deadline_remembers_the_whole_time_to_live() {
    let mut cluster = cluster(3);
    register(&mut cluster, 0, seconds(10));
    cluster.partition(&[2]);
    cluster.run(90_000);
    write(&mut cluster, 2, &service(), Edit::MergePatch(json!({"port": 81})), Ttl::Keep);
    cluster.restart(2);
    let engine = &cluster.nodes[2].engine;
    assert_eq!(engine.expires_in(&service(), cluster.now), Some(Duration::ZERO));
    assert_eq!(engine.stored(&service()).ttl(), Some(Duration::from_secs(10)));
}

#[test]
fn frequent_edits_do_not_postpone_an_expiry() {
    for nodes in [1, 3] {
        let mut cluster = cluster(nodes);
        register(&mut cluster, 0, seconds(3));
        let written = cluster.now;
        for count in 0.. {
            // Each edit takes 40 ms to reach the other nodes.
            cluster.held = (cluster.now.since(written) < Duration::from_millis(2_800)).then(Vec::new);
            let patch = Edit::MergePatch(json!({"n": count}));
            if let Err(error) = try_write(&mut cluster, count % nodes, &service(), patch, Ttl::Keep) {
                assert_eq!(error, EditError::Gone);
                break;
            }
            cluster.run(40);
            while cluster.held.as_ref().is_some_and(|held| !held.is_empty()) {
                cluster.deliver_held();
            }
            assert!(cluster.now.since(written) < Duration::from_secs(4), "{nodes} nodes");
        }
        assert!(cluster.now.since(written) > Duration::from_secs(3));
    }
}

#[test]
fn the_later_of_two_concurrent_deadlines_counts() {
    for (one, other) in [(seconds(10), seconds(30)), (seconds(30), seconds(10)), (seconds(10), Ttl::Never)] {
        let mut cluster = cluster(3);
        register(&mut cluster, 0, seconds(100));
        cluster.held = Some(Vec::new());
        register(&mut cluster, 0, one);
        register(&mut cluster, 1, other);
        cluster.deliver_held();
        cluster.deliver_held();
        cluster.held = None;
        if other == Ttl::Never {
            assert_lives(&mut cluster, &[0, 1, 2], 200_000);
        } else {
            assert_expires_in(&mut cluster, 30);
        }
    }
}

#[test]
fn a_minority_deletes_nothing_and_its_renewal_brings_the_whole_document_back() {
    let mut cluster = cluster(3);
    register(&mut cluster, 0, seconds(10));
    cluster.partition(&[2]);
    assert_lives(&mut cluster, &[2], 90_000);
    assert!(!is_live(&cluster, 0) && !is_live(&cluster, 1));
    assert!(cluster.nodes[2].engine.expiry_status(cluster.now).overdue > Duration::from_secs(70));
    register(&mut cluster, 2, seconds(100));
    cluster.converge();
    cluster.assert_all_read(&service(), &Ok(body()));
    assert_expires_in(&mut cluster, 39);
}

#[test]
fn a_renewal_that_is_still_on_its_way_counts() {
    let mut cluster = cluster(3);
    register(&mut cluster, 0, seconds(1));
    cluster.held = Some(Vec::new());
    register(&mut cluster, 2, seconds(30));
    assert_lives(&mut cluster, &[0, 1, 2], 2_500);
    // The push is lost.
    cluster.held = None;
    assert_lives(&mut cluster, &[0, 1, 2], 27_000);
}

#[test]
fn a_restored_disk_expires_nothing_that_was_renewed_since() {
    for (nodes, is_backup) in [(2, false), (3, false), (3, true)] {
        let mut cluster = cluster(nodes);
        register(&mut cluster, 0, seconds(10));
        let old: Disk = cluster.nodes[1].disk.clone();
        register(&mut cluster, 0, seconds(1_000));
        cluster.partition(&[1]);
        cluster.start(1, if is_backup { replacement_from(&old) } else { old });
        assert_lives(&mut cluster, &[0, 1], 120_000);
        cluster.heal();
        assert_lives(&mut cluster, &[0, 1], 120_000);
    }
}

#[test]
fn a_backup_keeps_deadlines_and_a_restart_keeps_the_time_that_has_run() {
    let mut cluster = cluster(1);
    cluster.run(50_000);
    register(&mut cluster, 0, seconds(10));
    let restored = replacement_from(&cluster.nodes[0].disk);
    // A crash loses the uptime since the last round.
    cluster.restart(0);
    assert_expires_in(&mut cluster, 10);
    cluster.start(0, restored);
    assert_eq!(cluster.nodes[0].engine.expires_in(&service(), cluster.now), Some(Duration::from_secs(10)));
}

/// Restarts these nodes with other clocks, as if they had been down.
fn restart_with_clocks(cluster: &mut Cluster, nodes: &[usize], ahead_s: &[i64]) {
    nodes.iter().for_each(|node| cluster.restart(*node));
    set_clocks(cluster, ahead_s);
}

fn registered_at(ahead_s: [i64; 3], mut cluster: Cluster) -> Cluster {
    set_clocks(&mut cluster, &ahead_s);
    cluster.run(70_000);
    register(&mut cluster, 0, seconds(600));
    cluster
}

fn registered_by_clocks(ahead_s: [i64; 3]) -> Cluster {
    let mut cluster = cluster(3);
    cluster.retention.expire_by_clock = true;
    (0..3).for_each(|node| cluster.restart(node));
    registered_at(ahead_s, cluster)
}

#[test]
fn clocks_that_are_set_ahead_during_downtime_shorten_nothing() {
    for later in [[YEAR_S; 3], [YEAR_S, YEAR_S, 0], [3_600; 3]] {
        let mut cluster = registered_at([0; 3], cluster(3));
        restart_with_clocks(&mut cluster, &[0, 1, 2], &later);
        assert_lives(&mut cluster, &[0, 1, 2], 100_000);
        assert_eq!(cluster.nodes[0].engine.expires_in(&service(), cluster.now), Some(Duration::from_secs(500)));
        assert_expires_in(&mut cluster, 500);
    }
}

#[test]
fn only_the_clock_of_a_majority_shows_downtime() {
    for (at_write, later, expires) in [
        ([0, 0, 0], [YEAR_S, 0, 0], false),
        ([-YEAR_S, 0, 0], [0, 0, 0], false),
        ([0, 0, 0], [YEAR_S, 2 * YEAR_S, 0], false),
        ([0, 0, 0], [3_600; 3], true),
    ] {
        let mut cluster = registered_by_clocks(at_write);
        restart_with_clocks(&mut cluster, &[0, 1, 2], &later);
        assert_lives(&mut cluster, &[0, 1, 2], 59_000);
        cluster.run(4_000);
        assert_eq!([0, 1, 2].map(|node| is_live(&cluster, node)), [!expires; 3], "{at_write:?} {later:?}");
    }
}

#[test]
fn two_clocks_of_three_are_a_majority_while_the_third_member_is_failed() {
    let mut cluster = registered_by_clocks([0; 3]);
    cluster.partition(&[2]);
    cluster.run(60_000);
    assert_eq!(cluster.nodes[0].engine.departures().missing().count(), 1);

    // By running time, four of the ten minutes are left at the end.
    restart_with_clocks(&mut cluster, &[0, 1], &[3_600; 2]);
    cluster.run(300_000);
    assert_eq!([0, 1].map(|node| is_live(&cluster, node)), [false; 2]);
}

#[test]
fn clocks_that_jump_shorten_nothing_even_after_a_restart() {
    const AHEAD_S: i64 = 7_200;
    for (at_write, later) in [
        ([0, 0, 0], [AHEAD_S; 3]),
        ([0, 0, 0], [AHEAD_S, AHEAD_S, 0]),
        // The clock of node 2 stays, and becomes part of the majority.
        ([0, 0, AHEAD_S], [AHEAD_S; 3]),
    ] {
        let mut cluster = registered_by_clocks(at_write);
        set_clocks(&mut cluster, &later);
        assert_lives(&mut cluster, &[0, 1, 2], 200_000);
        for node in 0..3 {
            restart_with_clocks(&mut cluster, &[node], &later);
            assert_lives(&mut cluster, &[0, 1, 2], 100_000);
        }
        // Later writes go by the clocks again.
        register(&mut cluster, 0, seconds(600));
        restart_with_clocks(&mut cluster, &[0, 1, 2], &later.map(|ahead_s| ahead_s + 3_600));
        cluster.run(63_000);
        assert!(!is_live(&cluster, 0), "{at_write:?} {later:?}");
    }
}

#[test]
fn a_node_that_keeps_crashing_still_reaches_the_deadline() {
    let mut cluster = cluster(1);
    register(&mut cluster, 0, seconds(20));
    for _ in 0..5 {
        cluster.run(7_000);
        cluster.restart(0);
    }
    assert!(!is_live(&cluster, 0));
}

#[test]
fn renewals_leave_a_short_history_and_other_documents_keep_theirs() {
    let (mut cluster, other) = (cluster(3), id(Scope::Global, "other"));
    cluster.count_to(0, &other, 30);
    let mut bytes = Vec::new();
    for renewal in 0..360 {
        register(&mut cluster, renewal % 3, seconds(30));
        assert_lives(&mut cluster, &[0, 1, 2], 10_000);
        assert!(cluster.rows(renewal % 3, Table::Changes) < 30 + 30, "after {renewal} renewals");
        let rows = cluster.nodes[0].disk.iter().filter(|((table, _), _)| *table == Table::Changes);
        bytes.push(rows.map(|(_, value)| value.len()).sum::<usize>());
    }
    let [early, late] = [&bytes[30..90], &bytes[300..]].map(|bytes| *bytes.iter().max().unwrap());
    assert!(late < early + early / 20, "{early} {late}");
    assert_eq!(cluster.nodes[0].engine.history_start(&other), 0);
    // A new node gets a base, and the deadline with the last change.
    cluster.start(3, Disk::new());
    cluster.run(5_000);
    assert!(cluster.nodes[3].engine.expires_in(&service(), cluster.now).is_some());
    assert_eq!(cluster.read(3, &service()), Ok(body()));
}

#[test]
fn a_trim_keeps_the_concurrent_change_that_holds_a_deadline() {
    let mut cluster = Cluster::new(2);
    register(&mut cluster, 0, seconds(1_000));
    cluster.partition(&[1]);
    register(&mut cluster, 1, seconds(500));
    (0..40)
        .for_each(|count| _ = write(&mut cluster, 0, &service(), Edit::MergePatch(json!({"n": count})), seconds(400)));
    cluster.converge();
    cluster.partition(&[0]);
    cluster.start(2, Disk::new());
    cluster.partition(&[0]);
    cluster.run(20_000);
    assert!(cluster.nodes[2].engine.expires_in(&service(), cluster.now) > Some(Duration::from_secs(400)));
}

#[test]
fn a_returning_node_replays_no_expiry_and_keeps_the_ttl_of_its_creations() {
    let (mut cluster, own) = (Cluster::new(2), id(Scope::Global, "own"));
    register(&mut cluster, 0, seconds(20));
    write(&mut cluster, 0, &own, Edit::Put(json!({"a": 1})), seconds(5_000));
    cluster.partition(&[1]);
    for count in 0..20 {
        // Each renewal needs another key, which derives from the time.
        cluster.run(1);
        register(&mut cluster, 0, seconds(1_000));
        write(&mut cluster, 0, &own, Edit::MergePatch(json!({"n": count})), seconds(1_000));
    }
    write(&mut cluster, 1, &own, Edit::MergePatch(json!({"late": true})), seconds(3_000));
    cluster.run(90_000);
    cluster.force_leave(0, 1);
    cluster.run(10_000);
    assert!(matches!(cluster.read(1, &service()), Err(ReadError::Gone { .. })));
    assert!(cluster.nodes[0].engine.history_start(&service()) > 0);
    cluster.heal();
    assert_lives(&mut cluster, &[0], 60_000);
    cluster.assert_all_read(&service(), &Ok(body()));
    cluster.assert_all_read(&own, &Ok(json!({"a": 1, "n": 19, "late": true})));
    assert!(cluster.nodes[0].engine.expires_in(&own, cluster.now) > Some(Duration::from_secs(2_900)));
    assert!(cluster.nodes.iter().all(|node| node.engine.unplaced(0, 1).is_empty()));
}

#[test]
fn a_returning_node_replays_a_renewal_that_changes_no_value() {
    for (ttl, thousands_left) in [(seconds(9_500), Some(9)), (Ttl::Never, None), (seconds(500), Some(1))] {
        let mut cluster = Cluster::new(2);
        register(&mut cluster, 0, seconds(1_500));
        cluster.partition(&[1]);
        for count in 0..20 {
            write(&mut cluster, 0, &service(), Edit::MergePatch(json!({"n": count})), Ttl::Keep);
        }
        register(&mut cluster, 1, ttl);
        cluster.run(90_000);
        cluster.force_leave(0, 1);
        cluster.run(10_000);
        assert!(cluster.nodes[0].engine.history_start(&service()) > 0);
        cluster.heal();
        cluster.run(60_000);
        let left = cluster.nodes[0].engine.expires_in(&service(), cluster.now);
        assert_eq!(left.map(|left| left.as_secs() / 1_000), thousands_left, "{ttl:?}");
    }
}

#[test]
fn thousands_of_documents_expire_at_once() {
    let mut cluster = cluster(3);
    for number in 0..2_500 {
        write(&mut cluster, number % 3, &id(Scope::Global, &format!("s{number}")), Edit::Put(json!({})), seconds(5));
    }
    cluster.run(7_000);
    assert!(cluster.nodes.iter().all(|node| node.engine.expiry_status(cluster.now).expiring == 0));
}

#[test]
fn a_concurrent_edit_that_says_nothing_keeps_the_deadline() {
    for is_new in [false, true] {
        let mut cluster = cluster(2);
        if !is_new {
            register(&mut cluster, 0, Ttl::Never);
        }
        cluster.held = Some(Vec::new());
        register(&mut cluster, 0, seconds(10));
        write(&mut cluster, 1, &service(), Edit::MergePatch(json!({"up": true})), Ttl::Keep);
        cluster.deliver_held();
        cluster.deliver_held();
        cluster.held = None;
        cluster.restart(1);
        assert_expires_in(&mut cluster, 10);
        assert!(cluster.nodes.iter().all(|node| node.engine.has_expired(&node.engine.summary(&service()).unwrap())));
    }
}

#[test]
fn an_edit_that_never_saw_the_deadline_does_not_outlive_the_expiry() {
    let mut cluster = cluster(3);
    register(&mut cluster, 0, Ttl::Never);
    cluster.partition(&[2]);
    register(&mut cluster, 0, seconds(10));
    write(&mut cluster, 2, &service(), Edit::MergePatch(json!({"up": true})), Ttl::Keep);
    cluster.run(90_000);
    assert!(!is_live(&cluster, 0));
    cluster.converge();
    cluster.run(5_000);
    assert!((0..3).all(|node| !is_live(&cluster, node)));
}

#[test]
fn a_concurrent_patch_gives_way_to_whatever_decides_the_deadline() {
    let (put, delete) = (|ttl| (Edit::Put(body()), ttl), || (Edit::Delete, Ttl::Keep));
    for (first, decisions, left_s) in [
        (seconds(1_000), vec![put(seconds(10))], Some(10)),
        (seconds(1_000), vec![put(seconds(10)), delete()], Some(10)),
        (Ttl::Never, vec![put(seconds(10)), delete()], Some(10)),
        (seconds(10), vec![delete()], Some(10)),
        (seconds(10), vec![delete(), put(Ttl::Keep)], None),
    ] {
        let mut cluster = cluster(2);
        register(&mut cluster, 0, first);
        cluster.held = Some(Vec::new());
        for (edit, ttl) in decisions {
            write(&mut cluster, 0, &service(), edit, ttl);
        }
        write(&mut cluster, 1, &service(), Edit::MergePatch(json!({"up": true})), Ttl::Keep);
        cluster.deliver_held();
        cluster.deliver_held();
        cluster.held = None;
        match left_s {
            Some(left_s) => assert_expires_in(&mut cluster, left_s),
            None => assert_lives(&mut cluster, &[0, 1], 30_000),
        }
    }
}

#[test]
fn edits_of_a_document_that_several_nodes_have_created_do_not_postpone_its_deadline() {
    let mut cluster = cluster(3);
    for round in 0..50 {
        // Each edit takes 100 ms to reach the other nodes.
        cluster.held = Some(Vec::new());
        for node in 0..3 {
            let increment = Edit::Increment { pointer: format!("/n{node}"), by: round + 1 };
            write(&mut cluster, node, &service(), increment, Ttl::IfNew(Duration::from_secs(10)));
        }
        cluster.run(100);
        while cluster.held.as_ref().is_some_and(|held| !held.is_empty()) {
            cluster.deliver_held();
        }
    }
    cluster.held = None;
    assert_expires_in(&mut cluster, 5);
}

#[test]
fn a_patch_that_has_given_way_keeps_the_deadline_when_it_revives_the_document() {
    let mut cluster = cluster(3);
    let patch = |cluster: &mut Cluster, node: usize, field: &str| {
        write(cluster, node, &service(), Edit::MergePatch(json!({field: true})), Ttl::Keep);
    };
    register(&mut cluster, 0, seconds(600));
    cluster.partition(&[1]);
    cluster.partition(&[2]);
    patch(&mut cluster, 2, "gives way");
    patch(&mut cluster, 1, "revives");
    write(&mut cluster, 0, &service(), Edit::Delete, Ttl::Keep);
    cluster.run(10_000);
    patch(&mut cluster, 0, "has seen the delete");
    cluster.partition(&[0]);
    cluster.run(20_000);
    assert!(cluster.read(1, &service()).is_ok_and(|value| value["gives way"] == true));
    write(&mut cluster, 0, &service(), Edit::Delete, Ttl::Keep);
    cluster.converge();
    patch(&mut cluster, 1, "last");
    assert_lives(&mut cluster, &[0, 1, 2], 480_000);
    cluster.run(120_000);
    assert!((0..3).all(|node| !is_live(&cluster, node)));
}

#[test]
fn each_listed_version_of_a_conflict_has_the_ttl() {
    let mut cluster = Cluster::new(3);
    for node in [1, 2] {
        cluster.partition(&[node]);
        write(&mut cluster, node, &service(), Edit::Put(json!({"port": node})), seconds(100));
    }
    cluster.partition(&[0]);
    cluster.run(60_000);
    [(0, 1), (0, 2), (1, 0)].into_iter().for_each(|(by, node)| cluster.force_leave(by, node));
    cluster.count_to(0, &service(), 60);
    for count in 0..40 {
        // The write that sets the TTL is trimmed.
        let ttl = if count == 0 { seconds(1_000) } else { Ttl::Keep };
        write(&mut cluster, 1, &service(), Edit::MergePatch(json!({"count": count})), ttl);
    }
    cluster.run(8_000);
    cluster.converge();
    cluster.run(60_000);
    let ttls: Vec<_> = cluster.nodes[1].engine.unplaced(0, 10).into_iter().map(|entry| entry.ttl).collect();
    assert_eq!(ttls, [Some(Duration::from_secs(1_000)); 2]);
}

#[test]
fn concurrent_late_writes_are_listed_with_their_merged_ttl() {
    let long = Some(Duration::from_secs(2_000));
    assert_eq!(listed_ttls(seconds(2_000), Ttl::Keep), [long]);
    assert_eq!(listed_ttls(seconds(2_000), seconds(1_000)), [long]);
    assert_eq!(listed_ttls(Ttl::Never, seconds(1_000)), [None]);
}

/// Nodes 1 and 2 write concurrently, merge, and return after a trim. Gives the TTLs that node 1 lists.
fn listed_ttls(own: Ttl, other: Ttl) -> Vec<Option<Duration>> {
    let mut cluster = Cluster::new(3);
    register(&mut cluster, 0, Ttl::Never);
    cluster.run(1_000);
    for (node, patch, ttl) in [(1, json!({"count": -1}), own), (2, json!({"port": 81}), other)] {
        cluster.partition(&[node]);
        write(&mut cluster, node, &service(), Edit::MergePatch(patch), ttl);
    }
    cluster.partition(&[0]);
    cluster.run(60_000);
    [1, 2].into_iter().for_each(|node| cluster.force_leave(0, node));
    cluster.edit(0, &service(), Edit::Delete).unwrap();
    cluster.run(8_000);
    cluster.converge();
    cluster.run(60_000);
    cluster.nodes[1].engine.unplaced(0, 10).into_iter().map(|entry| entry.ttl).collect()
}

#[test]
fn the_load_of_a_renewed_document_reads_no_more_after_ten_times_the_renewals_while_a_member_is_down() {
    let mut cluster = cluster(3);
    cluster.limits.document_cache_bytes = 1;
    cluster.limits.log_cache_bytes = 1;
    for node in 0..2 {
        cluster.restart(node);
        cluster.nodes[node].engine.compact_after(128, 64);
    }
    cluster.partition(&[2]);

    // Each document pushes the other out of the caches.
    let mut bytes_loaded_by = |renewals: usize| {
        cluster.nodes.iter_mut().for_each(|node| node.load_bytes_max = 0);
        for document in [service(), id(Scope::Global, "other")].iter().cycle().take(2 * renewals) {
            cluster.run(1);
            write(&mut cluster, 0, document, Edit::Put(body()), seconds(30));
        }
        [0, 1].map(|node| cluster.nodes[node].load_bytes_max)
    };
    let early = bytes_loaded_by(20);
    bytes_loaded_by(60);
    let late = bytes_loaded_by(120);
    assert!(early[0] > 0 && early.iter().zip(late).all(|(early, late)| late <= *early), "{early:?} {late:?}");
}
