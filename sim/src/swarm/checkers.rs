//! One checker for each promise of the manual. A checker reads the scenario and the history, and nothing else.
//!
//! Each case ends in one of three ways. The promise *holds*, it is *broken*, or it would be broken but the manual names
//! an *excuse*, such as a lost disk. Excuses are counted, so that a checker cannot quietly excuse everything.
//!
//! The documents called *shelves* have a schema and a quota.

mod access;
mod accounts;
mod administration;
mod applied;
mod availability;
mod clocks;
mod completeness;
mod credentials;
mod deletes;
mod expiry;
mod feeds;
mod kept;
mod keys;
mod large;
mod leaf_logins;
mod logins;
mod merging;
mod once;
pub(crate) mod operations;
mod prices;
mod queries;
mod reads;
mod replicas;
mod retirement;
mod revocations;
mod rights;
mod settling;
mod shelves;
pub(crate) mod spaces;
mod status;
mod visible;
mod windows;

use std::collections::BTreeMap;

use clap::ValueEnum;
use knot_engine::Instant;
use serde::Serialize;

use super::history::{History, NotInSync, WorkloadResult, Write};
use super::scenario::{JOBS, LEASES, LEDGERS, Swarm, Verb};
use crate::checker::{Invariant, Violation};
use crate::harness::{Loss, at_ms};
use crate::scenario::{Fault, FaultKind};

const LOST_DISK: &str = "a disk was lost";
const LOST_RIGHT: &str = "the leaf's user has lost a right";
const LATE: &str = "the edit may be late";
const LISTED: &str = "the edit is listed";
/// A time after the end of every run.
const EVER: Instant = Instant::from_micros(u64::MAX);

/// Why a promise does not apply to a case, if there is such a reason.
type Excuse = Option<&'static str>;

/// A guarantee of the manual. `docs/reference/simulator-checks.md` states each one.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, ValueEnum)]
#[serde(into = "&str")]
pub(crate) enum Promise {
    InSync,
    SettlesInTime,
    Available,
    Kept,
    Once,
    Applied,
    Deleted,
    Removed,
    OneValue,
    Conflicts,
    Limits,
    HeldBy,
    OwnWrites,
    StaysVisible,
    TokenShows,
    TokenArrives,
    NeverEarly,
    ExpiresInTime,
    DeadlineKept,
    Totals,
    Queries,
    Feeds,
    Expiries,
    Readers,
    Writers,
    Granted,
    Schemas,
    Quotas,
    Factors,
    SignOn,
    Revoked,
    NoMoreAccess,
    NoLessAccess,
    Accounts,
    Spaces,
    Status,
    Complete,
    NoFalseAlarm,
    Trimmed,
    Retirement,
    LargeValues,
    RemovedKey,
    ValidUntilExpiry,
    ValidNoLonger,
    Own,
}

/// How the cases of one promise have ended.
#[derive(Clone, Debug, Default, Serialize)]
pub(crate) struct Cases {
    pub(crate) held: u64,
    pub(crate) broken: u64,
    /// The number of cases for each excuse.
    pub(crate) excused: BTreeMap<&'static str, u64>,
}

/// The results of all checkers for one run.
#[derive(Debug, Default)]
pub(crate) struct Verdicts {
    pub(crate) cases: BTreeMap<Promise, Cases>,
    pub(crate) violations: Vec<Violation>,
}

/// Runs all checkers. `ended` is when the run has ended.
pub(crate) fn check(swarm: &Swarm, history: &History, ended: Instant) -> Verdicts {
    let mut verdicts = Verdicts::default();
    match &history.end {
        Some(Ok(_)) => verdicts.hold(Promise::InSync),
        Some(Err(NotInSync { node, why })) => verdicts.breach(Promise::InSync, ended, *node, why),
        None => {}
    }
    for WorkloadResult { name, result } in &history.own {
        match result {
            Ok(()) => verdicts.hold(Promise::Own),
            Err(why) => verdicts.breach(Promise::Own, ended, 0, &format!("{name}: {why}")),
        }
    }

    settling::check(swarm, history, &mut verdicts);
    availability::check(swarm, history, &mut verdicts);
    kept::check(swarm, history, &mut verdicts);
    once::check(swarm, history, &mut verdicts);
    applied::check(swarm, history, &mut verdicts);
    deletes::check(swarm, history, &mut verdicts);
    replicas::check(swarm, history, &mut verdicts);
    reads::check(swarm, history, &mut verdicts);
    visible::check(swarm, history, &mut verdicts);
    expiry::check(swarm, history, &mut verdicts);
    queries::check(history, &mut verdicts);
    feeds::check(swarm, history, &mut verdicts);
    windows::check(swarm, history, &mut verdicts);
    merging::check(swarm, history, &mut verdicts);
    rights::check(swarm, history, &mut verdicts);
    shelves::check(swarm, history, &mut verdicts);
    prices::check(history, &mut verdicts);
    logins::check(swarm, history, &mut verdicts);
    leaf_logins::check(swarm, history, &mut verdicts);
    revocations::check(history, &mut verdicts);
    access::check(swarm, history, &mut verdicts);
    accounts::check(swarm, history, ended, &mut verdicts);
    large::check(history, &mut verdicts);
    keys::check(swarm, history, &mut verdicts);
    credentials::check(swarm, history, &mut verdicts);
    spaces::check(swarm, history, ended, &mut verdicts);
    status::check(swarm, history, &mut verdicts);
    retirement::check(swarm, history, &mut verdicts);
    completeness::check(swarm, history, &mut verdicts);
    verdicts
}

