//! Edits and reads of loaded documents.

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::time::Duration;

use bytes::Bytes;
use serde_json::Value;

use super::Documents;
use super::document::State;
use super::prepare::Contents;
use super::queue::Waiter;
use crate::api::{
    DocumentView, EditError, Edited, Etag, EtagMatch, Event, Precondition, ReadError, ReadId, ReadOptions,
};
use crate::documents::gate::{Judgement, judge};
use crate::documents::lineage::ReplayRecord;
use crate::documents::{
    Authored, ChangeHeader, ChangeKind, DeadlineEffect, Document, DocumentId, Edit, EditRefused, Editor,
    IdempotencyKey, Lifetime, Lineage, Plan, Quarantine, Signature, Ttl,
};
use crate::faults::planted;
use crate::identity::ChangeHash;
use crate::replication::store::Store;
use crate::replication::store::batch::{Completion, Origin};
use crate::replication::store::index::{etag, summary};
use crate::replication::store::outbox::{DurableEdit, Effect};
use crate::replication::store::records::{DocKey, DocumentRecord, change_write};
use crate::replication::store::terms::{Term, Terms};
use crate::replication::store::value::Rendered;
use crate::sometimes;
use crate::stats::Stats;
use crate::time::Wall;

/// A [`Signature`] before the replica has chosen its actor.
#[derive(Clone, Copy)]
pub(crate) struct Attribution<'a> {
    pub(crate) wall: Wall,
    pub(crate) editor: Option<&'a Editor>,
    pub(crate) key: Option<IdempotencyKey>,
    pub(crate) replays: Option<&'a ReplayRecord>,
    pub(crate) renewal: Renewal,
    pub(crate) plan: Option<&'a Plan>,
}

/// What an edit does to the deadline.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Renewal {
    /// With the time that most members agree on.
    Requested(Ttl, Option<Wall>),
    /// For a replay, with the milliseconds of the late edit: the later deadline counts, as for concurrent writes.
    AtLeast(Option<u64>),
}

impl Renewal {
    /// Whether the edit says nothing about the deadline.
    pub(crate) const fn is_silent(self) -> bool {
        matches!(self, Self::Requested(Ttl::Keep | Ttl::IfNew(_), _))
    }

    /// The lifetime to record, and whether it is worth a change by itself.
    pub(crate) fn resolve(self, record: Option<&DocumentRecord>, uptime_ms: u64) -> (Option<Lifetime>, bool) {
        let record = record.filter(|record| !record.deleted);
        let kept = record.and_then(DocumentRecord::deadline).map(|deadline| Lifetime {
            ttl_ms: deadline.left_ms(uptime_ms),
            full_ms: deadline.ttl_ms,
            keeps: Some(deadline.origin),
            ends: None,
        });
        let new = |ttl_ms: u64| Lifetime { ttl_ms, full_ms: ttl_ms, keeps: None, ends: None };
        let ms = |ttl: Duration| u64::try_from(ttl.as_millis()).unwrap_or(u64::MAX);
        let (lifetime, clock, renews) = match self {
            Self::Requested(Ttl::For(ttl), clock) => (Some(new(ms(ttl))), clock, true),
            Self::Requested(Ttl::IfNew(ttl), clock) if record.is_none() => (Some(new(ms(ttl))), clock, false),
            Self::Requested(Ttl::Keep | Ttl::IfNew(_), clock) => (kept, clock, false),
            // A concurrent edit without a lifetime may yet be overwritten, so the terms that it suspends must end too.
            Self::Requested(Ttl::Never, _) => (None, None, record.is_some_and(|record| record.terms.is_some())),
            Self::Requested(Ttl::Forever, _) => (None, None, true),
            Self::AtLeast(late_ms) if record.is_none() => (late_ms.map(new), None, false),
            Self::AtLeast(late_ms) if kept.is_some_and(|kept| late_ms.is_none_or(|late| kept.ttl_ms < late)) => {
                (late_ms.map(new), None, true)
            }
            Self::AtLeast(_) => (kept, None, false),
        };
        let ends = |ttl_ms| clock.map(|clock| Wall(clock.0.saturating_add_unsigned(ttl_ms)));
        (lifetime.map(|lifetime| Lifetime { ends: ends(lifetime.ttl_ms), ..lifetime }), renews)
    }
}

