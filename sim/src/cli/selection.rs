//! Turns the arguments that name a run into a [`Selection`].
//!
//! A user names a run by a seed, a built-in scenario or a file. A seed or a file can also stand for a swarm. The
//! selection hides these differences from the commands, and can print the command line that selects it again.

use std::path::Path;

use clap::Args;
use knot_engine::Faults;

use super::CliError;
use super::arguments::{LevelArgs, ShapeArgs, bugs_by_name};
#[cfg(feature = "l2")]
use super::part::PartRun;
use crate::library::{about, named};
use crate::observation::watch::Watch;
use crate::results::report::Report;
use crate::scenario::bugs::{Bugs, PlantedBug};
use crate::scenario::{Scenario, ScenarioError, Shape, Tuning};
use crate::search::campaign::{options, plant_option, planted_names, run_tuned};
use crate::search::input::Input;
use crate::search::level::{Level, NotRun};
use crate::search::recorder::record_with;

/// Fails if the level does not support the scenario.
pub(super) fn check_supported(level: Level, name: &str, scenario: &Scenario, tuning: &Tuning) -> Result<(), CliError> {
    let missing = level.cannot_play_tuned(scenario, tuning);
    if missing.is_empty() {
        return Ok(());
    }
    let why = NotRun::NotPlayed { level: level.number(), missing };
    Err(CliError::NotPlayed { what: name.to_owned(), why })
}

/// Selects a run.
#[derive(Clone, Debug, Args)]
pub(super) struct SelectionArgs {
    /// A seed, a built-in scenario or a scenario file
    #[arg(value_name = "SEED|SCENARIO|FILE", required_unless_present = "seed")]
    what: Option<String>,
    /// Override the scenario's seed
    #[arg(long, value_name = "SEED")]
    seed: Option<u64>,
    /// Plant the named bug
    #[arg(long, value_name = "BUG", value_parser = bugs_by_name)]
    plant: Option<Bugs>,
    /// The seed is one of `knot-sim swarm`
    #[cfg(feature = "l2")]
    #[arg(long)]
    swarm: bool,
    #[command(flatten)]
    level: LevelArgs,
    #[command(flatten)]
    shape: ShapeArgs,
}

impl SelectionArgs {
    /// Generates or loads the run that the arguments name.
    pub(super) fn pick(&self) -> Result<Selection, CliError> {
        let bugs = self.plant.unwrap_or_default();
        self.pick_with(bugs.in_engine)?.with_swarm_bug(bugs.in_swarm)
    }

    /// Loads the file that the arguments name, if it has no cluster. It leaves a pipe unread for [`Self::pick`].
    #[cfg(feature = "l2")]
    pub(super) fn pick_part(&self) -> Result<Option<PartRun>, CliError> {
        let Some(what) = self.what.as_deref().filter(|what| Path::new(what).is_file()) else { return Ok(None) };
        if what.parse::<u64>().is_ok() {
            return Ok(None);
        }

        let invalid = |source| CliError::BadScenario { what: what.to_owned(), source };
        let Some(run) = PartRun::from_toml(&read_text(what)?).map_err(invalid)? else { return Ok(None) };
        if self.plant.is_some() || self.swarm {
            return Err(CliError::Usage("a run without a cluster takes neither --plant nor --swarm".to_owned()));
        }
        Ok(Some(if let Some(seed) = self.seed { run.with_seed(seed) } else { run }))
    }

    fn pick_with(&self, planted: Faults) -> Result<Selection, CliError> {
        let run_options = RunOptions { planted, level: self.level.playable(planted)? };
        #[cfg(feature = "l2")]
        if self.swarm {
            return self.pick_swarm(run_options);
        }
        pick_any(self.what.as_deref(), self.seed, &self.shape.shape(), run_options)
    }

    /// Selects a swarm seed, or a file that holds a swarm.
    #[cfg(feature = "l2")]
    fn pick_swarm(&self, run_options: RunOptions) -> Result<Selection, CliError> {
        ShapeArgs::check_unused(&self.shape.shape())?;
        if let Some(seed) = generator_seed(self.what.as_deref(), self.seed)? {
            return Selection::from_swarm_seed(seed, run_options);
        }

        let what = self.what.as_deref().unwrap_or_default();
        let selection = Selection::from_file(what, self.seed, run_options)?;
        if !selection.input.is_swarm() {
            return Err(CliError::Usage(format!("{what} has no table [swarm]; remove --swarm")));
        }
        Ok(selection)
    }
}

/// How to run a scenario: the settings that a scenario file does not contain.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct RunOptions {
    pub(super) planted: Faults,
    pub(super) level: Level,
}

