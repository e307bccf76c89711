//! The three ways into a log: a peer's change, a client's edit, and a replay. All end in [`Replica::append`].

use bytes::Bytes;
use serde_json::Value;

use super::Replica;
use super::job::Work;
use super::values::ValueSource;
use crate::api::{EditError, EditId, EditOptions, EditRequest, Edited, Etag, Event, Precondition};
use crate::config::RECENT;
use crate::documents::{
    Authored, ChangeHeader, ChangeKind, Document, DocumentId, Edit, Lineage, Plan, Quarantine, Signature,
};
use crate::faults::planted;
use crate::replication::leaf;
use crate::replication::open::admit::Admission;
use crate::replication::open::edit::{Attribution, Made, Renewal};
use crate::replication::open::queue::{Incoming, Task};
use crate::replication::recovery::late;
use crate::replication::recovery::replay::{Progress, Target};
use crate::replication::store::author::is_system;
use crate::replication::store::base::is_part;
use crate::replication::store::batch::{Completion, Origin};
use crate::replication::store::outbox::{DurableEdit, Ticket};
use crate::replication::store::records::DocKey;
use crate::stats::Stats;
use crate::time::{Instant, Wall};

impl<D: Document> Replica<D> {
    /// Only an unconditional overwrite can replace a document that has lost changes.
    pub(crate) fn replaces_loss(&self, key: &DocKey, edit: &Edit, precondition: &Precondition) -> bool {
        let replaces = matches!(edit, Edit::Put(_) | Edit::Delete) && *precondition == Precondition::default();
        replaces && self.recovery.healing.is_lost(key)
    }

    /// Returns false if the change must wait for more of the log.
    pub(super) fn admit(&mut self, key: DocKey, incoming: Incoming, now: Instant, stats: &mut Stats) -> bool {
        if is_part(&incoming.chunk) {
            let (recovery, mut cx) = self.recovery();
            recovery.admit_part(&mut cx, key, &incoming, stats);
            return true;
        }
        let Ok(header) = D::header(&incoming.chunk) else {
            stats.dropped("malformed change");
            self.store.outbox.delivered(incoming.ticket, 1, false);
            return true;
        };
        planted!(self.store.faults(), TombstoneDropped if self.skip_delete(&header, incoming.ticket), return true);
        let (recovery, mut cx) = self.recovery();
        if cx.open.get(&key).is_some_and(|open| cx.retained.is_purged(open.id().scope(), &header.actor)) {
            recovery.refuse_purged(&mut cx, key, (&header.actor, &incoming), stats);
            return true;
        }
        let may_reuse_name = late::may_reuse_name(&cx, &key, &incoming);
        match self.open.admit(&mut self.store, key, (header, incoming), may_reuse_name, now, stats) {
            Admission::Handled => {}
            Admission::Blocked => return false,
            Admission::Store(header, Incoming { chunk, ticket, origin, .. }, quarantine) => {
                self.append(key, (&header, chunk), quarantine, (origin, ValueSource::Change), now, stats);
                self.open.on_stored(&mut self.store, key, ticket, origin);
            }
        }
        true
    }

    /// Only for a planted bug: acknowledges a delete without storing it.
    fn skip_delete(&mut self, header: &ChangeHeader, ticket: Option<Ticket>) -> bool {
        let ticket = ticket.filter(|_| header.kind == ChangeKind::Delete);
        self.store.outbox.delivered(ticket, 1, true);
        ticket.is_some()
    }

    pub(super) fn perform_edit(
        &mut self,
        key: DocKey,
        id: EditId,
        (request, options, plan): (EditRequest, EditOptions, Option<Plan>),
        (wall, clock, now): (Wall, Option<Wall>, Instant),
        stats: &mut Stats,
    ) {
        let EditRequest { document: name, edit, precondition, replicas, timeout } = request;
        let EditOptions { editor: by, key: once, ttl, recreates, reports_total } = options;
        let (faults, once) = (self.store.faults(), plan.as_ref().map_or(once, Plan::key));
        planted!(faults, IfMatchIgnored, let precondition = Precondition { if_match: None, ..precondition });
        planted!(faults, PatchCutShort, let edit = without_last_operation(edit));
        planted!(faults, PatchCutShort, let plan = None);
        let is_damaged = self.index().is_hidden(&key);
        if is_damaged && !self.replaces_loss(&key, &edit, &precondition) {
            return self.store.outbox.event(Event::Edited(id, Err(EditError::Unreadable)));
        }
        let by = Attribution {
            wall,
            editor: by.as_ref(),
            key: once,
            replays: None,
            renewal: Renewal::Requested(ttl, clock),
            plan: plan.as_ref(),
        };
        let made =
            self.open.first_attempt(&self.store, &key, &edit, (by.editor, once)).transpose().unwrap_or_else(|| {
                self.open.check_edit(&self.store, &key, &edit, &precondition, recreates)?;
                let source = ValueSource::Content { is_recent: self.store.is_recent(&key, now, RECENT) };
                self.make_edit((key, &name), &edit, by, source, now, stats)
            });
        if is_damaged && matches!(made, Ok(_) | Err(EditError::NotFound | EditError::Gone)) {
            let (recovery, mut cx) = self.recovery();
            recovery.healing.end(&mut cx, key);
            self.open.push_task(key, &name, Task::RewriteRecord);
        }
        match made {
            Ok(edited) => {
                if let (Edit::Increment { pointer, .. }, true) = (&edit, reports_total) {
                    self.totals.extend(self.open.integer_at(&key, pointer).map(|total| (id, total)));
                }
                let edited = Edited { replicated: replicas == 0, ..edited };
                self.open.answer_when_durable(
                    &mut self.store,
                    &key,
                    DurableEdit { id, edited, document: name, replicas, timeout },
                );
            }
            Err(error @ (EditError::NotFound | EditError::Gone)) if is_damaged => {
                self.store.then(Completion::Absent { id, error });
            }
            Err(error) => self.store.outbox.event(Event::Edited(id, Err(error))),
        }
        if let Some(plan) = plan {
            self.hand_off(key, Work::Drop(edit, Box::new(plan)));
        }
    }

