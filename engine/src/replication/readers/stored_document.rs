//! One document's stored log, which the driver reads without the engine.
//!
//! The engine copies a document's index record into a [`StoredDocument`]. Its methods read rows through a [`Scan`], so
//! they can run on any thread. This file reads logs and content. Three modules add the methods that build on those:
//! [`automerge_file`](super::automerge_file), and the parts `rebase` and `leaf`.

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::time::Duration;

use bytes::Bytes;
use serde::{Deserialize, Serialize};
use serde_json::Value;

use super::long_logs::LongLogs;
use crate::api::Etag;
use crate::documents::{Authored, Document, DocumentId, Horizon, Log};
use crate::faults::Faults;
use crate::identity::ChangeHash;
use crate::replication::store::decode::{Chunks, StoredLog};
use crate::replication::store::index::etag;
use crate::replication::store::outline::Outline;
use crate::replication::store::records::{DocKey, DocumentRecord, Image, Snapshot, StoredChange, changes_between};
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
    pub(in crate::replication) key: DocKey,
    pub(in crate::replication) record: Option<DocumentRecord>,
    pub(in crate::replication) may_have_snapshot: bool,
    pub(in crate::replication) long_logs: LongLogs,
    /// The log lacks changes, so the engine serves no reads of it.
    #[doc(hidden)]
    pub is_damaged: bool,
}

/// A leaf's unconfirmed changes of one document. Stored in the same batch as each change.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Unsent {
    /// How many there are.
    pub changes: u32,
    /// The heads before the first change.
    pub before: Vec<ChangeHash>,
    /// The latest of them.
    pub last: ChangeHash,
}

/// A log as it was read from storage.
pub(in crate::replication) struct ScannedLog {
    /// The snapshot at which it begins. `None` for the whole log.
    pub(in crate::replication) snapshot: Option<Snapshot>,
    /// The changes and their headers. `stored.log` is `None`, because `log` holds it.
    pub(in crate::replication) stored: StoredLog,
    pub(in crate::replication) log: Log,
}

impl ScannedLog {
    /// The changes outside quarantine. The descendants of a quarantined change are quarantined too, so none lacks a
    /// parent.
    pub(in crate::replication) fn applied(&self) -> Vec<Authored> {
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

    /// Whether some retained change has given the document a deadline, so that the cluster may have deleted it by
    /// itself.
    pub fn may_have_expired<D: Document>(&self, scan: Scan<'_>) -> bool {
        let has_lifetime = |whole: &Outline| Some(whole.changes.iter().any(|change| change.lifetime.is_some()));
        self.with_outline::<D, _>(scan, has_lifetime).unwrap_or(false)
    }

    /// The time to live that the last write has given the document. `None` unless it expires.
    #[must_use]
    pub fn ttl(&self) -> Option<Duration> {
        Some(Duration::from_millis(self.record.as_ref()?.deadline()?.full_ms))
    }

    /// About `bytes_max` of the stored changes from position `first` on, and the next position, if a change is left.
    pub(in crate::replication) fn page(
        &self,
        scan: Scan<'_>,
        first: u32,
        bytes_max: usize,
    ) -> Option<(Vec<Bytes>, Option<u32>)> {
        let end = self.changes();
        let rows = scan(&changes_between(&self.key, first.min(end), end, bytes_max))?;
        let rows: Vec<_> = rows.iter().map(|(key, value)| StoredChange::read(key, value)).collect::<Option<_>>()?;
        let after_last = rows.last()?.order + 1;
        let next = (after_last < end).then_some(after_last);
        Some((rows.into_iter().map(|row| row.chunk).collect(), next))
    }

    /// Builds the content, from the latest snapshot if that suffices.
    pub(in crate::replication) fn content<D: Document>(&self, scan: Scan<'_>) -> Option<D> {
        let verified = self.record.as_ref()?.verified;
        let image = self.image(scan);
        self.logs::<D>(scan).find_map(|ScannedLog { snapshot, stored, log }| {
            let applied = stored.changes.iter().filter(|change| log.quarantined(change.order as usize).is_none());
            let trial =
                Chunks::new(applied, verified).load(&self.id, snapshot.as_ref(), stored.base_snapshot(), &image);
            Some(trial.ok()?.document)
        })
    }

    pub(in crate::replication) fn image(&self, scan: Scan<'_>) -> Image {
        scan(&Image::query(&self.key)).and_then(|mut rows| Image::take(&self.key, &mut rows)).unwrap_or_default()
    }

    /// Lazily reads the log after the latest snapshot, then the whole log.
    pub(in crate::replication) fn logs<D: Document>(&self, scan: Scan<'_>) -> impl Iterator<Item = ScannedLog> {
        let starts = self.latest_snapshot::<D>(scan).map(Some).into_iter().chain([None]);
        starts.filter_map(move |snapshot| self.log_after::<D>(scan, snapshot))
    }

    pub(super) fn latest_snapshot<D: Document>(&self, scan: Scan<'_>) -> Option<Snapshot> {
        if !self.may_have_snapshot {
            return None;
        }
        let record = self.record.as_ref()?;
        let rows = scan(&Snapshot::query_latest(&self.key))?;
        Snapshot::read(&self.key, &rows).filter(|snapshot| snapshot.is_usable::<D>(record))
    }

    pub(in crate::replication) fn whole_log<D: Document>(&self, scan: Scan<'_>) -> Option<ScannedLog> {
        self.log_after::<D>(scan, None)
    }

    /// Reads the log from `snapshot` on. Returns `None` unless it leads to the recorded heads.
    pub(in crate::replication) fn log_after<D: Document>(
        &self,
        scan: Scan<'_>,
        snapshot: Option<Snapshot>,
    ) -> Option<ScannedLog> {
        self.log_within::<D>(scan, snapshot, usize::MAX)
    }

    /// Like [`Self::log_after`], but also `None` if the changes exceed `bytes_max`.
    pub(super) fn log_within<D: Document>(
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

    pub(in crate::replication) fn changes(&self) -> u32 {
        self.record.as_ref().map_or(0, |record| record.changes)
    }
}
