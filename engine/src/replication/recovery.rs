//! Brings a log back in line with the cluster when changes cannot simply be merged, and loses no edit over it.
//!
//! | A log | is noticed by | and then |
//! |---|---|---|
//! | has changes that do not follow a peer's base snapshot | [`late`], when that base snapshot arrives | is [rebuilt](rebuild) on it |
//! | has changes that the cluster purged | the replica's [`retention`](super::retention) | is rebuilt without them |
//! | has damaged or missing rows | [`damage`] | is rebuilt from the intact rows, and refetched |
//! | gives another value than its snapshot or cached content | the [`scrub`], a background check | stays, and those are discarded |
//!
//! # One late edit
//!
//! The cluster trims only what all members hold, but it does not wait for a retired member. Here, an operator has
//! retired server B, which was partitioned and kept writing. Server A has since replaced the changes 1 to 4 with a base
//! snapshot.
//!
//! ```text
//! A             [ base snapshot of 1 to 4 ] -- 5
//! B             1 -- 2 -- x                              x depends on 2, which A can no longer merge with
//!
//! both, later   [ base snapshot of 1 to 4 ] -- 5 -- x'   x' is the replay of x
//! ```
//!
//! `x` can name values that 3 or 4 has overwritten, which the base snapshot no longer has. A change that has seen all
//! of 1 to 4 cannot need those, and is not late.
//!
//! When B returns:
//!
//! 1. A push or a repair brings `x` to A. [`admit`](super::open::admit) refuses it, because it does not descend from
//!    A's base snapshot.
//! 2. On A, `engine::retention::diverged` sends B the [rank](super::store::base) of that base snapshot. B has none,
//!    which ranks lowest, so B fetches A's. If a repair of B's own fetches it first, these two steps do not occur.
//! 3. On B, [`late`] receives that base snapshot, which may come in several pieces, and queues a [`rebuild`], which
//!    makes a new log, which begins at the base snapshot and leaves `x` out.
//! 4. One batch stores the new log, [keeps](kept) the old log, and adds a *pending* entry that describes what was [left
//!    out](left_out). A crash loses none of the three. Of a long old log, earlier batches have [copied](copies) most.
//! 5. B runs a *full sync*, a repair that leaves no document out, with each connected peer. That brings change 5, and
//!    `engine::retention` then starts the next step. Requests for the document [wait](replay_waits) meanwhile. If the
//!    syncs take more than three seconds, such a request starts the next step early.
//! 6. [`unplaced`] reads the old log, and B *replays* `x`: it writes a new change `x'` with the same effect on the
//!    present document. [`replay`](crate::documents::replay) in `documents::automerge` computes `x'`, which is stored
//!    and pushed like any other change.
//! 7. Once `x'` is durable, the entry and the old log are removed. If a part of `x` [cannot be
//!    replayed](unplaced#what-goes-to-an-operator), the entry stays and lists that part. It is now an *unplaced edit*,
//!    which an operator must apply or dismiss.
//!
//! Two smaller modules serve these steps. If B's version has conflicts, [`losers`] lists their other values too.
//! [`dropped`] remembers `x` for a client that still waits for the answer to it.
//!
//! # Two servers hold the late edit
//!
//! Suppose that server C was partitioned and retired together with B, and has received `x` from it. On its return, C
//! takes the same steps. It [gives B time](unplaced#which-node-replays) to replay `x`, and then does so itself, because
//! B may never return. If C has late changes of its own in this document, it does not wait for B.
//!
//! A replay says which late change it stands for, so a server that holds the other's replay skips `x`. If neither holds
//! the other's, both write. The merge still shows their writes once: equal values are no conflict, their array elements
//! unite, and their increments count once.
//!
//! But a later write may have seen only one of the replays. If it removes a value, for example, that of the other
//! replay can show instead. Any server that holds these changes then writes a *correction* before it next reads or
//! edits the document: a change that removes that value too. `documents::automerge::corrections::of_replays` finds such
//! values, and `replica::corrections` writes the change.
//!
//! # On a leaf
//!
//! A leaf begins at step 3, when its origin, the cluster server to which it connects, sends it the base snapshot. In
//! step 5, it fetches only this document, from the origin. It then starts step 6 with
//! [`Engine::place`](crate::Engine::place). In step 7, it moves an unplaced edit to its refused changes.
//! `server/domain/src/leaves.rs` follows these steps.

