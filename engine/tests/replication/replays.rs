//! Late increments count once, however many there are and whatever interrupts their replay. A late write that has
//! lost a conflict is listed, and a replay overwrites no loser that its author had not seen.

use knot_engine::Table;
use knot_engine::documents::Edit;
use knot_testkit::Disk;
use serde_json::json;

use super::cluster::Cluster;
use super::late::{LATE, assert_visits, count, page, with_late_node};

/// Starts [`LATE`] on this disk, and lets it meet only `peer`.
fn meet(cluster: &mut Cluster, disk: Disk, peer: usize) {
    cluster.partition(&[peer, LATE]);
    cluster.start(LATE, disk);
    cluster.run(5_000);
}

/// The disk of [`LATE`] at each pause of its replay.
fn paused_disks(cluster: &mut Cluster) -> Vec<Disk> {
    let mut disks: Vec<Disk> = Vec::new();
    let pause = |disk: &Disk| {
        disk.iter()
            .find(|((table, key), _)| *table == Table::Meta && key.starts_with(b"paused/"))
            .map(|it| it.1.clone())
    };
    cluster.partition(&[]);
    cluster.start(LATE, cluster.nodes[LATE].disk.clone());
    cluster.run_until(5_000, |cluster| !cluster.nodes[LATE].engine.unplaced(0, 1).is_empty());
    // The replay reaches no peer.
    cluster.partition(&[LATE]);
    cluster.nodes[LATE].engine.read(&page(), false, cluster.now);
    cluster.run_watching(5_000, &mut |cluster| {
        let disk = &cluster.nodes[LATE].disk;
        if pause(disk).is_some() && pause(disk) != disks.last().and_then(pause) {
            disks.push(disk.clone());
        }
    });
    disks
}

#[test]
fn two_copies_of_a_disk_replay_their_common_increments_once() {
    for is_keyed in [false, true] {
        let mut cluster = with_late_node();
        count(&mut cluster, LATE, 0..400, is_keyed);
        let older = cluster.nodes[LATE].disk.clone();
        count(&mut cluster, LATE, 400..700, is_keyed);
        let newer = cluster.nodes[LATE].disk.clone();
        meet(&mut cluster, newer, 0);
        meet(&mut cluster, older, 1);
        assert_eq!([0, 1].map(|node| cluster.read(node, &page()).unwrap()["visits"].clone()), [700, 400]);
        assert_visits(cluster, 700);
    }
}

#[test]
fn any_late_increment_counts_once_beside_its_retry() {
    let mut cluster = with_late_node();
    count(&mut cluster, LATE, 0..600, true);
    count(&mut cluster, 0, 0..2, true);
    let disk = cluster.nodes[LATE].disk.clone();
    meet(&mut cluster, disk, 0);
    count(&mut cluster, 1, 2..5, true);
    count(&mut cluster, 0, 5..9, true);
    assert_visits(cluster, 600);
}

#[test]
fn a_replay_continues_after_a_crash_and_before_any_read() {
    for crash in 0..2 {
        let mut cluster = with_late_node();
        count(&mut cluster, LATE, 0..600, false);
        let disks = paused_disks(&mut cluster);
        assert_eq!(disks.len(), 2);
        cluster.start(LATE, disks[crash].clone());
        assert_eq!(cluster.read(LATE, &page()).unwrap()["visits"], 600);
        assert_visits(cluster, 600);
    }
}

#[test]
fn a_counter_that_is_set_during_a_pause_is_listed() {
    let mut cluster = with_late_node();
    count(&mut cluster, LATE, 0..600, false);
    let disks = paused_disks(&mut cluster);
    cluster.patch(0, &page(), json!({"visits": "many"}));
    cluster.partition(&[]);
    cluster.start(LATE, disks[0].clone());
    cluster.converge();
    let listed: Vec<_> = cluster.nodes[LATE].engine.unplaced(0, 10).into_iter().map(|entry| entry.fields).collect();
    assert_eq!(listed, [["/visits"]]);
}

/// Nodes 2 and 3 are force-left. After `meanwhile` and a trim, they each write a title and receive the other's.
fn with_late_conflict(meanwhile: fn(&mut Cluster)) -> Cluster {
    let mut cluster = Cluster::new(4);
    cluster.patch(0, &page(), json!({"title": 0}));
    cluster.run(1_000);
    cluster.partition(&[2, 3]);
    cluster.run(60_000);
    [2, 3].into_iter().for_each(|node| cluster.force_leave(0, node));
    cluster.count_to(0, &page(), 50);
    meanwhile(&mut cluster);
    cluster.run(8_000);
    cluster.partition(&[3]);
    [2, 3].into_iter().for_each(|node| cluster.patch(node, &page(), json!({"title": node})));
    cluster.partition(&[2, 3]);
    cluster.run(30_000);
    cluster
}

