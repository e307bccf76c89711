//! Classifies acknowledged writes, after Jepsen's set-full checker.
//!
//! A write is lost if the final read lacks it, and stale if only an earlier read does. Staleness is expected without a
//! leader, so it is only measured. Client reads count for grow-only documents, where the value shows every write. The
//! final reads include the history of every replica.
//!
//! In a *grow-only* document, each write adds a field of its own or increments a counter, and nothing is removed.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use knot_engine::Instant;
use serde::Serialize;

use super::convergence::Seen;
use super::{Context, Facts, promised};
use crate::models::ledger::{Outcome, Write};
use crate::models::tap::ChangeNo;
use crate::observation::spread::Spread;
use crate::primitives::histogram::Histogram;
use crate::scenario::{Action, Target};

/// The fate of acknowledged writes. Excludes no-ops and, in runs of whole servers, writes that may be overwritten.
#[derive(Clone, Debug, Default, Serialize)]
pub struct Account {
    /// The sum of the next four fields.
    pub acknowledged: u64,
    /// Present in the last read; at the end of a run, on every replica.
    pub kept: u64,
    /// Missing from a final read.
    pub lost: u64,
    /// Unconfirmed: the run ended early or no replica returned.
    pub never_read: u64,
    /// Its only disk was lost or restored from a backup.
    pub excused: u64,
    /// Kept, but missing from a read that started after the acknowledgement.
    pub stale: u64,
    /// The longest time from an acknowledgement to such a read.
    pub stalest_us: u64,
    /// Time from the acknowledgement until all surviving replicas stored the write.
    pub everywhere: Histogram,
}

impl Account {
    pub(crate) fn add(&mut self, other: &Self) {
        let Self { acknowledged, kept, lost, never_read, excused, stale, stalest_us, everywhere } = other;
        self.acknowledged += acknowledged;
        self.kept += kept;
        self.lost += lost;
        self.never_read += never_read;
        self.excused += excused;
        self.stale += stale;
        self.stalest_us = self.stalest_us.max(*stalest_us);
        self.everywhere.merge(everywhere);
    }
}

/// Follows each acknowledged write through the reads and the disks.
#[derive(Debug, Default)]
pub(crate) struct Accounting {
    /// Whether the latest read contained each write. A write without an entry is unconfirmed.
    in_latest_read: BTreeMap<u32, bool>,
    /// When the latest read that lacked each write started.
    missed_at: BTreeMap<u32, Instant>,
    spread: Spread,
    everywhere: Histogram,
}

impl Accounting {
    /// Records a client's read of a grow-only document.
    pub(crate) fn count_read(&mut self, facts: &Facts, target: &Target, shown: &BTreeSet<u32>, asked: Instant) {
        for write in facts.ledger.writes_to(target) {
            // An increment has no field of its own that a read could show.
            let is_expected =
                write.operation.action != Action::Increment && acknowledged_at(write).is_some_and(|at| at <= asked);
            if !is_expected {
                continue;
            }

            let id = write.operation.id;
            if shown.contains(&id) {
                self.in_latest_read.insert(id, true);
            } else {
                // Another server may have it; only the final reads prove a loss.
                self.in_latest_read.remove(&id);
                self.missed_at.insert(id, asked);
            }
        }
    }

    /// Records the final reads of a document, and checks the scenario's time limit for reaching all replicas.
    pub(super) fn count_last_reads(&mut self, cx: &mut Context<'_>, target: &Target, replicas: &[(usize, Seen)]) {
        if replicas.is_empty() {
            return;
        }

        let nodes: Vec<usize> = replicas.iter().map(|(node, _)| *node).collect();
        let mut slowest = None;
        for write in cx.facts.ledger.writes_to(target) {
            let Some(at) = acknowledged_at(write) else { continue };
            let id = write.operation.id;
            self.in_latest_read.insert(id, replicas.iter().all(|(_, seen)| seen.history.contains(&id)));
            if let Some(took_us) = self.spread.took_us_since(at, id, &nodes, nodes.len()) {
                self.everywhere.add(took_us);
                slowest = slowest.max(Some((took_us, id)));
            }
        }

        if let Some((took_us, id)) = slowest {
            let write = cx.facts.describe(id);
            let within_ms = cx.facts.promises.everywhere_within_ms;
            let took = Duration::from_micros(took_us);
            promised::check_promised(cx, nodes[0], within_ms, took, || format!("{write} reached all replicas"));
        }
    }

    /// Records whether the final state has each write.
    pub(super) fn record_kept(&mut self, kept: Vec<(u32, bool)>) {
        self.in_latest_read.extend(kept);
    }

    /// Records that changes have become durable on a server.
    pub(crate) fn hold(&mut self, cx: &mut Context<'_>, node: usize, changes: &[ChangeNo]) {
        for write in changes.iter().filter_map(|&number| cx.facts.tap.change(number).write) {
            self.spread.hold(write, node, cx.now);
        }
    }

    /// Sums up the acknowledged writes. `can_tell` selects those that the run's reads can confirm.
    pub(crate) fn account(&self, facts: &Facts, can_tell: impl Fn(&Write) -> bool) -> Account {
        let mut account = Account { everywhere: self.everywhere.clone(), ..Account::default() };
        for write in facts.ledger.writes().filter(|write| can_tell(write)) {
            let Some(at) = acknowledged_at(write) else { continue };
            let id = write.operation.id;
            account.acknowledged += 1;

            let is_kept = self.in_latest_read.get(&id).copied();
            match is_kept {
                _ if write.excused => account.excused += 1,
                Some(true) => account.kept += 1,
                Some(false) => account.lost += 1,
                None => account.never_read += 1,
            }

            if is_kept == Some(true)
                && let Some(missed_at) = self.missed_at.get(&id)
            {
                account.stale += 1;
                let stale_for_us = missed_at.as_micros() - at.as_micros();
                account.stalest_us = account.stalest_us.max(stale_for_us);
            }
        }
        account
    }
}

/// When a write was acknowledged; `None` for a no-op and for any other outcome.
fn acknowledged_at(write: &Write) -> Option<Instant> {
    match write.outcome {
        Outcome::Acknowledged { at, changed: true } => Some(at),
        Outcome::Acknowledged { changed: false, .. } | Outcome::Pending | Outcome::Refused(_) | Outcome::Unknown => {
            None
        }
    }
}
