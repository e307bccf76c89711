//! In a healthy cluster, writes are replicated and confirmed in bounded time.
//!
//! Small clusters keep a *full mesh* of sessions, so a push takes one hop. Larger ones forward it along the broadcast
//! tree. The module `engines::spread` decides when these deadlines apply.

use std::time::Duration;

use knot_engine::Edited;

use super::propagation::Timing;
use super::{Context, Invariant};
use crate::models::tap::ChangeNo;

/// Allowance for other requests.
const LOCAL_WORK: Duration = Duration::from_millis(250);
/// The commits that a write awaits on each server: one in progress, and its own.
const COMMITS: u32 = 2;
/// Fanout of the push tree.
const FANOUT: usize = 6;
/// Each hop may have to open a stream.
const HOP_ROUND_TRIPS: u32 = 3;

/// Without a full mesh, an idle stream may close under a push. Neighbours then repair the gap.
const NEIGHBOUR_REPAIR: Duration = Duration::from_secs(2);

/// The time for a push to become durable on all replicas. `commit` is the longest commit.
pub(crate) fn spread_within(timing: &Timing, commit: Duration, full_mesh: bool) -> Duration {
    let hop = timing.round_trip * HOP_ROUND_TRIPS + commit * COMMITS;
    if full_mesh {
        return hop + LOCAL_WORK;
    }

    let hops = 2 + timing.nodes.max(2).ilog(FANOUT);
    hop * hops + LOCAL_WORK + NEIGHBOUR_REPAIR
}

/// Checks that a change is durable on a server once its deadline has passed. The write was made `ago`.
pub(crate) fn check_spread(cx: &mut Context<'_>, node: usize, number: ChangeNo, ago: Duration) {
    if !cx.facts.tap.nodes[node].durable.contains(&number) {
        let write = cx.facts.tap.change(number).write.map(|id| cx.facts.describe(id));
        cx.report(Invariant::SpreadInTime, node, || {
            format!("still lacks {write:?} after {ago:?} in a healthy cluster")
        });
    }
}

/// A no-op edit must count the peers that are in sync.
pub(crate) fn check_unchanged(cx: &mut Context<'_>, node: usize, edited: &Edited) {
    if edited.changed || !edited.replicated || edited.held_by == 0 {
        cx.report(Invariant::SpreadInTime, node, || {
            format!("a no-op edit of a replicated document returned {edited:?}")
        });
    }
}

/// A write that waits for replicas must succeed if enough `peers` are available.
pub(crate) fn check_replicated(cx: &mut Context<'_>, node: usize, id: u32, edited: &Edited, peers: usize) {
    let asked = cx.facts.ledger.get(id).map_or(0, |write| write.operation.replicas);
    if asked > 0 && peers >= asked && !edited.replicated {
        let write = cx.facts.describe(id);
        cx.report(Invariant::SpreadInTime, node, || {
            format!("{write} waited for {asked} peers; {peers} are available but {} confirmed", edited.held_by)
        });
    }
}
