//! Trimming does not change a merge: every short history reads the same after a return as without the trim.
//!
//! A *history* is a list of edits, each by the cluster or by one of two servers that are away. It runs on two clusters
//! of real engines. One keeps all changes and merges them, and is the oracle. The other force-leaves those servers, and
//! trims, expires and purges before they return. Each history has a document of its own, so one cluster runs many.

pub(super) mod bases;
mod histories;
mod readings;
mod repetitions;

use std::ops::Range;
use std::time::Duration;

use knot_engine::documents::DocumentId;
use knot_engine::{Event, Wall};
use knot_testkit::draw::Draw;
use serde_json::json;

use self::histories::{CLUSTER, History, Verb, start};
use self::readings::Reading;
use super::cluster::{Cluster, EXPIRY_MS};
use super::late::named;

const AWAY: [usize; 2] = [1, 2];
const HISTORIES_PER_CLUSTER: usize = 200;
/// Enough changes for a trim to reach past the edits of a history.
const PADDING: usize = 40;

/// Which edits the two servers exchange while they are away, and the order in which they replay.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Return {
    /// They cannot reach each other, and return one after the other.
    Apart,
    /// They exchange each edit, and replay at the same time, each on its own copy of the cluster's document.
    Together,
    /// They cannot reach each other, and replay at the same time.
    AtOnce,
    /// Like `AtOnce`, but they have exchanged their first edit, so both replay that.
    Parted,
    /// Like `Parted`, but one after the other, so the second builds on the replay of the first.
    PartedInTurn,
    /// Like `AtOnce`, but they merge their edits before they return, so both replay concurrent changes.
    Met,
    /// Like `Met`, but the first to return replays alone.
    MetInTurn,
    /// Like `Apart`, but the cluster edits after its trim, so it still has its tombstones.
    Soon,
}

impl Return {
    pub(super) const ALL: [Self; 8] = [
        Self::Apart,
        Self::Together,
        Self::AtOnce,
        Self::Parted,
        Self::PartedInTurn,
        Self::Met,
        Self::MetInTurn,
        Self::Soon,
    ];

    /// Whether one of the servers has seen an edit of the other.
    const fn shares_edits(self) -> bool {
        matches!(self, Self::Together) || self.shares_only_first()
    }

    const fn shares_only_first(self) -> bool {
        matches!(self, Self::Parted | Self::PartedInTurn)
    }

    /// Leaves out what another history or kind covers. If the servers cannot reach each other, it does not matter which
    /// edits first.
    fn needs(self, history: &History) -> bool {
        match self {
            Self::Together => true,
            Self::Apart | Self::Soon => history.nodes().is_sorted(),
            Self::AtOnce | Self::Met | Self::MetInTurn => {
                history.nodes().is_sorted() && history.nodes().any(|node| node == 2)
            }
            Self::Parted | Self::PartedInTurn => history.nodes().skip(history.first_late()).eq([1, 1, 2]),
        }
    }
}

/// Checks `per_mille` of the histories with this many edits, for each of these kinds of return.
pub(super) fn assert_all_merge(kinds: &[Return], edits: u32, per_mille: u64) {
    let mut draw = Draw::new(u64::from(edits), "returns");
    assert_chosen_merge(kinds, edits, |_| draw.chance(per_mille));
}

#[test]
fn elements_that_share_an_identity_merge_alike_after_a_trim() {
    // The target `full` tries these histories with every kind of return.
    for verbs in [[Verb::PutList, Verb::RemoveFirst], [Verb::AppendOnce, Verb::ReplaceList]] {
        assert_chosen_merge(&[Return::Apart, Return::Parted, Return::Met], 3, |history| history.has_exactly(&verbs));
    }
}

#[test]
fn two_late_attempts_of_a_put_insert_each_element_once() {
    let verbs = [Verb::AppendOnce, Verb::PutOnce];
    assert_chosen_merge(&[Return::Apart, Return::AtOnce, Return::Met], 3, |history| history.has_exactly(&verbs));
}

