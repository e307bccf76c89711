//! What a server says about its cluster is true: a peer that it agreed with has its earlier writes. And leaves do not
//! keep a healthy cluster from trimming.

use std::time::Duration;

use super::{Promise, Verdicts, reads};
use crate::swarm::history::{Claim, History, Write};
use crate::swarm::scenario::Swarm;

/// More than the retention and the rounds of stability take.
const TRIMMED_WITHIN: Duration = Duration::from_secs(12);
/// More than any run keeps.
const VERSIONS: u64 = 12;

pub(super) fn check(swarm: &Swarm, history: &History, verdicts: &mut Verdicts) {
    for Claim { step, agreed, look } in &history.claims {
        let is_earlier = |write: &&Write| {
            write.step.node == step.node
                && write.acknowledged().is_some_and(|reply| reply.changed && reply.at < *agreed)
        };
        // The name of a replaced peer stands for two members.
        let is_same_peer = history.losses.iter().all(|loss| loss.node != look.node || look.answered < loss.until);
        for write in history.writes_to(step).filter(is_earlier).filter(|_| is_same_peer) {
            reads::check_shown(swarm, history, Promise::Status, write, look, verdicts);
        }
    }
    for (step, at, trimmed) in history.trimmed.iter().filter(|_| swarm.trims()) {
        let is_old = |write: &&Write| {
            let is_stored = write.acknowledged().is_some_and(|reply| reply.changed && reply.at + TRIMMED_WITHIN < *at);
            is_stored && !swarm.is_leaf(write.step.node) && !history.has_author_lost(write)
        };
        let calm_from_ms = step.at_ms.saturating_sub(u64::try_from(TRIMMED_WITHIN.as_millis()).unwrap_or_default());
        let mut faults = swarm.stage.faults.iter().filter(|fault| fault.at_ms <= step.at_ms);
        let is_calm = faults.all(|it| it.ends_at_ms().is_some_and(|ms| ms < calm_from_ms) || swarm.spares_servers(it));
        if history.writes_to(step).filter(is_old).count() as u64 <= trimmed + VERSIONS {
            verdicts.hold(Promise::Trimmed);
        } else if is_calm {
            let what = format!("{} is not trimmed while a leaf is away", step.target().id());
            verdicts.breach(Promise::Trimmed, *at, step.node, &what);
        }
    }
}
