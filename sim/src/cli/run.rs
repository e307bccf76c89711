//! `knot-sim run` runs a campaign, and reports its failures.

use std::collections::BTreeMap;
use std::ops::Range;
use std::path::PathBuf;
use std::sync::Mutex;
use std::time::Duration;

use clap::Args;
use knot_engine::Faults;

use super::arguments::{LevelArgs, Seeds, ShapeArgs, jobs, parse_jobs, parse_minutes, planted_by_name};
use super::junit::{Case, JunitFile};
use super::output::{print, print_json};
use super::progress::ProgressLine;
use super::selection::{RunOptions, Selection, check_supported, pick, read_scenario};
use super::{CliError, Exit, account, failure};
use crate::analysis::page;
use crate::primitives::jobs::{into_inner, lock};
use crate::results::report::Report;
use crate::scenario::{Shape, Tuning};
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
    #[arg(long, value_name = "M", value_parser = parse_minutes)]
    minutes: Option<Duration>,
    /// Run a built-in scenario or a file, with the given seeds or its own
    #[arg(long, value_name = "SCENARIO|FILE")]
    scenario: Option<String>,
    #[command(flatten)]
    level: LevelArgs,
    /// Parallel runs (default: number of CPUs)
    #[arg(long, value_name = "J", value_parser = parse_jobs)]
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

/// Parses `A..B`, or `A..` for a range without an end.
fn seeds(text: &str) -> Result<Seeds, String> {
    let whole = if text.ends_with("..") { format!("{text}{}", u64::MAX) } else { text.to_owned() };
    whole.parse().map_err(|error: super::arguments::NotARange| error.to_string())
}

/// The range of one seed. A range excludes its end, so none contains `u64::MAX`.
fn single_seed(seed: u64) -> Result<Range<u64>, CliError> {
    let Some(end) = seed.checked_add(1) else {
        return Err(CliError::Usage(format!("the seed must be less than {seed}")));
    };
    Ok(seed..end)
}

impl RunArgs {
    fn campaign(&self) -> Result<(Campaign, Tuning), CliError> {
        let planted = self.plant.unwrap_or_default();
        let level = self.level.playable(planted)?;
        if self.require_marks && level != Level::Engines {
            return Err(CliError::Usage("--require-marks needs level 1; remove it or remove --level".to_owned()));
        }

        let (runs, tuning) = self.runs(level)?;
        let seeds = self.seed_range(&runs, level)?;
        // Parallel runs would distort the timing of real processes.
        let jobs = if level == Level::Processes { self.jobs.unwrap_or(1) } else { jobs(self.jobs) };
        Ok((Campaign { seeds, lasting: self.minutes, level, runs, planted, jobs }, tuning))
    }

    /// Loads the scenario of `--scenario`. Without that option, each seed generates its own.
    fn runs(&self, level: Level) -> Result<(Runs, Tuning), CliError> {
        let shape = self.shape.shape();
        let Some(name) = &self.scenario else { return Ok((Runs::Drawn(shape), Tuning::default())) };

        let (scenario, tuning) = read_scenario(name)?;
        ShapeArgs::check_unused(&shape)?;
        check_supported(level, name, &scenario, &tuning)?;
        Ok((Runs::Of(Box::new(scenario)), tuning))
    }

    /// The seeds that the user asked for, or else the default for this kind of campaign.
    fn seed_range(&self, runs: &Runs, level: Level) -> Result<Range<u64>, CliError> {
        if let Some(seed) = self.seed {
            return single_seed(seed);
        }
        if let Some(given) = self.seeds.clone().map(|seeds| seeds.0) {
            if given.end == u64::MAX && self.minutes.is_none() {
                return Err(CliError::Usage("an open seed range needs --minutes".to_owned()));
            }
            return Ok(given);
        }

        if self.minutes.is_some() {
            return Ok(0..u64::MAX);
        }
        Ok(match runs {
            Runs::Of(scenario) => single_seed(scenario.seed)?,
            Runs::Drawn(_) if level == Level::Processes => 0..3,
            Runs::Drawn(_) => 0..100,
        })
    }
}

