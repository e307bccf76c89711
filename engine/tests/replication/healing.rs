//! Recovery from lost records.

use std::time::Duration;

use bytes::Bytes;
use knot_engine::documents::{Edit, Scope};
use knot_engine::storage::LOST_COMMITS_KEY;
use knot_engine::{EditError, ReadError, Table};
use knot_testkit::cluster::Cluster;
use knot_testkit::{Disk, id};
use serde_json::json;

use super::returning::replacement_from;

/// Removes a row from the disk of node 0, and returns its key.
fn lose(cluster: &mut Cluster, table: Table, row: usize) -> Bytes {
    let key = cluster.nodes[0].disk.keys().filter(|(of, _)| *of == table).nth(row).unwrap().clone();
    cluster.nodes[0].disk.remove(&key);
    key.1
}

fn with_lost_commits(mut disk: Disk) -> Disk {
    disk.insert((Table::Meta, Bytes::from_static(LOST_COMMITS_KEY)), Bytes::from(u64::MAX.to_be_bytes().to_vec()));
    disk
}

#[test]
fn any_lost_row_of_a_trimmed_document_is_restored_and_no_earlier_version_is_served() {
    let rows = (0..5).map(|row| (Table::Changes, row)).chain([(Table::Documents, 0)]);
    for ((table, row), restarts) in rows.flat_map(|row| [(row, false), (row, true)]) {
        let (mut cluster, ann, whole) = (Cluster::new(2), id(Scope::Global, "ann"), Ok(json!({"count": 29})));
        cluster.count_to(0, &ann, 30);
        cluster.run(8_000);
        cluster.partition(&[0]);
        let key = lose(&mut cluster, table, row);
        if restarts {
            cluster.restart(0);
        } else {
            cluster.nodes[0].engine.handle_damage(table, &key, cluster.now);
        }
        cluster.run(5_000);
        if table == Table::Changes {
            assert_eq!(cluster.read(0, &ann), Err(ReadError::Unreadable));
            assert_eq!(cluster.nodes[0].engine.changes_since(0, 10), []);
            assert_ne!(cluster.nodes[0].engine.scopes(), cluster.nodes[1].engine.scopes());
        }
        cluster.converge();
        assert_eq!(cluster.nodes[0].engine.damaged(0, 10), [], "{table:?} {row} {restarts}");
        cluster.restart(0);
        cluster.assert_all_read(&ann, &whole);
    }
}

#[test]
fn an_unsent_write_behind_a_lost_row_survives() {
    let (mut cluster, ann) = (Cluster::keeping(2, Duration::MAX), id(Scope::Global, "ann"));
    cluster.count_to(0, &ann, 5);
    cluster.partition(&[0]);
    cluster.patch(0, &ann, json!({"unsent": true}));
    lose(&mut cluster, Table::Changes, 2);
    cluster.restart(0);
    cluster.run(1_000);
    cluster.restart(0);
    cluster.converge();
    cluster.assert_all_read(&ann, &Ok(json!({"count": 4, "unsent": true})));
    assert_eq!(cluster.nodes[0].engine.damaged(0, 10), []);
}

#[test]
fn a_server_alone_reports_its_loss_and_serves_no_earlier_version_unasked() {
    for dismisses in [false, true] {
        let (mut cluster, ann) = (Cluster::keeping(1, Duration::MAX), id(Scope::Global, "ann"));
        cluster.count_to(0, &ann, 5);
        lose(&mut cluster, Table::Changes, 3);
        cluster.restart(0);
        cluster.run(3_000);
        let [lost] = &cluster.nodes[0].engine.damaged(0, 10)[..] else { panic!("one document is damaged") };
        assert_eq!((lost.document.as_ref(), lost.lost, lost.changes), (Some(&ann), true, 2));
        assert_eq!(cluster.read(0, &ann), Err(ReadError::Unreadable));
        assert_eq!(cluster.edit(0, &ann, Edit::MergePatch(json!({"a": 1}))), Err(EditError::Unreadable));
        if dismisses {
            assert!(cluster.nodes[0].engine.dismiss(lost.number, cluster.now));
        } else {
            cluster.edit(0, &ann, Edit::Put(json!({"count": 7}))).unwrap();
        }
        assert_eq!(cluster.read(0, &ann), Ok(json!({"count": if dismisses { 2 } else { 7 }})));
        assert_eq!(cluster.nodes[0].engine.damaged(0, 10), []);
    }
}