impl RunOptions {
    /// These settings as command-line options, each with a leading space.
    pub(super) fn options(self) -> String {
        let plant = plant_option(self.planted);
        if self.level == Level::Engines { plant } else { format!("{plant} --level {}", self.level.number()) }
    }
}

/// A run selected on the command line.
#[derive(Clone, Debug)]
pub(super) struct Selection {
    pub(super) name: String,
    /// The leading comment of the scenario file.
    pub(super) about: Option<String>,
    pub(super) input: Input,
    pub(super) planted: Faults,
    /// The arguments that select it again, without its [options](Self::options).
    arguments: String,
    /// The bug outside the engine that `--plant` has named. Command lines repeat it, unlike a file's own bug.
    swarm_bug: Option<PlantedBug>,
}

impl Selection {
    /// Fails if the level does not support the input.
    fn new(input: Input, label: RunLabel, planted: Faults) -> Result<Self, CliError> {
        let RunLabel { name, arguments } = label;
        if let Err(why) = input.check_level() {
            return Err(CliError::NotPlayed { what: name, why });
        }
        Ok(Self { name, about: None, input, planted, arguments, swarm_bug: None })
    }

    #[cfg(feature = "l2")]
    pub(super) fn from_swarm_seed(seed: u64, run_options: RunOptions) -> Result<Self, CliError> {
        let input = Input::from_swarm(super::swarm::draw(seed, run_options.level)?, run_options.level);
        let label = RunLabel { name: format!("swarm seed {seed}"), arguments: format!("{seed} --swarm") };
        Self::new(input, label, run_options.planted)
    }

    /// Selects a built-in scenario or a file. It reads the file only once, because it may be a pipe.
    fn from_file(what: &str, seed: Option<u64>, run_options: RunOptions) -> Result<Self, CliError> {
        let text = read_text(what)?;
        let mut input = Input::from_toml(&text, run_options.level)
            .map_err(|source| CliError::BadScenario { what: what.to_owned(), source })?;
        if let Some(seed) = seed {
            input.scenario_mut().seed = seed;
        }

        let about = Some(about(&text)).filter(|about| !about.is_empty());
        Ok(Self { about, ..Self::new(input, RunLabel::from_scenario(what, seed), run_options.planted)? })
    }

    /// Writes the input's scenario file into the folder, and selects that.
    #[cfg(feature = "l2")]
    pub(super) fn save(input: Input, name: &str, folder: &Path, planted: Faults) -> Result<Self, CliError> {
        let path = Self::path(name, folder);
        super::output::write_file(&path, &input.to_toml()?)?;
        let label = RunLabel { name: name.to_owned(), arguments: quoted(&path.to_string_lossy()) };
        Self::new(input, label, planted)
    }

    /// Where [`Self::save`] writes the file of this name.
    #[cfg(feature = "l2")]
    pub(super) fn path(name: &str, folder: &Path) -> std::path::PathBuf {
        folder.join(name.replace(' ', "-")).with_extension("toml")
    }

    /// Plants a bug outside the engine, if one is given.
    pub(super) fn with_swarm_bug(mut self, bug: Option<PlantedBug>) -> Result<Self, CliError> {
        let Some(bug) = bug else { return Ok(self) };
        if !self.input.is_swarm() || self.level() != Level::Servers {
            return Err(CliError::Usage(format!("--plant {} needs a swarm at level 2", bug.name())));
        }

        #[cfg(feature = "l2")]
        if let Input::Swarm { swarm, .. } = &mut self.input {
            swarm.settings.planted_bug = Some(bug);
        }
        self.swarm_bug = Some(bug);
        Ok(self)
    }

    pub(super) fn level(&self) -> Level {
        self.input.level()
    }

    pub(super) fn run(&self) -> Result<Report, NotRun> {
        self.input.run(self.planted)
    }

    /// Runs the selected scenario at level 1, with a log or an observer.
    pub(super) fn run_watched(&self, watch: Watch) -> Report {
        run_tuned(self.input.scenario().clone(), self.input.tuning(), self.planted, watch)
    }

    /// Like [`Self::run_watched`], but fills [`Report::recording`].
    pub(super) fn record(&self, watch: Watch) -> Report {
        record_with(watch, |watch| self.run_watched(watch))
    }

    /// Maps log indices to server names, if they differ.
    pub(super) fn server_legend(&self) -> Option<String> {
        let nodes = &self.input.scenario().nodes;
        if nodes.iter().enumerate().all(|(index, node)| node.name == format!("n{index}")) {
            return None;
        }
        let names: Vec<String> =
            nodes.iter().enumerate().map(|(index, node)| format!("n{index} is {}", node.name)).collect();
        Some(names.join(", "))
    }

