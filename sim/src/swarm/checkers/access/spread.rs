//! Tells from the outside which servers hold a write.
//!
//! A server *certainly* holds a write that it has acknowledged, or that a peer held when they were last in sync. It
//! *cannot* hold a write if partitions have separated it from all machines that can.

use std::ops::Range;
use std::time::Duration;

use knot_engine::Instant;

use super::known::Known;
use crate::harness::at_ms;
use crate::scenario::FaultKind;
use crate::swarm::checkers::EVER;
use crate::swarm::history::History;
use crate::swarm::history::access::Agreement;
use crate::swarm::scenario::{Swarm, Verb};

/// A partition begins and ends with a tick of the simulation, so it counts as shorter by this much at each end.
const PARTITION_MARGIN_MS: u64 = 20;
/// A server needs a moment to apply what it has stored.
const APPLIED_WITHIN: Duration = Duration::from_millis(150);

/// Where and when one write is held.
#[derive(Debug)]
pub(super) struct Spread {
    /// For each machine, the periods in which it certainly holds the write.
    certain: Vec<Vec<Range<Instant>>>,
    /// For each machine, the first time at which it can.
    possible_from: Vec<Instant>,
}

impl Spread {
    /// The spread of a write to `node`. `acknowledged` is `None` if its outcome is unknown.
    pub(super) fn new(
        swarm: &Swarm,
        history: &History,
        node: usize,
        sent: Instant,
        acknowledged: Option<Instant>,
    ) -> Self {
        let mut spread = Self {
            certain: vec![Vec::new(); swarm.machines().end],
            possible_from: earliest(swarm, history, node, sent),
        };

        // A damaged disk or a second process with the same name can lack anything, at any time.
        let is_erratic = swarm.has_clone() || swarm.scenario.faults.iter().any(|fault| fault.kind.damages().is_some());
        if let Some(acknowledged) = acknowledged.filter(|_| !is_erratic) {
            spread.add_certain(history, node, sent, acknowledged);
            for &Agreement { servers: [from, to], since, seen } in &history.access.agreements {
                if spread.is_certain(from, since, since) && !spread.is_certain(to, seen + APPLIED_WITHIN, seen) {
                    spread.add_certain(history, to, since, seen + APPLIED_WITHIN);
                }
            }
        }
        spread
    }

    /// Whether the machine holds the write throughout the period, or at no time of it.
    pub(super) fn is_held(&self, node: usize, from: Instant, until: Instant) -> Known {
        if self.is_certain(node, from, until) {
            Known::Yes
        } else if until < self.possible_from[node] {
            Known::No
        } else {
            Known::Unknown
        }
    }

    fn is_certain(&self, node: usize, from: Instant, until: Instant) -> bool {
        self.certain[node].iter().any(|period| period.start <= from && until <= period.end)
    }

    /// The machine has stored the write between the two times, and keeps it until it loses a disk.
    fn add_certain(&mut self, history: &History, node: usize, earliest: Instant, latest: Instant) {
        let losses = history.losses.iter().filter(|loss| loss.node == node && earliest <= loss.until);
        let lost_at = losses.map(|loss| loss.until).min().unwrap_or(EVER);
        if latest < lost_at {
            self.certain[node].push(latest..lost_at);
        }
    }
}

/// The first time at which each machine can hold the write.
fn earliest(swarm: &Swarm, history: &History, node: usize, sent: Instant) -> Vec<Instant> {
    // A backup or a copy of a disk passes any partition.
    let has_backup = history.operator_actions.iter().any(|action| action.step.action == Verb::BackUp);
    if has_backup || swarm.has_clone() {
        return vec![sent; swarm.machines().end];
    }

    let mut from = vec![EVER; swarm.machines().end];
    from[node] = sent;
    for _ in swarm.machines() {
        for one in swarm.servers() {
            for other in swarm.servers() {
                from[other] = from[other].min(first_connected(swarm, [one, other], from[one]));
            }
        }
    }
    from
}

/// The first time from `at` on at which no partition separates the two machines.
fn first_connected(swarm: &Swarm, [one, other]: [usize; 2], at: Instant) -> Instant {
    for fault in &swarm.scenario.faults {
        let FaultKind::Partition { left, right, one_way: false } = &fault.kind else { continue };
        let separates =
            (left.contains(&one) && right.contains(&other)) || (left.contains(&other) && right.contains(&one));
        let ends = at_ms(fault.ends_at_ms().unwrap_or_default().saturating_sub(PARTITION_MARGIN_MS));
        if separates && (at_ms(fault.at_ms + PARTITION_MARGIN_MS)..ends).contains(&at) {
            return first_connected(swarm, [one, other], ends);
        }
    }
    at
}
