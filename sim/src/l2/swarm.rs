//! Runs a [swarm](crate::swarm) at level 2.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use knot_engine::{Faults, Instant};

use super::laptop::{self, Laptop};
use super::simulation::{Simulation, Turmoil};
use super::{Planted, server_log};
use crate::checker::Invariant;
use crate::level::caught;
use crate::report::Report;
use crate::servers::{Transport, force_leave_overdue};
use crate::shared::Shared;
use crate::swarm::checkers::{self, Cases, Promise};
use crate::swarm::clients::{self, Origin};
use crate::swarm::features::{self, Pair};
use crate::swarm::history::History;
use crate::swarm::scenario::Swarm;
use crate::swarm::timeline;

/// Their tokens exist by then.
const LEAVES_START_MS: u64 = 3_500;

#[derive(Debug)]
pub(crate) struct Outcome {
    pub(crate) report: Report,
    pub(crate) cases: BTreeMap<Promise, Cases>,
    pub(crate) pairs: BTreeSet<Pair>,
}

pub(crate) fn run(swarm: &Swarm, faults: Faults) -> Outcome {
    let (swarm, history) = (Arc::new(swarm.clone()), Shared::new(History::default()));
    let (mut report, lines) = server_log::collect(|| play(&swarm, &history, faults));
    let history = history.get();
    let verdicts = checkers::check(&swarm, &history, Instant::from_micros(report.simulated_us));
    report.violations.extend(verdicts.violations);
    report.settled_us =
        history.settled().map(|end| end.at.as_micros().saturating_sub(swarm.stage.quiet_at().as_micros()));
    for write in &history.writes {
        *match write.acknowledged() {
            Some(_) => &mut report.counts.acknowledged,
            None if write.is_refused() => &mut report.counts.refused,
            None => &mut report.counts.unknown,
        } += 1;
    }
    timeline::add(&mut report.recording, &swarm, &history, lines);
    Outcome { report, cases: verdicts.cases, pairs: features::pairs(&swarm, &history) }
}

fn play(swarm: &Arc<Swarm>, history: &Shared<History>, faults: Faults) -> Report {
    let mut stage = swarm.stage.clone();
    swarm.leaves().for_each(|leaf| stage.nodes[leaf].start_at_ms = LEAVES_START_MS);
    caught(stage, |stage| {
        let mut simulation = Simulation::new(stage, Planted { faults, defect: None });
        let laptops: BTreeMap<usize, Shared<Laptop>> = swarm
            .leaves()
            .map(|leaf| (leaf, simulation.hosts[leaf].laptop.insert(Shared::default()).clone()))
            .collect();
        let (stage, findings) = (simulation.scenario.clone(), simulation.findings.clone());
        let (swarm, history, transport) = (swarm.clone(), history.clone(), Turmoil(stage.clone()));
        simulation.run(async move {
            let connect = |leaf: usize, origin: &Origin| {
                let config = laptop::config(&stage, leaf, origin.server, &origin.token, origin.collections);
                laptops[&leaf].get().config = Some(config);
            };
            let ended = tokio::select! {
                biased;
                never = force_leave_overdue(transport.clone(), stage.clone(), findings.clone()) => match never {},
                ended = Box::pin(clients::run(transport.clone(), swarm, history.clone(), connect)) => ended,
            };
            history.get().losses = findings.get().losses().to_vec();
            if let Err(why) = ended {
                findings.get().violation(Invariant::Progress, transport.now(), 0, format!("cannot set up: {why}"));
            }
        })
    })
}
