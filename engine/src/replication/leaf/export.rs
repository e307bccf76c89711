//! Reads a stored log on behalf of a replica outside the cluster. Runs off the engine's task.
//!
//! To sync a document, the receiver describes what it has in a [`Holding`], and the sender answers with an [`Export`]
//! of the rest. A change's `order` is its index in the log. A leaf's changes are *unsent* until a server confirms them.
//!
//! These modules build on the same reading of the log:
//!
//! | Module | Job |
//! |---|---|
//! | [`check`] | validates a leaf's changes on a server |
//! | [`shared`] | hides what was removed before a share |
//! | [`unsent`] | tells a leaf what its own changes have done |
//! | [`rebase`] | rebuilds the version that a client has edited |
//! | [`file`](mod@file) | exports a document for the Automerge library |

mod check;
mod file;
mod rebase;
mod shared;
mod unsent;

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::time::Duration;

use bytes::Bytes;
use serde::{Deserialize, Serialize};
use serde_json::Value;

pub use self::check::Rejection;
pub use self::file::{AutomergeFile, HistoryOmission};
pub use self::rebase::{BasedEdit, Continuation, Preview, Rebase, Rebased};
pub use self::shared::{SharedHistory, SharedLog};
use super::Unsent;
use crate::api::Etag;
use crate::documents::{Actor, Authored, Document, DocumentId, Horizon, Log};
use crate::faults::Faults;
use crate::identity::{ChangeHash, NodeId};
use crate::replication::store::base::Rank;
use crate::replication::store::index::etag;
use crate::replication::store::records::{DocKey, DocumentRecord, Image, Snapshot, StoredChange, changes_between};
use crate::replication::store::stored::{Chunks, StoredLog};
use crate::storage::Query;

/// Reads storage; `None` on failure.
pub type Scan<'a> = &'a dyn Fn(&Query) -> Option<Vec<(Bytes, Bytes)>>;

/// A document's durable state at one moment. Reads fail if its rows have been replaced since.
#[derive(Clone, Debug)]
pub struct StoredDocument {
    /// The document that was asked for. It need not exist.
    pub id: DocumentId,
    /// On a leaf, the unconfirmed changes. The count leaves out changes that are not yet on disk.
    pub unsent: Option<Unsent>,
    pub(super) key: DocKey,
    pub(super) record: Option<DocumentRecord>,
    pub(super) may_have_snapshot: bool,
    /// The log lacks changes, so the engine serves no reads of it.
    #[doc(hidden)]
    pub is_damaged: bool,
}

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
    /// The rank of the holder's base. Of two bases, the higher one wins.
    base: Rank,
}

impl Holding {
    /// A holding of which only the heads are known.
    #[must_use]
    pub fn at(heads: Vec<ChangeHash>) -> Self {
        Self { heads, ..Self::default() }
    }
}

/// Changes in causal order, possibly after the parts of a base.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct Export {
    /// Each element is one encoded change, or one part of a base.
    pub changes: Vec<Bytes>,
    /// If not all changes have fitted, the position at which [`StoredDocument::export_from`] continues.
    pub next: Option<u32>,
    /// The sender has found all of the receiver's heads in its log, and needed no [`Holding::earlier`]. The export then
    /// suits any receiver with those heads.
    #[serde(skip)]
    pub is_exact: bool,
}

/// A log as it was read from storage.
struct ScannedLog {
    /// The snapshot at which it begins. `None` for the whole log.
    snapshot: Option<Snapshot>,
    /// The changes and their headers. `stored.log` is `None`, because `log` holds it.
    stored: StoredLog,
    log: Log,
}

impl ScannedLog {
    /// The changes outside quarantine. The descendants of a quarantined change are quarantined too, so none lacks a parent.
    fn applied(&self) -> Vec<Authored> {
        let changes = self.stored.changes.iter().zip(&self.stored.headers);
        let applied = changes.filter(|(change, _)| self.log.quarantined(change.order as usize).is_none());
        applied.map(|(change, header)| Authored { chunk: change.chunk.clone(), header: header.clone() }).collect()
    }
}

impl StoredDocument {
    /// The changes that no other change depends on. Empty if the document is unknown.
    #[must_use]
    pub fn heads(&self) -> &[ChangeHash] {
        self.record.as_ref().map_or(&[], |record| &record.heads)
    }

    /// The etag of the heads, for a tombstone too. `None` if the document is unknown.
    #[must_use]
    pub fn etag(&self) -> Option<Etag> {
        self.record.as_ref().map(|record| etag(&record.heads))
    }

    /// Whether the document is a tombstone. False if it is unknown.
    #[must_use]
    pub fn is_deleted(&self) -> bool {
        self.record.as_ref().is_some_and(|record| record.deleted)
    }

    /// Whether the document exists and is not deleted.
    #[must_use]
    pub fn is_live(&self) -> bool {
        self.record.as_ref().is_some_and(|record| !record.deleted)
    }

    /// Whether the document was created again after a delete that its creator had seen. `None` if it cannot be read.
    pub fn is_recreated<D: Document>(&self, scan: Scan<'_>) -> Option<bool> {
        let mut document = self.content::<D>(scan)?;
        let lineage = catch_unwind(AssertUnwindSafe(|| document.lineage())).ok()?;
        // A creation is named by its top-level map, and only the original map has the operation counter 0.
        Some(lineage.creations.iter().any(|creation| creation.counter != 0))
    }

