//! Replaces a document's log with the part of it that the cluster can still accept.
//!
//! | cause | the new log has | the other changes |
//! |---|---|---|
//! | a peer's base | that base, and the changes that follow it | become [unplaced](super::unplaced) edits |
//! | purged actors | the changes that do not depend on them | become unplaced edits |
//! | damage | the changes whose ancestors are intact | are admitted again once peers have filled the [gap](super::damage) |
//!
//! One batch holds the new log and what was left out, so a crash loses neither.

use std::cell::LazyCell;
use std::collections::{BTreeMap, BTreeSet};
use std::panic::{AssertUnwindSafe, catch_unwind};

use bytes::Bytes;
use serde_json::Value;

use super::RecoveryContext;
use super::dropped::dots_of;
use super::replay::{EditRun, LateChanges, WHOLE, may_hide_edits, rank_as_shown, show_losers};
use super::unplaced::{Authors, Edits};
use crate::api::{Etag, LoadId};
use crate::causal::Dot;
use crate::documents::{
    Actor, ChangeHeader, ChangeKind, Conflict, DeadlineEffect, Document, DocumentId, Judgement, Lifetime, Log, judge,
};
use crate::faults::Faults;
use crate::identity::{ChangeHash, NodeId};
use crate::replication::open::queue::Cause;
use crate::replication::retention::actors::number_of;
use crate::replication::store::base::{Base, Fit, Rank};
use crate::replication::store::countdowns::{Countdown, Countdowns};
use crate::replication::store::index::etag;
use crate::replication::store::outbox::LoadPurpose;
use crate::replication::store::records::{DocKey, DocumentRecord, Snapshot, StoredChange, change_write, changes_of};
use crate::replication::store::stored::{Chunks, StoredLog, content_at, extend_log, log_at};
use crate::storage::{Table, Write};
use crate::time::{Instant, Wall};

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
    faults: Faults,
}

#[derive(Debug)]
pub(crate) struct Rebuilt {
    pub(super) log: Log,
    base: Rank,
    pub(super) writes: Vec<Write>,
    modified: Wall,
    countdowns: Option<Box<Countdowns>>,
    pub(super) left_out: Vec<(Bytes, ChangeHeader)>,
    /// With the fields to list whatever the replay finds, such as those in which this node had lost a conflict.
    pub(super) edits: Option<(Edits, Vec<String>)>,
    /// The conflicting late writes of other authors that `edits` does not show, by author.
    pub(super) losers: Vec<Edits>,
    /// Whole versions with the losing values of this node's dropped base, by author.
    pub(super) trimmed_losers: Vec<Edits>,
    /// This node's actors that have lost changes or the record of their replay, other than by damage.
    pub(super) late_actors: Vec<u128>,
    /// The actors that only the record of a replay has named, and that the new log no longer records.
    pub(super) lost_replays: Vec<Actor>,
    /// The heads of the old log, if it has lost one other than by damage.
    pub(super) old_state: Option<(Etag, Vec<Dot>)>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum NotRebuilt {
    /// The rows do not match the record.
    Damaged,
    /// The peer's base is invalid, or storage failed.
    Unusable,
}

impl Rebuild {
    pub(crate) fn run<D: Document>(self) -> (Cause, Result<Rebuilt, NotRebuilt>) {
        let root = D::genesis_hash(&self.genesis);
        let work = || match &self.cause {
            Cause::Damage(snapshot) => Ok(self.salvage::<D>(&root, snapshot.as_deref())),
            Cause::Purged(actors, _) => self.rebase::<D>(&root, None, actors).ok_or(NotRebuilt::Damaged),
            Cause::Base(base, _) => {
                let mut document =
                    content_at::<D>(&self.genesis, Some(&base.snapshot)).map_err(|_| NotRebuilt::Unusable)?;
                document.value();
                self.rebase(&root, Some((base, document)), &BTreeSet::new()).ok_or(NotRebuilt::Damaged)
            }
        };
        let rebuilt = catch_unwind(AssertUnwindSafe(work)).unwrap_or(Err(NotRebuilt::Unusable));
        (self.cause, rebuilt)
    }

