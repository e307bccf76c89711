//! A server that holds data stays in its cluster and keeps that data. No change passes between two clusters.
//!
//! A server with `own_cluster` founds a cluster of its own, and adopts the others' if it is still empty when they meet.
//! If a client writes to it first, the run *splits*: two clusters hold data, and they must stay apart for good.

use std::collections::{BTreeMap, BTreeSet};

use knot_engine::ClusterId;

use super::{Context, Invariant};
use crate::models::ledger::Outcome;
use crate::models::tap::ChangeNo;
use crate::scenario::Target;

/// The cluster in which each change was made.
#[derive(Debug, Default)]
pub(crate) struct Origins {
    by_change: BTreeMap<ChangeNo, ClusterId>,
    clusters: BTreeSet<ClusterId>,
}

impl Origins {
    /// Whether several clusters have held data.
    pub(crate) fn is_split(&self) -> bool {
        self.clusters.len() > 1
    }

    /// Checks the changes that a member of `cluster` stores.
    pub(crate) fn check_stored(&mut self, cx: &mut Context<'_>, node: usize, cluster: ClusterId, changes: &[ChangeNo]) {
        for &number in changes {
            let change = cx.facts.tap.change(number);
            if change.author.is_none() && !change.is_forged {
                continue;
            }
            self.clusters.insert(cluster);

            // A hostile member sends its forgeries to any server.
            if change.is_forged {
                continue;
            }
            let origin = *self.by_change.entry(number).or_insert(cluster);
            if origin != cluster {
                let hash = change.hash;
                cx.report(Invariant::ScopeEntitlement, node, || {
                    format!("it stores {hash}, a change of another cluster")
                });
            }
        }
    }
}

/// Checks a server that has just adopted a cluster.
pub(crate) fn check_adoption(cx: &mut Context<'_>, node: usize) {
    // A purge can leave a server empty again.
    if cx.facts.trimmed.is_some() {
        return;
    }

    if let Some(&number) = cx.facts.tap.nodes[node].durable.first() {
        let hash = cx.facts.tap.change(number).hash;
        cx.report(Invariant::ScopeEntitlement, node, || format!("it adopts a cluster although it holds {hash}"));
    }
}

/// Checks that a server outside the main cluster still has the writes that it has acknowledged. `knows` tells whether
/// it lists a document.
pub(crate) fn check_kept_apart(cx: &mut Context<'_>, node: usize, knows: impl Fn(&Target) -> bool) {
    if cx.facts.trimmed.is_some() {
        return;
    }

    let facts = cx.facts;
    for write in facts.ledger.writes().filter(|write| write.operation.node == node && !write.excused) {
        if !matches!(write.outcome, Outcome::Acknowledged { changed: true, .. }) {
            continue;
        }

        let id = write.operation.id;
        let number = facts.tap.number_of_write(id);
        let is_stored = number.is_some_and(|number| facts.tap.nodes[node].durable.contains(&number));
        if !is_stored || !knows(&write.operation.target) {
            cx.report(Invariant::AcknowledgedKept, node, || format!("its own cluster lacks {}", facts.describe(id)));
        }
    }
}
