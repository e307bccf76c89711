//! A node returns with a long branch after a trim. It reads its old log in pages, and replays it in windows.

use knot_engine::documents::Edit;
use knot_engine::{Table, marks};
use knot_testkit::cluster::Cluster;
use knot_testkit::disk::Disk;
use knot_testkit::returns::Return;
use serde_json::{Value, json};

use super::late::{LATE, leave_behind, listed, page};
use super::returns::{assert_all_merge, read_in_parts};

const ROWS: usize = 40;
const REWRITES: usize = 20;
/// A page and a window each hold about three rewrites.
const PAGE_BYTES: u32 = 3_000;
const WINDOW_OPS: u32 = 500;

/// Each turn replaces every row.
fn report(turn: usize) -> Value {
    json!({"rows": (0..ROWS).map(|row| json!({"host": row, "ms": turn * ROWS + row})).collect::<Vec<_>>()})
}

/// The `away` nodes have rewritten a report and counted that, while the cluster has made its own edit and trimmed.
fn with_long_branches(away: &[usize], edit_of_cluster: &Value) -> Cluster {
    let mut cluster = Cluster::new(3);
    cluster.patch(0, &page(), report(0));
    cluster.run(1_000);
    cluster.split(&away.chunks(1).collect::<Vec<_>>());
    for &node in away {
        for turn in 1..=REWRITES {
            cluster.patch(node, &page(), report(node * REWRITES + turn));
            cluster.edit(node, &page(), Edit::Increment { pointer: "/turns".into(), by: 1 }).unwrap();
        }
    }
    cluster.patch(0, &page(), edit_of_cluster.clone());
    leave_behind(&mut cluster, away, &page());
    cluster
}

/// The value and the conflicts once all nodes agree, and have removed their old logs.
fn after_return(mut cluster: Cluster) -> (Value, Vec<Value>) {
    cluster.converge();
    assert_eq!(listed(&cluster), []);
    for node in &cluster.nodes {
        assert_eq!((rows_under(&node.disk, "was/"), rows_under(&node.disk, "copying/")), (0, 0));
    }
    (cluster.read(0, &page()).unwrap(), cluster.contested(0, &page()))
}

fn rows_under(disk: &Disk, prefix: &str) -> usize {
    disk.keys().filter(|(table, key)| *table == Table::Meta && key.starts_with(prefix.as_bytes())).count()
}

#[test]
fn short_histories_merge_alike_in_windows() {
    read_in_parts(1, 1);
    assert_all_merge(&[Return::Apart, Return::Parted, Return::Met], 3, 2);
    assert!(marks::take().iter().any(|(name, _)| name == "old log read in windows"));
}

#[test]
fn long_branches_give_the_same_values_and_conflicts_in_windows() {
    let one_row = json!({"rows": [report(0)["rows"][7]]});
    for (edit, away) in [(&report(1_000), &[1, 2][..]), (&json!({"rows": null}), &[LATE]), (&one_row, &[LATE])] {
        let [whole, in_windows] = [u32::MAX, WINDOW_OPS].map(|window_ops| {
            read_in_parts(PAGE_BYTES, window_ops);
            let mut cluster = with_long_branches(away, edit);

            // Each then holds both branches, and the first to return replays them.
            cluster.heal();
            cluster.split(&[away]);
            cluster.run(60_000);
            cluster.heal();
            cluster.partition(&[1]);
            cluster.run(20_000);
            after_return(cluster)
        });
        assert_eq!(in_windows, whole, "{away:?} against {edit}");
        assert_eq!(whole.0["turns"], away.len() * REWRITES);
    }
}

#[test]
fn no_load_or_batch_of_a_return_holds_the_branch() {
    read_in_parts(PAGE_BYTES, WINDOW_OPS);
    let mut cluster = with_long_branches(&[LATE], &report(1_000));
    let branch_bytes: usize = knot_testkit::disk::chunks(&cluster.nodes[LATE].disk).iter().map(bytes::Bytes::len).sum();

    let mut copied = vec![0];
    cluster.nodes[LATE].load_bytes_max = 0;
    cluster.heal();
    cluster.run_watching(10_000, &mut |cluster| copied.push(rows_under(&cluster.nodes[LATE].disk, "was/")));

    let copied_at_once = copied.windows(2).map(|pair| pair[1].saturating_sub(pair[0])).max();
    assert!(copied.contains(&(2 * REWRITES + 1)) && copied_at_once < Some(REWRITES / 2), "{copied_at_once:?}");
    let loaded_bytes = cluster.nodes[LATE].load_bytes_max;
    assert!(loaded_bytes < branch_bytes / 2, "{loaded_bytes} of {branch_bytes} bytes");
    assert_eq!(after_return(cluster).0["rows"], report((LATE + 1) * REWRITES)["rows"]);
}

#[test]
fn a_crash_during_the_copy_or_the_replay_loses_no_edit_and_leaves_no_row() {
    read_in_parts(PAGE_BYTES, WINDOW_OPS);
    let expected = after_return(with_long_branches(&[LATE], &report(1_000)));

    let is_copying: fn(&Disk) -> bool = |disk| rows_under(disk, "copying/") > 0 && rows_under(disk, "was/") > REWRITES;
    let is_replaying: fn(&Disk) -> bool = |disk| {
        let changes = knot_testkit::disk::chunks(disk).len();
        rows_under(disk, "unplaced/") > 0 && changes > REWRITES + 10
    };
    for is_crash_point in [is_copying, is_replaying] {
        let mut cluster = with_long_branches(&[LATE], &report(1_000));
        let mut disks = None;
        cluster.heal();
        cluster.run_watching(10_000, &mut |cluster| {
            if disks.is_none() && is_crash_point(&cluster.nodes[LATE].disk) {
                disks = Some(cluster.nodes.iter().map(|node| node.disk.clone()).collect::<Vec<_>>());
            }
        });

        cluster.split(&[&[0], &[1], &[2]]);
        for (node, disk) in disks.unwrap().into_iter().enumerate() {
            cluster.start(node, disk);
        }
        assert_eq!(rows_under(&cluster.nodes[LATE].disk, "copying/"), 0);
        assert_eq!(after_return(cluster), expected);
    }
}

#[test]
fn a_full_disk_only_delays_the_copy() {
    read_in_parts(PAGE_BYTES, WINDOW_OPS);
    let mut cluster = with_long_branches(&[LATE], &report(1_000));
    cluster.full.insert(LATE);
    cluster.heal();
    cluster.run(20_000);
    assert_eq!(cluster.read(LATE, &page()).unwrap()["turns"], REWRITES);

    cluster.full.clear();
    assert_eq!(after_return(cluster).0["turns"], REWRITES);
}
