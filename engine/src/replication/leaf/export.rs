//! Finds the changes that the other side of a leaf's sync lacks. The driver runs it on any thread.
//!
//! To sync a document, the receiver describes what it has in a [`Holding`], and the sender answers with an [`Export`]
//! of the rest.

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use crate::documents::{Actor, Document};
use crate::identity::{ChangeHash, NodeId};
use crate::replication::readers::stored_document::{Scan, ScannedLog, StoredDocument};
use crate::replication::store::base::Rank;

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
        let log = self.logs::<D>(scan).next()?.log;

        let is_own = |actor: &&Actor| actor.is_of_leaf(node, &self.id);
        let foreign = log.actors().find(|actor| !is_own(actor));
        let first_own = log.actors().find(is_own);
        let latest_own = log.actors().filter(is_own).last();
        let actors = [foreign, first_own, latest_own];
        let actors = actors.into_iter().flatten().map(|Actor(actor)| actor.clone()).collect();

        // The server may not know unsent heads. Offer a sample of older changes, and the heads before the unsent ones.
        let mut earlier = log.landmarks();
        earlier.extend(self.unsent.iter().flat_map(|unsent| &unsent.before));
        Some(Holding { heads: record.heads.clone(), earlier, actors, base: record.base })
    }

    /// The sequence number of the actor's latest change, trimmed or not. Zero if it has none.
    pub fn greatest_seq<D: Document>(&self, scan: Scan<'_>, actor: &Actor) -> Option<u64> {
        if self.record.is_none() {
            return Some(0);
        }
        self.logs::<D>(scan).next().map(|scanned| scanned.log.greatest_seq(actor))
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
        let known = [&holding.heads[..], &holding.earlier].concat();
        for ScannedLog { stored, log, .. } in self.logs::<D>(scan) {
            let is_exact = log.knows_all(&holding.heads);
            if let Some(lacking) = log.lacking(if is_exact { &holding.heads } else { &known }) {
                let changes = stored.changes.into_iter().filter(|change| lacking.binary_search(&change.order).is_ok());
                let changes = changes.map(|change| (change.order, change.chunk));
                return Some(Export { is_exact, ..window(changes, bytes_max) });
            }
        }

        // No log can tell what the holder lacks, so it gets everything.
        self.export_from(scan, 0, bytes_max)
    }

    /// About `bytes_max` of the stored changes, starting at position `first`. `None` if there are none, or if they
    /// cannot be read.
    pub fn export_from(&self, scan: Scan<'_>, first: u32, bytes_max: usize) -> Option<Export> {
        let (changes, next) = self.page(scan, first, bytes_max)?;
        Some(Export { changes, next, is_exact: false })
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