/// The changes of a local edit.
pub(crate) struct Made {
    /// It still has the etag from before the changes.
    pub(crate) edited: Edited,
    pub(crate) changes: Vec<Authored>,
    /// If not, call [`Documents::apply_later`].
    pub(crate) is_applied: bool,
}

/// A change that is in the log and in the open batch. Its record must be [staged](Documents::stage_appended) next.
#[derive(Debug)]
#[must_use]
pub(crate) struct Appended {
    record: DocumentRecord,
    chunk: Bytes,
    origin: Origin,
}

impl Appended {
    pub(crate) const fn chunk(&self) -> &Bytes {
        &self.chunk
    }

    /// Whether the change moves or keeps the deadline of an existing document.
    pub(crate) fn is_renewal(&self) -> bool {
        self.record.changes > 1 && self.record.terms.is_some()
    }
}

impl<D: Document> Documents<D> {
    /// Answers a retry, whose preconditions the first attempt has already passed.
    pub(crate) fn first_attempt(
        &self,
        store: &Store,
        key: &DocKey,
        edit: &Edit,
        (by, once): (Option<&Editor>, Option<IdempotencyKey>),
    ) -> Result<Option<Edited>, EditError> {
        let (Some(once), Some(open)) = (once, self.cache.get(key)) else { return Ok(None) };
        let (State::Ready(document), Some(record)) = (open.state(), &open.record) else { return Ok(None) };
        let is_repeated = document.has_applied(edit, store.author().editor_of(&open.id, by), once)?;
        Ok(is_repeated.then(|| unchanged(&record.heads)))
    }

    pub(crate) fn check_edit(
        &self,
        store: &Store,
        key: &DocKey,
        edit: &Edit,
        precondition: &Precondition,
        recreates: bool,
    ) -> Result<(), EditError> {
        let before = self.cache.get(key).and_then(|open| open.record.clone());
        planted!(store.faults(), PreconditionOnIndex, let before = store.index().record(key));
        planted!(store.faults(), RecreateIgnored, let recreates = false);
        may_edit(before.as_ref(), edit, precondition, recreates)
    }

    /// Edits the content. Each returned change must then pass [`Documents::check_own`] and be appended.
    pub(crate) fn edit(
        &mut self,
        key: &DocKey,
        by: Signature<'_>,
        edit: &Edit,
        stats: &mut Stats,
    ) -> Result<Made, EditError> {
        let open = self.cache.get_mut(key).ok_or(EditError::Busy)?;
        let created = open.record.as_ref().is_none_or(|record| record.deleted);
        let (is_stored, before) = (open.record.is_some(), unchanged(open.record.as_ref().map_or(&[], |it| &it.heads)));
        let document = open.content_mut().ok_or(EditError::Busy)?;
        sometimes!("recreated", created && is_stored);
        let make = || match document.edit_unapplied(by, edit, created) {
            Some(change) => Ok((vec![change], false)),
            None => document.edit_signed(by, edit, created).map(|changes| (changes, true)),
        };
        let Ok(made) = catch_unwind(AssertUnwindSafe(make)) else {
            // The content is undefined after a panic.
            stats.dropped("edit panicked");
            open.drop_content();
            return Err(EditError::Unreadable);
        };
        let (changes, is_applied) = made?;
        let edited = if changes.is_empty() { before } else { Edited { created, changed: true, ..before } };
        Ok(Made { edited, changes, is_applied })
    }

    /// Call after appending a local change that the content lacks. The next request has a job apply it, like a peer's.
    pub(crate) fn apply_later(&mut self, key: &DocKey, chunk: Bytes) {
        let Some(open) = self.cache.get_mut(key).filter(|open| matches!(open.state(), State::Ready(_))) else { return };
        open.unapplied.extend(open.log.as_ref().map(|log| (log.len() - 1, chunk)));
    }

