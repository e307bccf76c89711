//! Splits late changes into *runs* of edits, and stores the document's value before and after each.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

use serde::{Deserialize, Serialize};
use serde_json::Value;

use super::difference::{Counter, Difference, LateChange, ValueChange};
use super::plan::ReplayPlan;
use crate::documents::lineage::{
    ActorBytes, EditHash, Fingerprint, Incremented, KeyHash, OperationId, ReplayRecord, Replayed, UNKEYED_INCREMENT,
    partly_replayed,
};
use crate::documents::{
    Actor, CHANGE_BYTES_MAX, ChangeHeader, ChangeKind, DeadlineEffect, Document, DocumentId, IdempotencyKey, Lineage,
};
use crate::faults::{Faults, planted};
use crate::identity::ChangeHash;
use crate::replication::retention::actors::number_of;
use crate::replication::store::records::StoredChange;
use crate::replication::store::stored::{Chunks, StoredLog, log_at};
use crate::time::Wall;

/// Each run costs a read and an edit of the document. The last one takes all further changes.
const RUNS_MAX: usize = 64;
/// The replay of a run is one change, so a run takes no more changes than fit into one.
const RUN_CHANGES_BYTES_MAX: usize = CHANGE_BYTES_MAX / 2;
/// They take the place of clients' idempotency keys. Beyond it, a second restore lists every field that differs.
const CONFLICTS_RECORDED_MAX: usize = 8;
/// This many of a run's first changes get a key. Two servers or two copies of a disk can end their runs at
/// different changes, and share nothing else.
const CHANGE_KEYS_MAX: usize = 64;
/// Of a request that has written more fields, a replay does not know whether it has listed some.
const WRITTEN_MAX: usize = 16;
/// Of all values together. Beyond it, nothing is replayed.
const BYTES_MAX: usize = 16 << 20;
/// Likewise. Each takes about 50 bytes of the stored entry.
const INCREMENTS_MAX: usize = 1_000_000;

/// Consecutive late changes of one actor and one editor. Values are JSON text.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct EditRun {
    /// The first and last sequence number. Only the last run can have several actors.
    pub(super) changes: BTreeMap<ActorBytes, (u64, u64)>,
    /// This server wrote all the changes.
    pub(crate) is_own: bool,
    pub(super) editor: Option<String>,
    pub(super) wall: Wall,
    /// The creations of the edited document that are not late themselves.
    pub(super) creations: Vec<OperationId>,
    /// `None` if the document did not exist. If both values exist, they hold only the fields that differ.
    pub(super) before: Option<String>,
    pub(super) after: Option<String>,
    /// By JSON pointer: the places of `before`, and the counters in `after`.
    pub(super) places: BTreeMap<String, ValueChange>,
    pub(super) counters: BTreeMap<String, Counter>,
    /// The changes' idempotency keys and replay records.
    pub(super) recorded: ReplayRecord,
    /// Stored apart, where earlier releases do not look.
    #[serde(skip)]
    pub(crate) details: Details,
}

#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(crate) struct Details {
    /// In the order in which they were made.
    pub(super) increments: Vec<LateIncrement>,
    /// The edited document has expired on this server afterwards.
    pub(super) has_expired: bool,
    /// A client has deleted a document with a deadline. The cluster may have renewed it, and values do not show that.
    pub(super) deletes_renewable: bool,
    /// If the changes are replays: the actors of their originals, each with its last change that was covered before.
    pub(super) originals: Vec<(ActorBytes, u64)>,
    /// The requests with an array element that a later change of the run removes, and their changes.
    pub(super) undone: Vec<(KeyHash, (ActorBytes, u64))>,
    /// The fields that each request has written, as JSON pointers.
    pub(super) written: BTreeMap<KeyHash, Vec<String>>,
    /// The fields in which another author's changes had [lost a conflict](super::losers).
    lost: Vec<String>,
    /// The losers of conflicts that the author could see, and so may overwrite. Stored after all details.
    #[serde(skip)]
    pub(crate) seen_losers: BTreeSet<Fingerprint>,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) struct LateIncrement {
    /// Derived from the `change`, if the client has sent no key.
    pub(super) request: (KeyHash, EditHash),
    pub(super) change: (ActorBytes, u64),
    pub(super) pointer: String,
    pub(super) by: i64,
}