#[test]
fn either_author_of_a_late_conflict_keeps_both_values_if_the_other_stays_away() {
    let purge: fn(&mut Cluster) = |cluster| _ = cluster.edit(0, &page(), Edit::Delete).unwrap();
    let trim_too = |cluster: &mut Cluster| {
        [0, 1].into_iter().for_each(|node| cluster.force_leave(2, node));
        cluster.count_to(2, &page(), 40);
    };
    let mut lost = Vec::new();
    for (case, meanwhile) in [("purged", purge), ("trimmed", |_| ()), ("both trimmed", trim_too)] {
        for (returns, absent) in [(2, 3), (3, 2)] {
            let mut cluster = with_late_conflict(meanwhile);
            cluster.heal();
            cluster.partition(&[absent]);
            cluster.run(60_000);
            let listed = cluster.nodes[returns].engine.unplaced(0, 10).into_iter().filter_map(|entry| entry.value);
            let versions: Vec<_> = listed.chain(cluster.read(0, &page())).collect();
            let is_lost = |title: &usize| versions.iter().all(|version| version["title"] != *title);
            lost.extend([2, 3].into_iter().filter(is_lost).map(|title| (case, returns, title)));
        }
    }
    assert_eq!(lost, []);
}

#[test]
fn the_loser_of_a_late_conflict_is_listed_until_its_author_lists_it() {
    let mut cluster = with_late_conflict(|_| ());
    let title = cluster.read(2, &page()).unwrap()["title"].clone();
    assert_eq!(cluster.read(3, &page()).unwrap()["title"], title);
    let (winner, loser) = if title == 2 { (2, 3) } else { (3, 2) };
    let listed = |cluster: &Cluster, node: usize| -> Vec<_> {
        let entries = cluster.nodes[node].engine.unplaced(0, 10).into_iter();
        entries.map(|entry| (entry.value.unwrap()["title"].clone(), entry.fields, entry.awaits_author)).collect()
    };

    cluster.heal();
    cluster.partition(&[loser]);
    cluster.run(60_000);
    assert_eq!(listed(&cluster, winner), [(json!(loser), vec!["/title".to_owned()], true)]);
    cluster.converge();
    assert!(listed(&cluster, loser).iter().any(|(title, ..)| *title == loser));
    assert!(listed(&cluster, winner).is_empty());
}

/// Node 1 writes `loser` and node 0 `winner` at once. [`LATE`] gets the winner, or both, and is then force-left.
fn with_conflict(winner: &Edit, loser: &Edit, sees_both: bool) -> Cluster {
    let mut cluster = Cluster::new(3);
    cluster.patch(0, &page(), json!({"meta": {"title": "old"}, "list": [{"title": "old"}, 1]}));
    cluster.run(1_000);
    cluster.partition(&[1]);
    cluster.edit(1, &page(), loser.clone()).unwrap();
    // The longer history wins.
    cluster.count_to(0, &page(), 5);
    cluster.edit(0, &page(), winner.clone()).unwrap();
    cluster.run(1_000);
    if sees_both {
        cluster.converge();
    }
    cluster.partition(&[LATE]);
    cluster.run(60_000);
    cluster.force_leave(0, LATE);
    // This leaves a history to trim, and the same fields.
    (0..50).for_each(|number| cluster.patch(0, &page(), json!({"passing": (number < 49).then_some(number)})));
    cluster.run(8_000);
    cluster
}

#[test]
fn a_replay_resolves_only_the_conflicts_that_its_author_had_seen() {
    let set = |path: &str, value: &str| Edit::JsonPatch(json!([{"op": "add", "path": path, "value": value}]));
    let remove = |path: &str| Edit::JsonPatch(json!([{"op": "remove", "path": path}]));
    let (field, element) = ("/meta/title", "/list/0/title");
    for (winner, lost_at, late) in [
        (set(field, "won"), field, set(field, "late")),
        (set(field, "won"), field, remove(field)),
        (set(field, "won"), field, remove("/meta")),
        (set(field, "won"), field, Edit::Delete),
        (set("/meta", "won"), field, set("/meta", "late")),
        (remove("/meta"), field, set("/meta", "late")),
        (remove("/meta"), field, Edit::MergePatch(json!({"meta": {"by": "late"}}))),
        (set(element, "won"), element, set(element, "late")),
        (remove("/list/0"), element, remove("/list")),
    ] {
        for sees_both in [false, true] {
            let case = format!("{late:?} after {winner:?}, seeing both: {sees_both}");
            let mut cluster = with_conflict(&winner, &set(lost_at, "lost"), sees_both);
            let (before, contested) = (cluster.read(0, &page()), cluster.contested(0, &page()));
            assert!(contested[1].to_string().contains("lost"), "{case}");
            cluster.edit(LATE, &page(), late.clone()).unwrap();
            let edited = cluster.read(LATE, &page());
            // The replay works from the stored entry.
            cluster.partition(&[]);
            cluster.restart(LATE);
            cluster.run_until(5_000, |cluster| !cluster.nodes[LATE].engine.unplaced(0, 1).is_empty());
            cluster.restart(LATE);
            cluster.converge();
            let listed = cluster.nodes[LATE].engine.unplaced(0, 10).len();
            let expected = if sees_both { (edited.ok(), Vec::new(), 0) } else { (before.ok(), contested, 1) };
            assert_eq!((cluster.read(0, &page()).ok(), cluster.contested(0, &page()), listed), expected, "{case}");
        }
    }
}
