//! Trimming, purging, and servers that return after both.

use std::time::Duration;

use knot_engine::documents::{DocumentId, Edit, Scope};
use knot_engine::{Event, ReadError, Review, Table, TrimFailure, UnplacedReason};
use knot_testkit::cluster::{Cluster, EXPIRY_MS, VERSIONS};
use knot_testkit::disk::{chunks, quarantine};
use knot_testkit::{Disk, id};
use serde_json::{Value, json};

fn named(key: &str) -> DocumentId {
    id(Scope::Global, key)
}

fn unplaced(cluster: &Cluster, node: usize) -> Vec<(UnplacedReason, Option<Value>, Vec<String>)> {
    let entries = cluster.nodes[node].engine.unplaced(0, 100);
    entries.into_iter().map(|entry| (entry.reason, entry.value, entry.fields)).collect()
}

#[test]
fn expired_changes_are_trimmed_in_pages_and_the_latest_versions_stay_readable() {
    let (mut cluster, ann) = (Cluster::new(3), named("ann"));
    cluster.patch(1, &ann, json!({"tags": ["a", "b"]}));
    cluster.count_to(0, &ann, 499);
    let roots = cluster.nodes[0].engine.scopes();
    cluster.run(1_900);
    assert_eq!(cluster.rows(0, Table::Changes), 500, "nothing goes before its retention");
    cluster.run(EXPIRY_MS);
    for node in 0..3 {
        assert!(cluster.nodes[node].load_bytes_max < 8 << 10);
        cluster.restart(node);
        assert_eq!(cluster.nodes[node].engine.history_start(&ann), 500 - VERSIONS);
        assert_eq!(cluster.rows(node, Table::Changes), VERSIONS as usize + 1);
        assert_eq!(cluster.nodes[node].engine.scopes(), roots);
    }
    cluster.nodes[2].engine.history(&ann, cluster.now);
    let history = cluster.answer(2, |event| if let Event::History(_, found) = event { found.ok() } else { None });
    assert_eq!(history.len(), VERSIONS as usize);
    cluster.nodes[2].engine.version(&ann, vec![history[0].hash.parse().unwrap()], cluster.now);
    let version = cluster.answer(2, |event| if let Event::Version(_, found) = event { found.ok() } else { None });
    assert_eq!(version.value, json!({"tags": ["a", "b"], "count": 495}));
    cluster.patch(2, &ann, json!({"tags": ["a", "c", "b"]}));
    cluster.converge();
    cluster.assert_all_read(&ann, &Ok(json!({"tags": ["a", "c", "b"], "count": 498})));
}

#[test]
fn history_stays_until_a_member_with_a_full_disk_has_stored_it() {
    let (mut cluster, ann) = (Cluster::new(3), named("ann"));
    cluster.patch(0, &ann, json!({"name": "Ann"}));

    // The member fetches these changes again and again, and can store none.
    cluster.full.insert(2);
    cluster.count_to(0, &ann, 50);
    cluster.run(4 * EXPIRY_MS);
    assert_eq!(cluster.rows(2, Table::Changes), 1);
    assert_eq!([0, 1].map(|node| cluster.nodes[node].engine.history_start(&ann)), [0, 0]);

    cluster.full.clear();
    cluster.converge();
    assert_eq!(cluster.nodes[0].engine.history_start(&ann), 51 - VERSIONS);
}

#[test]
fn a_document_that_is_written_all_the_time_stays_short() {
    let (mut cluster, ann) = (Cluster::new(3), named("ann"));
    for count in 0..1_000 {
        cluster.edit(count % 3, &ann, Edit::Increment { pointer: "/count".into(), by: 1 }).unwrap();
        cluster.run(50);
        assert!(cluster.rows(0, Table::Changes) < 100, "after {count} changes");
    }
    cluster.assert_all_read(&ann, &Ok(json!({"count": 1_000})));
}

