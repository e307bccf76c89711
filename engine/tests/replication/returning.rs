//! Servers that were away: newcomers, replacements, and the replay of late changes.

use knot_engine::archive::{self, ArchiveEntry};
use knot_engine::documents::{AutomergeDocument, DocumentId, Edit, Editor, IdempotencyKey};
use knot_engine::{
    EditOptions, EditRequest, Engine, Event, Faults, Limits, ReadError, Recovered, Table, UnplacedReason, Wall,
};
use knot_measure::sampled;
use knot_testkit::cluster::{Cluster, EXPIRY_MS, number};
use knot_testkit::disk::{apply, scan};
use knot_testkit::draw::Draw;
use knot_testkit::{Disk, node};
use serde_json::{Value, json};

use super::late::{add, leave_behind, listed, named};

/// Adds 1 to `/n`, always with the same key.
fn add_once(cluster: &mut Cluster, node: usize, id: &DocumentId) {
    let request = EditRequest::new(id.clone(), Edit::Increment { pointer: "/n".into(), by: 1 });
    cluster.nodes[node].engine.edit_with(
        request,
        EditOptions::default().with_key(IdempotencyKey::new(b"k")),
        Wall(1),
        cluster.now,
    );
    cluster.run(0);
}

/// Heals, and stops when node 1 has dropped its late changes but has not replayed them.
fn begin_return(cluster: &mut Cluster) {
    cluster.heal();
    cluster.run_until(60_000, |cluster| !listed(cluster).is_empty());
    assert_eq!(cluster.nodes[1].engine.unplaced(0, 1)[0].reason, UnplacedReason::Pending);
}

/// Backs up `disk`, and restores it to a new disk as `backup restore --same-cluster` does.
pub(super) fn replacement_from(disk: &Disk) -> Disk {
    let mut entries = vec![ArchiveEntry::replacement()];
    archive::export::<()>(&|query| Ok(scan(disk, query).0), &mut |entry| {
        entries.push(entry);
        Ok(())
    })
    .unwrap();
    let ArchiveEntry::Cluster(identity) = entries[1] else { panic!("a backup begins with its cluster") };
    let mut restored = Disk::new();
    apply(&mut restored, entries.into_iter().flat_map(|entry| entry.into_writes(&identity)));
    restored
}

#[test]
fn a_restarted_node_is_complete_once_it_has_synced_or_waited() {
    let complete_from = |cluster: &Cluster| cluster.nodes[0].engine.complete_from(cluster.now);
    for is_healed in [true, false] {
        let mut cluster = Cluster::new(3);
        cluster.run(8_000);
        cluster.partition(&[0]);
        cluster.patch(1, &named("missed"), json!({"n": 1}));
        assert!(complete_from(&cluster).is_some());
        cluster.restart(0);
        cluster.run(50_000);
        assert_eq!(complete_from(&cluster), None);
        if is_healed {
            cluster.heal();
        }
        cluster.run_until(15_000, |cluster| complete_from(cluster).is_some());
        let missed = cluster.nodes[0].engine.summary(&named("missed"));
        assert_eq!(missed.is_some(), is_healed);
        assert!(complete_from(&cluster) >= Some(missed.map_or(0, |summary| summary.sequence)));
    }
}

#[test]
fn before_its_first_write_to_disk_only_a_lone_node_is_complete() {
    for nodes in [1, 3] {
        let mut cluster = Cluster::new(nodes);
        cluster.run(8_000);
        let mut recovered = Recovered::new(false);
        cluster.nodes[0].disk.iter().for_each(|((table, key), value)| recovered.push(*table, key, value).unwrap());
        let config = node::config(number(0), "au", Limits::default());
        let engine = Engine::<AutomergeDocument>::new(config, recovered, [7; 32], Faults::default(), cluster.now);
        assert_eq!(engine.complete_from(cluster.now).is_some(), nodes == 1);
    }
}

#[test]
fn isolated_replacements_purge_nothing() {
    for (replacements, has_seeds) in [(&[2][..], true), (&[2], false), (&[2, 3], true)] {
        let (mut cluster, job) = (Cluster::new(2), named("job"));
        cluster.patch(0, &job, json!({"runs": 1}));
        cluster.edit(0, &job, Edit::Delete).unwrap();
        let backup = replacement_from(&cluster.nodes[0].disk);
        cluster.edit(0, &job, Edit::Put(json!({"runs": 2}))).unwrap();
        cluster.partition(replacements);
        replacements.iter().for_each(|node| cluster.start(*node, backup.clone()));
        if !has_seeds {
            cluster.nodes[2].engine.join(Vec::new(), cluster.now);
        }
        cluster.run(2 * EXPIRY_MS);
        assert!(cluster.nodes[2].engine.is_joining());
        assert!(matches!(cluster.read(2, &job), Err(ReadError::Gone { .. })));
        cluster.converge();
        assert!(!cluster.nodes[2].engine.is_joining());
        cluster.assert_all_read(&job, &Ok(json!({"runs": 2})));
    }
}