    /// A local change must pass the same gate as on peers.
    pub(crate) fn check_own(
        &mut self,
        key: &DocKey,
        header: &ChangeHeader,
        stats: &mut Stats,
    ) -> Result<(), EditError> {
        let open = self.cache.get_mut(key).ok_or(EditError::Busy)?;
        if judge(open.log.as_ref().ok_or(EditError::Busy)?, header) != Judgement::Admit {
            // The content now holds a change that peers would reject.
            stats.dropped("own change refused by the gate");
            open.drop_content();
            return Err(EditRefused::TooLarge.into());
        }
        Ok(())
    }

    pub(crate) fn answer_when_durable(&self, store: &mut Store, key: &DocKey, edit: DurableEdit) {
        let batch = self.cache.get(key).and_then(|open| open.pending_batch(store));
        planted!(store.faults(), AckBeforePersist, let batch = None);
        match batch {
            Some(batch) => store.after(batch, Completion::Edit(edit)),
            None => store.outbox.emit(Effect::Durable { authored: Vec::new(), edits: vec![edit] }),
        }
    }

    /// The value, unless the document is absent or deleted. `None` if the content is unusable.
    pub(crate) fn value(&mut self, key: &DocKey) -> Option<Option<Value>> {
        let open = self.cache.get_mut(key)?;
        let exists = open.record.as_ref().is_some_and(|record| !record.deleted);
        let document = open.content_mut()?;
        catch_unwind(AssertUnwindSafe(|| exists.then(|| document.value()))).ok()
    }

    /// `None` unless the document exists, its content is usable, and it has an integer there.
    pub(crate) fn integer_at(&mut self, key: &DocKey, pointer: &str) -> Option<i64> {
        let (_, document) = self.live_content(key)?;
        catch_unwind(AssertUnwindSafe(|| document.value_at(pointer))).ok()??.as_i64()
    }

    /// `None` unless the document exists and its content is ready.
    pub(crate) fn live_content(&mut self, key: &DocKey) -> Option<(&DocumentId, &mut D)> {
        self.cache
            .get_mut(key)
            .filter(|open| open.record.as_ref().is_some_and(|record| !record.deleted))?
            .named_content()
    }

    /// Call after a delete. Lists and feeds read no content, so a correction cannot wait for the next request.
    pub(crate) fn want_correction_if_revived(&mut self, key: DocKey) {
        let record = self.cache.get(&key).and_then(|open| open.record.as_ref());
        if let Some(id) = record.filter(|record| !record.deleted).map(|record| record.id.clone()) {
            self.push_waiter(key, &id, Waiter::Correct);
        }
    }

    /// `None` if the content is unusable.
    pub(crate) fn lineage(&mut self, key: &DocKey) -> Option<Lineage> {
        let document = self.content(key)?;
        catch_unwind(AssertUnwindSafe(|| document.lineage())).ok()
    }

    pub(crate) fn read(
        &mut self,
        store: &mut Store,
        key: DocKey,
        (id, options): (ReadId, ReadOptions),
        prepared: Option<Contents>,
        stats: &mut Stats,
    ) {
        let Some(open) = self.cache.get_mut(&key) else { return };
        let deleted = open.record.as_ref().is_some_and(|record| record.deleted);
        planted!(store.faults(), DeletedStillShown, let deleted = false);
        let answer = match open.record.as_ref().map(summary) {
            None => Err(ReadError::NotFound),
            Some(summary) if deleted => Err(ReadError::Gone { etag: summary.etag }),
            Some(summary) => {
                if let Some(Contents { value: Value::String(text), conflicts }) = &prepared {
                    let (json, is_conflict_free) = (text.clone().into_bytes(), conflicts.is_empty());
                    open.rendered = Some(Box::new(Rendered { json, is_conflict_free }));
                }
                let read = |document: &mut D| catch_unwind(AssertUnwindSafe(|| Contents::of(document, options)));
                match prepared.map(Ok).or_else(|| open.content_mut().map(read)) {
                    Some(Ok(Contents { value, mut conflicts })) => {
                        conflicts.retain(|_| options.conflicts);
                        Ok(DocumentView { summary, value, conflicts })
                    }
                    Some(Err(_)) => {
                        // The next request reloads the content.
                        stats.dropped("read panicked");
                        open.drop_content();
                        Err(ReadError::Unreadable)
                    }
                    None => Err(ReadError::Unreadable),
                }
            }
        };
        planted!(store.faults(), ReadUnsynced, return store.outbox.event(Event::Read(id, answer)));
        match open.pending_batch(store) {
            // The answer includes changes that are not durable yet.
            Some(batch) => {
                sometimes!("read waited");
                store.after(batch, Completion::Read { id, key, options, answer: Box::new(answer) });
            }
            None => store.outbox.event(Event::Read(id, answer)),
        }
    }

