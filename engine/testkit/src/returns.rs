//! Trimming does not change a merge: every short history reads the same after a return as without the trim.
//!
//! A *history* is a list of edits, each by the cluster or by one of two servers that are away. It runs on two clusters
//! of real engines. One keeps all changes and merges them, and is the oracle. The other force-leaves those servers, and
//! trims, expires and purges before they return. Each history has a document of its own, so one cluster runs many.

pub mod bases;
mod histories;
mod readings;

use std::ops::Range;
use std::time::Duration;

use knot_engine::documents::{DocumentId, Scope};
use knot_engine::{Event, Wall};
use serde_json::json;

pub use self::histories::{CLUSTER, History, Verb, start};
pub use self::readings::Reading;
use crate::cluster::{Cluster, EXPIRY_MS};
use crate::components::Checked;
use crate::draw::Draw;

const AWAY: [usize; 2] = [1, 2];
pub const HISTORIES_PER_CLUSTER: usize = 200;
/// A seed checks this many.
const HISTORIES_PER_SEED: usize = 60;
/// The comparison knows every difference that the manual allows only up to this length.
const EDITS: usize = 3;
/// Enough changes for a trim to reach past the edits of a history.
pub const PADDING: usize = 40;

/// Which edits the two servers exchange while they are away, and the order in which they replay.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Return {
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
    pub const ALL: [Self; 8] = [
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
    pub fn needs(self, history: &History) -> bool {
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

/// Checks random histories with one kind of return.
pub fn run(seed: u64) -> Checked {
    let draw = &mut Draw::new(seed, "returns");
    let kind = *draw.pick(&Return::ALL);
    verdict(breaches(&draw_histories(draw, |history| kind.needs(history)), kind))
}

fn draw_histories(draw: &mut Draw, is_wanted: impl Fn(&History) -> bool) -> Vec<History> {
    std::iter::repeat_with(|| History::draw(draw, EDITS)).filter(is_wanted).take(HISTORIES_PER_SEED).collect()
}

fn verdict(breaches: Vec<String>) -> Checked {
    breaches.into_iter().next().map_or(Ok(()), Err)
}

fn document(number: usize) -> DocumentId {
    crate::id(Scope::Global, &number.to_string())
}

/// Describes each history that reads otherwise after a trim.
pub fn breaches(histories: &[History], kind: Return) -> Vec<String> {
    let [merged, replayed] = [false, true].map(|trims| read_after(histories, kind, trims));
    let mut breaches = Vec::new();
    for ((history, merged), replayed) in histories.iter().zip(merged).zip(replayed) {
        if let Err(law) = replayed.check(&merged, history, kind).and(merged.check_once(history)) {
            breaches.push(format!("{law}: {kind:?} {history}\n  merged:   {merged}\n  replayed: {replayed}"));
        }
    }
    breaches
}

fn read_after(histories: &[History], kind: Return, trims: bool) -> Vec<Reading> {
    let mut cluster = if trims { Cluster::new(3) } else { Cluster::keeping(3, Duration::from_secs(86_400)) };
    let ids: Vec<DocumentId> = (0..histories.len()).map(document).collect();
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
pub fn pad(cluster: &mut Cluster, ids: &[DocumentId], changes: usize) {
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

/// Lets the two servers that are away merge their edits.
pub fn let_servers_meet(cluster: &mut Cluster, ids: &[DocumentId]) {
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
