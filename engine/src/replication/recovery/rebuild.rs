//! Replaces a document's log with the part of it that the cluster can still accept.
//!
//! | Cause | The new log has | The other changes |
//! |---|---|---|
//! | a peer's base snapshot | that base snapshot, and the changes that follow it | become a [pending entry](super::unplaced), and await their replay |
//! | purged actors | the changes that do not depend on them | become a pending entry too |
//! | damage | the changes whose ancestors are intact | are admitted again once peers have sent the [missing ones](super::damage) |
//! | a leaf's discard | nothing | become a refused change, as far as they are the leaf's own |
//!
//! The document is blocked while a job builds the new log. One batch then holds that log and what was left out, so a
//! crash loses neither.

use std::collections::{BTreeMap, BTreeSet};
use std::panic::{AssertUnwindSafe, catch_unwind};

use bytes::Bytes;

use super::RecoveryContext;
use super::left_out::{LeftOut, LogComparison};
use crate::api::LoadId;
use crate::documents::{Actor, ChangeHeader, ChangeKind, Conflict, Document, DocumentId, Judgement, Log, judge};
use crate::faults::Faults;
use crate::identity::{ChangeHash, NodeId};
use crate::replication::open::queue::Cause;
use crate::replication::store::base::{Base, Fit, Rank};
use crate::replication::store::countdowns::{Countdown, Countdowns};
use crate::replication::store::decode::{StoredLog, content_at, extend_log, log_at};
use crate::replication::store::outbox::LoadPurpose;
use crate::replication::store::records::{DocKey, DocumentRecord, Snapshot, StoredChange, change_write, changes_of};
use crate::storage::{Table, Write};
use crate::time::{Instant, Wall};

/// The job that builds the new log.
#[derive(Debug)]
pub(crate) struct Rebuild {
    key: DocKey,
    genesis: DocumentId,
    node: NodeId,
    record: Option<DocumentRecord>,
    rows: Vec<(Bytes, Bytes)>,
    cause: Cause,
    /// The start of any countdown that the record does not know.
    uptime_ms: u64,
}

#[derive(Debug)]
pub(crate) struct Rebuilt {
    pub(super) log: Log,
    base: Rank,
    /// They remove the old rows, and add the new ones.
    pub(super) writes: Vec<Write>,
    modified: Wall,
    countdowns: Option<Box<Countdowns>>,
    /// The old changes that the new log lacks.
    pub(super) excluded: Vec<(Bytes, ChangeHeader)>,
    /// What they mean, after a trim or a purge.
    pub(super) left_out: LeftOut,
    /// The rows of the refused change, after a discard.
    pub(super) refused: Vec<Write>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum NotRebuilt {
    /// The rows do not match the record.
    Damaged,
    /// The peer's base snapshot is invalid, or storage failed.
    Unusable,
}

impl Rebuild {
    pub(crate) fn run<D: Document>(self) -> (Cause, Result<Rebuilt, NotRebuilt>) {
        let rebuilt = catch_unwind(AssertUnwindSafe(|| self.build::<D>())).unwrap_or(Err(NotRebuilt::Unusable));
        (self.cause, rebuilt)
    }

    fn build<D: Document>(&self) -> Result<Rebuilt, NotRebuilt> {
        let root = &D::genesis_hash(&self.genesis);
        let nobody = &BTreeSet::new();
        match &self.cause {
            Cause::Damage(snapshot) => Ok(self.salvage::<D>(root, snapshot.as_deref())),
            Cause::Purged(actors, _) => self.keep_acceptable::<D>(root, None, &[], actors).ok_or(NotRebuilt::Damaged),
            Cause::Base(base, _) => {
                // A base snapshot that cannot be read must not replace anything.
                let mut document: D =
                    content_at(&self.genesis, Some(&base.snapshot)).map_err(|_| NotRebuilt::Unusable)?;
                document.value();
                self.keep_acceptable::<D>(root, Some(base), &document.conflicts(), nobody).ok_or(NotRebuilt::Damaged)
            }
            Cause::Discard(listing, _) => {
                Ok(Rebuilt { refused: listing.list(&self.rows), ..self.admit::<D>(root, None, &[], &[], nobody) })
            }
        }
    }

