//! The swarm at level 2, with your own workloads.
//!
//! A [`Workload`] sends HTTP requests to whole servers and leaves while they suffer faults, and checks the result once
//! they are in sync. `docs/simulate/swarm.md` has an example.

mod campaign;
mod site;

use std::sync::Arc;
use std::time::Duration;

use knot_domain::GrantDefect;
use knot_engine::Faults;

pub use self::campaign::{Campaign, Failure};
use self::site::SimulatedSite;
use super::simulation::Simulation;
use super::{Defect, Planted, server_log};
use crate::harness::Findings;
use crate::primitives::shared::Shared;
use crate::results::panics::caught;
use crate::results::report::Report;
use crate::scenario::Scenario;
use crate::swarm::clients::{self, DynWorkload};
pub use crate::swarm::clients::{Cluster, Response, Workload};
use crate::swarm::history::History;
use crate::swarm::outcome::Outcome;
use crate::swarm::scenario::{Mistake, Settings, Swarm};
use crate::swarm::{checkers, draw};

const START_POLL_INTERVAL: Duration = Duration::from_millis(100);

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
    let defect = swarm.settings.mistake.and_then(server_defect);
    let planted = Planted { faults: with_settings(faults, &swarm.settings), defect };

    GrantDefect::choose(swarm.settings.mistake.and_then(grant_defect));
    let (report, lines) = server_log::collect(|| {
        caught(swarm.played(), |stage| simulate(Simulation::new(stage, planted), &swarm, &history, workloads))
    });
    GrantDefect::choose(None);

    let history = history.get();
    Outcome::new(&swarm, &history, report, lines)
}

/// Runs a scenario that has no table `[swarm]`.
pub(super) fn run_plain(scenario: Scenario, planted: Planted) -> Report {
    let swarm = Arc::new(draw::plain(scenario));
    let history = Shared::new(History::default());
    let report = simulate(Simulation::new(swarm.played(), planted), &swarm, &history, Vec::new());
    Outcome::new(&swarm, &history.get(), report, Vec::new()).report
}

/// Runs the clients on the simulated machines, and fills the history. The report lacks the checkers' verdicts.
fn simulate(
    mut simulation: Simulation,
    swarm: &Arc<Swarm>,
    history: &Shared<History>,
    workloads: Vec<Box<dyn DynWorkload>>,
) -> Report {
    let site = Arc::new(SimulatedSite::new(&mut simulation, swarm));
    let findings = simulation.findings.clone();
    let clients = Box::pin(clients::run(site, swarm.clone(), history.clone(), findings.clone(), workloads));
    let illegal_start = until_illegal_start(swarm.clone(), history.clone(), findings.clone());
    let report = simulation.run(async move {
        tokio::select! {
            biased;
            () = clients => {}
            () = illegal_start => {}
        }
    });

    history.get().copy_findings(&findings.get());
    history.get().archive = findings.get().archive.take();
    report
}

/// Returns once a server has started a container that it must not. The rest of such a run can be very slow.
async fn until_illegal_start(swarm: Arc<Swarm>, history: Shared<History>, findings: Shared<Findings>) {
    if !swarm.has_spaces() {
        return std::future::pending().await;
    }

    loop {
        tokio::time::sleep(START_POLL_INTERVAL).await;
        history.get().copy_findings(&findings.get());
        if checkers::spaces::has_illegal_start(&swarm, &history.get()) {
            return;
        }
    }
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

/// The bug that a mistake plants in the servers' rules of access, if any.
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
        | Mistake::NamesByArrival
        | Mistake::DeletedUserReturns
        | Mistake::UseUnrevokes
        | Mistake::LastAdministratorGoes
        | Mistake::DeletedSpaceReturns
        | Mistake::SilentIsTakenOver
        | Mistake::StartIsRepeated
        | Mistake::RefusalsHidden
        | Mistake::CollectionIgnored
        | Mistake::LeafIsMember
        | Mistake::NotesIgnored
        | Mistake::LeafErases => None,
    }
}

/// The bug that a mistake plants in the servers' accounts or spaces, if any.
#[expect(clippy::wildcard_enum_match_arm, reason = "the rest concern access, or the swarm's clients act them out")]
const fn server_defect(mistake: Mistake) -> Option<Defect> {
    match mistake {
        Mistake::NamesByArrival => Some(Defect::NamesByArrival),
        Mistake::DeletedUserReturns => Some(Defect::DeletedUserReturns),
        Mistake::UseUnrevokes => Some(Defect::UseUnrevokes),
        Mistake::LastAdministratorGoes => Some(Defect::LastAdministratorGoes),
        Mistake::DeletedSpaceReturns => Some(Defect::DeletedSpaceReturns),
        Mistake::SilentIsTakenOver => Some(Defect::SilentIsTakenOver),
        Mistake::StartIsRepeated => Some(Defect::StartIsRepeated),
        _ => None,
    }
}
