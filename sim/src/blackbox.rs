//! Shared by levels 2 and 3: configuration, fault schedule, HTTP clients and checks.
//!
//! Both levels treat a server as a black box, which they reach as a client or an operator would. Each level supplies a
//! [`Transport`], and carries out the commands of the [`Schedule`].
//!
//! | Modules | Job |
//! |---|---|
//! | `request` | the HTTP client |
//! | `schedule` | turns faults into commands for machines |
//! | `clients`, `patches`, `administrators`, `tenants` | the workloads: documents, accounts and spaces |
//! | `runtimes` | the simulated containers of spaces |
//! | `accuracy`, `fencing`, `inspector`, `operator`, `retention` | poll the servers, and act as an operator would |
//! | `convergence`, `audit` | wait for the servers after the faults, and read the final state |
//! | `findings`, `archive` | record what all of these have seen |
//! | `report` | runs the checkers over that record |

mod accuracy;
mod administrators;
mod archive;
mod audit;
mod clients;
mod convergence;
mod fencing;
mod findings;
mod inspector;
mod operator;
mod patches;
mod report;
mod request;
mod retention;
mod runtimes;
mod schedule;
mod tenants;

use std::io;
use std::panic::resume_unwind;
use std::time::Duration;

use knot_engine::Instant;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::task::JoinError;

pub(crate) use self::clients::clients;
pub(crate) use self::findings::{Findings, Loss};
pub(crate) use self::report::{report, report_leak};
pub(crate) use self::request::{HTTP_PORT, TOKEN};
pub(crate) use self::runtimes::Runtimes;
pub(crate) use self::schedule::{Command, Schedule};
#[cfg(feature = "l2")]
pub(crate) use self::{
    clients::operate,
    request::{Answer, Request, path, rows},
};
use crate::draw::Draw;
use crate::scenario::{Fault, FaultKind, LEAF_ZONE, Scenario};

pub(crate) const CLUSTER_PORT: u16 = 3_100;
pub(crate) const CLUSTER_KEY: &str = "0123456789abcdefghijklmnopqrstuv";
/// The first key of a server that founded its own cluster. All servers accept it.
const OTHER_KEY: &str = "vutsrqponmlkjihgfedcba9876543210";
/// A server's `peers` names at most this many servers.
const PEERS: usize = 3;

/// A level's client transport and clock.
pub(crate) trait Transport: Clone + Send + Sync + 'static {
    type Stream: AsyncRead + AsyncWrite + Unpin + Send;

    /// The time since the start of the run.
    fn now(&self) -> Instant;

    /// Opens a connection to the machine's HTTP port.
    fn connect(&self, node: usize) -> impl Future<Output = io::Result<Self::Stream>> + Send;
}

/// Propagates a task's panic. The task must not be aborted.
pub(crate) fn joined<T>(task: Result<T, JoinError>) -> T {
    task.unwrap_or_else(|error| resume_unwind(error.into_panic()))
}

/// A server's `knot.toml`. `hosts` returns the host name of each machine, and `own` has more lines for `[server]`.
pub(crate) fn config(
    scenario: &Scenario,
    node: usize,
    address: &str,
    hosts: impl Fn(usize) -> String,
    own: &str,
) -> String {
    let spec = &scenario.nodes[node];
    let name = &spec.name;
    let zone = &spec.zone;
    let host = hosts(node);
    let keys: Vec<String> = cluster_keys(scenario, node).iter().map(|key| format!("'{key}'")).collect();
    let peers: Vec<String> =
        seeds(scenario, node).into_iter().map(|seed| format!("'{}:{CLUSTER_PORT}'", hosts(seed))).collect();

    format!(
        "[server]\nname = '{name}'\nzone = '{zone}'\nlisten = '0.0.0.0:{HTTP_PORT}'\nurl = 'http://{host}:{HTTP_PORT}'\n{own}\
         [server.tls]\nuse_tls = false\n[server.accounts]\nargon2_memory_kib = 8\n\
         [server.cluster]\nadvertise_addr = '{address}'\nbind_addr = '0.0.0.0:{CLUSTER_PORT}'\n\
         keys = [{}]\npeers = [{}]\n",
        keys.join(", "),
        peers.join(", ")
    )
}

/// The keys that a server accepts. The id of a cluster derives from its founder's first key.
fn cluster_keys(scenario: &Scenario, node: usize) -> &'static [&'static str] {
    if scenario.nodes[node].own_cluster {
        &[OTHER_KEY, CLUSTER_KEY]
    } else if scenario.nodes.iter().any(|other| other.own_cluster) {
        &[CLUSTER_KEY, OTHER_KEY]
    } else {
        &[CLUSTER_KEY]
    }
}

/// The machines that a server contacts to join the cluster.
fn seeds(scenario: &Scenario, node: usize) -> Vec<usize> {
    let spec = &scenario.nodes[node];
    let is_member = |other: &usize| spec.zone == LEAF_ZONE || scenario.nodes[*other].zone != LEAF_ZONE;
    let first_members = (0..scenario.nodes.len()).filter(is_member).take(PEERS);
    first_members.filter(|seed| *seed != node || spec.own_seed).collect()
}

/// A leaf's `knot.toml`. `host` is its own host name, and `origin` is that of its server.
#[cfg(feature = "l2")]
pub(crate) fn leaf_config(host: &str, origin: &str, token: &str, collections: &[String], own: &str) -> String {
    format!(
        "[server]\nlisten = '0.0.0.0:{HTTP_PORT}'\nurl = 'http://{host}:{HTTP_PORT}'\n{own}\
         [server.tls]\nuse_tls = false\n[server.accounts]\nargon2_memory_kib = 8\n\
         [server.origin]\nserver = 'http://{origin}:{HTTP_PORT}'\ntoken = '{token}'\ncollections = {collections:?}\n"
    )
}

/// The servers that must converge: the scenario's core, or else all servers that run at the end.
fn living(scenario: &Scenario) -> Vec<usize> {
    if !scenario.core.is_empty() {
        return scenario.core.clone();
    }
    (0..scenario.nodes.len()).filter(|node| !scenario.faults.iter().any(|fault| stops_for_ever(fault, *node))).collect()
}

fn stops_for_ever(fault: &Fault, server: usize) -> bool {
    let (FaultKind::Crash { node, .. } | FaultKind::Stop { node, .. }) = fault.kind else { return false };
    node == server && fault.for_ms.is_none()
}

/// Draws `count` times between `from` and `until`, and sorts them.
fn random_times(draw: &mut Draw, count: usize, from: Instant, until: Instant) -> Vec<Instant> {
    let span_us = u64::try_from(until.since(from).as_micros()).unwrap_or(u64::MAX);
    let mut times: Vec<Instant> = (0..count).map(|_| from + Duration::from_micros(draw.between(0, span_us))).collect();
    times.sort_unstable();
    times
}

/// Converts a time of the scenario.
fn at_ms(milliseconds: u64) -> Instant {
    Instant::from_micros(milliseconds.saturating_mul(1_000))
}
