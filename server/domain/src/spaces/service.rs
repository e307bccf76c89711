//! [`Spaces`] builds the parts, and passes each public call to one of them.
//!
//! A part owns its fields, and receives the lower parts that it uses when it is built. The contract of a public
//! operation is documented here, and not repeated in its part.
//!
//! | Part | Job |
//! |---|---|
//! | `LocalServer` | this server's identity, container runtime, pull progress and the last traffic of each space |
//! | `SpaceStore` | finds and writes the records of spaces, with their stubs and audit entries |
//! | `Operations` | creates, starts, stops, shares and deletes spaces for a caller |
//! | `Viewer`, `Conditions` | list spaces, and explain their state |
//! | `EntryRights` | decides whether a caller may enter a space |
//! | `HostingServer`, `EntryServer` | the ends of a stream into a space; the first keeps terminals and watches visitors |
//! | `WebPorts` | the addresses and logins of web ports, which the routes serve |
//! | `Host` | the loop that brings this server's containers to the state that the records ask for |

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use knot_api::inside::{Open, SpaceAccess};
use knot_node::handle::{Stopped, WallClock};
use knot_spaces::containers::Hosting;
use knot_spaces::nomad::Agent;
use knot_spaces::runtime::subnets::Addressing;
use knot_spaces::server_variables::ServerVariables;

use super::SpacesParts;
use super::condition::{AutoStop, Condition, Conditions};
use super::host::{Host, HostOptions, Source};
use super::inside::{Entered, Entrant, EntryRights, EntryServer, HostingServer, Slots, StreamError, StreamLimits};
use super::local::LocalServer;
use super::operations::{NewSpace, Operations, SpaceChange, Start};
use super::port_choices::PortChoice;
use super::servers::{Place, Servers};
use super::store::SpaceStore;
use super::view::{View, Viewer, Views};
use super::web_ports::WebPorts;
use crate::accounts::{AccountError, Caller};

/// Creates, starts and lists spaces on behalf of callers, and runs those that are placed on this server.
pub struct Spaces {
    /// The lower parts, from which [`Spaces::host`] builds the reconciliation loop.
    parts: SpacesParts,
    variables: ServerVariables,
    addressing: Addressing,
    local: Arc<LocalServer>,
    records: Arc<SpaceStore>,
    operations: Operations,
    viewer: Viewer,
    conditions: Arc<Conditions>,
    rights: Arc<EntryRights>,
    hosting_server: Arc<HostingServer>,
    entry_server: Arc<EntryServer>,
    slots: Slots,
    web_ports: WebPorts,
    nomad: Option<Arc<Agent>>,
}

impl std::fmt::Debug for Spaces {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Spaces").field("node_id", &self.local.node_id()).finish_non_exhaustive()
    }
}

/// Startup and background tasks.
impl Spaces {
    pub(crate) fn from_parts(parts: SpacesParts, node_id: String, zone: &str, url: &str, wall: WallClock) -> Self {
        let SpacesParts { store, clock, audit, .. } = &parts;
        let local = Arc::new(LocalServer::new(node_id, zone, url, wall));
        let records = Arc::new(SpaceStore::new(store, clock, audit, &local));
        let conditions = Arc::new(Conditions::new(store, clock, &local));

        let rights = Arc::new(EntryRights::new(store, clock, &local, &records));
        let slots = Slots::default();
        let hosting_server = Arc::new(HostingServer::new(store, &local, &conditions, &rights, &slots));
        let entry_server = Arc::new(EntryServer::new(store, &local, &records, &rights, &slots, &hosting_server));

        Self {
            operations: Operations::new(store, clock, &local, &records),
            viewer: Viewer::new(store, &local, &records),
            web_ports: WebPorts::new(&parts, &local, &records, &rights, &entry_server),
            nomad: None,
            entry_server,
            variables: ServerVariables::default(),
            addressing: Addressing::default(),
            parts,
            local,
            records,
            conditions,
            rights,
            hosting_server,
            slots,
        }
    }