#[test]
fn trimming_continues_when_rounds_become_slower_than_the_retention() {
    let (mut cluster, ann) = (Cluster::new(2), named("ann"));
    let write_for_20_s = |cluster: &mut Cluster| {
        for _ in 0..100 {
            cluster.edit(0, &ann, Edit::Increment { pointer: "/count".into(), by: 1 }).unwrap();
            cluster.run(200);
        }
    };
    write_for_20_s(&mut cluster);
    for _ in 0..14 {
        cluster.partition(&[1]);
        write_for_20_s(&mut cluster);
        cluster.heal();
        cluster.run(200);
    }
    let rows = cluster.rows(0, Table::Changes);
    assert!(rows < 500, "{rows} of 1,500 changes remain");
}

#[test]
fn a_late_change_of_a_long_document_loads_only_the_end_of_its_log() {
    let (mut cluster, ann) = (Cluster::keeping(2, Duration::MAX), named("ann"));
    cluster.patch(0, &ann, json!({"tags": ["a", "b"]}));
    cluster.count_to(0, &ann, 1_000);
    cluster.partition(&[1]);
    cluster.patch(1, &ann, json!({"tags": ["a", "b", "c"]}));
    cluster.patch(0, &ann, json!({"tags": ["a"]}));
    cluster.count_to(0, &ann, 40);
    cluster.converge();
    for _ in 0..2 {
        cluster.assert_all_read(&ann, &Ok(json!({"tags": ["a", "c"], "count": 39})));
        assert!(cluster.nodes.iter().all(|node| node.load_bytes_max < 32 << 10));
        cluster.restart(0);
    }
}

#[test]
fn purged_documents_leave_two_ranges_and_cause_no_repair() {
    let mut cluster = Cluster::new(3);
    let (meta, repairs) = (cluster.rows(2, Table::Meta), cluster.nodes[2].engine.stats().repairs);
    for key in 0..500 {
        cluster.patch(0, &named(&key.to_string()), json!({"job": key}));
        cluster.edit(0, &named(&key.to_string()), Edit::Delete).unwrap();
    }
    cluster.run(EXPIRY_MS);
    assert_eq!(cluster.nodes[2].engine.stats().repairs, repairs);
    cluster.restart(2);
    assert_eq!(Table::ALL.map(|table| cluster.rows(2, table)), [meta + 3, 0, 0]);
    assert_eq!([cluster.nodes[2].engine.sequence(), cluster.nodes[2].engine.feed_start()], [1_000, 1_000]);
    cluster.patch(0, &named("7"), json!({"again": true}));
    cluster.converge();
    cluster.assert_all_read(&named("7"), &Ok(json!({"again": true})));
}

#[test]
fn a_collection_has_its_own_retention() {
    let mut cluster = Cluster::new(0);
    cluster.retention.collections.insert("users".to_owned(), Duration::MAX);
    cluster.start(0, Disk::new());
    let job = DocumentId::new(Scope::Zone("au".into()), "jobs", "1").unwrap();
    for document in [&job, &named("ann")] {
        cluster.count_to(0, document, 20);
        cluster.edit(0, document, Edit::Delete).unwrap();
    }
    cluster.run(EXPIRY_MS);
    assert_eq!(cluster.read(0, &job), Err(ReadError::NotFound));
    assert_eq!(cluster.rows(0, Table::Changes), 21);
}

