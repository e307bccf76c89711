//! Runs the campaign against mutants.

use std::collections::BTreeMap;
use std::fs::File;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Mutex, PoisonError};
use std::time::{Duration, Instant};

use crate::Failed;
use crate::mutant::Mutant;
use crate::past::PastResults;

/// The memory limit of a campaign, in bytes. A mutant may allocate without bound.
#[cfg(unix)]
const MEMORY_MAX: u64 = 8 << 30;

/// What the test harness prints if a test has failed.
const FAILED: &str = "test result: FAILED";

/// Prefix of the campaign's progress lines.
const STEP: &str = "done: ";

/// Added to each step's timeout to allow for other load.
const GRACE: Duration = Duration::from_secs(10);

/// How a campaign ended. Every outcome but `Survived` counts as caught in the score.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Outcome {
    Caught,
    TimedOut,
    /// Ran out of memory or crashed.
    Died,
    Survived,
}

/// Tests a sample of mutants, and collects their outcomes. The *baseline* is the campaign without a mutant.
#[derive(Debug)]
pub(crate) struct Trial<'a> {
    /// When the baseline finished each step; the last entry is its end.
    step_times: Vec<Duration>,
    timeout_factor: u32,
    jobs: usize,
    notes: PathBuf,
    past: Mutex<PastResults>,
    /// Mutants skipped because an earlier run caught them.
    caught_before: usize,
    outcomes: BTreeMap<usize, (&'a Mutant, Outcome)>,
}

impl<'a> Trial<'a> {
    pub(crate) const fn new(
        jobs: usize,
        timeout_factor: u32,
        notes: PathBuf,
        past: PastResults,
        caught_before: usize,
    ) -> Self {
        let past = Mutex::new(past);
        Self { step_times: Vec::new(), timeout_factor, jobs, notes, past, caught_before, outcomes: BTreeMap::new() }
    }

    /// Runs the baseline, which must pass, and returns its duration. The first call sets the timeouts for mutants.
    pub(crate) fn run_baseline(&mut self, binary: &Path) -> Result<Duration, Failed> {
        let (outcome, step_times) = self.outcome(binary, None)?;
        if outcome != Outcome::Survived {
            return Err(format!("the campaign fails without a change: {}", self.log_path(None).display()).into());
        }

        let took = step_times.last().copied().unwrap_or_default();
        if self.step_times.is_empty() {
            self.step_times = step_times;
        }
        Ok(took)
    }

    /// Whether a campaign that has finished `steps` steps should long have finished the next one.
    fn is_overdue(&self, steps: usize, elapsed: Duration) -> bool {
        self.step_times.get(steps).is_some_and(|usual| elapsed > *usual * self.timeout_factor + GRACE)
    }

    fn log_path(&self, mutant: Option<usize>) -> PathBuf {
        self.notes.join(format!("{}.log", mutant.unwrap_or(0)))
    }

    fn read_log(&self, mutant: Option<usize>) -> Result<String, Failed> {
        Ok(std::fs::read_to_string(self.log_path(mutant))?)
    }

    /// The command that runs the campaign with `mutant` active, and writes its output to a new log.
    fn command(&self, binary: &Path, mutant: Option<usize>) -> Result<Command, Failed> {
        let log = File::create(self.log_path(mutant))?;
        let mut command = memory_limited(binary);
        command.arg("--nocapture");
        command.env("KNOT_MUTANT", mutant.unwrap_or(0).to_string());
        command.stdin(Stdio::null()).stdout(log.try_clone()?).stderr(log);
        Ok(command)
    }

    /// Runs one campaign and times its steps. `None` runs the baseline.
    fn outcome(&self, binary: &Path, mutant: Option<usize>) -> Result<(Outcome, Vec<Duration>), Failed> {
        let mut command = self.command(binary, mutant)?;
        let start = Instant::now();
        let mut campaign = command.spawn()?;

        let mut steps = Vec::new();
        loop {
            if let Some(status) = campaign.try_wait()? {
                steps.push(start.elapsed());
                let outcome = if status.success() {
                    Outcome::Survived
                } else if self.read_log(mutant)?.contains(FAILED) {
                    Outcome::Caught
                } else {
                    Outcome::Died
                };
                return Ok((outcome, steps));
            }

            // Every step that has appeared in the log since the last poll gets the current time.
            let steps_done = self.read_log(mutant)?.lines().filter(|line| line.contains(STEP)).count();
            steps.resize(steps_done, start.elapsed());
            if self.is_overdue(steps_done, start.elapsed()) {
                campaign.kill()?;
                campaign.wait()?;
                return Ok((Outcome::TimedOut, steps));
            }
            std::thread::sleep(Duration::from_millis(50));
        }
    }

