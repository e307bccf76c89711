//! `knot-sim replay` and `knot-sim shrink` for a file with a table `[store]`.

use super::output::print;
use super::{CliError, Exit};
use crate::store::StoreScenario;

/// A run of the store alone takes so little time that shrinking affords this many for each of another kind.
const RUNS_PER_REPLAY: usize = 10;

pub(super) fn replay(scenario: &StoreScenario, prints_log: bool) -> Result<Exit, CliError> {
    let outcome = scenario.run();
    if prints_log {
        for line in &outcome.log {
            print(line)?;
        }
    }

    match outcome.violations.first() {
        Some(violation) => print(format!("FAILED     {violation}"))?,
        None => print(format!("PASSED     {} steps, {} marks", scenario.events(), outcome.marks.len()))?,
    }
    Ok(Exit::passed_if(outcome.violations.is_empty()))
}

pub(super) fn shrink(scenario: StoreScenario, replays: usize) -> Result<Exit, CliError> {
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
