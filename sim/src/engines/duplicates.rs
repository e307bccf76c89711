//! Duplicate processes from a copied data folder.

use knot_engine::documents::Document;

use super::cluster::Cluster;
use crate::checker;
use crate::checker::{Context, LOSS_ENVELOPE};
use crate::scenario::FaultKind;

/// Records on the other machine of a duplicate pair that the process of `node` has ended.
pub(super) fn record_duplicate_end<D: Document>(cluster: &mut Cluster<D>, node: usize) {
    if let Some(duplicate) = cluster.nodes[node].duplicate {
        cluster.nodes[duplicate].duplicate_ended = Some(cluster.now);
    }
}

/// Checks that one process of each duplicate pair gets fenced, unless other faults could delay that.
pub(super) fn check_duplicates<D: Document>(cluster: &Cluster<D>, cx: &mut Context<'_>) {
    let is_calm = cluster.has_only_faults(|kind| matches!(kind, FaultKind::Clone { .. }));
    if !is_calm || cluster.scenario.network.loss_per_mille_most() > LOSS_ENVELOPE {
        return;
    }

    for node in 0..cluster.nodes.len() {
        // Each pair is checked from its lower index.
        let Some(duplicate) = cluster.nodes[node].duplicate.filter(|duplicate| *duplicate > node) else { continue };
        let Some(one) = &cluster.nodes[node].running else { continue };
        let Some(other) = &cluster.nodes[duplicate].running else { continue };

        let since = cluster.calm.last_disturbance().max(cluster.calm.changed_at()).max(one.since).max(other.since);
        let fenced = [one, other].into_iter().filter(|running| running.fenced.is_some()).count();
        checker::fenced::check_one_fenced(cx, node, duplicate, fenced, cluster.now.since(since));
    }
}