    fn salvage<D: Document>(&self, root: &ChangeHash, snapshot: Option<&Snapshot>) -> Rebuilt {
        let (base, rows) = Base::split(&self.rows, root);
        let read = |(key, value): &(Bytes, Bytes)| {
            let change = StoredChange::read(key, value)?;
            D::header(&change.chunk).ok().map(|header| (change, header))
        };
        let (changes, headers): (Vec<_>, Vec<_>) = rows.iter().filter_map(read).unzip();
        let intact = self.admit::<D>(root, base.as_ref(), &changes, &headers, &BTreeSet::new());
        let from_snapshot = |snapshot: &Snapshot| {
            let first = changes.partition_point(|change| change.order < snapshot.cut.changes());
            let log = extend_log::<D>(
                log_at(root, Some(snapshot)),
                changes.get(first..)?,
                headers.get(first..)?,
                Faults::default(),
            )?;
            Base::new(snapshot.clone(), &log).filter(|_| log.len() > intact.log.len())
        };
        match snapshot.and_then(from_snapshot) {
            Some(base) => self.admit::<D>(root, Some(&base), &changes, &headers, &BTreeSet::new()),
            None => intact,
        }
    }

    fn rebase<D: Document>(
        &self,
        root: &ChangeHash,
        base: Option<(&Base, D)>,
        purged: &BTreeSet<Actor>,
    ) -> Option<Rebuilt> {
        let (base, mut base_document) = base.unzip();
        let old = StoredLog::read::<D>(&self.rows, None, root, Faults::default())?;
        let changes = self.record.as_ref().map_or(0, |record| record.changes as usize);
        let log = old.log.as_ref().filter(|log| log.len() == changes)?;
        let mut new = self.admit::<D>(root, base, &old.changes, &old.headers, purged);
        let left_out = || new.left_out.iter().map(|(_, header)| header);
        let is_own_actor = |actor: &Actor| actor.is_of(self.node, &self.genesis);
        let is_own = |header: &ChangeHeader| is_own_actor(&header.actor);
        // An actor is also late if the dropped changes are inside this node's own base.
        let is_late = |actor: &&Actor| is_own_actor(actor) && new.log.greatest_seq(actor) < log.greatest_seq(actor);
        new.late_actors = log.actors().filter(is_late).filter_map(number_of).collect();
        let dropped_heads: Vec<_> = log.live_heads().into_iter().filter(|head| !new.log.includes(log, head)).collect();
        if dropped_heads.is_empty() {
            return Some(new);
        }
        let heads = log.heads();
        new.old_state = dots_of(log, &heads).map(|dots| (etag(&heads), dots));
        let late: BTreeSet<ChangeHash> = left_out().map(|header| header.hash).collect();
        let keeps_base = old.base.as_ref().is_none_or(|own| own.snapshot.cut.is_within(&new.log));
        let lost_replays = self.lost_replays::<D>(&old, keeps_base.then_some(&late));
        new.late_actors.extend(lost_replays.iter().filter(|actor| is_own_actor(actor)).filter_map(number_of));
        new.lost_replays = lost_replays.into_iter().filter(|actor| log.greatest_seq(actor) == 0).collect();
        let only_deletes = dropped_heads.iter().all(|head| log.is_delete(head));
        // The cluster purges the actor of a late delete once the document is deleted there too.
        let is_done = |head: &ChangeHash| log.author_of(head).is_some_and(|(actor, _)| purged.contains(actor));
        let are_deletes_redundant = new.log.is_deleted() || !log.is_deleted() || dropped_heads.iter().all(is_done);
        if base.is_none() && only_deletes && are_deletes_redundant {
            return Some(new);
        }
        let can_merge = base.is_some() && keeps_base;
        // List the edits as their authors saw them. A concurrent change that arrived later may hide their values.
        let seen = with_ancestors(late.clone(), &old.headers);
        let is_seen = |hash: &ChangeHash| !can_merge || seen.contains(hash);
        let mut document = self.content::<D>(&old, is_seen)?;
        // No client has asked for an expiry, so it is not the edit to list.
        let is_shown = !log.is_deleted() || base.is_some() && log.is_expired();
        let mut value = is_shown.then(|| document.value());
        let own = left_out().filter(|header| is_own(header)).filter_map(|header| header.actor.node());
        let own = own.map(|node| node.to_string()).collect();
        let earlier = LazyCell::new(|| {
            let document = self.content::<D>(&old, |hash| seen.contains(hash) && !late.contains(hash));
            document.map(|mut document| document.conflicts()).unwrap_or_default()
        });
        let mut conflicts = if is_shown { document.conflicts() } else { Vec::new() };
        let modified = left_out().next_back().map_or(new.modified, |header| header.wall);
        let (mut fields, mut of_others, mut of_base) = (Vec::new(), Vec::new(), Vec::new());
        if let Some(value) = value.as_mut().filter(|_| !conflicts.is_empty()) {
            let merged = value.clone();
            fields = show_losers(value, &conflicts, &own, || earlier.clone());
            rank_as_shown(&mut conflicts, value, &own);
            // A purge has seen the changes of the actors that it names.
            let others = left_out().filter(|header| !is_own(header) && !purged.contains(&header.actor));
            of_others = losers_of(others, &merged, &conflicts, || earlier.clone());
            // Dropping this node's base also drops the losing values in it. List those that the new base lacks.
            if !keeps_base {
                let authors = dropped_authors(&log_at(root, old.base_snapshot()), &new.log, purged);
                let kept = base_document.as_mut().map(D::conflicts).unwrap_or_default();
                let entry = |author| losing_version(author, modified, &merged, &conflicts, || kept.clone());
                of_base.extend(authors.into_iter().filter_map(entry).map(|(edits, _)| edits));
            }
        }
        // Two partitions that each add 1 to a counter end with equal values, and only one increment is kept.
        if base.is_some() && !keeps_base && value.as_ref().is_some_and(|it| may_hide_edits(it, &document.lineage())) {
            fields.push(WHOLE.to_owned());
        }
        let mut edits = Edits::new(value, modified);
        (edits.ttl_ms, edits.keeps_deadline) = self.late_deadline::<D>(root, &old, is_seen, &new.left_out);
        edits.late_actors.clone_from(&new.late_actors);
        let verified = self.record.as_ref().map_or(0, |record| record.verified);
        let changes = LateChanges {
            genesis: &self.genesis,
            stored: &old,
            verified,
            late: &late,
            is_own: &is_own,
            faults: self.faults,
        };
        if base.is_none() {
            let recreates = |header: &ChangeHeader| {
                let is_first_edit = header.seq == 1 && header.kind == ChangeKind::Edit;
                is_first_edit && !purged.contains(&header.actor) && header.deps.iter().all(|dep| log.is_delete(dep))
            };
            // What the last recreation has seen was deleted. Concurrent edits were not.
            let last = left_out().rfind(|header| recreates(header));
            let deleted = last.map(|last| with_ancestors(last.deps.iter().copied().collect(), &old.headers));
            let is_live = |header: &ChangeHeader| deleted.as_ref().is_some_and(|all| !all.contains(&header.hash));
            let begins =
                |header: &&ChangeHeader| is_live(header) && (recreates(header) || is_own(header) && header.ops > 0);
            let since = || left_out().skip_while(|header| !begins(header));
            if let Some(first) = since().next() {
                edits.set_runs(changes.runs::<D>(&first.hash), Authors::of(since().map(is_own)));
                edits.created_by = number_of(&first.actor).filter(|_| recreates(first));
            }
        } else if can_merge {
            let authors = Authors::of(left_out().map(is_own));
            let is_applied = |hash: &ChangeHash| log.index_of(hash).is_some_and(|at| log.quarantined(at).is_none());
            let first = left_out().map(|header| header.hash).find(is_applied);
            edits.set_runs(first.and_then(|first| changes.runs::<D>(&first)), authors);
            let creation = left_out().find(|header| header.deps == [*root] && is_own(header));
            edits.created_by = creation.and_then(|header| number_of(&header.actor));
            edits.actors = log.actors().filter_map(number_of).collect();
        }
        of_others.iter_mut().chain(&mut of_base).for_each(|losers| losers.ttl_ms = edits.ttl_ms);
        (new.edits, new.losers, new.trimmed_losers) = (Some((edits, fields)), of_others, of_base);
        Some(new)
    }

