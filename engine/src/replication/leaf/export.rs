//! Finds the changes that the other side of a leaf's sync lacks. The driver runs it on any thread.
//!
//! To sync a document, the receiver describes what it has in a [`Holding`], and the sender answers with an [`Export`]
//! of the rest.

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use crate::documents::{Actor, Document, Log};
use crate::identity::{ChangeHash, NodeId};
use crate::replication::readers::stored_document::{Scan, ScannedLog, StoredDocument};
use crate::replication::store::base::Rank;
use crate::replication::store::outline::Outline;
use crate::replication::store::records::DocumentRecord;

/// What a replica holds of a document.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Holding {
    /// The holder's latest changes. Empty if it lacks the document.
    pub heads: Vec<ChangeHash>,
    /// Ancestors, in case the heads are unknown.
    pub earlier: Vec<ChangeHash>,
    /// A sample of the document's actors. If the cluster has purged one, the holder has a purged document. The last one
    /// is the holder's latest, if it has edited.
    pub actors: Vec<Bytes>,
    /// The rank of the holder's base snapshot. Of two base snapshots, the higher one wins.
    pub(super) base: Rank,
}

impl Holding {
    /// A holding of which only the heads are known.
    #[must_use]
    pub fn at(heads: Vec<ChangeHash>) -> Self {
        Self { heads, ..Self::default() }
    }

    /// The log indexes that the holder lacks, and whether the answer [is exact](Export::is_exact). `None` if the log
    /// cannot tell.
    fn lacking_in(&self, log: &Log) -> Option<(Vec<u32>, bool)> {
        let is_exact = log.knows_all(&self.heads);
        let earlier: &[ChangeHash] = if is_exact { &[] } else { &self.earlier };
        Some((log.lacking(&[&self.heads, earlier].concat())?, is_exact))
    }
}

/// Changes in causal order, possibly after the parts of a base snapshot.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct Export {
    /// Each element is one encoded change, or one part of a base snapshot.
    pub changes: Vec<Bytes>,
    /// If not all changes have fitted, the position at which [`StoredDocument::export_from`] continues.
    pub next: Option<u32>,
    /// The sender has found all of the receiver's heads in its log, and needed no [`Holding::earlier`]. The export then
    /// suits any receiver with those heads.
    #[serde(skip)]
    pub is_exact: bool,
}

impl StoredDocument {
    /// Whether the holder must adopt this replica's base snapshot.
    #[must_use]
    pub fn outranks(&self, holding: &Holding) -> bool {
        self.record.as_ref().is_some_and(|record| record.base > holding.base)
    }

    /// Describes what the leaf `node` holds, as the input of a peer's [`Self::export`]. `None` if the history cannot be
    /// read.
    pub fn holding<D: Document>(&self, scan: Scan<'_>, node: NodeId) -> Option<Holding> {
        let Some(record) = &self.record else { return Some(Holding::default()) };
        self.with_log::<D, _>(scan, |log| self.holding_of(record, log, node))
    }

    fn holding_of(&self, record: &DocumentRecord, log: &Log, node: NodeId) -> Holding {
        let is_own = |actor: &&Actor| actor.is_of_leaf(node, &self.id);
        let foreign = log.actors().find(|actor| !is_own(actor));
        let first_own = log.actors().find(is_own);
        let latest_own = log.actors().filter(is_own).last();
        let actors = [foreign, first_own, latest_own];
        let actors = actors.into_iter().flatten().map(|Actor(actor)| actor.clone()).collect();

        // The server may not know unsent heads. Offer a sample of older changes, and the heads before the unsent ones.
        let mut earlier = log.landmarks();
        earlier.extend(self.unsent.iter().flat_map(|unsent| &unsent.before));
        Holding { heads: record.heads.clone(), earlier, actors, base: record.base }
    }

