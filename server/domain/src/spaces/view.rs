//! Spaces as shown to users. Times are Unix milliseconds.
//!
//! The *record* of a space says what users want, and a *report* what one server has observed. A *resident* space has
//! its record only in its zone. Other zones see its *stub*, a global record with the owner and the zone.

use std::collections::BTreeMap;
use std::sync::Arc;

use knot_node::handle::Stopped;
use knot_spaces::index::Stub;
use knot_spaces::record::{Report, Server, Shown, SpaceRecord, Wanted};

use super::access::{Found, find, may_change, may_see, may_see_stub};
use super::index::space_index;
use super::local::LocalServer;
use super::servers::{Place, Servers};
use super::status::status;
use super::store::SpaceStore;
use crate::accounts::store::IndexedStore;
use crate::accounts::{AccountError, Caller, Directory, Refusal};
use crate::templates::template_index;

/// A space as one caller sees it, with ids resolved to names.
#[derive(Clone, Debug)]
pub struct View {
    /// The desired state.
    pub record: SpaceRecord,
    /// The status to display.
    pub shown: Shown,
    /// The assigned server's report, unless it describes an earlier start.
    pub report: Option<Report>,
    /// The owner's name; empty if the user was deleted.
    pub owner: String,
    /// The template's name; empty if it was deleted.
    pub template: String,
    /// The assigned server's name, or its id if it is unknown; empty before the first start.
    pub server: String,
    /// The id and the name of each user with whom the space is shared.
    pub shares: Vec<(String, String)>,
    /// How far the pull of the image has got. Only the server that pulls knows it.
    pub progress: Option<String>,
    /// Whether the caller owns or manages the space. A user with a share may only start and stop it.
    pub may_change: bool,
}

/// A space resident in another zone.
#[derive(Clone, Debug)]
pub struct Away {
    /// All that this server stores about the space.
    pub stub: Stub,
    /// The owner's name; empty if the user was deleted.
    pub owner: String,
    /// The API addresses of the zone's live servers.
    pub urls: Vec<String>,
}

/// The spaces that a caller may see.
#[derive(Clone, Debug, Default)]
pub struct Views {
    /// The spaces whose records this server stores, sorted by name.
    pub here: Vec<View>,
    /// Spaces that are resident in other zones.
    pub away: Vec<Away>,
}

impl View {
    /// The status as the API spells it.
    #[must_use]
    pub fn state(&self) -> &'static str {
        match self.shown {
            Shown::Pending => "pending",
            Shown::Starting => "starting",
            Shown::Running => "running",
            Shown::Stopping => "stopping",
            Shown::Stopped => "stopped",
            Shown::Failed { .. } => "failed",
            Shown::Unreachable { .. } => "unreachable",
            Shown::Deleting => "deleting",
            Shown::Removed => "removed",
        }
    }

    /// The reason, if the space has failed.
    #[must_use]
    pub fn error(&self) -> Option<&str> {
        if let Shown::Failed { error } = &self.shown { Some(error) } else { None }
    }

    /// When the space's server, or that server's runtime, became unreachable, in Unix milliseconds.
    #[must_use]
    pub fn silent_since(&self) -> Option<i64> {
        if let Shown::Unreachable { since } = self.shown { since } else { None }
    }

    /// When a space that may be running was started, in Unix milliseconds.
    #[must_use]
    pub fn started_at(&self) -> Option<i64> {
        if !matches!(self.shown, Shown::Running | Shown::Unreachable { .. }) {
            return None;
        }
        let started_at = self.report.as_ref()?.started_at;
        (started_at > 0).then_some(started_at)
    }
}

/// Lists spaces and the servers that hold them.
pub(super) struct Viewer {
    store: Arc<IndexedStore>,
    local: Arc<LocalServer>,
    records: Arc<SpaceStore>,
}

