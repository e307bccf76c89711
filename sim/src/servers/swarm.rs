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
use self::site::Simulated;
use super::simulation::Simulation;
use super::{Planted, server_log};
use crate::primitives::shared::Shared;
use crate::results::panics::caught;
use crate::results::report::Report;
use crate::swarm::clients::{self, Program};
pub use crate::swarm::clients::{Cluster, Response, Workload};
use crate::swarm::history::History;
use crate::swarm::outcome::Outcome;
use crate::swarm::scenario::{Mistake, Swarm};

pub(crate) fn run(swarm: &Swarm, faults: Faults) -> Outcome {
    run_with(swarm, faults, Vec::new())
}

/// What a preset reports. Its `counts.refused` counts the listed edits.
pub(crate) fn report_of_preset(mut swarm: Swarm, (faults, mistake): (Faults, Option<Mistake>)) -> Report {
    swarm.settings.mistake = mistake;
    let Outcome { mut report, listed, notes, .. } = run(&swarm, faults);
    report.counts.acknowledged += notes as u64;
    report.counts.refused = listed as u64;
    report
}

fn run_with(swarm: &Swarm, faults: Faults, programs: Vec<Box<dyn Program>>) -> Outcome {
    let (swarm, history) = (Arc::new(swarm.clone()), Shared::new(History::default()));
    let faults = faults.with_nodes_max(swarm.settings.nodes_max).with_slice_increments(swarm.settings.slice_increments);
    let faults = faults.with_mixed_forms(swarm.settings.mixed_forms).with_all_prepared(swarm.settings.all_prepared);
    let planted = Planted { faults: faults.with_mixed_versions(swarm.settings.mixed_versions), defect: None };
    GrantDefect::choose(swarm.settings.mistake.and_then(grant_defect));
    let (report, lines) = server_log::collect(|| {
        caught(swarm.played(), |stage| {
            let mut simulation = Simulation::new(stage, planted);
            let (site, findings) = (Arc::new(Simulated::new(&mut simulation, &swarm)), simulation.findings.clone());
            simulation.run(clients::run(site, swarm.clone(), (history.clone(), findings), programs))
        })
    });
    GrantDefect::choose(None);
    let history = history.get();
    Outcome::of(&swarm, &history, report, lines)
}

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
