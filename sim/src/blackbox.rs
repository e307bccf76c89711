//! Shared by levels 2 and 3: configuration, fault schedule, HTTP clients and checks.
//!
//! Both levels treat a server as a black box, which they reach as a client or an operator would. Each level supplies a
//! [`Transport`], and carries out the commands of the [`Schedule`].

mod accuracy;
mod administrators;
mod archive;
mod clients;
mod fencing;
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

use knot_engine::Instant;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::task::JoinError;

pub(crate) use self::clients::{Findings, Loss, clients};
pub(crate) use self::report::{report, report_leak};
pub(crate) use self::request::{HTTP_PORT, TOKEN};
pub(crate) use self::runtimes::Runtimes;
pub(crate) use self::schedule::{Command, Schedule};
#[cfg(feature = "l2")]
pub(crate) use self::{
    clients::operate,
    request::{Answer, Request, path},
    retention::rows,
};
use crate::scenario::{FaultKind, LEAF_ZONE, Scenario};

pub(crate) const CLUSTER_PORT: u16 = 3_100;
pub(crate) const CLUSTER_KEY: &str = "0123456789abcdefghijklmnopqrstuv";
/// The first key of a server that founded its own cluster. All servers accept it.
const OTHER_KEY: &str = "vutsrqponmlkjihgfedcba9876543210";
/// The number of seeds.
const PEERS: usize = 3;

/// A level's client transport and clock.
pub(crate) trait Transport: Clone + Send + Sync + 'static {
    type Stream: AsyncRead + AsyncWrite + Unpin + Send;

    fn now(&self) -> Instant;

    fn connect(&self, node: usize) -> impl Future<Output = io::Result<Self::Stream>> + Send;
}

/// Propagates a task's panic. The task must not be aborted.
pub(crate) fn joined<T>(task: Result<T, JoinError>) -> T {
    task.unwrap_or_else(|error| resume_unwind(error.into_panic()))
}

/// A server's `knot.toml`. `hosts` resolves servers, and `own` adds lines to `[server]`.
pub(crate) fn config(
    scenario: &Scenario,
    node: usize,
    address: &str,
    hosts: impl Fn(usize) -> String,
    own: &str,
) -> String {
    let spec = &scenario.nodes[node];
    let (name, zone, host) = (&spec.name, &spec.zone, hosts(node));
    let is_member = |other: &usize| zone == LEAF_ZONE || scenario.nodes[*other].zone != LEAF_ZONE;
    let seeds = (0..scenario.nodes.len()).filter(is_member).take(PEERS).filter(|seed| *seed != node || spec.own_seed);
    // The cluster id derives from the founder's first key.
    let mut keys = vec![CLUSTER_KEY];
    if scenario.nodes.iter().any(|node| node.own_cluster) {
        keys.insert(usize::from(!spec.own_cluster), OTHER_KEY);
    }
    let keys: Vec<String> = keys.iter().map(|key| format!("'{key}'")).collect();
    let peers: Vec<String> = seeds.map(|seed| format!("'{}:{CLUSTER_PORT}'", hosts(seed))).collect();
    format!(
        "[server]\nname = '{name}'\nzone = '{zone}'\nlisten = '0.0.0.0:{HTTP_PORT}'\nurl = 'http://{host}:{HTTP_PORT}'\n{own}\
         [server.tls]\nuse_tls = false\n[server.accounts]\nargon2_memory_kib = 8\n\
         [server.cluster]\nadvertise_addr = '{address}'\nbind_addr = '0.0.0.0:{CLUSTER_PORT}'\n\
         keys = [{}]\npeers = [{}]\n",
        keys.join(", "),
        peers.join(", ")
    )
}

/// A leaf's `knot.toml`, from its own host and that of its server.
#[cfg(feature = "l2")]
pub(crate) fn leaf_config([host, origin]: [&str; 2], token: &str, collections: &[String], own: &str) -> String {
    format!(
        "[server]\nlisten = '0.0.0.0:{HTTP_PORT}'\nurl = 'http://{host}:{HTTP_PORT}'\n{own}\
         [server.tls]\nuse_tls = false\n[server.accounts]\nargon2_memory_kib = 8\n\
         [server.origin]\nserver = 'http://{origin}:{HTTP_PORT}'\ntoken = '{token}'\ncollections = {collections:?}\n"
    )
}

/// The servers that must converge.
#[expect(clippy::wildcard_enum_match_arm, reason = "no other fault may be without an end")]
fn living(scenario: &Scenario) -> Vec<usize> {
    if !scenario.core.is_empty() {
        return scenario.core.clone();
    }
    let dead = |node: &usize| {
        let ends = |kind: &FaultKind| match kind {
            FaultKind::Crash { node: of, .. } | FaultKind::Stop { node: of, .. } => of == node,
            _ => false,
        };
        scenario.faults.iter().any(|fault| fault.for_ms.is_none() && ends(&fault.kind))
    };
    (0..scenario.nodes.len()).filter(|node| !dead(node)).collect()
}
