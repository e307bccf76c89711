//! Numbers the ids of a flat document, so that a value can name an id in four bytes.
//!
//! An id is an operation's counter and author. The operations of a change have consecutive counters, so the table
//! stores only where each *run* begins. With the runs `(1, 1@a)` and `(4, 9@b)`, serial 3 is `3@a` and serial 5 is
//! `10@b`.

use serde::{Deserialize, Serialize};

use crate::documents::automerge::op::Id;

/// Stands for an [`Id`]. Numbers are dense, and ascend with their ids.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(super) struct Serial(pub(super) u32);

impl Serial {
    /// Stands for [`Id::ROOT`].
    pub(super) const ROOT: Self = Self(0);
}

#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(super) struct Ids {
    /// Where each run of consecutive ids begins. The root is in none.
    runs: Vec<(Serial, Id)>,
    /// The number of ids in all runs.
    len: u32,
}

impl Ids {
    /// Adds `count` ids from `first` on, and returns the serial of `first`. Returns `None` unless they are
    /// greater than all others, and their serials fit into four bytes.
    pub(super) fn extend(&mut self, first: Id, count: u32) -> Option<Serial> {
        let last = self.id(Serial(self.len));
        let serial = Serial(self.len.checked_add(1)?);
        if first.counter == 0 || first <= last {
            return None;
        }

        let continues_last_run = !self.runs.is_empty() && last.plus(1) == Some(first);
        if count > 0 && !continues_last_run {
            self.runs.push((serial, first));
        }
        self.len = self.len.checked_add(count)?;
        Some(serial)
    }

    pub(super) const fn len(&self) -> usize {
        self.len as usize
    }

    pub(super) fn id(&self, serial: Serial) -> Id {
        let next_run = self.runs.partition_point(|(start, _)| *start <= serial);
        let Some((start, first)) = self.runs[..next_run].last() else { return Id::ROOT };
        Id { counter: first.counter + (serial.0 - start.0), ..*first }
    }

    /// Returns `None` if no run contains the id.
    pub(super) fn serial(&self, id: Id) -> Option<Serial> {
        let next_run = self.runs.partition_point(|(_, first)| *first <= id);
        let (start, first) = self.runs[..next_run].last().filter(|(_, first)| first.author == id.author)?;
        let serial = start.0.checked_add(id.counter - first.counter)?;

        let is_within_run = match self.runs.get(next_run) {
            Some((next_start, _)) => serial < next_start.0,
            None => serial <= self.len,
        };
        is_within_run.then_some(Serial(serial))
    }

    /// The table's heap bytes.
    pub(super) fn weight(&self) -> usize {
        self.runs.capacity() * size_of::<(Serial, Id)>()
    }
}
