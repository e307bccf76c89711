//! The ways into the log of an open document. All end in [`Replica::append`], and all that this node writes passes
//! `make_edit` first.
//!
//! | Way | Entry point | Then |
//! |---|---|---|
//! | a peer's change | `admit` | `append`, unless the change is refused or must wait |
//! | a client's edit | `perform_edit` | `make_checked_edit` and `make_edit` |
//! | a key record, or an edit with an outdated base | `perform_edit` | [`drafts`](super::drafts) and `make_edit` |
//! | the replay of late edits | `replay_unplaced` | `make_edit`, for each change that it writes |
//! | a [correction](super::corrections) | `correct` | `make_edit` |

use std::sync::Arc;

use serde_json::Value;

use super::Replica;
use super::job::Work;
use super::values::ValueSource;
use crate::api::{EditBase, EditError, EditId, EditRequest, Edited, Etag, Event, Precondition};
use crate::config::RECENT;
use crate::documents::replay::{ReplayDestination, ReplayWrite};
use crate::documents::{
    Actor, Authored, AutomergeDocument, ChangeHeader, ChangeKind, Document, DocumentId, Edit, KEY_RECORD_OPS, Plan,
    Signature, Ttl,
};
use crate::faults::planted;
use crate::replication::leaf;
use crate::replication::open::admit::{Admission, Arrival};
use crate::replication::open::append::NewChange;
use crate::replication::open::edit::{Attribution, LocalEdit};
use crate::replication::open::queue::{Incoming, QueuedEdit, Task};
use crate::replication::open::renewal::{Renewal, ResolvedRenewal};
use crate::replication::recovery::late;
use crate::replication::store::author::is_system;
use crate::replication::store::base::is_part;
use crate::replication::store::batch::{Completion, Origin};
use crate::replication::store::outbox::{DurableEdit, Ticket};
use crate::replication::store::records::{DocKey, DocumentRecord};
use crate::stats::Stats;
use crate::time::{Instant, Wall};

/// An edit that this node is to write: a client's, a correction, or a step of a replay.
#[derive(Clone, Copy)]
pub(super) struct EditInput<'a> {
    pub(super) key: DocKey,
    pub(super) document: &'a DocumentId,
    pub(super) edit: &'a Edit,
    pub(super) by: Attribution<'a>,
    /// Where the stored value after the edit's last change can come from.
    pub(super) source: ValueSource,
}

impl<D: Document> Replica<D> {
    /// Whether the edit replaces a document that has lost changes. Only an unconditional overwrite or delete can,
    /// because it does not depend on what was lost.
    pub(crate) fn replaces_loss(&self, key: &DocKey, edit: &Edit, precondition: &Precondition) -> bool {
        let replaces = matches!(edit, Edit::Put(_) | Edit::Delete) && *precondition == Precondition::default();
        replaces && self.recovery.healing.is_lost(key)
    }

    /// Stores or refuses a peer's change. Returns false if the change must wait until more of the log is loaded.
    pub(super) fn admit(&mut self, key: DocKey, incoming: Incoming, now: Instant, stats: &mut Stats) -> bool {
        // A peer's base snapshot arrives in parts, which travel like changes.
        if is_part(&incoming.chunk) {
            let (recovery, mut cx) = self.recovery();
            recovery.admit_part(&mut cx, key, &incoming, stats);
            return true;
        }

        let Ok(header) = D::header(&incoming.chunk) else {
            stats.dropped("malformed change");
            self.store.outbox.fail_item(incoming.ticket);
            return true;
        };
        planted!(self.store.faults(), TombstoneDropped if self.skip_delete(&header, incoming.ticket), return true);

        // A change of a purged actor would bring a deleted document back.
        let (recovery, mut cx) = self.recovery();
        if cx.open.get(&key).is_some_and(|open| cx.retained.is_purged(open.id().scope(), &header.actor)) {
            recovery.refuse_purged(&mut cx, key, &header.actor, &incoming, stats);
            return true;
        }

        // The sender may have purged this document and created another with its name. The two must not merge.
        let may_reuse_name = late::may_reuse_name(&cx, &key, &incoming);
        match self.open.admit(&mut self.store, key, Arrival { header, incoming, may_reuse_name }, now, stats) {
            Admission::Handled => {}
            Admission::Blocked => return false,
            Admission::Store(header, Incoming { chunk, ticket, origin, .. }, quarantine) => {
                let change = NewChange { header: &header, chunk, quarantine, origin };
                self.append(key, change, ValueSource::Nowhere, now, stats);
                self.open.on_stored(&mut self.store, key, ticket, origin);
            }
        }
        true
    }