    /// Replaces the defaults: the machine's time zone, no wildcard domain and `docker.io`.
    #[must_use]
    pub fn with_server_variables(self, variables: ServerVariables) -> Self {
        Self { web_ports: self.web_ports.with_domain(&variables.wildcard_domain), variables, ..self }
    }

    /// Says where the owners' networks may be.
    #[doc(hidden)]
    #[must_use]
    pub fn with_addressing(self, addressing: Addressing) -> Self {
        Self { addressing, ..self }
    }

    /// Replaces the default limits on streams and on connections to ports.
    #[doc(hidden)]
    #[must_use]
    pub fn with_stream_limits(self, limits: StreamLimits) -> Self {
        self.slots.set_limits(limits);
        self
    }

    /// Hands this server's spaces to Nomad, in place of a local runtime.
    #[doc(hidden)]
    #[must_use]
    pub fn with_nomad(self, agent: Option<Agent>) -> Self {
        Self { nomad: agent.map(Arc::new), ..self }
    }

    #[doc(hidden)]
    #[must_use]
    pub fn web_ports(&self) -> &WebPorts {
        &self.web_ports
    }

    /// The values that templates get as `.server.*`.
    #[must_use]
    pub fn server_variables(&self) -> &ServerVariables {
        &self.variables
    }

    /// The latest result of looking for a container runtime.
    #[must_use]
    pub fn hosting(&self) -> Hosting {
        self.local.hosting()
    }

    /// Runs local spaces until shutdown. `cluster` labels their containers. If `is_alone`, the server publishes no
    /// facts.
    pub async fn host(self: Arc<Self>, source: Source, cluster: String, is_alone: bool) {
        let options = HostOptions {
            source,
            cluster,
            is_alone,
            variables: self.variables.clone(),
            addressing: self.addressing.clone(),
            nomad: self.nomad.clone(),
        };
        let _ = Host::new(&self.parts, &self.local, &self.records, options).run().await;
    }

    /// Serves the streams into this server's containers until shutdown. Spawn it once.
    pub async fn serve_streams(self: Arc<Self>) {
        self.hosting_server.clone().run().await;
    }
}

/// Operations of users.
impl Spaces {
    /// Creates a stopped space and returns its id.
    pub async fn create(&self, by: &Caller, new: NewSpace) -> Result<String, AccountError> {
        self.operations.create(by, new).await
    }

    /// Edits a space, for its owner or a caller with `ManageSpaces`. Custom fields that `change` omits keep their
    /// values.
    pub async fn change(&self, by: &Caller, id: &str, change: SpaceChange) -> Result<(), AccountError> {
        self.operations.change(by, id, change).await
    }

    /// Assigns a server and records that the space should run. It returns before the container starts.
    pub async fn start(&self, by: &Caller, id: &str, start: Start<'_>) -> Result<(), AccountError> {
        self.operations.start(by, id, start).await
    }

    /// Records that the space should stop. It keeps its volumes.
    pub async fn stop(&self, by: &Caller, id: &str) -> Result<(), AccountError> {
        self.operations.stop(by, id).await
    }

    /// Deletes the space, and its volumes on every server.
    pub async fn delete(&self, by: &Caller, id: &str) -> Result<(), AccountError> {
        self.operations.delete(by, id).await
    }

    /// Gives the space to the user with the id, name or e-mail address `to`, within that user's quotas. The caller
    /// needs `ManageSpaces`, or must own the space and have `TransferSpaces`.
    pub async fn transfer(&self, by: &Caller, id: &str, to: &str) -> Result<(), AccountError> {
        self.operations.transfer(by, id, to).await
    }

    /// Lets another user view, start and stop the space.
    pub async fn share(&self, by: &Caller, id: &str, with: &str) -> Result<(), AccountError> {
        self.operations.share(by, id, with).await
    }

    /// Moves the coming auto-stop by `delay`, to at most 24 hours from now, and returns that time in Unix milliseconds.
    /// Only a caller with `ManageSpaces` can run a space beyond its schedule.
    pub async fn postpone(&self, by: &Caller, id: &str, delay: Duration) -> Result<i64, AccountError> {
        self.operations.postpone(by, id, delay).await
    }

