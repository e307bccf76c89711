//! Computes a root without the latest changes, so that servers can compare their data during steady writes.
//!
//! Their full roots then differ, because some push is always on its way. A root is a sum, so a server can subtract what
//! the recent changes have added. The result is the *settled root*. Changes are dated by their authors'
//! clocks, so all servers subtract the same ones.
//!
//! For example, A holds changes of 12:00:00 and 12:00:03, and the second has yet to reach B. Both leave out the changes
//! from 12:00:02 on, and get equal settled roots.

use std::collections::VecDeque;

use serde::{Deserialize, Serialize};

use crate::replication::store::tree::Sum;
use crate::time::Wall;

/// Changes are grouped into slots of this length, by their authors' clocks.
const SLOT_MS: i64 = 250;
/// A settled root leaves out only this many slots. Otherwise the loss of a change that is dated far in the future would
/// go unnoticed.
const SLOTS_LEFT_OUT: i64 = 16;
/// How many slots are remembered. A forgotten one stays in the settled root, which at worst causes a needless repair.
const SLOTS_MAX: usize = 64;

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
    /// The index position of the first of these updates.
    first_sequence: u64,
}

impl Settled {
    pub(crate) const fn slot_of(Wall(ms): Wall) -> i64 {
        ms.div_euclid(SLOT_MS)
    }
}

impl Unsettled {
    /// Notes that the update at the index position `sequence` has moved the root from `before` to `after`.
    pub(super) fn note(&mut self, written: Wall, sequence: u64, before: Sum, after: Sum) {
        let number = Settled::slot_of(written);
        let added = minus(after, before);
        if let Some(slot) = self.0.iter_mut().rev().find(|slot| slot.number == number) {
            slot.added = plus(slot.added, added);
            return;
        }

        if self.0.len() >= SLOTS_MAX {
            self.0.pop_front();
        }
        self.0.push_back(TimeSlot { number, added, first_sequence: sequence });
    }

    /// Takes the updates of [`SLOTS_LEFT_OUT`] slots, from `slot` on, out of `root`. Also returns the first index
    /// position that is left out.
    pub(super) fn settle(&self, root: Sum, slot: i64) -> (Settled, Option<u64>) {
        let unsettled = slot..slot.saturating_add(SLOTS_LEFT_OUT);
        let left_out = self.0.iter().filter(|later| unsettled.contains(&later.number));
        let root = left_out.clone().fold(root, |root, later| minus(root, later.added));
        let first_sequence = left_out.map(|later| later.first_sequence).min();
        (Settled { slot, root }, first_sequence)
    }
}

const fn plus(one: Sum, other: Sum) -> Sum {
    Sum { count: one.count.wrapping_add(other.count), sum: one.sum.wrapping_add(other.sum) }
}

const fn minus(one: Sum, other: Sum) -> Sum {
    Sum { count: one.count.wrapping_sub(other.count), sum: one.sum.wrapping_sub(other.sum) }
}
