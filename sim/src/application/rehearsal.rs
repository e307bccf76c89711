//! Runs an application over many seeds.

use std::any::type_name;
use std::ops::{Range, RangeInclusive};
use std::rc::Rc;

use knot_engine::Faults;

use super::{BoundWorkload, EditWorkload, timeline};
use crate::analysis::page::Page;
use crate::engines::play;
use crate::observation::watch::Watch;
use crate::results::report::Report;
use crate::scenario::{DocumentKind, Length, Profile, Scenario, Shape, Tuning};
use crate::search::level::Level;
use crate::search::recorder::record_with;
use crate::search::shrink::{REPLAYS_MAX, Shrunk, shrink_with};

/// The environment variable that selects one seed and prints its log.
pub const SEED_VARIABLE: &str = "KNOT_SIM_SEED";

/// The builder that [`rehearse`] returns.
#[derive(Debug)]
#[must_use = "a rehearsal does nothing until it is run"]
pub struct Rehearsal<W> {
    workload: Rc<W>,
    seeds: Range<u64>,
    servers: Option<RangeInclusive<usize>>,
    shape: Shape,
    planted: Faults,
}

/// Prepares to test an application on simulated clusters. [`Rehearsal::run`] starts the runs.
///
/// This shopping list keeps one field for each item. An item must be listed once its addition has been acknowledged:
///
/// ```
/// use std::time::Duration;
///
/// use knot_engine::documents::{DocumentId, Edit, Scope};
/// use knot_sim::application::{Draws, EditWorkload, Finished, Outcome, Planned, RunSetup, rehearse};
/// use serde_json::{Value, json};
///
/// struct ShoppingList;
///
/// impl EditWorkload for ShoppingList {
///     /// The item to add.
///     type Command = String;
///
///     fn generate(&self, draws: &mut Draws, setup: &RunSetup) -> Vec<Planned<String>> {
///         let plan = |server| Planned {
///             at: Duration::from_millis(draws.between(1_000, 5_000)),
///             server,
///             command: draws.pick(&["milk", "bread", "tea"]).to_string(),
///         };
///         (0..setup.servers.len()).map(plan).collect()
///     }
///
///     fn document(&self, _: &String) -> DocumentId {
///         DocumentId::new(Scope::Global, "lists", "ours").expect("a valid name")
///     }
///
///     fn apply(&self, item: &String, _: Option<&Value>) -> Option<Edit> {
///         Some(Edit::MergePatch(json!({ item: { "bought": false } })))
///     }
///
///     fn check(&self, finished: &Finished<String>) -> Result<(), String> {
///         for done in finished.commands.iter().filter(|done| done.outcome == Outcome::Acknowledged) {
///             let item = &done.planned.command;
///             let list = finished.document(&self.document(item));
///             list.and_then(|list| list.get(item)).ok_or(format!("{item} is not on the list"))?;
///         }
///         Ok(())
///     }
/// }
///
/// rehearse(ShoppingList).seeds(0..3).servers(3..=5).run();
/// ```
///
/// By default, it runs 100 seeds with Automerge documents and mixed faults. `sim/examples/shopping-list` is the
/// complete example, and `docs/simulate/testing-your-application.md` explains its failure report.
pub fn rehearse<W: EditWorkload + 'static>(workload: W) -> Rehearsal<W> {
    Rehearsal {
        workload: Rc::new(workload),
        seeds: 0..100,
        servers: None,
        shape: Shape { document: DocumentKind::Automerge, length: Some(Length::Short), ..Shape::default() },
        planted: Faults::default(),
    }
}