    /// Keeps the intact changes. If a snapshot bridges the damaged ones and so saves more, it becomes the base
    /// snapshot.
    fn salvage<D: Document>(&self, root: &ChangeHash, snapshot: Option<&Snapshot>) -> Rebuilt {
        let (base, rows) = Base::split(&self.rows, root);
        let read = |(key, value): &(Bytes, Bytes)| {
            let change = StoredChange::read(key, value)?;
            D::header(&change.chunk).ok().map(|header| (change, header))
        };
        let (changes, headers): (Vec<_>, Vec<_>) = rows.iter().filter_map(read).unzip();
        let intact = self.admit::<D>(root, base.as_ref(), &changes, &headers, &BTreeSet::new());

        let Some(snapshot) = snapshot else { return intact };
        let first = changes.partition_point(|change| change.order < snapshot.cut.changes());
        let at_snapshot = log_at(root, Some(snapshot));
        if let Some(log) = extend_log::<D>(at_snapshot, &changes[first..], &headers[first..], Faults::default())
            && log.len() > intact.log.len()
            && let Ok(base) = Base::new(snapshot.clone(), &log)
        {
            return self.admit::<D>(root, Some(&base), &changes, &headers, &BTreeSet::new());
        }
        intact
    }

    /// `known` are the conflicts of `base`. Returns `None` if the old log is damaged.
    fn keep_acceptable<D: Document>(
        &self,
        root: &ChangeHash,
        base: Option<&Base>,
        known: &[Conflict],
        purged: &BTreeSet<Actor>,
    ) -> Option<Rebuilt> {
        let stored = StoredLog::read::<D>(&self.rows, None, root, Faults::default())?;
        let changes = self.record.as_ref().map_or(0, |record| record.changes as usize);
        let old = stored.log.as_ref().filter(|log| log.len() == changes)?;

        let new = self.admit::<D>(root, base, &stored.changes, &stored.headers, purged);
        let Some(record) = &self.record else { return Some(new) };
        let comparison = LogComparison {
            genesis: &self.genesis,
            node: self.node,
            record,
            rows: &self.rows,
            stored: &stored,
            old,
            new: &new.log,
            late: &new.excluded,
            purged,
            uptime_ms: self.uptime_ms,
        };
        Some(Rebuilt { left_out: comparison.left_out::<D>(known)?, ..new })
    }

    /// Passes the old changes through the gate again, on a log that begins at `base`.
    fn admit<D: Document>(
        &self,
        root: &ChangeHash,
        base: Option<&Base>,
        changes: &[StoredChange],
        headers: &[ChangeHeader],
        purged: &BTreeSet<Actor>,
    ) -> Rebuilt {
        let mut new = self.begin(root, base);
        let mut countdowns = Vec::new();
        for (change, header) in changes.iter().zip(headers) {
            let fit = base.map_or(Fit::Follows, |base| base.fit(&new.log, header));
            let is_accepted = fit == Fit::Follows && !purged.contains(&header.actor);
            let quarantine = match judge(&new.log, header) {
                _ if fit == Fit::Trimmed => continue,
                Judgement::Known => continue,
                Judgement::Admit if is_accepted => None,
                Judgement::Quarantine(why) if is_accepted => Some(why),
                Judgement::Admit | Judgement::Quarantine(_) | Judgement::Orphan { .. } => {
                    new.excluded.push((change.chunk.clone(), header.clone()));
                    continue;
                }
            };

            let order = u32::try_from(new.log.len()).unwrap_or(u32::MAX);
            new.writes.push(change_write(&self.key, order, quarantine, &change.chunk));
            new.log.push(header, quarantine);
            new.log.record_effect(D::deadline_effect(&change.chunk));
            let lifetime = D::lifetime(&change.chunk);
            countdowns.extend(lifetime.map(|lifetime| Countdown::new(header.hash, lifetime, self.uptime_ms)));
        }

        let known = self.record.as_ref().and_then(|record| record.countdowns.as_deref());
        new.countdowns = Countdowns::from_log(&new.log, known, &countdowns, Some(self.uptime_ms));
        new.modified = new.log.modified(new.modified);
        new
    }