mod copies;
pub(crate) mod damage;
pub(crate) mod dropped;
pub(crate) mod kept;
pub(crate) mod late;
mod left_out;
pub(crate) mod losers;
pub(crate) mod rebuild;
mod replay_waits;
pub(crate) mod scrub;
pub(crate) mod unplaced;

use self::copies::Copies;
use self::damage::Healing;
pub(crate) use self::damage::RowCounts;
use self::dropped::DroppedChanges;
use self::late::Bases;
use self::rebuild::{CopiedPage, Rebuild, Rebuilds, Rebuilt};
use self::scrub::Scrub;
use self::unplaced::UnplacedEdits;
use super::open::Documents;
use super::open::queue::{Cause, Incoming};
use super::open::rewrite::Clearance;
use super::retention::Retained;
use super::retention::purge::Dropped;
use super::store::Store;
use super::store::batch::{Completion, RecordRemoval};
use super::store::records::{Corrupt, DocKey};
use crate::api::Etag;
use crate::causal::Dot;
use crate::documents::{Actor, Document, DocumentId};
use crate::retention::HistoryStatus;
use crate::stats::Stats;
use crate::time::Instant;

/// Each field is a part with private state. A step that involves several parts is a method here.
///
/// The replica routes completions, tasks and queries straight to the visible parts.
#[derive(Debug)]
pub(crate) struct Recovery<D> {
    bases: Bases,
    rebuilds: Rebuilds<D>,
    dropped: DroppedChanges,
    pub(crate) copies: Copies,
    pub(crate) unplaced: UnplacedEdits,
    pub(crate) healing: Healing,
    pub(crate) scrub: Scrub,
}

/// The parts that a start reads from storage.
#[derive(Debug, Default)]
pub(crate) struct StoredRecovery {
    copies: Copies,
    unplaced: UnplacedEdits,
    healing: Healing,
}

/// The lower parts, which recovery borrows while it handles an event.
pub(crate) struct RecoveryContext<'a, D> {
    pub(crate) store: &'a mut Store,
    pub(crate) open: &'a mut Documents<D>,
    pub(crate) retained: &'a mut Retained<D>,
}

impl StoredRecovery {
    /// Ignores unrelated keys.
    pub(crate) fn recover(&mut self, key: &[u8], value: &[u8]) -> Result<(), Corrupt> {
        self.unplaced.recover(key, value)?;
        self.copies.recover(key, value)?;
        self.healing.recover(key, value)
    }

    /// The greatest number among the entries for late edits and for damage.
    pub(crate) fn last_entry_number(&self) -> Option<u64> {
        self.unplaced.last_number().max(self.healing.last_number()).max(self.copies.last_number())
    }

    pub(crate) fn open<D: Document>(self) -> Recovery<D> {
        let Self { mut copies, unplaced, healing } = self;
        copies.spare(unplaced.log_numbers());
        Recovery {
            bases: Bases::default(),
            rebuilds: Rebuilds::new(),
            dropped: DroppedChanges::default(),
            copies,
            unplaced,
            healing,
            scrub: Scrub::default(),
        }
    }
}

impl<D: Document> Recovery<D> {
    /// Restores a damaged row from memory. Ignores unrelated keys.
    pub(crate) fn rewrite(&self, store: &mut Store, key: &[u8]) {
        self.unplaced.rewrite(store, key);
        self.copies.rewrite(store, key);
        self.healing.rewrite(store, key);
    }

