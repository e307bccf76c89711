//! After faults stop, replicas and membership views converge in bounded time.
//!
//! The cluster has *settled* once they have. A *view* is the member table of one server. The runner polls [`view_gap`]
//! and [`root_gap`] until they find no difference or the deadline passes, and then compares each document.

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
pub(crate) const STALL_MAX: Duration = REPAIR;

/// The time allowed to settle: a retry on each side, a freeze, a suspicion, two probe rounds and a repair.
#[must_use]
pub fn settle_bound(nodes: usize) -> Duration {
    // This approximates the factor log10(n) of the suspicion timeout.
    let suspicion_factor = if nodes > 10 { 2 } else { 1 };
    let count = u32::try_from(nodes).unwrap_or(u32::MAX);
    2 * RETRY + FREEZE + suspicion_factor * SUSPICION + 2 * count * Duration::from_secs(1) + REPAIR
}

/// A reason why the cluster has not settled yet. It becomes a violation if it outlasts the time allowed.
#[derive(Debug)]
pub(crate) struct Gap {
    pub(crate) invariant: Invariant,
    pub(crate) node: usize,
    pub(crate) detail: String,
}

impl Gap {
    pub(crate) fn report(self, cx: &mut Context<'_>) {
        cx.report(self.invariant, self.node, || self.detail);
    }
}

/// What a running server says about itself and its scopes.
#[derive(Debug)]
pub(crate) struct ReplicaStatus {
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
    /// The ids of the writes in its history.
    pub(crate) history: Vec<u32>,
    /// All changes, with the reason for any quarantine.
    pub(crate) changes: BTreeMap<ChangeHash, Option<String>>,
    pub(crate) conflicts: Vec<Conflict>,
    /// Whether a concurrent edit overrode a delete.
    pub(crate) revived: bool,
}

/// The reads at the end of a run: for each document, every replica's index and what it returned.
pub(crate) type FinalReads = BTreeMap<Target, Vec<(usize, Seen)>>;

/// The first error in a server's membership view. `live` is sorted by index.
pub(crate) fn view_gap(facts: &Facts, node: usize, members: &[Member], live: &[ReplicaStatus]) -> Option<Gap> {
    let detail = view_error(facts, members, live)?;
    Some(Gap { invariant: Invariant::MembershipComplete, node, detail })
}

fn view_error(facts: &Facts, members: &[Member], live: &[ReplicaStatus]) -> Option<String> {
    let mut by_node: Vec<Option<&Member>> = vec![None; facts.zones.len()];
    for member in members {
        if let Some(node) = facts.machines.former(member.record.node) {
            if member.status <= Status::Suspect {
                return Some(format!("the machine that was n{node} is gone and is not seen as failed"));
            }
        } else if let Some(node) = facts.machines.node_of(member.record.node)
            && let Some(entry) = by_node.get_mut(node)
        {
            *entry = Some(member);
        }
    }

    let mut live = live.iter().peekable();
    for (node, seen) in by_node.into_iter().enumerate() {
        if facts.unhealed.contains(&node) {
            continue;
        }
        let error = match live.next_if(|replica| replica.node == node) {
            Some(replica) => error_about_running(node, seen, &replica.me),
            None => error_about_dead(node, seen),
        };
        if error.is_some() {
            return error;
        }
    }
    None
}

/// A view must list a running server as alive, with the record of its current process.
fn error_about_running(node: usize, seen: Option<&Member>, actual: &Member) -> Option<String> {
    let Some(seen) = seen else { return Some(format!("n{node} is running but unknown")) };
    if seen.status != Status::Alive {
        return Some(format!("n{node} is running but seen as {:?}", seen.status));
    }

    if seen.record.boot != actual.record.boot || seen.record.addresses != actual.record.addresses {
        let stale = seen.record.incarnation;
        let current = actual.record.incarnation;
        return Some(format!("n{node} has a stale record (incarnation {stale}, actually {current})"));
    }
    None
}

/// A view must list a dead server as failed or left, or not at all.
fn error_about_dead(node: usize, seen: Option<&Member>) -> Option<String> {
    let status = seen?.status;
    if status <= Status::Suspect { Some(format!("n{node} is dead and is seen as {status:?}")) } else { None }
}

/// A server that has neither repaired nor stored for [`STALL_MAX`] must be up to date.
pub(crate) fn check_stalled(cx: &mut Context<'_>, node: usize, running: &[usize]) {
    // A server never receives the changes that its peers have dropped.
    if cx.facts.trimmed.is_some() {
        return;
    }

    for &other in running {
        if let Some(id) = overdue_write(cx, node, other) {
            let write = cx.facts.describe(id);
            cx.report(Invariant::Convergence, node, || {
                format!("it lacks {write}, which n{other} has, and has not repaired for {STALL_MAX:?}")
            });
            return;
        }
    }
}

/// A write that `other` has stored, and that `node` should have received by now.
fn overdue_write(cx: &Context<'_>, node: usize, other: usize) -> Option<u32> {
    let Facts { tap, ledger, zones, .. } = cx.facts;
    let missing = tap.nodes[other].durable.difference(&tap.nodes[node].durable);
    missing.filter_map(|&number| tap.change(number).write).find(|&id| {
        let Some(write) = ledger.get(id) else { return false };
        write.operation.target.is_held_in(&zones[node]) && cx.now.since(write.asked) >= STALL_MAX
    })
}

/// Checks that two servers, each given with its read, agree on a document.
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

/// The first difference between replicas. Document counts are compared only if `all_verified`, because a server detects
/// some forged changes only when it reads their document.
pub(crate) fn root_gap(replicas: &[ReplicaStatus], all_verified: bool) -> Option<Gap> {
    let mut first: BTreeMap<&Scope, (usize, &ScopeStatus)> = BTreeMap::new();
    for replica in replicas {
        for scope in &replica.scopes {
            let (node, known) = *first.entry(&scope.scope).or_insert((replica.node, scope));
            let is_equal = if all_verified { known == scope } else { known.root == scope.root };
            if !is_equal {
                let detail = format!(
                    "{}: {} here, and {} on n{node}",
                    scope.scope,
                    describe_scope(scope),
                    describe_scope(known)
                );
                return Some(Gap { invariant: Invariant::Convergence, node: replica.node, detail });
            }
        }
    }
    None
}

/// Describes a scope for a report.
pub(super) fn describe_scope(scope: &ScopeStatus) -> String {
    format!("{} documents, {} deleted, root {:.8}", scope.documents, scope.deleted, scope.root)
}
