//! Runs swarm tests on whole servers with a virtual clock (level 2), optionally with your own workloads.
//!
//! A *swarm* is a scenario whose workloads, request options and faults are drawn from a seed. A run plants its bugs,
//! lets the clients record what they see in a *history*, and then has the checkers judge that history.
//!
//! An [`HttpWorkload`] sends HTTP requests to whole servers and leaves while they suffer faults, and checks the result
//! once they are in sync. `docs/simulate/swarm.md` has an example.

mod campaign;
pub(super) mod site;
#[cfg(test)]
mod tests;

use std::sync::Arc;
use std::time::Duration;

use knot_domain::GrantDefect;
use knot_engine::Faults;
use knot_engine::Instant;

pub use self::campaign::{Campaign, Failure};
use self::site::SimulatedSite;
use super::simulation::Simulation;
use super::{Defect, Planted, server_log};
use crate::harness::Findings;
use crate::primitives::shared::Shared;
use crate::results::panics::caught;
use crate::results::report::Report;
use crate::scenario::bugs::{Bugs, PlantedBug};
use crate::scenario::{Scenario, Tuning};
use crate::swarm::clients::{self, DynWorkload};
pub use crate::swarm::clients::{HttpWorkload, Response, RunningCluster};
use crate::swarm::history::History;
use crate::swarm::history::members::MemberChange;
use crate::swarm::outcome::Outcome;
use crate::swarm::scenario::{Settings, Swarm};
use crate::swarm::{checkers, draw};

/// The earlier name of [`HttpWorkload`]. Rust cannot mark a re-export as deprecated.
pub use self::HttpWorkload as Workload;

/// The earlier name of [`RunningCluster`].
#[deprecated = "use `RunningCluster`"]
pub type Cluster = RunningCluster;

const ILLEGAL_START_POLL_INTERVAL: Duration = Duration::from_millis(100);

/// Runs a swarm with these bugs planted in every engine.
pub(crate) fn run(swarm: &Swarm, faults: Faults) -> Outcome {
    run_with(swarm, faults, Vec::new())
}

/// Runs a preset with its planted bugs. In the report, `counts.refused` counts unplaced and refused edits, and
/// `counts.acknowledged` includes the documents with secrets that the cluster holds at the end.
pub(crate) fn run_preset(mut swarm: Swarm, bugs: Bugs) -> Report {
    swarm.settings.planted_bug = bugs.in_swarm;
    let Outcome { mut report, listed: listed_edits, notes: secret_documents, .. } = run(&swarm, bugs.in_engine);
    report.counts.acknowledged += secret_documents as u64;
    report.counts.refused = listed_edits as u64;
    report
}

/// Runs the swarm and checks its history.
fn run_with(swarm: &Swarm, faults: Faults, workloads: Vec<Box<dyn DynWorkload>>) -> Outcome {
    let history = Shared::new(History::default());
    let (report, log_lines) = record(swarm, faults, workloads, &history);
    Outcome::new(swarm, &history.lock(), report, log_lines)
}

/// Plants the bugs, runs the swarm and fills its history. Returns the report and the lines of the servers' logs.
///
/// The type of a planted bug depends on its layer: `Faults` in the engine, `Defect` in accounts and spaces, and
/// `GrantDefect` in the rules of access. The last is a switch outside the simulation, so the run resets it.
fn record(
    swarm: &Swarm,
    faults: Faults,
    workloads: Vec<Box<dyn DynWorkload>>,
    history: &Shared<History>,
) -> (Report, Vec<(Instant, String)>) {
    let swarm = Arc::new(swarm.clone());
    let defect = swarm.settings.planted_bug.and_then(server_defect);
    let planted = Planted { faults: with_settings(faults, &swarm.settings), defect };

    GrantDefect::choose(swarm.settings.planted_bug.and_then(grant_defect));
    let (report, log_lines) = server_log::collect(|| {
        caught(swarm.scenario_to_run(), |scenario| {
            simulate(Simulation::new(scenario, &swarm.tuning, planted), &swarm, history, workloads)
        })
    });
    GrantDefect::choose(None);

    let changes = log_lines.iter().filter_map(|(at, line)| MemberChange::from_line(*at, line, &swarm.scenario.nodes));
    history.lock().member_changes = changes.collect();
    (report, log_lines)
}

/// Runs a scenario that has no table `[swarm]`.
pub(crate) fn run_plain(scenario: Scenario, tuning: &Tuning, planted: Planted) -> Report {
    caught(scenario, |scenario| {
        let swarm = Arc::new(Swarm { tuning: tuning.clone(), ..draw::plain(scenario) });
        let history = Shared::new(History::default());
        let report = simulate(Simulation::new(swarm.scenario_to_run(), tuning, planted), &swarm, &history, Vec::new());
        Outcome::new(&swarm, &history.lock(), report, Vec::new()).report
    })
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
    let triggers = simulation.triggers.clone();
    let clients = Box::pin(clients::run(site, swarm.clone(), history.clone(), findings.clone(), workloads));
    let illegal_start = until_illegal_start(swarm.clone(), history.clone(), findings.clone());
    let report = simulation.run(async move {
        tokio::select! {
            biased;
            () = clients => {}
            () = illegal_start => {}
        }
    });

    history.lock().copy_findings(&findings.lock());
    history.lock().faults = Some(triggers.lock().as_fired(&swarm.scenario.faults));
    history.lock().archive = findings.lock().archive.take();
    report
}

