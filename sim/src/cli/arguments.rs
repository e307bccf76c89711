//! Arguments shared by several commands.

use std::ops::Range;
use std::str::FromStr;
use std::time::Duration;

use clap::Args;
use knot_engine::{Fault, Faults};

use super::CliError;
use crate::library::{LIBRARY, about, named};
use crate::results::report::Report;
use crate::scenario::{DocumentKind, Length, NodeSpec, Profile, Scenario, Shape};
use crate::search::campaign::{named_bugs, options, plant_option};
use crate::search::level::{Level, NotRun};
#[cfg(feature = "l2")]
use crate::swarm::{outcome::Outcome, scenario::Swarm};

#[derive(Clone, Copy, Debug, Args)]
#[command(next_help_heading = "Scenario generation")]
pub(super) struct ShapeArgs {
    /// Number of servers (default: 3 to 20, by seed)
    #[arg(long, value_parser = clap::value_parser!(u64).range(2..=64))]
    nodes: Option<u64>,
    /// Document implementation
    #[arg(long, value_enum, default_value_t = DocumentKind::Model)]
    document: DocumentKind,
    /// Fault profile
    #[arg(long, value_enum, default_value_t = Profile::Mixed)]
    profile: Profile,
    /// Duration of the fault phase (default: by seed)
    #[arg(long, value_enum)]
    length: Option<Length>,
    /// Fail one seed in a hundred, to test failure reporting
    #[arg(long)]
    canary: bool,
}

impl ShapeArgs {
    /// Rejects generator options for a fixed scenario.
    pub(super) fn check_unused(shape: &Shape) -> Result<(), CliError> {
        if *shape == Shape::default() {
            return Ok(());
        }
        let why = format!("these options apply only to generated scenarios:{}", options(shape));
        Err(CliError::Usage(why + "; remove them or the scenario"))
    }

    pub(super) fn shape(self) -> Shape {
        Shape {
            profile: self.profile,
            length: self.length,
            nodes: self.nodes.and_then(|nodes| usize::try_from(nodes).ok()),
            document: self.document,
            canary: self.canary,
        }
    }
}

/// Selects the simulation level.
#[derive(Clone, Copy, Debug, Args)]
pub(super) struct LevelArgs {
    /// 1: engines only; 2: whole servers, some hundred times slower; 3: real processes in network namespaces, in real
    /// time. A swarm needs servers, and takes 1 for 2
    #[arg(long, value_enum, default_value_t, value_name = "N", hide_possible_values = true)]
    level: Level,
}

impl LevelArgs {
    /// Checks that this build and machine support the level.
    pub(super) fn playable(self, planted: Faults) -> Result<Level, CliError> {
        if !self.level.is_built() {
            return Err(NotRun::NotBuilt(self.level.number()).into());
        }
        if self.level == Level::Processes && planted != Faults::default() {
            let why = "--plant cannot be used with --level 3";
            return Err(CliError::Usage(why.to_owned()));
        }
        #[cfg(all(feature = "l3", target_os = "linux"))]
        if self.level == Level::Processes {
            crate::processes::ready().map_err(NotRun::from)?;
        }
        Ok(self.level)
    }
}

pub(super) fn check_played(level: Level, name: &str, scenario: &Scenario) -> Result<(), CliError> {
    let missing = level.cannot_play(scenario);
    if missing.is_empty() {
        return Ok(());
    }
    let why = NotRun::NotPlayed { level: level.number(), missing };
    Err(CliError::NotPlayed { what: name.to_owned(), why })
}

/// Selects a run.
#[derive(Clone, Debug, Args)]
pub(super) struct RunOf {
    /// A seed, a built-in scenario or a scenario file
    #[arg(value_name = "SEED|SCENARIO|FILE", required_unless_present = "seed")]
    what: Option<String>,
    /// Override the scenario's seed
    #[arg(long, value_name = "SEED")]
    seed: Option<u64>,
    /// Plant the named bug
    #[arg(long, value_name = "BUG", value_parser = planted_by_name)]
    plant: Option<Faults>,
    /// The seed is one of `knot-sim swarm`
    #[cfg(feature = "l2")]
    #[arg(long)]
    swarm: bool,
    #[command(flatten)]
    level: LevelArgs,
    #[command(flatten)]
    shape: ShapeArgs,
}