#[test]
fn a_server_that_was_alone_with_a_loss_serves_the_version_of_a_peer_that_returns() {
    let (mut cluster, ann) = (Cluster::keeping(2, Duration::MAX), id(Scope::Global, "ann"));
    cluster.count_to(0, &ann, 3);
    cluster.partition(&[0]);
    cluster.patch(0, &ann, json!({"unsent": true}));
    cluster.run(20_000);
    cluster.force_leave(0, 1);
    cluster.run(5_000);
    lose(&mut cluster, Table::Changes, 3);
    cluster.restart(0);
    cluster.run(10_000);
    assert!(matches!(&cluster.nodes[0].engine.damaged(0, 10)[..], [entry] if entry.lost));
    assert_eq!(cluster.read(0, &ann), Err(ReadError::Unreadable));
    cluster.converge();
    cluster.assert_all_read(&ann, &Ok(json!({"count": 2})));
}

#[test]
fn the_first_read_of_a_document_whose_name_is_lost_gets_what_is_intact() {
    let (mut cluster, ann) = (Cluster::keeping(2, Duration::MAX), id(Scope::Global, "ann"));
    cluster.converge();
    cluster.partition(&[0]);
    cluster.count_to(0, &ann, 3);
    lose(&mut cluster, Table::Documents, 0);
    cluster.restart(0);
    cluster.converge();
    assert!(matches!(&cluster.nodes[0].engine.damaged(0, 10)[..], [entry] if entry.document.is_none()));
    assert_eq!(cluster.read(0, &ann), Ok(json!({"count": 2})));
}

#[test]
fn a_server_alone_keeps_the_content_if_only_early_history_is_lost() {
    let (mut cluster, ann) = (Cluster::keeping(1, Duration::MAX), id(Scope::Global, "ann"));
    cluster.count_to(0, &ann, 100);
    lose(&mut cluster, Table::Changes, 3);
    cluster.restart(0);
    assert_eq!(cluster.read(0, &ann), Ok(json!({"count": 99})));
    assert!(cluster.nodes[0].engine.history_start(&ann) > 3);
}

#[test]
fn a_server_that_has_lost_its_members_too_waits_for_its_seeds() {
    let (mut cluster, ann) = (Cluster::new(2), id(Scope::Global, "ann"));
    cluster.count_to(1, &ann, 30);
    cluster.run(8_000);
    assert!(cluster.nodes[1].engine.history_start(&ann) > 0, "the server has left round 0");
    cluster.partition(&[1]);
    let disk = &mut cluster.nodes[1].disk;
    disk.remove(&(Table::Meta, Bytes::from_static(b"members"))).unwrap();
    let first_change = disk.keys().find(|(table, _)| *table == Table::Changes).cloned().unwrap();
    disk.remove(&first_change);
    cluster.restart(1);
    cluster.run(8_000);
    assert!(cluster.nodes[1].engine.is_joining());
    assert!(matches!(&cluster.nodes[1].engine.damaged(0, 10)[..], [entry] if !entry.lost));
    cluster.converge();
    cluster.assert_all_read(&ann, &Ok(json!({"count": 29})));
}

#[test]
fn more_doubtful_documents_than_one_sync_concludes_are_hidden_until_a_peer_has_confirmed_them() {
    let (mut cluster, ann) = (Cluster::keeping(2, Duration::MAX), id(Scope::Global, "ann"));
    (0..8_300).for_each(|key| cluster.patch(0, &id(Scope::Global, &key.to_string()), json!({"n": key})));
    cluster.patch(0, &ann, json!({"is_admin": true}));
    let disk = cluster.nodes[0].disk.clone();
    cluster.patch(0, &ann, json!({"is_admin": false}));
    cluster.converge();
    cluster.partition(&[0]);
    cluster.start(0, with_lost_commits(disk));
    for _ in 0..2 {
        cluster.run(3_000);
        assert!(cluster.nodes[0].engine.is_doubting() && cluster.read(0, &ann) == Err(ReadError::Unreadable));
        cluster.restart(0);
    }
    cluster.converge();
    cluster.run_until(20_000, |cluster| cluster.nodes[0].engine.damaged(0, 1).is_empty());
    cluster.assert_all_read(&ann, &Ok(json!({"is_admin": false})));
    assert_eq!(cluster.nodes[0].engine.changes_since(0, 10_000).len(), 8_301);
}

