//! What levels 2 and 3 share around the workloads: configuration, faults, an HTTP client and monitors.
//!
//! Both levels treat a server as a black box, which they reach as a client or an operator would. Each level supplies a
//! [`site::Site`], and carries out the commands of the [`Schedule`]. The workloads and their checkers are in `swarm`.
//!
//! | Modules | Job |
//! |---|---|
//! | `site`, `request` | reach the machines |
//! | `schedule` | turns faults into commands for machines |
//! | `fencing`, `operator`, `retention` | do what faults need from an operator |
//! | `accuracy`, `inspector`, `status` | poll what the servers say about themselves |
//! | `agreement` | checks a cluster whose writes it does not know |
//! | `findings`, `archive` | record what the level and the monitors have seen |

#![cfg_attr(
    not(all(feature = "l2", feature = "l3", target_os = "linux")),
    expect(dead_code, reason = "each level uses only a part")
)]

pub(crate) mod accuracy;
pub(crate) mod agreement;
mod archive;
mod fencing;
mod findings;
mod inspector;
mod operator;
mod request;
mod retention;
mod schedule;
pub(crate) mod site;
pub(crate) mod status;

use std::convert::Infallible;
use std::panic::resume_unwind;
use std::sync::Arc;
use std::time::Duration;

use knot_engine::Instant;
use tokio::task::JoinError;

pub(crate) use self::archive::Archive;
use self::fencing::FenceMonitor;
pub(crate) use self::fencing::Fenced;
pub(crate) use self::findings::{ContainerEvent, Findings, Loss, report_leak};
pub(crate) use self::inspector::Inspector;
use self::operator::Evictor;
pub(crate) use self::request::{Answer, HTTP_PORT, Heard, Request, TOKEN, is_refusal, path, rows};
pub(crate) use self::retention::{force_leave, give_up_lost_writes};
pub(crate) use self::schedule::{Command, Schedule};
pub(crate) use self::site::SharedSite;
use crate::primitives::shared::Shared;
use crate::scenario::{Fault, FaultKind, LEAF_ZONE, Scenario};

pub(crate) const CLUSTER_PORT: u16 = 3_100;
pub(crate) const CLUSTER_KEY: &str = "0123456789abcdefghijklmnopqrstuv";
/// The first key of a server that founded its own cluster. All servers accept it.
const OTHER_KEY: &str = "vutsrqponmlkjihgfedcba9876543210";
/// A server's `peers` names at most this many servers.
const PEERS: usize = 3;
/// A server restarts within this time after the last fault.
pub(crate) const STARTS_WITHIN: Duration = Duration::from_secs(3);

/// Does what faults need from an operator: evictions, the restarts of fenced servers, and force-leaves.
pub(crate) async fn operate(site: SharedSite, scenario: Arc<Scenario>, findings: Shared<Findings>) -> Infallible {
    let operator = Evictor::new(&site, &scenario, &findings);
    let watcher = FenceMonitor::new(&site, &scenario, &findings);
    tokio::select! {
        biased;
        never = operator.work() => never,
        never = watcher.work() => never,
        never = retention::force_leave_overdue(site, scenario, findings) => never,
    }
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
    // With another cost, a login rehashes the password.
    let argon2_kib = 8 + node % 2;

    format!(
        "[server]\nname = '{name}'\nzone = '{zone}'\nlisten = '0.0.0.0:{HTTP_PORT}'\nurl = 'http://{host}:{HTTP_PORT}'\n{own}\
         [server.tls]\nuse_tls = false\n[server.accounts]\nargon2_memory_kib = {argon2_kib}\n\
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
pub(crate) fn leaf_config(host: &str, origin: &str, token: &str, collections: &[String], own: &str) -> String {
    format!(
        "[server]\nlisten = '0.0.0.0:{HTTP_PORT}'\nurl = 'http://{host}:{HTTP_PORT}'\n{own}\
         [server.tls]\nuse_tls = false\n[server.accounts]\nargon2_memory_kib = 8\n\
         [server.origin]\nserver = 'http://{origin}:{HTTP_PORT}'\ntoken = '{token}'\ncollections = {collections:?}\n"
    )
}

/// The servers that must converge: the scenario's core, or else all servers that run at the end.
pub(crate) fn living(scenario: &Scenario) -> Vec<usize> {
    if !scenario.core.is_empty() {
        return scenario.core.clone();
    }
    (0..scenario.nodes.len()).filter(|node| !scenario.faults.iter().any(|fault| stops_for_ever(fault, *node))).collect()
}

fn stops_for_ever(fault: &Fault, server: usize) -> bool {
    let (FaultKind::Crash { node, .. } | FaultKind::Stop { node, .. }) = fault.kind else { return false };
    node == server && fault.for_ms.is_none()
}

/// Converts a time of the scenario.
pub(crate) const fn at_ms(milliseconds: u64) -> Instant {
    Instant::from_micros(milliseconds.saturating_mul(1_000))
}