    pub(crate) fn add_status(&self, status: HistoryStatus) -> HistoryStatus {
        let healed_documents = self.healing.healed() + self.scrub.recomputed();
        HistoryStatus { unplaced: self.unplaced.len(), damaged: self.healing.len(), healed_documents, ..status }
    }

    /// A peer has a higher base snapshot of the document.
    pub(crate) fn note_outranked(&mut self, key: DocKey) {
        self.bases.note_outranked(key);
    }

    /// Whether repair must request the whole document, to get the base snapshot.
    pub(crate) fn is_outranked(&self, store: &Store, document: &DocumentId) -> bool {
        self.bases.is_outranked(store, document)
    }

    /// Takes a part of a peer's base snapshot. A base snapshot with a purged actor is refused.
    pub(crate) fn admit_part(
        &mut self,
        cx: &mut RecoveryContext<'_, D>,
        key: DocKey,
        incoming: &Incoming,
        stats: &mut Stats,
    ) {
        if let Some(purged) = self.bases.admit_part(cx, key, incoming, stats) {
            self.refuse_purged(cx, key, &purged, incoming, stats);
        }
    }

    /// Refuses a change of a purged actor, and tells its sender of the purge.
    pub(crate) fn refuse_purged(
        &mut self,
        cx: &mut RecoveryContext<'_, D>,
        key: DocKey,
        actor: &Actor,
        incoming: &Incoming,
        stats: &mut Stats,
    ) {
        late::refuse_purged(cx, &mut self.healing, key, actor, incoming, stats);
    }

    /// The heads of a state that a rebuild has dropped.
    pub(crate) fn dropped_dots_of(&self, edited: Etag) -> Option<Vec<Dot>> {
        self.dropped.dots_of(edited)
    }

    /// Starts the rebuild of a damaged log.
    pub(crate) fn start_salvage(&mut self, cx: &mut RecoveryContext<'_, D>, key: DocKey) {
        damage::start_salvage(cx, &mut self.rebuilds, key);
    }

    pub(crate) fn start_rebuild(&mut self, cx: &mut RecoveryContext<'_, D>, key: DocKey, cause: Cause) {
        self.rebuilds.start(cx, key, cause);
    }

    /// Returns the job for a page of the log that is being rebuilt.
    pub(crate) fn on_rebuild_loaded(
        &mut self,
        cx: &RecoveryContext<'_, D>,
        key: DocKey,
        now: Instant,
    ) -> Box<Rebuild<D>> {
        self.rebuilds.on_loaded(cx, key, now)
    }

    /// Loads the next page of a rebuild. If the last one is to be kept, that waits until its copy is durable.
    pub(crate) fn continue_rebuild(
        &mut self,
        cx: &mut RecoveryContext<'_, D>,
        key: DocKey,
        mut rebuild: Box<Rebuild<D>>,
        page: Option<CopiedPage>,
    ) {
        let Some(CopiedPage { rows, first, values }) = page else { return self.rebuilds.load(cx, rebuild) };
        let number = *rebuild.copy.get_or_insert_with(|| {
            let number = cx.retained.next_entry_number();
            self.copies.begin(cx.store, number, rows);
            number
        });
        cx.store.extend(kept::writes(number, first, values));
        cx.store.then(Completion::Copied { key });
        self.rebuilds.wait(rebuild);
    }

    pub(crate) fn on_page_copied(&mut self, cx: &mut RecoveryContext<'_, D>, key: DocKey) {
        let rebuild = self.rebuilds.take(&key);
        self.rebuilds.load(cx, rebuild);
    }

    /// Takes the rebuild whose load or batch has failed.
    pub(crate) fn take_rebuild(&mut self, key: &DocKey) -> Box<Rebuild<D>> {
        self.rebuilds.take(key)
    }

