//! As many other servers hold an edit as `held_by` says, and `w` succeeds only with that many.

use std::collections::BTreeSet;

use super::{LISTED, LOST_DISK, Promise, Verdicts, name};
use crate::blackbox::Loss;
use crate::swarm::history::{History, Look};
use crate::swarm::scenario::{LEASES, Swarm};

pub(super) fn check(swarm: &Swarm, history: &History, verdicts: &mut Verdicts) {
    for write in &history.writes {
        let (Some(reply), step) = (write.acknowledged(), &write.step) else { continue };
        let mut breach = |what: String| verdicts.breach(Promise::HeldBy, reply.at, step.node, &what);
        if reply.status != 202 && reply.held_by < step.w {
            breach(format!("{} meets w={} with held_by {}", name(write), step.w, reply.held_by));
        }
        // A lease can expire, and a renewal can replace its fields. So can the retry of a PUT.
        let is_put = history.writes_to(step).any(|other| other.body.is_some() && history.is_retry(other));
        if write.witnesses.is_empty() || step.collection == LEASES || is_put {
            continue;
        }
        let holds = |look: &Look| {
            look.state.as_ref().is_ok_and(|state| state.shows(step.mark))
                || look.listed.iter().flatten().any(|entry| entry.has(step))
        };
        let is_silent = |look: &Look| look.state.is_err() || look.listed.is_none();
        // A server and its replacement can both have held the edit.
        let until = write.witnesses.iter().map(|look| look.answered).max().unwrap_or(reply.at);
        // A retry is answered with what servers have confirmed for the first attempt.
        let is_retry = swarm.is_leaf(step.node) || !reply.changed;
        let first = history.writes_to(step).find(|it| it.step.mark == step.mark).filter(|_| is_retry);
        let since = first.unwrap_or(write).sent;
        let is_meanwhile = |loss: &&Loss| loss.node != step.node && (since..=until).contains(&loss.until);
        let lost = history.losses.iter().filter(is_meanwhile).count();
        let count = |counts: &dyn Fn(&Look) -> bool| {
            write.witnesses.iter().filter(|look| counts(look)).map(|look| look.node).collect::<BTreeSet<_>>().len()
        };
        if count(&holds) >= reply.held_by || history.is_deleted(step) {
            verdicts.hold(Promise::HeldBy);
        } else if !reply.changed && history.settled().is_some_and(|end| end.lists(step)) {
            verdicts.excuse(Promise::HeldBy, LISTED);
        } else if count(&|look| holds(look) || is_silent(look)) >= reply.held_by {
            verdicts.excuse(Promise::HeldBy, "a server did not answer");
        } else if count(&|look| holds(look) || is_silent(look)) + lost >= reply.held_by {
            verdicts.excuse(Promise::HeldBy, LOST_DISK);
        } else {
            breach(format!(
                "{} has held_by {}, but {} other servers hold it",
                name(write),
                reply.held_by,
                count(&holds)
            ));
        }
    }
}
