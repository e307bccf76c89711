//! Runs a program's own workloads under many seeds.

use std::collections::BTreeMap;
use std::fmt;
use std::num::NonZeroUsize;
use std::ops::{ControlFlow, Range};
use std::sync::Mutex;

use knot_engine::Faults;

use super::{HttpWorkload, run_with};
use crate::primitives::jobs::{each, into_inner, lock};
use crate::scenario::{FaultKind, ScenarioError};
use crate::swarm::clients::DynWorkload;
use crate::swarm::draw::Preset;
use crate::swarm::scenario::{Step, Swarm, Verb};

/// Creates a workload for one run.
type Factory = Box<dyn Fn() -> Box<dyn DynWorkload> + Send + Sync>;

/// Runs your workloads on the machines, settings and faults that the swarm draws.
#[derive(Default)]
#[must_use]
pub struct Campaign {
    workloads: Vec<Factory>,
    collections: Vec<String>,
    has_losses: bool,
    has_built_in: bool,
}

/// A run that has broken a promise, of yours or of knot.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct Failure {
    /// Running this seed again gives the same run.
    pub seed: u64,
    /// What was broken.
    pub violations: Vec<String>,
    /// The faults, and what the servers have logged.
    pub log: Vec<String>,
    /// The scenario file, which [`Campaign::run_file`] takes.
    pub scenario: String,
}

impl Campaign {
    /// A campaign without workloads. No disk is lost, and no history is trimmed.
    pub fn new() -> Self {
        Self::default()
    }

    /// Adds a workload. `new` is called for each run.
    pub fn with<W: HttpWorkload>(mut self, new: impl Fn() -> W + Send + Sync + 'static) -> Self {
        self.workloads.push(Box::new(move || Box::new(new())));
        self.collections.extend(W::COLLECTIONS.iter().map(|name| (*name).to_owned()));
        self
    }

    /// Also loses and restores disks, and trims history. An acknowledged write can then be
    /// [lost](super::RunningCluster::has_lost), or be listed instead of merged.
    pub fn with_losses(self) -> Self {
        Self { has_losses: true, ..self }
    }

    /// Also runs knot's own workloads, beside yours.
    pub fn with_built_in_workloads(self) -> Self {
        Self { has_built_in: true, ..self }
    }

    /// Runs the seeds on all processors.
    ///
    /// # Errors
    /// With the lowest seed that has failed. No further seed starts after a failure.
    pub fn run(&self, seeds: Range<u64>) -> Result<(), Failure> {
        let failures = Mutex::new(BTreeMap::new());
        each(seeds, std::thread::available_parallelism().map_or(1, NonZeroUsize::get), |seed| {
            let Err(failure) = self.play(self.draw(seed)) else { return ControlFlow::Continue(()) };
            lock(&failures).insert(seed, failure);
            ControlFlow::Break(())
        });
        into_inner(failures).into_values().next().map_or(Ok(()), Err)
    }

    /// Runs the text of a scenario file that has the table `[swarm]`.
    ///
    /// # Errors
    /// The outer one if the text is not such a scenario.
    pub fn run_file(&self, text: &str) -> Result<Result<(), Failure>, ScenarioError> {
        let swarm =
            Swarm::from_toml(text)?.ok_or_else(|| ScenarioError::Invalid("it has no table [swarm]".to_owned()))?;
        Ok(self.play(swarm))
    }

    /// Draws a mixed scenario, and removes what this campaign has not asked for.
    fn draw(&self, seed: u64) -> Swarm {
        let mut swarm = Preset::Mixed.draw(seed);
        // A program's workload does not expect to meet a lowered limit.
        swarm.settings.nodes_max = None;
        swarm.steps.retain(|step| self.keeps(step));

        if !self.has_losses {
            let bounds = &mut swarm.scenario.bounds;
            let faults = &mut swarm.scenario.faults;
            bounds.history_ms = None;
            bounds.versions = None;
            bounds.force_leave_after_ms = None;
            faults.retain(|fault| !fault.may_lose_data() && !matches!(fault.kind, FaultKind::Evict { .. }));
        }
        swarm
    }

    fn keeps(&self, step: &Step) -> bool {
        let is_operators = step.action.collections().is_empty() && !step.action.concerns_secrets();
        if is_operators {
            return self.has_losses;
        }

        // A program's workload does not expect to lose a right.
        self.has_built_in
            && !step.concerns_logins()
            && !step.is_administration()
            && !matches!(step.action, Verb::Withdraw | Verb::Return | Verb::Stock | Verb::Import)
    }

    fn play(&self, mut swarm: Swarm) -> Result<(), Failure> {
        swarm.settings.collections.clone_from(&self.collections);
        swarm.settings.collections.sort_unstable();
        swarm.settings.collections.dedup();

        let report = run_with(&swarm, Faults::default(), self.workloads.iter().map(|new| new()).collect()).report;
        if report.violations.is_empty() {
            return Ok(());
        }

        Err(Failure {
            seed: swarm.scenario.seed,
            violations: report.violations.iter().map(ToString::to_string).collect(),
            log: report.recording.lines.into(),
            scenario: swarm.to_toml().unwrap_or_else(|error| format!("# {error}\n")),
        })
    }
}

impl fmt::Debug for Campaign {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Campaign").field("collections", &self.collections).finish_non_exhaustive()
    }
}

impl fmt::Display for Failure {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "seed {} failed: {}", self.seed, self.violations.join("; "))
    }
}

impl std::error::Error for Failure {}