/// Shows the progress of a campaign, and reports each failure as soon as it occurs.
struct Reporter<'a> {
    line: ProgressLine,
    scenario: Option<&'a str>,
    shape: Shape,
    run_options: RunOptions,
    out: PathBuf,
    /// Sends failures to stderr, keeping stdout for JSON.
    json: bool,
    /// The test case of each failed seed. The campaign ends at [`FAILURES_MAX`] of them.
    failed: Mutex<BTreeMap<u64, Case>>,
}

impl Reporter<'_> {
    fn selection(&self, seed: u64) -> Result<Selection, CliError> {
        pick(self.scenario, Some(seed), &self.shape, self.run_options)
    }
}

impl Listener for Reporter<'_> {
    fn on_progress(&self, progress: &Progress) {
        self.line.show(progress);
    }

    fn on_failure(&self, report: &Report) {
        let lines = match self.selection(report.seed) {
            Ok(selection) => failure::lines(&selection, report, failure::write_page(&selection, report, &self.out)),
            // The scenario file has changed during the campaign.
            Err(error) => format!("seed {} FAILED, and has no page: {error}", report.seed),
        };
        lock(&self.failed).insert(report.seed, Case::failed_seed(report, lines.clone()));

        if self.json {
            self.line.print_above(&lines);
        } else {
            self.line.clear();
            // The exit code reports the failure even if stdout is closed.
            let _ = print(lines);
        }
    }
}

pub(super) fn perform(args: &RunArgs) -> Result<Exit, CliError> {
    let (campaign, tuning) = args.campaign()?;
    let reporter = Reporter {
        line: ProgressLine::new(),
        scenario: args.scenario.as_deref(),
        shape: args.shape.shape(),
        run_options: RunOptions { planted: campaign.planted, level: campaign.level },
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

    let summary = campaign::run_with_tuning(&campaign, &tuning, &reporter);
    reporter.line.clear();
    let summary = summary?;
    if summary.runs == 0 {
        return Err(CliError::Usage("no seed started in time; increase --minutes".to_owned()));
    }

    if args.json {
        print_json(&summary_json(&summary, &reporter)?)?;
    } else {
        print(text(&summary, args, campaign.level))?;
    }
    if let Some(junit) = junit {
        let mut cases: Vec<Case> = into_inner(reporter.failed).into_values().collect();
        cases.extend(Case::passing_seeds(summary.runs - summary.failures.len() as u64));
        if args.require_marks {
            cases.push(marks_case(&summary));
        }
        junit.write(&cases)?;
    }
    Ok(Exit::passed_if(problems(&summary, args.require_marks).is_empty()))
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

/// The summary as JSON, in which each failure also has its page and its replay and shrink commands.
fn summary_json(summary: &Summary, reporter: &Reporter<'_>) -> Result<serde_json::Value, CliError> {
    let mut value = serde_json::to_value(summary)?;
    let failures = value.get_mut("failures").and_then(serde_json::Value::as_array_mut);
    for (failure, report) in failures.into_iter().flatten().zip(&summary.failures) {
        let selection = reporter.selection(report.seed)?;
        failure["replay"] = selection.command_line("replay").into();
        failure["shrink"] = selection.command_line("shrink").into();
        failure["page"] = failure::page_path(&selection, &reporter.out).display().to_string().into();
    }
    Ok(value)
}

fn text(summary: &Summary, args: &RunArgs, level: Level) -> String {
    let counts = &summary.counts;
    let [median, maximum] = summary.settled_s;
    let skipped = if summary.failures.len() >= FAILURES_MAX { "; remaining seeds skipped" } else { "" };
    let rows: [(&str, String); 9] = [
        ("runs", format!("{}, {} failed{skipped}", summary.runs, summary.failures.len())),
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
        ("settled", format!("median {median:.1} s, maximum {maximum:.1} s")),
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

/// Counts the coverage marks that were reached. It lists the others if they are few, or if `lists_all` is set.
fn marks(summary: &Summary, lists_all: bool) -> Vec<String> {
    let missed = summary.marks_missed();
    let omits_list = missed.len() > MARKS_LISTED_MAX && !lists_all;
    let rest = if omits_list { "; --json lists them" } else { "" };
    let reached = summary.marks.len() - missed.len();

    let mut lines = vec![format!("marks      {reached} of {} reached{rest}", summary.marks.len())];
    if !omits_list {
        lines.extend(missed.iter().map(|mark| format!("           not reached: {mark}")));
    }
    lines
}