    /// The log that has only the base snapshot.
    fn begin(&self, root: &ChangeHash, base: Option<&Base>) -> Rebuilt {
        let removals = self.rows.iter().map(|(key, _)| Write { table: Table::Changes, key: key.clone(), value: None });
        Rebuilt {
            log: log_at(root, base.map(|base| &base.snapshot)),
            base: base.map(|base| base.rank).unwrap_or_default(),
            writes: removals.chain(base.into_iter().flat_map(|base| base.writes(&self.key))).collect(),
            modified: self.record.as_ref().map(DocumentRecord::modified).unwrap_or_default(),
            countdowns: None,
            excluded: Vec::new(),
            left_out: LeftOut::default(),
            refused: Vec::new(),
        }
    }
}

impl Rebuilt {
    /// The excluded changes whose actors may be purged.
    ///
    /// If a live document remains, an excluded delete has yet to be replayed on it. Its author would take the purge of
    /// its actor for the news that this has happened, and drop the delete.
    pub(super) fn purgeable(&self) -> Vec<(Bytes, ChangeHeader)> {
        let mut changes = self.excluded.clone();
        if !self.log.is_empty() && !self.log.is_deleted() {
            let deletes = self.excluded.iter().filter(|(_, header)| header.kind == ChangeKind::Delete);
            let deleters: BTreeSet<&Actor> = deletes.map(|(_, header)| &header.actor).collect();
            changes.retain(|(_, header)| !deleters.contains(&header.actor));
        }
        changes
    }

    pub(super) fn stage(&self, cx: &mut RecoveryContext<'_, impl Document>, key: DocKey, id: DocumentId) {
        let Self { log, base, modified, .. } = self;
        let number = |count: usize| u32::try_from(count).unwrap_or(u32::MAX);
        if base.changes > 0 {
            cx.store.note_removal(0);
        }

        let record = DocumentRecord {
            id,
            heads: log.heads(),
            deleted: log.is_deleted(),
            revived: log.is_revived(),
            sequence: cx.store.next_sequence(),
            modified: modified.0,
            changes: number(log.len()),
            verified: base.changes,
            quarantined: number((log.start()..log.len()).filter_map(|index| log.quarantined(index)).count()),
            base: *base,
            countdowns: self.countdowns.clone(),
            expired: log.is_expired(),
        };
        cx.open.stage(cx.store, key, record);
    }
}

/// The rebuilds that wait for their rows, each with its cause.
#[derive(Debug, Default)]
pub(crate) struct Rebuilds(BTreeMap<LoadId, Cause>);

impl Rebuilds {
    /// Blocks the document until the job has returned.
    pub(crate) fn start(&mut self, cx: &mut RecoveryContext<'_, impl Document>, key: DocKey, cause: Cause) {
        self.0.insert(cx.store.outbox.load(changes_of(&key), LoadPurpose::Rebuild(key)), cause);
        cx.open.begin_rewrite(&key);
    }

    /// Returns the job.
    pub(crate) fn on_loaded(
        &mut self,
        cx: &RecoveryContext<'_, impl Document>,
        key: DocKey,
        load: LoadId,
        rows: Vec<(Bytes, Bytes)>,
        now: Instant,
    ) -> Option<Rebuild> {
        let cause = self.end_load(load);
        Some(Rebuild {
            key,
            genesis: cx.store.genesis(cx.open.get(&key)?.id()),
            node: cx.store.author().node(),
            record: cx.store.index().record(&key),
            rows,
            cause,
            uptime_ms: cx.retained.uptime_ms(now),
        })
    }

    pub(crate) fn end_load(&mut self, load: LoadId) -> Cause {
        self.0.remove(&load).expect("each load is answered once")
    }
}
