//! The command line. Data goes to stdout and everything else to stderr.

mod account;
mod arguments;
#[cfg(feature = "l2")]
mod chaos;
mod diff;
#[cfg(feature = "l3")]
mod exec;
mod explain;
mod failure;
mod junit;
mod list;
mod matrix;
#[cfg(feature = "l2")]
mod netcheck;
mod output;
#[cfg(feature = "l2")]
mod part;
mod plan;
#[cfg(feature = "l2")]
mod presets;
mod progress;
mod replay;
mod run;
mod scale;
mod scenario;
mod selection;
mod shrink;
#[cfg(feature = "l2")]
mod swarm;
mod trace;

use std::io::ErrorKind;
use std::process::ExitCode;

use clap::{CommandFactory, Parser, Subcommand};
use clap_complete::Shell;

use self::output::print;
use crate::scenario::ScenarioError;
use crate::search::level::NotRun;

/// Stands in for the path in a [`CliError::Write`] that concerns standard output.
const STDOUT: &str = "to stdout";

/// The exit code of the process.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Exit {
    Passed,
    /// An invariant was violated, or a search found nothing.
    Failed,
    /// An argument or a file is invalid, or output cannot be written.
    Usage,
    /// This machine cannot run the requested level.
    Unready,
    /// The user's program has failed with this code.
    #[cfg(feature = "l3")]
    OfProgram(u8),
}

impl Exit {
    fn passed_if(has_passed: bool) -> Self {
        if has_passed { Self::Passed } else { Self::Failed }
    }
}

impl From<Exit> for ExitCode {
    fn from(exit: Exit) -> Self {
        Self::from(match exit {
            Exit::Passed => 0,
            Exit::Failed => 1,
            Exit::Usage => 2,
            Exit::Unready => 3,
            #[cfg(feature = "l3")]
            Exit::OfProgram(code) => code,
        })
    }
}

