//! Late increments count once, however many there are and whatever interrupts their replay. A replay overwrites nothing
//! that its author had not seen, and the old log stays until each of its writes is accounted for.

use knot_engine::documents::{DocumentId, Edit, Scope};
use knot_engine::{EditOptions, EditRequest, Event, Table, Wall};
use knot_measure::sampled;
use knot_testkit::Disk;
use knot_testkit::cluster::Cluster;
use knot_testkit::returns::Return;
use serde_json::json;

use super::late::{LATE, assert_visits, count, leave_behind, listed, page, with_late_node};
use super::returning::replacement_from;
use super::returns::assert_all_merge;

/// Starts [`LATE`] on this disk, and lets it meet only `peer`.
fn meet(cluster: &mut Cluster, disk: Disk, peer: usize) {
    cluster.partition(&[peer, LATE]);
    cluster.start(LATE, disk);
    cluster.run(5_000);
}

fn kept_rows(disk: &Disk) -> usize {
    disk.keys().filter(|(table, key)| *table == Table::Meta && key.starts_with(b"was/")).count()
}

/// The disk of [`LATE`] at each pause of its replay.
fn paused_disks(cluster: &mut Cluster) -> Vec<Disk> {
    let mut disks: Vec<Disk> = Vec::new();
    let changes = |disk: &Disk| disk.keys().filter(|(table, _)| *table == Table::Changes).count();
    cluster.partition(&[]);
    cluster.start(LATE, cluster.nodes[LATE].disk.clone());
    cluster.run_until(5_000, |cluster| !cluster.nodes[LATE].engine.unplaced(0, 1).is_empty());
    // The replay reaches no peer.
    cluster.partition(&[LATE]);
    let before = changes(&cluster.nodes[LATE].disk);
    cluster.nodes[LATE].engine.read(&page(), false, cluster.now);
    cluster.run_watching(5_000, &mut |cluster| {
        let disk = &cluster.nodes[LATE].disk;
        if kept_rows(disk) > 0 && changes(disk) > disks.last().map_or(before, changes) {
            disks.push(disk.clone());
        }
    });
    disks
}

