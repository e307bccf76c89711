//! Write batches and their completions.
//!
//! Writes collect in the open batch, and to *stage* a row is to add it there. A flush hands that batch to the driver,
//! which reports it as durable or refused. Until then, a batch is pending. Batches become durable in order. A refusal
//! discards all pending batches, and raises the `epoch`.
//!
//! A batch may build on earlier ones. So once storage has refused a batch, it refuses the rest of that epoch too.
//!
//! A [`Completion`] says what to do when a batch ends, such as answering a client.

use std::collections::VecDeque;

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use super::base::Rank;
use super::meta::{CHANGE_COUNTS, meta_write};
use super::new_documents::NewDocument;
use super::outbox::{DurableEdit, Ticket};
use super::records::{DocKey, DocumentRecord};
use crate::api::{BatchId, DocumentView, EditError, EditId, ReadError, ReadId, ReadOptions, Reviewed, Summary};
use crate::documents::{Scope, scope_index};
use crate::storage::Write;
use crate::{knob, sometimes};

/// How a change has reached this node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Origin {
    Here,
    Push,
    Repair,
    Leaf,
}

/// Why a document's record is removed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum RecordRemoval {
    /// The document is gone, and the change feed must account for that.
    Purged,
    /// A rebuild has kept none of the document's changes. Peers may still supply them.
    Emptied,
}

/// What waits for a batch. The replica gets it back when the batch is durable or refused, in the order of
/// [`Batches::then`]. A variant such as `Unsent` therefore needs no data: its owner queues that in the same order.
#[derive(Debug)]
pub(crate) enum Completion {
    /// The batch writes the row that identifies this node and its cluster.
    Node,
    /// The batch writes a document's record. `authored` is the change to push, if it is local or a leaf's.
    Update { key: DocKey, record: Box<DocumentRecord>, authored: Option<Bytes>, origin: Origin },
    /// The batch writes documents that are not open. Each has one change.
    Created { documents: Vec<NewDocument>, origin: Origin },
    /// A client's edit waits for its answer.
    Edit(DurableEdit),
    /// A client has deleted a damaged document of which nothing was left. The batch ends the damage, and the client
    /// then gets `error`.
    Absent { id: EditId, error: EditError },
    /// The answer to a read includes changes of this batch.
    Read { id: ReadId, key: DocKey, options: ReadOptions, answer: Box<Result<DocumentView, ReadError>> },
    /// The batch writes the result of an operator's review of quarantined changes.
    Review { id: ReadId, answer: Vec<Reviewed> },
    /// The batch holds one of the changes that arrived together under this ticket.
    Ticket(Ticket),
    /// The batch counts this many writes of this node in each scope, for data that no run has counted.
    Counted([u64; 2]),
    /// The batch writes a leaf's count of unsent changes.
    Unsent,
    /// The batch removes a document's record. `deleted` is for the change feed.
    Removed { key: DocKey, removal: RecordRemoval, deleted: Option<Box<Summary>> },
    /// The batch replaces changes with a base snapshot.
    Trimmed { key: DocKey, base: Rank },
    /// The batch writes the ranges of purged actors that begin at `firsts`.
    Purged { scope: Scope, firsts: Vec<u128> },
    /// The batch updates an entry of late edits.
    Unplaced { number: u64 },
    /// The batch holds a slice of a long replay of the pending entry `number`. The replay resumes afterwards.
    Slice { key: DocKey, number: u64 },
    /// The batch holds a page of the old log that the document's rebuild is copying. The rebuild resumes afterwards.
    Copied { key: DocKey },
    /// The batch gives the rows of such a copy to the entry `number`, or removes them.
    CopyEnded { number: u64 },
    /// The batch updates the row that lists a document as damaged.
    Damage { key: DocKey },
}

/// A batch in flight. The driver has its writes.
#[derive(Debug)]
struct Batch {
    id: BatchId,
    bytes: usize,
    completions: Vec<Completion>,
}

/// At this limit, further writes accumulate in the open batch.
const IN_FLIGHT_MAX: usize = 64;

