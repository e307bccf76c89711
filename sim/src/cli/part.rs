//! `knot-sim replay` and `knot-sim shrink` for a file without a cluster: it has a table `[store]` or `[reference]`.

use super::output::print;
use super::{CliError, Exit};
use crate::references::ReferenceCheck;
use crate::scenario::ScenarioError;
use crate::store::StoreScenario;

/// A run of the store alone takes so little time that shrinking affords this many for each of another kind.
const RUNS_PER_REPLAY: usize = 10;

/// A run of one part of a server.
#[derive(Debug)]
pub(super) enum PartRun {
    Store(StoreScenario),
    Reference(ReferenceCheck),
}

impl PartRun {
    pub(super) fn from_toml(text: &str) -> Result<Option<Self>, ScenarioError> {
        match StoreScenario::from_toml(text)? {
            Some(scenario) => Ok(Some(Self::Store(scenario))),
            None => Ok(ReferenceCheck::from_toml(text)?.map(Self::Reference)),
        }
    }

    pub(super) fn with_seed(mut self, seed: u64) -> Self {
        match &mut self {
            Self::Store(scenario) => scenario.seed = seed,
            Self::Reference(check) => check.seed = seed,
        }
        self
    }

    pub(super) fn replay(&self, prints_log: bool) -> Result<Exit, CliError> {
        let result = match self {
            Self::Store(scenario) => replay_store(scenario, prints_log)?,
            Self::Reference(check) => check.run().map(|()| format!("seed {}", check.seed)),
        };
        match &result {
            Ok(summary) => print(format!("PASSED     {summary}"))?,
            Err(violation) => print(format!("FAILED     {violation}"))?,
        }
        Ok(Exit::passed_if(result.is_ok()))
    }

    pub(super) fn shrink(self, replays: usize) -> Result<Exit, CliError> {
        let Self::Store(scenario) = self else {
            return Err(CliError::Usage("a seed cannot be shrunk; replay prints the history that fails".to_owned()));
        };
        if scenario.run().violations.is_empty() {
            eprintln!("nothing fails in this file");
            return Ok(Exit::Failed);
        }

        let shrunk = scenario.shrink(replays.saturating_mul(RUNS_PER_REPLAY));
        eprintln!("{} steps are left", shrunk.events());
        for violation in shrunk.run().violations {
            print(format!("# {}", violation.replace('\n', "\n# ")))?;
        }
        print(shrunk.to_toml()?.trim_end())?;
        Ok(Exit::Passed)
    }
}

/// Returns a summary of the run, or its first violation.
fn replay_store(scenario: &StoreScenario, prints_log: bool) -> Result<Result<String, String>, CliError> {
    let outcome = scenario.run();
    if prints_log {
        for line in &outcome.log {
            print(line)?;
        }
    }

    let summary = format!("{} steps, {} marks", scenario.events(), outcome.marks.len());
    Ok(outcome.violations.into_iter().next().map_or(Ok(summary), Err))
}