#[test]
fn pairs_of_edits_merge_alike_after_a_trim() {
    assert_all_merge(&Return::ALL, 2, sampled(1_000));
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
fn a_late_increment_counts_if_the_retry_of_its_counters_first_has_gone_to_another() {
    let mut cluster = Cluster::new(3);
    cluster.patch(0, &page(), json!({"title": "start"}));
    cluster.run(1_000);

    // Each side begins the counter. The late one has the greater id, and so gets the next increment.
    cluster.split(&[&[0], &[LATE]]);
    count(&mut cluster, 0, 0..1, true);
    for title in ["one", "two", "three"] {
        cluster.patch(LATE, &page(), json!({"title": title}));
    }
    count(&mut cluster, LATE, 1..2, true);

    // The late node learns of the cluster's counter, but the cluster loses the late one.
    let disk = cluster.nodes[0].disk.clone();
    let late_disk = cluster.nodes[LATE].disk.clone();
    meet(&mut cluster, late_disk, 0);
    cluster.split(&[&[0], &[LATE]]);
    cluster.start(0, disk);
    cluster.partition(&[LATE]);
    cluster.restart(1);

    count(&mut cluster, LATE, 2..3, false);
    assert_eq!(cluster.read(LATE, &page()).unwrap()["visits"], 3);
    count(&mut cluster, 0, 1..2, true);
    leave_behind(&mut cluster, &[LATE], &page());

    cluster.converge();
    cluster.assert_all_read(&page(), &Ok(json!({"title": "three", "visits": 3, "count": 49})));
    assert!(cluster.contested(0, &page()).is_empty());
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
fn a_replay_that_is_late_again_does_not_grow() {
    // Each edit fills a slice. It is older than the cluster's, so a further change closes that slice.
    let mut cluster = with_late_node();
    let list = vec![0; 4_096];
    for field in ["a", "b"] {
        let request = EditRequest::new(page(), Edit::MergePatch(json!({field: list})));
        cluster.nodes[LATE].engine.edit_with(request, EditOptions::default(), Wall(0), cluster.now);
        cluster.answer(LATE, |event| if let Event::Edited(_, answer) = event { Some(answer) } else { None }).unwrap();
    }

    let mut written = Vec::new();
    for _ in 0..3 {
        written.push(replay_in_partition(&mut cluster));
        leave_behind(&mut cluster, &[LATE], &page());
    }
    assert_eq!(written, [4, 4, 4]);

    cluster.converge();
    cluster.assert_all_read(&page(), &Ok(json!({"visits": 0, "count": 49, "a": list, "b": list})));
    assert_eq!(listed(&cluster), []);
}

/// Lets [`LATE`] adopt the cluster's base, and partitions it before its replay. Returns how many changes that writes.
fn replay_in_partition(cluster: &mut Cluster) -> usize {
    cluster.partition(&[]);
    cluster.restart(LATE);
    cluster.run_until(5_000, |cluster| !cluster.nodes[LATE].engine.unplaced(0, 1).is_empty());
    cluster.partition(&[LATE]);

    let before = cluster.rows(LATE, Table::Changes);
    cluster.read(LATE, &page()).unwrap();
    cluster.rows(LATE, Table::Changes) - before
}

#[test]
fn a_counter_that_is_set_during_a_pause_is_a_conflict() {
    let mut cluster = with_late_node();
    count(&mut cluster, LATE, 0..600, false);
    let disks = paused_disks(&mut cluster);
    cluster.patch(0, &page(), json!({"visits": "many"}));
    cluster.partition(&[]);
    cluster.start(LATE, disks[0].clone());
    cluster.converge();
    let contested = cluster.contested(0, &page());
    assert!(contested[0] == "many" && contested.contains(&json!(600)), "{contested:?}");
    assert_eq!(listed(&cluster), []);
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
            let contested = cluster.contested(0, &page());
            let is_lost = |title: &usize| {
                !contested.contains(&json!(title)) && versions.iter().all(|version| version["title"] != *title)
            };
            lost.extend([2, 3].into_iter().filter(is_lost).map(|title| (case, returns, title)));
        }
    }
    assert_eq!(lost, []);
}

#[test]
fn the_old_log_stays_until_its_edits_are_replayed_or_dismissed() {
    for (edit, is_listed) in [(Edit::MergePatch(json!({"title": "late"})), false), (Edit::Delete, true)] {
        let mut cluster = with_late_node();
        cluster.edit(LATE, &page(), edit).unwrap();
        let pending = disk_before_replay(&mut cluster);
        assert_eq!(kept_rows(&pending), 2);
        assert_eq!(kept_rows(&replacement_from(&pending)), 2);

        cluster.converge();
        assert_eq!(kept_rows(&cluster.nodes[LATE].disk) > 0, is_listed);
        for entry in cluster.nodes[LATE].engine.unplaced(0, 10) {
            cluster.nodes[LATE].engine.dismiss(entry.number, cluster.now);
        }
        cluster.run(1_000);
        assert_eq!(kept_rows(&cluster.nodes[LATE].disk), 0);
    }
}

#[test]
fn the_edits_of_a_damaged_old_log_are_listed() {
    let mut cluster = with_late_node();
    cluster.patch(LATE, &page(), json!({"title": "late"}));
    let mut disk = disk_before_replay(&mut cluster);
    disk.retain(|(_, key), _| !(key.starts_with(b"was/") && key.ends_with(&[1])));

    cluster.start(LATE, disk);
    cluster.converge();
    assert_eq!(cluster.nodes[LATE].engine.unplaced(0, 10)[0].value, Some(json!({"visits": 0, "title": "late"})));
}

