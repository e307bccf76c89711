//! Cluster health summary and partition banner.

use std::collections::BTreeSet;

use knot_node::handle::ServerEngine;
use knot_routes::api::member_status::{EVICTED, status_name};

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct MemberSummary {
    pub(crate) zone: String,
    pub(crate) state: &'static str,
    pub(crate) is_me: bool,
}

impl MemberSummary {
    fn has_departed(&self) -> bool {
        matches!(self.state, "left" | EVICTED)
    }
}

pub(crate) fn summaries(engine: &ServerEngine) -> Vec<MemberSummary> {
    let me = engine.me().record.node;
    let summary = |member: knot_engine::membership::Member| {
        let node = member.record.node;
        let state = if engine.evicted().contains(&node) { EVICTED } else { status_name(member.status) };
        MemberSummary { zone: member.record.zone.clone(), state, is_me: node == me }
    };
    engine.members().map(summary).collect()
}

/// The size of the cluster, without the servers that have left or are evicted.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct MemberCounts {
    pub(crate) known: usize,
    pub(crate) alive: usize,
    pub(crate) zones: usize,
}

impl MemberCounts {
    pub(crate) fn new(summaries: &[MemberSummary]) -> Self {
        let members = || summaries.iter().filter(|summary| !summary.has_departed());
        let alive = members().filter(|summary| summary.state == "alive").count();
        let zones: BTreeSet<&String> = members().map(|summary| &summary.zone).collect();
        Self { known: members().count(), alive, zones: zones.len() }
    }

    pub(crate) fn all_alive(&self) -> bool {
        self.alive == self.known
    }
}

/// Returns a warning unless this server is part of a majority.
pub(crate) fn partition_warning(summaries: &[MemberSummary]) -> Option<String> {
    let others = || summaries.iter().filter(|summary| !summary.is_me && !summary.has_departed());
    let all = others().count();
    // A suspect may still refute the suspicion.
    let reachable = others().filter(|summary| matches!(summary.state, "alive" | "suspect")).count();

    // This server counts too.
    let has_majority = (reachable + 1) * 2 > all + 1;
    if has_majority {
        return None;
    }

    let warning = match (reachable, all) {
        (0, 1) => "This server cannot reach the other server".to_owned(),
        (0, _) => format!("This server can reach none of the {all} other servers"),
        _ => format!("This server can reach only {reachable} of the {all} other servers"),
    };
    Some(format!("{warning}. You can keep working: changes are saved here and will sync when the servers reconnect."))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn seen(states: &[&'static str]) -> Vec<MemberSummary> {
        let summary =
            |(index, state): (usize, &&'static str)| MemberSummary { zone: "z".to_owned(), state, is_me: index == 0 };
        states.iter().enumerate().map(summary).collect()
    }

    #[test]
    fn warns_without_a_majority() {
        for states in [
            &["alive"][..],
            &["alive", "alive"],
            &["alive", "alive", "failed"],
            &["alive", "suspect", "failed"],
            &["alive", "left", "evicted"],
            &["alive", "alive", "alive", "failed", "failed"],
        ] {
            assert_eq!(partition_warning(&seen(states)), None, "{states:?}");
        }
        for (states, words) in [
            (&["alive", "failed"][..], "cannot reach the other"),
            (&["alive", "failed", "failed"], "none of the 2"),
            (&["alive", "alive", "failed", "failed"], "only 1 of the 3"),
        ] {
            assert!(partition_warning(&seen(states)).unwrap().contains(words), "{states:?}");
        }
    }

    #[test]
    fn departed_members_are_not_counted() {
        let tally = MemberCounts::new(&seen(&["alive", "alive", "failed", "left", "evicted"]));
        assert_eq!(tally, MemberCounts { known: 3, alive: 2, zones: 1 });
        assert!(!tally.all_alive());
    }
}
