//! The local view of servers that can host spaces.
//!
//! It joins the membership with each server's *facts*: what that server has published about its container runtime.
//!
//! At its start, a server *searches* for a runtime. If it finds none, its facts give the reason in `missing`.

use std::collections::BTreeMap;

use knot_engine::membership::{self, Status};
use knot_node::handle::{Handle, ServerEngine, Stopped};
use knot_spaces::containers::Hosting;
use knot_spaces::index::Facts;
use knot_spaces::placement::{Candidate, Unplaceable, loads};
use knot_spaces::record::Server;

use super::index::{space_index, template_even_if_deleted};
use super::local::LocalServer;
use crate::accounts::Directory;
use crate::templates::Platform;

/// How `missing` begins, in every release, if the search has found no socket at all.
const NOWHERE: &str = "no container runtime was found";

/// A server of the cluster, as this server sees it.
#[derive(Clone, Debug)]
pub struct Member {
    pub name: String,
    pub zone: String,
    /// The API URL; may be empty.
    pub url: String,
    /// Whether it is reachable.
    pub server: Server,
}

impl Member {
    /// `now` and `wall_ms` are the same moment, by the engine's clock and in Unix milliseconds.
    fn new(member: &membership::Member, now: knot_engine::Instant, wall_ms: i64) -> Self {
        let since = time_before(wall_ms, now.since(member.since));
        let server = match member.status {
            Status::Alive | Status::Suspect => Server::Alive,
            Status::Failed | Status::Left => Server::Silent(since),
        };

        let record = &member.record;
        Self { name: record.name.clone(), zone: record.zone.clone(), url: record.url.clone(), server }
    }
}

/// Members by id, excluding evicted ones.
#[derive(Clone, Debug, Default)]
pub struct Servers(BTreeMap<String, Member>);

impl Servers {
    /// Finds a member by id, whether it is alive or not.
    #[must_use]
    pub fn get(&self, node_id: &str) -> Option<&Member> {
        self.0.get(node_id)
    }

    /// Whether the server with this id is reachable.
    #[must_use]
    pub fn state(&self, node_id: &str) -> Server {
        self.get(node_id).map_or(Server::Unknown, |member| member.server)
    }

    /// The name of a server, or its id if it is no member.
    #[must_use]
    pub fn name<'a>(&'a self, node_id: &'a str) -> &'a str {
        self.get(node_id).map_or(node_id, |member| &member.name)
    }

    /// If the error names a server by its id, replaces that with the server's name.
    #[must_use]
    pub fn named(&self, mut error: Unplaceable) -> Unplaceable {
        if let Unplaceable::NotThisOne(server, _) = &mut error {
            *server = self.name(server).to_owned();
        }
        error
    }

    /// The API addresses of the zone's live servers.
    #[must_use]
    pub fn urls_in(&self, zone: &str) -> Vec<String> {
        let alive = self.0.values().filter(|member| member.zone == zone && member.server == Server::Alive);
        alive.filter(|member| !member.url.is_empty()).map(|member| member.url.clone()).collect()
    }

    /// Every zone with a member, including members that are down.
    #[must_use]
    pub fn zones(&self) -> std::collections::BTreeSet<String> {
        self.0.values().map(|member| member.zone.clone()).collect()
    }

    pub(super) async fn load(handle: &Handle, local: &LocalServer) -> Result<Self, Stopped> {
        let wall_ms = local.machine_time_ms();
        let query = move |engine: &ServerEngine, now| {
            let members = engine.members().filter(|member| !engine.evicted().contains(&member.record.node));
            Self(members.map(|member| (member.record.node.to_string(), Member::new(&member, now, wall_ms))).collect())
        };
        handle.query(query).await
    }

    /// All members as candidates for a space. Their loads exclude that space itself.
    pub(super) fn candidates(&self, local: &LocalServer, directory: &Directory, space_id: &str) -> Vec<Candidate> {
        let units = |id: &str| template_even_if_deleted(directory, id).map_or(0, |template| template.compute_units);
        let others = space_index(directory).records().values().filter(|record| record.id != space_id);
        let mut loads = loads(others, units);

        let candidate = |(node_id, member): (&String, &Member)| Candidate {
            node_id: node_id.clone(),
            name: member.name.clone(),
            zone: member.zone.clone(),
            is_alive: member.server == Server::Alive,
            runtime: runtime_of(local, directory, node_id),
            load: loads.remove(node_id.as_str()).unwrap_or_default(),
        };
        self.0.iter().map(candidate).collect()
    }

    /// Corrects "no runtime" if a server of the zone has yet to report, or has a runtime that does not answer.
    pub(super) fn explained(&self, error: Unplaceable, local: &LocalServer, directory: &Directory) -> Unplaceable {
        let Unplaceable::NoRuntime { zone, .. } = &error else { return error };
        let mut alive = self.0.iter().filter(|(_, member)| member.zone == *zone && member.server == Server::Alive);
        match alive.find_map(|(node_id, member)| why_runtime_is_silent(local, directory, node_id, &member.name)) {
            Some(why) => Unplaceable::RuntimeSilent { zone: zone.clone(), why },
            None => error,
        }
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = (&String, &Member)> {
        self.0.iter()
    }
}

/// A server with its space counts.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Place {
    /// The member's display name.
    pub name: String,
    /// The zone whose spaces it can run.
    pub zone: String,
    /// Whether the server is alive or only suspected.
    pub is_alive: bool,
    /// `None` until the server has published its facts.
    pub facts: Option<Facts>,
    /// Its spaces that are shown as running.
    pub running: usize,
    /// Its spaces in any state, until their removal is complete.
    pub placed: usize,
}

/// Whether this error of a search says that no socket exists, as opposed to a runtime that fails.
pub(super) fn is_runtime_absent(error: &str) -> bool {
    error.starts_with(NOWHERE)
}

/// Why a server may have a runtime that it cannot use yet, as a remark to append to a message.
fn why_runtime_is_silent(local: &LocalServer, directory: &Directory, node_id: &str, name: &str) -> Option<String> {
    match search_error(local, directory, node_id) {
        None => Some(format!(" ({name} is starting)")),
        Some(missing) if missing.is_empty() || is_runtime_absent(&missing) => None,
        Some(missing) => Some(format!(" ({name}: {missing})")),
    }
}

/// Why a server has found no runtime. The text is empty if it has one or hosts no spaces. `None` while it still
/// searches.
fn search_error(local: &LocalServer, directory: &Directory, node_id: &str) -> Option<String> {
    if node_id != local.node_id() {
        // Facts without a time of measurement do not count as published.
        let published = space_index(directory).server(node_id).filter(|facts| facts.at > 0)?;
        return Some(published.missing.clone());
    }

    match local.hosting() {
        Hosting::Without(missing) => Some(missing),
        Hosting::Not | Hosting::On(_) if local.is_searching() => None,
        Hosting::Not | Hosting::On(_) => Some(String::new()),
    }
}

fn runtime_of(local: &LocalServer, directory: &Directory, node_id: &str) -> Option<Platform> {
    if node_id == local.node_id() {
        return local.hosting().platform();
    }
    space_index(directory).server(node_id).and_then(Facts::platform)
}

fn time_before(now: i64, elapsed: std::time::Duration) -> i64 {
    now.saturating_sub(i64::try_from(elapsed.as_millis()).unwrap_or(i64::MAX))
}