    /// Only for a planted bug: acknowledges a delete without storing it.
    fn skip_delete(&mut self, header: &ChangeHeader, ticket: Option<Ticket>) -> bool {
        if header.kind != ChangeKind::Delete {
            return false;
        }
        self.store.outbox.complete_item(ticket);
        ticket.is_some()
    }

    /// Serves a client's edit, whose content is ready. A job may have prepared a `plan` for it.
    pub(super) fn perform_edit(
        &mut self,
        key: DocKey,
        queued: QueuedEdit,
        plan: Option<Plan>,
        now: Instant,
        stats: &mut Stats,
    ) {
        let QueuedEdit { id, request, options, wall, clock, .. } = queued;
        let EditRequest { document, edit, precondition, replicas, timeout } = Arc::unwrap_or_clone(request);
        let idempotency_key = plan.as_ref().map_or(options.key, Plan::key);
        let faults = self.store.faults();
        planted!(faults, IfMatchIgnored, let precondition = Precondition { if_match: None, ..precondition });
        planted!(faults, PatchCutShort, let edit = without_last_operation(edit));
        planted!(faults, PatchCutShort, let plan = None);

        let is_damaged = self.index().is_hidden(&key);
        if is_damaged && (options.base.is_some() || !self.replaces_loss(&key, &edit, &precondition)) {
            return self.store.outbox.event(Event::Edited(id, Err(EditError::Unreadable)));
        }

        let by = Attribution {
            wall,
            editor: options.editor.as_ref(),
            key: idempotency_key,
            replays: None,
            renewal: Renewal::Requested(options.ttl, clock),
            plan: plan.as_ref(),
            horizon: options.horizon.as_deref(),
            base: options.base.as_ref(),
        };
        let source = ValueSource::Content { is_recent: self.store.is_recent(&key, now, RECENT) };
        let input = EditInput { key, document: &document, edit: &edit, by, source };
        let result = self.make_checked_edit(input, &precondition, options.recreates, now, stats);

        // The client has replaced what was lost, even with a delete that has found nothing to delete.
        let ends_damage = is_damaged && matches!(result, Ok(_) | Err(EditError::NotFound | EditError::Gone));
        if ends_damage {
            let (recovery, mut cx) = self.recovery();
            recovery.healing.end(&mut cx, key);
            self.open.push_task(key, &document, Task::RewriteRecord);
        }

        match result {
            Ok(edited) => {
                // In a version other than the client's, the pointer can lead to another number.
                let is_clients_version = match &options.base {
                    None => true,
                    Some(EditBase::Present(_)) => edited.changed,
                    Some(EditBase::Earlier(_)) => false,
                };
                if options.reports_total && is_clients_version {
                    self.keep_total(&key, id, &edit);
                }
                let edited = Edited { replicated: replicas == 0, ..edited };
                let durable = DurableEdit { id, edited, document, replicas, timeout };
                self.open.answer_when_durable(&mut self.store, &key, durable);
            }
            // This error waits until the end of the damage is durable.
            Err(error) if ends_damage => self.store.then(Completion::Absent { id, error }),
            Err(error) => self.store.outbox.event(Event::Edited(id, Err(error))),
        }

        // A request that needed a plan is large, so another thread frees its memory.
        if let Some(plan) = plan {
            self.hand_off(key, Work::Drop(edit, Box::new(plan)));
        }
    }

