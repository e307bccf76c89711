//! The swarm at level 2, with your own workloads.
//!
//! A [`Workload`] sends HTTP requests to whole servers and leaves while they suffer faults, and checks the result once
//! they are in sync. `docs/simulate/swarm.md` has an example.

mod campaign;
mod site;

use std::sync::Arc;

use knot_domain::GrantDefect;
use knot_engine::Faults;

pub use self::campaign::{Campaign, Failure};
use self::site::SimulatedSite;
use super::simulation::Simulation;
use super::{Planted, server_log};
use crate::primitives::shared::Shared;
use crate::results::panics::caught;
use crate::results::report::Report;
use crate::swarm::clients::{self, DynWorkload};
pub use crate::swarm::clients::{Cluster, Response, Workload};
use crate::swarm::history::History;
use crate::swarm::outcome::Outcome;
use crate::swarm::scenario::{Mistake, Settings, Swarm};

/// Runs a swarm with these bugs planted in every engine.
pub(crate) fn run(swarm: &Swarm, faults: Faults) -> Outcome {
    run_with(swarm, faults, Vec::new())
}

/// Runs a preset with its planted bugs. In the report, `counts.refused` counts the listed edits, and
/// `counts.acknowledged` includes the notes that the cluster holds at the end.
pub(crate) fn report_of_preset(mut swarm: Swarm, (faults, mistake): (Faults, Option<Mistake>)) -> Report {
    swarm.settings.mistake = mistake;
    let Outcome { mut report, listed, notes, .. } = run(&swarm, faults);
    report.counts.acknowledged += notes as u64;
    report.counts.refused = listed as u64;
    report
}

fn run_with(swarm: &Swarm, faults: Faults, workloads: Vec<Box<dyn DynWorkload>>) -> Outcome {
    let swarm = Arc::new(swarm.clone());
    let history = Shared::new(History::default());
    let planted = Planted { faults: with_settings(faults, &swarm.settings), defect: None };

    GrantDefect::choose(swarm.settings.mistake.and_then(grant_defect));
    let (report, lines) = server_log::collect(|| {
        caught(swarm.played(), |stage| {
            let mut simulation = Simulation::new(stage, planted);
            let site = Arc::new(SimulatedSite::new(&mut simulation, &swarm));
            let findings = simulation.findings.clone();
            simulation.run(clients::run(site, swarm.clone(), history.clone(), findings, workloads))
        })
    });
    GrantDefect::choose(None);

    let history = history.get();
    Outcome::new(&swarm, &history, report, lines)
}

/// Adds the settings that reach the engine together with its planted bugs.
fn with_settings(faults: Faults, settings: &Settings) -> Faults {
    faults
        .with_nodes_max(settings.nodes_max)
        .with_slice_increments(settings.slice_increments)
        .with_mixed_forms(settings.mixed_forms)
        .with_all_prepared(settings.all_prepared)
        .with_mixed_versions(settings.mixed_versions)
}

/// The bug that a mistake plants in the servers. The swarm's clients act out the other mistakes.
const fn grant_defect(mistake: Mistake) -> Option<GrantDefect> {
    match mistake {
        Mistake::UserIdIgnored => Some(GrantDefect::UserIdIgnored),
        Mistake::TokenGrantsIgnored => Some(GrantDefect::TokenGrantsIgnored),
        Mistake::ShareOutlivesGrant => Some(GrantDefect::ShareOutlivesGrant),
        Mistake::UsageForgotten => Some(GrantDefect::UsageForgotten),
        Mistake::OldValueChecked => Some(GrantDefect::OldValueChecked),
        Mistake::PasswordDropsFactor => Some(GrantDefect::PasswordDropsFactor),
        Mistake::CodeReused => Some(GrantDefect::CodeReused),
        Mistake::SessionRevived => Some(GrantDefect::SessionRevived),
        Mistake::ClaimsKept => Some(GrantDefect::ClaimsKept),
        Mistake::BlockIgnored => Some(GrantDefect::BlockIgnored),
        Mistake::AllAnnounced => Some(GrantDefect::AllAnnounced),
        Mistake::LostDocumentsKept => Some(GrantDefect::LostDocumentsKept),
        Mistake::RightsKept
        | Mistake::RefusalsHidden
        | Mistake::CollectionIgnored
        | Mistake::LeafIsMember
        | Mistake::NotesIgnored
        | Mistake::LeafErases => None,
    }
}
