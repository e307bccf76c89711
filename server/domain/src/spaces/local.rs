//! This server as a host of spaces. The reconciliation loop writes the state, and the other parts read it.
//!
//! The *runtime* is the program that runs containers, such as Podman. `Hosting` says whether the loop has found one. A
//! server's *facts* are its description of itself: its runtime, and the size of its data.

use std::collections::BTreeMap;
use std::sync::{Mutex, PoisonError};
use std::time::Duration;

use knot_node::handle::WallClock;
use knot_spaces::containers::Hosting;
use knot_spaces::index::Facts;
use tokio::sync::watch;
use tokio::time::{Instant, timeout};

/// How long a request waits for the first answer of the runtime.
const SEARCH_WAIT: Duration = Duration::from_secs(10);

/// The identity of this server, and what only this process knows of its runtime.
pub(super) struct LocalServer {
    node_id: String,
    zone: String,
    url: String,
    wall: WallClock,
    hosting: watch::Sender<Hosting>,
    /// The first search for a runtime has not ended.
    is_searching: watch::Sender<bool>,
    /// When each space that has a container here last had traffic, by space id.
    traffic: Mutex<BTreeMap<String, Instant>>,
    /// This server's latest facts. A server without peers does not publish them, so they are only here.
    facts: Mutex<Option<Facts>>,
    /// How far the download of each space's image has come, by space id.
    progress: Mutex<BTreeMap<String, String>>,
}

impl LocalServer {
    pub(super) fn new(node_id: String, zone: &str, url: &str, wall: WallClock) -> Self {
        Self {
            node_id,
            zone: zone.to_owned(),
            url: url.to_owned(),
            wall,
            hosting: watch::Sender::new(Hosting::Not),
            is_searching: watch::Sender::new(false),
            traffic: Mutex::default(),
            facts: Mutex::default(),
            progress: Mutex::default(),
        }
    }

    pub(super) fn node_id(&self) -> &str {
        &self.node_id
    }

    pub(super) fn zone(&self) -> &str {
        &self.zone
    }

    /// The address of the API; may be empty.
    pub(super) fn url(&self) -> &str {
        &self.url
    }

    /// Unix milliseconds by the machine's clock, which no majority has corrected.
    pub(super) fn machine_time_ms(&self) -> i64 {
        (self.wall)().0
    }

    pub(super) fn hosting(&self) -> Hosting {
        self.hosting.borrow().clone()
    }

    pub(super) fn watch_hosting(&self) -> watch::Receiver<Hosting> {
        self.hosting.subscribe()
    }

    /// Records the result of a search for a runtime, which ends the first search.
    pub(super) fn set_hosting(&self, hosting: Hosting) {
        self.hosting.send_replace(hosting);
        self.is_searching.send_replace(false);
    }

    pub(super) fn begin_search(&self) {
        self.is_searching.send_replace(true);
    }

    pub(super) fn is_searching(&self) -> bool {
        *self.is_searching.borrow()
    }

    /// Waits until the first search for a runtime has ended, for at most [`SEARCH_WAIT`].
    pub(super) async fn await_search(&self) {
        if self.is_searching() {
            let _ = timeout(SEARCH_WAIT, self.is_searching.subscribe().wait_for(|is_searching| !is_searching)).await;
        }
    }

    pub(super) fn record_traffic(&self, space_id: &str) {
        self.traffic.lock().unwrap_or_else(PoisonError::into_inner).insert(space_id.to_owned(), Instant::now());
    }

    pub(super) fn last_traffic(&self, space_id: &str) -> Option<Instant> {
        self.traffic.lock().unwrap_or_else(PoisonError::into_inner).get(space_id).copied()
    }

    pub(super) fn retain_traffic(&self, is_here: impl Fn(&str) -> bool) {
        self.traffic.lock().unwrap_or_else(PoisonError::into_inner).retain(|space_id, _| is_here(space_id));
    }

    pub(super) fn facts(&self) -> Option<Facts> {
        self.facts.lock().unwrap_or_else(PoisonError::into_inner).clone()
    }

    pub(super) fn set_facts(&self, facts: &Facts) {
        *self.facts.lock().unwrap_or_else(PoisonError::into_inner) = Some(facts.clone());
    }

    pub(super) fn progress_of(&self, space_id: &str) -> Option<String> {
        self.progress.lock().unwrap_or_else(PoisonError::into_inner).get(space_id).cloned()
    }

    pub(super) fn set_progress(&self, space_id: &str, text: Option<String>) {
        let mut progress = self.progress.lock().unwrap_or_else(PoisonError::into_inner);
        match text {
            Some(text) => progress.insert(space_id.to_owned(), text),
            None => progress.remove(space_id),
        };
    }
}