#[test]
fn a_replacement_lists_no_edits_of_documents_that_were_purged_since_its_backup() {
    let (mut cluster, job) = (Cluster::new(2), named("job"));
    cluster.patch(0, &job, json!({"runs": 1}));
    let backup = replacement_from(&cluster.nodes[0].disk);
    cluster.edit(0, &job, Edit::Delete).unwrap();
    cluster.run(EXPIRY_MS);
    cluster.start(2, backup);
    cluster.converge();
    cluster.assert_all_read(&job, &Err(ReadError::NotFound));
    assert_eq!(listed(&cluster), []);
}

#[test]
fn an_isolated_newcomer_trims_nothing_even_after_a_restart() {
    let (mut cluster, page) = (Cluster::new(2), named("page"));
    add(&mut cluster, 0, &page, "/visits", 5_000);
    cluster.partition(&[2]);
    cluster.start(2, Disk::new());
    (0..140).for_each(|_| add(&mut cluster, 2, &page, "/visits", 1));
    cluster.run(EXPIRY_MS);
    cluster.restart(2);
    cluster.run(EXPIRY_MS);
    let status = cluster.nodes[2].engine.history_status(cluster.now);
    assert_eq!((cluster.nodes[2].engine.history_start(&page), status.unmet_seeds.map(|at| at.len())), (0, Some(2)));
    cluster.converge();
    cluster.assert_all_read(&page, &Ok(json!({"visits": 5_140})));
    cluster.count_to(2, &page, 50);
    cluster.run(EXPIRY_MS);
    assert!(cluster.nodes[2].engine.history_start(&page) > 0);
    assert_eq!(listed(&cluster), []);
}

#[test]
fn the_first_sync_goes_on_after_a_restart() {
    let mut cluster = Cluster::new(1);
    (0..300).for_each(|key| cluster.patch(0, &named(&key.to_string()), json!({"n": key})));
    cluster.held = Some(Vec::new());
    cluster.start(1, Disk::new());
    // Past the time for dialing, only a peer with other data keeps the first sync open.
    cluster.run(2_100);
    for _ in 0..10 {
        if cluster.nodes[1].engine.first_sync(cluster.now).is_some() {
            cluster.deliver_held();
        }
    }
    cluster.held = None;
    cluster.partition(&[1]);
    cluster.restart(1);
    cluster.run(60_000);
    assert!(cluster.rows(1, Table::Documents) < 300);
    assert_eq!(cluster.nodes[1].engine.first_sync(cluster.now), None);
    cluster.converge();
    assert!(cluster.nodes[1].engine.first_sync(cluster.now).is_some());
}

#[test]
fn a_crash_right_after_the_first_sync_does_not_repeat_it() {
    let mut cluster = Cluster::new(1);
    cluster.start(1, Disk::new());
    // Less than the delay with which the member table is usually saved.
    cluster.run_until(900, |cluster| cluster.nodes[1].engine.first_sync(cluster.now).is_some());
    assert!(cluster.nodes[1].engine.first_sync(cluster.now).is_some());
    cluster.partition(&[1]);
    cluster.restart(1);
    let engine = &cluster.nodes[1].engine;
    assert_eq!((engine.members().count(), engine.first_sync(cluster.now)), (2, Some(0)));
}

#[test]
fn servers_that_retire_together_do_not_rely_on_each_other() {
    let mut cluster = Cluster::new(2);
    cluster.patch(0, &named("ann"), json!({"x": 1}));
    cluster.converge();
    let hand_over = |cluster: &mut Cluster, nodes: &[usize]| {
        nodes.iter().for_each(|node| cluster.nodes[*node].engine.begin_handover(cluster.now));
        cluster.run(1_000);
        [0, 1].map(|node| cluster.nodes[node].engine.is_held_elsewhere())
    };
    assert_eq!(hand_over(&mut cluster, &[0, 1]), [false, false]);
    cluster.nodes[1].engine.cancel_handover(cluster.now);
    assert!(hand_over(&mut cluster, &[0])[0]);
    assert_eq!(hand_over(&mut cluster, &[1]), [true, false]);
}