    /// The time to live after the `late` changes and those they have seen, and whether no late change has mentioned it.
    fn late_deadline<D: Document>(
        &self,
        root: &ChangeHash,
        old: &StoredLog,
        is_seen: impl Fn(&ChangeHash) -> bool,
        late: &[(Bytes, ChangeHeader)],
    ) -> (Option<u64>, bool) {
        let written = || late.iter().rev().filter(|(_, header)| header.ops > 0).map(|(chunk, _)| chunk);
        if written().all(|chunk| D::deadline_effect(chunk) == DeadlineEffect::Keeps) {
            return (None, true);
        }
        let ttl_of = |chunk| D::lifetime(chunk).map(|lifetime| lifetime.full_ms);
        let seen = old.changes.iter().zip(&old.headers).filter(|(_, header)| is_seen(&header.hash));
        let (changes, headers): (Vec<_>, Vec<_>) =
            seen.map(|(change, header)| (change.clone(), header.clone())).unzip();
        let Rebuilt { log, countdowns, .. } =
            self.admit::<D>(root, old.base.as_ref(), &changes, &headers, &BTreeSet::new());
        let merged = countdowns.and_then(|countdowns| countdowns.deadline()).map(|deadline| deadline.ttl_ms);
        // Among concurrent changes, the last to arrive need not be the one that decides the deadline.
        let ttl_ms = if log.is_expired() || merged == Some(Lifetime::ENDED.full_ms) {
            written().find_map(ttl_of)
        } else if log.live_heads().len() > 1 && !log.is_deleted() {
            merged
        } else {
            written().next().and_then(ttl_of)
        };
        (ttl_ms, false)
    }