#[test]
fn a_partitioned_member_holds_trimming_back_and_its_edits_merge() {
    let (mut cluster, ann) = (Cluster::new(3), named("ann"));
    cluster.patch(0, &ann, json!({"tags": ["a", "b"]}));
    cluster.partition(&[2]);
    cluster.patch(2, &ann, json!({"tags": ["a", "b", "c"]}));
    cluster.patch(0, &ann, json!({"tags": ["a"]}));
    cluster.count_to(0, &ann, 200);
    cluster.run(60_000);
    let status = cluster.nodes[0].engine.history_status(cluster.now);
    assert_eq!(status.held_back_by, [cluster.nodes[2].engine.me().record.node]);
    assert!(status.held_back > Duration::from_secs(55) && status.trimmed_changes == 0, "{status:?}");
    cluster.converge();
    cluster.count_to(0, &ann, 100);
    cluster.converge();
    cluster.assert_all_read(&ann, &Ok(json!({"tags": ["a", "c"], "count": 99})));
    assert_eq!(cluster.nodes[0].engine.history_status(cluster.now).held_back, Duration::ZERO);
    assert_eq!(cluster.rows(0, Table::Changes), VERSIONS as usize + 1);
}

#[test]
fn a_large_cluster_waits_for_each_member_also_at_the_top_of_its_tree_and_names_only_that_one() {
    const NODES: usize = 12;
    let (mut cluster, ann) = (Cluster::new(0), named("ann"));
    cluster.full_mesh = Some(4);
    (0..NODES).for_each(|node| cluster.start(node, Disk::new()));
    cluster.run(5_000);
    let ids: Vec<_> = cluster.nodes.iter().map(|node| node.engine.me().record.node).collect();
    let mut by_id: Vec<usize> = (0..NODES).collect();
    by_id.sort_by_key(|node| ids[*node]);
    let (writer, mut trimmed) = (by_id[NODES / 2], 0);
    for away in [by_id[0], by_id[NODES - 1]] {
        cluster.partition(&[away]);
        cluster.count_to(writer, &ann, 20);
        cluster.run(60_000);
        let status = cluster.nodes[writer].engine.history_status(cluster.now);
        assert_eq!((status.held_back_by, status.trimmed_changes), (vec![ids[away]], trimmed));
        cluster.force_leave(writer, away);
        // Too short for the fallback to lists.
        cluster.run(15_000);
        assert_eq!(cluster.rows(writer, Table::Changes), VERSIONS as usize + 1);
        trimmed = cluster.nodes[writer].engine.history_status(cluster.now).trimmed_changes;
        cluster.converge();
    }
    cluster.assert_all_read(&ann, &Ok(json!({"count": 19})));
}

#[test]
fn an_empty_server_receives_a_large_trimmed_document_once() {
    let (mut cluster, ann, text) = (Cluster::new(3), named("ann"), "x".repeat(400_000));
    cluster.patch(0, &ann, json!({"text": text}));
    cluster.count_to(0, &ann, 50);
    cluster.run(EXPIRY_MS);
    cluster.start(3, Disk::new());
    cluster.converge();
    assert_eq!(cluster.nodes[3].engine.history_start(&ann), 51 - VERSIONS);
    assert!(cluster.read(3, &ann) == Ok(json!({"text": text, "count": 49})));
    let received = cluster.nodes[3].engine.stats().received["window"].bytes;
    assert!(received < 410_000, "{received}");
}

#[test]
fn a_restored_server_brings_back_nothing_that_was_deleted() {
    let (mut cluster, [gone, reused]) = (Cluster::new(3), ["gone", "reused"].map(named));
    cluster.count_to(2, &gone, 30);
    cluster.patch(2, &reused, json!({"old": true}));
    cluster.run(EXPIRY_MS);
    let backup = cluster.nodes[2].disk.clone();
    cluster.edit(0, &gone, Edit::Delete).unwrap();
    cluster.edit(0, &reused, Edit::Delete).unwrap();
    cluster.run(EXPIRY_MS);
    cluster.patch(0, &reused, json!({"new": true}));
    cluster.partition(&[2]);
    cluster.start(2, backup);
    cluster.patch(2, &named("fresh"), json!({"kept": true}));
    let position = cluster.nodes[2].engine.sequence();
    cluster.converge();
    let feed = cluster.nodes[2].engine.changes_since(position, 10);
    assert!(feed.iter().any(|summary| summary.id == gone && summary.deleted), "{feed:?}");
    cluster.assert_all_read(&gone, &Err(ReadError::NotFound));
    cluster.assert_all_read(&reused, &Ok(json!({"new": true})));
    cluster.assert_all_read(&named("fresh"), &Ok(json!({"kept": true})));
    assert_eq!(unplaced(&cluster, 2), []);
}