    /// The command line that applies `command` to this run.
    pub(super) fn command_line(&self, command: &str) -> String {
        format!("knot-sim {command} {}{}", self.arguments, self.options())
    }

    /// What a file of this run needs on the command line. A swarm implies its level.
    pub(super) fn options(&self) -> String {
        if let Some(swarm_bug) = self.swarm_bug.map(PlantedBug::name) {
            let mut names: Vec<&str> = planted_names(self.planted);
            names.push(&swarm_bug);
            return format!(" --plant {}", names.join(","));
        }

        let level =
            if self.input.is_swarm() && self.level() == Level::Servers { Level::default() } else { self.level() };
        RunOptions { planted: self.planted, level }.options()
    }
}

/// Selects a run that is not a swarm. `what` is a seed, the name of a built-in scenario, or a path.
pub(super) fn pick(
    what: Option<&str>,
    seed: Option<u64>,
    shape: &Shape,
    run_options: RunOptions,
) -> Result<Selection, CliError> {
    let selection = pick_any(what, seed, shape, run_options)?;
    if selection.input.is_swarm() {
        return Err(CliError::Usage(format!("{} is a swarm, which this command does not take", selection.name)));
    }
    Ok(selection)
}

/// Like [`pick`], but a file may hold a swarm.
fn pick_any(
    what: Option<&str>,
    seed: Option<u64>,
    shape: &Shape,
    run_options: RunOptions,
) -> Result<Selection, CliError> {
    let RunOptions { planted, level } = run_options;
    if let Some(drawn) = generator_seed(what, seed)? {
        let label = RunLabel { name: format!("seed {drawn}"), arguments: format!("{drawn}{}", options(shape)) };
        let scenario = level.generate(drawn, shape);
        let tuning = level.generate_tuning(&scenario);
        return Selection::new(Input::Plain { scenario, tuning, level }, label, planted);
    }

    ShapeArgs::check_unused(shape)?;
    Selection::from_file(what.unwrap_or_default(), seed, run_options)
}

/// The seed from which to generate a scenario, or `None` if `what` names a built-in scenario or a file.
fn generator_seed(what: Option<&str>, seed: Option<u64>) -> Result<Option<u64>, CliError> {
    let Some(what) = what else { return Ok(seed) };
    let Ok(number) = what.parse::<u64>() else { return Ok(None) };
    if seed.is_some() {
        return Err(CliError::Usage(format!("{what} is already a seed; remove --seed")));
    }
    Ok(Some(number))
}

/// How reports and command lines refer to a run.
struct RunLabel {
    name: String,
    arguments: String,
}

impl RunLabel {
    /// The label of a built-in scenario or a file, whose own seed may be overridden.
    fn from_scenario(what: &str, seed: Option<u64>) -> Self {
        let stem = Path::new(what).file_stem().map(|stem| stem.to_string_lossy().into_owned());
        let name = stem.unwrap_or_else(|| what.to_owned());
        let arguments = quoted(what);
        match seed {
            Some(seed) => {
                Self { name: format!("{name}, seed {seed}"), arguments: format!("{arguments} --seed {seed}") }
            }
            None => Self { name, arguments },
        }
    }
}

/// Quotes for a shell.
pub(super) fn quoted(word: &str) -> String {
    let plain = |c: char| c.is_ascii_alphanumeric() || "-_./~+:@".contains(c);
    if word.chars().all(plain) { word.to_owned() } else { format!("'{}'", word.replace('\'', "'\\''")) }
}

/// Loads a built-in scenario or a file.
pub(super) fn read_scenario(what: &str) -> Result<(Scenario, Tuning), CliError> {
    let invalid = |source| CliError::BadScenario { what: what.to_owned(), source };
    let (scenario, tuning) = Tuning::parse(&read_text(what)?).map_err(invalid)?;
    scenario.check().map_err(|why| invalid(ScenarioError::Invalid(why)))?;
    Ok((scenario, tuning))
}

/// The text of the built-in scenario with this name, or else of the file at this path.
pub(super) fn read_text(what: &str) -> Result<String, CliError> {
    match named(what) {
        Some(known) => Ok(known.text.to_owned()),
        None => std::fs::read_to_string(what).map_err(|source| CliError::NoScenario { what: what.to_owned(), source }),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn quotes_paths() {
        assert_eq!(quoted("a/b.toml"), "a/b.toml");
        assert_eq!(quoted("it's here.toml"), "'it'\\''s here.toml'");
    }
}
