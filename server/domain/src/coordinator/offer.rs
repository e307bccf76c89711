//! A server's offer to coordinate, published in its `knot.servers` record.

use std::sync::{Arc, OnceLock};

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
#[derive(Debug, Default, Serialize, Deserialize)]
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

/// Holds this server's offer, and reads those of its peers.
#[derive(Debug)]
pub(crate) struct Offers {
    store: Arc<RecordStore>,
    own: OnceLock<OwnOffer>,
}

/// The part of this server's [`Offer`] that comes from its configuration.
#[derive(Clone, Debug, Default)]
pub(super) struct OwnOffer {
    pub(super) allowed: bool,
    pub(super) tasks: Vec<String>,
    pub(super) essential: Vec<String>,
    pub(super) preferred: Vec<String>,
}

impl Offers {
    pub(crate) fn new(store: &Arc<RecordStore>) -> Self {
        Self { store: store.clone(), own: OnceLock::new() }
    }

    /// Sets this server's offer. Only the first call counts.
    pub(super) fn set_own(&self, offer: OwnOffer) {
        self.own.get_or_init(|| offer);
    }

    pub(crate) async fn own(&self) -> Result<Option<Offer>, Stopped> {
        let Some(OwnOffer { allowed, tasks, essential, preferred }) = self.own.get().cloned() else { return Ok(None) };
        let boot = self.store.handle().own_record().await?.boot.to_string();
        Ok(Some(Offer { boot, allowed, tasks, essential, preferred }))
    }

    /// The offer that the member has published in its current run.
    pub(super) async fn published_by(&self, member: &Record) -> Result<Option<Offer>, AccountError> {
        let record = self.store.read_intact(SERVERS, &member.node.to_string()).await?;
        let offer = record.as_ref().and_then(|record| record.get(FIELD)).map(records::read::<Offer>);
        Ok(offer.filter(|offer| offer.boot == member.boot.to_string()))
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

    #[tokio::test]
    async fn a_published_offer_counts_only_for_the_run_that_made_it() {
        let fixture = Fixture::start();
        let (store, offers) = (fixture.store(), Offers::new(fixture.records()));
        let me = store.handle().query(|engine, _| engine.me().record.clone()).await.unwrap();
        assert!(offers.own().await.unwrap().is_none());
        offers.set_own(OwnOffer { allowed: true, tasks: vec!["backup/gb".to_owned()], ..OwnOffer::default() });
        store.merge(SERVERS, &me.node.to_string(), json!({FIELD: offers.own().await.unwrap()})).await.unwrap();
        assert_eq!(offers.published_by(&me).await.unwrap().unwrap().tasks, ["backup/gb"]);
        store.merge(SERVERS, &me.node.to_string(), json!({FIELD: {"boot": "earlier"}})).await.unwrap();
        assert!(offers.published_by(&me).await.unwrap().is_none());
    }
}
