//! A simulated disk that loses unsynced data.
//!
//! The disk has two layers. The *durable image* holds the synced rows. The *tail* holds rows that were written but not
//! synced, like a page cache. It overlays the image: a restart reads it, but a power cut discards it.
//!
//! A batch whose sync has failed is in the tail, but loads show it only after a restart. A real store likewise shows a
//! commit only after its sync, or after recovery has found it.
//!
//! Queued batches commit together, each atomically and all in order.

mod quarantine;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use bytes::Bytes;
use knot_engine::{BatchId, LoadId, Query, StorageEvent, Table, Write};

use crate::draw::Draw;
use crate::scenario::DiskSpec;

/// Writes that an engine asks to store atomically.
#[derive(Clone, Debug)]
pub(crate) struct Batch {
    pub(crate) id: BatchId,
    /// Once a full disk has refused a batch, it refuses all batches up to that epoch, because they may depend on it.
    pub(crate) epoch: u32,
    /// Whether the batch also makes the tail durable.
    pub(crate) rewrite_tail: bool,
    pub(crate) writes: Vec<Write>,
}

/// The result of one commit.
#[derive(Debug)]
pub(crate) struct Commit {
    /// The engine's answer for each batch.
    pub(crate) events: Vec<StorageEvent>,
    pub(crate) durable: Vec<Batch>,
    /// The batches that a full disk refused.
    pub(crate) refused: Vec<Batch>,
    /// Whether the commit also made the tail durable.
    pub(crate) tail_written: bool,
}

pub(crate) type Key = (Table, Bytes);
/// The rows of all tables.
pub(crate) type Image = BTreeMap<Key, Bytes>;
/// Unsynced rows; `None` is a removal.
type Tail = BTreeMap<Key, Option<Bytes>>;

/// Disk contents that can move between machines.
#[derive(Debug, Default)]
pub(crate) struct DiskContents {
    durable: Image,
    tail: Tail,
    backup: Option<Image>,
}

/// One server's disk, with its active faults.
#[derive(Debug)]
pub(crate) struct Disk {
    spec: DiskSpec,
    draw: Draw,
    durable: Image,
    tail: Tail,
    /// What loads show in place of `tail`, from a failed sync until the restart.
    tail_before_failure: Option<Tail>,
    /// The batches for later commits.
    waiting: VecDeque<Batch>,
    /// The batches of the current commit.
    in_flight: Vec<Batch>,
    /// The highest epoch that has met a full disk.
    refused_epoch: Option<u32>,
    backup: Option<Image>,
    /// Extra latency per operation.
    pub(crate) slow: Option<Duration>,
    pub(crate) full: bool,
    pub(crate) reads_fail: bool,
    /// Whether the sync of the next commit fails.
    pub(crate) fails_next: bool,
    /// After a failed sync, nothing is written until a restart.
    failed: bool,
}

impl Disk {
    pub(crate) fn new(spec: DiskSpec, draw: Draw) -> Self {
        Self {
            spec,
            draw,
            durable: Image::new(),
            tail: Tail::new(),
            tail_before_failure: None,
            waiting: VecDeque::new(),
            in_flight: Vec::new(),
            refused_epoch: None,
            backup: None,
            slow: None,
            full: false,
            reads_fail: false,
            fails_next: false,
            failed: false,
        }
    }

    /// Queues a batch. Returns the commit time if this starts a commit.
    pub(crate) fn persist(&mut self, batch: Batch) -> Option<Duration> {
        self.waiting.push_back(batch);
        self.begin_commit()
    }

    /// Starts a commit if batches wait and none is running. Returns its duration.
    fn begin_commit(&mut self) -> Option<Duration> {
        if self.waiting.is_empty() || !self.in_flight.is_empty() {
            return None;
        }
        let batches_max = if self.spec.batches_max == 0 { usize::MAX } else { self.spec.batches_max };
        self.in_flight = self.waiting.drain(..self.waiting.len().min(batches_max)).collect();
        Some(self.latency())
    }

    /// How long one commit or read takes.
    pub(crate) fn latency(&mut self) -> Duration {
        let DiskSpec { commit_min_us, commit_max_us, .. } = self.spec;
        let drawn = Duration::from_micros(self.draw.between(commit_min_us, commit_max_us + 1));
        self.slow.map_or(drawn, |slow| drawn + slow)
    }

    /// Completes the current commit. If more batches wait, starts the next commit and returns its duration too.
    pub(crate) fn finish_commit(&mut self) -> (Commit, Option<Duration>) {
        let mut commit = Commit { events: Vec::new(), durable: Vec::new(), refused: Vec::new(), tail_written: false };
        let fails = std::mem::take(&mut self.fails_next);
        if fails && !self.failed {
            self.tail_before_failure = Some(self.tail.clone());
        }

        for batch in std::mem::take(&mut self.in_flight) {
            if self.failed {
                commit.events.push(StorageEvent::Failed(batch.id));
            } else if self.refuses(batch.epoch) {
                commit.events.push(StorageEvent::Full(batch.id));
                commit.refused.push(batch);
            } else if fails {
                commit.events.push(StorageEvent::Failed(batch.id));
                self.keep_in_tail(batch);
            } else {
                commit.tail_written |= batch.rewrite_tail;
                self.make_durable(&batch);
                commit.events.push(StorageEvent::Persisted(batch.id));
                commit.durable.push(batch);
            }
        }
        self.failed |= fails;

        let next = self.begin_commit();
        (commit, next)
    }

    /// Whether a batch is refused: the disk is full, or has already refused this epoch.
    fn refuses(&mut self, epoch: u32) -> bool {
        if self.full {
            self.refused_epoch = self.refused_epoch.max(Some(epoch));
        }
        self.refused_epoch.is_some_and(|refused| epoch <= refused)
    }