#[test]
fn edits_of_a_force_left_server_are_repeated_or_listed() {
    let (mut cluster, [ann, gone]) = (Cluster::new(3), ["ann", "gone"].map(named));
    cluster.patch(2, &ann, json!({"city": "Perth", "role": "guest", "old": true}));
    cluster.patch(2, &gone, json!({"state": "new"}));
    cluster.partition(&[2]);
    cluster.force_leave(0, 2);
    cluster.patch(2, &ann, json!({"city": "Leeds", "role": "editor"}));
    cluster.patch(2, &gone, json!({"state": "done"}));
    cluster.patch(0, &ann, json!({"role": "admin", "old": null}));
    cluster.count_to(0, &ann, 50);
    cluster.edit(1, &gone, Edit::Delete).unwrap();
    cluster.run(EXPIRY_MS);
    cluster.converge();
    cluster.assert_all_read(&ann, &Ok(json!({"city": "Leeds", "role": "editor", "count": 49})));
    assert_eq!(cluster.contested(0, &ann), ["editor", "admin"]);
    cluster.assert_all_read(&gone, &Err(ReadError::NotFound));
    cluster.restart(2);
    assert_eq!(unplaced(&cluster, 2), [(UnplacedReason::Deleted, Some(json!({"state": "done"})), vec![])]);
    let number = cluster.nodes[2].engine.unplaced(0, 1)[0].number;
    assert!(cluster.nodes[2].engine.dismiss(number, cluster.now));
    cluster.run(0);
    cluster.restart(2);
    assert_eq!(unplaced(&cluster, 2), []);
}

#[test]
fn a_write_before_the_first_sync_joins_a_trimmed_document() {
    let (mut cluster, ann) = (Cluster::new(2), named("ann"));
    cluster.count_to(0, &ann, 50);
    cluster.run(EXPIRY_MS);
    cluster.partition(&[2]);
    cluster.start(2, Disk::new());
    cluster.patch(2, &ann, json!({"city": "Perth"}));
    cluster.converge();
    cluster.assert_all_read(&ann, &Ok(json!({"city": "Perth", "count": 49})));
    assert_eq!(unplaced(&cluster, 2), []);
}

#[test]
fn a_key_that_is_created_again_at_any_moment_of_its_purge_keeps_the_new_value() {
    for (writer, partition_ms) in (0..2).flat_map(|writer| (1_500..3_000).step_by(125).map(move |ms| (writer, ms))) {
        let (mut cluster, lock) = (Cluster::new(2), named("lock"));
        cluster.patch(writer, &lock, json!({"old": true}));
        cluster.edit(writer, &lock, Edit::Delete).unwrap();
        cluster.run(partition_ms);
        cluster.partition(&[1]);
        cluster.run(1_000);
        cluster.edit(writer, &lock, Edit::Put(json!({"new": true}))).unwrap();
        cluster.converge();
        cluster.assert_all_read(&lock, &Ok(json!({"new": true})));
        assert_eq!([unplaced(&cluster, 0), unplaced(&cluster, 1)], [[], []]);
    }
}

