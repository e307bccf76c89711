//! `knot-sim run`.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::Mutex;
use std::time::Duration;

use clap::Args;
use knot_engine::Faults;

use super::arguments::{
    LevelArgs, RunOptions, Seeds, Selection, ShapeArgs, check_played, jobs, jobs_by_number, pick, planted_by_name,
    read_scenario,
};
use super::junit::{Case, JunitFile};
use super::output::{print, print_json};
use super::progress::ProgressLine;
use super::{CliError, Exit, account, failure};
use crate::analysis::page;
use crate::primitives::jobs::{gathered, lock};
use crate::results::report::Report;
use crate::scenario::Shape;
use crate::search::campaign::{self, Campaign, FAILURES_MAX, Listener, Progress, Runs, Summary};
use crate::search::level::Level;

pub(super) const EXAMPLES: &str = "\
EXAMPLES:
  knot-sim run --seeds 0..1000
  knot-sim run --seeds 0..50 --document automerge --nodes 10
  knot-sim run --minutes 10 --seeds 5000..        from seed 5000 on, for ten minutes
  knot-sim run --scenario region-lost             a built-in scenario
  knot-sim run --scenario mine.toml --seeds 0..200
  knot-sim run --seeds 0..200 --junit junit.xml   with a report for a CI system
  knot-sim run --level 2 --seeds 0..50            whole servers, with HTTP, sessions and storage
  knot-sim run --level 3 --scenario zone-split    real processes, in real time

Each failing seed writes an HTML page and prints the commands to replay and shrink it.
The campaign stops after ten failures.";

/// A short campaign misses too many marks to list.
const MARKS_LISTED_MAX: usize = 12;
const MARKS_MISSED: &str = "required marks were not reached";

#[derive(Debug, Args)]
pub(super) struct RunArgs {
    /// Seed range, excluding B; B is optional with --minutes [default: 0..100, at level 3 0..3]
    #[arg(long, value_name = "A..B", value_parser = seeds)]
    seeds: Option<Seeds>,
    /// One seed
    #[arg(long, value_name = "SEED", conflicts_with = "seeds")]
    seed: Option<u64>,
    /// Start no new seeds after this many minutes
    #[arg(long, value_name = "M", value_parser = minutes)]
    minutes: Option<Duration>,
    /// Run a built-in scenario or a file, with the given seeds or its own
    #[arg(long, value_name = "SCENARIO|FILE")]
    scenario: Option<String>,
    #[command(flatten)]
    level: LevelArgs,
    /// Parallel runs (default: number of CPUs)
    #[arg(long, value_name = "J", value_parser = jobs_by_number)]
    jobs: Option<usize>,
    /// Fail if a coverage mark is not reached; see `engine/src/marks.rs`
    #[arg(long, conflicts_with_all = ["seed", "scenario"])]
    require_marks: bool,
    /// Folder for failure pages [default: knot-sim-failures in the temporary directory]
    #[arg(long, value_name = "DIR")]
    out: Option<PathBuf>,
    /// Plant the named bug
    #[arg(long, value_name = "BUG", value_parser = planted_by_name)]
    plant: Option<Faults>,
    /// Print JSON
    #[arg(long)]
    json: bool,
    /// Also write the result as JUnit XML
    #[arg(long, value_name = "FILE")]
    junit: Option<PathBuf>,
    /// Also count what the servers dropped, by reason; --json always does
    #[arg(long)]
    drops: bool,
    #[command(flatten)]
    shape: ShapeArgs,
}

fn seeds(text: &str) -> Result<Seeds, String> {
    let whole = if text.ends_with("..") { format!("{text}{}", u64::MAX) } else { text.to_owned() };
    whole.parse().map_err(|error: super::arguments::NotARange| error.to_string())
}

fn minutes(text: &str) -> Result<Duration, String> {
    let minutes: f64 = text.parse().map_err(|_| "expected a number, such as 10 or 0.5".to_owned())?;
    let lasting = Duration::try_from_secs_f64(minutes * 60.0).map_err(|error| error.to_string())?;
    if lasting.is_zero() { Err("must be greater than zero".to_owned()) } else { Ok(lasting) }
}

