//! Which server coordinates, and what ran.

use std::collections::BTreeMap;

use knot_engine::documents::Scope;
use knot_node::handle::ServerEngine;

use super::offer::live_members;
use super::run::{Run, TASKS};
use crate::accounts::{AccountError, Accounts};
use crate::records;

const RECORDED_MAX: usize = 1_024;

#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct Coordination {
    /// The first choice for the tasks that it offers.
    pub server: Option<String>,
    pub tasks: BTreeMap<String, TaskStatus>,
}

#[derive(Clone, Debug, Default)]
#[non_exhaustive]
pub struct TaskStatus {
    pub server: Option<String>,
    /// Whether any live server has the task in its configuration.
    pub is_configured: bool,
    pub last: Option<Run>,
}

impl TaskStatus {
    #[must_use]
    pub fn is_failing(&self) -> bool {
        self.is_configured && (self.server.is_none() || self.last.as_ref().is_some_and(|last| last.failed))
    }
}

impl Accounts {
    pub async fn coordination(&self) -> Result<Coordination, AccountError> {
        let look = |engine: &mut ServerEngine, _| {
            (engine.me().record.node, live_members(engine), engine.list(&Scope::Global, TASKS, "", None, RECORDED_MAX))
        };
        let (me, members, recorded) = self.handle().look(look).await?;
        let mut status = Coordination { server: None, tasks: BTreeMap::new() };
        for member in members {
            let offer = if member.node == me { self.own_offer().await? } else { self.offer_of(&member).await? };
            let Some(offer) = offer else { continue };
            let candidate = offer.allowed.then(|| member.name.clone());
            for key in offer.tasks {
                let task = status.tasks.entry(key).or_default();
                task.is_configured = true;
                task.server = task.server.take().or_else(|| candidate.clone());
            }
            status.server = status.server.or(candidate);
        }
        for summary in recorded {
            let last = self.read_intact(TASKS, summary.id.key()).await?;
            status.tasks.entry(summary.id.key().to_owned()).or_default().last = last.as_ref().map(records::read);
        }
        Ok(status)
    }
}