impl RunOf {
    pub(super) fn pick(&self) -> Result<Selection, CliError> {
        let planted = self.plant.unwrap_or_default();
        let how = RunOptions { planted, level: self.level.playable(planted)? };
        #[cfg(feature = "l2")]
        if self.swarm || seed_of(self.what.as_deref(), self.seed)?.is_none() {
            ShapeArgs::check_unused(&self.shape.shape())?;
            return self.pick_swarm_or_file(how);
        }
        pick(self.what.as_deref(), self.seed, &self.shape.shape(), how)
    }

    /// Reads a file only once, because it may be a pipe.
    #[cfg(feature = "l2")]
    fn pick_swarm_or_file(&self, how: RunOptions) -> Result<Selection, CliError> {
        if let Some(seed) = seed_of(self.what.as_deref(), self.seed)? {
            return Selection::of_swarm_seed(seed, how);
        }
        let what = self.what.as_deref().unwrap_or_default();
        let text = read_text(what)?;
        match Swarm::from_toml(&text).map_err(|source| CliError::BadScenario { what: what.to_owned(), source })? {
            Some(mut swarm) => {
                swarm.stage.seed = self.seed.unwrap_or(swarm.stage.seed);
                Selection::of_swarm(swarm, name_and_arguments(what, self.seed), how)
            }
            None if self.swarm => Err(CliError::Usage(format!("{what} has no table [swarm]; remove --swarm"))),
            None => pick_text(what, &text, self.seed, how),
        }
    }
}

#[derive(Clone, Copy, Debug, Default)]
pub(super) struct RunOptions {
    pub(super) planted: Faults,
    pub(super) level: Level,
}

impl RunOptions {
    pub(super) fn options(self) -> String {
        let plant = plant_option(self.planted);
        if self.level == Level::Engines { plant } else { format!("{plant} --level {}", self.level.number()) }
    }
}

/// A run selected on the command line.
#[derive(Clone, Debug)]
pub(super) struct Selection {
    pub(super) name: String,
    pub(super) about: Option<String>,
    pub(super) scenario: Scenario,
    pub(super) planted: Faults,
    pub(super) level: Level,
    /// The arguments that select it again, without its [options](Self::options).
    arguments: String,
    /// If set, `scenario` is its outline.
    #[cfg(feature = "l2")]
    swarm: Option<Swarm>,
}

impl Selection {
    fn new(scenario: Scenario, (name, arguments): (String, String), how: RunOptions) -> Self {
        Self {
            name,
            about: None,
            scenario,
            planted: how.planted,
            level: how.level,
            arguments,
            #[cfg(feature = "l2")]
            swarm: None,
        }
    }

    #[cfg(feature = "l2")]
    pub(super) fn of_swarm_seed(seed: u64, how: RunOptions) -> Result<Self, CliError> {
        let swarm = super::swarm::draw(seed, how.level)?;
        Self::of_swarm(swarm, (format!("swarm seed {seed}"), format!("{seed} --swarm")), how)
    }

    /// Writes the swarm's scenario file into the folder, and selects that.
    #[cfg(feature = "l2")]
    pub(super) fn saved(
        swarm: Swarm,
        (name, folder): (&str, &std::path::Path),
        how: RunOptions,
    ) -> Result<Self, CliError> {
        let path = folder.join(name.replace(' ', "-")).with_extension("toml");
        super::output::write_file(&path, &swarm.to_toml()?)?;
        Self::of_swarm(swarm, (name.to_owned(), quoted(&path.to_string_lossy())), how)
    }

    #[cfg(feature = "l2")]
    fn of_swarm(swarm: Swarm, names: (String, String), how: RunOptions) -> Result<Self, CliError> {
        let level = if how.level == Level::Processes { how.level } else { Level::Servers };
        let missing = super::swarm::cannot_play(&swarm, level);
        if !missing.is_empty() {
            return Err(CliError::NotPlayed {
                what: names.0,
                why: NotRun::NotPlayed { level: level.number(), missing },
            });
        }
        let picked = Self::new(swarm.outline(), names, RunOptions { level, ..how });
        Ok(Self { swarm: Some(swarm), ..picked })
    }

    /// `None` unless it is a swarm.
    #[cfg(feature = "l2")]
    pub(super) fn run_swarm(&self, scenario: Scenario) -> Option<Result<Outcome, NotRun>> {
        Some(super::swarm::run(&self.swarm.as_ref()?.cut_to(scenario), self.level, self.planted))
    }

    pub(super) fn is_swarm(&self) -> bool {
        #[cfg(feature = "l2")]
        return self.swarm.is_some();
        #[cfg(not(feature = "l2"))]
        false
    }

