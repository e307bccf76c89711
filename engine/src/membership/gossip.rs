//! The gossip queue: one rumor per member, least transmitted first.
//!
//! When a member's state changes, the node queues a rumor. Messages piggyback an update for each rumor that fits. A
//! rumor leaves the queue after a number of transmissions that grows with the logarithm of the cluster's size. An
//! update carries either the whole member record, or only its version and status.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use super::core::Core;
use super::entry::Detail;
use super::message::{DATAGRAM_BYTES_MAX, UPDATES_MAX, Update, Via, encoded_bytes};
use crate::faults::planted;
use crate::identity::NodeId;
use crate::time::Instant;

/// Message overhead besides the updates.
pub(super) const HEAD_BYTES: usize = 24;
/// The limit of a message on a peer session. It has room for full updates that are too large for a datagram.
const SESSION_GOSSIP_BYTES_MAX: usize = 32 << 10;
/// How often an update is sent for each decimal digit of the cluster size.
const RETRANSMIT_FACTOR: u32 = 4;
const RETRANSMIT_MIN: u32 = 8;
/// The most rumors in one message. Even with an accusation, it stays below the limit that peers enforce.
const TAKEN_MAX: usize = UPDATES_MAX / 2;
/// Bounds the search for updates that fit a message.
const SCANNED_MAX: usize = 2 * UPDATES_MAX;

/// A member whose state has to spread. The update is built when it is sent, so it is always current.
#[derive(Clone, Copy, Debug)]
struct Rumor {
    transmits: u32,
    /// Among rumors with equal `transmits`, the newest goes first.
    serial: u64,
    detail: Detail,
}

#[derive(Clone, Debug, Default)]
pub(super) struct Queue {
    rumors: BTreeMap<NodeId, Rumor>,
    /// The order of sending: each rumor's `transmits`, `serial` and member.
    order: BTreeSet<(u32, Reverse<u64>, NodeId)>,
    serial: u64,
}

impl Queue {
    /// Queues an update about `node`, or resets its transmit count. A pending full update stays full.
    pub(super) fn push(&mut self, node: NodeId, detail: Detail) {
        let pending = self.remove(&node);
        let detail = match detail {
            Detail::Full => Detail::Full,
            Detail::Brief => pending.map_or(Detail::Brief, |pending| pending.detail),
        };
        self.serial += 1;
        self.put(node, Rumor { transmits: 0, serial: self.serial, detail });
    }

    pub(super) fn is_empty(&self) -> bool {
        self.rumors.is_empty()
    }

    /// The updates for a message to `to`. If this node does not list `to` as alive, that accusation comes first, so
    /// that the member can refute it.
    pub(super) fn piggyback(&mut self, core: &Core, to: &NodeId, via: Via, now: Instant) -> Vec<Update> {
        let message_bytes_max = match via {
            Via::Datagram => DATAGRAM_BYTES_MAX,
            Via::Stream => SESSION_GOSSIP_BYTES_MAX,
        };
        let mut budget = message_bytes_max - HEAD_BYTES;

        let mut updates = Vec::new();
        if let Some(entry) = core.table.get(to)
            && entry.is_accused()
        {
            let accusation = entry.to_update(Detail::Brief, now);
            budget -= encoded_bytes(&accusation);
            updates.push(accusation);
        }

        planted!(core.faults, NewsUntold, return updates);
        updates.extend(self.take(core, budget, now));
        assert!(updates.len() <= UPDATES_MAX, "peers reject a message with more updates");
        updates
    }

    /// Takes updates of up to `budget` bytes. Drops the rumors that were sent often enough or have nothing to tell.
    fn take(&mut self, core: &Core, mut budget: usize, now: Instant) -> Vec<Update> {
        let transmits_max = (RETRANSMIT_FACTOR * (core.live().ilog10() + 1)).max(RETRANSMIT_MIN);
        let mut taken = Vec::new();
        // The rumors to replace after the scan. `None` drops one.
        let mut replacements = Vec::new();

        for (_, _, node) in self.order.iter().take(SCANNED_MAX) {
            if taken.len() >= TAKEN_MAX {
                break;
            }
            let Some(rumor) = self.rumors.get(node) else {
                continue;
            };
            let Some(update) = core.update_of(node, rumor.detail, now) else {
                replacements.push((*node, None));
                continue;
            };

            let bytes = encoded_bytes(&update);
            if bytes <= budget {
                budget -= bytes;
                taken.push(update);
                let transmits = rumor.transmits + 1;
                replacements.push((*node, (transmits < transmits_max).then_some(Rumor { transmits, ..*rumor })));
            }
        }

        for (node, rumor) in replacements {
            self.remove(&node);
            if let Some(rumor) = rumor {
                self.put(node, rumor);
            }
        }
        taken
    }

    fn put(&mut self, node: NodeId, rumor: Rumor) {
        self.order.insert((rumor.transmits, Reverse(rumor.serial), node));
        self.rumors.insert(node, rumor);
        assert_eq!(self.order.len(), self.rumors.len(), "each slot has one place in the order");
    }

    fn remove(&mut self, node: &NodeId) -> Option<Rumor> {
        let rumor = self.rumors.remove(node)?;
        self.order.remove(&(rumor.transmits, Reverse(rumor.serial), *node));
        Some(rumor)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_update_replaces_the_pending_one_and_stays_full() {
        let node = NodeId([1; 16]);
        let mut queue = Queue::default();
        for detail in [Detail::Brief, Detail::Full, Detail::Full, Detail::Brief] {
            queue.push(node, detail);
        }

        assert!(matches!(queue.remove(&node), Some(Rumor { detail: Detail::Full, .. })));
        assert!(queue.order.is_empty());
    }
}
