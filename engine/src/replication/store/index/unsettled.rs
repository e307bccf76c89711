//! What the latest changes have added to a root, by the time that their authors gave them.
//!
//! Under steady writes two roots are never equal, because some push is always on its way. Without the changes since a
//! moment that both servers name, they are. That sum is the *settled root*.

use std::collections::VecDeque;

use serde::{Deserialize, Serialize};

use crate::replication::store::tree::Sum;
use crate::time::Wall;

/// The resolution of that moment.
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

#[derive(Debug, Default)]
pub(super) struct Unsettled(VecDeque<Slot>);

#[derive(Debug)]
struct Slot {
    number: i64,
    /// Both fields wrap.
    added: Sum,
    first_sequence: u64,
}

impl Settled {
    pub(crate) const fn slot_of(Wall(ms): Wall) -> i64 {
        ms.div_euclid(SLOT_MS)
    }
}

impl Unsettled {
    /// The update with this sequence number has moved the root from `before` to `after`.
    pub(super) fn note(&mut self, written: Wall, sequence: u64, before: Sum, after: Sum) {
        let number = Settled::slot_of(written);
        if let Some(slot) = self.0.iter_mut().rev().find(|slot| slot.number == number) {
            slot.added = minus(slot.added, minus(before, after));
            return;
        }
        if self.0.len() >= ENTRIES_MAX {
            self.0.pop_front();
        }
        self.0.push_back(Slot { number, added: minus(after, before), first_sequence: sequence });
    }

    /// Also returns the first sequence number that is left out.
    pub(super) fn settle(&self, root: Sum, slot: i64) -> (Settled, Option<u64>) {
        let later = || self.0.iter().filter(|it| (slot..slot.saturating_add(SLOTS_AHEAD)).contains(&it.number));
        let root = later().fold(root, |root, it| minus(root, it.added));
        (Settled { slot, root }, later().map(|it| it.first_sequence).min())
    }
}

const fn minus(one: Sum, other: Sum) -> Sum {
    Sum { count: one.count.wrapping_sub(other.count), sum: one.sum.wrapping_sub(other.sum) }
}