#[test]
fn a_server_hands_over_its_writes_to_a_peer_that_it_lags_behind() {
    let mut cluster = Cluster::new(2);
    cluster.patch(0, &named("ann"), json!({"x": 1}));
    cluster.converge();

    // The driver asks every 100 ms. Each question comes just after the retiring server has received a newer write.
    let mut is_handed_over = false;
    for step in 0..10 {
        cluster.run(100);
        cluster.patch(1, &named("busy"), json!({"step": step}));
        cluster.run_until(100, |cluster| cluster.nodes[0].engine.scopes() == cluster.nodes[1].engine.scopes());
        cluster.nodes[0].engine.begin_handover(cluster.now);
        is_handed_over = cluster.nodes[0].engine.is_held_elsewhere();
    }
    assert!(is_handed_over);

    // The confirmation does not cover a later write.
    cluster.partition(&[0]);
    cluster.patch(0, &named("ann"), json!({"x": 2}));
    cluster.nodes[0].engine.begin_handover(cluster.now);
    assert!(!cluster.nodes[0].engine.is_held_elsewhere());
}

#[test]
fn the_first_sync_ends_once_the_newcomer_holds_what_its_peers_hold() {
    let mut cluster = Cluster::new(2);
    (0..300).for_each(|key| cluster.patch(0, &named(&key.to_string()), json!({"key": key})));
    let mut was_pending = false;
    cluster.start_watching(2, Disk::new(), &mut |cluster| {
        let engine = &cluster.nodes[2].engine;
        let is_pending = engine.first_sync(cluster.now).is_none();
        was_pending |= is_pending;
        assert!(is_pending || engine.scopes() == cluster.nodes[0].engine.scopes());
    });
    cluster.run(3_000);
    assert!(was_pending);
    assert_eq!(cluster.nodes[2].engine.first_sync(cluster.now), Some(300));

    // Only the first sync counts.
    cluster.partition(&[2]);
    cluster.patch(0, &named("later"), json!({}));
    cluster.restart(2);
    assert_eq!(cluster.nodes[2].engine.first_sync(cluster.now), Some(0));
}

#[test]
fn a_write_during_the_return_comes_after_the_replay() {
    for (is_purged, reads_first) in [(false, false), (false, true), (true, false), (true, true)] {
        let (mut cluster, share) = (Cluster::new(2), named("share"));
        cluster.patch(0, &share, json!({"file": "plan"}));
        if is_purged {
            cluster.edit(0, &share, Edit::Delete).unwrap();
        }
        cluster.partition(&[1]);
        cluster.edit(1, &share, Edit::Put(json!({"file": "plan", "public": true}))).unwrap();
        if is_purged {
            cluster.force_leave(0, 1);
            cluster.run(60_000);
        } else {
            leave_behind(&mut cluster, &[1], &share);
        }
        begin_return(&mut cluster);
        if reads_first {
            assert_eq!(cluster.read(1, &share).unwrap()["public"], true);
        }
        cluster.patch(1, &share, json!({"public": null}));
        cluster.converge();
        let expected = if is_purged { json!({"file": "plan"}) } else { json!({"file": "plan", "count": 49}) };
        cluster.assert_all_read(&share, &Ok(expected));
        assert_eq!(listed(&cluster), [], "{is_purged} {reads_first}");
    }
}

#[test]
fn a_partition_during_the_return_delays_a_write_only_briefly() {
    let (mut cluster, ann) = (Cluster::new(2), named("ann"));
    add(&mut cluster, 0, &ann, "/n", 10);
    cluster.partition(&[1]);
    add(&mut cluster, 1, &ann, "/n", 5);
    leave_behind(&mut cluster, &[1], &ann);
    begin_return(&mut cluster);
    cluster.partition(&[1]);
    cluster.restart(1);
    add(&mut cluster, 1, &ann, "/n", 1);
    assert_eq!(cluster.read(1, &ann).unwrap()["n"], 16);
    cluster.converge();
    cluster.assert_all_read(&ann, &Ok(json!({"n": 16, "count": 49})));
}

#[test]
fn a_second_restore_replays_only_what_is_new() {
    let (mut cluster, account) = (Cluster::new(2), named("account"));
    cluster.patch(0, &account, json!({"jobs": [], "credit": 0}));
    cluster.partition(&[1]);
    add(&mut cluster, 1, &account, "/credit", 5);
    cluster.patch(1, &account, json!({"jobs": ["pay"], "note": "due"}));
    let copy = cluster.nodes[1].disk.clone();
    leave_behind(&mut cluster, &[1], &account);
    cluster.converge();
    cluster.assert_all_read(&account, &Ok(json!({"jobs": ["pay"], "credit": 5, "note": "due", "count": 49})));
    add(&mut cluster, 0, &account, "/credit", -5);
    cluster.patch(0, &account, json!({"jobs": [], "note": null}));
    // The record of the replay is trimmed too.
    cluster.count_to(0, &account, 50);
    cluster.run(EXPIRY_MS);

    cluster.partition(&[1]);
    cluster.start(1, copy);
    add(&mut cluster, 1, &account, "/credit", 2);
    cluster.converge();
    cluster.assert_all_read(&account, &Ok(json!({"jobs": [], "credit": 2, "count": 49})));
    assert_eq!(listed(&cluster), []);
}

