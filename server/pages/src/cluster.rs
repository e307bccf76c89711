//! The Cluster Info pages.

mod history;
mod network;
mod row;
mod server;

use std::collections::{BTreeMap, BTreeSet};

use askama::Template;
use axum::Extension;
use axum::extract::State;
use axum::response::Response;
use knot_api::cluster::CatchUpProgress;
use knot_api::status::Finding;
use knot_domain::accounts::{Caller, Permission};
use knot_domain::coordinator::{Coordination, Run};
use knot_engine::Instant;
use knot_engine::membership::Missing;
use knot_node::handle::ServerEngine;
use knot_node::links::{Links, SharedAddress, settled_addresses, shared_addresses};
use knot_routes::api::error::ApiError;
use knot_routes::api::member_status::EVICTED;
use knot_routes::api::operation::Needs;
use knot_routes::api::state::Shared;
use knot_routes::api::sync::catch_up;
use knot_routes::api::{eviction, find_problems};

use self::history::HistorySection;
use self::row::ServerRow;
use super::leaves::LeafTable;
use super::moment::{Moment, format_duration};
use super::page::{LOGIN, PageError, Shell, show};
use super::route::{Page, get, page, post};
use super::zone_map::{Zone, ZoneMap};

pub(crate) fn pages() -> Vec<Page> {
    const VIEW: Needs = Needs::OneOf(&[Permission::ClusterInfo, Permission::ManageCluster]);
    const MANAGE: Needs = Needs::OneOf(&[Permission::ManageCluster]);
    vec![
        page("/banner", LOGIN, get(banner)),
        page("/cluster-info", VIEW, get(overview)),
        page("/cluster-info/network", VIEW, get(network::show_network)),
        page("/cluster-info/{id}", VIEW, get(server::show_one)),
        page("/cluster-info/{id}/{act}", MANAGE, post(server::act)),
        page("/cluster-info/unplaced/{number}", VIEW, get(history::show_unplaced)),
        page("/cluster-info/unplaced/{number}/dismiss", MANAGE, post(history::dismiss_unplaced)),
        page("/cluster-info/unplaced/{number}/apply", MANAGE, post(history::apply_unplaced)),
        page("/cluster-info/unplaced/apply", MANAGE, post(history::apply_all_unplaced)),
        page("/cluster-info/unplaced/dismiss", MANAGE, post(history::dismiss_all_unplaced)),
        page("/cluster-info/damaged/{number}/dismiss", MANAGE, post(history::dismiss_damaged)),
    ]
}

/// The warning at the top of every page, as a fragment that an open page can refresh.
#[derive(Template)]
#[template(path = "banner.html")]
struct Banner {
    shell: Shell,
}

async fn banner(Extension(shell): Extension<Shell>) -> Response {
    show(&Banner { shell })
}

/// Counts the other live servers by how their data compares with this server's.
struct SyncSummary {
    same: usize,
    behind: usize,
    /// The longest time for which a server has been out of sync.
    longest: Option<String>,
    unknown: usize,
}

impl SyncSummary {
    fn new(rows: &[ServerRow]) -> Self {
        let others = || rows.iter().filter(|row| !row.is_me && row.state == "alive");
        let behind = others().filter(|row| row.differs_for.is_some()).count();
        let unknown = others().filter(|row| row.sync.is_none()).count();
        let longest = others().filter_map(|row| row.differs_for).max().map(format_duration);
        Self { same: others().count() - behind - unknown, behind, longest, unknown }
    }
}

