//! Spaces as shown to users. Times are Unix milliseconds.

use std::collections::BTreeMap;
use std::sync::Arc;

use knot_node::handle::Stopped;
use knot_spaces::index::Stub;
use knot_spaces::record::{Report, Server, Shown, SpaceRecord, Wanted};

use super::access::{Found, find, may_change, may_see, may_see_stub};
use super::local::LocalServer;
use super::servers::{Member, Place, Servers};
use super::status::status;
use super::store::SpaceStore;
use crate::accounts::store::IndexedStore;
use crate::accounts::{AccountError, Caller, Directory, Refusal};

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
    /// User ids and names.
    pub shares: Vec<(String, String)>,
    /// Available only on the server that pulls the image.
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
    /// Sorted by name.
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
        let runs = matches!(self.shown, Shown::Running | Shown::Unreachable { .. });
        self.report.as_ref().filter(|_| runs).map(|report| report.started_at).filter(|at| *at > 0)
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
        let records = directory.spaces().records().values().filter(|record| may_see(by, record));
        let mut here: Vec<View> = records.map(|record| self.view(by, &directory, &servers, record)).collect();
        here.retain(|view| view.shown != Shown::Removed);
        here.sort_by_cached_key(|view| (view.record.name.to_lowercase(), view.owner.clone(), view.record.id.clone()));
        let stubs = directory.spaces().stubs().filter(|stub| may_see_stub(by, stub));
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
        let known = directory.spaces();
        let place = |(node_id, member): (&String, &Member)| {
            let is_me = node_id == self.local.node_id();
            let facts = if is_me { self.local.facts() } else { known.server(node_id).cloned() };
            let is_alive = member.server == Server::Alive;
            let (name, zone) = (member.name.clone(), member.zone.clone());
            (node_id.clone(), Place { name, zone, is_alive, facts, ..Place::default() })
        };
        let mut places: BTreeMap<String, Place> = servers.iter().map(place).collect();
        for record in known.records().values() {
            let Some(place) = places.get_mut(&record.node_id) else { continue };
            let shown = status(&self.local, &directory, &servers, record);
            place.running += usize::from(shown == Shown::Running);
            place.placed += usize::from(shown != Shown::Removed);
        }
        Ok(places)
    }

    fn view(&self, by: &Caller, directory: &Directory, servers: &Servers, record: &SpaceRecord) -> View {
        let report = directory.spaces().report(record);
        let template = directory.template(&record.template_id);
        let name_of = |id: &String| (id.clone(), name_of(directory, id));
        View {
            shown: status(&self.local, directory, servers, record),
            report: report.filter(|report| report.is_of(record)).cloned(),
            owner: name_of(&record.user_id).1,
            template: template.map(|template| directory.template_name(template).into_owned()).unwrap_or_default(),
            server: servers.name(&record.node_id).to_owned(),
            shares: record.shares.iter().filter(|(_, is_in)| **is_in).map(|(id, _)| name_of(id)).collect(),
            may_change: may_change(by, record),
            progress: self.local.progress_of(&record.id).filter(|_| record.wanted == Wanted::Running),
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