impl Promise {
    /// The promises that knot's own workloads test.
    pub(crate) fn built_in() -> impl Iterator<Item = Self> {
        Self::value_variants().iter().copied().filter(|promise| *promise != Self::Own)
    }

    /// Whether the scenario has the requests that a case needs. Its faults can still prevent one.
    pub(crate) fn may_have_case(self, swarm: &Swarm) -> bool {
        let has = |verb: Verb| swarm.has_step(|other| other == verb);
        let uses = |collection: &str| swarm.steps.iter().any(|step| step.collection == collection);
        match self {
            Self::InSync | Self::SettlesInTime | Self::Kept | Self::Once | Self::OneValue | Self::Own => true,

            // One kind of request is enough.
            Self::Deleted => has(Verb::Delete),
            Self::Removed | Self::Conflicts => has(Verb::Remove),
            Self::NeverEarly | Self::ExpiresInTime | Self::DeadlineKept => has(Verb::Renew),
            Self::Totals => has(Verb::Increment),
            Self::Queries => has(Verb::Query),
            Self::Feeds => has(Verb::Follow),
            Self::Readers | Self::Writers | Self::Granted => has(Verb::Note),
            Self::Schemas | Self::Quotas => has(Verb::Stock),
            Self::Factors | Self::SignOn => has(Verb::SignOn),
            Self::Revoked => has(Verb::Revoke),
            Self::NoMoreAccess | Self::NoLessAccess => has(Verb::Access),
            Self::Accounts => has(Verb::CreateUser),
            Self::Status | Self::Complete | Self::NoFalseAlarm => has(Verb::Status),
            Self::RemovedKey => has(Verb::Probe),
            Self::ValidUntilExpiry | Self::ValidNoLonger => has(Verb::Present),

            // A request needs a certain collection or option.
            Self::OwnWrites | Self::TokenArrives | Self::StaysVisible | Self::Available => uses(LEDGERS),
            Self::TokenShows => swarm.steps.iter().any(|step| step.after.is_some() && step.collection == LEDGERS),
            Self::Expiries => has(Verb::Follow) && uses(LEASES),
            Self::HeldBy => swarm.steps.iter().any(|step| step.w > 0),
            Self::LargeValues => swarm.steps.iter().any(|step| step.bytes > 0),
            Self::Spaces => swarm.has_spaces(),

            // The servers need a certain setting.
            Self::Limits => swarm.settings.nodes_max.is_some() && (has(Verb::Remove) || has(Verb::Extend)),
            Self::Trimmed => swarm.trims() && has(Verb::History),
            Self::Applied => swarm.settings.applies && swarm.has_leaves() && has(Verb::Withdraw),
            Self::Retirement => {
                // The checker cannot tell the operator's removals from those of a server.
                let only_servers_remove =
                    swarm.settings.retires && swarm.scenario.bounds.force_leave_after_ms.is_none();
                let keeps_majority_without_one = swarm.servers().count() > 2;
                only_servers_remove && keeps_majority_without_one
            }
        }
    }

