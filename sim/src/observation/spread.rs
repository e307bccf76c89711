//! When each server stored each write.

use std::collections::BTreeMap;

use knot_engine::Instant;

use crate::observation::watch::{Answer, Observed};

/// The replication times of a run's writes.
#[derive(Clone, Debug, Default)]
pub(crate) struct Spread {
    /// When each write was acknowledged, by write id. No-ops are left out.
    acknowledged: BTreeMap<u32, Instant>,
    /// When each write first became durable, by write id and server.
    held: BTreeMap<u32, BTreeMap<usize, Instant>>,
}

impl Spread {
    pub(crate) fn observe(&mut self, now: Instant, what: &Observed) {
        if let Observed::Holds { node, write } = what {
            self.hold(*write, *node, now);
        } else if let Observed::Answered { write, answer: Answer::Acknowledged { changed: true } } = what {
            self.acknowledged.insert(*write, now);
        }
    }

    /// Records that a write is durable on a server. Only the first time counts.
    pub(crate) fn hold(&mut self, write: u32, node: usize, now: Instant) {
        self.held.entry(write).or_default().entry(node).or_insert(now);
    }

    /// Time from `since` until `count` of `nodes` had the write, if they do.
    pub(crate) fn took_us_since(&self, since: Instant, write: u32, nodes: &[usize], count: usize) -> Option<u64> {
        let held = self.held.get(&write)?;
        let mut times: Vec<Instant> = nodes.iter().filter_map(|node| held.get(node).copied()).collect();
        times.sort_unstable();
        let reached = *times.get(count.checked_sub(1)?)?;
        Some(reached.max(since).as_micros() - since.as_micros())
    }

    /// Time from the acknowledgement until `count` of `nodes` had the write, if they do.
    pub(crate) fn took_us(&self, write: u32, nodes: &[usize], count: usize) -> Option<u64> {
        self.took_us_since(*self.acknowledged.get(&write)?, write, nodes, count)
    }

    /// The ids of the acknowledged writes.
    pub(crate) fn writes(&self) -> impl Iterator<Item = u32> + '_ {
        self.acknowledged.keys().copied()
    }
}
