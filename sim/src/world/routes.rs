//! Checks that servers use a relay when they must and a direct stream when they can.

use std::collections::BTreeMap;
use std::time::Duration;

use knot_engine::Instant;
use knot_engine::documents::Document;
use knot_engine::membership::Status;

use super::World;
use crate::node::Running;

/// Longer than the checker's deadline for leaving a relay.
const DIRECT_WITHIN: Duration = Duration::from_secs(150);
const CHECK_EVERY: Duration = Duration::from_secs(1);

#[derive(Debug, Default)]
pub(super) struct Routes {
    /// Since when a pair with an available relay has lacked a stream.
    lacks: BTreeMap<(usize, usize), Instant>,
}

impl<D: Document> World<D> {
    pub(super) fn check_routes(&mut self) {
        let direct = self.is_healthy();
        for node in 0..self.nodes.len() {
            for other in (0..self.nodes.len()).filter(|other| *other != node) {
                self.expect_relay(node, other);
                if direct {
                    self.expect_direct(node, other);
                }
            }
        }
    }

    pub(super) fn has_relayed_streams(&self) -> bool {
        let uses_relay = |node: usize| {
            let others = 0..self.nodes.len();
            self.active(node).is_some_and(|here| others.into_iter().any(|other| self.is_relayed(here, other)))
        };
        (0..self.nodes.len()).any(uses_relay)
    }

    /// Extends the run while streams are still relayed.
    pub(super) fn await_direct_routes(&mut self) {
        let end = self.now + DIRECT_WITHIN;
        while self.is_healthy() && self.has_relayed_streams() && self.now < end && !self.is_over() {
            self.run_until(self.now + CHECK_EVERY);
        }
    }

    fn is_relayed(&self, here: &Running<D>, other: usize) -> bool {
        let peer = self.id_of(other);
        here.engine.stream_to(peer).is_some() && !here.engine.is_direct_to(peer)
    }

    /// Skipped if queues are too small for relaying.
    fn expect_relay(&mut self, node: usize, other: usize) {
        let pair = (node, other);
        let cut = self.links.is_blocked(node, other) && self.links.is_blocked(other, node);
        let peer = self.id_of(other);
        let lacks = |here: &Running<D>| {
            let is_live = here.engine.record_and_status(&peer).is_some_and(|(_, status)| status <= Status::Suspect);
            is_live && here.engine.stream_to(peer).is_none()
        };
        let both = self.active(node).zip(self.active(other));
        let needs_relay = cut && self.scenario.bounds.takes_all() && both.is_some_and(|(here, _)| lacks(here));
        let joined = needs_relay.then(|| self.joined_for(node, other)).flatten();
        let Some(joined) = joined else {
            self.routes.lacks.remove(&pair);
            return;
        };
        let since = *self.routes.lacks.entry(pair).or_insert(self.now);
        if !self.scenario.nodes.iter().any(|node| node.hostile) {
            self.checkers.check_relayed(node, other, self.now.since(since).min(joined), self.now);
        }
    }

    fn expect_direct(&mut self, node: usize, other: usize) {
        let Some((here, there)) = self.active(node).zip(self.active(other)) else { return };
        if self.is_relayed(here, other) {
            let healthy_for = self.both_healthy_for(here, there);
            let retry = self.nodes[node].membership().better_retry;
            self.checkers.check_direct(node, other, retry, healthy_for, self.now);
        }
    }
}