    /// The promise's name, and the invariant under which a report lists its violations.
    const fn describe(self) -> (&'static str, Invariant) {
        match self {
            Self::InSync => ("in sync", Invariant::Convergence),
            Self::SettlesInTime => ("settles in time", Invariant::Convergence),
            Self::Available => ("available", Invariant::Answered),
            Self::Kept => ("kept or listed", Invariant::AcknowledgedKept),
            Self::Once => ("at most once", Invariant::NoPhantom),
            Self::Applied => ("applied", Invariant::AcknowledgedKept),
            Self::Deleted => ("stays deleted", Invariant::DeletedStaysDeleted),
            Self::Removed => ("stays removed", Invariant::EditedAsAsked),
            Self::OneValue => ("one value", Invariant::ReplayEqual),
            Self::Conflicts => ("conflicts", Invariant::ViewsAgree),
            Self::Limits => ("limits", Invariant::EditedAsAsked),
            Self::HeldBy => ("held by", Invariant::DurableBeforeAcknowledged),
            Self::OwnWrites => ("own writes", Invariant::ReadsOwnWrites),
            Self::StaysVisible => ("stays visible", Invariant::ReadsOwnWrites),
            Self::TokenShows => ("token shows", Invariant::CausalReads),
            Self::TokenArrives => ("token arrives", Invariant::Answered),
            Self::NeverEarly => ("never early", Invariant::EditedAsAsked),
            Self::ExpiresInTime => ("expires in time", Invariant::SpreadInTime),
            Self::Queries => ("queries", Invariant::ViewsAgree),
            Self::Feeds => ("feeds", Invariant::FeedComplete),
            Self::DeadlineKept => ("deadline kept", Invariant::EditedAsAsked),
            Self::Totals => ("totals", Invariant::EditedAsAsked),
            Self::Expiries => ("expiries", Invariant::FeedComplete),
            Self::Readers => ("readers", Invariant::ScopeEntitlement),
            Self::Writers => ("writers", Invariant::NoPhantom),
            Self::Granted => ("granted", Invariant::Convergence),
            Self::Schemas => ("schemas", Invariant::EditedAsAsked),
            Self::Quotas => ("quotas", Invariant::EditedAsAsked),
            Self::Factors => ("factors", Invariant::ScopeEntitlement),
            Self::SignOn => ("sign-on", Invariant::ScopeEntitlement),
            Self::Revoked => ("stays revoked", Invariant::Accounts),
            Self::NoMoreAccess => ("no more access", Invariant::ScopeEntitlement),
            Self::NoLessAccess => ("no less access", Invariant::Accounts),
            Self::Accounts => ("accounts", Invariant::Accounts),
            Self::Spaces => ("spaces", Invariant::Spaces),
            Self::Status => ("status", Invariant::ViewsAgree),
            Self::Complete => ("complete", Invariant::ViewsAgree),
            Self::NoFalseAlarm => ("no false alarm", Invariant::ViewsAgree),
            Self::Trimmed => ("trimmed", Invariant::HistoryBounded),
            Self::Retirement => ("retirement", Invariant::ViewsAgree),
            Self::LargeValues => ("large values", Invariant::EditedAsAsked),
            Self::RemovedKey => ("removed key", Invariant::ScopeEntitlement),
            Self::ValidUntilExpiry => ("valid until expiry", Invariant::Accounts),
            Self::ValidNoLonger => ("valid no longer", Invariant::ScopeEntitlement),
            Self::Own => ("own workload", Invariant::EditedAsAsked),
        }
    }
}

impl From<Promise> for &'static str {
    fn from(promise: Promise) -> Self {
        promise.describe().0
    }
}

impl Cases {
    pub(crate) fn add(&mut self, other: &Self) {
        self.held += other.held;
        self.broken += other.broken;
        for (&why, count) in &other.excused {
            *self.excused.entry(why).or_default() += count;
        }
    }

    pub(crate) fn excuses(&self) -> u64 {
        self.excused.values().sum()
    }
}

impl Verdicts {
    /// Counts one case. The excuse applies only if the promise does not hold, and `what` describes the violation.
    fn judge(&mut self, promise: Promise, holds: bool, excuse: Excuse, at: Instant, node: usize, what: &str) {
        match excuse {
            _ if holds => self.hold(promise),
            Some(why) => self.excuse(promise, why),
            None => self.breach(promise, at, node, what),
        }
    }

    fn hold(&mut self, promise: Promise) {
        self.cases.entry(promise).or_default().held += 1;
    }

    fn excuse(&mut self, promise: Promise, why: &'static str) {
        *self.cases.entry(promise).or_default().excused.entry(why).or_default() += 1;
    }

    fn breach(&mut self, promise: Promise, at: Instant, node: usize, what: &str) {
        self.cases.entry(promise).or_default().broken += 1;
        let (name, invariant) = promise.describe();
        self.violations.push(Violation { invariant, at_us: at.as_micros(), node, detail: format!("[{name}] {what}") });
    }
}

/// Whether the cluster can have gone on without waiting for one of its servers.
fn has_outsider(swarm: &Swarm, history: &History) -> bool {
    has_operator_removed(swarm, history)
        || swarm.settings.retires
        || swarm.servers().any(|server| swarm.starts_late(server))
        || swarm.scenario.faults.iter().any(|fault| matches!(fault.kind, FaultKind::Evict { .. }))
}