/// Why a command could not do its work. A violated invariant is a result, not an error.
#[derive(Debug, thiserror::Error)]
enum CliError {
    #[error("{0}")]
    Usage(String),
    #[error("{what} is neither a built-in scenario nor a readable file: {source}")]
    NoScenario { what: String, source: std::io::Error },
    #[error("{what} is not a valid scenario: {source}")]
    BadScenario { what: String, source: ScenarioError },
    #[error("cannot write {what}: {source}")]
    Write { what: String, source: std::io::Error },
    #[cfg(feature = "l2")]
    #[error("cannot keep runs in {}: {source}", folder.display())]
    Kept { folder: std::path::PathBuf, source: std::io::Error },
    #[error("cannot write the scenario as TOML: {0}")]
    Toml(#[from] toml::ser::Error),
    #[error("cannot run {what}: {why}")]
    NotPlayed { what: String, why: NotRun },
    #[error(transparent)]
    NotRun(#[from] NotRun),
    #[error("cannot write JSON: {0}")]
    Json(#[from] serde_json::Error),
}

impl CliError {
    /// What the user can do about the error.
    fn hint(&self) -> Option<String> {
        match self {
            Self::NoScenario { source, .. } if source.kind() == ErrorKind::InvalidData => {
                Some("scenario files are TOML text".to_owned())
            }
            Self::NoScenario { what, .. } if what.parse::<u64>().is_ok() => {
                Some(format!("to run a seed, use --seed {what}"))
            }
            Self::NoScenario { what, .. } => Some(match arguments::similar_scenario_name(what) {
                Some(name) => format!("did you mean {name}? `knot-sim list` shows every name"),
                None => "`knot-sim list` shows every name; a seed is a number".to_owned(),
            }),
            Self::BadScenario { .. } => {
                Some("`knot-sim scenario 1` prints an example; docs/reference/scenarios.md lists the keys".to_owned())
            }
            Self::Write { what, .. } if what == STDOUT => None,
            Self::Write { .. } => Some("choose a writable path with --out, --page or --junit".to_owned()),
            #[cfg(feature = "l2")]
            Self::Kept { .. } => Some("choose a writable folder with --keep".to_owned()),
            Self::NotPlayed { why, .. } | Self::NotRun(why) => Some(why.hint()),
            Self::Usage(_) | Self::Toml(_) | Self::Json(_) => None,
        }
    }

    /// Whether the reader closed stdout.
    fn is_stdout_closed(&self) -> bool {
        matches!(self, Self::Write { what, source } if what == STDOUT && source.kind() == ErrorKind::BrokenPipe)
    }

    fn exit(&self) -> Exit {
        if matches!(self, Self::NotRun(why) if why.is_unready()) { Exit::Unready } else { Exit::Usage }
    }
}

const EXAMPLES: &str = "\
EXAMPLES:
  knot-sim chaos --minutes 10                search all deterministic levels for bugs
  knot-sim run --seeds 0..1000               run 1,000 random scenarios
  knot-sim replay 17 --page 17.html          replay one as an HTML page
  knot-sim list                              list the built-in scenarios
  knot-sim explain region-lost               describe one
  knot-sim plan --scenario region-lost       measure latency, traffic and failure detection
  knot-sim shrink 17 > small.toml            minimize a failing seed
  knot-sim exec --scenario F.toml -- pytest  run your own program under faults

EXIT CODES:
  0  passed   1  invariant violated   2  invalid arguments or file   3  level 3 cannot run here
  (shrink: 0  failure minimized   1  nothing fails)";

/// Simulate knot clusters under faults and check their invariants
#[derive(Debug, Parser)]
#[command(name = "knot-sim", version, after_help = EXAMPLES, disable_help_subcommand = true)]
struct Cli {
    #[command(subcommand)]
    command: Command,
}

#[derive(Debug, Subcommand)]
enum Command {
    /// Search all deterministic levels and presets for bugs, and shrink what fails
    #[cfg(feature = "l2")]
    #[command(after_help = chaos::EXAMPLES)]
    Chaos(chaos::ChaosArgs),
    /// Run many seeds and check every invariant
    #[command(after_help = run::EXAMPLES)]
    Run(run::RunArgs),
    /// Run your own program against real servers under faults
    #[cfg(feature = "l3")]
    #[command(after_help = exec::EXAMPLES)]
    Exec(exec::ExecArgs),
    /// Run one server of `exec`
    #[cfg(feature = "l3")]
    #[command(hide = true)]
    ExecServer(crate::exec::server::ServerArgs),
    /// Run whole servers and leaves under many seeds, each with its own mix of features and faults
    #[cfg(feature = "l2")]
    #[command(after_help = swarm::EXAMPLES)]
    Swarm(swarm::SwarmArgs),
    /// Run a cluster with leaves under many seeds
    #[cfg(feature = "l2")]
    #[command(after_help = presets::LEAVES_EXAMPLES)]
    Leaves(presets::PresetArgs<crate::servers::leaves::Sabotage>),
    /// Check under many seeds that documents expire on time, and never while they are renewed
    #[cfg(feature = "l2")]
    #[command(after_help = presets::EXPIRY_EXAMPLES)]
    Expiry(presets::PresetArgs<crate::servers::expiry::Sabotage>),
    /// Replace, restore and isolate servers and leaves under many seeds
    #[cfg(feature = "l2")]
    #[command(after_help = presets::AWAY_EXAMPLES)]
    Away(presets::PresetArgs<crate::servers::away::Sabotage>),
    /// Check under many seeds that users and leaves get only the documents of their grants
    #[cfg(feature = "l2")]
    #[command(after_help = presets::GRANTS_EXAMPLES)]
    Grants(presets::PresetArgs<crate::servers::grants::Sabotage>),
    /// Retry the edits of many small documents across partitions, under many seeds
    #[cfg(feature = "l2")]
    #[command(after_help = presets::RETRIES_EXAMPLES)]
    Retries(presets::PresetArgs<presets::RetryBug>),
    /// Replay one run, optionally with a log, a state dump or an HTML page
    #[command(after_help = replay::EXAMPLES)]
    Replay(replay::ReplayArgs),
    /// Find the first difference between two runs
    #[command(after_help = diff::EXAMPLES)]
    Diff(diff::DiffArgs),
    /// Minimize a failing scenario and print it as TOML
    #[command(after_help = shrink::EXAMPLES)]
    Shrink(shrink::ShrinkArgs),
    /// List the built-in scenarios
    #[command(after_help = list::EXAMPLES)]
    List(list::ListArgs),
    /// Describe a scenario
    #[command(after_help = explain::EXAMPLES)]
    Explain(explain::ExplainArgs),
    /// Measure a topology's convergence, traffic and failure detection
    #[command(after_help = plan::EXAMPLES)]
    Plan(plan::PlanArgs),
    /// Measure clusters of 10 to 10,000 servers
    #[command(after_help = scale::EXAMPLES)]
    Scale(scale::ScaleArgs),
    /// Print a scenario as TOML
    #[command(after_help = scenario::EXAMPLES)]
    Scenario(scenario::ScenarioArgs),
    /// Print a run's trace hash
    #[command(after_help = trace::EXAMPLES)]
    Trace(trace::TraceArgs),
    /// Plant each known bug and count the seeds until it is found
    #[command(after_help = matrix::EXAMPLES)]
    Matrix(matrix::MatrixArgs),
    /// Compare netcheck's diagnoses with injected faults
    #[cfg(feature = "l2")]
    #[command(after_help = netcheck::EXAMPLES)]
    Netcheck(netcheck::NetcheckArgs),
    /// Print a completion script for a shell
    #[command(after_help = COMPLETIONS_EXAMPLES)]
    Completions {
        /// The shell
        shell: Shell,
    },
}

const COMPLETIONS_EXAMPLES: &str = "EXAMPLES:
  source <(knot-sim completions bash)
  knot-sim completions fish > ~/.config/fish/completions/knot-sim.fish";

/// Runs the command that this process was started with.
pub fn main() -> ExitCode {
    let cli = match Cli::try_parse() {
        Ok(cli) => cli,
        Err(error) => {
            // clap reports `--help` and `--version` as errors too.
            let exit = if error.use_stderr() { Exit::Usage } else { Exit::Passed };
            let _ = error.print();
            return exit.into();
        }
    };

    match perform(cli.command) {
        Ok(exit) => exit.into(),
        Err(error) if error.is_stdout_closed() => Exit::Passed.into(),
        Err(error) => {
            eprintln!("error: {error}");
            if let Some(hint) = error.hint() {
                eprintln!("hint: {hint}");
            }
            error.exit().into()
        }
    }
}

fn perform(command: Command) -> Result<Exit, CliError> {
    match command {
        #[cfg(feature = "l2")]
        Command::Chaos(args) => chaos::perform(&args),
        Command::Run(args) => run::perform(&args),
        #[cfg(feature = "l3")]
        Command::Exec(args) => exec::perform(&args),
        #[cfg(feature = "l3")]
        Command::ExecServer(args) => exec::perform_server(args),
        #[cfg(feature = "l2")]
        Command::Swarm(args) => swarm::perform(&args),
        #[cfg(feature = "l2")]
        Command::Leaves(args) => presets::leaves(&args),
        #[cfg(feature = "l2")]
        Command::Expiry(args) => presets::expiry(&args),
        #[cfg(feature = "l2")]
        Command::Away(args) => presets::away(&args),
        #[cfg(feature = "l2")]
        Command::Grants(args) => presets::grants(&args),
        #[cfg(feature = "l2")]
        Command::Retries(args) => presets::retries(&args),
        Command::Replay(args) => replay::perform(&args),
        Command::Diff(args) => diff::perform(&args),
        Command::Shrink(args) => shrink::perform(&args),
        Command::List(args) => list::perform(&args),
        Command::Explain(args) => explain::perform(&args),
        Command::Plan(args) => plan::perform(&args),
        Command::Scale(args) => scale::perform(&args),
        Command::Scenario(args) => scenario::perform(&args),
        Command::Trace(args) => trace::perform(&args),
        Command::Matrix(args) => matrix::perform(&args),
        #[cfg(feature = "l2")]
        Command::Netcheck(args) => netcheck::perform(&args),
        Command::Completions { shell } => {
            let mut script = Vec::new();
            clap_complete::generate(shell, &mut Cli::command(), "knot-sim", &mut script);
            print(String::from_utf8_lossy(&script).trim_end())?;
            Ok(Exit::Passed)
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_command_line_is_consistent() {
        Cli::command().debug_assert();
    }
}