#[test]
fn two_sides_that_retired_each_other_converge_and_list_what_they_give_up() {
    let (mut cluster, [ann, gone]) = (Cluster::new(2), ["ann", "gone"].map(named));
    cluster.patch(1, &gone, json!({"state": "new"}));
    cluster.partition(&[1]);
    cluster.patch(1, &gone, json!({"state": "done"}));
    cluster.edit(0, &gone, Edit::Delete).unwrap();
    for (node, changes) in [(0, 60), (1, 40)] {
        cluster.force_leave(node, 1 - node);
        cluster.count_to(node, &ann, changes);
    }
    cluster.run(EXPIRY_MS);
    cluster.converge();
    cluster.assert_all_read(&ann, &Ok(json!({"count": 59})));
    let listed = unplaced(&cluster, 1);
    assert!(listed.contains(&(UnplacedReason::Conflict, Some(json!({"count": 39})), vec![])), "{listed:?}");
    assert!(listed.contains(&(UnplacedReason::Deleted, Some(json!({"state": "done"})), vec![])), "{listed:?}");
}

#[test]
fn two_sides_that_retired_each_other_list_equal_totals_but_not_equal_fields() {
    let (mut cluster, [counter, plain]) = (Cluster::new(2), ["counter", "plain"].map(named));
    cluster.partition(&[1]);
    for node in [0, 1] {
        cluster.force_leave(node, 1 - node);
        cluster.count_to(node, &plain, 40);
        for _ in 0..40 {
            cluster.edit(node, &counter, Edit::Increment { pointer: "/visits".into(), by: 1 }).unwrap();
        }
    }
    cluster.run(EXPIRY_MS);
    cluster.converge();
    cluster.run(60_000);
    cluster.assert_all_read(&counter, &Ok(json!({"visits": 40})));
    let listed = [unplaced(&cluster, 0), unplaced(&cluster, 1)].concat();
    assert_eq!(listed, [(UnplacedReason::Conflict, Some(json!({"visits": 40})), vec![])]);
}

#[test]
fn a_side_that_gives_up_its_trimmed_history_lists_both_values_of_a_conflict() {
    let (mut cluster, [ann, gone]) = (Cluster::new(3), ["ann", "gone"].map(named));
    cluster.patch(0, &gone, json!({"city": "none"}));
    cluster.run(1_000);
    for (node, city) in [(1, "Perth"), (2, "Leeds")] {
        cluster.partition(&[node]);
        [&ann, &gone].into_iter().for_each(|id| cluster.patch(node, id, json!({"city": city})));
    }
    cluster.partition(&[0]);
    cluster.run(60_000);
    assert_eq!([&ann, &gone].map(|id| cluster.contested(1, id).len()), [2, 2]);
    let winner = cluster.read(1, &ann).unwrap()["city"].clone();
    [(0, 1), (0, 2), (1, 0)].into_iter().for_each(|(by, node)| cluster.force_leave(by, node));
    cluster.edit(0, &gone, Edit::Delete).unwrap();
    cluster.count_to(0, &ann, 60);
    [&ann, &gone].into_iter().for_each(|id| cluster.count_to(1, id, 40));
    cluster.run(EXPIRY_MS);
    cluster.converge();
    cluster.run(60_000);
    cluster.assert_all_read(&ann, &Ok(json!({"count": 59})));
    let listed = unplaced(&cluster, 1);
    for reason in [UnplacedReason::Conflict, UnplacedReason::Deleted] {
        for city in ["Perth", "Leeds"] {
            assert!(listed.contains(&(reason, Some(json!({"city": city, "count": 39})), vec![])), "{listed:?}");
        }
    }
    let mut entries = cluster.nodes[1].engine.unplaced(0, 100).into_iter().filter(|entry| entry.document == ann);
    let loser = entries.find(|entry| entry.value.as_ref().unwrap()["city"] != winner).unwrap();
    assert!(loser.keeps_deadline, "applying a losing value must not remove the document's deadline");
    assert_eq!(entries.next().unwrap().value.unwrap()["city"], winner, "`apply --all` must end with the winner");
}