/// When the returning server has received the other attempt of a request.
#[derive(Clone, Copy, Debug)]
enum OtherAttempt {
    Never,
    AfterTheRemoval,
}

#[test]
fn a_late_removal_also_removes_what_an_unseen_attempt_has_inserted() {
    let append = Edit::JsonPatch(json!([{"op": "add", "path": "/jobs/-", "value": 7}]));
    for edit in [append, Edit::Put(json!({"jobs": [1, 7]}))] {
        for received in [OtherAttempt::Never, OtherAttempt::AfterTheRemoval] {
            let (mut cluster, queue) = (Cluster::new(4), named("queue"));
            let attempt = |cluster: &mut Cluster, node: usize| {
                let request = EditRequest::new(queue.clone(), edit.clone());
                let options = EditOptions::default().with_key(IdempotencyKey::new(b"k"));
                cluster.nodes[node].engine.edit_with(request, options, Wall(1), cluster.now);
                cluster.run(1_000);
            };
            let share = |cluster: &mut Cluster, partitioned: &[usize], pair: [usize; 2]| {
                cluster.heal();
                cluster.partition(partitioned);
                cluster.run(20_000);
                let [one, other] = pair.map(|node| cluster.nodes[node].engine.summary(&queue).unwrap().etag);
                assert_eq!(one, other);
            };
            cluster.patch(0, &queue, json!({"jobs": [1]}));
            cluster.converge();

            // Node 1 has its own attempt, which node 2 takes to the others. Node 3 has the retry.
            cluster.partition(&[1, 2]);
            attempt(&mut cluster, 1);
            attempt(&mut cluster, 3);
            share(&mut cluster, &[1], [0, 2]);
            cluster.edit(1, &queue, Edit::JsonPatch(json!([{"op": "remove", "path": "/jobs/1"}]))).unwrap();
            if matches!(received, OtherAttempt::AfterTheRemoval) {
                share(&mut cluster, &[1, 3], [1, 3]);
            }

            let late: &[usize] = if matches!(received, OtherAttempt::Never) { &[1] } else { &[1, 3] };
            leave_behind(&mut cluster, late, &queue);
            cluster.converge();
            assert_eq!(cluster.read(0, &queue), Ok(json!({"jobs": [1], "count": 49})), "{edit:?}, {received:?}");
            assert_eq!(listed(&cluster), []);
        }
    }
}

#[test]
fn a_second_restore_does_not_repeat_a_resolved_conflict() {
    let (mut cluster, ann) = (Cluster::new(2), named("ann"));
    cluster.patch(0, &ann, json!({"n": 10, "x": 0, "jobs": []}));
    cluster.converge();
    cluster.partition(&[1]);
    add(&mut cluster, 1, &ann, "/n", 2);
    cluster.patch(1, &ann, json!({"x": 1, "jobs": ["a"]}));
    let copy = cluster.nodes[1].disk.clone();
    add(&mut cluster, 0, &ann, "/n", 100);
    cluster.patch(0, &ann, json!({"x": 2}));
    leave_behind(&mut cluster, &[1], &ann);
    cluster.converge();
    assert_eq!(cluster.contested(0, &ann), [1, 2]);
    cluster.patch(0, &ann, json!({"x": 2, "jobs": []}));
    cluster.start(1, copy);
    cluster.converge();
    cluster.assert_all_read(&ann, &Ok(json!({"n": 112, "x": 2, "jobs": [], "count": 49})));
    assert_eq!(cluster.contested(0, &ann), [0; 0]);
    assert_eq!(listed(&cluster), []);
}

#[test]
fn a_delete_that_follows_a_purged_one_counts_although_another_holder_has_returned_first() {
    let mut cluster = Cluster::new(3);
    let id = named("job");
    cluster.run(8_000);
    cluster.partition(&[1]);
    cluster.patch(0, &id, json!({"first": true}));
    cluster.patch(1, &id, json!({"second": true}));
    cluster.edit(0, &id, Edit::Delete).unwrap();
    cluster.run(1_000);

    // In a new run, node 1 deletes its own creation. It has seen the other delete, which node 0 purges meanwhile.
    cluster.partition(&[0]);
    cluster.restart(1);
    cluster.run(60_000);
    cluster.edit(1, &id, Edit::Delete).unwrap();
    cluster.force_leave(0, 1);
    cluster.force_leave(0, 2);
    cluster.run(EXPIRY_MS);

    // Node 2 brings the second creation, and is lost before it replays the delete.
    cluster.partition(&[1]);
    let has_creation = |cluster: &Cluster| cluster.nodes[0].engine.summary(&id).is_some_and(|it| !it.deleted);
    cluster.run_until(60_000, has_creation);
    cluster.partition(&[2]);
    cluster.run(60_000);
    assert!([0, 1].iter().all(|node| cluster.read(*node, &id).is_err()));
}

