//! Keeps the shortest failing history of each kind of difference, and shrinks it.

use std::collections::BTreeMap;
use std::fmt;

use crate::cluster::{self, Failure};
use crate::counts::Counts;
use crate::history::History;

const SHOWN_SEEDS_MAX: usize = 10;
/// A rewrite would fill a screen.
const TRACE_LINE_CHARS_MAX: usize = 600;

#[derive(Default)]
pub(crate) struct Report {
    seeds: BTreeMap<String, Vec<u64>>,
    shortest: BTreeMap<String, (History, Failure)>,
}

impl Report {
    pub(crate) fn is_empty(&self) -> bool {
        self.seeds.is_empty()
    }

    pub(crate) fn add(&mut self, history: History, failure: Failure) {
        let kind = failure.difference.kind.clone();
        self.seeds.entry(kind.clone()).or_default().push(history.seed);
        if self.shortest.get(&kind).is_none_or(|(_, known)| failure.trace.len() < known.trace.len()) {
            self.shortest.insert(kind, (history, failure));
        }
    }

    /// Removes the steps that the failures do not need. That would take minutes for a large history.
    pub(crate) fn shrink(&mut self) {
        for (history, failure) in self.shortest.values_mut().filter(|(history, _)| !history.is_large()) {
            while let Some(shorter) = without_one_step(history, &failure.difference.kind) {
                (*history, *failure) = shorter;
            }
        }
    }
}

fn without_one_step(history: &History, kind: &str) -> Option<(History, Failure)> {
    (0..history.steps.len()).rev().find_map(|index| {
        let mut shorter = history.clone();
        shorter.steps.remove(index);
        let failure = cluster::run(&shorter, &mut Counts::default()).err()?;
        (failure.difference.kind == kind).then_some((shorter, failure))
    })
}

impl fmt::Display for Report {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for (kind, (history, failure)) in &self.shortest {
            let seeds = &self.seeds[kind];
            writeln!(f, "=== {kind}")?;
            writeln!(f, "failing seeds: {}, first {:?}", seeds.len(), &seeds[..seeds.len().min(SHOWN_SEEDS_MAX)])?;
            writeln!(f, "shortest history (`just fuzz-released {}`):", history.seed)?;
            for line in failure.trace.iter().flat_map(|entry| entry.lines()) {
                let ellipsis = if line.len() > TRACE_LINE_CHARS_MAX { " ..." } else { "" };
                writeln!(f, "  {line:.TRACE_LINE_CHARS_MAX$}{ellipsis}")?;
            }
            writeln!(f, "{}\n", failure.difference.details)?;
        }
        Ok(())
    }
}
