//! Checks each running engine by itself, once a second.

use knot_engine::documents::Document;

use super::SERVERS_MAX;
use super::cluster::Cluster;
use crate::checker;
use crate::checker::Context;

pub(super) fn check_engines<D: Document>(cluster: &Cluster<D>, cx: &mut Context<'_>) {
    for index in 0..cluster.nodes.len() {
        if let Some(running) = &cluster.nodes[index].running {
            let queues = running.engine.queues();
            checker::queues::check_queues(cx, index, &queues);
            let all_honest = !cluster.scenario.nodes.iter().any(|node| node.hostile);
            checker::honest::check_honest(cx, index, running.engine.stats(), all_honest);
            checker::honest::check_panics(cx, index, running.engine.stats());
            let has_denied = running.engine.me().record.incarnation.refutations > 0;
            checker::counters::check_counted(cx, index, running.engine.stats(), running.tally, has_denied);
            if cluster.nodes.len() <= SERVERS_MAX {
                let me = running.engine.me().record.node;
                let others = running.engine.members().filter(|member| member.record.node != me);
                let members = others.map(|member| (member.record.node, member.status));
                checker::propagation::check_told(cx, index, &running.reported, members);
            }
        }
    }
}