#[test]
fn a_late_put_fills_an_array_that_its_other_attempt_has_not_seen() {
    assert_merges([Return::Met, Return::MetInTurn], &[(1, Verb::PutOnce), (2, Verb::ReplaceList), (2, Verb::PutOnce)]);
}

#[test]
fn an_edit_that_a_late_recreation_has_discarded_is_no_conflict() {
    for removal in [Verb::Recreate, Verb::RemoveObject] {
        assert_merges([Return::Met, Return::MetInTurn], &[(1, removal), (2, Verb::SetInside), (2, Verb::Recreate)]);
    }
}

#[test]
fn a_deleted_late_document_stays_out_of_a_concurrent_one() {
    let edits = [(CLUSTER, Verb::Recreate), (1, Verb::Recreate), (1, Verb::Add), (2, Verb::Recreate)];
    assert_merges([Return::Parted, Return::PartedInTurn], &edits);
}

#[test]
fn a_removal_reaches_both_replays_of_a_value() {
    let of_element = [Verb::PutList, Verb::RemoveFirst, Verb::EditFirst];
    let of_field = [Verb::ReplaceObject, Verb::RemoveObject, Verb::SetInside];
    let of_life = [Verb::Recreate, Verb::AddOnce];
    let of_edit = [Verb::EditFirst, Verb::RemoveFirst, Verb::Append];
    assert_chosen_merge(&[Return::Parted, Return::PartedInTurn], 3, |history| {
        [&of_element[..], &of_field, &of_edit, &of_life].iter().any(|verbs| history.has_exactly(verbs))
    });
}

#[test]
fn all_servers_read_one_order_after_a_doubled_element_is_replaced() {
    let edits = [(1, Verb::PutOnce), (1, Verb::Append), (2, Verb::ReplaceFirst)];
    assert_merges([Return::Parted, Return::PartedInTurn], &edits);
}

#[test]
fn a_restored_element_keeps_the_conflict_of_its_removal() {
    let verbs = [Verb::RemoveFirst, Verb::EditFirst, Verb::ReplaceFirst];
    assert_chosen_merge(&[Return::Apart, Return::AtOnce], 3, |history| history.has_exactly(&verbs));
}

fn assert_chosen_merge(kinds: &[Return], edits: u32, mut is_chosen: impl FnMut(&History) -> bool) {
    let mut failures = Vec::new();
    let mut checked = 0;
    for &kind in kinds {
        let mut histories: Vec<History> = History::all(edits).filter(|history| kind.needs(history)).collect();
        histories.retain(&mut is_chosen);
        checked += histories.len();
        failures.extend(histories.chunks(HISTORIES_PER_CLUSTER).flat_map(|batch| breaches(batch, kind)));
    }

    assert!(checked > 0);
    assert!(failures.is_empty(), "{}\n{} of {checked} histories fail", failures.join("\n"), failures.len());
    println!("{checked} histories of {edits} edits merge alike");
}

#[track_caller]
fn assert_merges(kinds: [Return; 2], edits: &[(usize, Verb)]) {
    for kind in kinds {
        assert_eq!(breaches(&[History::new(edits)], kind), [""; 0]);
    }
}

/// Describes each history that reads otherwise after a trim.
fn breaches(histories: &[History], kind: Return) -> Vec<String> {
    let [merged, replayed] = [false, true].map(|trims| run(histories, kind, trims));
    let mut breaches = Vec::new();
    for ((history, merged), replayed) in histories.iter().zip(merged).zip(replayed) {
        if let Err(law) = replayed.check(&merged, history, kind) {
            breaches.push(format!("{law}: {kind:?} {history}\n  merged:   {merged}\n  replayed: {replayed}"));
        }
    }
    breaches
}