impl Viewer {
    pub(super) fn new(store: &Arc<IndexedStore>, local: &Arc<LocalServer>, records: &Arc<SpaceStore>) -> Self {
        Self { store: store.clone(), local: local.clone(), records: records.clone() }
    }

    pub(super) async fn list(&self, by: &Caller) -> Result<Views, AccountError> {
        self.store.caught_up().await?;
        let servers = self.records.servers().await?;
        let directory = self.store.directory();

        let records = space_index(&directory).records().values().filter(|record| may_see(by, &directory, record));
        let mut here: Vec<View> = records.map(|record| self.view(by, &directory, &servers, record)).collect();
        here.retain(|view| view.shown != Shown::Removed);
        here.sort_by_cached_key(|view| (view.record.name.to_lowercase(), view.owner.clone(), view.record.id.clone()));

        let stubs = space_index(&directory).stubs().filter(|stub| may_see_stub(by, stub));
        let away = stubs.map(|stub| away(&directory, &servers, stub)).collect();
        Ok(Views { here, away })
    }

    pub(super) async fn read(&self, by: &Caller, id: &str) -> Result<View, AccountError> {
        self.store.caught_up().await?;
        let servers = self.records.servers().await?;
        let directory = self.store.directory();
        match find(by, &directory, id)? {
            Found::Here(record, _) => {
                let view = self.view(by, &directory, &servers, &record);
                if view.shown == Shown::Removed { Err(Refusal::Unknown("space").into()) } else { Ok(view) }
            }
            Found::Away(stub) => {
                let urls = servers.urls_in(&stub.zone);
                Err(AccountError::Elsewhere { zone: stub.zone, urls })
            }
        }
    }

    pub(super) async fn places(&self) -> Result<BTreeMap<String, Place>, Stopped> {
        let servers = self.records.servers().await?;
        let directory = self.store.directory();
        let known = space_index(&directory);

        let mut places: BTreeMap<String, Place> = BTreeMap::new();
        for (node_id, member) in servers.iter() {
            let is_local = node_id == self.local.node_id();
            let place = Place {
                name: member.name.clone(),
                zone: member.zone.clone(),
                is_alive: member.server == Server::Alive,
                facts: if is_local { self.local.facts() } else { known.server(node_id).cloned() },
                ..Place::default()
            };
            places.insert(node_id.clone(), place);
        }

        for record in known.records().values() {
            let Some(place) = places.get_mut(&record.node_id) else { continue };
            let shown = status(&self.local, &directory, &servers, record);
            place.running += usize::from(shown == Shown::Running);
            place.placed += usize::from(shown != Shown::Removed);
        }
        Ok(places)
    }

    fn view(&self, by: &Caller, directory: &Directory, servers: &Servers, record: &SpaceRecord) -> View {
        let report = space_index(directory).report(record);
        let templates = template_index(directory);
        let template = templates.get(&record.template_id);
        let guests = record.shares.iter().filter(|(_, is_shared)| **is_shared).map(|(id, _)| id);

        View {
            shown: status(&self.local, directory, servers, record),
            report: report.filter(|report| report.is_of(record)).cloned(),
            owner: name_of(directory, &record.user_id),
            template: template.map(|template| templates.name(template).into_owned()).unwrap_or_default(),
            server: servers.name(&record.node_id).to_owned(),
            shares: guests.map(|id| (id.clone(), name_of(directory, id))).collect(),
            may_change: may_change(by, record),
            progress: if record.wanted == Wanted::Running { self.local.progress_of(&record.id) } else { None },
            record: record.clone(),
        }
    }
}

fn away(directory: &Directory, servers: &Servers, stub: &Stub) -> Away {
    Away { stub: stub.clone(), owner: name_of(directory, &stub.user_id), urls: servers.urls_in(&stub.zone) }
}

fn name_of(directory: &Directory, user: &str) -> String {
    directory.user(user).map(|user| directory.username(user).into_owned()).unwrap_or_default()
}
