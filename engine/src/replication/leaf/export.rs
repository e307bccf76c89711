//! Reads a stored log on behalf of a replica outside the cluster. Runs off the engine's task.
//!
//! To sync a document, the receiver describes what it has in a [`Holding`], and the sender answers with an [`Export`]
//! of the rest. A server does not trust a leaf, so it [checks](StoredDocument::check) the leaf's changes before it
//! stores them.
//!
//! That check has two steps: the *gate* validates the metadata of each change, and the *trial* applies the changes to a
//! copy of the document. A change's `order` is its index in the log.

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::time::Duration;

use bytes::Bytes;
use serde::{Deserialize, Serialize};
use serde_json::Value;

use super::Unsent;
use crate::api::Etag;
use crate::documents::{
    Actor, CHANGE_DEPS_MAX, CHANGE_OPS_MAX, ChangeHeader, ChangeKind, Conflict, DeadlineEffect, Document, DocumentId,
    Editor, JSON_NODES_MAX, Judgement, Log, Malformed, Quarantine, judge,
};
use crate::faults::Faults;
use crate::identity::{ChangeHash, NodeId};
use crate::replication::recovery::replay::{Additions, LateChanges, show_losers};
use crate::replication::store::base::{Base, Fit, Rank};
use crate::replication::store::index::etag;
use crate::replication::store::records::{DocKey, DocumentRecord, Image, Snapshot, StoredChange, changes_between};
use crate::replication::store::stored::{Chunks, StoredLog};
use crate::storage::Query;

/// The next edit must be able to depend on all heads.
const HEADS_MAX: usize = CHANGE_DEPS_MAX * 3 / 4;
/// Allows for the merge of two full documents.
const NODES_MAX: usize = 2 * JSON_NODES_MAX;
/// The most changes that one call checks.
const CHECKED_MAX: usize = 512;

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
}

/// What a replica holds of a document.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Holding {
    /// The holder's latest changes. Empty if it lacks the document.
    pub heads: Vec<ChangeHash>,
    /// Ancestors, in case the heads are unknown.
    pub earlier: Vec<ChangeHash>,
    /// Enough actors to detect a purge. The last one is the holder's latest, if it has edited.
    pub actors: Vec<Bytes>,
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
    /// Continue with [`StoredDocument::export_from`].
    pub next: Option<u32>,
    /// The result depends only on the receiver's heads.
    #[serde(skip)]
    pub is_exact: bool,
}