/// Returns once a server has started a container that it must not. The rest of such a run can be very slow.
async fn until_illegal_start(swarm: Arc<Swarm>, history: Shared<History>, findings: Shared<Findings>) {
    if !swarm.has_spaces() {
        return std::future::pending().await;
    }

    let mut starts_judged = 0;
    loop {
        tokio::time::sleep(ILLEGAL_START_POLL_INTERVAL).await;
        let mut history = history.lock();
        history.copy_findings(&findings.lock());

        // Only earlier events can make a start illegal, so its verdict stands.
        let starts = history.administration.starts.len();
        if starts > starts_judged && checkers::spaces::has_illegal_start(&swarm, &history) {
            return;
        }
        starts_judged = starts;
    }
}

/// Adds the engine's test settings. They are no bugs, but `Faults` carries both to the engine.
fn with_settings(faults: Faults, settings: &Settings) -> Faults {
    faults
        .with_nodes_max(settings.nodes_max)
        .with_slice_increments(settings.slice_increments)
        .with_mixed_forms(settings.mixed_forms)
        .with_all_prepared(settings.all_prepared)
        .with_mixed_versions(settings.mixed_versions)
}

/// The switch for this bug in the servers' rules of access, if any.
const fn grant_defect(bug: PlantedBug) -> Option<GrantDefect> {
    match bug {
        PlantedBug::UserIdIgnored => Some(GrantDefect::UserIdIgnored),
        PlantedBug::TokenGrantsIgnored => Some(GrantDefect::TokenGrantsIgnored),
        PlantedBug::ShareOutlivesGrant => Some(GrantDefect::ShareOutlivesGrant),
        PlantedBug::UsageForgotten => Some(GrantDefect::UsageForgotten),
        PlantedBug::OldValueChecked => Some(GrantDefect::OldValueChecked),
        PlantedBug::PasswordDropsFactor => Some(GrantDefect::PasswordDropsFactor),
        PlantedBug::CodeReused => Some(GrantDefect::CodeReused),
        PlantedBug::SessionRevived => Some(GrantDefect::SessionRevived),
        PlantedBug::ClaimsKept => Some(GrantDefect::ClaimsKept),
        PlantedBug::BlockIgnored => Some(GrantDefect::BlockIgnored),
        PlantedBug::WiderWins => Some(GrantDefect::WiderWins),
        PlantedBug::UnseenGrantKept => Some(GrantDefect::UnseenGrantKept),
        PlantedBug::RehashCompetes => Some(GrantDefect::RehashCompetes),
        PlantedBug::LapseIgnored => Some(GrantDefect::LapseIgnored),
        PlantedBug::MissingRoleIgnored => Some(GrantDefect::MissingRoleIgnored),
        PlantedBug::UnseenSessionKept => Some(GrantDefect::UnseenSessionKept),
        PlantedBug::AllAnnounced => Some(GrantDefect::AllAnnounced),
        PlantedBug::LostDocumentsKept => Some(GrantDefect::LostDocumentsKept),
        PlantedBug::RightsKept
        | PlantedBug::NamesByArrival
        | PlantedBug::DeletedUserReturns
        | PlantedBug::UseUnrevokes
        | PlantedBug::LastAdministratorGoes
        | PlantedBug::DeletedSpaceReturns
        | PlantedBug::SilentIsTakenOver
        | PlantedBug::StartIsRepeated
        | PlantedBug::RefusalsHidden
        | PlantedBug::CollectionIgnored
        | PlantedBug::LeafIsMember
        | PlantedBug::NotesIgnored
        | PlantedBug::LeafErases => None,
    }
}

/// The switch for this bug in the servers' accounts or spaces, if any.
#[expect(clippy::wildcard_enum_match_arm, reason = "the rest concern access, or the swarm's clients act them out")]
const fn server_defect(bug: PlantedBug) -> Option<Defect> {
    match bug {
        PlantedBug::NamesByArrival => Some(Defect::NamesByArrival),
        PlantedBug::DeletedUserReturns => Some(Defect::DeletedUserReturns),
        PlantedBug::UseUnrevokes => Some(Defect::UseUnrevokes),
        PlantedBug::LastAdministratorGoes => Some(Defect::LastAdministratorGoes),
        PlantedBug::DeletedSpaceReturns => Some(Defect::DeletedSpaceReturns),
        PlantedBug::SilentIsTakenOver => Some(Defect::SilentIsTakenOver),
        PlantedBug::StartIsRepeated => Some(Defect::StartIsRepeated),
        _ => None,
    }
}