#[test]
fn a_late_delete_that_loses_is_listed_and_spares_the_next_document() {
    let (mut cluster, lock) = (Cluster::new(2), named("lock"));
    cluster.patch(0, &lock, json!({"held": true}));
    cluster.partition(&[1]);
    cluster.edit(1, &lock, Edit::Delete).unwrap();
    let copy = cluster.nodes[1].disk.clone();
    leave_behind(&mut cluster, &[1], &lock);

    // A second restore has lost the first entry, and lists the delete again.
    for _ in 0..2 {
        cluster.start(1, copy.clone());
        cluster.converge();
        assert_eq!(listed(&cluster), [(1, Vec::new())]);
    }

    cluster.edit(0, &lock, Edit::Delete).unwrap();
    cluster.edit(0, &lock, Edit::Put(json!({"next": true}))).unwrap();
    cluster.start(1, copy);
    cluster.converge();
    cluster.assert_all_read(&lock, &Ok(json!({"next": true})));
    assert_eq!(listed(&cluster), []);
}

#[test]
fn edits_of_a_deleted_document_stay_out_of_the_next_one() {
    let (mut cluster, ann) = (Cluster::new(2), named("ann"));
    cluster.patch(0, &ann, json!({"name": "Ann"}));
    cluster.partition(&[1]);
    cluster.patch(1, &ann, json!({"admin": true}));
    cluster.edit(0, &ann, Edit::Delete).unwrap();
    cluster.edit(0, &ann, Edit::Put(json!({"name": "Ann"}))).unwrap();
    leave_behind(&mut cluster, &[1], &ann);
    cluster.converge();
    cluster.assert_all_read(&ann, &Ok(json!({"name": "Ann", "count": 49})));
    assert_eq!(cluster.contested(0, &ann), [Value::Null, json!(true)]);
    assert_eq!(listed(&cluster), []);
}

#[test]
fn increments_stay_out_of_a_counter_that_was_reset_and_a_retry_counts_once() {
    let (mut cluster, ann) = (Cluster::new(2), named("ann"));
    [&ann, &named("bob")].into_iter().for_each(|id| add(&mut cluster, 0, id, "/n", 10));
    cluster.partition(&[1]);
    add(&mut cluster, 1, &ann, "/n", 5);
    cluster.patch(0, &ann, json!({"n": 0}));
    (0..2).for_each(|node| add_once(&mut cluster, node, &named("bob")));
    cluster.count_to(0, &named("bob"), 50);
    leave_behind(&mut cluster, &[1], &ann);
    cluster.converge();
    cluster.assert_all_read(&ann, &Ok(json!({"n": 0, "count": 49})));
    cluster.assert_all_read(&named("bob"), &Ok(json!({"n": 11, "count": 49})));
    assert_eq!(cluster.contested(0, &ann), [0, 15]);
    assert_eq!(listed(&cluster), []);
}

#[test]
fn equal_values_do_not_pass_for_equal_histories() {
    let patch = |operations: Value| Edit::JsonPatch(operations);
    let append = || patch(json!([{"op": "add", "path": "/l/-", "value": "milk"}]));
    let vote = || Edit::Increment { pointer: "/l/0/n".into(), by: 5 };
    let remove = |path: &str| patch(json!([{"op": "remove", "path": path}]));
    let add = |path: &str, value: Value| patch(json!([{"op": "add", "path": path, "value": value}]));
    for (late, others, field, expected) in [
        (vec![append()], vec![append()], "l", json!([{"n": 0}, "milk", "milk"])),
        (vec![vote()], vec![vote()], "l", json!([{"n": 10}])),
        (vec![remove("/f")], vec![remove("/f"), add("/f", json!("x"))], "f", json!("x")),
        (vec![remove("/f"), add("/f", json!("x"))], vec![remove("/f")], "f", json!("x")),
        (vec![add("/f", json!("y")), remove("/f")], vec![add("/f", json!("y"))], "f", json!("y")),
        (vec![remove("/l/0")], vec![remove("/l/0"), add("/l/0", json!({"n": 0}))], "l", json!([{"n": 0}])),
    ] {
        let (mut cluster, ann) = (Cluster::new(2), named("ann"));
        cluster.patch(0, &ann, json!({"l": [{"n": 0}], "f": "x"}));
        cluster.partition(&[1]);
        for (node, edit) in late.iter().map(|edit| (1, edit)).chain(others.iter().map(|edit| (0, edit))) {
            cluster.edit(node, &ann, edit.clone()).unwrap();
        }

        leave_behind(&mut cluster, &[1], &ann);
        cluster.converge();
        assert_eq!(cluster.read(0, &ann).unwrap()[field], expected, "{late:?} {others:?}");
        assert_eq!(listed(&cluster), []);
    }
}

