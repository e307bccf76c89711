//! Runs a test of embedded stores over many seeds.

use std::error::Error;
use std::ops::Range;
use std::rc::Rc;

use knot_engine::{Faults, Instant};

use super::rehearsal::{seed_from_environment, seeds_to_run};
use super::timeline;
use crate::analysis::page::Page;
use crate::checker::{Invariant, Violation};
use crate::scenario::Scenario;
use crate::scenario::level::Level;
use crate::servers::embedded::{self, Played, SimulatedCluster};

/// The builder that [`simulate`] returns.
#[derive(Debug)]
#[must_use = "a simulation does nothing until it is run"]
pub struct Simulation {
    scenario: Scenario,
    seeds: Range<u64>,
}

/// Prepares to run a test on the stores of a simulated cluster. `scenario` is the text of a scenario file.
///
/// The test is an async function. It runs once for each seed, on a virtual clock, network and disk:
///
/// ```no_run
/// use knot_embed::{Error, Store};
/// use serde_json::json;
///
/// async fn count_visit(store: &Store) -> Result<i64, Error> {
///     store.increment("pages/home", "/visits", 1).await
/// }
///
/// let regions = r#"nodes = [{ name = "london", zone = "gb" }, { name = "virginia", zone = "us" }]"#;
/// knot_sim::application::simulate(regions).run(async |cluster| {
///     let london = cluster.store("london").await;
///     cluster.partition(&["gb"], &["us"]);
///     count_visit(&london).await?;
///     count_visit(&cluster.store("virginia").await).await?;
///
///     cluster.heal().await;
///     assert_eq!(london.get("pages/home").await?, Some(json!({"visits": 2})));
///     Ok(())
/// });
/// ```
///
/// `docs/simulate/testing-your-application.md` explains the report of a failure.
///
/// # Panics
/// If the scenario is invalid, or needs something that level 2 lacks.
pub fn simulate(scenario: &str) -> Simulation {
    let scenario = Scenario::for_program(scenario).unwrap_or_else(|error| panic!("the scenario is invalid: {error}"));
    let missing = Level::Servers.cannot_play(&scenario);
    assert!(missing.is_empty(), "a simulation of stores does not support {}", missing.join(", "));
    Simulation { scenario, seeds: 0..10 }
}

impl Simulation {
    /// Sets the seeds to run, which vary the latencies, the losses and the replicas' ids. Defaults to `0..10`.
    ///
    /// # Panics
    /// If the range is empty, because the test would pass without a run.
    pub fn seeds(self, seeds: Range<u64>) -> Self {
        assert!(!seeds.is_empty(), "the range of seeds {seeds:?} is empty");
        Self { seeds, ..self }
    }

    /// Runs all seeds, or the one in [`SEED_VARIABLE`](super::SEED_VARIABLE). Call it from a plain `#[test]`.
    ///
    /// # Panics
    /// At the first seed in which the test fails or knot breaks a guarantee.
    #[track_caller]
    pub fn run(self, test: impl AsyncFn(SimulatedCluster) -> Result<(), Box<dyn Error>> + 'static) {
        if let Err(failure) = self.try_run(test) {
            panic!("{failure}");
        }
    }

    /// Like [`run`](Self::run), but returns the report of a failure.
    ///
    /// # Errors
    /// The seed, the failure, the path of its page and the command that repeats it.
    pub fn try_run(
        self,
        test: impl AsyncFn(SimulatedCluster) -> Result<(), Box<dyn Error>> + 'static,
    ) -> Result<(), String> {
        let is_in_runtime = tokio::runtime::Handle::try_current().is_ok();
        assert!(!is_in_runtime, "a simulation has its own runtimes: use #[test], not #[tokio::test]");

        let test = Rc::new(test);
        let selected = seed_from_environment();
        for seed in seeds_to_run(self.seeds, selected) {
            let test = Rc::clone(&test);
            let played =
                embedded::run(Scenario { seed, ..self.scenario.clone() }, async move |cluster| test(cluster).await);
            if selected.is_some() {
                played.log.iter().for_each(|(at, line)| eprintln!("{at} {}", line.trim_end()));
            }
            if let Some(violation) = played.report.violations.first() {
                return Err(describe(&played, violation));
            }
        }
        Ok(())
    }
}

fn describe(played: &Played, violation: &Violation) -> String {
    let Played { report, scenario, .. } = played;
    let seed = scenario.seed;
    let failure = match violation.detail.strip_prefix(Violation::ON_NO_SERVER) {
        Some(message) => format!("seed {seed} failed at {}: {message}", Instant::from_micros(violation.at_us)),
        None if violation.invariant == Invariant::Progress => {
            let at = Instant::from_micros(violation.at_us);
            format!("seed {seed} failed: the test still waits at {at}, perhaps for the store of a server that is down")
        }
        None => {
            format!("seed {seed} failed: {violation}\nn{} is {}", violation.node, scenario.nodes[violation.node].name)
        }
    };

    // The test harness names the thread after the test.
    let name = format!("{}, seed {seed}", std::thread::current().name().unwrap_or("simulation"));
    let next_steps = timeline::write(&Page {
        name: &name,
        level: Level::Servers,
        scenario,
        planted: Faults::default(),
        report,
        plan: None,
        replay: &timeline::replay_command(seed),
        shrink: None,
    });
    format!("{failure}\n{next_steps}")
}
