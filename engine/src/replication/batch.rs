//! Write batches and their completions.

use std::collections::VecDeque;

use bytes::Bytes;

use super::base::Rank;
use super::damage::Damage;
use super::leaf::Unsent;
use super::open::Origin;
use super::records::{DocKey, DocumentRecord};
use super::replica::{DurableEdit, Ticket};
use super::unplaced::Entry;
use crate::api::{BatchId, DocumentView, ReadError, ReadId, Reviewed, Summary};
use crate::documents::{DocumentId, Scope};
use crate::sometimes;
use crate::storage::Write;

/// Runs when a batch is durable or refused.
#[derive(Debug)]
pub(crate) enum Completion {
    Node,
    /// `authored` holds the change if it is local or a leaf's.
    Update {
        key: DocKey,
        record: Box<DocumentRecord>,
        authored: Option<Bytes>,
        origin: Origin,
    },
    Edit(DurableEdit),
    Read {
        id: ReadId,
        key: DocKey,
        conflicts: bool,
        answer: Box<Result<DocumentView, ReadError>>,
    },
    Review {
        id: ReadId,
        answer: Vec<Reviewed>,
    },
    Ticket(Ticket),
    Unsent {
        id: DocumentId,
        previous: Option<Box<Unsent>>,
    },
    /// `deleted` is for the change feed.
    Removed {
        key: DocKey,
        purged: bool,
        deleted: Option<Box<Summary>>,
    },
    Trimmed {
        key: DocKey,
        base: Rank,
    },
    Purged {
        scope: Scope,
        firsts: Vec<u128>,
    },
    Unplaced {
        number: u64,
        entry: Option<Box<Entry>>,
    },
    Damage {
        key: DocKey,
        damage: Option<Box<Damage>>,
    },
}

#[derive(Debug)]
struct Batch {
    id: BatchId,
    bytes: usize,
    done: Vec<Completion>,
}

/// At this limit, further writes accumulate in the open batch.
const IN_FLIGHT_MAX: usize = 64;

/// The open batch and the batches in flight, oldest first.
#[derive(Debug)]
pub(crate) struct Batches {
    next: u64,
    epoch: u32,
    writes: Vec<Write>,
    bytes: usize,
    done: Vec<Completion>,
    in_flight: VecDeque<Batch>,
    in_flight_bytes: usize,
}

#[derive(Debug)]
pub(crate) struct Flush {
    pub(crate) batch: BatchId,
    pub(crate) epoch: u32,
    pub(crate) writes: Vec<Write>,
}

impl Batches {
    pub(crate) fn new() -> Self {
        Self {
            next: 1,
            epoch: 0,
            writes: Vec::new(),
            bytes: 0,
            done: Vec::new(),
            in_flight: VecDeque::new(),
            in_flight_bytes: 0,
        }
    }

    pub(crate) fn write(&mut self, write: Write) -> BatchId {
        self.bytes += write.key.len() + write.value.as_ref().map_or(0, Bytes::len);
        self.writes.push(write);
        BatchId(self.next)
    }

    pub(crate) fn extend(&mut self, writes: impl IntoIterator<Item = Write>) {
        for write in writes {
            self.write(write);
        }
    }

    pub(crate) fn then(&mut self, done: Completion) {
        self.done.push(done);
    }

    pub(crate) fn is_pending(&self, batch: BatchId) -> bool {
        batch.0 >= self.in_flight.front().map_or(self.next, |oldest| oldest.id.0)
    }

    /// `batch` must be pending.
    pub(crate) fn after(&mut self, batch: BatchId, done: Completion) {
        match self.in_flight.iter_mut().find(|known| known.id == batch) {
            Some(known) => {
                sometimes!("joined a batch under way");
                known.done.push(done);
            }
            None => self.done.push(done),
        }
    }

    pub(crate) fn bytes_waiting(&self) -> usize {
        self.bytes + self.in_flight_bytes
    }

    pub(crate) fn flush(&mut self) -> Option<Flush> {
        sometimes!("batches waiting", self.in_flight.len() >= 3);
        if self.writes.is_empty() || self.in_flight.len() >= IN_FLIGHT_MAX {
            return None;
        }
        let batch = BatchId(self.next);
        self.next += 1;
        let bytes = std::mem::take(&mut self.bytes);
        self.in_flight_bytes += bytes;
        self.in_flight.push_back(Batch { id: batch, bytes, done: std::mem::take(&mut self.done) });
        Some(Flush { batch, epoch: self.epoch, writes: std::mem::take(&mut self.writes) })
    }

    /// Completes `batch` and all earlier batches.
    pub(crate) fn persisted(&mut self, batch: BatchId) -> Vec<Completion> {
        let mut done = Vec::new();
        while self.in_flight.front().is_some_and(|oldest| oldest.id <= batch) {
            if let Some(oldest) = self.in_flight.pop_front() {
                self.in_flight_bytes -= oldest.bytes;
                done.extend(oldest.done);
            }
        }
        done
    }

    /// Discards all pending batches and starts a new epoch.
    pub(crate) fn refused(&mut self) -> Vec<Completion> {
        self.epoch += 1;
        self.writes.clear();
        self.bytes = 0;
        self.in_flight_bytes = 0;
        let mut done: Vec<Completion> = self.in_flight.drain(..).flat_map(|batch| batch.done).collect();
        done.append(&mut self.done);
        // Never reuse an id: completions of refused batches may still arrive.
        self.next += 1;
        done
    }
}
