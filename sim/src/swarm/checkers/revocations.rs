//! The laws of `docs/operate/revocation.md`: only a grant that has seen a revocation undoes it.
//!
//! The checker knows nothing of how servers merge. A grant that was acknowledged before a revocation was sent cannot
//! have seen it, and a grant after the final sync has seen all.

use super::{Excuse, LOST_DISK, Promise, Verdicts};
use crate::swarm::history::History;
use crate::swarm::history::revocations::{Probe, RightChange};
use crate::swarm::scenario::{Revocable, Verb};

pub(super) fn check(history: &History, verdicts: &mut Verdicts) {
    for probe in &history.revocations.probes {
        let Probe { kind, node, at, is_allowed, .. } = *probe;
        if kind == Revocable::Guard {
            verdicts.judge(Promise::Revoked, !is_allowed, None, at, node, "a sign-on has passed without a factor");
        } else if probe.follows_grant {
            let what = format!("the right {} stays away although it was given again", kind.name());
            verdicts.judge(Promise::Revoked, is_allowed, None, at, node, &what);
        } else {
            check_stays_revoked(history, probe, verdicts);
        }
    }
}

fn check_stays_revoked(history: &History, probe: &Probe, verdicts: &mut Verdicts) {
    let changes = |verb: Verb| {
        let all = history.revocations.changes.iter();
        all.filter(move |change| change.step.action == verb && change.step.revocable() == Some(probe.kind))
    };
    let grants: Vec<&RightChange> = changes(Verb::Give).filter(|grant| grant.session == probe.session).collect();

    for revocation in changes(Verb::Revoke).filter(|revocation| revocation.acknowledged.is_some()) {
        if grants.iter().any(|grant| grant.acknowledged.unwrap_or(grant.sent) >= revocation.sent) {
            continue;
        }

        let RightChange { step, sent, .. } = revocation;
        let what = format!("the right {}, which n{} has revoked at {sent}, is back", step.key, step.node);
        let excuse = excuse(history, revocation, &grants);
        verdicts.judge(Promise::Revoked, !probe.is_allowed, excuse, probe.at, probe.node, &what);
    }
}

fn excuse(history: &History, revocation: &RightChange, grants: &[&RightChange]) -> Excuse {
    let stored = revocation.acknowledged.unwrap_or(revocation.sent);
    if history.losses.iter().any(|loss| loss.overlaps(revocation.step.node, revocation.sent, stored)) {
        return Some(LOST_DISK);
    }
    grants.iter().any(|grant| grant.acknowledged.is_none()).then_some("an unanswered grant may have come later")
}
