//! A machine accepts a plain read or write of a ledger, whatever has happened to its peers.
//!
//! The documents called *ledgers* only grow. A *plain* request has the admin token, and no condition, base or causal
//! token. A request without a response is no case, because faults also hit the links of clients.

use std::time::Duration;

use knot_engine::Instant;

use super::{EVER, Excuse, LATE, Promise, Verdicts, at_ms, has_outsider, may_drop_data};
use crate::scenario::{Fault, FaultKind};
use crate::swarm::history::History;
use crate::swarm::scenario::{Credential, LEDGERS, Step, Swarm, Verb};

/// A machine has restarted, or has noticed that its disk has room again, after this time.
const RECOVERS_WITHIN: Duration = Duration::from_millis(2_500);

/// A request, and the error that it has got, if any.
struct Case<'a> {
    step: &'a Step,
    sent: Instant,
    answered: Instant,
    error: Option<String>,
}

pub(super) fn check(swarm: &Swarm, history: &History, verdicts: &mut Verdicts) {
    let is_plain = |step: &Step| {
        let is_admin = step.by == Credential::Admin || swarm.is_leaf(step.node);
        step.collection == LEDGERS && is_admin && step.after.is_none() && !step.conditional && !step.based
    };

    for write in history.writes.iter().filter(|write| is_plain(&write.step) && write.step.action == Verb::Set) {
        let Some(reply) = &write.reply else { continue };
        let error = write.acknowledged().is_none().then(|| format!("{} {}", reply.status, reply.error));
        Case { step: &write.step, sent: write.sent, answered: reply.at, error }.check(swarm, history, verdicts);
    }

    for read in history.reads.iter().filter(|read| is_plain(&read.step)) {
        let error = read.lookup.state.clone().err();
        if error.as_ref().is_none_or(|why| why.starts_with(|first: char| first.is_ascii_digit())) {
            let case = Case { step: &read.step, sent: read.lookup.sent, answered: read.lookup.answered, error };
            case.check(swarm, history, verdicts);
        }
    }
}

impl Case<'_> {
    fn check(&self, swarm: &Swarm, history: &History, verdicts: &mut Verdicts) {
        let Self { step, answered, error, .. } = self;
        let Some(error) = error else { return verdicts.hold(Promise::Available) };

        let what = format!("{} of {} gets {error}", step.action.name(), step.target().id());
        verdicts.judge(Promise::Available, false, self.excuse(swarm, history), *answered, step.node, &what);
    }

    fn excuse(&self, swarm: &Swarm, history: &History) -> Excuse {
        let node = self.step.node;
        if swarm.settings.nodes_max.is_some() && self.step.action.is_write() {
            return Some("the document may be at its limit");
        }
        if swarm.scenario.faults.iter().any(|fault| self.is_hindered_by(fault)) || swarm.has_clone() {
            return Some("the machine had a fault of its own");
        }
        if swarm.steps.iter().any(|step| step.node == node && step.action == Verb::Leave) {
            return Some("the server may be leaving");
        }
        if swarm.is_leaf(node) && may_drop_data(swarm, history, node, EVER) {
            return Some("the leaf may have to fetch the document");
        }
        (swarm.trims() && has_outsider(swarm, history)).then_some(LATE)
    }

    #[expect(clippy::wildcard_enum_match_arm, reason = "the rest concern only the network or the clock")]
    fn is_hindered_by(&self, fault: &Fault) -> bool {
        if !fault.kind.nodes().contains(&self.step.node) || self.answered < at_ms(fault.at_ms) {
            return false;
        }

        let is_recent = fault.ends_at_ms().is_none_or(|ends_ms| self.sent <= at_ms(ends_ms) + RECOVERS_WITHIN);
        match fault.kind {
            FaultKind::BitRot { .. } | FaultKind::MisdirectedWrite { .. } => true,
            FaultKind::DiskFull { .. } => is_recent && self.step.action.is_write(),
            FaultKind::FsyncFails { .. }
            | FaultKind::ReadFails { .. }
            | FaultKind::CrashAtStorage { .. }
            | FaultKind::Crash { .. }
            | FaultKind::Stop { .. } => is_recent,
            _ => false,
        }
    }
}