/// How much of a request a replay has left out.
#[derive(Clone, Copy, PartialEq, Eq)]
enum LeftOut {
    Nothing,
    /// Also if that is unknown. A retry can neither repeat the request nor count as a copy of it, so it is refused.
    Part,
    /// Only this server has the request, so its key is not recorded, and a retry carries it out.
    All,
}

/// A log that holds late changes.
pub(crate) struct LateChanges<'a> {
    pub(crate) genesis: &'a DocumentId,
    pub(crate) stored: &'a StoredLog,
    pub(crate) verified: u32,
    pub(crate) late: &'a BTreeSet<ChangeHash>,
    pub(crate) is_own: &'a dyn Fn(&ChangeHeader) -> bool,
    pub(crate) faults: Faults,
}

/// A change that is not in quarantine.
struct AdmittedChange<'a> {
    change: &'a StoredChange,
    header: &'a ChangeHeader,
    /// Whether the document exists before and after it.
    exists: [bool; 2],
}

/// Boundaries between runs, within consecutive changes by one actor and editor.
struct Cuts {
    /// Of its changes together.
    bytes_max: usize,
    after: BTreeSet<(ActorBytes, u64)>,
}

/// The document between two runs.
pub(super) struct DocumentReading {
    pub(super) value: Option<Value>,
    pub(super) lineage: Lineage,
}

