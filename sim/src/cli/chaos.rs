//! `knot-sim chaos` searches all deterministic levels and presets for a given time, and shrinks what fails.

mod summary;

use std::collections::BTreeMap;
use std::ops::ControlFlow;
use std::path::{Path, PathBuf};
use std::sync::Mutex;
use std::time::{Duration, Instant, UNIX_EPOCH};

use clap::{Args, ValueEnum};

use self::summary::Summary;
use super::arguments::{bugs_by_name, jobs, parse_jobs, parse_minutes};
use super::junit::{Case, JunitFile};
use super::output::{print, print_json, write_file};
use super::progress::{ProgressLine, time};
use super::selection::{Selection, quoted};
use super::{CliError, Exit, failure, shrink};
use crate::analysis::page;
use crate::primitives::jobs::{each, into_inner, lock};
use crate::references::ReferenceCheck;
use crate::scenario::bugs::Bugs;
use crate::search::campaign::FAILURES_MAX;
use crate::search::chaos::folder::KeptRuns;
use crate::search::chaos::source::{Sample, Source};
use crate::search::chaos::{Chaos, Failure, Findings, Listener};
use crate::search::input::Input;
use crate::search::shrink::{Budget, REPLAYS_MAX, shrink_input, signature};
use crate::store::StoreScenario;

pub(super) const EXAMPLES: &str = "\
EXAMPLES:
  knot-sim chaos --minutes 10
  knot-sim chaos --minutes 60 --keep kept --out results    continue from the last campaign
  knot-sim chaos --minutes 1 --only leaves,grants
  knot-sim chaos --minutes 1 --plant held_on_send --failures 1

A seed gives the same runs on every machine with the same --jobs, --only and --keep; the time decides how many.
Each kind of failure leaves its scenario, a shrunk one and a page in the folder of --out.";

const VIOLATIONS_SHOWN_MAX: usize = 4;
/// A run of the store takes milliseconds.
const STORE_REPLAYS_MAX: usize = 2_000;

#[derive(Debug, Args)]
pub(super) struct ChaosArgs {
    /// Start no run after this time; shrinking follows
    #[arg(long, value_name = "N", default_value = "1", value_parser = parse_minutes)]
    minutes: Duration,
    /// Decides the runs [default: from the clock]
    #[arg(long)]
    seed: Option<u64>,
    /// Parallel runs (default: number of CPUs)
    #[arg(long, value_name = "J", value_parser = parse_jobs)]
    jobs: Option<usize>,
    /// Search only these, separated by commas
    #[arg(long, value_name = "SOURCES", value_delimiter = ',')]
    only: Vec<Source>,
    /// Continue from the runs in this folder, and keep there those that reach something new
    #[arg(long, value_name = "DIR")]
    keep: Option<PathBuf>,
    /// Folder for failures [default: knot-sim-failures in the temporary directory]
    #[arg(long, value_name = "DIR")]
    out: Option<PathBuf>,
    /// Where to write the result as JUnit XML [default: junit.xml in the folder of --out]
    #[arg(long, value_name = "FILE")]
    junit: Option<PathBuf>,
    /// Stop at this many kinds of failure
    #[arg(long, value_name = "N", default_value_t = FAILURES_MAX as u64, value_parser = clap::value_parser!(u64).range(1..))]
    failures: u64,
    /// Shrink each failure for up to this many seconds
    #[arg(long, value_name = "N", default_value_t = 120)]
    shrink_seconds: u16,
    /// Go on until every promise of the swarm has had a case, and fail if one has none
    #[arg(long)]
    require_cases: bool,
    /// Plant the named bug, or several that commas separate
    #[arg(long, value_name = "BUG", value_parser = bugs_by_name)]
    plant: Option<Bugs>,
    /// Print JSON
    #[arg(long)]
    json: bool,
}

