//! Keeps the old log that a rebuild has replaced, verbatim, until each of its writes is present, replayed or dismissed.
//!
//! The batch of a [rebuild](super::rebuild) moves the rows to other keys, so they take no more room than before. Each
//! old log belongs to an [entry](super::unplaced), which an operator can see, and is removed with it.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::panic::{AssertUnwindSafe, catch_unwind};

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use crate::documents::lineage::ActorBytes;
use crate::documents::replay::{OldLog, Replay};
use crate::documents::{ChangeHeader, Document, DocumentId, Lineage};
use crate::faults::Faults;
use crate::replication::store::decode::StoredLog;
use crate::replication::store::meta::KEPT;
use crate::replication::store::records::{DocKey, change_key};
use crate::storage::{Query, Table, Write};

/// A replay holds the whole log in memory. Of a larger one, the entry keeps only the value and its conflicts.
pub(super) const KEPT_BYTES_MAX: usize = 256 << 20;

/// What an entry knows of its log without reading it. Stored.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) struct KeptLog {
    /// Names the rows. It is the number that the entry had at first.
    pub(super) number: u64,
    /// The log indexes of the rows.
    pub(super) rows: Range<u32>,
    /// The number of leading changes that are known to apply.
    pub(super) verified: u32,
    pub(super) actors: BTreeMap<ActorBytes, KeptActor>,
    /// False if only an operator can place its edits.
    pub(super) is_mergeable: bool,
    /// Whether a late change has set or removed the deadline.
    pub(super) renews: bool,
}

#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub(super) struct KeptActor {
    /// The sequence number of its last change that the new log has taken over. The later ones are late.
    pub(super) taken: u64,
    pub(super) last: u64,
    /// A leaf does not learn of purged actors, so the rebuild notes them here.
    pub(super) is_purged: bool,
}

/// The job that prepares the replay of a old log.
#[derive(Debug)]
pub(crate) struct OpenKept {
    pub(super) key: DocKey,
    pub(super) genesis: DocumentId,
    pub(super) log: KeptLog,
    pub(super) rows: Vec<(Bytes, Bytes)>,
}

impl KeptLog {
    /// Stores the values of the document's rows, which are in the order of its log.
    pub(super) fn writes(&self, values: Vec<Bytes>) -> Vec<Write> {
        assert_eq!(values.len(), self.rows.len(), "a rebuild has checked the rows against the record");
        self.removals().zip(values).map(|(removal, value)| Write { value: Some(value), ..removal }).collect()
    }

    pub(super) fn removals(&self) -> impl Iterator<Item = Write> {
        self.rows.clone().map(|order| Write { table: Table::Meta, key: self.row_key(order), value: None })
    }

    pub(super) fn query(&self) -> Query {
        Query { table: Table::Meta, start: self.row_key(0), end: self.row_key(self.rows.end), bytes_max: usize::MAX }
    }

    /// The actors with a change that the document has neither merged nor replayed.
    pub(super) fn lacked_by(&self, present: &Lineage) -> impl Iterator<Item = &ActorBytes> {
        self.actors
            .iter()
            .filter(|(actor, kept)| present.progress(actor).increments < kept.last)
            .map(|(actor, _)| actor)
    }

    /// Whether an earlier replay may have listed one of these actors' late changes.
    pub(super) fn may_be_listed(&self, present: &Lineage, actors: &BTreeSet<ActorBytes>) -> bool {
        self.actors.iter().any(|(actor, kept)| actors.contains(actor) && present.progress(actor).conflicts > kept.taken)
    }

    /// Whether the document still has what the late changes build on. If not, it may be another one of that name.
    pub(super) fn has_foundation(&self, present: &Lineage, purged: &BTreeSet<ActorBytes>) -> bool {
        self.actors.iter().all(|(actor, kept)| purged.contains(actor) || present.progress(actor).fields >= kept.taken)
    }

    fn is_late(&self, header: &ChangeHeader) -> bool {
        self.actors.get(&header.actor.0[..]).is_some_and(|kept| header.seq > kept.taken)
    }

    fn row_key(&self, order: u32) -> Bytes {
        [KEPT, &self.number.to_be_bytes(), &order.to_be_bytes()].concat().into()
    }
}

impl OpenKept {
    /// Returns `None` if a row is damaged, or the document type has no replay.
    pub(crate) fn run<D: Document>(&self) -> Option<Box<Replay>> {
        catch_unwind(AssertUnwindSafe(|| self.open::<D>())).ok()?
    }

    fn open<D: Document>(&self) -> Option<Box<Replay>> {
        if self.rows.len() != self.log.rows.len() {
            return None;
        }
        let keys = self.log.rows.clone().map(|order| change_key(&self.key, order));
        let rows: Vec<_> = keys.zip(self.rows.iter().map(|(_, value)| value.clone())).collect();

        let stored = StoredLog::read::<D>(&rows, None, &D::genesis_hash(&self.genesis), Faults::default())?;
        let mut document: D = stored.content(&self.genesis, self.log.verified, |_| true)?;
        let old = OldLog::new(document.as_automerge()?, &|header| self.log.is_late(header))?;
        Some(Box::new(Replay::new(old)))
    }
}