    /// Writes a client's edit, unless it is a retry or fails its precondition.
    fn make_checked_edit(
        &mut self,
        input: EditInput<'_>,
        precondition: &Precondition,
        recreates: bool,
        now: Instant,
        stats: &mut Stats,
    ) -> Result<Edited, EditError> {
        if let Some(edited) = self.open.answer_to_retry(&self.store, &input.key, input.edit, input.by)? {
            return Ok(edited);
        }
        self.open.check_edit(&self.store, &input.key, input.edit, precondition, recreates, input.by)?;
        if let Some(EditBase::Earlier(branch)) = input.by.base {
            return self.replay_branch(input, branch, now, stats);
        }

        // Any change after a delete would undo it, so its key goes first.
        if *input.edit == Edit::Delete {
            self.record_key(input, input.by.wall, now, stats)?;
        }
        let mut edited = self.make_edit(input, now, stats)?;

        // With a base, a retry would edit the same version, and so have no effect either.
        let could_undo_later_write = !edited.changed && input.by.base.is_none() && !input.edit.is_empty();
        if could_undo_later_write && let Some(etag) = self.record_key(input, self.modified(&input.key), now, stats)? {
            edited.etag = etag;
        }
        Ok(edited)
    }

    /// Keeps the counter's value after an increment, for [`Replica::take_total`].
    fn keep_total(&mut self, key: &DocKey, id: EditId, edit: &Edit) {
        if let Edit::Increment { pointer, .. } = edit
            && let Some(total) = self.open.integer_at(key, pointer)
        {
            self.totals.insert(id, total);
        }
    }

    /// The value of the counter after this increment, if the edit has asked for it.
    pub(crate) fn take_total(&mut self, id: EditId) -> Option<i64> {
        self.totals.remove(&id)
    }

    /// Turns an edit into changes, and appends them. Their `Signature` is the metadata that they record.
    ///
    /// The content usually holds the changes at once. A change that is slow to apply is left to a job.
    pub(super) fn make_edit(
        &mut self,
        input: EditInput<'_>,
        now: Instant,
        stats: &mut Stats,
    ) -> Result<Edited, EditError> {
        let EditInput { key, document, edit, by, source } = input;
        let actor = self.choose_actor(&key, document);
        let record = self.open.get(&key).and_then(|open| open.record());
        let ResolvedRenewal { lifetime, renews } = by.renewal.resolve(record, self.retained.uptime_ms(now));
        let signature = Signature {
            actor: &actor,
            wall: by.wall,
            editor: self.store.author().editor_of(document, by.editor),
            key: by.key,
            replays: by.replays,
            lifetime,
            renews,
            keeps_deadline: self.records_deadline_as_kept(document, by.renewal),
            plan: by.plan,
            horizon: by.horizon,
            has_base: by.base.is_some(),
            faults: self.store.faults_of_edits(document),
        };
        let LocalEdit { mut edited, changes, is_applied } = self.open.edit(&key, signature, edit, stats)?;

        let mut changes = changes.into_iter().peekable();
        while let Some(Authored { chunk, header }) = changes.next() {
            self.open.check_own(&key, &header, stats)?;
            self.leaf.note_unsent(&mut self.store, &self.open, key, header.hash);

            // The content shows the value after the last change only, and only if that is applied.
            let content_matches = is_applied && changes.peek().is_none();
            let source = if content_matches { source } else { ValueSource::Nowhere };
            let change = NewChange { header: &header, chunk: chunk.clone(), quarantine: None, origin: Origin::Here };
            edited.etag = self.append(key, change, source, now, stats);

            if !is_applied {
                self.open.apply_later(&key, chunk);
            }
            self.retained.on_actor_used(document.scope(), &actor);
        }
        Ok(edited)
    }

    /// Chooses the actor of a local edit. The first kind that applies wins:
    ///
    /// 1. A leaf has its own kind for the documents that it syncs.
    /// 2. A node that purges numbers its actors, so that ranges can describe the purged ones.
    /// 3. Any other node derives the actor by hashing.
    fn choose_actor(&mut self, key: &DocKey, document: &DocumentId) -> Actor {
        let author = self.store.author();
        leaf::actor(author, document, self.open.log(key))
            .or_else(|| self.retained.numbered_actor(&self.store, &self.open, key))
            .unwrap_or_else(|| author.hashed_actor(document, self.store.faults()))
    }