    /// Runs the selected scenario, or a part of it.
    pub(super) fn run(&self, scenario: Scenario) -> Result<Report, NotRun> {
        #[cfg(feature = "l2")]
        if let Some(outcome) = self.run_swarm(scenario.clone()) {
            return Ok(outcome?.report);
        }
        self.level.run(scenario, self.planted)
    }

    /// The file of the selected scenario, or of a part of it.
    pub(super) fn to_toml(&self, scenario: &Scenario) -> Result<String, toml::ser::Error> {
        #[cfg(feature = "l2")]
        if let Some(swarm) = &self.swarm {
            return swarm.cut_to(scenario.clone()).to_toml();
        }
        scenario.to_toml()
    }

    /// Maps log indices to server names, if they differ.
    pub(super) fn servers(&self) -> Option<String> {
        let own = |(index, node): (usize, &NodeSpec)| node.name != format!("n{index}");
        let nodes = self.scenario.nodes.iter().enumerate();
        let names = nodes.clone().map(|(index, node)| format!("n{index} is {}", node.name));
        nodes.clone().any(own).then(|| names.collect::<Vec<_>>().join(", "))
    }

    /// The command line that applies `command` to this run.
    pub(super) fn line(&self, command: &str) -> String {
        format!("knot-sim {command} {}{}", self.arguments, self.options())
    }

    /// What a file of this run needs on the command line. A swarm implies its level.
    pub(super) fn options(&self) -> String {
        let level = if self.is_swarm() && self.level == Level::Servers { Level::default() } else { self.level };
        RunOptions { planted: self.planted, level }.options()
    }
}

pub(super) fn pick(
    what: Option<&str>,
    seed: Option<u64>,
    shape: &Shape,
    how: RunOptions,
) -> Result<Selection, CliError> {
    if let Some(drawn) = seed_of(what, seed)? {
        let names = (format!("seed {drawn}"), format!("{drawn}{}", options(shape)));
        return Ok(Selection::new(how.level.generate(drawn, shape), names, how));
    }
    let what = what.unwrap_or_default();
    ShapeArgs::check_unused(shape)?;
    pick_text(what, &read_text(what)?, seed, how)
}

fn pick_text(what: &str, text: &str, seed: Option<u64>, how: RunOptions) -> Result<Selection, CliError> {
    let (mut scenario, about) = parse_scenario(what, text)?;
    scenario.seed = seed.unwrap_or(scenario.seed);
    let picked = Selection { about, ..Selection::new(scenario, name_and_arguments(what, seed), how) };
    check_played(how.level, &picked.name, &picked.scenario)?;
    Ok(picked)
}

/// `None` if `what` names a scenario.
fn seed_of(what: Option<&str>, seed: Option<u64>) -> Result<Option<u64>, CliError> {
    match (what, what.map_or(seed, |what| what.parse().ok())) {
        (Some(what), Some(_)) if seed.is_some() => {
            Err(CliError::Usage(format!("{what} is already a seed; remove --seed")))
        }
        (_, drawn) => Ok(drawn),
    }
}

/// How reports and command lines name a scenario.
fn name_and_arguments(what: &str, seed: Option<u64>) -> (String, String) {
    let stem = std::path::Path::new(what).file_stem().map(|stem| stem.to_string_lossy().into_owned());
    let (name, arguments) = (stem.unwrap_or_else(|| what.to_owned()), quoted(what));
    match seed {
        Some(seed) => (format!("{name}, seed {seed}"), format!("{arguments} --seed {seed}")),
        None => (name, arguments),
    }
}

/// Quotes for a shell.
fn quoted(word: &str) -> String {
    let plain = |c: char| c.is_ascii_alphanumeric() || "-_./~+:@".contains(c);
    if word.chars().all(plain) { word.to_owned() } else { format!("'{}'", word.replace('\'', "'\\''")) }
}

/// Loads a built-in scenario or a file, with its description.
pub(super) fn read_scenario(what: &str) -> Result<(Scenario, Option<String>), CliError> {
    parse_scenario(what, &read_text(what)?)
}

fn parse_scenario(what: &str, text: &str) -> Result<(Scenario, Option<String>), CliError> {
    let scenario =
        Scenario::from_toml(text).map_err(|source| CliError::BadScenario { what: what.to_owned(), source })?;
    let about = Some(about(text)).filter(|about| !about.is_empty());
    Ok((scenario, about))
}

