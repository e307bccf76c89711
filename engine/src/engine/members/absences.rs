//! Retires the members that have been down for [a set time](crate::Retention::retire_after).
//!
//! That is an ordinary force-leave, so a member that returns joins again. Three rules keep it from doing harm:
//!
//! 1. Time counts only while this node runs and sees more than half of the expected members alive. So the smaller side
//!    of a partition retires nobody, and neither does a clock that jumps.
//! 2. A member may hold the only copy of its zone's documents. So only a server of that zone retires it. The engine
//!    also keeps a member whose writes it [may lack](crate::engine::counting), and one with a [zone at
//!    stake](crate::engine::Engine::zone_at_stake), for which a force-leave would ask the operator.
//! 3. The count starts again whenever the member has been back.

use std::collections::BTreeMap;
use std::time::Duration;

use crate::documents::{Document, Scope};
use crate::engine::context::Context;
use crate::engine::retention::expected_members;
use crate::faults::Faults;
use crate::identity::{Incarnation, NodeId};
use crate::membership::{Membership, Status};
use crate::time::Instant;

/// The members are checked this often within the set time, as far as the bounds below allow.
const CHECKS: u32 = 8;
const CHECK_INTERVAL_MIN: Duration = Duration::from_millis(250);
const CHECK_INTERVAL_MAX: Duration = Duration::from_secs(10);

#[derive(Debug)]
pub(in crate::engine) struct Absences {
    retire_after: Duration,
    check_at: Instant,
    /// How long each member has been down. A member that returns has a new incarnation.
    down_for: BTreeMap<(NodeId, Incarnation), Duration>,
}

impl Absences {
    pub(in crate::engine) fn new(retire_after: Duration, now: Instant) -> Self {
        Self { retire_after, check_at: now, down_for: BTreeMap::new() }
    }

    pub(in crate::engine) const fn poll_timeout(&self) -> Instant {
        self.check_at
    }

    /// Returns the members that are overdue. A node that is still joining does not know the members.
    pub(in crate::engine) fn handle_timeout(
        &mut self,
        cx: &Context<'_, impl Document>,
        is_joining: bool,
        now: Instant,
    ) -> Vec<NodeId> {
        if now < self.check_at {
            return Vec::new();
        }

        // A check that comes late counts as one interval, because this process may have been suspended.
        let interval = (self.retire_after / CHECKS).clamp(CHECK_INTERVAL_MIN, CHECK_INTERVAL_MAX);
        self.check_at = now + interval;

        // Every count that this check does not carry over starts again.
        let previous = std::mem::take(&mut self.down_for);
        let departures = cx.membership.departures();
        if is_joining || departures.missing().next().is_none() || !is_majority_alive(cx.membership) {
            return Vec::new();
        }

        for missing in departures.missing() {
            let record = &missing.record;
            if record.zone == cx.config.zone {
                let key = (record.node, record.incarnation);
                let down_for = previous.get(&key).map_or(Duration::ZERO, |down_for| *down_for + interval);
                self.down_for.insert(key, down_for);
            }
        }

        let overdue = self.down_for.iter().filter(|(_, down_for)| **down_for >= self.retire_after);
        overdue.map(|((node, _), _)| *node).collect()
    }
}

/// Whether more than half of the expected members are alive. Both counts include this node.
fn is_majority_alive(membership: &Membership) -> bool {
    let alive = membership.members().filter(|member| member.status == Status::Alive).count();
    let expected = 1 + expected_members(membership, Faults::NONE, &Scope::Global).len();
    2 * alive > expected
}
