//! Counts what the histories have reached, so that a run cannot pass by comparing nothing.

use std::fmt;

use crate::changes::Verdict;
use crate::forge::Forgery;

#[derive(Default)]
pub(crate) struct Counts {
    pub(crate) edits: usize,
    pub(crate) refused_edits: usize,
    pub(crate) retries: usize,
    pub(crate) deletes: usize,
    pub(crate) merges: usize,
    pub(crate) conflicts: usize,
    pub(crate) corrections: usize,
    pub(crate) snapshots: usize,
    pub(crate) late_after_pruning: usize,
    pub(crate) without_notes: usize,
    pub(crate) accepted_operations: usize,
    pub(crate) refused_operations: usize,
    pub(crate) accepted_notes: usize,
    pub(crate) refused_notes: usize,
}

impl Counts {
    pub(crate) fn add_forgery(&mut self, forgery: Forgery, verdict: &Verdict) {
        match (forgery, verdict) {
            (Forgery::NoNote, _) => self.without_notes += usize::from(verdict.is_ok()),
            (Forgery::Operation, Ok(())) => self.accepted_operations += 1,
            (Forgery::Operation, Err(_)) => self.refused_operations += 1,
            (Forgery::Note, Ok(())) => self.accepted_notes += 1,
            (Forgery::Note, Err(_)) => self.refused_notes += 1,
        }
    }

    /// The names of the required counts that are zero.
    pub(crate) fn unreached(&self) -> Vec<&'static str> {
        self.required().filter(|(_, count)| *count == 0).map(|(name, _)| name).collect()
    }

    fn required(&self) -> impl Iterator<Item = (&'static str, usize)> {
        [
            ("edits", self.edits),
            ("refused edits", self.refused_edits),
            ("retries", self.retries),
            ("deletes", self.deletes),
            ("merged changes", self.merges),
            ("conflicts read", self.conflicts),
            ("corrections", self.corrections),
            ("snapshots loaded from the other engine", self.snapshots),
            ("late changes after pruning", self.late_after_pruning),
            ("accepted changes without notes", self.without_notes),
            ("accepted forged operations", self.accepted_operations),
            ("refused forged operations", self.refused_operations),
            ("accepted forged notes", self.accepted_notes),
            ("refused forged notes", self.refused_notes),
        ]
        .into_iter()
    }
}

impl fmt::Display for Counts {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for (name, count) in self.required() {
            writeln!(f, "{count:>9}  {name}")?;
        }
        Ok(())
    }
}
