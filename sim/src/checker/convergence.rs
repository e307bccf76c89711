//! After faults stop, replicas and membership views converge in bounded time.

use std::collections::BTreeMap;
use std::time::Duration;

use knot_engine::documents::{Conflict, Scope};
use knot_engine::membership::{Member, Status};
use knot_engine::{ChangeHash, Etag, ScopeStatus};
use serde_json::Value;

use super::{Context, Facts, Invariant};
use crate::scenario::Target;

/// The retry interval for isolated and failed members.
const RETRY: Duration = Duration::from_secs(30);
/// Failure declarations are suspended for this time when many members seem down.
const FREEZE: Duration = Duration::from_secs(30);
/// The longest suspicion among ten servers: 6 x 4 s x log10(n).
const SUSPICION: Duration = Duration::from_secs(24);
/// Three probes with differing roots, a session and its retries.
const REPAIR: Duration = Duration::from_secs(20);

/// How long a lagging replica may stay inactive in a healthy cluster.
pub(crate) const REST: Duration = REPAIR;

/// The time allowed to settle: a retry on each side, a freeze, a suspicion, two probe rounds and a repair.
#[must_use]
pub fn settle_bound(nodes: usize) -> Duration {
    let decades = if nodes > 10 { 2 } else { 1 };
    let count = u32::try_from(nodes).unwrap_or(u32::MAX);
    2 * RETRY + FREEZE + decades * SUSPICION + 2 * count * Duration::from_secs(1) + REPAIR
}

#[derive(Debug)]
pub(crate) struct Replica {
    pub(crate) node: usize,
    pub(crate) me: Member,
    pub(crate) scopes: Vec<ScopeStatus>,
}

/// One server's view of a document.
#[derive(Clone, Debug, Default, PartialEq)]
pub(crate) struct Seen {
    /// `None` if the document never existed here.
    pub(crate) etag: Option<Etag>,
    /// `None` if it is absent or deleted.
    pub(crate) value: Option<Value>,
    /// Write ids.
    pub(crate) history: Vec<u32>,
    /// All changes, with the reason for any quarantine.
    pub(crate) changes: BTreeMap<ChangeHash, Option<String>>,
    pub(crate) conflicts: Vec<Conflict>,
    /// Whether a concurrent edit overrode a delete.
    pub(crate) revived: bool,
}

/// The first error in a server's membership view. `live` is sorted by index.
pub(crate) fn view_gap(
    facts: &Facts,
    node: usize,
    members: &[Member],
    live: &[Replica],
) -> Option<(Invariant, usize, String)> {
    let gap = |detail: String| Some((Invariant::MembershipComplete, node, detail));
    let mut seen: Vec<Option<&Member>> = vec![None; facts.zones.len()];
    for member in members {
        if let Some(node) = facts.machines.former(member.record.node) {
            if member.status <= Status::Suspect {
                return gap(format!("the machine that was n{node} is gone and is not seen as failed"));
            }
        } else if let Some(place) = facts.machines.node_of(member.record.node).and_then(|node| seen.get_mut(node)) {
            *place = Some(member);
        }
    }
    let mut live = live.iter().peekable();
    for (node, seen) in seen.into_iter().enumerate().filter(|(node, _)| !facts.outside.contains(node)) {
        match (live.next_if(|other| other.node == node), seen) {
            (Some(_), None) => return gap(format!("n{node} is running but unknown")),
            (Some(other), Some(member)) => {
                if member.status != Status::Alive {
                    return gap(format!("n{node} is running but seen as {:?}", member.status));
                }
                if member.record.boot != other.me.record.boot || member.record.addresses != other.me.record.addresses {
                    let (has, actual) = (member.record.incarnation, other.me.record.incarnation);
                    return gap(format!("n{node} has a stale record (incarnation {has}, actually {actual})"));
                }
            }
            (None, Some(member)) if member.status <= Status::Suspect => {
                return gap(format!("n{node} is dead and is seen as {:?}", member.status));
            }
            (None, _) => {}
        }
    }
    None
}

/// A server that has neither repaired nor stored for [`REST`] must be up to date.
pub(crate) fn check_rest(cx: &mut Context<'_>, node: usize, running: &[usize]) {
    // A server never receives the changes that its peers have dropped.
    if cx.facts.trimmed.is_some() {
        return;
    }
    let zone = cx.facts.zones[node].as_str();
    let may_have = |id: u32| {
        let write = cx.facts.ledger.get(id);
        write.is_some_and(|write| write.operation.target.is_held_in(zone) && cx.now.since(write.asked) >= REST)
    };
    let held = &cx.facts.tap.nodes[node].durable;
    let lacks = |other: usize| {
        let mut changes =
            cx.facts.tap.nodes[other].durable.difference(held).filter_map(|&no| cx.facts.tap.change(no).write);
        changes.find(|id| may_have(*id)).map(|id| (other, id))
    };
    if let Some((other, id)) = running.iter().find_map(|&other| lacks(other)) {
        let write = cx.facts.describe(id);
        cx.report(Invariant::Convergence, node, || {
            format!("it lacks {write}, which n{other} has, and has not repaired for {REST:?}")
        });
    }
}

pub(super) fn check_equal(
    cx: &mut Context<'_>,
    target: &Target,
    (first, one): (usize, &Seen),
    (node, other): (usize, &Seen),
) {
    if one.conflicts != other.conflicts || one.revived != other.revived {
        cx.report(Invariant::Convergence, node, || {
            let shown = |seen: &Seen| format!("{:?}, revived: {}", seen.conflicts, seen.revived);
            format!("conflicts of {} are {} here and {} on n{first}", target.id(), shown(other), shown(one))
        });
    }
    if one.etag != other.etag || one.value != other.value {
        cx.report(Invariant::Convergence, node, || {
            format!(
                "{} is {:?} {:?} here and {:?} {:?} on n{first}",
                target.id(),
                other.etag,
                other.value,
                one.etag,
                one.value
            )
        });
    }
}

/// The first difference between replicas. Document counts are compared only if `all_tried`, because invalid changes are
/// detected on read.
pub(crate) fn root_gap(replicas: &[Replica], all_tried: bool) -> Option<(Invariant, usize, String)> {
    let mut first: BTreeMap<&Scope, (usize, &ScopeStatus)> = BTreeMap::new();
    for replica in replicas {
        for scope in &replica.scopes {
            let (node, known) = *first.entry(&scope.scope).or_insert((replica.node, scope));
            let alike = if all_tried { known == scope } else { known.root == scope.root };
            if !alike {
                let detail = format!("{}: {} here, and {} on n{node}", scope.scope, held(scope), held(known));
                return Some((Invariant::Convergence, replica.node, detail));
            }
        }
    }
    None
}

pub(super) fn held(scope: &ScopeStatus) -> String {
    format!("{} documents, {} deleted, root {:.8}", scope.documents, scope.deleted, scope.root)
}