impl EditRun {
    /// Stands for the late changes of another author that have lost conflicts in these fields. It replays nothing.
    pub(crate) fn of_losers<'a>(headers: impl Iterator<Item = &'a ChangeHeader>, lost: Vec<String>) -> Option<Self> {
        let (mut changes, mut wall) = (BTreeMap::new(), Wall::default());
        for header in headers {
            changes.entry(header.actor.0[..].try_into().ok()?).or_insert((header.seq, header.seq)).1 = header.seq;
            wall = header.wall;
        }
        let (editor, creations, before, after, places, counters, recorded) = Default::default();
        let details = Details { lost, ..Details::default() };
        Some(Self {
            changes,
            is_own: false,
            editor,
            wall,
            creations,
            before,
            after,
            places,
            counters,
            recorded,
            details,
        })
    }

    /// The fields with losers, until their author has recorded its replay. Only an author records increments.
    pub(super) fn awaited_losers(&self, present: &Lineage) -> &[String] {
        let is_recorded = self.changes.iter().all(|(actor, (_, last))| present.progress(actor).increments >= *last);
        if is_recorded { &[] } else { &self.details.lost }
    }

    /// What the last change of a plan records. `has_conflicts` also covers earlier runs.
    pub(super) fn record(&self, plan: &ReplayPlan, has_conflicts: bool) -> ReplayRecord {
        let mut record = ReplayRecord::default();
        if !plan.slice.is_continued {
            // An increment brings its own key, whether this server replays it or its author does.
            let keys = self.keys_without(|it| !self.is_own || plan.counters.contains(&it.pointer));
            record = self.record_of(keys.collect(), plan);
        }
        if plan.slice.next.is_some() {
            record.changes.extend(self.progress_until(&plan.slice.increments, has_conflicts));
            return record;
        }
        record.changes.extend(self.progress(has_conflicts));
        let conflicts = &plan.conflicts;
        if self.is_own && conflicts.len() <= CONFLICTS_RECORDED_MAX {
            // The document evicts its oldest keys first, so if the first of these is present, all are.
            let listed = [None].into_iter().chain(conflicts.iter().map(|field| Some(field.as_str())));
            record.keys.extend(listed.map(|field| (self.listing_key(field), EditHash::default())));
        }
        record
    }

    /// How far a replay covers each actor if it pauses after these increments.
    fn progress_until(
        &self,
        slice: &[LateIncrement],
        has_conflicts: bool,
    ) -> impl Iterator<Item = (ActorBytes, Replayed)> {
        let written: BTreeMap<ActorBytes, u64> = slice.iter().map(|increment| increment.change).collect();
        self.changes.iter().map(move |(actor, &(_, fields))| {
            let increments = written.get(actor).copied().unwrap_or(0);
            (*actor, Replayed { fields, increments, conflicts: if has_conflicts { fields } else { 0 } })
        })
    }

    /// How far a replay of the run covers each actor. If this server's changes are replays, it covers their
    /// originals too.
    pub(super) fn progress(&self, has_conflicts: bool) -> impl Iterator<Item = (ActorBytes, Replayed)> {
        let originals = self.recorded.changes.iter().copied().filter(|_| self.is_own);
        let increments = |last: u64| if self.is_own { last } else { 0 };
        let own = self.changes.iter().map(move |(actor, &(_, last))| {
            (*actor, Replayed { fields: last, increments: increments(last), conflicts: 0 })
        });
        originals.chain(own).map(move |(actor, done)| {
            (actor, Replayed { conflicts: if has_conflicts { done.fields } else { done.conflicts }, ..done })
        })
    }

    /// The keys of the requests that a replay does not repeat one by one.
    pub(super) fn joint_keys(&self) -> impl Iterator<Item = (KeyHash, EditHash)> {
        self.keys_without(|_| true)
    }

    fn keys_without(&self, is_left_out: impl Fn(&LateIncrement) -> bool) -> impl Iterator<Item = (KeyHash, EditHash)> {
        let left_out = self.details.increments.iter().filter(|increment| is_left_out(increment));
        let left_out: BTreeSet<_> = left_out.map(|increment| increment.request).collect();
        self.recorded.keys.iter().copied().filter(move |request| !left_out.contains(request))
    }

    pub(super) fn record_of_keys(&self, plan: &ReplayPlan) -> ReplayRecord {
        self.record_of(self.joint_keys().collect(), plan)
    }

    fn record_of(&self, requests: Vec<(KeyHash, EditHash)>, plan: &ReplayPlan) -> ReplayRecord {
        let mut keys = Vec::new();
        for request in requests {
            match self.left_out(&request, plan) {
                LeftOut::Nothing => keys.push(request),
                LeftOut::Part => keys.extend([request, (partly_replayed(&request.0), EditHash::default())]),
                LeftOut::All => {}
            }
        }
        keys.extend(self.change_keys());
        ReplayRecord { keys, ..ReplayRecord::default() }
    }

    fn left_out(&self, request: &(KeyHash, EditHash), plan: &ReplayPlan) -> LeftOut {
        let left_out = || plan.conflicts.iter().chain(&plan.awaited);
        // The keys that an earlier replay has derived belong to no client.
        if left_out().next().is_none() || request.1 == EditHash::default() {
            return LeftOut::Nothing;
        }
        let is_within = |field: &str, outer: &str| {
            field.strip_prefix(outer).is_some_and(|rest| rest.is_empty() || rest.starts_with('/'))
        };
        let Some(fields) = self.details.written.get(&request.0) else { return LeftOut::Part };
        match fields.iter().filter(|field| left_out().any(|outer| is_within(field, outer))).count() {
            0 => LeftOut::Nothing,
            count if count < fields.len() => LeftOut::Part,
            _ => LeftOut::All,
        }
    }

    /// Makes concurrent replays of one change attempts of one request, so that their array elements count once. Each
    /// server can have split the changes into other runs.
    fn change_keys(&self) -> impl Iterator<Item = (KeyHash, EditHash)> {
        let may_hold_array = self.after.as_ref().is_some_and(|json| json.contains('['));
        let changes = self.changes.iter().flat_map(|(actor, (first, last))| (*first..=*last).map(|seq| (*actor, seq)));
        changes
            .take(if may_hold_array { CHANGE_KEYS_MAX } else { 0 })
            .map(|it| (key_of("knot 2026 late change", &it), EditHash::default()))
    }

    pub(crate) fn has_increments(&self) -> bool {
        self.counters.values().any(|counter| *counter != Counter::Set)
    }

    /// Of the single increments, by counter.
    pub(super) fn sums(&self) -> BTreeMap<&str, i64> {
        let mut sums = BTreeMap::new();
        for LateIncrement { pointer, by, .. } in &self.details.increments {
            let sum: &mut i64 = sums.entry(pointer.as_str()).or_default();
            *sum = sum.wrapping_add(*by);
        }
        sums
    }

    /// Whether this is the document that the run edited, and not a later one of the same name.
    pub(super) fn has_edited(&self, present: &Lineage) -> bool {
        let is_present = |ours| present.creations.iter().any(|theirs| theirs.may_be_same_creation(ours));
        self.creations.is_empty() || self.creations.iter().any(is_present)
    }

    /// The places where a write that the author has not seen has lost a conflict. Values do not show such a write.
    pub(super) fn unseen_losers(&self, present: &Lineage) -> BTreeSet<String> {
        let unseen = present.losers.iter().filter(|(_, loser)| !self.details.seen_losers.contains(loser));
        unseen.map(|(pointer, _)| pointer.clone()).collect()
    }

    /// Whether the run leaves nothing to replay: it is an expiry, or what it created was deleted or has expired.
    pub(super) fn is_void(&self) -> bool {
        self.before.is_none() && self.after.is_none() || self.details.has_expired && self.creations.is_empty()
    }

    /// Whether an earlier replay has listed this field. `None` if the document does not remember.
    pub(super) fn was_listed(&self, field: &str, present: &Lineage) -> Option<bool> {
        let is_recorded = |field| present.keys.contains_key(&self.listing_key(field));
        is_recorded(None).then(|| is_recorded(Some(field)))
    }

    /// Says that the replay has listed this field. Without a field, says that all listed fields have such a key.
    fn listing_key(&self, field: Option<&str>) -> KeyHash {
        let material = postcard::to_stdvec(&(&self.changes, field)).expect("the map has a known length");
        blake3::derive_key("knot 2026 listed field", &material).first_chunk().copied().unwrap_or_default()
    }

    /// The number of the actor that began on this server by creating the document. The cluster has none of its changes.
    pub(crate) fn creator(&self) -> Option<u128> {
        let is_creation = self.is_own && self.before.is_none() && !self.is_void() && self.changes.len() == 1;
        let (actor, _) = self.changes.first_key_value().filter(|(_, (first, _))| is_creation && *first == 1)?;
        actor_number(actor)
    }

    /// The numbers of the runs' actors. None if a run creates the document, because its author may still do so.
    pub(crate) fn actors_unless_creating(runs: &[Self]) -> Vec<u128> {
        let creates = runs.iter().any(|run| run.before.is_none() && !run.is_void());
        let actors = runs.iter().filter(|_| !creates).flat_map(|run| run.changes.keys());
        actors.filter_map(actor_number).collect()
    }

    /// Names the replay of one counter's increments.
    pub(super) fn key(&self, pointer: &str) -> IdempotencyKey {
        IdempotencyKey::new(&postcard::to_stdvec(&(&self.changes, pointer)).expect("the map has a known length"))
    }

    fn bytes(&self) -> usize {
        self.before.iter().chain(&self.after).map(String::len).sum::<usize>()
            + self.details.seen_losers.len() * size_of::<Fingerprint>()
    }
}

