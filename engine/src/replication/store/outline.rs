//! Reads a log in pages, and keeps all but the operations of its changes.
//!
//! A [`StoredLog`](super::decode::StoredLog) holds every row, which a long log of large changes does not allow. An
//! [`Outline`] takes about 400 bytes for each change, whatever its size. Its reader then loads the changes that it
//! needs.

use bytes::Bytes;

use super::base::{Base, is_part, read_part};
use super::decode::{extend_log, log_at, read_from};
use super::records::{Snapshot, StoredChange};
use crate::documents::{ChangeHeader, DeadlineEffect, Document, Lifetime, Log, Quarantine};
use crate::faults::Faults;
use crate::identity::ChangeHash;

/// The first changes of a log, as far as its pages were read.
#[derive(Debug)]
pub(crate) struct Outline {
    pub(crate) base: Option<Base>,
    pub(crate) changes: Vec<OutlinedChange>,
    pub(crate) log: Log,
    /// The parts of the base snapshot, until the last has been read.
    parts: Vec<Bytes>,
}

/// A stored change without its operations.
#[derive(Debug)]
pub(crate) struct OutlinedChange {
    /// Its index in the log.
    pub(crate) order: u32,
    pub(crate) header: ChangeHeader,
    /// The judgement in its row. The log also quarantines descendants.
    pub(crate) quarantine: Option<Quarantine>,
    /// Its encoded size.
    pub(crate) bytes: usize,
    pub(crate) effect: DeadlineEffect,
    pub(crate) lifetime: Option<Lifetime>,
}

impl Outline {
    pub(crate) fn new(genesis: &ChangeHash) -> Self {
        Self { base: None, changes: Vec::new(), log: Log::new(genesis), parts: Vec::new() }
    }

    /// Takes the next rows, and returns the changes among them. Returns `None` if a row is corrupt or missing.
    pub(crate) fn extend<D: Document>(&mut self, mut rows: &[(Bytes, Bytes)]) -> Option<Vec<StoredChange>> {
        while self.log.is_empty()
            && let [(key, value), rest @ ..] = rows
            && let Some(part) = StoredChange::read(key, value).map(|row| row.chunk).filter(|chunk| is_part(chunk))
        {
            self.add_part(part)?;
            rows = rest;
        }

        let (stored, headers) = read_from::<D>(rows, self.end())?;
        let empty = Log::new(self.log.genesis());
        self.log = extend_log::<D>(std::mem::replace(&mut self.log, empty), &stored, &headers, Faults::default())?;
        for (StoredChange { order, quarantine, chunk, .. }, header) in stored.iter().zip(headers) {
            self.changes.push(OutlinedChange {
                order: *order,
                header,
                quarantine: *quarantine,
                bytes: chunk.len(),
                effect: D::deadline_effect(chunk),
                lifetime: D::lifetime(chunk),
            });
        }
        Some(stored)
    }

    pub(crate) fn base_snapshot(&self) -> Option<&Snapshot> {
        self.base.as_ref().map(|base| &base.snapshot)
    }

    /// The changes outside quarantine. The descendants of a quarantined change are quarantined too.
    pub(crate) fn applied(&self) -> impl Iterator<Item = &OutlinedChange> {
        self.changes.iter().filter(|change| self.log.quarantined(change.order as usize).is_none())
    }

    /// The change at a log index.
    pub(crate) fn change(&self, order: u32) -> Option<&OutlinedChange> {
        self.changes.get((order as usize).checked_sub(self.log.start())?)
    }

    /// The log index of its first change.
    pub(crate) fn start(&self) -> u32 {
        u32::try_from(self.log.start()).unwrap_or(u32::MAX)
    }

    /// The log index after its last change.
    pub(crate) fn end(&self) -> u32 {
        u32::try_from(self.log.len()).unwrap_or(u32::MAX)
    }

    /// The encoded size of the changes from the log index `first` on.
    pub(crate) fn bytes_from(&self, first: u32) -> usize {
        self.changes.iter().rev().take_while(|change| change.order >= first).map(|change| change.bytes).sum()
    }

    /// Approximate heap bytes.
    pub(crate) fn weight(&self) -> usize {
        /// The dependencies and the actors of a header.
        const ALLOCATED_BYTES: usize = 128;
        let base = self.base.as_ref().map_or(0, Base::weight);
        base + self.log.weight() + self.changes.len() * (size_of::<OutlinedChange>() + ALLOCATED_BYTES)
    }

    fn add_part(&mut self, part: Bytes) -> Option<()> {
        let (rank, ..) = read_part(&part)?;
        self.parts.push(part);
        if self.parts.len() >= rank.parts() {
            let base = Base::decode(std::mem::take(&mut self.parts), self.log.genesis())?;
            self.log = log_at(self.log.genesis(), Some(&base.snapshot));
            self.base = Some(base);
        }
        Some(())
    }
}
