//! An acknowledged write is never lost.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::RangeInclusive;

use knot_engine::Instant;
use serde_json::Value;

use super::phantom::written_fields;
use super::{Checkers, Invariant, Seen, Shown};
use crate::ledger::{Outcome, Write};
use crate::scenario::{Action, Target};
use crate::tap::ChangeNo;
use crate::workload::increment_of;

impl Checkers {
    /// Checks the final state of every replica.
    pub(crate) fn audit(&mut self, seen: &BTreeMap<Target, Vec<(usize, Seen)>>, now: Instant) {
        let existing: Vec<BTreeSet<Target>> = (0..self.zones.len()).map(|node| self.existing(node)).collect();
        for (target, replicas) in seen {
            self.count_last_reads(target, replicas, now);
            let Some((first, one)) = replicas.first() else {
                continue;
            };
            for (node, other) in replicas {
                let exists = existing[*node].contains(target);
                self.check_deleted(*node, target, other, exists, now);
                self.check_phantoms(*node, target, other, now);
                self.check_kept(*node, target, other, now);
                self.check_seen(*node, target, other, now);
                self.check_equal(target, (*first, one), (*node, other), now);
            }
        }
    }

    pub(super) fn check_seen(&mut self, node: usize, target: &Target, seen: &Seen, now: Instant) {
        let Some(etag) = seen.etag else { return };
        let shown =
            Shown { etag, value: seen.value.as_ref(), revived: Some(seen.revived), conflicts: Some(&seen.conflicts) };
        self.check_state(node, target, if seen.value.is_some() { shown } else { Shown::deleted(etag) }, now);
    }

    /// The black-box audit: replicas are equal, and grow-only documents show all acknowledged writes.
    #[cfg(any(feature = "l2", feature = "l3"))]
    pub(crate) fn audit_shown(&mut self, seen: &BTreeMap<Target, Vec<(usize, Seen)>>, now: Instant) {
        for (target, replicas) in seen {
            let Some((first, one)) = replicas.first() else {
                continue;
            };
            let kept: BTreeSet<u32> = self
                .ledger
                .writes_to(target)
                .filter(|write| must_be_kept(write))
                .map(|write| write.operation.id)
                .collect();
            for (node, other) in replicas {
                self.check_phantoms(*node, target, other, now);
                self.check_seen(*node, target, other, now);
                if target.only_grows() {
                    self.check_shown(*node, other, &kept, now);
                    let asked = self.ledger.writes_to(target).filter(|write| write.may_show_in(target));
                    let count = asked.map(incremented).sum();
                    self.check_count(*node, target, other, 0..=count, now);
                }
                self.check_equal(target, (*first, one), (*node, other), now);
            }
        }
    }

    #[cfg(any(feature = "l2", feature = "l3"))]
    fn check_shown(&mut self, node: usize, seen: &Seen, kept: &BTreeSet<u32>, now: Instant) {
        let value = seen.value.as_ref().unwrap_or(&Value::Null);
        let fields: BTreeSet<u32> = written_fields(value).into_iter().collect();
        let is_field = |id: &u32| self.ledger.get(*id).is_some_and(|write| write.operation.action != Action::Increment);
        let hidden = kept.iter().copied().filter(is_field).find(|id| !fields.contains(id));
        if let Some(id) = hidden {
            let write = self.describe(id);
            let why = self.why_lost(id);
            self.report(Invariant::AcknowledgedKept, now, node, || format!("{write} is not shown here{why}"));
        }
    }

    fn check_kept(&mut self, node: usize, target: &Target, seen: &Seen, now: Instant) {
        let history: BTreeSet<u32> = seen.history.iter().copied().collect();
        let lost =
            self.ledger.writes_to(target).find(|write| must_be_kept(write) && !history.contains(&write.operation.id));
        if let Some(lost) = lost {
            let (write, why) = (self.describe(lost.operation.id), self.why_lost(lost.operation.id));
            self.report(Invariant::AcknowledgedKept, now, node, || format!("{write} is not in the history here{why}"));
        }
        if target.only_grows() && self.values_are_own {
            self.check_grown(node, target, seen, &history, now);
        }
    }

    fn why_lost(&self, id: u32) -> &'static str {
        if self.ledger.get(id).is_some_and(|write| write.only_disk_lost) {
            "; its only copy may have been on a lost disk (set loss_allowed = true to accept that)"
        } else {
            ""
        }
    }

    /// A grow-only document shows every write in its history.
    fn check_grown(&mut self, node: usize, target: &Target, seen: &Seen, history: &BTreeSet<u32>, now: Instant) {
        let value = seen.value.as_ref().unwrap_or(&Value::Null);
        let fields: BTreeSet<u32> = written_fields(value).into_iter().collect();
        let mut count = 0;
        let mut hidden = None;
        for write in self.ledger.writes_to(target) {
            let id = write.operation.id;
            if !history.contains(&id) {
                continue;
            }
            count += incremented(write);
            if write.operation.action != Action::Increment && !fields.contains(&id) {
                hidden.get_or_insert(id);
            }
        }
        if let Some(id) = hidden {
            let write = self.describe(id);
            self.report(Invariant::AcknowledgedKept, now, node, || {
                format!("{write} is in the history and not in the value")
            });
        }
        let least = if self.counters_add_up { count } else { 0 };
        self.check_count(node, target, seen, least..=count, now);
    }

    fn check_count(&mut self, node: usize, target: &Target, seen: &Seen, sum: RangeInclusive<i64>, now: Instant) {
        let value = seen.value.as_ref().unwrap_or(&Value::Null);
        let shown = value.get("count").map_or(Some(0), Value::as_i64);
        if shown.is_none_or(|shown| !sum.contains(&shown)) {
            self.report(Invariant::NoPhantom, now, node, || {
                format!("{} counts {shown:?} where its increments add up to {sum:?}", target.id())
            });
        }
    }

    /// Marks the writes that existed only on a lost or restored disk.
    pub(crate) fn lose_disk(&mut self, lost: impl IntoIterator<Item = ChangeNo>, others: &[usize]) {
        for number in lost {
            let elsewhere = others.iter().any(|&other| self.tap.nodes[other].durable.contains(&number));
            if !elsewhere && let Some(id) = self.tap.change(number).write {
                self.ledger.lose_disk_of(id);
            }
        }
    }
}

fn incremented(write: &Write) -> i64 {
    if write.operation.action == Action::Increment { increment_of(write.operation.id) } else { 0 }
}

pub(super) fn must_be_kept(write: &Write) -> bool {
    matches!(write.outcome, Outcome::Acknowledged { changed: true, .. }) && !write.excused
}