#[test]
fn a_force_left_peer_that_returns_resolves_the_doubts_of_a_server_that_was_alone() {
    let (mut cluster, ann) = (Cluster::new(2), id(Scope::Global, "ann"));
    cluster.patch(0, &ann, json!({"n": 1}));
    cluster.converge();
    cluster.partition(&[0]);
    cluster.run(20_000);
    cluster.force_leave(0, 1);
    cluster.run(5_000);
    cluster.start(0, with_lost_commits(cluster.nodes[0].disk.clone()));
    cluster.run(10_000);
    assert!(cluster.nodes[0].engine.is_doubting() && cluster.read(0, &ann) == Err(ReadError::Unreadable));
    cluster.converge();
    assert_eq!(cluster.nodes[0].engine.damaged(0, 10), []);
    cluster.assert_all_read(&ann, &Ok(json!({"n": 1})));
}

#[test]
fn a_new_server_neither_copies_nor_confirms_doubtful_documents() {
    let scopes = [Scope::Global, Scope::Zone("au".into())];
    for (scope, history) in scopes.iter().flat_map(|scope| [(scope, Duration::from_secs(2)), (scope, Duration::MAX)]) {
        let (mut cluster, ann) = (Cluster::keeping(1, history), id(scope.clone(), "ann"));
        cluster.patch(0, &ann, json!({"is_admin": true}));
        cluster.start(0, with_lost_commits(cluster.nodes[0].disk.clone()));
        cluster.start(1, Disk::new());
        for restarted in [0, 1] {
            cluster.heal();
            cluster.run(30_000);
            assert_eq!(
                [0, 1].map(|node| cluster.read(node, &ann)),
                [ReadError::Unreadable, ReadError::NotFound].map(Err)
            );
            assert_eq!(cluster.nodes[1].engine.first_sync(cluster.now), None, "the new server is not ready");
            cluster.restart(restarted);
        }
        for report in cluster.nodes[0].engine.damaged(0, 10) {
            assert!(report.lost, "an operator can dismiss {report:?}");
            cluster.nodes[0].engine.dismiss(report.number, cluster.now);
        }
        cluster.converge();
        cluster.assert_all_read(&ann, &Ok(json!({"is_admin": true})));
    }
}

#[test]
fn a_server_that_joined_while_its_zone_was_down_does_not_confirm_the_zone() {
    let (mut cluster, ann) = (Cluster::keeping(1, Duration::MAX), id(Scope::Zone("au".into()), "ann"));
    cluster.abroad.insert(1);
    cluster.start(1, Disk::new());
    cluster.patch(0, &ann, json!({"is_admin": true}));
    cluster.run(5_000);
    cluster.partition(&[0]);
    cluster.run(20_000);
    cluster.start(2, Disk::new());
    cluster.run(20_000);
    assert!(cluster.nodes[2].engine.first_sync(cluster.now).is_some());
    cluster.restart(2);
    cluster.start(0, with_lost_commits(cluster.nodes[0].disk.clone()));
    cluster.heal();
    cluster.run(30_000);
    assert!(!cluster.nodes[0].engine.is_doubting(), "the global documents are confirmed");
    assert_eq!([0, 2].map(|node| cluster.read(node, &ann)), [ReadError::Unreadable, ReadError::NotFound].map(Err));
    assert!(cluster.nodes[2].engine.is_catching_up(cluster.now));
}

#[test]
fn a_server_that_joined_while_its_zone_was_down_is_partial_until_it_has_fetched_the_zone() {
    let (mut cluster, ann) = (Cluster::new(1), id(Scope::Zone("au".into()), "ann"));
    cluster.abroad.insert(1);
    cluster.start(1, Disk::new());
    cluster.patch(0, &ann, json!({"n": 1}));
    cluster.run(5_000);
    let partial =
        |cluster: &Cluster| cluster.nodes.iter().map(|it| it.engine.is_partial(cluster.now)).collect::<Vec<_>>();
    cluster.partition(&[0]);
    cluster.run(20_000);
    (2..4).for_each(|node| cluster.start(node, Disk::new()));
    for _ in 0..2 {
        cluster.run(20_000);
        assert_eq!(partial(&cluster), [false, false, true, true]);
        assert!(!cluster.nodes[2].engine.is_catching_up(cluster.now), "it serves leaves");
        cluster.restart(2);
    }
    cluster.heal();
    cluster.run(30_000);
    cluster.partition(&[2]);
    cluster.restart(2);
    cluster.run(20_000);
    assert_eq!(partial(&cluster), [false; 4]);
    assert_eq!(cluster.read(2, &ann), Ok(json!({"n": 1})));
}

