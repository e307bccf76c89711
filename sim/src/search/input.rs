//! The whole input of a run: a scenario with its tuning, or a swarm, and the level at which it runs.

use knot_engine::Faults;

use crate::results::report::Report;
use crate::scenario::{Defaults, Scenario, ScenarioError, Tuning};
use crate::search::level::{Level, NotRun};
#[cfg(feature = "l2")]
use crate::swarm::{outcome::Outcome, scenario::Swarm};

/// All that decides a run, except for the bugs that are planted in the engine.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Input {
    /// A scenario without the table `[swarm]`.
    Plain { scenario: Scenario, tuning: Tuning, level: Level },
    /// The level is 2 or 3.
    #[cfg(feature = "l2")]
    Swarm { swarm: Swarm, level: Level },
}

impl Input {
    /// A scenario without knobs and fault options.
    pub(crate) fn from_scenario(scenario: Scenario, level: Level) -> Self {
        Self::Plain { scenario, tuning: Tuning::default(), level }
    }

    /// A swarm needs whole servers, so level 1 means level 2.
    #[cfg(feature = "l2")]
    pub(crate) fn from_swarm(swarm: Swarm, level: Level) -> Self {
        Self::Swarm { swarm, level: if level == Level::Engines { Level::Servers } else { level } }
    }

    /// Parses and validates a file of either kind. [`Self::check_level`] tells whether the level supports it.
    pub(crate) fn from_toml(text: &str, level: Level) -> Result<Self, ScenarioError> {
        #[cfg(feature = "l2")]
        if let Some(swarm) = Swarm::from_toml(text)? {
            return Ok(Self::from_swarm(swarm, level));
        }

        let (scenario, tuning) = Tuning::parse(text)?;
        scenario.check().map_err(ScenarioError::Invalid)?;
        Ok(Self::Plain { scenario, tuning, level })
    }

    /// The scenario file, without the keys that have their default. It does not contain the level.
    pub(crate) fn to_toml(&self) -> Result<String, toml::ser::Error> {
        self.to_toml_with(Defaults::Omitted)
    }

    pub(crate) fn to_toml_with(&self, defaults: Defaults) -> Result<String, toml::ser::Error> {
        match self {
            Self::Plain { scenario, tuning, .. } => tuning.to_toml(scenario, defaults),
            #[cfg(feature = "l2")]
            Self::Swarm { swarm, .. } => swarm.to_toml_with(defaults),
        }
    }

    /// Returns the first reason why the input is invalid, or cannot run at its level.
    pub(crate) fn check(&self) -> Result<(), String> {
        match self {
            Self::Plain { scenario, .. } => scenario.check()?,
            #[cfg(feature = "l2")]
            Self::Swarm { swarm, .. } => swarm.check()?,
        }
        self.tuning().check(self.scenario())?;
        self.check_level().map_err(|why| why.to_string())
    }

    /// Fails if the input has settings or faults that its level does not support.
    pub(crate) fn check_level(&self) -> Result<(), NotRun> {
        let missing = match self {
            Self::Plain { scenario, tuning, level } => level.cannot_play_tuned(scenario, tuning),
            #[cfg(feature = "l2")]
            Self::Swarm { swarm, level } => unsupported_in_swarm(swarm, *level),
        };
        if missing.is_empty() { Ok(()) } else { Err(NotRun::NotPlayed { level: self.level().number(), missing }) }
    }

    /// Runs the input. A panic is reported as a violation.
    pub(crate) fn run(&self, planted: Faults) -> Result<Report, NotRun> {
        match self {
            Self::Plain { scenario, tuning, level } => level.run_tuned(scenario.clone(), tuning, planted),
            #[cfg(feature = "l2")]
            Self::Swarm { swarm, level } => Ok(run_swarm(swarm, *level, planted)?.report),
        }
    }

    pub(crate) fn level(&self) -> Level {
        match self {
            Self::Plain { level, .. } => *level,
            #[cfg(feature = "l2")]
            Self::Swarm { level, .. } => *level,
        }
    }

    pub(crate) fn is_swarm(&self) -> bool {
        !matches!(self, Self::Plain { .. })
    }

    #[cfg(feature = "l2")]
    pub(crate) const fn swarm(&self) -> Option<&Swarm> {
        if let Self::Swarm { swarm, .. } = self { Some(swarm) } else { None }
    }

    #[cfg(feature = "l2")]
    pub(crate) const fn swarm_mut(&mut self) -> Option<&mut Swarm> {
        if let Self::Swarm { swarm, .. } = self { Some(swarm) } else { None }
    }

