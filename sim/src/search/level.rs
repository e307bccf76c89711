//! Runs a scenario at one of the three simulation levels.

use knot_engine::Faults;

use crate::engines::play;
use crate::observation::watch::Watch;
#[cfg(all(feature = "l3", target_os = "linux"))]
use crate::processes::Unready;
use crate::results::panics::caught;
use crate::results::report::Report;
pub use crate::scenario::level::Level;
use crate::scenario::{Scenario, Shape, Tuning};

impl Level {
    /// Generates a scenario that this level supports.
    #[must_use]
    pub fn generate(self, seed: u64, shape: &Shape) -> Scenario {
        match self {
            Self::Engines => Scenario::generate(seed, shape),
            #[cfg(feature = "l2")]
            Self::Servers => crate::servers::generate(seed, shape),
            #[cfg(not(feature = "l2"))]
            Self::Servers => self.adapt(Scenario::generate(seed, shape)),
            Self::Processes => self.adapt(Scenario::generate(seed, shape)),
        }
    }

    /// Draws the options of a [generated](Self::generate) scenario's faults.
    pub(crate) fn generate_tuning(self, scenario: &Scenario) -> Tuning {
        let mut tuning = Tuning::default();
        if self == Self::Servers {
            tuning.draw_disk_options(scenario);
        }
        tuning
    }

    /// Runs a scenario. A panic is reported as a violation.
    ///
    /// # Errors
    /// If the scenario is unsupported or the run cannot finish.
    pub fn run(self, scenario: Scenario, planted: Faults) -> Result<Report, NotRun> {
        self.run_tuned(scenario, &Tuning::default(), planted)
    }

    /// Like [`Self::run`], with knobs and the options of faults.
    pub(crate) fn run_tuned(self, scenario: Scenario, tuning: &Tuning, planted: Faults) -> Result<Report, NotRun> {
        let missing = self.cannot_play_tuned(&scenario, tuning);
        if !missing.is_empty() {
            return Err(NotRun::NotPlayed { level: self.number(), missing });
        }
        match self {
            Self::Engines => Ok(caught(scenario, |scenario| play(scenario, tuning, planted, Watch::default(), None))),
            #[cfg(feature = "l2")]
            Self::Servers => {
                let planted = crate::servers::Planted { faults: planted, defect: None };
                Ok(crate::servers::swarm::run_plain(scenario, tuning, planted))
            }
            // The real binary has no planted bugs.
            #[cfg(all(feature = "l3", target_os = "linux"))]
            Self::Processes => Ok(crate::processes::run(scenario, &crate::processes::ready()?)?),
            #[cfg(not(feature = "l2"))]
            Self::Servers => Err(NotRun::NotBuilt(self.number())),
            #[cfg(not(all(feature = "l3", target_os = "linux")))]
            Self::Processes => Err(NotRun::NotBuilt(self.number())),
        }
    }
}

/// Why a run produced no report.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum NotRun {
    /// The level with this number was not compiled in.
    #[error("this knot-sim was built without level {0}")]
    NotBuilt(u8),
    /// The scenario needs something that the level lacks.
    #[error("level {level} does not support: {}", missing.join(", "))]
    NotPlayed {
        /// The level's number.
        level: u8,
        /// The unsupported keys and fault kinds.
        missing: Vec<&'static str>,
    },
    /// The machine lacks what level 3 needs, or the run could not finish.
    #[cfg(all(feature = "l3", target_os = "linux"))]
    #[error("level 3 cannot be played: {0}")]
    Unready(#[from] Unready),
}

impl NotRun {
    /// Whether the machine is at fault rather than the request.
    #[must_use]
    pub fn is_unready(&self) -> bool {
        match self {
            Self::NotBuilt(_) | Self::NotPlayed { .. } => false,
            #[cfg(all(feature = "l3", target_os = "linux"))]
            Self::Unready(_) => true,
        }
    }

    /// What the user can do about it.
    #[must_use]
    pub fn hint(&self) -> String {
        match self {
            Self::NotBuilt(3) if !cfg!(target_os = "linux") => "it needs the namespaces of Linux".to_owned(),
            Self::NotBuilt(level) => format!("build it with default features, or with --features l{level}"),
            Self::NotPlayed { level: 1, .. } => "these need whole servers and their disks: add --level 2".to_owned(),
            Self::NotPlayed { level: 3, .. } => "level 3 cannot control disks, clocks or CPUs: run it at \
                                                 level 1 or 2, or remove these from the file"
                .to_owned(),
            Self::NotPlayed { .. } => "run it at level 1, without administrators and \
                                       tenants, or remove these from the file"
                .to_owned(),
            #[cfg(all(feature = "l3", target_os = "linux"))]
            Self::Unready(unready) => unready.hint().to_owned(),
        }
    }
}
