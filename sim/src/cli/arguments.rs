//! Arguments shared by several commands.

use std::ops::Range;
use std::str::FromStr;
use std::time::Duration;

use clap::{Args, ValueEnum};
use knot_engine::{Fault, Faults};

use super::CliError;
use crate::library::LIBRARY;
use crate::scenario::bugs::{Bugs, PlantedBug};
use crate::scenario::{DocumentKind, Length, Profile, Shape};
use crate::search::campaign::{named_bugs, options};
use crate::search::level::{Level, NotRun};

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

pub(super) fn parse_minutes(text: &str) -> Result<Duration, String> {
    let minutes: f64 = text.parse().map_err(|_| "expected a number, such as 10 or 0.5".to_owned())?;
    let lasting = Duration::try_from_secs_f64(minutes.max(0.0) * 60.0).map_err(|_| "is too long".to_owned())?;
    if lasting.is_zero() { Err("must be greater than zero".to_owned()) } else { Ok(lasting) }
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

/// The closest built-in name, for typos.
pub(super) fn similar_scenario_name(what: &str) -> Option<&'static str> {
    let distance = |name: &str| strsim::osa_distance(what, name);
    let nearest = LIBRARY.iter().min_by_key(|known| distance(known.name))?;
    let is_close = distance(nearest.name) <= 1 + nearest.name.len() / 3;
    is_close.then_some(nearest.name)
}

/// A range of seeds that is not empty, written as `A..B`.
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

/// Parses the value of `--plant`, in which commas separate several bugs.
pub(super) fn planted_by_name(names: &str) -> Result<Faults, String> {
    let mut planted = Faults::default();
    for name in names.split(',') {
        let Some((_, bug)) = named_bugs().find(|(known, _)| *known == name) else {
            let known: Vec<&str> = named_bugs().map(|(name, _)| name).collect();
            return Err(format!("unknown bug; expected one of {}", known.join(", ")));
        };
        planted = planted.union(bug);
    }
    Ok(planted)
}

/// Like [`planted_by_name`], but one of the names may be that of a bug outside the engine.
pub(super) fn bugs_by_name(names: &str) -> Result<Bugs, String> {
    let swarm_bugs: &[PlantedBug] = if cfg!(feature = "l2") { PlantedBug::value_variants() } else { &[] };

    let mut bugs = Bugs::default();
    for name in names.split(',') {
        match planted_by_name(name) {
            Ok(bug) => bugs.in_engine = bugs.in_engine.union(bug),
            Err(expected) => {
                let Some(bug) = swarm_bugs.iter().find(|bug| bug.name() == name) else {
                    let mut parts = vec![expected];
                    parts.extend(swarm_bugs.iter().map(|bug| bug.name()));
                    return Err(parts.join(", "));
                };
                if let Some(other) = bugs.in_swarm.replace(*bug).map(PlantedBug::name) {
                    return Err(format!("{other} and {name} are both outside the engine; plant one at a time"));
                }
            }
        }
    }
    Ok(bugs)
}

pub(super) fn fault_by_name(name: &str) -> Result<Fault, String> {
    Fault::named(name).ok_or_else(|| {
        let names: Vec<&str> = Fault::ALL.iter().map(|fault| fault.name()).collect();
        format!("unknown bug; expected one of {}", names.join(", "))
    })
}

/// The number of parallel runs: what the user asked for, or else the number of CPUs.
pub(super) fn jobs(asked: Option<usize>) -> usize {
    asked.unwrap_or_else(|| std::thread::available_parallelism().map_or(1, usize::from))
}

pub(super) fn parse_jobs(text: &str) -> Result<usize, String> {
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
        assert_eq!(similar_scenario_name("region-los"), Some("region-lost"));
        assert_eq!(similar_scenario_name("nothing of the kind"), None);
    }
}