impl LateChanges<'_> {
    /// The runs from the late change `first` on. `None` if they cannot be computed or stored.
    ///
    /// The log is in order of arrival. So the state before one of this server's changes is the state that it edited.
    pub(crate) fn runs<D: Document>(&self, first: &ChangeHash) -> Option<Vec<EditRun>> {
        let split = |cuts: Cuts| Some((self.split::<D>(first, &cuts)?, cuts));
        // Each run that edits an array stores all of it, so short runs can need more room than long ones.
        let (runs, mut cuts) = [RUN_CHANGES_BYTES_MAX, usize::MAX]
            .into_iter()
            .find_map(|bytes_max| split(Cuts { bytes_max, after: BTreeSet::new() }))?;
        // An element that is added and removed leaves no difference, but a retry elsewhere can have added it too.
        let undone = runs.iter().flat_map(|run| &run.details.undone).map(|(_, change)| *change);
        cuts.after.extend(undone.rev().take((RUNS_MAX - 1).saturating_sub(runs.len())));
        let finer = Some(cuts).filter(|cuts| !cuts.after.is_empty()).and_then(split);
        Some(finer.map_or(runs, |(finer, _)| finer))
    }

    fn split<D: Document>(&self, first: &ChangeHash, cuts: &Cuts) -> Option<Vec<EditRun>> {
        let entries = self.entries::<D>();
        let first = entries.iter().position(|entry| entry.header.hash == *first)?;
        let chunks = |range: Range<usize>| {
            Some(Chunks::new(entries.get(range)?.iter().map(|entry| entry.change), self.verified))
        };
        let mut document = chunks(0..first)?.build::<D>(self.genesis, self.stored.base_snapshot()).ok()?.document;
        let (mut runs, mut applied, initial) = (Vec::<EditRun>::new(), first, document.lineage());
        for range in self.ranges::<D>(&entries, first, cuts) {
            let changes = entries.get(range.clone())?;
            document = chunks(applied..range.start)?.apply_to(document).ok()?.document;
            let before = DocumentReading::of(&mut document, changes.first()?.exists[0]);
            document.watch_increments();
            document = chunks(range.clone())?.apply_to(document).ok()?.document;
            let after = DocumentReading::of(&mut document, changes.last()?.exists[1]);
            let is_delete = after.value.is_none();
            let mut run = self.build_run::<D>(changes, &initial, before, after)?;
            let had_deadline = is_delete && had_deadline::<D>(entries.get(..range.end)?);
            run.details.deletes_renewable = had_deadline && !run.creations.is_empty();
            if D::deadline_effect(&changes.first()?.change.chunk) == DeadlineEffect::Expires && changes.len() <= 2 {
                (run.before, run.after) = (None, None);
                let edits = runs.iter_mut().rev().take_while(|earlier| is_delete && earlier.after.is_some());
                edits.for_each(|earlier| earlier.details.has_expired = true);
                planted!(self.faults, ExpiredEditsDropped, runs.retain(|it| !it.details.has_expired));
            }
            runs.push(run);
            let increments: usize = runs.iter().map(|run| run.details.increments.len()).sum();
            (runs.iter().map(EditRun::bytes).sum::<usize>() <= BYTES_MAX && increments <= INCREMENTS_MAX)
                .then_some(())?;
            applied = range.end;
        }
        Some(runs)
    }

    fn entries<D: Document>(&self) -> Vec<AdmittedChange<'_>> {
        let mut log = log_at(&D::genesis_hash(self.genesis), self.stored.base_snapshot());
        let mut entries = Vec::new();
        for (change, header) in self.stored.changes.iter().zip(&self.stored.headers) {
            let quarantine = self.stored.log.as_ref().and_then(|all| all.quarantined(change.order as usize));
            let existed = !log.is_empty() && !log.is_deleted();
            log.push(header, quarantine);
            if quarantine.is_none() {
                entries.push(AdmittedChange { change, header, exists: [existed, !log.is_deleted()] });
            }
        }
        entries
    }

    /// Splits the late entries from `first` on. A delete ends its run.
    fn ranges<D: Document>(&self, entries: &[AdmittedChange<'_>], first: usize, cuts: &Cuts) -> Vec<Range<usize>> {
        let continues = |earlier: &AdmittedChange<'_>, next: &AdmittedChange<'_>| {
            let has_same_editor = match next.header.kind {
                // An empty change before a delete names its editor.
                ChangeKind::Delete => earlier.header.ops == 0 || D::editor(&earlier.change.chunk).is_none(),
                ChangeKind::Edit => D::editor(&earlier.change.chunk) == D::editor(&next.change.chunk),
            };
            let ChangeHeader { kind, actor, seq, .. } = earlier.header;
            let is_cut = actor.0[..].try_into().is_ok_and(|actor| cuts.after.contains(&(actor, *seq)));
            *kind == ChangeKind::Edit && *actor == next.header.actor && has_same_editor && !is_cut
        };
        let (mut ranges, mut bytes): (Vec<Range<usize>>, usize) = (Vec::new(), 0);
        for (at, entry) in entries.iter().enumerate().skip(first).filter(|(_, entry)| self.is_late(entry)) {
            let is_full = ranges.len() == RUNS_MAX;
            bytes += entry.change.chunk.len();
            let has_room = bytes <= cuts.bytes_max || entry.header.kind == ChangeKind::Delete;
            let follows = |last: &Range<usize>| {
                has_room && last.end == at && entries.get(at - 1).is_some_and(|earlier| continues(earlier, entry))
            };
            match ranges.last_mut().filter(|last| is_full || follows(last)) {
                Some(last) => last.end = at + 1,
                None => {
                    ranges.push(at..at + 1);
                    bytes = entry.change.chunk.len();
                }
            }
        }
        ranges
    }

    fn build_run<D: Document>(
        &self,
        entries: &[AdmittedChange<'_>],
        initial: &Lineage,
        before: DocumentReading,
        after: DocumentReading,
    ) -> Option<EditRun> {
        let mut changes = BTreeMap::new();
        for AdmittedChange { header, .. } in entries.iter().filter(|entry| self.is_late(entry)) {
            changes.entry(header.actor.0[..].try_into().ok()?).or_insert((header.seq, header.seq)).1 = header.seq;
        }
        let edits = entries.iter().filter(|entry| entry.header.kind == ChangeKind::Edit);
        let mut editors: Vec<_> = edits.map(|entry| D::editor(&entry.change.chunk)).collect();
        editors.dedup();
        let (was, is, late_change) = (&before.lineage, &after.lineage, self.late_changes());
        let is_shared = |operation_id: &OperationId| late_change(operation_id).is_none();
        // An edit has revived the document beside a late delete. Writing it anew would lose its counters and elements.
        (before.value.is_some() || !is.creations.iter().any(is_shared)).then_some(())?;
        let replayed = is.replayed.iter().filter(|(actor, now)| was.replayed.get(*actor) != Some(now));
        let keys = is.keys.iter().filter(|(key, _)| !was.keys.contains_key(*key));
        let recorded = ReplayRecord {
            changes: replayed.map(|(actor, replayed)| (*actor, *replayed)).collect(),
            keys: keys.map(|(key, edit)| (*key, *edit)).collect(),
        };
        let creations = was.creations.iter().copied().filter(is_shared).collect();
        let mut increments = increments_of(is, &recorded, &late_change);
        let requested = increments.iter().filter(|increment| is.keys.contains_key(&increment.request.0));
        let counters_by_key: Vec<_> = requested.map(|it| (it.request.0, vec![it.pointer.clone()])).collect();
        planted!(self.faults, ReplayUnkeyed, increments.clear());
        let originals = recorded.changes.iter().map(|(actor, _)| (*actor, was.progress(actor).increments)).collect();
        let is_inside = |(actor, seq): &(ActorBytes, u64)| {
            changes.get(actor).is_some_and(|(first, last)| (first..last).contains(&seq))
        };
        let mut undone: Vec<_> =
            is.undone.iter().map(|(key, it)| (*key, *it)).filter(|(_, it)| is_inside(it)).collect();
        undone.sort_by_key(|(_, change)| *change);
        let fields_of = |(key, _): &(KeyHash, EditHash)| {
            let fields = is.written.get(key).filter(|fields| fields.len() <= WRITTEN_MAX)?;
            Some((*key, fields.iter().map(ToString::to_string).collect()))
        };
        let written = recorded.keys.iter().filter_map(fields_of).chain(counters_by_key).collect();
        let seen_losers = was.losers.iter().map(|(_, loser)| *loser).collect();
        let incremented = increments.iter().map(|increment| increment.pointer.clone()).collect();
        let Difference { before, after, places, counters } =
            Difference::of([before, after], initial, &incremented, &late_change);
        increments.retain(|it| counters.get(&it.pointer).is_some_and(|counter| *counter != Counter::Set));
        Some(EditRun {
            changes,
            is_own: entries.iter().all(|entry| self.is_late(entry) && (self.is_own)(entry.header)),
            editor: if let [Some(editor)] = &editors[..] { Some(editor.to_string()) } else { None },
            wall: entries.last()?.header.wall,
            creations,
            before: before.map(|value| value.to_string()),
            after: after.map(|value| value.to_string()),
            places,
            counters,
            recorded,
            details: Details { increments, originals, undone, written, seen_losers, ..Details::default() },
        })
    }

    /// Finds the actor and sequence number of the change that holds an operation, if that change is late.
    fn late_changes(&self) -> impl Fn(&OperationId) -> Option<(ActorBytes, u64)> {
        let late = self.stored.headers.iter().filter(|header| self.late.contains(&header.hash));
        let start = |header: &ChangeHeader| Some(((header.actor.0[..].try_into().ok()?, header.start_op), header.seq));
        let starts: BTreeMap<(ActorBytes, u64), u64> = late.filter_map(start).collect();
        // All changes of an actor after a late one are late too.
        move |OperationId { actor, counter }| {
            starts.range((*actor, 0)..=(*actor, u64::from(*counter).max(1))).next_back().map(|(_, seq)| (*actor, *seq))
        }
    }

    fn is_late(&self, entry: &AdmittedChange<'_>) -> bool {
        self.late.contains(&entry.header.hash)
    }
}

fn actor_number(actor: &ActorBytes) -> Option<u128> {
    number_of(&Actor(actor.to_vec().into()))
}

/// Whether the last entry deletes a version that had a lifetime.
fn had_deadline<D: Document>(entries: &[AdmittedChange<'_>]) -> bool {
    // The change that names the editor of a delete is empty too.
    let delete = entries.iter().rev().take(2).take_while(|entry| entry.header.ops == 0);
    let parents: Vec<&ChangeHash> = delete.flat_map(|entry| &entry.header.deps).collect();
    entries.iter().any(|entry| parents.contains(&&entry.header.hash) && D::lifetime(&entry.change.chunk).is_some())
}

/// The increments among the `recorded` requests and those without a key, if their counters remain.
fn increments_of(lineage: &Lineage, recorded: &ReplayRecord, late_change: LateChange<'_>) -> Vec<LateIncrement> {
    let counters = lineage.values.iter().filter(|(_, value)| value.is_counter);
    let pointers: BTreeMap<&OperationId, &String> = counters
        .flat_map(|(pointer, value)| value.created_by.iter().map(move |operation_id| (operation_id, pointer)))
        .collect();
    let keyed = recorded.keys.iter().filter_map(|request| Some((Some(*request), lineage.increments.get(&request.0)?)));
    let mut all: Vec<_> = keyed.chain(lineage.unkeyed.iter().map(|increment| (None, increment))).collect();
    all.sort_by_key(|(_, increment)| increment.operation.counter);
    let late = |(request, Incremented { operation, counter, by }): (Option<_>, &Incremented)| {
        let (change, pointer) = (late_change(operation)?, String::clone(pointers.get(counter)?));
        let request = request.unwrap_or_else(|| (key_of("knot 2026 late increment", &change), UNKEYED_INCREMENT));
        Some(LateIncrement { request, change, pointer, by: *by })
    };
    all.into_iter().filter_map(late).collect()
}

/// Stands in for the key of a late change that may have none.
fn key_of(context: &str, (actor, seq): &(ActorBytes, u64)) -> KeyHash {
    blake3::derive_key(context, &[&actor[..], &seq.to_be_bytes()].concat()).first_chunk().copied().unwrap_or_default()
}

impl DocumentReading {
    fn of(document: &mut impl Document, exists: bool) -> Self {
        let mut lineage = document.lineage();
        if !exists {
            (lineage.creations, lineage.values) = Default::default();
        }
        Self { value: exists.then(|| document.value()), lineage }
    }
}