#[test]
fn a_retry_after_the_replay_counts_once() {
    let (mut cluster, ann) = (Cluster::new(2), named("ann"));
    add(&mut cluster, 0, &ann, "/n", 10);
    cluster.partition(&[1]);
    add_once(&mut cluster, 1, &ann);
    leave_behind(&mut cluster, &[1], &ann);
    cluster.converge();
    add_once(&mut cluster, 0, &ann);
    cluster.assert_all_read(&ann, &Ok(json!({"n": 11, "count": 49})));
}

#[test]
fn a_retry_adds_nothing_to_a_replayed_request() {
    let (mut cluster, ann) = (Cluster::new(2), named("ann"));
    let once = |cluster: &mut Cluster, node: usize, operation: &Value| {
        let request = EditRequest::new(ann.clone(), Edit::JsonPatch(json!([operation])));
        let key = IdempotencyKey::new(operation.to_string().as_bytes());
        cluster.nodes[node].engine.edit_with(request, EditOptions::default().with_key(key), Wall(1), cluster.now);
        cluster.run(0);
    };
    let append = |path: &str, value: Value| json!({"op": "add", "path": format!("{path}/-"), "value": value});
    cluster.patch(0, &ann, json!({"a": {"orders": [], "notes": []}, "f": 0}));
    cluster.partition(&[1]);
    let late =
        [append("/a/orders", json!({"n": 1})), append("/a/notes", json!(1)), json!({"op": "remove", "path": "/f"})];
    late.iter().for_each(|operation| once(&mut cluster, 1, operation));
    once(&mut cluster, 0, &append("/a/orders", json!(0)));
    cluster.patch(0, &ann, json!({"f": 1}));
    leave_behind(&mut cluster, &[1], &ann);
    cluster.converge();
    assert_eq!(listed(&cluster), []);
    late.iter().for_each(|operation| once(&mut cluster, 0, operation));
    cluster.converge();
    cluster.assert_all_read(&ann, &Ok(json!({"a": {"orders": [{"n": 1}, 0], "notes": [1]}, "f": 1, "count": 49})));
}

#[test]
fn the_correction_of_a_retry_does_not_undo_a_delete() {
    let (mut cluster, list) = (Cluster::new(2), named("list"));
    cluster.patch(0, &list, json!({"items": []}));
    cluster.partition(&[1]);
    cluster.edit(0, &list, Edit::JsonPatch(json!([{"op": "add", "path": "/items/-", "value": "a"}]))).unwrap();
    for node in 0..2 {
        let request = EditRequest::new(list.clone(), Edit::Put(json!({"items": ["a", "b"]})));
        cluster.nodes[node].engine.edit_with(
            request,
            EditOptions::default().with_key(IdempotencyKey::new(b"k")),
            Wall(1),
            cluster.now,
        );
    }
    cluster.converge();
    cluster.partition(&[1]);
    assert_eq!(cluster.read(1, &list), Ok(json!({"items": ["a", "b"]})));
    cluster.edit(0, &list, Edit::Delete).unwrap();
    cluster.converge();
    for node in &cluster.nodes[..2] {
        assert!(node.engine.summary(&list).is_none_or(|summary| summary.deleted));
    }
}

#[test]
fn late_increments_that_add_up_to_nothing_count_beside_a_retry() {
    let (mut cluster, ann) = (Cluster::new(2), named("ann"));
    add(&mut cluster, 0, &ann, "/n", 10);
    cluster.partition(&[1]);
    (0..2).for_each(|node| add_once(&mut cluster, node, &ann));
    add(&mut cluster, 1, &ann, "/n", -1);
    leave_behind(&mut cluster, &[1], &ann);
    cluster.converge();
    cluster.assert_all_read(&ann, &Ok(json!({"n": 10, "count": 49})));
    assert_eq!(listed(&cluster), []);
}

