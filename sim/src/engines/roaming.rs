//! Clients that take heads to another server, which must either report them as missing or have all their ancestors.
//!
//! A client reads a history on one server, and asks a second server for the version at its heads. If that server
//! returns the version, the client reads the history there too, and compares the two.

use std::collections::BTreeSet;
use std::time::Duration;

use knot_engine::documents::Document;
use knot_engine::{HistoryEntry, ReadError, VersionView};

use super::cluster::Cluster;
use super::queue::SimEvent;
use super::versions::{applied, heads};
use crate::checker::{Context, Invariant};
use crate::draw::Draw;
use crate::models::network::Process;
use crate::models::node::{Carried, ReadFor};
use crate::scenario::Target;

/// The share of history reads that continue on another server.
const TRAVEL_PER_MILLE: u64 = 300;
/// The longest time until a client reaches the other server.
const TRAVEL_MAX_US: u64 = 500_000;

#[derive(Debug)]
pub(super) struct Roaming {
    travels: Draw,
}

impl Roaming {
    pub(super) fn new(seed: u64) -> Self {
        Self { travels: Draw::new(seed, "travels") }
    }

    /// Sometimes sends a client that has read `history` on to another replica.
    pub(super) fn travel<D: Document>(
        &mut self,
        cluster: &mut Cluster<D>,
        from: usize,
        target: Target,
        history: &[HistoryEntry],
    ) {
        if !self.travels.chance(TRAVEL_PER_MILLE) {
            return;
        }

        let holds = |node: &usize| *node != from && target.is_held_in(&cluster.nodes[*node].spec.zone);
        let others: Vec<usize> = (0..cluster.nodes.len()).filter(holds).collect();
        let heads = heads(history);
        if others.is_empty() || heads.is_empty() {
            return;
        }

        let to = *self.travels.pick(&others);
        let at = cluster.now + Duration::from_micros(self.travels.between(0, TRAVEL_MAX_US));
        let past = applied(history).map(|entry| entry.hash.clone()).collect();
        cluster.schedule(at, SimEvent::Arrives(to, Box::new(Carried { target, heads, past })));
    }
}

/// Asks the second server for the version. Returns its process, unless it is down.
pub(super) fn on_arrival<D: Document>(cluster: &mut Cluster<D>, node: usize, carried: Carried) -> Option<Process> {
    let local = cluster.nodes[node].clock.read(cluster.now);
    let running = cluster.nodes[node].running.as_mut()?;
    let version = running.engine.version(&carried.target.id(), carried.heads.clone(), local);
    running.expect(version, ReadFor::Carried(Box::new(carried)));
    Some(Process { node, start: running.start })
}

/// Asks for the history, if the server has returned the version.
pub(super) fn on_carried_version<D: Document>(
    cluster: &mut Cluster<D>,
    process: Process,
    carried: Box<Carried>,
    answer: &Result<VersionView, ReadError>,
) {
    let local = cluster.nodes[process.node].clock.read(cluster.now);
    if answer.is_ok()
        && let Some(running) = &mut cluster.nodes[process.node].running
    {
        let history = running.engine.history(&carried.target.id(), local);
        running.expect(history, ReadFor::CarriedHistory(carried));
    }
}

/// The second server's history must contain all that the client saw on the first.
pub(super) fn check_carried(cx: &mut Context<'_>, node: usize, carried: &Carried, history: &[HistoryEntry]) {
    let held: BTreeSet<&str> = history.iter().map(|entry| entry.hash.as_str()).collect();
    if let Some(missing) = carried.past.iter().find(|hash| !held.contains(hash.as_str())) {
        cx.report(Invariant::CausalReads, node, || {
            let id = carried.target.id();
            format!("served a version of {id} but lacks its ancestor {missing}")
        });
    }
}
