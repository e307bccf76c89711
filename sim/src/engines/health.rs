//! Checks each running engine by itself, once a second.

use knot_engine::documents::Document;

use super::SERVERS_MAX;
use super::cluster::Cluster;
use crate::checker;
use crate::checker::Context;

pub(super) fn check_engines<D: Document>(cluster: &Cluster<D>, cx: &mut Context<'_>) {
    let all_honest = !cluster.scenario.nodes.iter().any(|node| node.hostile);
    for node in &cluster.nodes {
        let Some(running) = &node.running else { continue };
        let engine = &running.engine;

        checker::queues::check_queues(cx, node.index, &engine.queues());
        checker::honest::check_honest(cx, node.index, engine.stats(), all_honest);
        checker::honest::check_panics(cx, node.index, engine.stats());
        let has_refuted = engine.me().record.incarnation.refutations > 0;
        checker::counters::check_counted(cx, node.index, engine.stats(), running.tally, has_refuted);

        if cluster.nodes.len() <= SERVERS_MAX {
            let me = engine.me().record.node;
            let others = engine.members().filter(|member| member.record.node != me);
            let members = others.map(|member| (member.record.node, member.status));
            checker::propagation::check_member_events(cx, node.index, &running.reported, members);
        }
    }
}