#[test]
fn a_late_removal_of_a_retried_element_is_replayed() {
    let append = |cluster: &mut Cluster, node: usize, id: &DocumentId, job: u32| {
        let request =
            EditRequest::new(id.clone(), Edit::JsonPatch(json!([{"op": "add", "path": "/jobs/-", "value": job}])));
        cluster.nodes[node].engine.edit_with(
            request,
            EditOptions::default().with_key(IdempotencyKey::new(&job.to_be_bytes())),
            Wall(1),
            cluster.now,
        );
        cluster.run(0);
    };
    for jobs in [1, 100] {
        let (mut cluster, queue) = (Cluster::new(2), named("queue"));
        cluster.patch(0, &queue, json!({"jobs": []}));
        cluster.partition(&[1]);
        for job in 0..jobs {
            append(&mut cluster, 1, &queue, job);
            cluster.edit(1, &queue, Edit::JsonPatch(json!([{"op": "remove", "path": "/jobs/0"}]))).unwrap();
        }
        append(&mut cluster, 0, &queue, 0);
        leave_behind(&mut cluster, &[1], &queue);
        cluster.converge();
        cluster.assert_all_read(&queue, &Ok(json!({"jobs": [], "count": 49})));
        assert_eq!(listed(&cluster), []);
    }
}

#[test]
fn a_second_restore_does_not_create_a_purged_document_again() {
    let (mut cluster, ann) = (Cluster::new(2), named("ann"));
    cluster.partition(&[1]);
    cluster.patch(1, &ann, json!({"x": 1}));
    add(&mut cluster, 1, &ann, "/n", 5);
    let copy = cluster.nodes[1].disk.clone();
    leave_behind(&mut cluster, &[1], &ann);
    cluster.converge();
    cluster.assert_all_read(&ann, &Ok(json!({"x": 1, "n": 5, "count": 49})));
    cluster.edit(0, &ann, Edit::Delete).unwrap();
    cluster.run(EXPIRY_MS);
    cluster.start(1, copy);
    cluster.converge();
    cluster.assert_all_read(&ann, &Err(ReadError::NotFound));
}

#[test]
fn a_second_restore_does_not_repeat_a_recreation() {
    let (mut cluster, ann) = (Cluster::new(2), named("ann"));
    cluster.patch(0, &ann, json!({"old": 1}));
    cluster.edit(0, &ann, Edit::Delete).unwrap();
    cluster.converge();
    cluster.partition(&[1]);
    cluster.edit(1, &ann, Edit::Put(json!({"x": 1}))).unwrap();
    let copy = cluster.nodes[1].disk.clone();
    cluster.edit(0, &ann, Edit::Put(json!({}))).unwrap();
    leave_behind(&mut cluster, &[1], &ann);
    cluster.converge();
    cluster.assert_all_read(&ann, &Ok(json!({"x": 1, "count": 49})));
    cluster.edit(0, &ann, Edit::Delete).unwrap();
    cluster.run(EXPIRY_MS);
    cluster.start(1, copy);
    cluster.converge();
    cluster.assert_all_read(&ann, &Err(ReadError::NotFound));
}

#[test]
fn an_author_continues_where_another_server_has_replayed_its_edits() {
    let (mut cluster, ann) = (Cluster::new(3), named("ann"));
    cluster.patch(0, &ann, json!({"theirs": 0}));
    cluster.converge();
    cluster.partition(&[1, 2]);
    cluster.patch(2, &ann, json!({"theirs": 1}));
    cluster.run(1_000);
    cluster.patch(1, &ann, json!({"mine": 1}));
    leave_behind(&mut cluster, &[1, 2], &ann);
    cluster.partition(&[2]);
    cluster.patch(2, &ann, json!({"theirs": 2}));
    cluster.run(120_000);
    assert_eq!(cluster.read(0, &ann), Ok(json!({"theirs": 1, "mine": 1, "count": 49})));
    assert_eq!(listed(&cluster), []);
    cluster.converge();
    cluster.run(EXPIRY_MS);
    cluster.assert_all_read(&ann, &Ok(json!({"theirs": 2, "mine": 1, "count": 49})));
    assert_eq!(cluster.contested(0, &ann), [0; 0]);
    assert_eq!(listed(&cluster), []);
}

#[test]
fn an_increment_that_another_server_has_replayed_counts_once() {
    let (mut cluster, ann) = (Cluster::new(3), named("ann"));
    add(&mut cluster, 0, &ann, "/n", 10);
    cluster.partition(&[1, 2]);
    add(&mut cluster, 1, &ann, "/n", 1);
    add(&mut cluster, 2, &ann, "/n", 100);
    leave_behind(&mut cluster, &[1, 2], &ann);
    cluster.partition(&[2]);
    cluster.restart(1);
    cluster.run(60_000);
    assert_eq!(cluster.read(0, &ann).unwrap()["n"], 111);
    cluster.restart(1);
    cluster.converge();
    cluster.assert_all_read(&ann, &Ok(json!({"n": 111, "count": 49})));
    assert_eq!(listed(&cluster), []);
}

