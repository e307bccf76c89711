//! `knot-sim exec`: runs a program against real servers under faults.

use std::ffi::OsString;

use clap::Args;

use super::selection::read_text;
use super::{CliError, Exit};
use crate::exec::server::{ServerArgs, serve};
use crate::exec::{self, Checks, Outcome};
use crate::scenario::Scenario;

pub(super) const EXAMPLES: &str = "\
The command gets these variables:
  KNOT_SERVER        the URLs of all servers, separated by commas
  KNOT_TOKEN         an admin token
  KNOT_SIM_SERVERS   the name, zone and URL of each server, as JSON
  KNOT_SIM_URL       where to order faults: POST /faults, DELETE /faults, POST /sync

The run takes real time, and does not repeat exactly. It needs no root.

EXAMPLES:
  knot-sim exec --scenario regions.toml -- pytest
  knot-sim exec --scenario regions.toml -- sh

EXIT CODES:
  that of the command if it fails; else 0  passed   1  knot broke a guarantee   2  no run took place";

#[derive(Args, Debug)]
pub(super) struct ExecArgs {
    /// A scenario file or a built-in scenario; its times count from the start of the command
    #[arg(long, value_name = "FILE")]
    scenario: String,
    /// The program and its arguments
    #[arg(last = true, required = true)]
    command: Vec<OsString>,
}

pub(super) fn perform(args: &ExecArgs) -> Result<Exit, CliError> {
    let what = &args.scenario;
    let parsed = Scenario::for_program(&read_text(what)?);
    let scenario = parsed.map_err(|source| CliError::BadScenario { what: what.clone(), source })?;
    let missing = exec::cannot_play(&scenario);
    if !missing.is_empty() {
        return Err(CliError::Usage(format!("cannot run {what}: `exec` does not support {}", missing.join(", "))));
    }

    let outcome = exec::run(scenario.clone(), &args.command).map_err(|error| CliError::Usage(error.to_string()))?;
    let Outcome { exit_code, checks } = outcome;
    if let Some(checks) = &checks {
        print_summary(&scenario, checks, exit_code);
    }

    if exit_code != 0 {
        return Ok(Exit::OfProgram(exit_code.try_into().unwrap_or(u8::MAX)));
    }
    Ok(Exit::passed_if(checks.is_some_and(|checks| checks.violations.is_empty())))
}

/// Runs one server of `exec`, whose log gets the error.
pub(super) fn perform_server(args: ServerArgs) -> Result<Exit, CliError> {
    serve(args).map_err(|error| CliError::Usage(error.to_string()))?;
    Ok(Exit::Passed)
}

/// Standard output belongs to the program.
fn print_summary(scenario: &Scenario, checks: &Checks, exit_code: i32) {
    let Checks { faults, settled, documents, writes, violations, folder } = checks;
    eprintln!("faults     {} of the scenario, {} ordered by the command", faults.played, faults.ordered);
    if faults.skipped > 0 {
        eprintln!("skipped    {} of the scenario, because the command had ended", faults.skipped);
    }
    if let Some(settled) = settled {
        eprintln!("settled    {:.1} s after the command", settled.as_secs_f64());
        eprintln!("checked    {writes} acknowledged writes, {documents} documents");
    }

    for violation in violations {
        eprintln!(
            "violation  {} on {}: {}",
            violation.invariant, scenario.nodes[violation.node].name, violation.detail
        );
    }
    if !violations.is_empty() {
        eprintln!("FAILED     knot broke a guarantee; the servers' data and logs are in {}", folder.display());
    } else if exit_code != 0 {
        eprintln!("FAILED     the command exited with {exit_code}; knot broke no guarantee");
    } else {
        eprintln!("PASSED     the command succeeded, and knot broke no guarantee");
    }
}