    /// The machines, the network and the faults. The scenario of a swarm has no operations.
    pub(crate) fn scenario(&self) -> &Scenario {
        match self {
            Self::Plain { scenario, .. } => scenario,
            #[cfg(feature = "l2")]
            Self::Swarm { swarm, .. } => &swarm.scenario,
        }
    }

    pub(crate) fn scenario_mut(&mut self) -> &mut Scenario {
        match self {
            Self::Plain { scenario, .. } => scenario,
            #[cfg(feature = "l2")]
            Self::Swarm { swarm, .. } => &mut swarm.scenario,
        }
    }

    pub(crate) fn tuning(&self) -> &Tuning {
        match self {
            Self::Plain { tuning, .. } => tuning,
            #[cfg(feature = "l2")]
            Self::Swarm { swarm, .. } => &swarm.tuning,
        }
    }

    pub(crate) fn tuning_mut(&mut self) -> &mut Tuning {
        match self {
            Self::Plain { tuning, .. } => tuning,
            #[cfg(feature = "l2")]
            Self::Swarm { swarm, .. } => &mut swarm.tuning,
        }
    }

    /// The scenario, in which a swarm has one operation for each step.
    pub(crate) fn flattened(&self) -> Scenario {
        match self {
            Self::Plain { scenario, .. } => scenario.clone(),
            #[cfg(feature = "l2")]
            Self::Swarm { swarm, .. } => swarm.to_shrinkable(),
        }
    }

    /// Edits the [flattened](Self::flattened) scenario. In a swarm, `edit` may remove operations and change their time,
    /// node and replicas, but not add any.
    pub(crate) fn edit_flattened(&mut self, edit: impl FnOnce(&mut Scenario)) {
        match self {
            Self::Plain { scenario, .. } => edit(scenario),
            #[cfg(feature = "l2")]
            Self::Swarm { swarm, .. } => {
                let mut scenario = swarm.to_shrinkable();
                edit(&mut scenario);
                *swarm = swarm.with_shrunk(scenario);
            }
        }
    }

    /// The number of faults, and of operations or steps.
    pub(crate) fn events(&self) -> usize {
        let requests = match self {
            Self::Plain { scenario, .. } => scenario.operations.len(),
            #[cfg(feature = "l2")]
            Self::Swarm { swarm, .. } => swarm.steps.len(),
        };
        self.scenario().faults.len() + requests
    }
}

/// Runs a swarm at level 3 if asked to, and otherwise at level 2. The outcome adds the cases of each promise to what
/// [`Input::run`] returns.
#[cfg(feature = "l2")]
pub(crate) fn run_swarm(swarm: &Swarm, level: Level, planted: Faults) -> Result<Outcome, NotRun> {
    match level {
        Level::Engines | Level::Servers => Ok(crate::servers::swarm::run(swarm, planted)),
        #[cfg(all(feature = "l3", target_os = "linux"))]
        Level::Processes => Ok(crate::processes::swarm::run(swarm, &crate::processes::ready()?)?),
        #[cfg(not(all(feature = "l3", target_os = "linux")))]
        Level::Processes => Err(NotRun::NotBuilt(level.number())),
    }
}

/// The swarm's settings and fault kinds that the level does not support.
#[cfg(feature = "l2")]
fn unsupported_in_swarm(swarm: &Swarm, level: Level) -> Vec<&'static str> {
    // Level 3 rejects all other bounds, but supports these two in a swarm.
    let mut scenario = swarm.scenario.clone();
    scenario.bounds.history_ms = None;
    scenario.bounds.force_leave_after_ms = None;

    let at_level_3 = level == Level::Processes;
    let settings = [
        ("earlier", !at_level_3 && !swarm.settings.earlier.is_empty()),
        ("nodes_max", at_level_3 && swarm.settings.nodes_max.is_some()),
        ("slice_increments", at_level_3 && swarm.settings.slice_increments.is_some()),
        ("mixed_forms", at_level_3 && swarm.settings.mixed_forms),
        ("mixed_versions", at_level_3 && swarm.settings.mixed_versions),
        ("capped", at_level_3 && swarm.settings.capped),
        ("retires", at_level_3 && swarm.settings.retires),
        ("all_prepared", at_level_3 && swarm.settings.all_prepared),
        ("sign_on", at_level_3 && swarm.has_provider()),
        ("spaces", at_level_3 && swarm.has_spaces()),
        ("mistake", at_level_3 && swarm.settings.planted_bug.is_some()),
    ];
    let settings = settings.into_iter().filter(|(_, is_unsupported)| *is_unsupported).map(|(name, _)| name);
    level.cannot_play_tuned(&scenario, &swarm.tuning).into_iter().chain(settings).collect()
}