    /// Chooses who may open a web port, or opens one that the template omits. Anything but private needs the right to
    /// share.
    #[doc(hidden)]
    pub async fn choose_port(&self, by: &Caller, id: &str, choice: PortChoice) -> Result<(), AccountError> {
        self.operations.choose_port(by, id, choice).await
    }

    /// Closes a web port that the owner has opened.
    #[doc(hidden)]
    pub async fn close_port(&self, by: &Caller, id: &str, port: u16) -> Result<(), AccountError> {
        self.operations.close_port(by, id, port).await
    }

    /// Ends the share with one user, or all shares for `None`.
    pub async fn unshare(&self, by: &Caller, id: &str, with: Option<&str>) -> Result<(), AccountError> {
        self.operations.unshare(by, id, with).await
    }
}

/// Spaces and servers as users see them.
impl Spaces {
    /// The caller's own and shared spaces, or all spaces with `ManageSpaces`.
    pub async fn list(&self, by: &Caller) -> Result<Views, AccountError> {
        self.viewer.list(by).await
    }

    /// One space. Fails with [`AccountError::Elsewhere`] if it is resident in another zone.
    pub async fn read(&self, by: &Caller, id: &str) -> Result<View, AccountError> {
        self.viewer.read(by, id).await
    }

    /// The details of a space that [`Spaces::read`] or [`Spaces::list`] has returned.
    #[must_use]
    pub fn condition(&self, view: &View) -> Condition {
        self.conditions.describe(view)
    }

    /// When the server of a running space will stop it. It checks no permission.
    #[must_use]
    pub fn auto_stop(&self, space_id: &str) -> Option<AutoStop> {
        self.conditions.auto_stop(space_id)
    }

    /// Whether the cluster has a space in any zone, as far as this server knows.
    #[doc(hidden)]
    #[must_use]
    pub fn has_any(&self) -> bool {
        self.conditions.has_any()
    }

    /// How many spaces run on this server, or have last run here.
    #[doc(hidden)]
    #[must_use]
    pub fn count_assigned(&self) -> usize {
        self.conditions.count_assigned()
    }

    /// Why this server cannot control the spaces that it last saw running. `None` if it can, or if there are none.
    #[must_use]
    pub fn runtime_problem(&self) -> Option<String> {
        self.conditions.runtime_problem()
    }

    /// Every member that is not evicted, by id. The counts omit spaces that are resident in other zones.
    pub async fn places(&self) -> Result<BTreeMap<String, Place>, Stopped> {
        self.viewer.places().await
    }

    /// A snapshot of the membership as this server sees it.
    pub async fn servers(&self) -> Result<Servers, Stopped> {
        self.records.servers().await
    }
}

/// Streams into spaces.
impl Spaces {
    /// Fails unless the caller owns or manages the space, or is a guest whom the owner has admitted.
    pub async fn check_entry(&self, by: &Caller, id: &str) -> Result<(), AccountError> {
        self.rights.check_entry(by, id).await
    }

    /// Like [`Spaces::check_entry`], for a stream that is open. It also checks the scopes of the caller's token.
    pub async fn check_stream(&self, by: &Caller, id: &str, open: &Open) -> Result<(), StreamError> {
        self.rights.check_stream(by, id, open).await
    }

    /// Whether the owner admits guests, and whether the caller may enter. Fails unless the caller may see the space.
    pub async fn access(&self, by: &Caller, id: &str) -> Result<SpaceAccess, AccountError> {
        self.rights.access(by, id).await
    }

    /// Lets the users with whom the space is shared enter it, or no longer. Admitting needs the right to share.
    pub async fn admit_guests(&self, by: &Caller, id: &str, admits: bool) -> Result<(), AccountError> {
        self.rights.admit_guests(by, id, admits).await
    }

    /// Checks the request, writes the audit entry and connects to the space's server. While the stream is open, call
    /// [`Spaces::check_stream`] every [`CHECK_INTERVAL`](super::inside::CHECK_INTERVAL).
    pub async fn enter(&self, by: &Entrant, id: &str, open: &Open) -> Result<Entered, StreamError> {
        self.entry_server.enter(by, id, open).await
    }
}