#[test]
fn a_replayed_increment_keeps_the_counter() {
    let (mut cluster, ann) = (Cluster::new(3), named("ann"));
    let increment = |by| Edit::Increment { pointer: "/visits".into(), by };
    cluster.edit(0, &ann, increment(10)).unwrap();
    cluster.converge();
    cluster.partition(&[2]);
    cluster.edit(2, &ann, increment(5)).unwrap();
    cluster.patch(2, &ann, json!({"name": "Ann"}));
    cluster.run(60_000);
    cluster.force_leave(0, 2);
    cluster.count_to(0, &ann, 50);
    cluster.run(EXPIRY_MS);
    cluster.converge();
    cluster.partition(&[2]);
    for node in [0, 2] {
        cluster.edit(node, &ann, increment(1)).unwrap();
    }
    cluster.converge();
    cluster.assert_all_read(&ann, &Ok(json!({"visits": 17, "name": "Ann", "count": 49})));
}

#[test]
fn an_increment_that_two_late_authors_hold_counts_once() {
    let (mut cluster, ann) = (Cluster::new(3), named("ann"));
    let increment = |by| Edit::Increment { pointer: "/visits".into(), by };
    cluster.edit(0, &ann, increment(10)).unwrap();
    cluster.converge();
    cluster.partition(&[1, 2]);
    cluster.edit(1, &ann, increment(5)).unwrap();
    cluster.patch(2, &ann, json!({"name": "Ann"}));
    cluster.run(60_000);
    cluster.force_leave(0, 1);
    cluster.force_leave(0, 2);
    cluster.count_to(0, &ann, 50);
    cluster.run(EXPIRY_MS);
    cluster.converge();
    cluster.assert_all_read(&ann, &Ok(json!({"visits": 15, "name": "Ann", "count": 49})));
    assert_eq!([unplaced(&cluster, 1), unplaced(&cluster, 2)], [[], []]);
}

#[test]
fn a_late_edit_that_has_lost_a_conflict_stays_in_it() {
    let (mut cluster, ann) = (Cluster::new(3), named("ann"));
    cluster.patch(0, &ann, json!({"name": "Ann"}));
    cluster.partition(&[2]);
    cluster.patch(2, &ann, json!({"name": "Annie"}));
    cluster.count_to(0, &ann, 3);
    cluster.patch(0, &ann, json!({"name": "Anna"}));
    let backup = cluster.nodes[1].disk.clone();
    cluster.run(60_000);
    cluster.force_leave(0, 2);
    cluster.count_to(0, &ann, 50);
    cluster.run(EXPIRY_MS);
    // The winning value reaches the author before the base does.
    cluster.partition(&[1, 2]);
    cluster.start(1, backup);
    cluster.run(5_000);
    assert_eq!(cluster.read(2, &ann), Ok(json!({"name": "Anna", "count": 2})));
    cluster.converge();
    assert_eq!(cluster.contested(0, &ann), ["Annie", "Anna"]);
    assert_eq!(unplaced(&cluster, 2), []);
}

#[test]
fn the_status_names_a_failed_trim_until_another_succeeds() {
    let mut cluster = Cluster::new(1);
    let ann = named("ann");
    let failed_trims = |cluster: &Cluster| cluster.nodes[0].engine.history_status(cluster.now).failed_trims;
    cluster.count_to(0, &ann, 50);

    // The disk withholds the changes for a while.
    let withheld: Disk = cluster.nodes[0].disk.extract_if(.., |(table, _), _| *table == Table::Changes).collect();
    cluster.run_until(EXPIRY_MS, |cluster| !failed_trims(cluster).is_empty());
    assert_eq!(failed_trims(&cluster), [named("ann")]);

    cluster.nodes[0].disk.extend(withheld);
    cluster.count_to(0, &ann, 10);
    cluster.run(EXPIRY_MS);
    assert_eq!(failed_trims(&cluster), []);
    assert!(cluster.rows(0, Table::Changes) < 50);
}

fn trim_failures(cluster: &Cluster) -> Vec<(DocumentId, TrimFailure)> {
    cluster.nodes[0].engine.history_status(cluster.now).trim_failures.into_iter().collect()
}

