//! The result of `knot-sim chaos`, as text, JSON and test cases.

use serde_json::{Map, Value, json};

use crate::cli::junit::Case;
use crate::cli::output::{number, render_table, table};
use crate::cli::swarm::{excused_too_often, promises_table};
use crate::scenario::marks;
use crate::search::chaos::source::Source;
use crate::search::chaos::{Chaos, Findings};

pub(super) struct Summary<'a> {
    pub(super) chaos: &'a Chaos,
    pub(super) findings: &'a Findings,
    /// The text and the test case of each failure, in the order of [`Findings::failures`].
    pub(super) explanations: &'a [(String, Case)],
}

impl Summary<'_> {
    /// Why the campaign fails. Empty if it passes.
    pub(super) fn problems(&self) -> Vec<String> {
        let mut problems = Vec::new();
        if let Some(first) = self.findings.failures.first() {
            let failed = self.findings.failed_runs();
            problems
                .push(format!("{failed} failed, the first after {:.1} s of processor time", first.after.as_secs_f64()));
        }
        problems.extend(self.weak_promises());
        problems
    }

    /// With `--require-cases`, the promises that the campaign has hardly tested, although no failure has cut it short.
    fn weak_promises(&self) -> Vec<String> {
        if !self.chaos.needs_every_promise || !self.findings.failures.is_empty() {
            return Vec::new();
        }

        let unchecked = self.findings.unchecked().into_iter();
        let mut weak: Vec<String> =
            unchecked.map(|promise| format!("\"{}\" had no case", <&str>::from(promise))).collect();
        weak.extend(excused_too_often(&self.findings.cases, self.findings.tallies[&Source::Swarm].runs));
        weak
    }

    pub(super) fn text(&self) -> String {
        let mut parts = vec![self.sources_table()];
        if !self.findings.cases.is_empty() {
            parts.push(promises_table(&self.findings.cases));
        }
        parts.extend(self.explanations.iter().map(|(text, _)| text.clone()));

        let runs = format!("{} runs of seed {}", self.findings.runs(), self.chaos.seed);
        let marks = format!("{} of {} marks", self.findings.marks.len(), marks::all().count());
        parts.push(match self.problems().as_slice() {
            [] => format!("PASSED  {runs} reached {marks}, and none broke a promise"),
            problems => format!("FAILED  {runs}; {}", problems.join("; ")),
        });
        parts.join("\n\n")
    }

    fn sources_table(&self) -> String {
        let mut table = table(&["SOURCE", "RUNS", "VARIED", "RESUMED", "KEPT", "FAILED", "PROCESSOR, S"]);
        for (source, tally) in &self.findings.tallies {
            let kept = self.findings.kept.get(source).map_or(0, Vec::len) as u64;
            let counts = [tally.runs, tally.varied, tally.resumed, kept, tally.failed].map(number);
            let cpu = number(format!("{:.1}", tally.cpu_s));
            table.add_row([source.name().into()].into_iter().chain(counts).chain([cpu]));
        }
        render_table(table)
    }

    pub(super) fn to_json(&self) -> Value {
        let findings = self.findings;
        let sources: Map<String, Value> =
            findings.tallies.iter().map(|(source, tally)| (source.name(), json!(tally))).collect();
        let missed: Vec<&str> =
            marks::all().map(|mark| mark.name).filter(|name| !findings.marks.contains(name)).collect();

        let mut failures = Vec::new();
        for (failure, (text, _)) in findings.failures.iter().zip(self.explanations) {
            failures.push(json!({
                "source": failure.source.name(),
                "after_cpu_s": failure.after.as_secs_f64(),
                "violation": failure.violation,
                "text": text,
            }));
        }

        json!({
            "seed": self.chaos.seed,
            "runs": findings.runs(),
            "sources": sources,
            "promises": findings.cases,
            "marks_missed": missed,
            "failures": failures,
            "problems": self.problems(),
        })
    }

    /// A case for each failure, and one for the runs of each source that have passed.
    pub(super) fn junit_cases(&self) -> Vec<Case> {
        let mut cases: Vec<Case> = self.explanations.iter().map(|(_, case)| case.clone()).collect();
        for problem in self.weak_promises() {
            cases.push(Case::failed("cases", &problem, problem.clone()));
        }

        for (source, tally) in &self.findings.tallies {
            let passed = tally.runs - tally.failed;
            if passed > 0 {
                cases.push(Case::passed(&source.name(), format!("{passed} passed")));
            }
        }
        cases
    }
}