impl RunArgs {
    fn campaign(&self) -> Result<Campaign, CliError> {
        let planted = self.plant.unwrap_or_default();
        let level = self.level.playable(planted)?;
        if self.require_marks && level != Level::Engines {
            return Err(CliError::Usage("--require-marks needs level 1; remove it or remove --level".to_owned()));
        }
        let scenario = self.scenario.as_deref().map(read_scenario).transpose()?.map(|(scenario, _)| scenario);
        if let (Some(name), Some(scenario)) = (&self.scenario, &scenario) {
            ShapeArgs::check_unused(&self.shape.shape())?;
            check_played(level, name, scenario)?;
        }
        let one = |seed: u64| seed..seed.saturating_add(1);
        let own = scenario.as_ref().filter(|_| self.minutes.is_none()).map(|scenario| one(scenario.seed));
        let given = self.seeds.clone().map(|seeds| seeds.0).or(self.seed.map(one));
        let seeds = match (given, self.minutes) {
            (Some(given), None) if given.end == u64::MAX => {
                return Err(CliError::Usage("an open seed range needs --minutes".to_owned()));
            }
            (Some(given), _) => given,
            (None, Some(_)) => 0..u64::MAX,
            (None, None) => own.unwrap_or(if level == Level::Processes { 0..3 } else { 0..100 }),
        };
        Ok(Campaign {
            seeds,
            lasting: self.minutes,
            level,
            runs: scenario.map_or_else(|| Runs::Drawn(self.shape.shape()), |scenario| Runs::Of(Box::new(scenario))),
            planted,
            // Parallel runs would distort the timing of real processes.
            jobs: if level == Level::Processes { self.jobs.unwrap_or(1) } else { jobs(self.jobs) },
        })
    }
}

struct Reporter<'a> {
    line: ProgressLine,
    scenario: Option<&'a str>,
    shape: Shape,
    how: RunOptions,
    out: PathBuf,
    /// Sends failures to stderr, keeping stdout for JSON.
    json: bool,
    /// By seed. The campaign ends at [`FAILURES_MAX`] of them.
    failed: Mutex<BTreeMap<u64, Case>>,
}

impl Reporter<'_> {
    fn picked(&self, seed: u64) -> Result<Selection, CliError> {
        pick(self.scenario, Some(seed), &self.shape, self.how)
    }
}

impl Listener for Reporter<'_> {
    fn on_progress(&self, progress: &Progress) {
        self.line.show(progress);
    }

    fn on_failure(&self, report: &Report) {
        let lines = match self.picked(report.seed) {
            Ok(picked) => failure::lines(&picked, report, failure::write_page(&picked, report, &self.out)),
            // The scenario file has changed during the campaign.
            Err(error) => format!("seed {} FAILED, and has no page: {error}", report.seed),
        };
        lock(&self.failed).insert(report.seed, Case::failed_seed(report, lines.clone()));
        if self.json {
            self.line.say(&lines);
        } else {
            self.line.clear();
            // The exit code reports the failure even if stdout is closed.
            let _ = print(lines);
        }
    }
}

pub(super) fn perform(args: &RunArgs) -> Result<Exit, CliError> {
    let campaign = args.campaign()?;
    let reporter = Reporter {
        line: ProgressLine::new(),
        scenario: args.scenario.as_deref(),
        shape: args.shape.shape(),
        how: RunOptions { planted: campaign.planted, level: campaign.level },
        out: args.out.clone().unwrap_or_else(page::default_folder),
        json: args.json,
        failed: Mutex::default(),
    };
    // Fail now, not hours into the campaign.
    if reporter.out.exists() && !reporter.out.is_dir() {
        return Err(CliError::Usage(format!("{} is not a folder; choose another with --out", reporter.out.display())));
    }
    let suite = args.scenario.as_deref().unwrap_or("generated scenarios");
    let junit = args.junit.as_deref().map(|path| JunitFile::create(path, suite)).transpose()?;
    let summary = campaign::run(&campaign, &reporter);
    reporter.line.clear();
    let summary = summary?;
    if summary.runs == 0 {
        return Err(CliError::Usage("no seed started in time; increase --minutes".to_owned()));
    }
    if args.json {
        print_json(&with_lines(&summary, &reporter)?)?;
    } else {
        print(text(&summary, args, campaign.level))?;
    }
    if let Some(junit) = junit {
        let mut cases: Vec<Case> = gathered(reporter.failed).into_values().collect();
        cases.extend(Case::passing_seeds(summary.runs - summary.failures.len() as u64));
        cases.extend(args.require_marks.then(|| marks_case(&summary)));
        junit.write(&cases)?;
    }
    Ok(Exit::held(problems(&summary, args.require_marks).is_empty()))
}