    fn record(&self, mutant: &Mutant, outcome: Outcome) -> Result<(), Failed> {
        let mut past = self.past.lock().unwrap_or_else(PoisonError::into_inner);
        past.record(mutant.to_string(), outcome != Outcome::Survived)
    }

    /// Tests the mutants of a switched binary in parallel.
    pub(crate) fn test_switched(&mut self, binary: &Path, mutants: &[&'a Mutant]) -> Result<(), Failed> {
        let next = AtomicUsize::new(0);
        let outcomes = Mutex::new(Vec::new());
        let work = || -> Result<(), Failed> {
            while let Some(mutant) = mutants.get(next.fetch_add(1, Ordering::Relaxed)) {
                let start = Instant::now();
                let (outcome, _) = self.outcome(binary, Some(mutant.number))?;
                let mut outcomes = outcomes.lock().unwrap_or_else(PoisonError::into_inner);
                outcomes.push((*mutant, outcome));
                self.record(mutant, outcome)?;
                print_outcome(mutant, outcome, start.elapsed(), outcomes.len(), mutants.len());
            }
            Ok(())
        };

        std::thread::scope(|scope| {
            let workers: Vec<_> = (0..self.jobs.max(1)).map(|_| scope.spawn(work)).collect();
            workers.into_iter().try_for_each(|worker| worker.join().map_err(|_| "a worker panicked")?)
        })?;

        let outcomes = outcomes.into_inner().unwrap_or_else(PoisonError::into_inner);
        for (mutant, outcome) in outcomes {
            self.outcomes.insert(mutant.number, (mutant, outcome));
        }
        Ok(())
    }

    /// Tests a mutant that has a binary of its own.
    pub(crate) fn test_alone(&mut self, binary: &Path, mutant: &'a Mutant) -> Result<(), Failed> {
        let start = Instant::now();
        let (outcome, _) = self.outcome(binary, Some(mutant.number))?;
        self.record(mutant, outcome)?;
        print_outcome(mutant, outcome, start.elapsed(), 1, 1);
        self.outcomes.insert(mutant.number, (mutant, outcome));
        Ok(())
    }

    /// Prints the survivors and the score.
    pub(crate) fn report(&self, invalid: &[&Mutant]) {
        let count = |wanted: Outcome| self.outcomes.values().filter(|(_, outcome)| *outcome == wanted).count();
        let caught = count(Outcome::Caught);
        let timed_out = count(Outcome::TimedOut);
        let died = count(Outcome::Died);
        let survived = count(Outcome::Survived);

        println!();
        for (mutant, outcome) in self.outcomes.values() {
            if *outcome == Outcome::Survived {
                println!("missed: {mutant}");
            }
        }

        let tried = self.outcomes.len() + self.caught_before;
        let per_mille = (tried - survived) * 1000 / tried.max(1);
        println!(
            "{tried} tried: {} caught before, {caught} caught, {timed_out} timed out, {died} died, \
             {survived} missed; {} did not compile",
            self.caught_before,
            invalid.len()
        );
        println!("score {}.{} %", per_mille / 10, per_mille % 10);
    }
}

fn print_outcome(mutant: &Mutant, outcome: Outcome, took: Duration, done: usize, total: usize) {
    let outcome = match outcome {
        Outcome::Caught => "caught",
        Outcome::TimedOut => "timed out",
        Outcome::Died => "died",
        Outcome::Survived => "MISSED",
    };
    println!("{done}/{total}  {outcome} after {took:.1?}: {} {mutant}", mutant.number);
}

/// A command limited to [`MEMORY_MAX`].
#[cfg(unix)]
fn memory_limited(binary: &Path) -> Command {
    let mut command = Command::new("sh");
    command.arg("-c").arg(format!("ulimit -v {} && exec \"$0\" \"$@\"", MEMORY_MAX >> 10)).arg(binary);
    command
}

#[cfg(not(unix))]
fn memory_limited(binary: &Path) -> Command {
    Command::new(binary)
}
