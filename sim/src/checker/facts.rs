//! The record of a run against which the checkers judge the servers. The runner writes it, and they only read it.
//!
//! The graph of changes has two sources. Level 1 runs bare engines, and the [`Tap`] sees all that they write to disk.
//! Levels 2 and 3 run whole servers, so the graph comes from their HTTP responses: see [`ReportedGraph`].

use std::collections::{BTreeMap, BTreeSet};

use knot_engine::documents::{AutomergeDocument, Document};
use knot_engine::{ChangeHash, Edited, Etag};

use super::machines::Machines;
use super::retention::Trimmed;
use crate::models::hostile::Hostile;
use crate::models::ledger::Ledger;
use crate::models::tap::{ChangeNo, Tap};
use crate::scenario::{Promises, Scenario, Target};

/// The context of the hash that gives an etag, as docs/protocol.md defines it.
const ETAG_CONTEXT: &str = "knot 2026 etag";
/// The first input of that hash, which the protocol fixes at zero.
const EPOCH: u32 = 0;

/// What the simulator knows about a run. A `node` is a server's index in the scenario, and an `id` names a client's
/// write.
#[derive(Debug)]
pub(crate) struct Facts {
    /// The changes on each disk.
    pub(crate) tap: Tap,
    /// The clients' writes.
    pub(crate) ledger: Ledger,
    pub(crate) machines: Machines,
    /// The servers that may stay partly unreachable after the faults have ended. Liveness checks skip them.
    pub(crate) unhealed: BTreeSet<usize>,
    /// Whether values come from the built-in workload, where each field identifies its write.
    pub(crate) has_builtin_workload: bool,
    /// Whether concurrently created counters add up. Those of `ModelDocument`, the cheap stand-in for Automerge, do not.
    pub(crate) counters_add_up: bool,
    /// What trims and purges have removed; `None` if the servers keep all history.
    pub(crate) trimmed: Option<Trimmed>,
    /// The zone of each server.
    pub(super) zones: Vec<String>,
    pub(super) promises: Promises,
    /// The genesis change of each known document: the implicit root of its change graph.
    pub(super) genesis: BTreeSet<ChangeHash>,
    reported: ReportedGraph,
}

/// The change graph as history responses show it, at levels 2 and 3. Level 1 uses the tap instead.
///
/// The etag in an edit's answer identifies its change, which is the only head of that state.
#[derive(Debug, Default)]
struct ReportedGraph {
    links: BTreeMap<ChangeHash, ChangeLinks>,
    /// Each change, by the etag of the state in which it is the only head.
    changes: BTreeMap<Etag, ChangeHash>,
    /// Acknowledged writes by etag.
    writes: BTreeMap<Etag, u32>,
}

/// A change's position in the graph.
#[derive(Clone, Debug)]
pub(crate) struct ChangeLinks {
    pub(crate) deps: Vec<ChangeHash>,
    pub(crate) is_delete: bool,
}

impl Facts {
    pub(crate) fn new(scenario: &Scenario, tap: Tap, machines: Machines) -> Self {
        let mut ledger = Ledger::default();
        ledger.loss_allowed = scenario.loss_allowed;
        Self {
            tap,
            ledger,
            machines,
            unhealed: BTreeSet::new(),
            has_builtin_workload: true,
            counters_add_up: false,
            trimmed: Trimmed::from_scenario(scenario),
            zones: scenario.nodes.iter().map(|node| node.zone.clone()).collect(),
            promises: scenario.promises.clone(),
            genesis: BTreeSet::new(),
            reported: ReportedGraph::default(),
        }
    }

    /// Registers a document's genesis change, so that other changes may depend on it.
    pub(crate) fn expect_document(&mut self, genesis: ChangeHash) {
        self.genesis.insert(genesis);
    }

    /// The acknowledged write that made a change of a history.
    pub(super) fn write_of(&self, change: ChangeHash) -> Option<u32> {
        self.reported.writes.get(&etag_of(&[change])).copied()
    }

    /// Describes a write for a report.
    pub(crate) fn describe(&self, id: u32) -> String {
        match self.ledger.get(id) {
            Some(write) => {
                let operation = &write.operation;
                let target = operation.target.id();
                format!(
                    "w{id} ({:?} {target} on n{} asked at {}, {:?})",
                    operation.action, operation.node, write.asked, write.outcome
                )
            }
            None => format!("w{id} (never asked for)"),
        }
    }