pub(super) fn perform(args: &ChaosArgs) -> Result<Exit, CliError> {
    let sources = if args.only.is_empty() { Source::value_variants() } else { &args.only };
    if args.require_cases && !sources.contains(&Source::Swarm) {
        return Err(CliError::Usage("--require-cases needs the swarm; add it to --only".to_owned()));
    }

    if args.plant.is_some_and(|bugs| bugs.in_swarm.is_some()) && !sources.iter().any(|source| source.is_swarm()) {
        return Err(CliError::Usage("only the swarm and its presets reach this bug; add one to --only".to_owned()));
    }

    let out = args.out.clone().unwrap_or_else(page::default_folder);
    create_writable_folder(&out).map_err(|source| write_error(&out, source))?;
    let junit = JunitFile::create(&args.junit.clone().unwrap_or_else(|| out.join("junit.xml")), "chaos")?;
    let chaos = Chaos {
        sources: read_kept(args.keep.as_deref(), sources)?,
        lasting: args.minutes,
        needs_every_promise: args.require_cases,
        seed: args.seed.unwrap_or_else(|| UNIX_EPOCH.elapsed().unwrap_or_default().as_secs()),
        jobs: jobs(args.jobs),
        planted: args.plant.unwrap_or_default(),
        failures_max: usize::try_from(args.failures).unwrap_or(usize::MAX),
    };

    eprintln!("seed {}, {} threads", chaos.seed, chaos.jobs);
    let reporter = Reporter { chaos: &chaos, out: &out, keep: args.keep.as_deref(), progress: ProgressLine::new() };
    let findings = chaos.run(&reporter);
    reporter.progress.clear();
    if let Some(folder) = &args.keep {
        for (source, inputs) in &findings.kept {
            write_kept(folder, *source, inputs)?;
        }
    }

    let failed = reporter.explain_all(&findings.failures, Duration::from_secs(args.shrink_seconds.into()));
    let summary = Summary { chaos: &chaos, findings: &findings, explanations: &failed };
    junit.write(&summary.junit_cases())?;
    if args.json {
        print_json(&summary.to_json())?;
    } else {
        print(summary.text())?;
    }
    Ok(Exit::passed_if(summary.problems().is_empty()))
}

fn read_kept(folder: Option<&Path>, sources: &[Source]) -> Result<BTreeMap<Source, Vec<Input>>, CliError> {
    let mut all: BTreeMap<Source, Vec<Input>> = sources.iter().map(|source| (*source, Vec::new())).collect();
    let Some(folder) = folder else { return Ok(all) };

    for (source, inputs) in &mut all {
        let read = KeptRuns::open(folder, *source).and_then(|kept| kept.read());
        let (found, skipped) = read.map_err(|source| CliError::Kept { folder: folder.to_owned(), source })?;
        for why in skipped {
            eprintln!("skipped {why}");
        }
        *inputs = found;
    }
    Ok(all)
}

fn write_kept(folder: &Path, source: Source, inputs: &[Input]) -> Result<(), CliError> {
    let written = KeptRuns::open(folder, source).and_then(|kept| kept.replace(inputs));
    written.map_err(|source| CliError::Kept { folder: folder.to_owned(), source })
}

/// Fails before the search if the folder could not take a failure.
fn create_writable_folder(folder: &Path) -> std::io::Result<()> {
    std::fs::create_dir_all(folder)?;
    let probe = folder.join(format!(".knot-sim-{}", std::process::id()));
    std::fs::write(&probe, "")?;
    std::fs::remove_file(probe)
}

fn write_error(path: &Path, source: std::io::Error) -> CliError {
    CliError::Write { what: path.display().to_string(), source }
}

/// Tells the user of the campaign's progress and failures.
struct Reporter<'a> {
    chaos: &'a Chaos,
    out: &'a Path,
    keep: Option<&'a Path>,
    progress: ProgressLine,
}

impl Listener for Reporter<'_> {
    fn on_progress(&self, findings: &Findings, elapsed: Duration) {
        self.progress.show_text(false, || {
            let times = format!("{} of {}", time(elapsed), time(self.chaos.lasting));
            format!(
                "{} runs in {times} | {} marks | {} failed",
                findings.runs(),
                findings.marks.len(),
                findings.failed_runs()
            )
        });
    }

    /// Saves the scenario at once, because a CI service may end the campaign before it shrinks anything.
    fn on_failure(&self, failure: &Failure) {
        let saved = match &failure.sample {
            Sample::Cluster(input) => self.save(input, &name(failure)).map(|saved| saved.command_line("replay")),
            Sample::Store(scenario) => self.save_store(scenario, &name(failure)),
            Sample::Reference(check) => self.save_reference(*check, &name(failure)),
        };
        if failure.earlier > 0 && saved.is_ok() {
            return;
        }

        let saved = saved.unwrap_or_else(|error| error.to_string());
        self.progress.print_above(&format!("{}: {}\n  {saved}", failure.source.name(), failure.violation));
    }

    /// An error does not end the search. The last attempt, after the campaign, decides the exit code.
    fn on_kept(&self, source: Source, inputs: &[Input]) {
        if let Some(folder) = self.keep
            && let Err(error) = write_kept(folder, source, inputs)
        {
            self.progress.print_above(&error.to_string());
        }
    }
}