#[test]
fn a_new_server_does_not_end_the_report_of_lost_commits() {
    let mut cluster = Cluster::new(1);
    cluster.start(0, with_lost_commits(cluster.nodes[0].disk.clone()));
    cluster.start(1, Disk::new());
    for restarted in [0, 1] {
        cluster.converge();
        assert_eq!(cluster.nodes[0].engine.damaged(0, 10).len(), 2, "one for each scope");
        cluster.restart(restarted);
    }
}

#[test]
fn a_server_that_joined_meanwhile_is_complete_once_the_lost_commits_are_dismissed() {
    let mut cluster = Cluster::keeping(1, Duration::MAX);
    cluster.abroad.insert(1);
    cluster.start(1, Disk::new());
    let zone = Scope::Zone(cluster.nodes[0].engine.me().record.zone.as_str().into());
    cluster.patch(0, &id(zone, "order"), json!({"n": 1}));
    cluster.run(5_000);
    cluster.start(0, with_lost_commits(cluster.nodes[0].disk.clone()));
    cluster.start(2, Disk::new());
    cluster.heal();
    cluster.run(20_000);
    assert!(cluster.nodes[2].engine.is_partial(cluster.now));
    for report in cluster.nodes[0].engine.damaged(0, 10) {
        cluster.nodes[0].engine.dismiss(report.number, cluster.now);
    }
    cluster.run(5_000);
    assert!(!cluster.nodes[2].engine.is_partial(cluster.now));
}

#[test]
fn a_server_that_has_lost_its_id_too_is_healed_by_the_peers_of_its_first_sync() {
    let (mut cluster, ann) = (Cluster::new(1), id(Scope::Global, "ann"));
    cluster.patch(0, &ann, json!({"n": 1}));
    cluster.abroad.extend([1, 2]);
    cluster.start(1, with_lost_commits(Disk::new()));
    cluster.run(20_000);
    assert_eq!(cluster.read(1, &ann), Ok(json!({"n": 1})));
    cluster.start(2, Disk::new());
    cluster.run(20_000);
    assert_eq!(cluster.nodes[1].engine.damaged(0, 10).len(), 1, "no peer has held its zone");
}

#[test]
fn servers_that_founded_a_cluster_meanwhile_do_not_confirm_doubtful_documents() {
    for history in [Duration::from_secs(2), Duration::MAX] {
        let (mut cluster, ann) = (Cluster::keeping(1, history), id(Scope::Global, "ann"));
        cluster.patch(0, &ann, json!({"is_admin": true}));
        cluster.partition(&[0]);
        (1..3).for_each(|node| cluster.start(node, Disk::new()));
        cluster.partition(&[0]);
        cluster.run(20_000);
        cluster.start(0, with_lost_commits(cluster.nodes[0].disk.clone()));
        cluster.heal();
        cluster.run(30_000);
        let expected = [ReadError::Unreadable, ReadError::NotFound, ReadError::NotFound].map(Err);
        assert_eq!([0, 1, 2].map(|node| cluster.read(node, &ann)), expected);
    }
}

#[test]
fn a_server_that_was_restored_with_the_same_documents_does_not_confirm_them() {
    let (mut cluster, ann) = (Cluster::keeping(1, Duration::from_secs(2)), id(Scope::Global, "ann"));
    cluster.patch(0, &ann, json!({"is_admin": true}));
    let disk = cluster.nodes[0].disk.clone();
    cluster.start(0, with_lost_commits(disk.clone()));
    cluster.start(1, replacement_from(&disk));
    for _ in 0..2 {
        cluster.heal();
        cluster.run(30_000);
        assert_eq!(cluster.read(0, &ann), Err(ReadError::Unreadable));
        assert!(cluster.nodes[1].engine.is_catching_up(cluster.now));
        cluster.restart(1);
    }
}

#[test]
fn two_servers_with_doubts_confirm_nothing_until_an_operator_has_dismissed_those_of_one() {
    let (mut cluster, ann) = (Cluster::keeping(2, Duration::MAX), id(Scope::Global, "ann"));
    cluster.patch(0, &ann, json!({"is_admin": true}));
    cluster.converge();
    cluster.partition(&[0]);
    (0..2).for_each(|node| cluster.start(node, with_lost_commits(cluster.nodes[node].disk.clone())));
    cluster.converge();
    cluster.assert_all_read(&ann, &Err(ReadError::Unreadable));
    for report in cluster.nodes[0].engine.damaged(0, 10) {
        cluster.nodes[0].engine.dismiss(report.number, cluster.now);
    }
    cluster.run(10_000);
    cluster.assert_all_read(&ann, &Ok(json!({"is_admin": true})));
    assert_eq!(cluster.nodes[1].engine.damaged(0, 10), []);
}