/// The open batch and the batches in flight, oldest first.
#[derive(Debug)]
pub(crate) struct Batches {
    /// The id of the open batch, to which `writes`, `bytes` and `completions` belong.
    open_id: u64,
    epoch: u32,
    writes: Vec<Write>,
    bytes: usize,
    completions: Vec<Completion>,
    in_flight: VecDeque<Batch>,
    in_flight_bytes: usize,
    /// The latest row of this node's own record.
    node_row: Option<Write>,
    /// The disk has refused that row, so it joins the next batch. It names the cluster, and documents that were stored
    /// without it could belong to another cluster after a restart.
    is_node_row_refused: bool,
    /// Includes the changes in flight. `None` unless writes are counted.
    counts: Option<ChangeCounts>,
}

/// The row `own`: how many changes this node has stored, in the global scope and in its zone.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct ChangeCounts {
    /// Its own changes, and those of its leaves.
    pub(crate) written: [u64; 2],
    /// The changes of other servers, since this node has started.
    pub(crate) received: [u64; 2],
}

impl ChangeCounts {
    fn from_completions(completions: &[Completion]) -> Self {
        let mut counts = Self::default();
        for done in completions {
            if let Completion::Update { record, authored, .. } = done {
                counts.add_change(record, authored.is_some());
            } else if let Completion::Created { documents, .. } = done {
                for NewDocument { record, authored, .. } in documents {
                    counts.add_change(record, authored.is_some());
                }
            } else if let Completion::Counted(written) = *done {
                counts = counts.combine(Self { written, received: [0; 2] }, u64::saturating_add);
            }
        }
        counts
    }

    fn add_change(&mut self, record: &DocumentRecord, is_own: bool) {
        let kind = if is_own { &mut self.written } else { &mut self.received };
        kind[scope_index(record.id.scope())] += 1;
    }

    fn combine(self, other: Self, operation: fn(u64, u64) -> u64) -> Self {
        Self {
            written: [0, 1].map(|scope| operation(self.written[scope], other.written[scope])),
            received: [0, 1].map(|scope| operation(self.received[scope], other.received[scope])),
        }
    }
}

/// A batch for the driver to write.
#[derive(Debug)]
pub(crate) struct Flush {
    pub(crate) batch: BatchId,
    pub(crate) epoch: u32,
    pub(crate) writes: Vec<Write>,
}

impl Batches {
    pub(crate) fn new() -> Self {
        Self {
            open_id: 1,
            epoch: 0,
            writes: Vec::new(),
            bytes: 0,
            completions: Vec::new(),
            in_flight: VecDeque::new(),
            in_flight_bytes: 0,
            node_row: None,
            is_node_row_refused: false,
            counts: None,
        }
    }

    pub(crate) const fn open_id(&self) -> BatchId {
        BatchId(self.open_id)
    }

    pub(crate) fn write(&mut self, write: Write) -> BatchId {
        self.bytes += write.key.len() + write.value.as_ref().map_or(0, Bytes::len);
        self.writes.push(write);
        BatchId(self.open_id)
    }

    /// Writes this node's own record, and attaches [`Completion::Node`].
    pub(crate) fn write_node(&mut self, row: Write) {
        self.node_row = Some(row.clone());
        self.is_node_row_refused = false;
        self.write(row);
        self.then(Completion::Node);
    }

    /// Adds to the counts of this node's writes, and stores them. From then on, each batch counts its changes.
    pub(crate) fn count_writes(&mut self, added: [u64; 2]) {
        self.count_changes(ChangeCounts { written: added, received: [0; 2] });
    }

    fn count_changes(&mut self, added: ChangeCounts) {
        let counts = self.counts.unwrap_or_default().combine(added, u64::saturating_add);
        self.counts = Some(counts);
        self.write(meta_write(CHANGE_COUNTS, &[], Some(&counts)));
    }

    pub(crate) fn extend(&mut self, writes: impl IntoIterator<Item = Write>) {
        for write in writes {
            self.write(write);
        }
    }

    pub(crate) fn then(&mut self, done: Completion) {
        self.completions.push(done);
    }

    pub(crate) fn is_pending(&self, batch: BatchId) -> bool {
        batch.0 >= self.in_flight.front().map_or(self.open_id, |oldest| oldest.id.0)
    }

    /// Attaches `done` to `batch`, which must be pending.
    pub(crate) fn after(&mut self, batch: BatchId, done: Completion) {
        match self.in_flight.iter_mut().find(|known| known.id == batch) {
            Some(known) => {
                sometimes!("joined a batch under way");
                known.completions.push(done);
            }
            None => self.completions.push(done),
        }
    }

