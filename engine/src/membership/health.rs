//! What a node's own probes say about the node itself.
//!
//! A node that misses replies may be the faulty one: it is overloaded, or partitioned. Lifeguard calls this *local
//! health*. Each such sign adds a penalty that stretches the node's probe intervals and timeouts, and each answered
//! probe removes one.

use std::collections::{BTreeSet, VecDeque};
use std::time::Duration;

use crate::identity::NodeId;
use crate::sometimes;
use crate::time::Instant;

const PENALTY_MAX: u32 = 8;
const OUTCOMES_MAX: usize = 16;
const OUTCOMES_AGE: Duration = Duration::from_secs(15);
/// Fewer silent members may simply have crashed together.
const PARTITION_TARGETS_MIN: usize = 3;

#[derive(Clone, Debug, Default)]
pub(super) struct LocalHealth {
    penalty: u32,
    /// The latest probes, oldest first.
    outcomes: VecDeque<ProbeOutcome>,
}

#[derive(Clone, Copy, Debug)]
struct ProbeOutcome {
    at: Instant,
    target: NodeId,
    answered: bool,
}

impl LocalHealth {
    /// The factor for probe intervals and timeouts; 1 when healthy.
    pub(super) const fn slowdown(&self) -> u32 {
        self.penalty + 1
    }

    pub(super) fn lower(&mut self) {
        self.penalty = (self.penalty + 1).min(PENALTY_MAX);
        sometimes!("sick as can be", self.penalty == PENALTY_MAX);
    }

    pub(super) fn record_answer(&mut self, target: NodeId, now: Instant) {
        self.penalty = self.penalty.saturating_sub(1);
        self.record(ProbeOutcome { at: now, target, answered: true });
    }

    /// Adds no penalty: one silent member has probably failed.
    pub(super) fn record_miss(&mut self, target: NodeId, now: Instant) {
        self.record(ProbeOutcome { at: now, target, answered: false });
    }

    /// Whether so many members are silent that this node is more likely partitioned than they are down.
    pub(super) fn seems_partitioned(&self, now: Instant) -> bool {
        // Probes slow down during a partition, so count all misses since the last reply.
        let last_answer = self.outcomes.iter().rfind(|outcome| outcome.answered).map(|outcome| outcome.at);
        let is_recent = |at: Instant| now.since(at) <= OUTCOMES_AGE || last_answer.is_none_or(|last| at > last);

        let mut answered = 0;
        let mut missed = BTreeSet::new();
        for outcome in self.outcomes.iter().filter(|outcome| is_recent(outcome.at)) {
            if outcome.answered {
                answered += 1;
            } else {
                missed.insert(outcome.target);
            }
        }
        missed.len() >= PARTITION_TARGETS_MIN && missed.len() > answered
    }

    fn record(&mut self, outcome: ProbeOutcome) {
        if self.outcomes.len() >= OUTCOMES_MAX {
            self.outcomes.pop_front();
        }
        self.outcomes.push_back(outcome);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const fn at(seconds: u64) -> Instant {
        Instant::from_micros(seconds * 1_000_000)
    }

    #[test]
    fn the_slowdown_is_bounded_and_answers_undo_it() {
        let mut health = LocalHealth::default();
        (0..100).for_each(|_| health.lower());
        assert_eq!(health.slowdown(), 9);
        (0..100).for_each(|_| health.record_answer(NodeId([1; 16]), at(0)));
        assert_eq!(health.slowdown(), 1);
    }

    #[test]
    fn three_silent_members_suggest_a_partition_until_one_answers() {
        let mut health = LocalHealth::default();
        for member in [1, 2, 2, 1] {
            health.record_miss(NodeId([member; 16]), at(1));
        }
        assert!(!health.seems_partitioned(at(2)), "repeated misses of one member count once");
        health.record_miss(NodeId([3; 16]), at(2));
        assert!(health.seems_partitioned(at(600)), "misses since the last answer do not age");
        health.record_answer(NodeId([1; 16]), at(600));
        assert!(!health.seems_partitioned(at(600)));
    }
}
