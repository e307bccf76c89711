//! Edits and reads of loaded documents.

use std::panic::{AssertUnwindSafe, catch_unwind};

use bytes::Bytes;

use super::batch::Completion;
use super::index::{etag, summary};
use super::maintenance::Task;
use super::open::{Content, Origin};
use super::records::{DocKey, DocumentRecord, change_write};
use super::replica::{DurableEdit, Effect, Replica};
use crate::api::{
    DocumentView, EditError, EditId, EditRequest, Edited, Etag, EtagMatch, Precondition, ReadError, ReadId,
};
use crate::documents::gate::{Judgement, judge};
use crate::documents::lineage::ReplayRecord;
use crate::documents::{
    Actor, Authored, ChangeHeader, ChangeKind, Document, DocumentId, Edit, EditRefused, Editor, IdempotencyKey,
    Quarantine, Signature,
};
use crate::faults::planted;
use crate::identity::{Boot, ChangeHash};
use crate::sometimes;
use crate::stats::Stats;
use crate::time::Wall;

/// A [`Signature`] before the replica has chosen its actor.
#[derive(Clone, Copy)]
pub(super) struct Attribution<'a> {
    pub(super) wall: Wall,
    pub(super) editor: Option<&'a Editor>,
    pub(super) key: Option<IdempotencyKey>,
    pub(super) replays: Option<&'a ReplayRecord>,
}

impl<D: Document> Replica<D> {
    pub(super) fn perform_edit(
        &mut self,
        key: DocKey,
        id: EditId,
        (request, by, once): (EditRequest, Option<Editor>, Option<IdempotencyKey>),
        wall: Wall,
        stats: &mut Stats,
    ) {
        let EditRequest { document: name, edit, precondition, replicas, timeout } = request;
        planted!(self.faults, IfMatchIgnored, let precondition = Precondition { if_match: None, ..precondition });
        planted!(self.faults, PatchCutShort, let edit = without_last_operation(edit));
        // Only an unconditional overwrite can replace a document that lost changes.
        let is_damaged = self.index.is_hidden(&key);
        let replaces = matches!(edit, Edit::Put(_) | Edit::Delete) && precondition == Precondition::default();
        if is_damaged && !(replaces && self.is_lost(&key)) {
            self.answer_edit(id, Err(EditError::Unreadable));
            return;
        }
        let before = self.open.get(&key).and_then(|open| open.state().cloned());
        planted!(self.faults, PreconditionOnIndex, let before = self.index.record(&key));
        let made = self.first_attempt(&key, &edit, by.as_ref(), once).transpose().unwrap_or_else(|| {
            may_edit(before.as_ref(), &edit, &precondition)?;
            self.make_edit(
                key,
                &name,
                &edit,
                Attribution { wall, editor: by.as_ref(), key: once, replays: None },
                stats,
            )
        });
        if is_damaged && matches!(made, Ok(_) | Err(EditError::NotFound | EditError::Gone)) {
            self.end_damage(key);
            self.open.touch(key, &name).tasks.push_back(Task::RewriteRecord);
        }
        match made {
            Ok(edited) => {
                let edited = Edited { replicated: replicas == 0, ..edited };
                self.answer_when_durable(
                    key,
                    DurableEdit { id, edited, scope: name.scope().clone(), replicas, timeout },
                );
            }
            Err(error) => self.answer_edit(id, Err(error)),
        }
    }

    /// Answers a retry, whose preconditions the first attempt has already passed.
    pub(super) fn first_attempt(
        &self,
        key: &DocKey,
        edit: &Edit,
        by: Option<&Editor>,
        once: Option<IdempotencyKey>,
    ) -> Result<Option<Edited>, EditError> {
        let (Some(once), Some(open)) = (once, self.open.get(key)) else { return Ok(None) };
        let (Content::Ready(document), Some(record)) = (&open.content, &open.record) else { return Ok(None) };
        let is_repeated = document.has_applied(edit, self.leaf.editor_of(&open.id).or(by), once)?;
        Ok(is_repeated.then(|| unchanged(&record.heads)))
    }