/// Why a leaf's changes are not stored.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum Rejection {
    /// The changes do not follow from the retained history, or that history could not be read.
    #[error("the stored history has changed")]
    Outdated,
    /// A change depends on a change that is neither stored nor earlier in the batch.
    #[error("a change depends on an unknown change")]
    Gap,
    /// A change's actor is not this leaf's, or its editor is not the leaf's user.
    #[error("a change names another author")]
    Author,
    /// The document would have too many heads, or too many fields and elements.
    #[error("the document would have more than {HEADS_MAX} concurrent versions or {NODES_MAX} fields and elements")]
    Limit,
    /// A change cannot be decoded.
    #[error("malformed change: {0}")]
    Malformed(#[from] Malformed),
    /// A change would be quarantined if it were stored.
    #[error("invalid change: {0}")]
    Invalid(#[from] Quarantine),
}

/// A log as it was read from storage.
struct ScannedLog {
    /// The snapshot at which it begins. `None` for the whole log.
    snapshot: Option<Snapshot>,
    /// The rows. Their log has moved to the next field.
    stored: StoredLog,
    log: Log,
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
        Some(lineage.creations.iter().any(|creation| creation.counter != 0))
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
        let actors = [foreign, log.actors().find(is_own), log.actors().filter(is_own).last()];
        let actors = actors.into_iter().flatten().map(|Actor(actor)| actor.clone()).collect();

        let mut earlier = log.landmarks();
        earlier.extend(self.unsent.iter().flat_map(|unsent| &unsent.before));
        Some(Holding { heads: record.heads.clone(), earlier, actors, base: record.base })
    }

    /// The actor of a leaf's first unsent change, if that change creates the document.
    pub fn unsent_creator<D: Document>(&self, scan: Scan<'_>, node: NodeId) -> Option<Actor> {
        let before = &self.unsent.as_ref()?.before;
        let root = D::genesis_hash(&self.id);
        let ScannedLog { stored, log, .. } = self.whole_log::<D>(scan)?;

        for header in stored.headers {
            let is_first_edit = header.seq == 1 && header.kind == ChangeKind::Edit;
            if !is_first_edit || !header.actor.is_of_leaf(node, &self.id) {
                continue;
            }

            // A creation follows the genesis, or else a tombstone.
            let creates = match before.as_slice() {
                [] => header.deps == [root],
                heads => heads.iter().all(|head| log.is_delete(head) && header.deps.contains(head)),
            };
            if creates {
                return Some(header.actor);
            }
        }
        None
    }

    /// The authors of the heads that a leaf's unsent changes follow. `None` if the history cannot be read.
    #[doc(hidden)]
    pub fn authors_before_unsent<D: Document>(&self, scan: Scan<'_>) -> Option<Vec<Actor>> {
        let Some(unsent) = &self.unsent else { return Some(Vec::new()) };
        let log = self.whole_log::<D>(scan)?.log;
        unsent.before.iter().map(|head| log.author_of(head).map(|(actor, _)| actor.clone())).collect()
    }

    /// Whether none of a leaf's unsent changes says anything about the deadline.
    #[doc(hidden)]
    pub fn unsent_keeps_deadline<D: Document>(&self, scan: Scan<'_>, node: NodeId) -> bool {
        let Some(ScannedLog { stored, .. }) = self.whole_log::<D>(scan) else { return false };
        let Some(unsent) = &self.unsent else { return false };

        let changes = stored.changes.iter().zip(&stored.headers);
        let own = changes.filter(|(_, header)| header.actor.is_of_leaf(node, &self.id));
        own.rev()
            .take(unsent.changes as usize)
            .all(|(change, _)| D::deadline_effect(&change.chunk) == DeadlineEffect::Keeps)
    }

    /// What a leaf's unsent changes have added to counters and arrays.
    pub fn unsent_additions<D: Document>(&self, scan: Scan<'_>, node: NodeId) -> Option<Additions> {
        let unsent = self.unsent.as_ref()?;
        let verified = self.record.as_ref()?.verified;
        let ScannedLog { mut stored, log, .. } = self.whole_log::<D>(scan)?;
        // Without earlier heads, the leaf has created the document, and every change counts.
        let since_sync = if unsent.before.is_empty() { None } else { Some(log.lacking(&unsent.before)?) };
        stored.log = Some(log);

        // The unsent changes are the leaf's latest ones since those heads.
        let is_own = |header: &ChangeHeader| header.actor.is_of_leaf(node, &self.id);
        let own = stored.changes.iter().zip(&stored.headers).filter(|(change, header)| {
            is_own(header) && since_sync.as_ref().is_none_or(|orders| orders.binary_search(&change.order).is_ok())
        });
        let latest_first: Vec<_> = own.rev().take(unsent.changes as usize).map(|(_, header)| header).collect();
        let first = latest_first.last()?;
        let late = latest_first.iter().map(|header| header.hash).collect();

        let changes = LateChanges {
            genesis: &self.id,
            stored: &stored,
            verified,
            late: &late,
            is_own: &is_own,
            faults: Faults::NONE,
        };
        let runs = catch_unwind(AssertUnwindSafe(|| changes.runs::<D>(&first.hash))).ok()??;
        Additions::of(first, &runs)
    }

    /// Puts a leaf's values that have lost a conflict into `value`, the document at `heads`. Skips those that had lost
    /// at the `earlier` heads already.
    #[doc(hidden)]
    pub fn show_losers<D: Document>(
        &self,
        scan: Scan<'_>,
        node: NodeId,
        [earlier, heads]: [&[ChangeHash]; 2],
        value: &mut Value,
    ) {
        let Some(record) = &self.record else { return };
        let Some(whole) = self.whole_log::<D>(scan) else { return };

        let own_actors = whole.log.actors().filter(|actor| actor.is_of_leaf(node, &self.id));
        let authors = own_actors.filter_map(Actor::node).map(|node| node.to_string()).collect();
        let conflicts = self.conflicts_at::<D>(&whole, heads, record.verified).unwrap_or_default();
        show_losers(value, &conflicts, &authors, || {
            self.conflicts_at::<D>(&whole, earlier, record.verified).unwrap_or_default()
        });
    }

    /// The conflicts that the document had at `heads`. `None` if that version cannot be built.
    fn conflicts_at<D: Document>(
        &self,
        whole: &ScannedLog,
        heads: &[ChangeHash],
        verified: u32,
    ) -> Option<Vec<Conflict>> {
        if heads.is_empty() {
            return None;
        }

        let later = whole.log.lacking(heads)?;
        let applied = whole.stored.changes.iter().filter(|change| {
            whole.log.quarantined(change.order as usize).is_none() && later.binary_search(&change.order).is_err()
        });
        let mut document =
            Chunks::new(applied, verified).build::<D>(&self.id, whole.stored.base_snapshot()).ok()?.document;
        catch_unwind(AssertUnwindSafe(|| document.conflicts())).ok()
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

        let known = [&holding.heads[..], &holding.earlier].concat();
        for ScannedLog { stored, log, .. } in self.logs::<D>(scan) {
            let is_exact = log.knows_all(&holding.heads);
            if let Some(lacking) = log.lacking(if is_exact { &holding.heads } else { &known }) {
                let changes = stored.changes.into_iter().filter(|change| lacking.binary_search(&change.order).is_ok());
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
        Some(Export { next, ..window(rows.into_iter(), usize::MAX) })
    }

    /// Runs the gate and a trial without storing anything. Returns how many leading changes it has checked.
    pub fn check<D: Document>(
        &self,
        scan: Scan<'_>,
        chunks: &[Bytes],
        author: (NodeId, Option<&Editor>),
    ) -> Result<usize, Rejection> {
        self.checked_value::<D>(scan, chunks, author).map(|(count, _)| count)
    }

    /// Like [`StoredDocument::check`], and also returns the value after the checked changes.
    #[doc(hidden)]
    pub fn checked_value<D: Document>(
        &self,
        scan: Scan<'_>,
        chunks: &[Bytes],
        (node, user): (NodeId, Option<&Editor>),
    ) -> Result<(usize, Value), Rejection> {
        let changes = self.leading_changes::<D>(chunks, node, user)?;

        let mut rejection = Rejection::Outdated;
        for scanned in self.logs::<D>(scan) {
            let is_whole = scanned.snapshot.is_none();
            let trial = || self.trial::<D>(scan, scanned, &changes);
            match catch_unwind(AssertUnwindSafe(trial)).unwrap_or(Err(Quarantine::Panic.into())) {
                Ok(value) => return Ok((changes.len(), value)),
                Err(why) if is_whole => rejection = why,
                // The changes may need history from before the snapshot, so only the whole log can reject them.
                Err(_) => {}
            }
        }
        Err(rejection)
    }

    /// Decodes as many changes as one check takes. A leaf may write only with its own actors, and name only its user.
    fn leading_changes<D: Document>(
        &self,
        chunks: &[Bytes],
        leaf: NodeId,
        user: Option<&Editor>,
    ) -> Result<Vec<(Bytes, ChangeHeader)>, Rejection> {
        let mut changes = Vec::new();
        let mut ops = 0_u64;
        for chunk in chunks.iter().take(CHECKED_MAX) {
            let header = D::header(chunk)?;
            let has_own_actor = header.actor.is_of_leaf(leaf, &self.id);
            if !has_own_actor || D::editor(chunk).is_some_and(|editor| Some(&editor) != user) {
                return Err(Rejection::Author);
            }

            ops = ops.saturating_add(header.ops);
            changes.push((chunk.clone(), header));
            if ops >= CHANGE_OPS_MAX {
                break;
            }
        }
        Ok(changes)
    }

    /// Checks new changes against one reading of the log, and returns the value after them.
    fn trial<D: Document>(
        &self,
        scan: Scan<'_>,
        scanned: ScannedLog,
        changes: &[(Bytes, ChangeHeader)],
    ) -> Result<Value, Rejection> {
        let ScannedLog { snapshot, stored, log } = scanned;
        let held: Vec<_> =
            stored.changes.iter().filter(|change| log.quarantined(change.order as usize).is_none()).collect();
        let verified = self.record.as_ref().map_or(0, |record| record.verified);
        let mut chunks = Chunks::new(held.iter().copied(), verified);
        pass_gate(log, snapshot.as_ref(), stored.base.as_ref(), changes, &mut chunks.candidates)?;

        // A base counts as a snapshot here: trying a leaf's changes one by one could take a build for each.
        let start = snapshot.as_ref().or(stored.base_snapshot());
        let image = self.image(scan);
        let mut trial = chunks.load::<D>(&self.id, start, None, &image)?;
        for (hash, why) in &trial.refused {
            // A stored change can fail its first trial here too, which is not the leaf's fault.
            if changes.iter().any(|(_, header)| header.hash == *hash) {
                return Err((*why).into());
            }
        }

        // Merges can pass the limit. Such a document may still change, as long as it does not grow.
        let value = trial.document.value();
        let nodes_after = count_nodes(&value);
        if nodes_after > NODES_MAX {
            let before = Chunks::new(held.iter().copied(), verified).load::<D>(&self.id, start, None, &image);
            let mut before = before.map_err(|_| Rejection::Limit)?;
            if nodes_after > count_nodes(&before.document.value()) {
                return Err(Rejection::Limit);
            }
        }
        Ok(value)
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
        let first = snapshot.as_ref().map_or(0, |snapshot| snapshot.cut.changes());
        let query = changes_between(&self.key, first, self.changes(), usize::MAX);
        let rows = if first < self.changes() { scan(&query)? } else { Vec::new() };

        let mut stored = StoredLog::read::<D>(&rows, snapshot.as_ref(), &D::genesis_hash(&self.id), Faults::default())?;
        let log = stored.log.take().filter(|log| self.record.is_none() || log.heads() == self.heads())?;
        Some(ScannedLog { snapshot, stored, log })
    }

    fn changes(&self) -> u32 {
        self.record.as_ref().map_or(0, |record| record.changes)
    }
}

/// Judges a leaf's changes in order, and adds the new ones to `admitted`. `log` begins at `snapshot`, or else at
/// `base`.
///
/// A change that would be quarantined, or would displace another one, is rejected: a leaf must not cause a quarantine.
fn pass_gate(
    mut log: Log,
    snapshot: Option<&Snapshot>,
    base: Option<&Base>,
    changes: &[(Bytes, ChangeHeader)],
    admitted: &mut Vec<Bytes>,
) -> Result<(), Rejection> {
    for (chunk, header) in changes {
        let is_late = base.is_some_and(|base| base.fit(&log, header) != Fit::Follows);
        match judge(&log, header) {
            Judgement::Known => {}
            Judgement::Orphan { .. } => return Err(Rejection::Gap),
            _ if is_late || (snapshot.is_some() && !log.suffices_for(header)) => return Err(Rejection::Outdated),
            Judgement::Quarantine(why) => return Err(why.into()),
            Judgement::Admit if log.displaces(header) => return Err(Quarantine::SequenceGap.into()),
            Judgement::Admit => {
                log.push(header, None);
                admitted.push(chunk.clone());
            }
        }
    }

    if log.heads().len() > HEADS_MAX { Err(Rejection::Limit) } else { Ok(()) }
}

/// Takes changes until they exceed `bytes_max`.
fn window(changes: impl Iterator<Item = StoredChange>, bytes_max: usize) -> Export {
    let mut export = Export::default();
    let mut bytes = 0;
    for change in changes {
        if bytes > bytes_max {
            export.next = Some(change.order);
            break;
        }
        bytes += change.chunk.len();
        export.changes.push(change.chunk);
    }
    export
}

/// Counts a value and all its fields and elements, at any depth.
fn count_nodes(value: &Value) -> usize {
    let fields = value.as_object().into_iter().flat_map(|fields| fields.values());
    let elements = value.as_array().into_iter().flatten();
    1 + fields.chain(elements).map(count_nodes).sum::<usize>()
}
