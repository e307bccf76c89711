//! Erases a workload's command type for the event loop.

use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::Duration;

use knot_engine::documents::{DocumentId, Edit, Scope};
use serde_json::Value;

use super::{Done, Draws, EditWorkload, Finished, Outcome, Planned, RunSetup, Server};
use crate::draw::Draw;
use crate::models::workload::custom::Application;
use crate::scenario::{Action, Operation, Scenario, Target};

/// A workload and the commands of one run.
pub(crate) struct BoundWorkload<W: EditWorkload> {
    workload: Rc<W>,
    /// The commands, by the id of the operation that stands for each.
    commands: Rc<BTreeMap<u32, Planned<W::Command>>>,
}

impl<W: EditWorkload> Clone for BoundWorkload<W> {
    fn clone(&self) -> Self {
        Self { workload: Rc::clone(&self.workload), commands: Rc::clone(&self.commands) }
    }
}

impl<W: EditWorkload> BoundWorkload<W> {
    /// Replaces the scenario's operations with the workload's commands.
    pub(crate) fn new(workload: Rc<W>, scenario: &mut Scenario) -> Self {
        let servers = scenario.nodes.iter().map(|node| Server { name: node.name.clone(), zone: node.zone.clone() });
        let setup = RunSetup { servers: servers.collect(), until: Duration::from_millis(scenario.quiet_at_ms) };
        let mut draws = Draws::new(Draw::new(scenario.seed, "application"));
        let mut planned = workload.generate(&mut draws, &setup);

        // Drop the commands that cannot run: their server does not exist, or they come after writes have stopped.
        planned.retain(|planned| planned.server < setup.servers.len() && planned.at < setup.until);
        planned.sort_by_key(|planned| planned.at);
        let commands: BTreeMap<u32, Planned<W::Command>> = (0..).zip(planned).collect();

        scenario.operations = commands
            .iter()
            .map(|(id, planned)| Operation {
                id: *id,
                at_us: u64::try_from(planned.at.as_micros()).unwrap_or(u64::MAX),
                node: planned.server,
                action: Action::Own,
                replicas: 0,
                target: target(&workload.document(&planned.command)),
            })
            .collect();
        Self { workload, commands: Rc::new(commands) }
    }

    /// The text of every command, by the id of its operation.
    pub(crate) fn describe_all(&self) -> BTreeMap<u32, String> {
        self.commands.keys().map(|id| (*id, self.describe(*id))).collect()
    }

    /// The text of one command, for a failure report.
    pub(crate) fn describe(&self, id: u32) -> String {
        self.commands.get(&id).map(|planned| format!("{:?}", planned.command)).unwrap_or_default()
    }
}

fn target(document: &DocumentId) -> Target {
    Target {
        zone: match document.scope() {
            Scope::Zone(zone) => Some(zone.to_string()),
            Scope::Global => None,
        },
        collection: document.collection().to_owned(),
        key: document.key().to_owned(),
    }
}

impl<W: EditWorkload> Application for BoundWorkload<W> {
    fn edit(&self, id: u32, document: Option<&Value>) -> Option<Edit> {
        self.workload.apply(&self.commands.get(&id)?.command, document)
    }

    fn check(
        &self,
        outcomes: &dyn Fn(u32) -> Outcome,
        documents: BTreeMap<usize, BTreeMap<DocumentId, Value>>,
    ) -> Result<(), String> {
        let commands = self
            .commands
            .iter()
            .map(|(id, planned)| Done { planned: planned.clone(), outcome: outcomes(*id) })
            .collect();
        self.workload.check(&Finished { commands, documents })
    }
}