    pub(super) fn make_edit(
        &mut self,
        key: DocKey,
        name: &DocumentId,
        edit: &Edit,
        Attribution { wall, editor, key: once, replays }: Attribution<'_>,
        stats: &mut Stats,
    ) -> Result<Edited, EditError> {
        let actor = self.leaf_actor(&key, name).or_else(|| self.numbered_actor(&key, name));
        let actor = actor.unwrap_or_else(|| self.hashed_actor(name));
        let by = Signature { actor: &actor, wall, editor: self.leaf.editor_of(name).or(editor), key: once, replays };
        let Some(open) = self.open.get_mut(&key) else { return Err(EditError::Busy) };
        let Content::Ready(document) = &mut open.content else { return Err(EditError::Busy) };
        let created = open.record.as_ref().is_none_or(|record| record.deleted);
        sometimes!("recreated", created && open.record.is_some());
        let Ok(made) = catch_unwind(AssertUnwindSafe(|| document.edit_signed(by, edit, created))) else {
            // The content is undefined after a panic.
            stats.dropped("edit panicked");
            open.content = Content::Absent;
            return Err(EditError::Unreadable);
        };
        let mut edited = unchanged(open.record.as_ref().map_or(&[], |record| &record.heads));
        for authored in made? {
            edited = Edited { etag: self.author(key, authored, stats)?, created, changed: true, ..edited };
            if let Some(state) = self.retained.scopes.get_mut(name.scope()) {
                state.actors.note_used(&actor);
            }
        }
        Ok(edited)
    }

    fn hashed_actor(&self, name: &DocumentId) -> Actor {
        let boot = self.author.boot;
        planted!(self.faults, ActorReused, let boot = Boot([0; 16]));
        planted!(self.faults, ActorShared, let name = &without_key(name));
        Actor::new(self.author.node, &boot, name, self.generation)
    }

    /// Stages a local change if it passes the same gate as on peers.
    fn author(&mut self, key: DocKey, authored: Authored, stats: &mut Stats) -> Result<Etag, EditError> {
        let Authored { chunk, header } = authored;
        let Some(open) = self.open.get_mut(&key) else { return Err(EditError::Busy) };
        let Some(log) = &open.log else { return Err(EditError::Busy) };
        if !matches!(judge(log, &header), Judgement::Admit) {
            // The content now holds a change that peers would reject.
            stats.dropped("own change refused by the gate");
            open.content = Content::Absent;
            return Err(EditRefused::TooLarge.into());
        }
        self.note_unsent(key, header.hash);
        Ok(self.append(key, &header, chunk, None, Origin::Here, stats))
    }

    fn answer_when_durable(&mut self, key: DocKey, edit: DurableEdit) {
        let batch = self.open.get(&key).and_then(|open| open.batch).filter(|batch| self.batches.is_pending(*batch));
        planted!(self.faults, AckBeforePersist, let batch = None);
        match batch {
            Some(batch) => self.batches.after(batch, Completion::Edit(edit)),
            None => self.effects.push_back(Effect::Durable { authored: Vec::new(), edits: vec![edit] }),
        }
    }

    pub(super) fn perform_read(&mut self, key: DocKey, id: ReadId, conflicts: bool, stats: &mut Stats) {
        let Some(open) = self.open.get_mut(&key) else { return };
        let deleted = open.record.as_ref().is_some_and(|record| record.deleted);
        planted!(self.faults, DeletedStillShown, let deleted = false);
        let answer = match (&open.record, &mut open.content) {
            (None, _) => Err(ReadError::NotFound),
            (Some(record), _) if deleted => Err(ReadError::Gone { etag: etag(&record.heads) }),
            (Some(record), Content::Ready(document)) => {
                let read = || (document.value(), if conflicts { document.conflicts() } else { Vec::new() });
                match catch_unwind(AssertUnwindSafe(read)) {
                    Ok((value, conflicts)) => Ok(DocumentView { summary: summary(record), value, conflicts }),
                    Err(_) => {
                        // The next request reloads the content.
                        stats.dropped("read panicked");
                        open.content = Content::Absent;
                        Err(ReadError::Unreadable)
                    }
                }
            }
            (Some(_), Content::Absent | Content::InJob(_)) => Err(ReadError::Unreadable),
        };
        planted!(self.faults, ReadUnsynced, return self.answer_read(id, answer));
        match open.batch.filter(|batch| self.batches.is_pending(*batch)) {
            // The answer includes changes that are not durable yet.
            Some(batch) => {
                sometimes!("read waited");
                self.batches.after(batch, Completion::Read { id, key, conflicts, answer: Box::new(answer) });
            }
            None => self.answer_read(id, answer),
        }
    }