    fn make_durable(&mut self, batch: &Batch) {
        if batch.rewrite_tail {
            for (key, value) in std::mem::take(&mut self.tail) {
                set(&mut self.durable, key, value);
            }
        }
        for write in &batch.writes {
            let key = (write.table, write.key.clone());
            self.tail.remove(&key);
            set(&mut self.durable, key, write.value.clone());
        }
    }

    fn keep_in_tail(&mut self, batch: Batch) {
        for write in batch.writes {
            self.tail.insert((write.table, write.key), write.value);
        }
    }

    /// Drops queued batches. A random prefix of the current commit survives, either synced or in the tail.
    pub(crate) fn crash(&mut self, is_power_cut: bool) {
        self.waiting.clear();
        self.tail_before_failure = None;
        let mut in_flight = std::mem::take(&mut self.in_flight);
        if std::mem::take(&mut self.failed) {
            in_flight.clear();
        }

        let kept = self.draw.index(in_flight.len() + 1);
        let synced = self.draw.chance(500);
        if is_power_cut {
            self.tail.clear();
        }
        for batch in in_flight.into_iter().take(kept) {
            if self.refuses(batch.epoch) {
                continue;
            }
            if synced {
                self.make_durable(&batch);
            } else if !is_power_cut {
                self.keep_in_tail(batch);
            }
        }
        self.refused_epoch = None;
    }

    /// Copies what is durable, for [`Disk::restore`].
    pub(crate) fn back_up(&mut self) {
        self.backup = Some(self.durable.clone());
    }

    /// Clears all faults.
    pub(crate) fn clear_faults(&mut self) {
        self.slow = None;
        self.full = false;
        self.reads_fail = false;
        self.fails_next = false;
    }

    /// Erases all rows.
    pub(crate) fn erase(&mut self) {
        self.durable.clear();
        self.tail.clear();
    }

    /// Replaces the contents with the backup. Returns false if there is none.
    pub(crate) fn restore(&mut self) -> bool {
        let Some(backup) = self.backup.take() else {
            return false;
        };
        self.durable = backup;
        self.tail.clear();
        true
    }

    /// What a copy of the data folder would contain.
    pub(crate) fn copy(&self) -> DiskContents {
        DiskContents { durable: self.visible(), ..DiskContents::default() }
    }

    /// Swaps the contents; active faults remain.
    pub(crate) fn exchange(&mut self, folder: DiskContents) -> DiskContents {
        let DiskContents { durable, tail, backup } = folder;
        DiskContents {
            durable: std::mem::replace(&mut self.durable, durable),
            tail: std::mem::replace(&mut self.tail, tail),
            backup: std::mem::replace(&mut self.backup, backup),
        }
    }

    /// Whether no batch is pending and all rows are durable.
    pub(crate) fn is_idle(&self) -> bool {
        self.waiting.is_empty() && self.in_flight.is_empty() && self.tail.is_empty()
    }

    pub(crate) fn durable(&self) -> &Image {
        &self.durable
    }

    /// The image that a restart reads.
    pub(crate) fn visible(&self) -> Image {
        let mut image = self.durable.clone();
        for (key, value) in &self.tail {
            set(&mut image, key.clone(), value.clone());
        }
        image
    }

    /// Answers a range query. The last row may take the answer past `bytes_max`.
    pub(crate) fn load(&self, load: LoadId, query: &Query) -> StorageEvent {
        if self.reads_fail {
            return StorageEvent::LoadFailed(load);
        }

        let tail = self.tail_before_failure.as_ref().unwrap_or(&self.tail);
        let mut bytes = 0;
        let mut entries = Vec::new();
        for ((table, key), value) in self.rows_from(tail, (query.table, query.start.clone())) {
            let is_in_range = *table == query.table && (query.end.is_empty() || *key < query.end);
            if !is_in_range {
                break;
            }
            let Some(value) = value else { continue };
            if bytes >= query.bytes_max {
                return StorageEvent::Loaded { load, entries, complete: false };
            }
            bytes += key.len() + value.len();
            entries.push((key.clone(), value.clone()));
        }
        StorageEvent::Loaded { load, entries, complete: true }
    }

    /// The rows that a restart would read, and whose keys begin with `prefix`.
    pub(crate) fn rows_with_prefix(&self, table: Table, prefix: &[u8]) -> Vec<(&Bytes, &Bytes)> {
        let rows = self.rows_from(&self.tail, (table, Bytes::copy_from_slice(prefix)));
        let matching = rows.take_while(|((of, key), _)| *of == table && key.starts_with(prefix));
        matching.filter_map(|((_, key), value)| Some((key, value?))).collect()
    }

    /// Merges the image and `tail` in key order. A row that the tail removes has no value.
    fn rows_from<'a>(&'a self, tail: &'a Tail, start: Key) -> impl Iterator<Item = (&'a Key, Option<&'a Bytes>)> {
        let mut durable = self.durable.range(start.clone()..).peekable();
        let mut tail = tail.range(start..).peekable();
        std::iter::from_fn(move || {
            let next_in_tail = tail.peek().map(|(key, _)| *key);
            if let Some((key, value)) = durable.next_if(|(key, _)| next_in_tail.is_none_or(|next| *key < next)) {
                return Some((key, Some(value)));
            }

            // A row of the tail hides the durable row with the same key.
            let (key, value) = tail.next()?;
            durable.next_if(|(hidden, _)| *hidden == key);
            Some((key, value.as_ref()))
        })
    }
}

/// Writes a row, or removes it if `value` is `None`.
fn set(image: &mut Image, key: Key, value: Option<Bytes>) {
    match value {
        Some(value) => image.insert(key, value),
        None => image.remove(&key),
    };
}