/// Text that does not compress.
fn noise(bytes: usize) -> String {
    let mut noise = vec![0; bytes / 2];
    blake3::Hasher::new().finalize_xof().fill(&mut noise);
    data_encoding::HEXLOWER.encode(&noise)
}

#[test]
fn a_large_document_with_few_expired_changes_is_reported_until_it_has_enough() {
    let (mut cluster, ann) = (Cluster::new(1), named("ann"));
    cluster.patch(0, &ann, json!({"photo": noise(800_000)}));
    cluster.count_to(0, &ann, VERSIONS + 2);
    cluster.run(EXPIRY_MS);
    assert_eq!(cluster.nodes[0].engine.history_start(&ann), 0);
    assert_eq!(trim_failures(&cluster), [(ann.clone(), TrimFailure::TooFewChanges)]);

    cluster.restart(0);
    cluster.run(EXPIRY_MS);
    assert_eq!(trim_failures(&cluster), [(ann.clone(), TrimFailure::TooFewChanges)]);

    cluster.count_to(0, &ann, 10);
    cluster.run(EXPIRY_MS);
    assert_eq!(cluster.nodes[0].engine.history_start(&ann), 13);
    assert_eq!(trim_failures(&cluster), []);
}

#[test]
fn a_document_that_outgrows_its_base_is_reported_until_it_is_deleted() {
    // A base then holds about 4 kB.
    knot_engine::knobs::set([("base_part_bytes".to_owned(), 16)].into());
    let (mut cluster, ann) = (Cluster::new(1), named("ann"));
    cluster.count_to(0, &ann, 100);
    cluster.patch(0, &ann, json!({"photo": noise(20_000)}));
    cluster.count_to(0, &ann, 100);
    cluster.run(EXPIRY_MS);
    assert_eq!(trim_failures(&cluster), [(ann.clone(), TrimFailure::TooLarge)]);

    cluster.edit(0, &ann, Edit::Delete).unwrap();
    assert_eq!(trim_failures(&cluster), []);
}

#[test]
fn a_document_with_a_dropped_quarantined_change_is_reported() {
    let (mut cluster, ann) = (Cluster::new(1), named("ann"));
    cluster.count_to(0, &ann, 50);
    let mut disk = cluster.nodes[0].disk.clone();
    let last = chunks(&disk).pop().unwrap();
    quarantine(&mut disk, |chunk| *chunk == last);
    cluster.start(0, disk);

    cluster.nodes[0].engine.history(&ann, cluster.now);
    let history = cluster.answer(0, |event| if let Event::History(_, found) = event { found.ok() } else { None });
    let change = history.iter().find(|entry| entry.quarantine.is_some()).unwrap().hash.parse().unwrap();
    cluster.nodes[0].engine.review(&ann, Review::Drop(change), cluster.now);
    cluster.run(EXPIRY_MS);
    assert_eq!(trim_failures(&cluster), [(ann, TrimFailure::Quarantined)]);
}

#[test]
fn changes_that_are_concurrent_with_a_retained_one_are_no_failed_trim() {
    let (mut cluster, ann) = (Cluster::new(2), named("ann"));
    cluster.patch(0, &ann, json!({"name": "Ann"}));
    cluster.converge();
    cluster.partition(&[1]);
    cluster.count_to(0, &ann, 50);
    cluster.patch(1, &ann, json!({"city": "Perth"}));
    cluster.converge();
    cluster.run(EXPIRY_MS);
    assert!(cluster.nodes[0].engine.history_start(&ann) <= 1);
    assert_eq!(trim_failures(&cluster), []);

    cluster.count_to(0, &ann, 2 * VERSIONS);
    cluster.run(EXPIRY_MS);
    assert!(cluster.nodes[0].engine.history_start(&ann) > 50);
}