/// Whether the operator can have force-left a member, or has replaced a disk.
fn has_operator_removed(swarm: &Swarm, history: &History) -> bool {
    history.force_leaves > 0 || swarm.has_step(|verb| verb == Verb::ForceLeave) || !history.losses.is_empty()
}

/// Whether the machine can have had a reason to drop data by `until`: a trim or purge, a lost disk, a lost right, or a
/// dropped collection.
fn may_drop_data(swarm: &Swarm, history: &History, node: usize, until: Instant) -> bool {
    // A leaf also drops what its cluster has lost.
    let concerns_machine = |loss: &Loss| loss.node == node || (swarm.is_leaf(node) && !swarm.is_leaf(loss.node));
    swarm.trims()
        || history.losses.iter().any(|loss| concerns_machine(loss) && loss.until <= until)
        || is_restricted_leaf(swarm, history, node, until)
        || has_dropped_jobs(history, node)
}

/// Whether the machine can have listed the write, and then lost that entry with its disk at or after `from`.
fn may_have_lost_entry(swarm: &Swarm, history: &History, write: &Write, from: Instant) -> bool {
    let node = write.step.node;
    let can_list = swarm.trims() || swarm.is_leaf(node);
    can_list && history.may_have_lost_list(write) && history.has_lost_disk_since(node, from)
}

/// Whether the machine is a leaf whose user has lost a right by `until`.
fn is_restricted_leaf(swarm: &Swarm, history: &History, node: usize, until: Instant) -> bool {
    swarm.owner(node).is_some_and(|user| history.has_restricted(user, until))
}

/// Whether a leaf's write can have vanished both from the leaf and from all servers that had received it.
fn may_be_gone_from_leaf(swarm: &Swarm, history: &History, write: &Write) -> bool {
    // The final state does not show what such a leaf has yet to send.
    if history.may_stay_offline(swarm, write.step.node) {
        return true;
    }

    // A leaf removes its copy of a sent edit when it drops the collection, or its user loses the right to it.
    let is_deselected = write.step.collection == JOBS && has_dropped_jobs(history, write.step.node);
    let is_restricted = is_restricted_leaf(swarm, history, write.step.node, EVER);
    if !is_deselected && (!is_restricted || is_rescued_by_leaf(swarm, history, write)) {
        return false;
    }

    // The leaf must have had a chance to send the edit to a server that then lost its disk.
    let mut server_losses = history.losses.iter().filter(|loss| !swarm.is_leaf(loss.node) && write.sent <= loss.until);
    if server_losses.all(|loss| swarm.scenario.faults.iter().any(|fault| blocks_until_loss(fault, write, loss))) {
        return false;
    }

    history.showing(&write.step).all(|lookup| lookup.is_on_leaf || history.has_lost_disk_since(lookup.node, write.sent))
}

fn has_dropped_jobs(history: &History, leaf: usize) -> bool {
    history.operator_actions.iter().any(|action| action.step.action == Verb::Deselect && action.step.node == leaf)
}

/// Whether the only loss is one restore of the cluster, and the leaf's user had all rights from the write until then.
/// The leaf then learns that the cluster lacks its changes, and lists its documents before it removes them.
fn is_rescued_by_leaf(swarm: &Swarm, history: &History, write: &Write) -> bool {
    let mut restores = history.operator_actions.iter().filter(|action| action.step.action == Verb::RestoreCluster);
    let (Some(restore), Some(user)) = (restores.next(), swarm.owner(write.step.node)) else { return false };

    // A trim can hide what the cluster lacks.
    let is_only_loss = history.losses.len() == swarm.servers().count() && !swarm.trims();
    is_only_loss && write.sent < restore.at && !history.has_restricted_between(user, write.sent, restore.at)
}

/// Whether the fault partitions the write's machine from the machine of the loss, from the write until the loss.
fn blocks_until_loss(fault: &Fault, write: &Write, loss: &Loss) -> bool {
    let FaultKind::Partition { left, right, .. } = &fault.kind else { return false };
    left.contains(&write.step.node)
        && right.contains(&loss.node)
        && at_ms(fault.at_ms) <= write.sent
        && fault.ends_at_ms().is_none_or(|ends_ms| loss.until <= at_ms(ends_ms))
}

/// Names a write in a violation. The page finds the write by this text.
pub(super) fn name(write: &Write) -> String {
    let step = &write.step;
    format!("{} {} of {}, sent to n{} at {}", step.action.name(), step.mark, step.target().id(), step.node, write.sent)
}