#[test]
fn a_replay_keeps_counters_and_editors() {
    let (mut cluster, ann) = (Cluster::new(2), named("ann"));
    cluster.patch(0, &ann, json!({"plain": 3}));
    cluster.partition(&[1]);
    let pointers = ["/plain", "/new", "/stats/seen", "/rows/0/votes"];
    let start = Edit::MergePatch(json!({"stats": {}, "rows": [{"votes": 1}], "ratio": 1.0}));
    let increments = pointers.map(|pointer| ("bob", Edit::Increment { pointer: pointer.into(), by: 1 }));
    for (editor, edit) in [("cat", start)].into_iter().chain(increments) {
        cluster.nodes[1].engine.edit_with(
            EditRequest::new(ann.clone(), edit),
            EditOptions::by(Editor::new(editor)),
            Wall(1),
            cluster.now,
        );
        cluster.run(0);
    }
    leave_behind(&mut cluster, &[1], &ann);
    cluster.heal();
    while cluster.read(0, &ann).unwrap().get("new").is_none() {
        cluster.run(50);
    }
    cluster.nodes[0].engine.history(&ann, cluster.now);
    let history = cluster.answer(0, |event| if let Event::History(_, found) = event { found.ok() } else { None });
    let mut editors: Vec<String> = history.into_iter().filter_map(|change| change.editor).collect();
    editors.dedup();
    assert_eq!(editors, ["cat", "bob"]);

    cluster.converge();
    cluster.partition(&[1]);
    for (node, pointer) in (0..2).flat_map(|node| pointers.map(|pointer| (node, pointer))) {
        add(&mut cluster, node, &ann, pointer, 10);
    }
    cluster.converge();
    let rows = json!([{"votes": 22}]);
    let expected = json!({"plain": 24, "new": 21, "stats": {"seen": 21}, "rows": rows, "ratio": 1.0, "count": 49});
    cluster.assert_all_read(&ann, &Ok(expected));
}

/// The oracle is a ledger. Each server adds to shared counters, and owns one field that only it sets and removes.
#[derive(Default)]
struct Ledger {
    sums: [i64; 2],
    fields: [Option<u64>; 3],
}

impl Ledger {
    const COUNTERS: [&str; 2] = ["/old", "/stats/new"];

    fn write(&mut self, cluster: &mut Cluster, draw: &mut Draw, nodes: &[usize]) {
        for _ in 0..draw.between(1, 8) {
            let (node, id) = (*draw.pick(nodes), named("ledger"));
            if draw.chance(600) {
                let (counter, by) = (draw.index(2), i64::try_from(draw.between(1, 1_000)).unwrap());
                add(cluster, node, &id, Self::COUNTERS[counter], by);
                self.sums[counter] += by;
            } else {
                self.fields[node] = draw.chance(700).then(|| draw.between(0, 1_000_000));
                cluster.patch(node, &id, json!({format!("of{node}"): self.fields[node].map(|n| n.to_string())}));
            }
            cluster.run(draw.between(0, 200));
        }
    }

    fn value(&self) -> Value {
        let stats = if self.sums[1] == 0 { json!({}) } else { json!({"new": self.sums[1]}) };
        let mut value = json!({"old": self.sums[0], "stats": stats, "count": 49});
        for (node, field) in self.fields.iter().enumerate() {
            field.iter().for_each(|n| value[format!("of{node}")] = json!(n.to_string()));
        }
        value
    }
}

#[test]
fn a_ledger_adds_up_while_servers_return_and_are_restored() {
    for seed in 0..sampled(30) {
        let (mut draw, mut ledger) = (Draw::new(seed, "returning"), Ledger::default());
        let (mut cluster, id) = (Cluster::new(3), named("ledger"));
        cluster.patch(0, &id, json!({"old": 0, "stats": {}}));
        ledger.write(&mut cluster, &mut draw, &[0, 1, 2]);
        let away = *draw.pick(&[&[2][..], &[1, 2]]);
        cluster.partition(away);
        ledger.write(&mut cluster, &mut draw, &[0, 1, 2]);
        let copy = cluster.nodes[2].disk.clone();
        cluster.restart(2);
        ledger.write(&mut cluster, &mut draw, &[0, 1, 2]);
        leave_behind(&mut cluster, away, &id);
        cluster.heal();
        ledger.write(&mut cluster, &mut draw, &[0, 1, 2]);
        cluster.converge();
        for is_restored in [false, true] {
            if is_restored {
                cluster.partition(&[2]);
                cluster.start(2, copy.clone());
                ledger.write(&mut cluster, &mut draw, &[0, 1]);
                cluster.converge();
            }
            assert_eq!((cluster.read(0, &id), listed(&cluster)), (Ok(ledger.value()), Vec::new()), "seed {seed}");
        }
    }
}
