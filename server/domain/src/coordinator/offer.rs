//! A server's offer to coordinate, published in its `knot.servers` record.

use std::sync::Arc;

use knot_engine::membership::{Record, Status};
use knot_node::handle::{ServerEngine, Stopped};
use serde::{Deserialize, Serialize};

use crate::accounts::{AccountError, Accounts};
use crate::records;
use knot_spaces::index::SERVERS;

pub(crate) const FIELD: &str = "coordinator";

#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct Offer {
    /// An offer ends with its run, so a server that returns to an earlier release is never chosen.
    boot: String,
    pub(super) allowed: bool,
    pub(super) tasks: Vec<String>,
}

impl Accounts {
    pub(crate) async fn own_offer(&self) -> Result<Option<Offer>, Stopped> {
        let Some((allowed, tasks)) = self.offered.get().cloned() else { return Ok(None) };
        let boot = self.handle().look(|engine, _| engine.me().record.boot.to_string()).await?;
        Ok(Some(Offer { boot, allowed, tasks }))
    }

    pub(super) async fn offer_of(&self, member: &Record) -> Result<Option<Offer>, AccountError> {
        let record = self.read_intact(SERVERS, &member.node.to_string()).await?;
        let offer = record.as_ref().and_then(|record| record.get(FIELD)).map(records::read::<Offer>);
        Ok(offer.filter(|offer| offer.boot == member.boot.to_string()))
    }
}

/// Lowest id first. Suspects count, so that a lost probe moves no task.
pub(super) fn live_members(engine: &ServerEngine) -> Vec<Arc<Record>> {
    let live = engine.members().filter(|member| matches!(member.status, Status::Alive | Status::Suspect));
    let mut live: Vec<_> = live.map(|member| member.record).collect();
    live.retain(|record| !engine.evicted().contains(&record.node));
    live.sort_by_key(|record| record.node);
    live
}