    /// The log must be in memory.
    pub(crate) fn append(
        &mut self,
        store: &mut Store,
        key: DocKey,
        (header, chunk): (&ChangeHeader, Bytes),
        quarantine: Option<Quarantine>,
        (origin, uptime_ms): (Origin, u64),
        stats: &mut Stats,
    ) -> Appended {
        let authored = origin == Origin::Here;
        let open = self.cache.get_mut(&key).expect("the gate has judged the change on an open document");
        open.drop_prepared();
        let log = open.log.as_mut().expect("the gate has judged the change on the log");
        let order = log.len();
        let demoted = log.push(header, quarantine);
        let effect = D::deadline_effect(&chunk);
        log.note_effect(effect);
        let quarantine = log.quarantined(order);
        let number = |count: usize| u32::try_from(count).unwrap_or(u32::MAX);
        let quarantined = number(demoted.len()) + u32::from(quarantine.is_some());
        stats.quarantined += u64::from(quarantined);
        let before = open.record.as_ref();
        let mut heads = log.heads();
        planted!(store.faults(), HeadsUnsorted, heads.sort_by_key(|head| log.index_of(head)));
        let (deleted, revived) = (log.is_deleted(), log.is_revived());
        planted!(store.faults(), DeleteBeatsEdit if revived, let deleted = true);
        planted!(store.faults(), DeletedByArrival, let deleted = header.kind == ChangeKind::Delete);
        planted!(store.faults(), RevivedKept if before.is_some_and(|record| record.revived), let revived = true);
        let headed = before.map_or(0, |record| record.heads.len());
        sometimes!("heads split", heads.len() > headed.max(1));
        sometimes!("heads joined", heads.len() < headed);
        sometimes!("deleted twice", deleted && heads.len() > 1);
        sometimes!("delete beside an edit", log.is_revived());
        let running =
            before.and_then(DocumentRecord::deadline).filter(|_| matches!(effect, DeadlineEffect::Continues(_)));
        let term = D::lifetime(&chunk).map(|lifetime| Term::new(header.hash, lifetime, uptime_ms).within(running));
        let record = DocumentRecord {
            id: open.id.clone(),
            heads,
            deleted,
            revived,
            sequence: store.next_sequence(),
            modified: header.wall.0,
            changes: number(order + 1),
            // The author's content has seen the whole log.
            verified: if authored { number(order + 1) } else { before.map_or(0, |record| record.verified) },
            quarantined: before.map_or(0, |record| record.quarantined) + quarantined,
            base: before.map(|record| record.base).unwrap_or_default(),
            terms: Terms::of(log, before.and_then(|record| record.terms.as_deref()), term.as_slice(), Some(uptime_ms)),
            expired: log.is_expired(),
        };
        let is_linear = headed <= 1 && record.heads.len() == 1 && record.quarantined == 0;
        if !is_linear || record.changes > 1 && !D::is_ordinary(&chunk) {
            store.note_tangled(key, &record);
        }
        store.extend(open.outdated_snapshots.drain(..));
        if D::COMPACTS && !authored && log.start() == record.base.changes as usize {
            // The whole log admits changes that a stored snapshot does not suffice for.
            store.extend(self.compaction.removals(key, order));
        }
        open.record = Some(record.clone());
        planted!(store.faults(), DisplacedShown, let demoted = Vec::new());
        if !demoted.is_empty() {
            sometimes!("displaced");
            // The content holds displaced changes and must be rebuilt. They may be local, so switch to new actors.
            open.drop_content();
            open.unapplied.retain(|(order, _)| !demoted.contains(order));
            store.renew_actors();
        }
        sometimes!("changed during trial", !authored && open.is_in_job());
        sometimes!("changed during load", !authored && open.awaits_rows());
        let in_use = !matches!(open.state(), State::Absent);
        planted!(store.faults(), ArrivedDuringTrial if open.is_in_job(), let in_use = false);
        if !authored && quarantine.is_none() && in_use {
            open.unapplied.push((order, chunk.clone()));
        }
        let order = number(order);
        planted!(store.faults(), OrderFromIndex, let order = store.index().record(&key).map_or(0, |record| record.changes));
        store.write(change_write(&key, order, quarantine, &chunk));
        Appended { record, chunk, origin }
    }

