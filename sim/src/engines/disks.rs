//! Updates the checkers' facts when a machine's disk is restored or replaced.
//!
//! The *tap* lists the changes on each disk. It follows commits, so it must read a replaced disk from scratch.

use std::collections::BTreeSet;

use knot_engine::documents::Document;

use super::cluster::Cluster;
use crate::checker::Referee;
use crate::models::tap::ChangeNo;

/// Accounts for writes that only the previous disk held. `before` has the changes that were durable on it.
pub(super) fn disk_changed<D: Document>(
    cluster: &mut Cluster<D>,
    referee: &mut Referee,
    node: usize,
    before: &BTreeSet<ChangeNo>,
) {
    rescan_disk(cluster, referee, node);
    let kept = &referee.facts.tap.nodes[node].durable;
    let lost: Vec<_> = before.difference(kept).copied().collect();
    let others: Vec<usize> = (0..cluster.nodes.len()).filter(|&other| other != node).collect();
    referee.facts.lose_disk(lost, &others);
}

/// Resets the tap from the current disk.
pub(super) fn rescan_disk<D: Document>(cluster: &mut Cluster<D>, referee: &mut Referee, node: usize) {
    cluster.nodes[node].restored = cluster.now;
    referee.facts.tap.nodes[node].durable.clear();
    if let Some(trimmed) = &mut referee.facts.trimmed {
        trimmed.purged.remove(&node);
        trimmed.awaited.on_disk_changed(node);
    }
    let image = cluster.nodes[node].disk.durable();
    referee.facts.tap.on_disk_read(node, image, image);
}