    /// Adds a change to the log and the open batch.
    pub(super) fn append(
        &mut self,
        key: DocKey,
        header: &ChangeHeader,
        chunk: Bytes,
        quarantine: Option<Quarantine>,
        origin: Origin,
        stats: &mut Stats,
    ) -> Etag {
        let authored = origin == Origin::Here;
        let Some(open) = self.open.get_mut(&key) else { return etag(&[]) };
        let Some(log) = &mut open.log else { return etag(&[]) };
        let order = log.len();
        let demoted = log.push(header, quarantine);
        let quarantine = log.quarantined(order);
        self.sequence += 1;
        let number = |count: usize| u32::try_from(count).unwrap_or(u32::MAX);
        let quarantined = number(demoted.len()) + u32::from(quarantine.is_some());
        stats.quarantined += u64::from(quarantined);
        let before = open.record.as_ref();
        let mut heads = log.heads();
        planted!(self.faults, HeadsUnsorted, heads.sort_by_key(|head| log.index_of(head)));
        let (deleted, revived) = (log.is_deleted(), log.is_revived());
        planted!(self.faults, DeleteBeatsEdit if revived, let deleted = true);
        planted!(self.faults, DeletedByArrival, let deleted = header.kind == ChangeKind::Delete);
        planted!(self.faults, RevivedKept if before.is_some_and(|record| record.revived), let revived = true);
        let headed = before.map_or(0, |record| record.heads.len());
        sometimes!("heads split", heads.len() > headed.max(1));
        sometimes!("heads joined", heads.len() < headed);
        sometimes!("deleted twice", deleted && heads.len() > 1);
        sometimes!("delete beside an edit", log.is_revived());
        let record = DocumentRecord {
            id: open.id.clone(),
            heads,
            deleted,
            revived,
            sequence: self.sequence,
            modified: header.wall.0,
            changes: number(order + 1),
            // The author's content has seen the whole log.
            verified: if authored { number(order + 1) } else { before.map_or(0, |record| record.verified) },
            quarantined: before.map_or(0, |record| record.quarantined) + quarantined,
            base: before.map(|record| record.base).unwrap_or_default(),
        };
        self.batches.extend(open.outdated_snapshots.drain(..));
        if D::COMPACTS && !authored && log.start() == record.base.changes as usize {
            // The whole log admits changes that a stored snapshot does not suffice for.
            self.batches.extend(self.compaction.removals(key, order));
        }
        if let Some(trim) = self.trim.as_mut().filter(|trim| trim.key == key) {
            trim.note_appended(header);
        }
        open.record = Some(record.clone());
        planted!(self.faults, DisplacedShown, let demoted = Vec::new());
        if !demoted.is_empty() {
            sometimes!("displaced");
            // The content holds displaced changes and must be rebuilt. They may be local, so switch to new actors.
            open.content = Content::Absent;
            open.unapplied.retain(|(order, _)| !demoted.contains(order));
            self.generation += 1;
        }
        sometimes!("changed during trial", !authored && matches!(open.content, Content::InJob(_)));
        sometimes!("changed during load", !authored && open.load.is_some());
        let in_use = open.load.is_some() || !matches!(open.content, Content::Absent);
        planted!(self.faults, ArrivedDuringTrial if matches!(open.content, Content::InJob(_)), let in_use = false);
        if !authored && quarantine.is_none() && in_use {
            open.unapplied.push((order, chunk.clone()));
        }
        let etag = etag(&record.heads);
        let order = number(order);
        planted!(self.faults, OrderFromIndex, let order = self.index.record(&key).map_or(0, |record| record.changes));
        self.batches.write(change_write(&key, order, quarantine, &chunk));
        self.note_restored(key, &header.hash);
        self.stage(key, record, (authored || origin == Origin::Leaf).then_some(chunk), origin);
        etag
    }

    pub(super) fn stage(&mut self, key: DocKey, record: DocumentRecord, authored: Option<Bytes>, origin: Origin) {
        let batch = self.batches.write(record.write(&key));
        planted!(self.faults, PushBeforePersist, self.effects.extend(early_push(&record, authored.clone())));
        self.batches.then(Completion::Update { key, record: Box::new(record), authored, origin });
        if let Some(open) = self.open.get_mut(&key) {
            open.batch = Some(batch);
        }
    }
}

fn unchanged(heads: &[ChangeHash]) -> Edited {
    Edited { etag: etag(heads), created: false, changed: false, held_by: 0, replicated: true }
}

/// Only for a planted bug.
fn early_push<D>(record: &DocumentRecord, chunk: Option<Bytes>) -> Option<Effect<D>> {
    Some(Effect::Durable { authored: vec![(record.id.clone(), chunk?)], edits: Vec::new() })
}

/// Only for a planted bug.
fn without_last_operation(mut edit: Edit) -> Edit {
    if let Edit::JsonPatch(serde_json::Value::Array(operations)) = &mut edit {
        operations.pop();
    }
    edit
}

/// Only for a planted bug.
fn without_key(id: &DocumentId) -> DocumentId {
    DocumentId::from_parts(id.scope().clone(), id.collection().into(), "".into())
}

fn may_edit(state: Option<&DocumentRecord>, edit: &Edit, precondition: &Precondition) -> Result<(), EditError> {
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
        (_, Some(record)) if record.deleted => Err(EditError::Gone),
        (Edit::Delete | Edit::JsonPatch(_), None) => Err(EditError::NotFound),
        (Edit::Delete | Edit::JsonPatch(_) | Edit::MergePatch(_) | Edit::Increment { .. }, _) => Ok(()),
    }
}
