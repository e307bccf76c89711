//! Tracks the changes on each disk by reading all batches, independently of the engine's index.
//!
//! The *tap* sits between the engines and their disks. It keeps every change that it has ever seen, so checkers can
//! compare a server's claims with what it has really stored.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use knot_engine::documents::{ChangeHeader, ChangeKind, Document, DocumentId};
use knot_engine::{ChangeHash, NodeId, Table, Write};

use crate::models::disk::{Batch, Image};
use crate::models::workload;

/// Numbers changes in the order in which they first reach a disk.
pub(crate) type ChangeNo = u32;

/// A document that was built from its full history.
pub(crate) struct Rebuilt<D> {
    pub(crate) document: D,
    /// Whether the document has accepted all changes.
    pub(crate) is_complete: bool,
    /// Whether one of its heads is not a delete.
    pub(crate) exists: bool,
}

/// A change that some server has submitted to its disk.
#[derive(Debug)]
pub(crate) struct ChangeInfo {
    pub(crate) hash: ChangeHash,
    pub(crate) deps: Vec<ChangeHash>,
    pub(crate) author: Option<NodeId>,
    pub(crate) actor: Bytes,
    pub(crate) seq: u64,
    /// The write id encoded in its timestamp. `None` if it is forged, or has the time zero.
    pub(crate) write: Option<u32>,
    /// Whether the simulator injected it for a hostile member.
    pub(crate) is_forged: bool,
    pub(crate) is_delete: bool,
    pub(crate) bytes: Bytes,
}

/// Which changes one server has.
#[derive(Debug, Default)]
pub(crate) struct Held {
    /// The changes submitted to the disk, or read from it at startup.
    pub(crate) submitted: BTreeSet<ChangeNo>,
    pub(crate) durable: BTreeSet<ChangeNo>,
    /// The changes that were durable at any time, including those lost in a restore.
    pub(crate) ever_durable: BTreeSet<ChangeNo>,
    /// The changes that are not durable yet, with the number of batches that contain each.
    pub(crate) in_flight: BTreeMap<ChangeNo, u32>,
}

/// Parses the header of a change, in the run's document format.
pub(crate) type ReadHeader = fn(&Bytes) -> Option<ChangeHeader>;

/// All changes of a run, and which servers hold them.
#[derive(Debug)]
pub(crate) struct Tap {
    read: ReadHeader,
    by_bytes: BTreeMap<Bytes, ChangeNo>,
    by_hash: BTreeMap<ChangeHash, ChangeNo>,
    by_write: BTreeMap<u32, ChangeNo>,
    changes: Vec<ChangeInfo>,
    forged: BTreeSet<ChangeHash>,
    pub(crate) nodes: Vec<Held>,
    /// Whether servers trim history. A change then counts as held after its row is gone.
    pub(crate) trims: bool,
}

impl Tap {
    pub(crate) fn new(read: ReadHeader, nodes: usize) -> Self {
        Self {
            read,
            by_bytes: BTreeMap::new(),
            by_hash: BTreeMap::new(),
            by_write: BTreeMap::new(),
            changes: Vec::new(),
            forged: BTreeSet::new(),
            trims: false,
            nodes: (0..nodes).map(|_| Held::default()).collect(),
        }
    }

    pub(crate) fn change(&self, number: ChangeNo) -> &ChangeInfo {
        &self.changes[number as usize]
    }

    pub(crate) fn number_of_bytes(&self, bytes: &[u8]) -> Option<ChangeNo> {
        self.by_bytes.get(bytes).copied()
    }

    /// The change in a stored row. `None` for a part of a base, and for a change that the tap has not read.
    pub(crate) fn number_of_row(&self, stored: &Bytes) -> Option<ChangeNo> {
        self.number_of_bytes(&change_in(stored))
    }

    pub(crate) fn number_of(&self, hash: &ChangeHash) -> Option<ChangeNo> {
        self.by_hash.get(hash).copied()
    }

