//! One checker for each promise of the manual. A checker reads the scenario and the history, and nothing else.
//!
//! Each case ends in one of three ways. The promise *holds*, it is *broken*, or it would be broken but the manual names
//! an *excuse*, such as a lost disk. Excuses are counted, so that a checker cannot quietly excuse everything.

mod deletes;
mod expiry;
mod feeds;
mod kept;
mod logins;
mod merging;
mod once;
mod queries;
mod reads;
mod replicas;
mod rights;
mod shelves;
mod status;
mod windows;

use std::collections::BTreeMap;

use knot_engine::Instant;
use serde::Serialize;

use super::history::{History, Write};
use super::scenario::Swarm;
use crate::blackbox::Loss;
use crate::checker::{Invariant, Violation};
use crate::scenario::{Fault, FaultKind};

const LOST_DISK: &str = "a disk was lost";
const LISTED: &str = "the edit is listed";

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(into = "&str")]
pub(crate) enum Promise {
    InSync,
    Kept,
    Once,
    Deleted,
    Removed,
    OneValue,
    Conflicts,
    Limits,
    HeldBy,
    OwnWrites,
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
    Status,
    Trimmed,
    Own,
}

/// How the cases of one promise have ended.
#[derive(Clone, Debug, Default, Serialize)]
pub(crate) struct Cases {
    pub(crate) held: u64,
    pub(crate) broken: u64,
    pub(crate) excused: BTreeMap<&'static str, u64>,
}

#[derive(Debug, Default)]
pub(crate) struct Verdicts {
    pub(crate) cases: BTreeMap<Promise, Cases>,
    pub(crate) violations: Vec<Violation>,
}

pub(crate) fn check(swarm: &Swarm, history: &History, ended: Instant) -> Verdicts {
    let mut verdicts = Verdicts::default();
    match &history.end {
        Some(Ok(_)) => verdicts.hold(Promise::InSync),
        Some(Err((node, why))) => verdicts.breach(Promise::InSync, ended, *node, why),
        None => {}
    }
    for (name, verdict) in &history.own {
        match verdict {
            Ok(()) => verdicts.hold(Promise::Own),
            Err(why) => verdicts.breach(Promise::Own, ended, 0, &format!("{name}: {why}")),
        }
    }
    let checkers: [fn(&Swarm, &History, &mut Verdicts); 14] = [
        kept::check,
        once::check,
        deletes::check,
        replicas::check,
        reads::check,
        expiry::check,
        queries::check,
        feeds::check,
        windows::check,
        merging::check,
        rights::check,
        shelves::check,
        logins::check,
        status::check,
    ];
    checkers.iter().for_each(|check| check(swarm, history, &mut verdicts));
    verdicts
}

impl Promise {
    const fn describe(self) -> (&'static str, Invariant) {
        match self {
            Self::InSync => ("in sync", Invariant::Convergence),
            Self::Kept => ("kept or listed", Invariant::AcknowledgedKept),
            Self::Once => ("at most once", Invariant::NoPhantom),
            Self::Deleted => ("stays deleted", Invariant::DeletedStaysDeleted),
            Self::Removed => ("stays removed", Invariant::EditedAsAsked),
            Self::OneValue => ("one value", Invariant::ReplayEqual),
            Self::Conflicts => ("conflicts", Invariant::ViewsAgree),
            Self::Limits => ("limits", Invariant::EditedAsAsked),
            Self::HeldBy => ("held by", Invariant::DurableBeforeAcknowledged),
            Self::OwnWrites => ("own writes", Invariant::ReadsOwnWrites),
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
            Self::Status => ("status", Invariant::ViewsAgree),
            Self::Trimmed => ("trimmed", Invariant::HistoryBounded),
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
        other.excused.iter().for_each(|(why, count)| *self.excused.entry(why).or_default() += count);
    }

    pub(crate) fn excuses(&self) -> u64 {
        self.excused.values().sum()
    }
}

impl Verdicts {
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

/// A leaf removes its copy of a sent edit with its user's rights, and the only servers that had it can lose theirs.
/// An edit that the leaf had no chance to send to such a server has no excuse.
fn may_be_gone_from_leaf(swarm: &Swarm, history: &History, write: &Write) -> bool {
    let has_lost = |server: usize| history.losses.iter().any(|loss| loss.node == server && write.sent <= loss.until);
    let blocks = |fault: &Fault, loss: &Loss| {
        let FaultKind::Partition { left, right, .. } = &fault.kind else { return false };
        left.contains(&write.step.node)
            && right.contains(&loss.node)
            && fault.at_ms * 1_000 <= write.sent.as_micros()
            && fault.ends_at_ms().is_none_or(|ends_ms| loss.until.as_micros() <= ends_ms * 1_000)
    };
    let may_have_had = |loss: &Loss| {
        !swarm.is_leaf(loss.node) && write.sent <= loss.until && !swarm.stage.faults.iter().any(|it| blocks(it, loss))
    };
    swarm.owner(write.step.node).is_some_and(|user| history.has_restricted(user))
        && history.losses.iter().any(may_have_had)
        && history.showing(&write.step).all(|look| look.is_on_leaf || has_lost(look.node))
}

/// Names a write in a violation.
fn name(write: &Write) -> String {
    let step = &write.step;
    format!("{} {} of {}, sent to n{} at {}", step.action.name(), step.mark, step.target().id(), step.node, write.sent)
}
