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
    /// Adds `count` ids from `first` on, and returns the serial of `first`. They must be greater than all others.
    pub(super) fn extend(&mut self, first: Id, count: u32) -> Option<Serial> {
        let (last, serial) = (self.id(Serial(self.len)), Serial(self.len.checked_add(1)?));
        (first.counter > 0 && last < first).then_some(())?;
        if count > 0 && (self.runs.is_empty() || last.plus(1) != Some(first)) {
            self.runs.push((serial, first));
        }
        self.len = self.len.checked_add(count)?;
        Some(serial)
    }

    pub(super) const fn len(&self) -> usize {
        self.len as usize
    }

    pub(super) fn id(&self, serial: Serial) -> Id {
        let run = self.runs[..self.runs.partition_point(|(start, _)| *start <= serial)].last();
        run.map_or(Id::ROOT, |(start, id)| Id { counter: id.counter + (serial.0 - start.0), ..*id })
    }

    pub(super) fn serial(&self, id: Id) -> Option<Serial> {
        let next = self.runs.partition_point(|(_, first)| *first <= id);
        let (start, first) = self.runs[..next].last().filter(|(_, first)| first.author == id.author)?;
        let serial = start.0.checked_add(id.counter - first.counter)?;
        self.runs.get(next).map_or(serial <= self.len, |(end, _)| serial < end.0).then_some(Serial(serial))
    }

    pub(super) fn weight(&self) -> usize {
        self.runs.capacity() * size_of::<(Serial, Id)>()
    }
}