/// Why the campaign fails. Empty if it passes.
fn problems(summary: &Summary, require_marks: bool) -> Vec<String> {
    let seeds: Vec<String> = summary.failures.iter().map(|report| report.seed.to_string()).collect();
    let mut problems = match seeds.as_slice() {
        [] => Vec::new(),
        [seed] => vec![format!("seed {seed} broke a guarantee")],
        seeds => vec![format!("seeds {} broke a guarantee", seeds.join(", "))],
    };
    if require_marks && !summary.marks_missed().is_empty() {
        problems.push(MARKS_MISSED.to_owned());
    }
    problems
}

fn verdict(summary: &Summary, require_marks: bool) -> String {
    match problems(summary, require_marks).as_slice() {
        [] => "PASSED     no run broke a guarantee".to_owned(),
        problems => format!("FAILED     {}", problems.join("; ")),
    }
}

fn marks_case(summary: &Summary) -> Case {
    const NAME: &str = "coverage marks";
    let text = marks(summary, true).join("\n");
    if summary.marks_missed().is_empty() { Case::passed(NAME, text) } else { Case::failed(NAME, MARKS_MISSED, text) }
}

/// Adds the page and the replay and shrink commands to each failure.
fn with_lines(summary: &Summary, reporter: &Reporter<'_>) -> Result<serde_json::Value, CliError> {
    let mut value = serde_json::to_value(summary)?;
    let failures = value.get_mut("failures").and_then(serde_json::Value::as_array_mut);
    for (failure, report) in failures.into_iter().flatten().zip(&summary.failures) {
        let picked = reporter.picked(report.seed)?;
        failure["replay"] = picked.line("replay").into();
        failure["shrink"] = picked.line("shrink").into();
        failure["page"] = failure::page_path(&picked, &reporter.out).display().to_string().into();
    }
    Ok(value)
}

fn text(summary: &Summary, args: &RunArgs, level: Level) -> String {
    let counts = &summary.counts;
    let [middle, most] = summary.settled_s;
    let enough = if summary.failures.len() >= FAILURES_MAX { "; remaining seeds skipped" } else { "" };
    let rows: [(&str, String); 9] = [
        ("runs", format!("{}, {} failed{enough}", summary.runs, summary.failures.len())),
        ("simulated", format!("{:.0} s, {:.0} s per CPU second", summary.simulated_s, summary.speed())),
        ("events", counts.events.to_string()),
        ("datagrams", format!("{}, {} lost", counts.datagrams, counts.datagrams_lost)),
        ("frames", format!("{} on {} connections", counts.frames, counts.connects)),
        (
            "edits",
            format!("{} acknowledged, {} refused, {} unknown", counts.acknowledged, counts.refused, counts.unknown),
        ),
        ("faults", format!("{}, {} crashes", counts.faults, counts.crashes)),
        ("repairs", counts.repairs.to_string()),
        ("settled", format!("median {middle:.1} s, maximum {most:.1} s")),
    ];
    let mut lines: Vec<String> = rows.iter().map(|(name, value)| format!("{name:<10} {value}")).collect();
    lines.extend(account::lines(&summary.account, 10));
    if args.drops {
        lines.extend(counts.drops.iter().map(|(reason, count)| format!("dropped    {count:>8}  {reason}")));
    }
    // Required marks are defined only for level 1.
    if level == Level::Engines {
        lines.extend(marks(summary, args.require_marks));
    }
    lines.push(verdict(summary, args.require_marks));
    lines.join("\n")
}

fn marks(summary: &Summary, all: bool) -> Vec<String> {
    let missed = summary.marks_missed();
    let is_long = missed.len() > MARKS_LISTED_MAX && !all;
    let rest = if is_long { "; --json lists them" } else { "" };
    let reached = summary.marks.len() - missed.len();
    let mut lines = vec![format!("marks      {reached} of {} reached{rest}", summary.marks.len())];
    lines.extend(missed.iter().filter(|_| !is_long).map(|mark| format!("           not reached: {mark}")));
    lines
}
