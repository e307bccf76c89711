//! The state shared by space operations and the reconciliation loop.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, PoisonError};

use knot_node::handle::WallClock;
use tokio::sync::watch;

use crate::accounts::store::IndexedStore;
use crate::audit::AuditLog;
use crate::clock::Clock;
use crate::coordinator::offer::Offers;
use crate::defects::Defects;
use knot_spaces::containers::Hosting;
use knot_spaces::index::Facts;
use knot_spaces::server_variables::ServerVariables;

/// Creates, starts and lists spaces on behalf of callers, and runs those that are placed on this server.
pub struct Spaces {
    pub(super) store: Arc<IndexedStore>,
    pub(super) clock: Arc<Clock>,
    pub(super) audit: AuditLog,
    pub(super) offers: Arc<Offers>,
    pub(super) defects: Defects,
    pub(super) node_id: String,
    pub(super) zone: Arc<str>,
    pub(super) url: String,
    pub(super) wall: WallClock,
    variables: ServerVariables,
    pub(super) hosting: watch::Sender<Hosting>,
    pub(super) streams: super::inside::Streams,
    own_facts: Mutex<Option<Facts>>,
    /// Pull progress by space id.
    progress: Mutex<BTreeMap<String, String>>,
}

/// The lower parts that [`Spaces`] uses.
pub(crate) struct SpacesParts {
    pub(crate) store: Arc<IndexedStore>,
    pub(crate) clock: Arc<Clock>,
    pub(crate) audit: AuditLog,
    pub(crate) offers: Arc<Offers>,
    pub(crate) defects: Defects,
}

impl std::fmt::Debug for Spaces {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Spaces").field("node_id", &self.node_id).finish_non_exhaustive()
    }
}

impl Spaces {
    pub(crate) fn from_parts(parts: SpacesParts, node_id: String, zone: &str, url: &str, wall: WallClock) -> Self {
        let SpacesParts { store, clock, audit, offers, defects } = parts;
        Self {
            store,
            clock,
            audit,
            offers,
            defects,
            node_id,
            zone: zone.into(),
            url: url.to_owned(),
            wall,
            variables: ServerVariables::default(),
            hosting: watch::Sender::new(Hosting::Not),
            streams: super::inside::Streams::new(),
            own_facts: Mutex::default(),
            progress: Mutex::default(),
        }
    }

    /// Replaces the defaults: the machine's time zone, no wildcard domain and `docker.io`.
    #[must_use]
    pub fn with_server_variables(self, variables: ServerVariables) -> Self {
        Self { variables, ..self }
    }

    /// The values that templates get as `.server.*`.
    #[must_use]
    pub fn server_variables(&self) -> &ServerVariables {
        &self.variables
    }

    /// The latest result of looking for a container runtime.
    #[must_use]
    pub fn hosting(&self) -> Hosting {
        self.hosting.borrow().clone()
    }

    pub(super) fn own_facts(&self) -> Option<Facts> {
        self.own_facts.lock().unwrap_or_else(PoisonError::into_inner).clone()
    }

    pub(super) fn set_own_facts(&self, facts: &Facts) {
        *self.own_facts.lock().unwrap_or_else(PoisonError::into_inner) = Some(facts.clone());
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