    /// Whether the change says that it keeps the deadline. Without that or a lifetime, it removes a concurrent
    /// deadline.
    pub(super) fn records_deadline_as_kept(&self, document: &DocumentId, renewal: Renewal) -> bool {
        planted!(self.store.faults(), PatchRemovesDeadline, return false);
        // An earlier release would not show the editor of such a change.
        let peers_understand = self.records_kept_deadlines && !self.is_cluster_earlier;
        // The replay of an edit that has set a deadline must remove none, even if this node has not seen it.
        let leaves_deadline_alone = renewal.is_silent() || matches!(renewal, Renewal::AtLeast(Some(_)));
        peers_understand && leaves_deadline_alone && !is_system(document.collection())
    }

    /// Takes the next step of an entry of late edits, which may be a slice of its replay.
    pub(super) fn replay_unplaced(&mut self, key: DocKey, number: u64, now: Instant, stats: &mut Stats) {
        let replays_by_key = self.replays_by_key;
        let (recovery, mut cx) = self.recovery();
        let Some(mut placement) = recovery.unplaced.begin_placing(&mut cx, key, number, replays_by_key) else {
            return;
        };

        let id = placement.document.clone();
        let renewal = placement.renewal;
        let progress = placement.replay(&mut ReplayTarget { replica: self, key, id, renewal, now, stats });

        let (recovery, mut cx) = self.recovery();
        recovery.unplaced.end_placing(&mut cx, key, placement, progress);

        // A request can wait through all slices, and the usual compaction yields to it.
        if let Some(update) = self.open.compact_if_due(&mut self.store, key) {
            self.run_job(key, Work::Update(update), stats);
        }
    }

    /// The time of the document's latest change, which may not be durable yet.
    pub(super) fn modified(&self, key: &DocKey) -> Wall {
        self.open.get(key).and_then(|open| open.record()).map(DocumentRecord::modified).unwrap_or_default()
    }

    /// Appends a change, tells every part that must know of it, and stages the record. Returns the new etag.
    fn append(
        &mut self,
        key: DocKey,
        change: NewChange<'_>,
        source: ValueSource,
        now: Instant,
        stats: &mut Stats,
    ) -> Etag {
        let NewChange { header, origin, .. } = change;
        let uptime_ms = self.retained.uptime_ms(now);
        let appended = self.open.append(&mut self.store, key, change, uptime_ms, stats);

        if appended.is_renewal() {
            self.retained.on_renewed(now);
        }
        self.retained.on_appended(key, header);
        if header.kind == ChangeKind::Delete {
            self.open.want_replays_of_tombstone(key, origin);
        }
        if header.kind == ChangeKind::Delete || header.ops == KEY_RECORD_OPS {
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
struct ReplayTarget<'a, D> {
    replica: &'a mut Replica<D>,
    key: DocKey,
    id: DocumentId,
    /// What the late edits have done to the deadline.
    renewal: Renewal,
    now: Instant,
    stats: &'a mut Stats,
}

impl<D: Document> ReplayDestination for ReplayTarget<'_, D> {
    fn document(&mut self) -> Option<&mut AutomergeDocument> {
        self.replica.open.content(&self.key)?.as_automerge()
    }

    fn modified(&self) -> Wall {
        self.replica.modified(&self.key)
    }

    fn write(&mut self, edit: &Edit, by: ReplayWrite<'_>) -> bool {
        let ReplayWrite { wall, editor, key, record, plan, renews } = by;
        let renewal = if renews { self.renewal } else { Renewal::Requested(Ttl::Keep, None) };
        let by = Attribution { wall, editor, key, replays: record, renewal, plan, horizon: None, base: None };

        let Self { replica, key, id, now, stats, .. } = self;
        match replica.open.answer_to_retry(&replica.store, key, edit, by) {
            // The document holds this edit already.
            Ok(Some(_)) => true,
            Ok(None) => {
                let input = EditInput { key: *key, document: id, edit, by, source: ValueSource::Nowhere };
                replica.make_edit(input, *now, stats).is_ok()
            }
            Err(_) => false,
        }
    }
}

/// Only for a planted bug.
fn without_last_operation(mut edit: Edit) -> Edit {
    if let Edit::JsonPatch(Value::Array(operations)) = &mut edit {
        operations.pop();
    }
    edit
}
