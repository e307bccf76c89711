//! Three servers and the leaves of three users, all running the production server.
//!
//! Servers and leaves suffer faults, except that the servers have a calm period in the middle. It lets the run demand
//! that history is trimmed while one leaf is away, and that every server knows of a withdrawn right.

mod audit;
mod canaries;
pub(super) mod faults;
mod rights;
mod writes;

use std::sync::Arc;

use knot_engine::{Fault, Faults, Instant};

use self::faults::LEAVES;
pub use self::faults::scenario;
use super::Planted;
use super::simulation::Simulation;
use crate::checker::Invariant;
use crate::level::caught;
use crate::report::Report;
use crate::scenario::Scenario;
use crate::shared::Shared;

/// A mistake that a checker must find.
#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
#[value(rename_all = "snake_case")]
#[non_exhaustive]
pub enum Sabotage {
    /// Withdrawing a right has no effect.
    RightsKept,
    /// Refused changes are not listed.
    RefusalsHidden,
    /// Servers purge without recording actors.
    PurgeForgotten,
    /// A leaf ignores a collection.
    CollectionIgnored,
    /// A leaf joins as a member.
    LeafIsMember,
}

type Cluster = super::cluster::Cluster<Sabotage>;

/// Runs one seed. In the report, `counts.refused` counts the entries of the leaves' lists of refused changes.
#[must_use]
pub fn run(seed: u64, sabotage: Option<Sabotage>) -> Report {
    caught(scenario(seed), |scenario| play(scenario, sabotage))
}

fn play(scenario: Scenario, sabotage: Option<Sabotage>) -> Report {
    let faults =
        if sabotage == Some(Sabotage::PurgeForgotten) { Fault::PurgeForgotten.into() } else { Faults::default() };
    let mut simulation = Simulation::new(scenario, Planted { faults, defect: None });
    let cluster = Arc::new(Cluster::new(&mut simulation, LEAVES, sabotage));
    let totals = Shared::new(None);
    let (shared, result) = (cluster.clone(), totals.clone());
    let mut report = simulation.run(async move {
        match Box::pin(clients(&shared)).await {
            Ok(totals) => *result.get() = Some(totals),
            Err(why) => shared.violation(Invariant::Answered, 0, why),
        }
    });
    if let Some(audit::Totals { account, refused, settled_at }) = totals.get().take() {
        let since_quiet = |at: Instant| at.as_micros() - cluster.scenario.quiet_at().as_micros();
        (report.counts.acknowledged, report.counts.refused) = (account.acknowledged, refused);
        (report.account, report.settled_us) = (account, settled_at.map(since_quiet));
    }
    report
}

async fn clients(cluster: &Arc<Cluster>) -> Result<audit::Totals, String> {
    let canaries = Shared::default();
    let mut users = rights::set_up(cluster, &canaries).await?;
    let work = async {
        let (writes, changed, purged) = tokio::join!(
            writes::write(cluster),
            rights::change(cluster, &mut users, &canaries),
            writes::expire(cluster),
        );
        changed?;
        audit::audit(cluster, &users, &writes, &purged?).await
    };
    let totals = tokio::select! {
        biased;
        never = canaries::watch(cluster, &canaries) => match never {},
        totals = work => totals,
    };
    canaries::search(cluster, &canaries).await;
    totals
}