    /// The actors whose replays are recorded only in the `late` changes. `None` means that all changes are dropped.
    fn lost_replays<D: Document>(&self, old: &StoredLog, late: Option<&BTreeSet<ChangeHash>>) -> Vec<Actor> {
        let replayed = |content: Option<D>| content.map(|document| document.replayed()).unwrap_or_default();
        let all = replayed(self.content(old, |_| true));
        let kept =
            replayed(late.filter(|_| !all.is_empty()).and_then(|late| self.content(old, |it| !late.contains(it))));
        all.into_iter().filter(|replay| !kept.contains(replay)).map(|(actor, _)| actor).collect()
    }

    fn content<D: Document>(&self, stored: &StoredLog, is_applied: impl Fn(&ChangeHash) -> bool) -> Option<D> {
        let log = stored.log.as_ref()?;
        let changes = stored.changes.iter().zip(&stored.headers).filter_map(|(change, header)| {
            (log.quarantined(change.order as usize).is_none() && is_applied(&header.hash)).then_some(change)
        });
        let verified = self.record.as_ref().map_or(0, |record| record.verified);
        Some(Chunks::new(changes, verified).build::<D>(&self.genesis, stored.base_snapshot()).ok()?.document)
    }

    fn admit<D: Document>(
        &self,
        root: &ChangeHash,
        base: Option<&Base>,
        changes: &[StoredChange],
        headers: &[ChangeHeader],
        purged: &BTreeSet<Actor>,
    ) -> Rebuilt {
        let mut log = log_at(root, base.map(|base| &base.snapshot));
        let removal = |(key, _): &(Bytes, Bytes)| Write { table: Table::Changes, key: key.clone(), value: None };
        let mut writes: Vec<Write> = self.rows.iter().map(removal).collect();
        writes.extend(base.into_iter().flat_map(|base| base.writes(&self.key)));
        let mut modified = self.record.as_ref().map(DocumentRecord::modified).unwrap_or_default();
        let (mut left_out, mut countdowns) = (Vec::new(), Vec::new());
        for (change, header) in changes.iter().zip(headers) {
            let fit = base.map_or(Fit::Follows, |base| base.fit(&log, header));
            let is_accepted = fit == Fit::Follows && !purged.contains(&header.actor);
            let quarantine = match judge(&log, header) {
                _ if fit == Fit::Trimmed => continue,
                Judgement::Known => continue,
                Judgement::Admit if is_accepted => None,
                Judgement::Quarantine(why) if is_accepted => Some(why),
                Judgement::Admit | Judgement::Quarantine(_) | Judgement::Orphan { .. } => {
                    left_out.push((change.chunk.clone(), header.clone()));
                    continue;
                }
            };
            let order = u32::try_from(log.len()).unwrap_or(u32::MAX);
            writes.push(change_write(&self.key, order, quarantine, &change.chunk));
            log.push(header, quarantine);
            log.record_effect(D::deadline_effect(&change.chunk));
            modified = header.wall;
            countdowns.extend(
                D::lifetime(&change.chunk).map(|lifetime| Countdown::new(header.hash, lifetime, self.uptime_ms)),
            );
        }
        let countdowns = Countdowns::from_log(
            &log,
            self.record.as_ref().and_then(|record| record.countdowns.as_deref()),
            &countdowns,
            Some(self.uptime_ms),
        );
        Rebuilt {
            log,
            base: base.map(|base| base.rank).unwrap_or_default(),
            writes,
            modified,
            countdowns,
            left_out,
            edits: None,
            losers: Vec::new(),
            trimmed_losers: Vec::new(),
            late_actors: Vec::new(),
            lost_replays: Vec::new(),
            old_state: None,
        }
    }
}

/// The nodes with changes in `old` that `new` lacks, apart from the changes of `purged` actors.
fn dropped_authors(old: &Log, new: &Log, purged: &BTreeSet<Actor>) -> BTreeSet<NodeId> {
    let is_dropped = |actor: &&Actor| new.greatest_seq(actor) < old.greatest_seq(actor) && !purged.contains(actor);
    old.actors().filter(is_dropped).filter_map(Actor::node).collect()
}

/// `headers` are in causal order.
fn with_ancestors(mut hashes: BTreeSet<ChangeHash>, headers: &[ChangeHeader]) -> BTreeSet<ChangeHash> {
    for header in headers.iter().rev() {
        if hashes.contains(&header.hash) {
            hashes.extend(&header.deps);
        }
    }
    hashes
}

impl Rebuilt {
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
        (key, load): (DocKey, LoadId),
        rows: Vec<(Bytes, Bytes)>,
        now: Instant,
    ) -> Option<Rebuild> {
        let cause = self.end_load(load);
        let (genesis, record) = (cx.store.genesis(cx.open.get(&key)?.id()), cx.store.index().record(&key));
        Some(Rebuild {
            key,
            genesis,
            node: cx.store.author().node(),
            record,
            rows,
            cause,
            uptime_ms: cx.retained.uptime_ms(now),
            faults: cx.store.faults(),
        })
    }