    /// These changes and their ancestors. Ascending numbers are a causal order.
    pub(crate) fn ancestry<'a>(&'a self, heads: impl IntoIterator<Item = &'a ChangeHash>) -> BTreeSet<ChangeNo> {
        let mut stack: Vec<_> = heads.into_iter().collect();
        let mut found = BTreeSet::new();
        while let Some(hash) = stack.pop() {
            if let Some(number) = self.number_of(hash)
                && found.insert(number)
            {
                stack.extend(&self.change(number).deps);
            }
        }
        found
    }

    /// Builds the state at `heads` from all its changes, whatever the servers have trimmed.
    pub(crate) fn rebuild<D: Document>(&self, id: &DocumentId, heads: &[ChangeHash]) -> Rebuilt<D> {
        let changes: Vec<_> = self.ancestry(heads).iter().map(|number| self.change(*number).bytes.clone()).collect();
        let mut document = D::new(id);
        let is_complete = document.apply(&changes).is_ok();

        let exists = heads.iter().filter_map(|head| self.number_of(head)).any(|number| !self.change(number).is_delete);
        Rebuilt { document, is_complete, exists }
    }

    /// The write's first change.
    pub(crate) fn number_of_write(&self, id: u32) -> Option<ChangeNo> {
        self.by_write.get(&id).copied()
    }

    pub(crate) fn changes(&self) -> impl Iterator<Item = (ChangeNo, &ChangeInfo)> {
        (0..).zip(&self.changes)
    }

    /// Marks changes as forged. Call it before any server stores them.
    pub(crate) fn on_forged(&mut self, hashes: impl IntoIterator<Item = ChangeHash>) {
        self.forged.extend(hashes);
    }

    pub(crate) fn is_forged(&self, hash: &ChangeHash) -> bool {
        self.forged.contains(hash)
    }

    pub(crate) fn header(&self, bytes: &Bytes) -> Option<ChangeHeader> {
        (self.read)(bytes)
    }

    /// The numbers of the changes among `writes`. Registers those that are new.
    pub(crate) fn read(&mut self, writes: &[Write]) -> Vec<ChangeNo> {
        let entries = writes.iter().filter(|write| write.table == Table::Changes);
        entries.filter_map(|write| self.register(write.value.as_ref()?)).collect()
    }

    /// The number of the change in a row, which is assigned on first sight. `None` if the row does not parse.
    fn register(&mut self, stored: &Bytes) -> Option<ChangeNo> {
        let bytes = change_in(stored);
        if let Some(&number) = self.by_bytes.get(&bytes) {
            return Some(number);
        }

        let header = (self.read)(&bytes)?;
        let number = ChangeNo::try_from(self.changes.len()).ok()?;
        self.by_bytes.insert(bytes.clone(), number);
        self.by_hash.insert(header.hash, number);

        let is_forged = self.forged.contains(&header.hash);
        let write = workload::write_of(header.wall).filter(|_| !is_forged);
        if let Some(write) = write {
            self.by_write.entry(write).or_insert(number);
        }

        self.changes.push(ChangeInfo {
            hash: header.hash,
            deps: header.deps,
            author: header.actor.node(),
            actor: header.actor.0,
            seq: header.seq,
            write,
            is_forged,
            is_delete: header.kind == ChangeKind::Delete,
            bytes,
        });
        Some(number)
    }

    /// Records that a server has submitted changes to its disk.
    pub(crate) fn on_persist(&mut self, node: usize, changes: &[ChangeNo]) {
        let held = &mut self.nodes[node];
        held.submitted.extend(changes);
        // A durable change may be rewritten with new metadata.
        for number in changes.iter().filter(|number| !held.durable.contains(number)) {
            *held.in_flight.entry(*number).or_default() += 1;
        }
    }

    /// Records that batches are durable, and returns their changes.
    pub(crate) fn on_durable(&mut self, node: usize, batches: &[Batch]) -> Vec<ChangeNo> {
        let changes: Vec<ChangeNo> = batches.iter().flat_map(|batch| self.read(&batch.writes)).collect();
        let held = &mut self.nodes[node];
        for number in &changes {
            held.in_flight.remove(number);
            held.durable.insert(*number);
            held.ever_durable.insert(*number);
        }
        changes
    }

    /// Records that a full disk has refused batches. A change stays in flight if a later batch also contains it.
    pub(crate) fn on_refused(&mut self, node: usize, batches: &[Batch]) {
        for batch in batches {
            for number in self.read(&batch.writes) {
                let held = &mut self.nodes[node];
                let left = held.in_flight.remove(&number).map_or(0, |batches| batches - 1);
                if left > 0 {
                    held.in_flight.insert(number, left);
                } else if !held.durable.contains(&number) {
                    held.submitted.remove(&number);
                }
            }
        }
    }

    /// Resets the state from the disk image.
    pub(crate) fn on_disk_read(&mut self, node: usize, visible: &Image, durable: &Image) {
        let submitted = self.numbers_in(node, visible);
        let durable = self.numbers_in(node, durable);
        let held = &mut self.nodes[node];
        held.in_flight = submitted.difference(&durable).map(|number| (*number, 1)).collect();
        held.ever_durable.extend(&durable);
        held.submitted = submitted;
        held.durable = durable;
    }

    /// Records that the disk has synced its *tail*, the rows that a crash or failed sync left unsynced. Returns the
    /// changes that became durable.
    pub(crate) fn on_tail_written(&mut self, node: usize, durable: &Image) -> Vec<ChangeNo> {
        let durable = self.numbers_in(node, durable);
        let held = &mut self.nodes[node];
        held.in_flight.retain(|number, _| !durable.contains(number));
        held.ever_durable.extend(&durable);
        let tail = durable.difference(&held.durable).copied().collect();
        held.durable = durable;
        tail
    }

    /// The changes in a disk image, plus those that the server may have trimmed from it.
    fn numbers_in(&mut self, node: usize, image: &Image) -> BTreeSet<ChangeNo> {
        let earlier = if self.trims { self.nodes[node].durable.clone() } else { BTreeSet::new() };
        let entries = image.iter().filter(|((table, _), _)| *table == Table::Changes);
        entries.filter_map(|(_, value)| self.register(value)).chain(earlier).collect()
    }
}

/// The layout and quarantine bytes.
const ENTRY_HEADER_BYTES: usize = 2;

/// The change in a stored row.
fn change_in(stored: &Bytes) -> Bytes {
    stored.slice(ENTRY_HEADER_BYTES.min(stored.len())..)
}
