//! Hands the facts to a checker, and collects what it finds.

use knot_engine::Instant;

use super::facts::Facts;
use super::{Invariant, Violation};

/// A run stops at its first violation but keeps a few simultaneous ones.
const VIOLATIONS_MAX: usize = 8;

/// Owns the facts of a run, and the violations found so far.
#[derive(Debug)]
pub(crate) struct Referee {
    pub(crate) facts: Facts,
    pub(crate) violations: Vec<Violation>,
}

/// A checker's access to the run: it may read the facts and report violations.
#[derive(Debug)]
pub(crate) struct Context<'a> {
    pub(crate) facts: &'a Facts,
    pub(crate) now: Instant,
    violations: &'a mut Vec<Violation>,
}

impl Referee {
    /// The context for checks at this time.
    pub(crate) const fn at(&mut self, now: Instant) -> Context<'_> {
        Context { facts: &self.facts, now, violations: &mut self.violations }
    }
}

impl Context<'_> {
    /// Records a violation, unless the run's retention turns its invariant off or enough are recorded.
    pub(crate) fn report(&mut self, invariant: Invariant, node: usize, detail: impl FnOnce() -> String) {
        let is_off = self.facts.trimmed.as_ref().is_some_and(|trimmed| trimmed.turns_off(invariant));
        if self.violations.len() < VIOLATIONS_MAX && !is_off {
            self.violations.push(Violation { invariant, at_us: self.now.as_micros(), node, detail: detail() });
        }
    }
}