fn read_text(what: &str) -> Result<String, CliError> {
    match named(what) {
        Some(known) => Ok(known.text.to_owned()),
        None => std::fs::read_to_string(what).map_err(|source| CliError::NoScenario { what: what.to_owned(), source }),
    }
}

/// The closest built-in name, for typos.
pub(super) fn like(what: &str) -> Option<&'static str> {
    let distance = |name: &str| strsim::osa_distance(what, name);
    let nearest = LIBRARY.iter().min_by_key(|known| distance(known.name))?;
    (distance(nearest.name) <= 1 + nearest.name.len() / 3).then_some(nearest.name)
}

#[derive(Clone, Debug)]
pub(super) struct Seeds(pub(super) Range<u64>);

#[derive(Debug, thiserror::Error)]
#[error("expected A..B with A less than B, such as 0..1000")]
pub(super) struct NotARange;

impl FromStr for Seeds {
    type Err = NotARange;

    fn from_str(text: &str) -> Result<Self, NotARange> {
        let (first, end) = text.split_once("..").ok_or(NotARange)?;
        let first = first.parse().map_err(|_| NotARange)?;
        let end = end.parse().map_err(|_| NotARange)?;
        if first < end { Ok(Self(first..end)) } else { Err(NotARange) }
    }
}

/// A time since the start of the run.
#[derive(Clone, Copy, Debug)]
pub(super) struct Moment(pub(super) knot_engine::Instant);

#[derive(Debug, thiserror::Error)]
#[error("expected a number and a unit: 12.5s, 350ms or 900us")]
pub(super) struct NotAMoment;

impl FromStr for Moment {
    type Err = NotAMoment;

    fn from_str(text: &str) -> Result<Self, NotAMoment> {
        let at = text.find(|c: char| c.is_ascii_alphabetic()).ok_or(NotAMoment)?;
        let (number, unit) = text.split_at(at);
        let unit_s = match unit {
            "us" => 1e-6,
            "ms" => 1e-3,
            "s" => 1.0,
            "m" => 60.0,
            _ => return Err(NotAMoment),
        };
        let number: f64 = number.parse().map_err(|_| NotAMoment)?;
        let after = Duration::try_from_secs_f64(number * unit_s).map_err(|_| NotAMoment)?;
        Ok(Self(knot_engine::Instant::ZERO + after))
    }
}

/// Commas separate several bugs.
pub(super) fn planted_by_name(names: &str) -> Result<Faults, String> {
    let named = |name: &str| named_bugs().find(|(known, _)| *known == name).map(|(_, bug)| bug);
    names.split(',').try_fold(Faults::default(), |bugs, name| Some(bugs.union(named(name)?))).ok_or_else(|| {
        let names: Vec<&str> = named_bugs().map(|(name, _)| name).collect();
        format!("unknown bug; expected one of {}", names.join(", "))
    })
}

pub(super) fn fault_by_name(name: &str) -> Result<Fault, String> {
    Fault::named(name).ok_or_else(|| {
        let names: Vec<&str> = Fault::ALL.iter().map(|fault| fault.name()).collect();
        format!("unknown bug; expected one of {}", names.join(", "))
    })
}

pub(super) fn jobs(asked: Option<usize>) -> usize {
    asked.unwrap_or_else(|| std::thread::available_parallelism().map_or(1, usize::from))
}

pub(super) fn jobs_by_number(text: &str) -> Result<usize, String> {
    const JOBS_MAX: usize = 1_024;
    let jobs = text.parse().ok().filter(|jobs| (1..=JOBS_MAX).contains(jobs));
    jobs.ok_or_else(|| format!("expected a number from 1 to {JOBS_MAX}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_moment_has_a_unit() {
        for (text, micros) in [("12.5s", 12_500_000), ("350ms", 350_000), ("900us", 900), ("1m", 60_000_000)] {
            let moment: Moment = text.parse().unwrap();
            assert_eq!(moment.0.as_micros(), micros, "{text}");
        }
        for text in ["12", "s", "-1s", "1h", "1e99s"] {
            assert!(text.parse::<Moment>().is_err(), "{text}");
        }
    }

    #[test]
    fn suggests_similar_names() {
        assert_eq!(like("region-los"), Some("region-lost"));
        assert_eq!(like("nothing of the kind"), None);
    }

    #[test]
    fn quotes_paths() {
        assert_eq!(quoted("a/b.toml"), "a/b.toml");
        assert_eq!(quoted("it's here.toml"), "'it'\\''s here.toml'");
    }
}