fn run(histories: &[History], kind: Return, trims: bool) -> Vec<Reading> {
    let mut cluster = if trims { Cluster::new(3) } else { Cluster::keeping(3, Duration::from_secs(86_400)) };
    let ids: Vec<DocumentId> = (0..histories.len()).map(|number| named(&number.to_string())).collect();
    for id in &ids {
        cluster.patch(CLUSTER, id, start());
    }
    cluster.run(1_000);

    cluster.split(if kind.shares_edits() { &[&AWAY] } else { &[&[1], &[2]] });
    cluster.run(60_000);
    for node in AWAY {
        cluster.force_leave(CLUSTER, node);
    }

    // The padding leaves no value. The oracle needs only enough of it to be concurrent with a late delete.
    let padding = if trims { PADDING } else { 1 };
    if kind == Return::Soon {
        pad(&mut cluster, &ids, padding);
    }
    for (history, id) in histories.iter().zip(&ids) {
        send(
            &mut cluster,
            history,
            id,
            if kind.shares_only_first() { 0..history.first_late() + 1 } else { 0..history.len() },
        );
    }
    if kind.shares_only_first() {
        cluster.split(&[&[1], &[2]]);
        for (history, id) in histories.iter().zip(&ids) {
            send(&mut cluster, history, id, history.first_late() + 1..history.len());
        }
    }
    if kind == Return::Soon {
        // The servers are members again before the tombstones are old enough for a purge.
        cluster.retention.history = Duration::from_secs(86_400);
        cluster.restart(CLUSTER);
    } else {
        pad(&mut cluster, &ids, padding);
    }

    if matches!(kind, Return::Met | Return::MetInTurn) {
        let_servers_meet(&mut cluster, &ids);
    }
    bring_back(&mut cluster, kind, &ids);
    ids.iter().map(|id| Reading::new(&mut cluster, id)).collect()
}

fn send(cluster: &mut Cluster, history: &History, id: &DocumentId, steps: Range<usize>) {
    for (node, request, options) in history.requests(id, steps) {
        cluster.nodes[node].engine.edit_with(request, options, Wall(1), cluster.now);
        // An edit of something that its own side has removed fails, on both clusters alike.
        cluster.answer(node, |event| matches!(event, Event::Edited(..)).then_some(()));
    }
}

/// Adds changes to each document that exists, and waits for trims, expiries and purges.
fn pad(cluster: &mut Cluster, ids: &[DocumentId], changes: usize) {
    for id in ids {
        if cluster.read(CLUSTER, id).is_ok() {
            cluster.count_to(CLUSTER, id, u32::try_from(changes).unwrap());
            cluster.patch(CLUSTER, id, json!({"count": null}));
        }
    }
    cluster.run(3 * EXPIRY_MS);

    let engine = &cluster.nodes[CLUSTER].engine;
    let is_dropped = |id: &DocumentId| engine.heads(id).is_none() || engine.history_start(id) > 4;
    assert!(changes < PADDING || ids.iter().all(is_dropped));
}

fn let_servers_meet(cluster: &mut Cluster, ids: &[DocumentId]) {
    let have_merged =
        |cluster: &Cluster| ids.iter().all(|id| cluster.nodes[1].engine.heads(id) == cluster.nodes[2].engine.heads(id));

    // A heal makes them join each other at once.
    cluster.heal();
    cluster.split(&[&AWAY]);
    cluster.run_until(60_000, have_merged);
    assert!(have_merged(cluster));
}

fn bring_back(cluster: &mut Cluster, kind: Return, ids: &[DocumentId]) {
    cluster.heal();
    if matches!(kind, Return::Together | Return::AtOnce | Return::Parted | Return::Met) {
        // Each server fetches the documents, and is partitioned again before it replays.
        for (node, other) in [(1, 2), (2, 1)] {
            cluster.partition(&[other]);
            cluster.run_until(5_000, |cluster| !cluster.nodes[node].engine.unplaced(0, 1).is_empty());
        }
        cluster.split(&[&[1], &[2]]);
        for node in AWAY {
            for id in ids {
                cluster.read(node, id).ok();
            }
        }
    } else {
        cluster.partition(&[2]);
        cluster.run(20_000);
    }
    cluster.converge();
}