    /// `value` must be the document's value after this change.
    pub(crate) fn stage_appended(
        &mut self,
        store: &mut Store,
        key: DocKey,
        appended: Appended,
        value: Option<Rendered>,
    ) -> Etag {
        let Appended { record, chunk, origin } = appended;
        let etag = etag(&record.heads);
        let authored = matches!(origin, Origin::Here | Origin::Leaf).then_some(chunk);
        self.stage_with(store, key, (record, value), authored, origin);
        etag
    }

    /// Writes a record that no new change has caused, and removes the stored value.
    pub(crate) fn stage(&mut self, store: &mut Store, key: DocKey, record: DocumentRecord) {
        store.note_tangled(key, &record);
        self.stage_with(store, key, (record, None), None, Origin::Repair);
    }

    /// Writes a record, which enters the index once it is durable. `authored` is then pushed to the peers.
    fn stage_with(
        &mut self,
        store: &mut Store,
        key: DocKey,
        (record, value): (DocumentRecord, Option<Rendered>),
        authored: Option<Bytes>,
        origin: Origin,
    ) {
        let batch = store.write(record.write(&key));
        self.replace_value(store, key, &record, value);
        planted!(store.faults(), PushBeforePersist, push_early(store, &record, authored.clone()));
        store.then(Completion::Update { key, record: Box::new(record), authored, origin });
        if let Some(open) = self.cache.get_mut(&key) {
            open.batch = Some(batch);
        }
    }
}

fn unchanged(heads: &[ChangeHash]) -> Edited {
    Edited { etag: etag(heads), created: false, changed: false, held_by: 0, replicated: true }
}

/// Only for a planted bug.
fn push_early(store: &mut Store, record: &DocumentRecord, chunk: Option<Bytes>) {
    if let Some(chunk) = chunk {
        store.outbox.emit(Effect::Durable { authored: vec![(record.id.clone(), chunk)], edits: Vec::new() });
    }
}

fn may_edit(
    state: Option<&DocumentRecord>,
    edit: &Edit,
    precondition: &Precondition,
    recreates: bool,
) -> Result<(), EditError> {
    let current = state.filter(|record| !record.deleted).map(|record| etag(&record.heads));
    let matches = |wanted: &EtagMatch| match (wanted, &current) {
        (_, None) => false,
        (EtagMatch::Any, Some(_)) => true,
        (EtagMatch::OneOf(etags), Some(current)) => etags.contains(current),
    };
    if precondition.if_match.as_ref().is_some_and(|wanted| !matches(wanted))
        || precondition.if_none_match.as_ref().is_some_and(matches)
    {
        return Err(EditError::Precondition { current });
    }
    match (edit, state) {
        (Edit::Put(_), _) => Ok(()),
        (Edit::MergePatch(_) | Edit::Increment { .. }, _) if recreates => Ok(()),
        (_, Some(record)) if record.deleted => Err(EditError::Gone),
        (Edit::Delete | Edit::JsonPatch(_), None) => Err(EditError::NotFound),
        (Edit::Delete | Edit::JsonPatch(_) | Edit::MergePatch(_) | Edit::Increment { .. }, _) => Ok(()),
    }
}