    pub(crate) fn take_total(&mut self, id: EditId) -> Option<i64> {
        self.totals.remove(&id)
    }

    pub(super) fn make_edit(
        &mut self,
        (key, name): (DocKey, &DocumentId),
        edit: &Edit,
        Attribution { wall, editor, key: once, replays, renewal, plan }: Attribution<'_>,
        source: ValueSource,
        now: Instant,
        stats: &mut Stats,
    ) -> Result<Edited, EditError> {
        let author = self.store.author();
        let actor = leaf::actor(author, name, self.open.log(&key))
            .or_else(|| self.retained.numbered_actor(&self.store, &self.open, &key))
            .unwrap_or_else(|| author.hashed_actor(name, self.store.faults()));
        let record = self.open.get(&key).and_then(|open| open.record());
        let (lifetime, renews) = renewal.resolve(record, self.retained.uptime_ms(now));
        let editor = author.editor_of(name, editor);
        let (faults, is_system) = (self.store.faults_of_edits(name), is_system(name.collection()));
        let keeps_deadline = self.marks_kept_deadlines && !self.is_cluster_earlier && renewal.is_silent() && !is_system;
        planted!(faults, PatchRemovesDeadline, let keeps_deadline = false);
        let by = Signature {
            actor: &actor,
            wall,
            editor,
            key: once,
            replays,
            lifetime,
            renews,
            keeps_deadline,
            plan,
            faults,
        };
        let Made { mut edited, changes, is_applied } = self.open.edit(&key, by, edit, stats)?;
        let mut changes = changes.into_iter().peekable();
        while let Some(Authored { chunk, header }) = changes.next() {
            let source = if changes.peek().is_none() && is_applied { source } else { ValueSource::Nowhere };
            self.open.check_own(&key, &header, stats)?;
            self.leaf.note_unsent(&mut self.store, &self.open, key, header.hash);
            edited.etag = self.append(key, (&header, chunk.clone()), None, (Origin::Here, source), now, stats);
            if !is_applied {
                self.open.apply_later(&key, chunk);
            }
            self.retained.on_actor_used(name.scope(), &actor);
        }
        Ok(edited)
    }

    /// Replays an unplaced edit, or compares it with the document.
    pub(super) fn place(&mut self, key: DocKey, number: u64, now: Instant, stats: &mut Stats) {
        let (recovery, cx) = self.recovery();
        let Some(placement) = recovery.unplaced.begin_placing(&cx, key, number) else { return };
        let progress = placement.replay(&mut Replayed { replica: self, key, id: placement.document(), now, stats });
        let (recovery, mut cx) = self.recovery();
        match progress {
            Progress::Paused(pause) => recovery.unplaced.pause(cx.store, key, &placement, pause),
            Progress::Done(outcome) => recovery.unplaced.end_placing(&mut cx, key, placement, &outcome),
        }
    }

    fn append(
        &mut self,
        key: DocKey,
        (header, chunk): (&ChangeHeader, Bytes),
        quarantine: Option<Quarantine>,
        (origin, source): (Origin, ValueSource),
        now: Instant,
        stats: &mut Stats,
    ) -> Etag {
        let uptime_ms = self.retained.uptime_ms(now);
        let appended = self.open.append(&mut self.store, key, (header, chunk), quarantine, (origin, uptime_ms), stats);
        if appended.is_renewal() {
            self.retained.on_renewed(now);
        }
        self.retained.on_appended(key, header);
        if header.kind == ChangeKind::Delete {
            self.open.want_replays_of_tombstone(key, origin);
            self.open.want_correction_if_revived(key);
        }
        // A healed document must be unhidden before its record is durable, or the change feed would skip it.
        let (recovery, mut cx) = self.recovery();
        recovery.healing.on_appended(&mut cx, key, &header.hash);
        let value = self.value_with(&key, appended.chunk(), source, stats);
        self.open.stage_appended(&mut self.store, key, appended, value)
    }
}

/// The document of a replay.
struct Replayed<'a, D> {
    replica: &'a mut Replica<D>,
    key: DocKey,
    id: &'a DocumentId,
    now: Instant,
    stats: &'a mut Stats,
}

impl<D: Document> Target for Replayed<'_, D> {
    fn read(&mut self) -> Option<(Option<Value>, Lineage)> {
        self.replica.open.value(&self.key).zip(self.replica.open.lineage(&self.key))
    }

    fn write(&mut self, edit: &Edit, by: Attribution<'_>) -> bool {
        let Self { replica, key, id, now, stats } = self;
        let first = replica.open.first_attempt(&replica.store, key, edit, (by.editor, by.key));
        first.is_ok_and(|first| {
            first.is_some() || replica.make_edit((*key, id), edit, by, ValueSource::Nowhere, *now, stats).is_ok()
        })
    }
}

/// Only for a planted bug.
fn without_last_operation(mut edit: Edit) -> Edit {
    if let Edit::JsonPatch(Value::Array(operations)) = &mut edit {
        operations.pop();
    }
    edit
}