    pub(crate) fn end_load(&mut self, load: LoadId) -> Cause {
        self.0.remove(&load).expect("each load is answered once")
    }
}

/// An entry for each author of the `late` changes that has lost one of the conflicts.
fn losers_of<'a>(
    late: impl Iterator<Item = &'a ChangeHeader> + Clone,
    value: &Value,
    conflicts: &[Conflict],
    earlier: impl Fn() -> Vec<Conflict>,
) -> Vec<Edits> {
    let authors: BTreeSet<NodeId> = late.clone().filter_map(|header| header.actor.node()).collect();
    let entry = |author: NodeId| {
        let headers = late.clone().filter(|header| header.actor.node() == Some(author));
        let (mut edits, fields) = losing_version(author, headers.clone().last()?.wall, value, conflicts, &earlier)?;
        edits.set_runs(Some(vec![EditRun::of_losers(headers, fields)?]), Authors::Peers);
        Some(edits)
    };
    authors.into_iter().filter_map(entry).collect()
}

/// `value` with the author's losing values in place of the winners, and their fields. Ignores the `earlier` conflicts.
fn losing_version(
    author: NodeId,
    modified: Wall,
    value: &Value,
    conflicts: &[Conflict],
    earlier: impl Fn() -> Vec<Conflict>,
) -> Option<(Edits, Vec<String>)> {
    let mut value = value.clone();
    let fields = show_losers(&mut value, conflicts, &BTreeSet::from([author.to_string()]), earlier);
    (!fields.is_empty()).then(|| {
        let mut edits = Edits::new(Some(value), modified);
        edits.keeps_deadline = true;
        (edits, fields)
    })
}
