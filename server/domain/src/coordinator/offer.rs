//! A server's offer to coordinate, published in its `knot.servers` record.

use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use knot_engine::membership::{Record, Status};
use knot_node::handle::{ServerEngine, Stopped};
use knot_records::collections::SERVERS;
use serde::{Deserialize, Serialize};

use crate::accounts::AccountError;
use crate::records;
use crate::records::store::RecordStore;

/// The field of a server's record that holds its offer.
pub(crate) const FIELD: &str = "coordinator";

/// The tasks that a server has, and whether its configuration allows it to coordinate.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct Offer {
    /// The run of the server that made the offer. An offer ends with its run, so a server that returns to an earlier
    /// release is never chosen.
    boot: String,
    pub(super) allowed: bool,
    pub(super) tasks: Vec<String>,
    /// The tasks that the server runs even if it is not `allowed` to, while no other server can.
    pub(super) essential: Vec<String>,
    /// The tasks for which the server takes precedence over those that do not list them here.
    pub(super) preferred: Vec<String>,
}

/// How well a server suits a task. The highest rank coordinates it, and the lowest id among equals.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Rank {
    is_preferred: bool,
    is_allowed: bool,
}

/// Holds this server's offer, and reads those of its peers.
#[derive(Debug)]
pub(crate) struct Offers {
    store: Arc<RecordStore>,
    /// It has no `boot`.
    own: Mutex<Option<Offer>>,
}

impl Offer {
    pub(super) fn new(allowed: bool) -> Self {
        Self { allowed, ..Self::default() }
    }

    /// Returns `None` if the server never runs the task.
    pub(super) fn rank(&self, task: &String) -> Option<Rank> {
        let may_run = (self.allowed && self.tasks.contains(task)) || self.essential.contains(task);
        may_run.then(|| Rank { is_preferred: self.preferred.contains(task), is_allowed: self.allowed })
    }
}

impl Rank {
    pub(super) const HIGHEST: Self = Self { is_preferred: true, is_allowed: true };
}

impl Offers {
    pub(crate) fn new(store: &Arc<RecordStore>) -> Self {
        Self { store: store.clone(), own: Mutex::default() }
    }

    /// Sets this server's offer. Only the first call counts.
    pub(super) fn set_own(&self, offer: Offer) {
        self.lock_own().get_or_insert(offer);
    }

    /// Makes this server a preferred one for the task, until it stops.
    pub(super) fn prefer(&self, task: &String) {
        if let Some(offer) = self.lock_own().as_mut()
            && !offer.preferred.contains(task)
        {
            offer.preferred.push(task.clone());
        }
    }

    pub(crate) fn own(&self) -> Option<Offer> {
        self.lock_own().clone()
    }

    /// This server's offer in the form in which it publishes that.
    pub(crate) async fn own_for_peers(&self) -> Result<Option<Offer>, Stopped> {
        let Some(offer) = self.own() else { return Ok(None) };
        let boot = self.store.handle().own_record().await?.boot.to_string();
        Ok(Some(Offer { boot, ..offer }))
    }

    /// The offer that the member has published in its current run.
    pub(super) async fn published_by(&self, member: &Record) -> Result<Option<Offer>, AccountError> {
        let record = self.store.read_intact(SERVERS, &member.node.to_string()).await?;
        let offer = record.as_ref().and_then(|record| record.get(FIELD)).map(records::read::<Offer>);
        Ok(offer.filter(|offer| offer.boot == member.boot.to_string()))
    }

    fn lock_own(&self) -> MutexGuard<'_, Option<Offer>> {
        self.own.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// The members that can coordinate, lowest id first. Suspects count, so that a lost probe moves no task.
pub(crate) fn live_members(engine: &ServerEngine) -> Vec<Arc<Record>> {
    let live = engine.members().filter(|member| matches!(member.status, Status::Alive | Status::Suspect));
    let mut live: Vec<_> = live.map(|member| member.record).collect();
    live.retain(|record| !engine.evicted().contains(&record.node));
    live.sort_by_key(|record| record.node);
    live
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::fixture::Fixture;

    #[test]
    fn a_preferred_server_comes_first_unless_it_may_not_run_the_task() {
        let task = "task".to_owned();
        let rank = |allowed, is_essential, is_preferred| {
            let list = |has_task: bool| if has_task { vec![task.clone()] } else { Vec::new() };
            let (essential, preferred) = (list(is_essential), list(is_preferred));
            Offer { tasks: list(true), essential, preferred, ..Offer::new(allowed) }.rank(&task)
        };

        assert_eq!(rank(false, false, true), None);
        assert_eq!(Offer::new(true).rank(&task), None);
        assert_eq!(rank(true, false, true), Some(Rank::HIGHEST));
        let essential =
            [rank(false, true, false), rank(true, true, false), rank(false, true, true), rank(true, true, true)];
        assert!(essential[0].is_some() && essential.is_sorted_by(|lower, higher| lower < higher));
    }

    #[tokio::test]
    async fn a_published_offer_counts_only_for_the_run_that_made_it() {
        let fixture = Fixture::start();
        let (store, offers) = (fixture.store(), Offers::new(fixture.records()));
        let me = store.handle().query(|engine, _| engine.me().record.clone()).await.unwrap();
        assert!(offers.own().is_none());
        offers.set_own(Offer { tasks: vec!["backup/gb".to_owned()], ..Offer::new(true) });
        store
            .merge(SERVERS, &me.node.to_string(), json!({FIELD: offers.own_for_peers().await.unwrap()}))
            .await
            .unwrap();
        assert_eq!(offers.published_by(&me).await.unwrap().unwrap().tasks, ["backup/gb"]);
        store.merge(SERVERS, &me.node.to_string(), json!({FIELD: {"boot": "earlier"}})).await.unwrap();
        assert!(offers.published_by(&me).await.unwrap().is_none());
    }
}