impl<W: EditWorkload + 'static> Rehearsal<W> {
    /// Sets the seeds to run. Defaults to `0..100`.
    pub fn seeds(mut self, seeds: Range<u64>) -> Self {
        self.seeds = seeds;
        self
    }

    /// Cluster sizes, within 2 to 64. Defaults to 3 to 20.
    pub fn servers(mut self, servers: RangeInclusive<usize>) -> Self {
        self.servers = Some(servers);
        self
    }

    /// Sets which kinds of faults occur. Defaults to [`Profile::Mixed`].
    pub fn faults(mut self, profile: Profile) -> Self {
        self.shape.profile = profile;
        self
    }

    /// How long faults last. Defaults to [`Length::Short`].
    pub fn length(mut self, length: Length) -> Self {
        self.shape.length = Some(length);
        self
    }

    /// Plants engine bugs, to test the application's checks.
    pub fn planted(mut self, planted: Faults) -> Self {
        self.planted = planted;
        self
    }

    /// Runs all seeds, or the seed in [`SEED_VARIABLE`].
    ///
    /// # Panics
    /// At the first failing seed, with the violation, a minimal reproduction and the replay command.
    pub fn run(self) {
        let selected = seed_from_environment();
        let seeds = seeds_to_run(self.seeds.clone(), selected);
        let prints_log = selected.is_some();
        for seed in seeds {
            if let Some(failure) = self.failure(seed, prints_log) {
                panic!("{failure}");
            }
        }
    }

    /// Describes how a seed fails, if it does, and writes its page to the temporary directory.
    #[must_use]
    pub fn failure(&self, seed: u64, log: bool) -> Option<String> {
        let mut scenario = self.scenario(seed);
        let bound = BoundWorkload::new(Rc::clone(&self.workload), &mut scenario);
        let watch = if log {
            Watch { log: Some(Box::new(|line| eprintln!("{line}"))), ..Watch::default() }
        } else {
            Watch::default()
        };
        let violation = self.run_scenario(scenario.clone(), &bound, watch).violations.into_iter().next()?;

        let run = |scenario: Scenario| self.run_scenario(scenario, &bound, Watch::default());
        let shrunk = shrink_with(scenario.clone(), &run, REPLAYS_MAX, &|_, _| {});
        let reproduction = shrunk.as_ref().map(|shrunk| reproduction(shrunk, &bound)).unwrap_or_default();
        let smallest = shrunk.map_or(scenario, |shrunk| shrunk.scenario);

        let next_steps = self.write_page(seed, smallest, &bound);
        Some(format!("seed {seed} failed: {violation}\n{reproduction}\n{next_steps}"))
    }

    /// Runs the scenario again with a recorder, writes its page, and says how to look into the failure.
    fn write_page(&self, seed: u64, scenario: Scenario, bound: &BoundWorkload<W>) -> String {
        let run = |watch| self.run_scenario(scenario.clone(), bound, watch);
        let mut report = record_with(Watch::default(), run);
        report.recording.commands = bound.describe_all();

        // A scenario file cannot express application commands.
        let scenario = Scenario { operations: Vec::new(), ..scenario };
        let name = format!("{}, seed {seed}", type_name::<W>());
        timeline::write(&Page {
            name: &name,
            level: Level::Engines,
            scenario: &scenario,
            planted: self.planted,
            report: &report,
            plan: None,
            replay: &timeline::replay_command(seed),
            shrink: None,
        })
    }

    fn scenario(&self, seed: u64) -> Scenario {
        let nodes = self.servers.as_ref().map(|servers| {
            let mut draw = crate::draw::Draw::new(seed, "servers");
            draw.between(*servers.start() as u64, *servers.end() as u64 + 1)
        });
        let nodes = nodes.and_then(|nodes| usize::try_from(nodes).ok());
        Scenario::generate(seed, &Shape { nodes, ..self.shape })
    }

    fn run_scenario(&self, scenario: Scenario, bound: &BoundWorkload<W>, watch: Watch) -> Report {
        play(scenario, &Tuning::default(), self.planted, watch, Some(Box::new(bound.clone())))
    }
}

/// The `selected` seed alone, or else the `configured` ones. No `Range` could hold a selected `u64::MAX`.
pub(super) fn seeds_to_run(configured: Range<u64>, selected: Option<u64>) -> impl Iterator<Item = u64> {
    let others = if selected.is_some() { Range::default() } else { configured };
    selected.into_iter().chain(others)
}

/// The seed that [`SEED_VARIABLE`] selects, if the variable is set.
pub(super) fn seed_from_environment() -> Option<u64> {
    let text = std::env::var(SEED_VARIABLE).ok()?;
    let Ok(seed) = text.parse::<u64>() else { panic!("{SEED_VARIABLE} is {text:?}; expected a seed number") };
    Some(seed)
}

/// Lists the faults and commands of a minimized failure in time order, and then its violation.
fn reproduction<W: EditWorkload>(shrunk: &Shrunk, bound: &BoundWorkload<W>) -> String {
    let scenario = &shrunk.scenario;
    let mut events: Vec<(u64, String)> = Vec::new();
    for fault in &scenario.faults {
        events.push((fault.at_ms * 1_000, format!("{:?} for {} ms", fault.kind, fault.for_ms.unwrap_or_default())));
    }
    for operation in &scenario.operations {
        let server = &scenario.nodes[operation.node].name;
        events.push((operation.at_us, format!("{server} receives {}", bound.describe(operation.id))));
    }
    events.sort();

    let mut lines = vec![format!("Minimal reproduction with {} servers:", scenario.nodes.len())];
    for (at_us, event) in events {
        lines.push(format!("    {:>10.3} s  {event}", std::time::Duration::from_micros(at_us).as_secs_f64()));
    }
    lines.push(format!("    {}", shrunk.violation));
    lines.join("\n")
}

#[cfg(test)]
mod tests {
    use super::seeds_to_run;

    #[test]
    fn any_seed_can_be_selected() {
        assert!(seeds_to_run(0..3, None).eq([0, 1, 2]));
        assert!(seeds_to_run(0..3, Some(u64::MAX)).eq([u64::MAX]));
    }
}