    /// Marks the writes that existed only on a lost or restored disk. `others` are the servers that may have a copy.
    pub(crate) fn lose_disk(&mut self, lost: impl IntoIterator<Item = ChangeNo>, others: &[usize]) {
        for number in lost {
            let elsewhere = others.iter().any(|&other| self.tap.nodes[other].durable.contains(&number));
            if !elsewhere && let Some(id) = self.tap.change(number).write {
                self.ledger.lose_disk_of(id);
            }
        }
    }

    /// Registers the changes that the simulated malicious member has injected so far. No client wrote them.
    pub(crate) fn on_forged(&mut self, hostile: &Hostile) {
        self.genesis.extend(hostile.genesis());
        self.tap.on_forged(hostile.hashes());
    }

    /// Whether the run trims history while some server takes no part in the stability rounds.
    pub(crate) fn has_outsider(&self) -> bool {
        self.trimmed.as_ref().is_some_and(|trimmed| trimmed.has_outsider)
    }

    /// Records the etag with which a write was acknowledged.
    pub(crate) fn record_write(&mut self, id: u32, etag: Etag) {
        self.reported.writes.insert(etag, id);
    }

    /// Records a history. Histories omit the genesis change.
    pub(crate) fn record_history(&mut self, target: &Target, changes: &[(ChangeHash, ChangeLinks)]) {
        let genesis = AutomergeDocument::genesis_hash(&target.id());
        self.expect_document(genesis);
        for (hash, past) in changes {
            let mut past = past.clone();
            if past.deps.is_empty() {
                past.deps.push(genesis);
            }
            self.reported.links.insert(*hash, past);
            self.reported.changes.insert(etag_of(&[*hash]), *hash);
        }
    }

    /// The change that a write created. It is found in the tap, or else by the etag of the write's answer.
    pub(super) fn change_of(&self, id: u32, edited: Option<&Edited>) -> Option<(ChangeHash, ChangeLinks)> {
        let hash = match self.tap.number_of_write(id) {
            Some(number) => self.tap.change(number).hash,
            None => *self.reported.changes.get(&edited?.etag)?,
        };
        Some((hash, self.links_of(&hash)?))
    }

    /// A change's position in the graph, from the tap or else from a history response.
    pub(super) fn links_of(&self, hash: &ChangeHash) -> Option<ChangeLinks> {
        let Some(number) = self.tap.number_of(hash) else { return self.reported.links.get(hash).cloned() };
        let change = self.tap.change(number);
        Some(ChangeLinks { deps: change.deps.clone(), is_delete: change.is_delete })
    }

    /// Filters out dependencies that were not heads: a change also depends on its author's previous change.
    pub(super) fn heads_of(&self, deps: &[ChangeHash]) -> Vec<ChangeHash> {
        let parents = |hash: &ChangeHash| self.links_of(hash).map(|past| past.deps).unwrap_or_default();
        let mut heads = deps.to_vec();
        if deps.len() > 1 {
            let mut ancestors = BTreeSet::new();
            let mut stack: Vec<ChangeHash> = deps.iter().flat_map(parents).collect();
            while let Some(hash) = stack.pop() {
                if ancestors.insert(hash) {
                    stack.extend(parents(&hash));
                }
            }
            heads.retain(|head| !ancestors.contains(head));
        }
        heads.sort_unstable();
        heads
    }

    /// Whether each of the last `count` changes descends from all earlier ones. Concurrent changes can prevent a trim.
    pub(crate) fn ends_in_chain(&self, heads: &[ChangeHash], count: usize) -> bool {
        // A change descends from all earlier ones if it has as many ancestors as there are earlier changes.
        let mut latest = self.tap.ancestry(heads).into_iter().enumerate().rev().take(count);
        latest.all(|(earlier, number)| self.tap.ancestry(&self.tap.change(number).deps).len() == earlier)
    }
}

/// The etag of a state, computed without the engine. `heads` must be sorted.
pub(crate) fn etag_of(heads: &[ChangeHash]) -> Etag {
    let mut hasher = blake3::Hasher::new_derive_key(ETAG_CONTEXT);
    hasher.update(&EPOCH.to_le_bytes());
    for head in heads {
        hasher.update(&head.0);
    }
    let mut etag = Etag([0; 16]);
    etag.0.copy_from_slice(&hasher.finalize().as_bytes()[..16]);
    etag
}
