//! Follows a run in which a server takes a write before it has joined, and so [stays apart](checker::clusters).
//!
//! Such a server is like one behind a partition that never ends. No deadline applies from then on, and only the largest
//! cluster must settle.

use std::cmp::Reverse;

use knot_engine::ClusterId;
use knot_engine::documents::Document;

use super::cluster::Cluster;
use crate::checker::clusters::Origins;
use crate::checker::{self, Facts, Referee};
use crate::models::tap::ChangeNo;

/// Checks the changes that a server stores, and notices a split.
pub(super) fn on_stored<D: Document>(
    cluster: &mut Cluster<D>,
    referee: &mut Referee,
    origins: &mut Origins,
    node: usize,
    changes: &[ChangeNo],
) {
    let Some(running) = &cluster.nodes[node].running else { return };
    origins.check_stored(&mut referee.at(cluster.now), node, running.engine.cluster(), changes);

    if origins.is_split() && !cluster.is_split {
        cluster.is_split = true;
        cluster.calm.end(cluster.now);
        cluster.trace.log(cluster.now, node, || "holds data in a second cluster".to_owned());
    }
}

/// Checks the servers that hold data outside the largest cluster, and exempts them from settling. An empty server must
/// still join one of the clusters.
pub(super) fn set_aside<D: Document>(cluster: &Cluster<D>, referee: &mut Referee) {
    let facts = &referee.facts;
    let with_data = cluster.core_engines(facts).filter(|(node, _)| !facts.tap.nodes[*node].durable.is_empty());
    let members: Vec<(usize, ClusterId)> = with_data.map(|(node, engine)| (node, engine.cluster())).collect();

    let size_of = |id: ClusterId| members.iter().filter(|(_, other)| *other == id).count();
    let Some(&(_, largest)) = members.iter().min_by_key(|(_, id)| Reverse(size_of(*id))) else { return };

    let apart: Vec<usize> = members.iter().filter(|(_, id)| *id != largest).map(|(node, _)| *node).collect();
    // A server that got another disk cannot fetch its earlier writes from another cluster.
    let may_lack_writes = |node: &usize| {
        cluster.scenario.faults.iter().any(|fault| fault.may_lose_data() && fault.kind.nodes().contains(node))
    };
    for &node in apart.iter().filter(|node| !may_lack_writes(node)) {
        let Some(running) = &cluster.nodes[node].running else { continue };
        let cx = &mut referee.at(cluster.now);
        checker::clusters::check_kept_apart(cx, node, |target| running.engine.summary(&target.id()).is_some());
    }

    let Facts { tap, ledger, unhealed, .. } = &mut referee.facts;
    for node in apart {
        unhealed.insert(node);
        for id in tap.nodes[node].submitted.iter().filter_map(|number| tap.change(*number).write) {
            ledger.excuse(id);
        }
    }
}