#[test]
fn the_replay_of_an_older_disk_brings_no_overwritten_value_back() {
    let mut cluster = with_late_node();
    cluster.patch(LATE, &page(), json!({"title": "first", "draft": {"by": "ann"}}));
    let older = cluster.nodes[LATE].disk.clone();
    cluster.patch(LATE, &page(), json!({"title": "second", "draft": null}));
    let newer = cluster.nodes[LATE].disk.clone();

    meet(&mut cluster, newer, 0);
    meet(&mut cluster, older, 1);
    assert_eq!([0, 1].map(|node| cluster.read(node, &page()).unwrap()["title"].clone()), ["second", "first"]);
    cluster.converge();
    cluster.assert_all_read(&page(), &Ok(json!({"visits": 0, "count": 49, "title": "second"})));
    assert_eq!(cluster.contested(0, &page()), [0; 0]);
}

#[test]
fn a_late_value_of_a_system_record_loses_against_the_clusters() {
    let mut cluster = Cluster::new(2);
    let ann = DocumentId::new(Scope::Global, "knot.users", "ann").unwrap();
    cluster.patch(0, &ann, json!({"password": "old"}));
    cluster.partition(&[1]);
    cluster.patch(1, &ann, json!({"password": "late", "name": "Ann"}));
    cluster.patch(0, &ann, json!({"password": "reset"}));

    leave_behind(&mut cluster, &[1], &ann);
    cluster.converge();
    cluster.assert_all_read(&ann, &Ok(json!({"password": "reset", "name": "Ann", "count": 49})));
    assert_eq!(cluster.contested(0, &ann), ["reset", "late"]);
}

fn disk_before_replay(cluster: &mut Cluster) -> Disk {
    cluster.heal();
    cluster.run_until(60_000, |cluster| !listed(cluster).is_empty());
    cluster.nodes[LATE].disk.clone()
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
        (set("/meta", "won"), field, set("/meta", "late")),
        (remove("/meta"), field, set("/meta", "late")),
        (remove("/meta"), field, Edit::MergePatch(json!({"meta": {"by": "late"}}))),
        (set(element, "won"), element, set(element, "late")),
        (remove("/list/0"), element, remove("/list")),
    ] {
        for sees_both in [false, true] {
            let case = format!("{late:?} after {winner:?}, seeing both: {sees_both}");
            let mut cluster = with_conflict(&winner, &set(lost_at, "lost"), sees_both);
            let contested = cluster.contested(0, &page());
            assert!(contested[1].to_string().contains("lost"), "{case}");
            cluster.edit(LATE, &page(), late.clone()).unwrap();
            let edited = cluster.read(LATE, &page());
            // The replay works from the stored entry.
            cluster.partition(&[]);
            cluster.restart(LATE);
            cluster.run_until(5_000, |cluster| !cluster.nodes[LATE].engine.unplaced(0, 1).is_empty());
            cluster.restart(LATE);
            cluster.converge();

            let read = cluster.read(0, &page());
            let shown = json!([read.as_ref().unwrap(), cluster.contested(0, &page())]).to_string();
            assert_eq!(shown.contains("lost"), !sees_both, "{case}");
            assert!(!sees_both || read == edited, "{case}");
            assert_eq!(listed(&cluster), [], "{case}");
        }
    }
}

#[test]
fn two_replays_list_an_edit_of_a_removed_element_once() {
    let mut cluster = Cluster::new(3);
    cluster.patch(0, &page(), json!({"list": [{"n": 0}]}));
    cluster.run(1_000);
    cluster.partition(&[LATE]);
    cluster.edit(LATE, &page(), Edit::JsonPatch(json!([{"op": "add", "path": "/list/0/n", "value": 1}]))).unwrap();
    cluster.patch(0, &page(), json!({"list": []}));
    leave_behind(&mut cluster, &[LATE], &page());

    let listed_once = [json!(null), json!({"n": 1})];
    let disk = cluster.nodes[LATE].disk.clone();
    for peer in [0, 1] {
        meet(&mut cluster, disk.clone(), peer);
        assert_eq!(cluster.contested(peer, &page()), listed_once);
    }

    cluster.converge();
    assert_eq!(cluster.contested(0, &page()), listed_once);
}
