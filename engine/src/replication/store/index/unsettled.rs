//! What the latest changes have added to a root, by the time that their authors gave them.
//!
//! Under steady writes two roots are never equal, because some push is always on its way. Without the changes since a
//! moment that both servers name, they are. That sum is the *settled root*.

use std::collections::VecDeque;

use serde::{Deserialize, Serialize};

use crate::replication::store::tree::Sum;
use crate::time::Wall;

/// Changes are grouped into *slots* of this length, by their authors' clocks.
const SLOT_MS: i64 = 250;
/// Changes that are dated this many slots later count as settled. Otherwise a clock that is ahead could hide their loss.
const SLOTS_AHEAD: i64 = 16;
/// Older entries count as settled, which at worst makes equal servers compare their sums.
const ENTRIES_MAX: usize = 64;

/// A root without the changes from a slot on.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Settled {
    pub(crate) slot: i64,
    pub(crate) root: Sum,
}

/// The slots of the latest updates, in the order of their first use.
#[derive(Debug, Default)]
pub(super) struct Unsettled(VecDeque<TimeSlot>);

/// The updates whose changes are dated within one slot.
#[derive(Debug)]
struct TimeSlot {
    number: i64,
    /// What these updates have added to the root. Both of its fields wrap.
    added: Sum,
    first_sequence: u64,
}

impl Settled {
    pub(crate) const fn slot_of(Wall(ms): Wall) -> i64 {
        ms.div_euclid(SLOT_MS)
    }
}

impl Unsettled {
    /// Notes that the update with this sequence number has moved the root from `before` to `after`.
    pub(super) fn note(&mut self, written: Wall, sequence: u64, before: Sum, after: Sum) {
        let number = Settled::slot_of(written);
        if let Some(slot) = self.0.iter_mut().rev().find(|slot| slot.number == number) {
            // This adds `after - before`.
            slot.added = minus(slot.added, minus(before, after));
            return;
        }

        if self.0.len() >= ENTRIES_MAX {
            self.0.pop_front();
        }
        self.0.push_back(TimeSlot { number, added: minus(after, before), first_sequence: sequence });
    }

    /// Takes the updates from `slot` on out of `root`. Also returns the first sequence number that is left out.
    pub(super) fn settle(&self, root: Sum, slot: i64) -> (Settled, Option<u64>) {
        let unsettled = slot..slot.saturating_add(SLOTS_AHEAD);
        let left_out = self.0.iter().filter(|later| unsettled.contains(&later.number));
        let root = left_out.clone().fold(root, |root, later| minus(root, later.added));
        let first_sequence = left_out.map(|later| later.first_sequence).min();
        (Settled { slot, root }, first_sequence)
    }
}

const fn minus(one: Sum, other: Sum) -> Sum {
    Sum { count: one.count.wrapping_sub(other.count), sum: one.sum.wrapping_sub(other.sum) }
}