    /// Unblocks the document of a rebuild that cannot go on. It still has its old log.
    pub(crate) fn abandon_rebuild(&mut self, cx: &mut RecoveryContext<'_, D>, key: DocKey, rebuild: &Rebuild<D>) {
        cx.open.end_load(&key);
        cx.store.outbox.fail_item(rebuild.cause.ticket());
        if let Some(number) = rebuild.copy {
            self.copies.abandon(cx.store, number);
        }
    }

    /// Removes a document that holds changes of purged actors, or rebuilds it without them.
    pub(crate) fn drop_purged(&mut self, cx: &mut RecoveryContext<'_, D>, key: DocKey) {
        match cx.retained.drop_purged(cx.store, cx.open, key) {
            Some(Dropped::Whole) => self.healing.end(cx, key),
            Some(Dropped::NeedsRebuild(purged)) => self.rebuilds.start(cx, key, Cause::Purged(purged, None)),
            None => {}
        }
    }

    /// Stores a rebuilt log and its excluded changes in one batch.
    pub(crate) fn commit_rebuild(
        &mut self,
        cx: &mut RecoveryContext<'_, D>,
        key: DocKey,
        id: DocumentId,
        rebuild: &Rebuild<D>,
        mut new: Rebuilt,
    ) {
        let cause = &rebuild.cause;

        // This run's actor may have changes that are not in the new log, and must not use their numbers again.
        if !new.excluded.is_empty() || !new.left_out.late_actors.is_empty() || !matches!(cause, Cause::Base(..)) {
            cx.store.renew_actors();
        }
        if let Some((etag, dots)) = new.left_out.old_state.take() {
            for header in &new.excluded {
                self.dropped.add(header);
            }
            self.dropped.add_state(etag, dots);
        }

        let clearance = self.account_for_old_log(cx, &id, rebuild, &mut new);
        cx.retained.clear(cx.store, cx.open, key, clearance);
        cx.store.extend(std::mem::take(&mut new.removals));
        cx.store.extend(std::mem::take(&mut new.writes));

        match cause {
            Cause::Base(..) => {}
            Cause::Damage(_) => self.healing.on_salvaged(cx, key, &id, &new),
            Cause::Discard(..) => self.healing.end(cx, key),
            Cause::Purged(..) => {
                self.healing.end(cx, key);
                cx.retained.purge_left_out(cx.store, key, &new.purgeable(), &new.left_out.lost_replays);
            }
        }

        if new.log.is_empty() {
            let removal = if cause.ends_document() { RecordRemoval::Purged } else { RecordRemoval::Emptied };
            cx.open.remove_record(cx.store, key, removal);
        } else {
            new.stage(cx, key, id);
        }
        if let Some(ticket) = cause.ticket() {
            cx.store.then(Completion::Ticket(ticket));
        }
    }

    /// Adds a pending entry if the new log lacks a write, and returns why the old log may go.
    fn account_for_old_log(
        &mut self,
        cx: &mut RecoveryContext<'_, D>,
        id: &DocumentId,
        rebuild: &Rebuild<D>,
        new: &mut Rebuilt,
    ) -> Clearance {
        if let Some(edits) = new.left_out.edits.take() {
            if let Some(number) = rebuild.copy {
                Copies::finish(cx.store, number);
            }
            let number = rebuild.copy.unwrap_or_else(|| cx.retained.next_entry_number());
            return self.unplaced.add(cx, number, id.clone(), edits, std::mem::take(&mut new.last_page));
        }

        // No replay will record these actors' changes, so causal tokens must stop waiting for them.
        cx.retained.end_actors(cx.store, id.scope(), new.left_out.late_actors.iter().copied());
        match rebuild.cause {
            Cause::Base(..) => Clearance::Covered,
            Cause::Purged(..) => Clearance::Purged,
            Cause::Damage(_) => Clearance::Salvaged,
            Cause::Discard(..) => Clearance::Discarded(std::mem::take(&mut new.refused)),
        }
    }
}