#[derive(Template)]
#[template(path = "cluster.html")]
struct Overview {
    shell: Shell,
    findings: Vec<Finding>,
    /// The number of servers in each state.
    counts: Vec<(&'static str, usize)>,
    zones: usize,
    sync: SyncSummary,
    versions: Vec<String>,
    coordination: Coordination,
    now_ms: i64,
    rows: Vec<ServerRow>,
    leaves: LeafTable,
    map: ZoneMap,
    uptime: String,
    documents: u64,
    /// Each address that this server cannot connect to, the error, and when the attempts began to fail.
    connection_problems: Vec<(String, String, Moment)>,
    missing: Vec<MissingServer>,
    /// The progress of fetching missing documents, as a sentence.
    catch_up: Option<String>,
    /// The addresses that several members advertise.
    shared: Vec<SharedAddress>,
    /// The id and name of each evicted server, and the reason for its eviction.
    evicted: Vec<(String, String, String)>,
    history: HistorySection,
    may_manage: bool,
}

impl Overview {
    fn start_of(&self, run: &Run) -> Moment {
        Moment::new(run.at, self.now_ms)
    }
}

async fn overview(
    State(api): State<Shared>,
    Extension(shell): Extension<Shell>,
    Extension(by): Extension<Caller>,
) -> Result<Response, PageError> {
    if !api.is_clustered {
        return Err(ApiError::NoRoute.into());
    }

    let links = api.handle.links().clone();
    let now_ms = (api.wall)().0;
    let EngineSnapshot { mut rows, documents, missing, unneeded_addresses, shared, catch_up } =
        api.handle.query(move |engine, now| EngineSnapshot::new(engine, &links, now, now_ms)).await?;
    fill_missing_names(&api, &mut rows).await?;
    let evicted = evictions(&api, &rows).await?;

    let history = HistorySection::read(&api, &by).await?;
    let leaves = LeafTable::section(&api, &by, None).await?;
    let coordination = api.accounts.coordination().await.map_err(ApiError::from)?;

    let places = api.spaces.places().await?;
    let mut rows: Vec<ServerRow> = rows.into_iter().map(|row| row.with_report(&places, now_ms)).collect();
    rows.sort_by_cached_key(|row| (row.zone.clone(), row.name.to_lowercase(), row.id.clone()));

    let connection_problems = connection_problems(&api, &unneeded_addresses);
    Ok(show(&Overview {
        shell: shell.watching(&[("watch", "cluster")]),
        findings: find_problems(&api).await?,
        counts: count_by_state(&rows),
        zones: rows.iter().map(|row| &row.zone).filter(|zone| !zone.is_empty()).collect::<BTreeSet<_>>().len(),
        sync: SyncSummary::new(&rows),
        versions: versions(&rows),
        leaves,
        coordination,
        now_ms,
        map: draw_zone_map(&api.zone, &rows),
        rows,
        uptime: format_duration(api.started.elapsed()),
        documents,
        connection_problems,
        missing,
        catch_up: catch_up.map(|progress| progress.to_string()),
        shared,
        evicted,
        history,
        may_manage: by.may(Permission::ManageCluster),
    }))
}

/// What the overview reads from the engine in one query.
struct EngineSnapshot {
    rows: Vec<ServerRow>,
    documents: u64,
    missing: Vec<MissingServer>,
    /// The addresses at which a failed connection is harmless.
    unneeded_addresses: BTreeSet<String>,
    shared: Vec<SharedAddress>,
    catch_up: Option<CatchUpProgress>,
}

impl EngineSnapshot {
    fn new(engine: &ServerEngine, links: &Links, now: Instant, now_ms: i64) -> Self {
        let members = engine.members().map(|member| ServerRow::new(engine, &member, links, now));
        let unknown = engine.evicted().iter().filter(|node| engine.member(node).is_none());
        Self {
            rows: members.chain(unknown.map(ServerRow::unknown_evicted)).collect(),
            documents: engine.scopes().iter().map(|scope| scope.documents).sum(),
            missing: engine.departures().missing().map(|server| MissingServer::new(engine, server, now_ms)).collect(),
            unneeded_addresses: settled_addresses(engine),
            shared: shared_addresses(engine, now),
            catch_up: catch_up(engine, now),
        }
    }
}

/// Gives each server without a member record the name that its eviction has recorded, or else its id.
async fn fill_missing_names(api: &Shared, rows: &mut [ServerRow]) -> Result<(), ApiError> {
    for row in rows {
        if row.name.is_empty()
            && let Ok(node) = row.id.parse()
        {
            row.name = eviction::name_of(api, &node).await?.unwrap_or_else(|| row.id.clone());
        }
    }
    Ok(())
}

/// Reads the rows of [`Overview::evicted`].
async fn evictions(api: &Shared, rows: &[ServerRow]) -> Result<Vec<(String, String, String)>, ApiError> {
    let mut evicted = Vec::new();
    for row in rows {
        if row.state == EVICTED
            && let Ok(node) = row.id.parse()
        {
            let reason = eviction::reason_of(api, &node).await?.unwrap_or_default();
            evicted.push((row.id.clone(), row.name.clone(), reason));
        }
    }
    Ok(evicted)
}

/// Lists the rows of [`Overview::connection_problems`].
fn connection_problems(api: &Shared, unneeded_addresses: &BTreeSet<String>) -> Vec<(String, String, Moment)> {
    let now = (api.wall)();
    let problems = api.handle.links().problems(now);
    problems
        .into_iter()
        .filter(|problem| !unneeded_addresses.contains(&problem.address))
        .map(|problem| (problem.address, problem.error, Moment::new(problem.since.0, now.0)))
        .collect()
}

/// A server that is down and expected to return.
struct MissingServer {
    id: String,
    name: String,
    state: &'static str,
    since: Option<Moment>,
    /// The zone of which it may have the only copy.
    last_of: Option<String>,
}

impl MissingServer {
    fn new(engine: &ServerEngine, Missing { record, stopped, since }: &Missing, now: i64) -> Self {
        Self {
            id: record.node.to_string(),
            name: record.name.clone(),
            state: if *stopped { "stopped" } else { "failed" },
            since: since.map(|since| Moment::new(since.0, now)),
            last_of: engine.zone_at_stake(&record.node),
        }
    }
}

fn count_by_state(rows: &[ServerRow]) -> Vec<(&'static str, usize)> {
    let states = ["alive", "suspect", "failed", "left", EVICTED];
    states.map(|state| (state, rows.iter().filter(|row| row.state == state).count())).to_vec()
}

/// The distinct releases that the current members run.
fn versions(rows: &[ServerRow]) -> Vec<String> {
    let members = rows.iter().filter(|row| !row.has_departed() && !row.version.is_empty());
    let versions: BTreeSet<String> = members.map(|row| row.version.clone()).collect();
    versions.into_iter().collect()
}

fn draw_zone_map(own_zone: &str, rows: &[ServerRow]) -> ZoneMap {
    let mut zones: BTreeMap<&str, Zone> = BTreeMap::new();
    for row in rows.iter().filter(|row| !row.has_departed()) {
        let zone = zones.entry(&row.zone).or_insert_with(|| Zone::new(&row.zone));
        zone.servers += 1;
        if row.state == "alive" {
            zone.alive += 1;
            zone.rtt = zone.rtt.into_iter().chain(row.rtt).min();
        }
    }

    let centre = zones.remove(own_zone).unwrap_or_else(|| Zone::new(own_zone));
    ZoneMap::draw(centre, zones.into_values().collect())
}
