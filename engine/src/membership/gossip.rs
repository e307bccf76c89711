//! The gossip queue: one slot per member, least transmitted first.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use super::Status;
use super::core::Core;
use super::message::{DATAGRAM_BYTES_MAX, UPDATES_MAX, Update, Via, encoded_bytes};
use crate::faults::planted;
use crate::identity::NodeId;
use crate::time::Instant;

/// Message overhead besides the updates.
pub(super) const HEAD_BYTES: usize = 24;
/// Fits records that are too large for a datagram.
const STREAM_GOSSIP_BYTES_MAX: usize = 32 << 10;
/// Multiplied by log10 of the cluster size.
const RETRANSMIT_FACTOR: u32 = 4;
const RETRANSMIT_MIN: u32 = 8;
/// Bounds the search for updates that fit a message.
const SCANNED_MAX: usize = 2 * UPDATES_MAX;

#[derive(Clone, Copy, Debug)]
struct Slot {
    transmits: u32,
    serial: u64,
    full: bool,
}

#[derive(Clone, Debug, Default)]
pub(super) struct Queue {
    slots: BTreeMap<NodeId, Slot>,
    order: BTreeSet<(u32, Reverse<u64>, NodeId)>,
    serial: u64,
}

impl Queue {
    /// Resets the transmit count of `node`. `full` includes its record.
    pub(super) fn push(&mut self, node: NodeId, full: bool) {
        let full = full || self.remove(&node).is_some_and(|old| old.full);
        self.serial += 1;
        self.put(node, Slot { transmits: 0, serial: self.serial, full });
    }

    pub(super) fn is_empty(&self) -> bool {
        self.slots.is_empty()
    }

    /// Updates to piggyback, starting with any accusation of `to`.
    pub(super) fn piggyback(&mut self, core: &Core, to: &NodeId, via: Via, now: Instant) -> Vec<Update> {
        let mut budget = match via {
            Via::Datagram => DATAGRAM_BYTES_MAX,
            Via::Stream => STREAM_GOSSIP_BYTES_MAX,
        } - HEAD_BYTES;
        let accused = core.table.get(to).filter(|entry| entry.status != Status::Alive && !entry.restored);
        let mut updates: Vec<_> = accused.map(|entry| entry.update(false, now)).into_iter().collect();
        budget -= updates.first().map_or(0, encoded_bytes);
        planted!(core.faults, NewsUntold, return updates);
        updates.extend(self.take(budget, core.live(), |node, full| core.update_of(node, full, now)));
        updates
    }

    /// Takes updates of up to `budget` bytes. Drops a slot if `update` returns `None`.
    fn take(
        &mut self,
        mut budget: usize,
        live: usize,
        mut update: impl FnMut(&NodeId, bool) -> Option<Update>,
    ) -> Vec<Update> {
        let limit = (RETRANSMIT_FACTOR * (live.max(1).ilog10() + 1)).max(RETRANSMIT_MIN);
        let mut taken = Vec::new();
        let mut touched = Vec::new();
        for (_, _, node) in self.order.iter().take(SCANNED_MAX) {
            if taken.len() >= UPDATES_MAX / 2 {
                break;
            }
            let Some(slot) = self.slots.get(node) else {
                continue;
            };
            let Some(update) = update(node, slot.full) else {
                touched.push((*node, None));
                continue;
            };
            let bytes = encoded_bytes(&update);
            if bytes <= budget {
                budget -= bytes;
                taken.push(update);
                let transmits = slot.transmits + 1;
                touched.push((*node, (transmits < limit).then_some(Slot { transmits, ..*slot })));
            }
        }
        for (node, slot) in touched {
            self.remove(&node);
            if let Some(slot) = slot {
                self.put(node, slot);
            }
        }
        taken
    }

    fn put(&mut self, node: NodeId, slot: Slot) {
        self.order.insert((slot.transmits, Reverse(slot.serial), node));
        self.slots.insert(node, slot);
    }

    fn remove(&mut self, node: &NodeId) -> Option<Slot> {
        let slot = self.slots.remove(node)?;
        self.order.remove(&(slot.transmits, Reverse(slot.serial), *node));
        Some(slot)
    }
}
