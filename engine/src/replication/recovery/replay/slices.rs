//! Replays a run's increments one by one, a *slice* at a time.
//!
//! A sum would be one edit. But a client can retry one of the increments elsewhere, and an older copy of the disk can
//! replay some of them. Only an increment with a key of its own counts once beside those.
//!
//! There can be very many, so the replay pauses after each slice until that is durable. The same batch stores the
//! [`Pause`], so the replay also continues after a crash or a full disk.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

use super::Outcome;
use super::plan::ReplayPlan;
use super::runs::{EditRun, LateIncrement};
use crate::documents::Lineage;
use crate::documents::lineage::OperationId;

/// The increments that one event of the engine replays on a document.
pub(super) const SLICE_INCREMENTS: usize = 256;

/// Where a replay continues. Stored.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct Pause {
    /// The index of the run. Its fields are written.
    pub(super) run: usize,
    /// The index of its next increment.
    next: usize,
    /// The counters that it adds to, by JSON pointer. One that it has yet to create has no operation ids.
    counters: BTreeMap<String, Vec<OperationId>>,
    /// The fields that it lists.
    conflicts: Vec<String>,
    /// Of the whole replay so far.
    pub(super) outcome: Outcome,
}

/// The increments that a plan writes.
#[derive(Debug, Default)]
pub(super) struct Slice {
    pub(super) increments: Vec<LateIncrement>,
    /// The index at which the next slice begins.
    pub(super) next: Option<usize>,
    /// An earlier slice has recorded the run's requests.
    pub(super) is_continued: bool,
}

impl Slice {
    /// Up to `room` increments of these counters. Leaves out those that a retry or another replay has made.
    pub(super) fn of(run: &EditRun, counters: &BTreeSet<String>, present: &Lineage, from: usize, room: usize) -> Self {
        let is_due = |LateIncrement { request: (key, _), change: (actor, seq), pointer, .. }: &LateIncrement| {
            counters.contains(pointer) && !present.keys.contains_key(key) && present.progress(actor).increments < *seq
        };
        let mut due = run.details.increments.iter().enumerate().skip(from).filter(|(_, it)| is_due(it));
        let increments = due.by_ref().take(room).map(|(_, increment)| increment.clone()).collect();
        Self { increments, next: due.next().map(|(index, _)| index), is_continued: from > 0 }
    }
}

impl Pause {
    /// `written` describes the document after the plan's slice.
    pub(super) fn after(run: usize, plan: ReplayPlan, next: usize, written: &Lineage, outcome: Outcome) -> Self {
        let with_operation_ids = |pointer: String| {
            let operation_ids = written.values.get(&pointer).map(|counter| counter.created_by.clone());
            (pointer, operation_ids.unwrap_or_default())
        };
        let counters = plan.counters.into_iter().map(with_operation_ids).collect();
        Self { run, next, counters, conflicts: plan.conflicts, outcome }
    }

    /// Plans the next slice. Lists each counter that has been set or removed during the pause.
    pub(super) fn resume(&self, run: &EditRun, present: &Lineage, room: usize) -> ReplayPlan {
        let mut plan = ReplayPlan { conflicts: self.conflicts.clone(), ..ReplayPlan::default() };
        for (pointer, operation_ids) in &self.counters {
            let is_same = match present.values.get(pointer) {
                Some(now) => now.has_any(operation_ids) || operation_ids.is_empty() && now.is_counter,
                None => operation_ids.is_empty(),
            };
            if is_same {
                plan.counters.insert(pointer.clone());
            } else {
                plan.conflicts.push(pointer.clone());
            }
        }
        plan.slice = Slice::of(run, &plan.counters, present, self.next, room);
        plan
    }
}
