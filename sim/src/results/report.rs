//! The result of a run.

use std::any::Any;
use std::collections::BTreeMap;
use std::path::PathBuf;

use knot_engine::Stats;
use serde::Serialize;

use crate::checker::{Account, Invariant, Violation};
use crate::compat::costs::Costs;
use crate::results::recording::Recording;

/// Totals of one or more runs.
#[derive(Clone, Debug, Default, Serialize)]
pub struct Counts {
    /// The events that the trace hash covers.
    pub events: u64,
    /// Datagrams sent, including lost ones.
    pub datagrams: u64,
    /// Datagrams that the network dropped.
    pub datagrams_lost: u64,
    /// Frames sent on streams.
    pub frames: u64,
    /// Connection attempts.
    pub connects: u64,
    /// Edits acknowledged.
    pub acknowledged: u64,
    /// Edits refused.
    pub refused: u64,
    /// Edits with an unknown outcome.
    pub unknown: u64,
    /// Faults that began.
    pub faults: u64,
    /// Processes ended by faults.
    pub crashes: u64,
    /// Distinct stored changes.
    pub changes: u64,
    /// Repairs that servers started.
    pub repairs: u64,
    /// Engine drops by reason.
    pub drops: BTreeMap<String, u64>,
    /// Always empty; kept for API compatibility.
    #[serde(skip)]
    pub costs: Costs,
}

impl Counts {
    /// Adds one engine's counts of dropped input.
    pub(crate) fn add_drops(&mut self, stats: &Stats) {
        for (reason, count) in &stats.drops {
            *self.drops.entry((*reason).to_owned()).or_default() += count;
        }
    }

    /// Adds trimmed changes and purged tombstones.
    pub(crate) fn add_expired(&mut self, changes: u64, tombstones: u64) {
        for (reason, count) in [("expired change", changes), ("expired tombstone", tombstones)] {
            if count > 0 {
                *self.drops.entry(reason.to_owned()).or_default() += count;
            }
        }
    }

    /// Adds the totals of another run.
    pub(crate) fn add(&mut self, other: &Self) {
        let Self {
            events,
            datagrams,
            datagrams_lost,
            frames,
            connects,
            acknowledged,
            refused,
            unknown,
            faults,
            crashes,
            changes,
            repairs,
            drops,
            costs,
        } = other;

        self.costs.add_all(costs);
        self.events += events;
        self.datagrams += datagrams;
        self.datagrams_lost += datagrams_lost;
        self.frames += frames;
        self.connects += connects;
        self.acknowledged += acknowledged;
        self.refused += refused;
        self.unknown += unknown;
        self.faults += faults;
        self.crashes += crashes;
        self.changes += changes;
        self.repairs += repairs;
        for (reason, count) in drops {
            *self.drops.entry(reason.clone()).or_default() += count;
        }
    }
}

/// The result of one run.
#[derive(Clone, Debug, Serialize)]
pub struct Report {
    /// The scenario's seed.
    pub seed: u64,
    /// The number of servers in the scenario.
    pub nodes: usize,
    /// Empty if the run passed.
    pub violations: Vec<Violation>,
    /// The hash of all events.
    pub trace: String,
    /// Virtual time at the end of the run.
    pub simulated_us: u64,
    /// Time to settle after faults stopped; `None` if the cluster never did.
    pub settled_us: Option<u64>,
    /// Traffic, edits and faults.
    pub counts: Counts,
    /// The fate of the acknowledged writes.
    pub account: Account,
    /// Coverage marks reached.
    pub marks: Vec<&'static str>,
    /// Server data and logs of a failed level 3 run.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub left_behind: Option<PathBuf>,
    /// Always filled at levels 2 and 3. At level 1, use [`record`](crate::results::recording::record).
    #[serde(skip)]
    pub recording: Recording,
}

impl Report {
    /// The report of a run that panicked. The panic's message is its only violation.
    pub(crate) fn panicked(seed: u64, nodes: usize, panic: &(dyn Any + Send)) -> Self {
        let message =
            panic.downcast_ref::<String>().map(String::as_str).or_else(|| panic.downcast_ref::<&str>().copied());
        let detail = message.unwrap_or("panic without a message").to_owned();
        let violation = Violation { invariant: Invariant::NoPanic, at_us: 0, node: 0, detail };

        Self {
            seed,
            nodes,
            violations: vec![violation],
            trace: String::new(),
            simulated_us: 0,
            settled_us: None,
            counts: Counts::default(),
            account: Account::default(),
            marks: Vec::new(),
            left_behind: None,
            recording: Recording::default(),
        }
    }
}