    pub(crate) fn bytes_waiting(&self) -> usize {
        self.bytes + self.in_flight_bytes
    }

    /// Closes the open batch, unless it has no writes or too many batches are in flight.
    pub(crate) fn flush(&mut self) -> Option<Flush> {
        sometimes!("batches waiting", self.in_flight.len() >= 3);
        if self.writes.is_empty() || self.in_flight.len() >= knob!("batches_in_flight", IN_FLIGHT_MAX) {
            return None;
        }

        if self.is_node_row_refused
            && let Some(row) = self.node_row.take()
        {
            self.write_node(row);
        }

        let added = ChangeCounts::from_completions(&self.completions);
        if self.counts.is_some() && added != ChangeCounts::default() {
            self.count_changes(added);
        }

        assert!(
            self.in_flight.back().is_none_or(|last| last.id.0 + 1 == self.open_id),
            "pending batches have consecutive ids"
        );
        let batch = BatchId(self.open_id);
        self.open_id += 1;
        let bytes = std::mem::take(&mut self.bytes);
        self.in_flight_bytes += bytes;
        self.in_flight.push_back(Batch { id: batch, bytes, completions: std::mem::take(&mut self.completions) });
        Some(Flush { batch, epoch: self.epoch, writes: std::mem::take(&mut self.writes) })
    }

    /// Completes `batch` and all earlier batches.
    pub(crate) fn persisted(&mut self, batch: BatchId) -> Vec<Completion> {
        let mut done = Vec::new();
        while let Some(oldest) = self.in_flight.pop_front_if(|oldest| oldest.id <= batch) {
            self.in_flight_bytes -= oldest.bytes;
            done.extend(oldest.completions);
        }
        assert!(!self.in_flight.is_empty() || self.in_flight_bytes == 0, "only batches in flight count their bytes");
        done
    }

    /// Discards all pending batches and starts a new epoch.
    pub(crate) fn refused(&mut self) -> Vec<Completion> {
        let mut pending = self.in_flight.iter().flat_map(|batch| &batch.completions).chain(&self.completions);
        self.is_node_row_refused |= pending.any(|done| matches!(done, Completion::Node));

        if let Some(counts) = &mut self.counts {
            for batch in &self.in_flight {
                *counts = counts.combine(ChangeCounts::from_completions(&batch.completions), u64::saturating_sub);
            }
        }

        self.epoch += 1;
        self.writes.clear();
        self.bytes = 0;
        self.in_flight_bytes = 0;
        let mut done: Vec<Completion> = self.in_flight.drain(..).flat_map(|batch| batch.completions).collect();
        done.append(&mut self.completions);
        // Never reuse an id: the driver may still report on the discarded batches.
        self.open_id += 1;
        done
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::storage::Table;

    /// Flushes a batch with one write and one completion.
    fn flush(batches: &mut Batches, ticket: u64) -> Flush {
        batches.write(Write { table: Table::Meta, key: Bytes::from_static(b"key"), value: None });
        batches.then(Completion::Ticket(Ticket(ticket)));
        batches.flush().unwrap()
    }

    fn tickets(done: &[Completion]) -> Vec<u64> {
        done.iter()
            .filter_map(|done| if let Completion::Ticket(ticket) = done { Some(ticket.0) } else { None })
            .collect()
    }

    #[test]
    fn a_durable_batch_completes_the_earlier_ones_in_order() {
        let mut batches = Batches::new();
        let [first, second, third] = [1, 2, 3].map(|ticket| flush(&mut batches, ticket).batch);
        batches.after(first, Completion::Ticket(Ticket(4)));
        assert_eq!(tickets(&batches.persisted(second)), [1, 4, 2]);
        assert!(!batches.is_pending(second) && batches.is_pending(third));
        assert_eq!(batches.bytes_waiting(), b"key".len());
    }

    #[test]
    fn a_refusal_returns_every_completion_and_starts_a_new_epoch() {
        let mut batches = Batches::new();
        let refused = flush(&mut batches, 1);
        batches.then(Completion::Ticket(Ticket(2)));
        assert_eq!(tickets(&batches.refused()), [1, 2]);
        let next = flush(&mut batches, 3);
        assert!(next.epoch > refused.epoch && !batches.is_pending(refused.batch));
        assert!(batches.persisted(refused.batch).is_empty());
    }
}
