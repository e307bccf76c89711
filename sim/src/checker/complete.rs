//! A server that has missed a member's end does not call itself complete without that member's writes.
//!
//! A server is *absent* if it went down while it took the member for alive. It cannot vouch for the member's last
//! writes, so it must get them from a server that can. It therefore needs each write that all other servers had when
//! the member went down. If there are no others, it needs all of them.

use std::collections::{BTreeMap, BTreeSet};

use knot_engine::documents::Scope;
use knot_engine::{Instant, NodeId};

use super::awaited::SAVED_WITHIN;
use super::{Context, Facts, Invariant};
use crate::models::tap::ChangeNo;

#[derive(Debug, Default)]
pub(crate) struct Absences {
    /// Since when each machine's server has taken each member for alive.
    alive_since: BTreeMap<(usize, NodeId), Instant>,
    /// The machines that are down, with the members that each took for alive.
    down: BTreeMap<usize, BTreeSet<NodeId>>,
    /// What the absent servers need, by the machine of the member that is down.
    missed: BTreeMap<usize, Vec<Missed>>,
}

/// A write that an absent server needs to be complete.
#[derive(Debug)]
struct Missed {
    node: usize,
    number: ChangeNo,
    write: u32,
    scope: Scope,
    /// When its author went down.
    since: Instant,
}

impl Absences {
    pub(crate) fn on_member(&mut self, node: usize, member: NodeId, is_alive: bool, now: Instant) {
        if is_alive {
            self.alive_since.entry((node, member)).or_insert(now);
        } else {
            self.alive_since.remove(&(node, member));
        }
    }

    pub(crate) fn on_start(&mut self, node: usize) {
        self.down.remove(&node);
        // The member's writes are ordinary lag from now on.
        self.missed.remove(&node);
    }

    pub(crate) fn on_process_end(&mut self, facts: &Facts, node: usize, now: Instant) {
        self.missed.insert(node, self.missed_writes(facts, node, now));

        let saved =
            self.alive_since.iter().filter(|((at, _), since)| *at == node && now.since(**since) >= SAVED_WITHIN);
        self.down.insert(node, saved.map(|((_, member), _)| *member).collect());
    }

    /// The changes by the server on `author` that only absent servers lack.
    fn missed_writes(&self, facts: &Facts, author: usize, now: Instant) -> Vec<Missed> {
        let member = facts.machines.server_on(author);
        let is_absent = |node: &usize| self.down.get(node).is_some_and(|alive| alive.contains(&member));
        if !self.down.keys().any(is_absent) {
            return Vec::new();
        }

        let mut missed = Vec::new();
        for &number in &facts.tap.nodes[author].durable {
            let change = facts.tap.change(number);
            let Some(write) = change.write.and_then(|id| facts.ledger.get(id)) else { continue };
            let target = &write.operation.target;

            let holders = (0..facts.zones.len()).filter(|node| target.is_held_in(&facts.zones[*node]));
            let lacking: Vec<usize> =
                holders.filter(|node| !facts.tap.nodes[*node].durable.contains(&number)).collect();
            if change.author != Some(member) || !lacking.iter().all(is_absent) {
                continue;
            }
            for node in lacking {
                missed.push(Missed { node, number, write: write.operation.id, scope: target.scope(), since: now });
            }
        }
        missed
    }

    /// Judges a server that calls the scope complete.
    pub(crate) fn check_all_clear(&self, cx: &mut Context<'_>, node: usize, scope: &Scope) {
        let facts = cx.facts;
        // An old disk vouches for what it has lost, and a late change may await its replay.
        let Some(trimmed) = facts.trimmed.as_ref().filter(|trimmed| !trimmed.has_outsider) else { return };
        let server = facts.machines.server_on(node);

        for (author, missed) in &self.missed {
            let member = facts.machines.server_on(*author);
            let lacked = missed.iter().find(|missed| {
                missed.node == node
                    && missed.scope == *scope
                    && trimmed.awaited.has_awaited(node, member, missed.since)
                    && !trimmed.lasting.has_reached(facts, server, missed.number)
            });
            if let Some(Missed { write, .. }) = lacked {
                let detail = || format!("it calls {scope} complete, but lacks {}", facts.describe(*write));
                cx.report(Invariant::ViewsAgree, node, detail);
            }
        }
    }

    /// Whether any server can owe an answer to [`Self::check_all_clear`].
    pub(crate) fn has_missed_writes(&self) -> bool {
        self.missed.values().any(|missed| !missed.is_empty())
    }
}
