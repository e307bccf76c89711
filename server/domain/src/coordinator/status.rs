//! Reports the coordinator and the last run of each scheduled task.
//!
//! Each server publishes an *offer*, which names the tasks in its configuration and says whether it may coordinate.

use std::collections::{BTreeMap, BTreeSet};

use knot_engine::documents::Scope;
use knot_node::handle::ServerEngine;

use super::offer::{Offer, Offers, Rank, live_members};
use super::run::{Run, TASKS};
use crate::accounts::AccountError;
use crate::records::store::RecordStore;

/// The task that [`Coordination::zones_without_backup`] looks for.
pub(crate) const BACKUP_TASK: &str = "backup";
const RECORDED_MAX: usize = 1_024;

/// The scheduled tasks as this server sees them.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct Coordination {
    /// The name of the server that is the first choice for the tasks that it offers.
    pub server: Option<String>,
    /// By `name`, or `name/zone` for a zonal task. Includes tasks that ran earlier and are no longer configured.
    pub tasks: BTreeMap<String, TaskStatus>,
    /// Zones whose live servers schedule no backup, although another zone's do.
    pub zones_without_backup: BTreeSet<String>,
}

/// The coordinator of a task, and how its last run went.
#[derive(Clone, Debug, Default)]
#[non_exhaustive]
pub struct TaskStatus {
    /// The name of its coordinator; `None` if no live server both has the task and may coordinate.
    pub server: Option<String>,
    /// Whether any live server has the task in its configuration.
    pub is_configured: bool,
    /// `None` if no run is recorded.
    pub last: Option<Run>,
}

impl Coordination {
    /// Adds the offer of the named server. Call it for the lowest id first. `ranks` has the coordinators' ranks so far.
    fn add_offer(&mut self, server: &str, offer: &Offer, ranks: &mut BTreeMap<String, Option<Rank>>) {
        if offer.allowed && self.server.is_none() {
            self.server = Some(server.to_owned());
        }

        for key in &offer.tasks {
            let task = self.tasks.entry(key.clone()).or_default();
            task.is_configured = true;

            let best = ranks.entry(key.clone()).or_default();
            if offer.rank(key) > *best {
                *best = offer.rank(key);
                task.server = Some(server.to_owned());
            }
        }
    }

    fn has_backup(&self, zone: &str) -> bool {
        self.tasks.contains_key(&format!("{BACKUP_TASK}/{zone}"))
    }
}

impl TaskStatus {
    /// Whether a configured task has no coordinator, or failed in its last run.
    #[must_use]
    pub fn is_failing(&self) -> bool {
        self.is_configured && (self.server.is_none() || self.last.as_ref().is_some_and(|last| last.failed))
    }
}

/// Derives each task's coordinator from the offers of the live members.
pub(crate) async fn coordination(store: &RecordStore, offers: &Offers) -> Result<Coordination, AccountError> {
    let query = |engine: &ServerEngine, _| {
        (engine.me().record.node, live_members(engine), engine.list(&Scope::Global, TASKS, "", None, RECORDED_MAX))
    };
    let (me, members, recorded) = store.handle().query(query).await?;

    let mut status = Coordination { server: None, tasks: BTreeMap::new(), zones_without_backup: BTreeSet::new() };
    let mut zones: BTreeSet<String> = BTreeSet::new();
    let mut undecided_zones = BTreeSet::new();
    let mut ranks = BTreeMap::new();
    for member in members {
        let offer = if member.node == me { offers.own() } else { offers.published_by(&member).await? };
        zones.insert(member.zone.clone());
        if let Some(offer) = offer {
            status.add_offer(&member.name, &offer, &mut ranks);
        } else {
            // The server has just started, and its offer may still name a backup.
            undecided_zones.insert(member.zone.clone());
        }
    }

    // At this point, `status` lists only the tasks that are still configured.
    if zones.iter().any(|zone| status.has_backup(zone)) {
        let decided = zones.difference(&undecided_zones);
        status.zones_without_backup = decided.filter(|zone| !status.has_backup(zone)).cloned().collect();
    }

    for summary in recorded {
        let last = store.load(summary.id.key()).await?;
        status.tasks.entry(summary.id.key().to_owned()).or_default().last = last;
    }
    Ok(status)
}