impl Reporter<'_> {
    /// Shrinks the failures in parallel, and returns the test case of each.
    fn explain_all(&self, failures: &[Failure], shrinking: Duration) -> Vec<(String, Case)> {
        let explained = Mutex::new(BTreeMap::new());
        each(0..failures.len() as u64, self.chaos.jobs, |index| {
            let failure = &failures[usize::try_from(index).expect("it is an index")];
            let text = self
                .explain(failure, shrinking)
                .unwrap_or_else(|error| format!("{} FAILED\n  {}\n  {error}", name(failure), failure.violation));

            let case = Case::failed(&name(failure), &failure.violation.invariant.to_string(), text.clone());
            lock(&explained).insert(index, (text, case));
            ControlFlow::Continue(())
        });
        into_inner(explained).into_values().collect()
    }

    /// Writes the shrunk scenario, and returns the text that leads to it.
    fn explain(&self, failure: &Failure, shrinking: Duration) -> Result<String, CliError> {
        match &failure.sample {
            Sample::Cluster(input) => self.explain_cluster(input, &name(failure), shrinking),
            Sample::Store(scenario) => self.explain_store(scenario, &name(failure)),
            Sample::Reference(check) => {
                let replay = self.save_reference(*check, &name(failure))?;
                Ok(format!("{} FAILED\n  {}\n  replay: {replay}", name(failure), failure.violation.detail))
            }
        }
    }

    fn explain_cluster(&self, input: &Input, name: &str, shrinking: Duration) -> Result<String, CliError> {
        let whole = self.save(input, name)?;
        let replay = whole.command_line("replay");
        let budget = Budget { runs: REPLAYS_MAX, deadline: Some(Instant::now() + shrinking) };
        let Some(mut shrunk) = shrink_input(input.clone(), whole.planted, budget, &|_, _| {})? else {
            return Ok(format!("{name} FAILED once, but not again: the run is not deterministic\n  whole:  {replay}"));
        };

        let small = self.save(&shrunk.input, &format!("{name} small"))?;
        let text = format!("{}\n{}", shrink::comment(&shrunk, &small.options()), shrunk.input.to_toml()?);
        write_file(&Selection::path(&small.name, self.out), &text)?;

        let page = failure::write_page(&small, &shrunk.report, self.out);
        shrunk.report.violations.truncate(VIOLATIONS_SHOWN_MAX);
        let lines = failure::lines(&small, &shrunk.report, page);
        let sizes = format!("{} of its {} events remain", shrunk.input.events(), input.events());
        Ok(format!("{lines}\n  whole:  {replay} ({sizes})"))
    }

    /// A run of the store has one machine and no time, so its log takes the place of a page.
    fn explain_store(&self, scenario: &StoreScenario, name: &str) -> Result<String, CliError> {
        let small = scenario.clone().shrink(STORE_REPLAYS_MAX);
        let name = format!("{name} small");
        let replay = self.save_store(&small, &name)?;

        let outcome = small.run();
        let log = Selection::path(&name, self.out).with_extension("log");
        write_file(&log, &(outcome.log.join("\n") + "\n"))?;
        let violations = outcome.violations.join("\n  ");
        Ok(format!("{name} FAILED\n  {violations}\n  log:    {}\n  replay: {replay}", log.display()))
    }

    fn save(&self, input: &Input, name: &str) -> Result<Selection, CliError> {
        Selection::save(input.clone(), name, self.out, self.chaos.planted.in_engine)
    }

    fn save_store(&self, scenario: &StoreScenario, name: &str) -> Result<String, CliError> {
        self.save_text(&scenario.to_toml()?, name)
    }

    fn save_reference(&self, check: ReferenceCheck, name: &str) -> Result<String, CliError> {
        self.save_text(&check.to_toml()?, name)
    }

    /// Returns the command that replays the file.
    fn save_text(&self, text: &str, name: &str) -> Result<String, CliError> {
        let path = Selection::path(name, self.out);
        write_file(&path, text)?;
        Ok(format!("knot-sim replay {}", quoted(&path.to_string_lossy())))
    }
}

/// Such as `swarm kept or listed`. Further failures of that kind get the numbers from 2.
fn name(failure: &Failure) -> String {
    let (invariant, promise) = signature(&failure.violation);
    let kind = promise.map_or_else(|| invariant.to_string(), str::to_owned);
    let kind: String = kind.chars().map(|letter| if letter.is_ascii_alphanumeric() { letter } else { ' ' }).collect();
    let source = failure.source.name();
    let name = if kind == source { source } else { format!("{source} {}", kind.trim()) };
    if failure.earlier == 0 { name } else { format!("{name} {}", failure.earlier + 1) }
}
