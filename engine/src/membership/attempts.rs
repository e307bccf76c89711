//! The connection attempts to members that the driver has not reported on yet.

use std::collections::BTreeMap;
use std::time::Duration;

use crate::identity::{Address, Boot, NodeId};
use crate::time::Instant;

pub(super) const ATTEMPTS_MAX: usize = 64;

/// Keyed by address, because that is all that a failed attempt reports.
#[derive(Clone, Debug, Default)]
pub(super) struct Attempts(BTreeMap<Address, Dial>);

#[derive(Clone, Debug)]
struct Dial {
    node: NodeId,
    /// The run of the member that was dialed. A refused connection says nothing about a later run.
    boot: Boot,
    since: Instant,
}

impl Attempts {
    pub(super) fn is_connecting(&self, node: &NodeId) -> bool {
        self.0.values().any(|dial| dial.node == *node)
    }

    pub(super) fn may_begin(&self, node: &NodeId) -> bool {
        !self.is_connecting(node) && self.0.len() < ATTEMPTS_MAX
    }

    pub(super) fn begin(&mut self, address: Address, node: NodeId, boot: Boot, now: Instant) {
        assert!(self.may_begin(&node), "a member has one attempt at a time");
        self.0.insert(address, Dial { node, boot, since: now });
    }

    /// Ends the attempt at `address`. Returns the member and the boot id that it was meant for.
    pub(super) fn end(&mut self, address: &Address) -> Option<(NodeId, Boot)> {
        self.0.remove(address).map(|dial| (dial.node, dial.boot))
    }

    /// Ends the attempt to reach `node`, unless it is at one of the `kept` addresses. Returns whether one ended.
    pub(super) fn abandon(&mut self, node: &NodeId, kept: &[Address]) -> bool {
        let before = self.0.len();
        self.0.retain(|address, dial| dial.node != *node || kept.contains(address));
        self.0.len() < before
    }

    /// Ends all attempts that have lasted for `timeout`. Returns whether the one to reach `node` was among them.
    pub(super) fn expire(&mut self, node: &NodeId, timeout: Duration, now: Instant) -> bool {
        let was_connecting = self.is_connecting(node);
        self.0.retain(|_, dial| now.since(dial.since) < timeout);
        was_connecting && !self.is_connecting(node)
    }
}