    /// The sequence number of the actor's latest change, trimmed or not. Zero if it has none.
    pub fn greatest_seq<D: Document>(&self, scan: Scan<'_>, actor: &Actor) -> Option<u64> {
        if self.record.is_none() {
            return Some(0);
        }
        self.with_log::<D, _>(scan, |log| log.greatest_seq(actor))
    }

    /// The changes that the holder lacks: up to `bytes_max`, plus one change.
    pub fn export<D: Document>(&self, scan: Scan<'_>, holding: &Holding, bytes_max: usize) -> Option<Export> {
        if self.heads().iter().all(|head| holding.heads.contains(head)) {
            return Some(Export::default());
        }
        if holding.heads.is_empty() {
            return self.export_from(scan, 0, bytes_max);
        }

        // Try the log after the latest snapshot first. It cannot answer for a holder that is further behind.
        for ScannedLog { snapshot, stored, log } in self.short_logs::<D>(scan) {
            if let Some((lacking, is_exact)) = holding.lacking_in(&log) {
                let changes = stored.changes.into_iter().filter(|change| lacking.binary_search(&change.order).is_ok());
                let changes = changes.map(|change| (change.order, change.chunk));
                return Some(Export { is_exact, ..window(changes, bytes_max) });
            }
            if snapshot.is_none() {
                return self.export_from(scan, 0, bytes_max);
            }
        }

        let of_long_log = self.with_outline::<D, _>(scan, |whole| {
            let (lacking, is_exact) = holding.lacking_in(&whole.log)?;
            Some(Export { is_exact, ..self.export_outlined::<D>(scan, whole, &lacking, bytes_max)? })
        });

        // If no log can tell what the holder lacks, it gets everything.
        of_long_log.or_else(|| self.export_from(scan, 0, bytes_max))
    }

    /// About `bytes_max` of the stored changes, starting at position `first`. `None` if there are none, or if they
    /// cannot be read.
    pub fn export_from(&self, scan: Scan<'_>, first: u32, bytes_max: usize) -> Option<Export> {
        let (changes, next) = self.page(scan, first, bytes_max)?;
        Some(Export { changes, next, is_exact: false })
    }

    /// Loads the changes with these ascending log indexes, until they exceed `bytes_max`.
    pub(super) fn export_outlined<D: Document>(
        &self,
        scan: Scan<'_>,
        outline: &Outline,
        lacking: &[u32],
        bytes_max: usize,
    ) -> Option<Export> {
        let mut export = Export::default();
        let mut bytes = 0;
        let mut wanted = Vec::new();
        for &order in lacking {
            if bytes > bytes_max {
                export.next = Some(order);
                break;
            }
            bytes += outline.change(order)?.bytes;
            wanted.push(order);
        }

        while let Some((first, last)) = wanted.get(export.changes.len()).zip(wanted.last()) {
            let page = self.outlined_page::<D>(scan, outline, *first, last + 1)?.into_iter();
            let changes = page.filter(|change| wanted.binary_search(&change.order).is_ok());
            export.changes.extend(changes.map(|change| change.chunk));
        }
        Some(export)
    }

    /// Reads the log after the latest snapshot, or else the whole one.
    fn with_log<D: Document, T>(&self, scan: Scan<'_>, read: impl FnOnce(&Log) -> T) -> Option<T> {
        match self.short_logs::<D>(scan).next() {
            Some(scanned) => Some(read(&scanned.log)),
            None => self.with_outline::<D, T>(scan, |whole| Some(read(&whole.log))),
        }
    }
}

/// Takes chunks until they exceed `bytes_max`. Each comes with the position at which an export can continue with it.
pub(super) fn window(chunks: impl Iterator<Item = (u32, Bytes)>, bytes_max: usize) -> Export {
    let mut export = Export::default();
    let mut bytes = 0;
    for (position, chunk) in chunks {
        if bytes > bytes_max {
            export.next = Some(position);
            break;
        }
        bytes += chunk.len();
        export.changes.push(chunk);
    }
    export
}