    /// The writes of the stored log. `None` if it cannot be read.
    #[doc(hidden)]
    pub fn horizon<D: Document>(&self, scan: Scan<'_>) -> Option<Horizon> {
        let mut document = self.content::<D>(scan)?;
        catch_unwind(AssertUnwindSafe(|| document.lineage().horizon)).ok()
    }

    /// The value of the stored log, even if the engine hides the document as damaged. `None` if it cannot be read.
    #[doc(hidden)]
    pub fn intact_value<D: Document>(&self, scan: Scan<'_>) -> Option<Value> {
        let mut document = self.content::<D>(scan)?;
        catch_unwind(AssertUnwindSafe(|| document.value())).ok()
    }

    /// Whether some retained change has given the document a deadline, so that the cluster may have deleted it by itself.
    pub fn may_have_expired<D: Document>(&self, scan: Scan<'_>) -> bool {
        self.whole_log::<D>(scan)
            .is_some_and(|whole| whole.stored.changes.iter().any(|change| D::lifetime(&change.chunk).is_some()))
    }

    /// The time to live that the last write has given the document. `None` unless it expires.
    #[must_use]
    pub fn ttl(&self) -> Option<Duration> {
        Some(Duration::from_millis(self.record.as_ref()?.deadline()?.ttl_ms))
    }

    /// Whether the holder must adopt this replica's base.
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
        let end = self.changes();
        let rows = scan(&changes_between(&self.key, first.min(end), end, bytes_max))?;
        let rows: Vec<_> = rows.iter().map(|(key, value)| StoredChange::read(key, value)).collect::<Option<_>>()?;
        let after_last = rows.last()?.order + 1;
        let next = (after_last < end).then_some(after_last);
        Some(Export { changes: rows.into_iter().map(|row| row.chunk).collect(), next, is_exact: false })
    }

    /// Builds the content, from the latest snapshot if that suffices.
    fn content<D: Document>(&self, scan: Scan<'_>) -> Option<D> {
        let verified = self.record.as_ref()?.verified;
        let image = self.image(scan);
        self.logs::<D>(scan).find_map(|ScannedLog { snapshot, stored, log }| {
            let applied = stored.changes.iter().filter(|change| log.quarantined(change.order as usize).is_none());
            let trial =
                Chunks::new(applied, verified).load(&self.id, snapshot.as_ref(), stored.base_snapshot(), &image);
            Some(trial.ok()?.document)
        })
    }

    fn image(&self, scan: Scan<'_>) -> Image {
        scan(&Image::query(&self.key)).and_then(|mut rows| Image::take(&self.key, &mut rows)).unwrap_or_default()
    }

    /// Lazily reads the log after the latest snapshot, then the whole log.
    fn logs<D: Document>(&self, scan: Scan<'_>) -> impl Iterator<Item = ScannedLog> {
        let starts = self.latest_snapshot::<D>(scan).map(Some).into_iter().chain([None]);
        starts.filter_map(move |snapshot| self.log_after::<D>(scan, snapshot))
    }

    fn latest_snapshot<D: Document>(&self, scan: Scan<'_>) -> Option<Snapshot> {
        if !self.may_have_snapshot {
            return None;
        }
        let record = self.record.as_ref()?;
        let rows = scan(&Snapshot::query_latest(&self.key))?;
        Snapshot::read(&self.key, &rows).filter(|snapshot| snapshot.is_usable::<D>(record))
    }

    fn whole_log<D: Document>(&self, scan: Scan<'_>) -> Option<ScannedLog> {
        self.log_after::<D>(scan, None)
    }

    /// Reads the log from `snapshot` on. Returns `None` unless it leads to the recorded heads.
    fn log_after<D: Document>(&self, scan: Scan<'_>, snapshot: Option<Snapshot>) -> Option<ScannedLog> {
        self.log_within::<D>(scan, snapshot, usize::MAX)
    }

    /// Like [`Self::log_after`], but also `None` if the changes exceed `bytes_max`.
    fn log_within<D: Document>(
        &self,
        scan: Scan<'_>,
        snapshot: Option<Snapshot>,
        bytes_max: usize,
    ) -> Option<ScannedLog> {
        let first = snapshot.as_ref().map_or(0, |snapshot| snapshot.cut.changes());
        let query = changes_between(&self.key, first, self.changes(), bytes_max);
        let rows = if first < self.changes() { scan(&query)? } else { Vec::new() };

        let mut stored = StoredLog::read::<D>(&rows, snapshot.as_ref(), &D::genesis_hash(&self.id), Faults::default())?;
        let log = stored.log.take().filter(|log| self.record.is_none() || log.heads() == self.heads())?;
        Some(ScannedLog { snapshot, stored, log })
    }

    fn changes(&self) -> u32 {
        self.record.as_ref().map_or(0, |record| record.changes)
    }
}

/// Takes chunks until they exceed `bytes_max`. Each comes with the position at which an export can continue with it.
fn window(chunks: impl Iterator<Item = (u32, Bytes)>, bytes_max: usize) -> Export {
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
