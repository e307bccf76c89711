//! Remembers the route to each space's ports, so that a connection asks the runtime nothing and shares the relay.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use tokio::time::Instant;

use super::{Closing, Route, SshLogin};
use crate::containers::Containers;
use crate::inside::{Channel, Container, InsideError, Mark};

/// An entry may be forgotten this long after its search, unless its relay still runs.
const ENTRY_TIMEOUT: Duration = Duration::from_secs(60);

/// The routes to the ports of this server's spaces, by space id.
#[derive(Debug, Default)]
pub struct PortRoutes(Mutex<BTreeMap<String, Arc<tokio::sync::Mutex<Entry>>>>);

/// One start of a space.
#[derive(Clone, Copy, Debug)]
pub struct RunningSpace<'a> {
    containers: &'a dyn Containers,
    id: &'a str,
    generation: u64,
}

/// Its lock is held during a search, so that concurrent connections start only one relay.
#[derive(Debug, Default)]
struct Entry {
    last_search: Option<Search>,
}

#[derive(Debug)]
struct Search {
    generation: u64,
    ended_at: Instant,
    outcome: Result<Arc<Route>, InsideError>,
}

impl<'a> RunningSpace<'a> {
    /// `generation` numbers the start.
    #[must_use]
    pub fn new(containers: &'a dyn Containers, id: &'a str, generation: u64) -> Self {
        Self { containers, id, generation }
    }
}

impl PortRoutes {
    /// As [`Container::connect`].
    pub async fn connect(&self, space: RunningSpace<'_>, port: u16) -> Result<Channel, InsideError> {
        self.open(space, port, Closing::HalfClose).await
    }

    /// As [`Container::ssh`]. `container` is that of the space.
    pub async fn ssh(
        &self,
        space: RunningSpace<'_>,
        container: &Container,
        login: &SshLogin,
        mark: &Mark,
    ) -> Result<Channel, InsideError> {
        let port = container.prepare_ssh(login, mark).await?;
        self.open(space, port, Closing::MayReset).await
    }

    async fn open(&self, space: RunningSpace<'_>, port: u16, closing: Closing) -> Result<Channel, InsideError> {
        let route = self.route(space).await?;
        match route.connect(port, closing).await {
            // The container may have been replaced, or its relay has just ended.
            Err(_) if route.is_gone() => self.route(space).await?.connect(port, closing).await,
            outcome => outcome,
        }
    }

    async fn route(&self, space: RunningSpace<'_>) -> Result<Arc<Route>, InsideError> {
        let asked_at = Instant::now();
        let entry = self.entry(space.id);
        let mut entry = entry.lock().await;
        if let Some(search) = entry.last_search.as_ref().filter(|search| search.generation == space.generation) {
            match &search.outcome {
                Ok(route) if !route.is_gone() => return Ok(route.clone()),
                // The connections that have waited for a search share its failure, instead of repeating it in turn.
                Err(error) if search.ended_at > asked_at => return Err(error.clone()),
                Ok(_) | Err(_) => {}
            }
        }

        let search = async { Container::find(space.containers, space.id).await?.route().await };
        let outcome = Box::pin(search).await.map(Arc::new);
        let ended_at = Instant::now();
        entry.last_search = Some(Search { generation: space.generation, ended_at, outcome: outcome.clone() });
        outcome
    }

    fn entry(&self, space_id: &str) -> Arc<tokio::sync::Mutex<Entry>> {
        let mut entries = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some(entry) = entries.get(space_id) {
            return entry.clone();
        }

        // Only this map hands out entries, so one that no connection holds cannot be in a search.
        entries
            .retain(|_, entry| Arc::strong_count(entry) > 1 || entry.try_lock().is_ok_and(|entry| entry.is_needed()));
        entries.entry(space_id.to_owned()).or_default().clone()
    }
}

impl Entry {
    fn is_needed(&self) -> bool {
        let Some(search) = &self.last_search else { return false };
        let has_relay = search.outcome.as_ref().is_ok_and(|route| route.has_running_relay());
        has_relay || search.ended_at.elapsed() < ENTRY_TIMEOUT
    }
}
