//! What the engine's retention protocol may ask of a replica, and tell it.
//!
//! Most methods delegate to two parts. `retention`, which is the field `retained`, drops old history. `recovery`
//! replays late edits and heals damage. Both only queue work for a document, so a method then calls `advance` to
//! process that document's queues.
//!
//! The engine drives two cycles:
//!
//! - **Dropping history.** `set_members` names the members to wait for, and `collect` counts their reports.
//!   Timers then call `advance_rounds`, and `sweep`, which queues the trims and purges that the rounds allow.
//! - **Recovery.** Healing and replays must first see all that the peers hold, so the replica asks for a full sync with
//!   `want_sync`. The engine runs it and calls `on_synced`, which does a bounded amount of work, and may ask again.

use std::collections::BTreeSet;
use std::time::Duration;

use super::Replica;
use crate::documents::{Actor, Document, DocumentId, Scope};
use crate::faults::planted;
use crate::identity::NodeId;
use crate::replication::open::queue::{Task, Waiter};
use crate::replication::retention::first_sync::Newcomer;
use crate::replication::retention::rounds::Report;
use crate::replication::retention::{ScopeState, Synced};
use crate::replication::store::batch::Completion;
use crate::replication::store::outbox::{ActorRange, Ticket};
use crate::replication::store::records::DocKey;
use crate::retention::{Damaged, HistoryStatus, Retention, Unplaced};
use crate::stats::Stats;
use crate::storage::Write;
use crate::time::Instant;

/// Rounds, trimming and purging.
impl<D: Document> Replica<D> {
    /// Enables rounds, trimming and purging.
    pub(crate) fn retain(&mut self, retention: Retention, now: Instant) {
        self.retained.enable(&self.store, retention, now);
    }

    /// The time between two rounds. `None` without a retention.
    pub(crate) fn round(&self, now: Instant) -> Option<Duration> {
        self.retained.round(now)
    }

    pub(crate) fn scope_state(&self, scope: &Scope) -> Option<&ScopeState> {
        self.retained.scope(scope)
    }

    /// Whether this node, or a peer that it has synced with, has completed a round.
    pub(crate) fn is_established(&self) -> bool {
        self.retained.is_established()
    }

    /// Why this node is a newcomer, if it is one.
    pub(crate) const fn newcomer(&self) -> Option<Newcomer> {
        self.retained.first_sync.newcomer()
    }

    /// Makes the node a newcomer if it `is_new`. Returns whether the first sync is still to come.
    pub(crate) fn begin_first_sync(&mut self, is_new: bool) -> bool {
        self.retained.first_sync.begin(&mut self.store, is_new)
    }

    /// Whether this newcomer has met a peer with other data, and has not synced with its peers since.
    pub(crate) const fn is_fetching(&self) -> bool {
        self.retained.first_sync.is_fetching()
    }

    pub(crate) fn set_fetching(&mut self, is_fetching: bool) {
        self.retained.first_sync.set_fetching(&mut self.store, is_fetching);
    }

    /// Makes a newcomer an ordinary member.
    pub(crate) fn end_first_sync(&mut self) {
        self.retained.first_sync.end(&mut self.store);
    }

    /// Sets the other members that the scope's rounds wait for.
    pub(crate) fn set_members(&mut self, scope: &Scope, members: BTreeSet<NodeId>) {
        let was_alone = self.retained.scope(scope).is_some_and(|state| state.rounds().is_alone());
        // A node that was alone may have given damaged documents up as lost. Its new peers may have them.
        if was_alone && !members.is_empty() && self.hides_documents() {
            self.retained.want_sync(scope);
        }
        self.retained.set_members(&mut self.store, scope, members);
    }

    /// Counts a peer's report. This node must hold everything that the peer held when it sent that report.
    pub(crate) fn collect(&mut self, scope: &Scope, from: NodeId, report: &Report, now: Instant) {
        self.retained.collect(&mut self.store, scope, from, report, now);
    }

    /// Enters the next round where possible. A node that is joining or healing may lack data, and stays in its round.
    pub(crate) fn advance_rounds(&mut self, is_joining: bool, now: Instant) {
        let may_advance = !is_joining && !self.is_healing();
        self.retained.advance_rounds(&mut self.store, may_advance, now);
    }

    /// Stores the progress of retention, such as the rounds.
    pub(crate) fn save_history(&mut self, now: Instant) {
        self.retained.save_history(&mut self.store, now);
    }

    /// Whether [`Replica::sweep`] has more steps to take.
    pub(crate) fn is_sweeping(&self) -> bool {
        self.retained.is_sweeping() && !self.store.is_failed() && !self.is_closed
    }

    /// Takes one bounded step of the search for history to drop, and starts the tasks that it finds.
    pub(crate) fn sweep(&mut self, now: Instant, stats: &mut Stats) {
        for (key, task) in self.retained.sweep(&mut self.store, now) {
            self.queue_task_if_stored(key, task, now, stats);
        }
    }

    /// Drops the changes that have long waited for their dependencies, which may be trimmed or purged by now.
    pub(crate) fn expire_orphans(&mut self) {
        self.open.expire_orphans(&mut self.store);
    }

    pub(crate) fn is_purged(&self, scope: &Scope, actor: &Actor) -> bool {
        self.retained.is_purged(scope, actor)
    }

    /// Adds actors that a peer has purged, and queues `documents` for a check. Returns the ranges that were new.
    pub(crate) fn learn_purged(
        &mut self,
        scope: &Scope,
        ranges: &[ActorRange],
        documents: &[DocKey],
    ) -> Vec<ActorRange> {
        self.retained.learn_purged(&self.store, scope, ranges, documents)
    }

    /// Begins to compare the purged actors with a peer's, and returns the digests to send to it.
    ///
    /// The peer may have purged a document and created it again, and the two must not merge. Until the comparison ends,
    /// its new documents are therefore refused if their names exist here.
    pub(crate) fn begin_comparing_purged(
        &mut self,
        scope: &Scope,
        peer: NodeId,
        is_connected: impl Fn(NodeId) -> bool,
    ) -> Option<Vec<u64>> {
        self.retained.begin_comparing(scope, peer, is_connected)
    }

    /// Returns whether a comparison was running.
    pub(crate) fn end_comparing_purged(&mut self, scope: &Scope, peer: NodeId) -> bool {
        self.retained.end_comparing(scope, peer)
    }

    pub(crate) fn uptime(&self, now: Instant) -> Duration {
        self.retained.uptime(now)
    }

    pub(crate) fn history_status(&self, now: Instant) -> HistoryStatus {
        self.recovery.add_status(self.retained.status(&self.store, now))
    }
}

/// Late changes and damage.
impl<D: Document> Replica<D> {
    /// Records that a peer's base snapshot of the document ranks above the local one, and so must replace it.
    pub(crate) fn note_outranked(&mut self, document: &DocumentId) {
        self.recovery.note_outranked(self.store.index().key(document));
    }

    /// Sets whether all members recognise a replayed increment by its key.
    pub(crate) const fn set_replays_by_key(&mut self, is_enabled: bool) {
        self.replays_by_key = is_enabled;
    }

    /// Whether repair must request the whole document, to get a peer's base snapshot.
    pub(crate) fn is_outranked(&self, document: &DocumentId) -> bool {
        self.recovery.is_outranked(&self.store, document)
    }

    /// Whether the document's rows are being replaced, or its requests wait for a replay.
    pub(crate) fn is_replaying(&self, id: &DocumentId) -> bool {
        self.recovery.unplaced.delays_requests(id) || self.store.is_replacing(&self.index().key(id))
    }

    /// Whether this node has damage that it has not given up as lost.
    pub(crate) fn is_healing(&self) -> bool {
        self.recovery.healing.is_healing()
    }

    /// Whether damage keeps any document from clients.
    pub(crate) fn hides_documents(&self) -> bool {
        self.recovery.healing.hides_documents()
    }

    pub(crate) fn has_lost_commits(&self, scope: &Scope) -> bool {
        self.recovery.healing.has_lost_commits(self.store.index(), scope)
    }

    /// Whether the scope has doubtful documents, which a lost commit may have changed.
    pub(crate) fn has_doubts(&self, scope: &Scope) -> bool {
        self.recovery.healing.has_doubts(self.store.index(), scope)
    }

    /// A [witness](Synced::has_witness) has reported. It can resolve the doubts that earlier syncs have left.
    pub(crate) fn on_witness(&mut self, scope: &Scope) {
        let Some(state) = self.retained.scope(scope) else { return };
        // Another sync adds nothing if one is pending, or if the last one already had a witness.
        if state.sync_wanted().is_some() || state.has_witness() {
            return;
        }
        if self.has_doubts(scope) || self.has_lost_commits(scope) {
            self.retained.want_sync(scope);
        }
    }

    /// Starts the rebuild of each damaged log that still needs one. Returns whether there was any.
    pub(crate) fn salvage_all(&mut self, now: Instant, stats: &mut Stats) -> bool {
        let keys = self.recovery.healing.unsalvaged(self.store.index());
        for key in &keys {
            self.queue_task_if_stored(*key, Task::Check, now, stats);
        }
        !keys.is_empty()
    }

    /// The [wanted](ScopeState::sync_wanted) full sync is complete, so whatever the peers hold is here.
    pub(crate) fn on_synced(&mut self, scope: &Scope, synced: Synced, now: Instant, stats: &mut Stats) {
        self.retained.on_synced(scope, synced);

        // The peers have nothing more of the damaged documents, so each is now either healed or lost.
        let (damaged, has_more) =
            self.recovery.healing.entries_to_conclude(self.store.index(), scope, synced.has_witness);
        if has_more {
            self.retained.want_sync(scope);
        }
        for (key, damage) in damaged {
            let (recovery, mut cx) = self.recovery();
            if recovery.healing.conclude(&mut cx, key, damage) {
                self.advance(key, now, stats);
            }
        }

        // A replay needs a current document. A leaf gets those from its cluster, so a sync with peers proves nothing.
        if !self.store.author().is_leaf() {
            self.replay_where(scope, |id| id.scope() == scope, now, stats);
        }
    }

    /// A leaf holds all that its cluster has of this document.
    pub(crate) fn on_pulled(&mut self, id: &DocumentId, now: Instant, stats: &mut Stats) {
        let key = self.index().key(id);
        let (recovery, mut cx) = self.recovery();
        if recovery.healing.on_pulled(&mut cx, key) {
            self.advance(key, now, stats);
        }
    }

    /// Replays the waiting late edits of each document that `is_current`, which means that it lacks no known change.
    pub(crate) fn replay_where(
        &mut self,
        scope: &Scope,
        is_current: impl Fn(&DocumentId) -> bool,
        now: Instant,
        stats: &mut Stats,
    ) {
        let due = self.recovery.unplaced.pending().filter(|(_, document)| is_current(document));
        let due: Vec<_> = due.map(|(number, document)| (number, document.clone())).collect();
        let room = self.room_for_replays();
        if due.len() > room {
            // The rest get their turn after another sync.
            self.retained.want_sync(scope);
        }

        for (number, document) in due.into_iter().take(room) {
            let (recovery, mut cx) = self.recovery();
            let key = recovery.unplaced.queue(&mut cx, number, &document);
            self.advance(key, now, stats);
        }
    }

    /// Compares the unplaced edits of other servers with their documents again.
    pub(crate) fn review_unplaced(&mut self, now: Instant, stats: &mut Stats) {
        let room = self.room_for_replays();
        for (key, document, number) in self.recovery.unplaced.take_changed(self.store.index(), room) {
            self.open.push_waiter(key, &document, Waiter::Unplaced(number));
            self.advance(key, now, stats);
        }
    }

    /// How many more replays may be queued. Clients keep at least half of the waiters.
    fn room_for_replays(&self) -> usize {
        (self.store.limits().waiters / 2).saturating_sub(self.waiting())
    }

    /// When the next request stops waiting for a replay.
    pub(crate) fn poll_wait_timeout(&self) -> Option<Instant> {
        self.recovery.unplaced.poll_wait_timeout()
    }

    /// Advances the documents whose requests have waited long enough for a replay.
    pub(crate) fn end_replay_waits(&mut self, now: Instant, stats: &mut Stats) {
        while let Some(key) = self.recovery.unplaced.pop_ended_wait(now) {
            self.advance(key, now, stats);
        }
    }

    /// Takes the next step of the scrub, which compares what documents read as with their stored logs.
    pub(crate) fn scrub(&mut self, now: Instant, stats: &mut Stats) {
        if self.is_closed {
            return;
        }
        let has_room = self.waiting() < self.store.limits().waiters;
        let (recovery, mut cx) = self.recovery();
        if let Some(key) = recovery.scrub.poll(&mut cx, has_room, now) {
            self.advance(key, now, stats);
        }
    }

    pub(crate) fn awaiting_replay(&self) -> impl Iterator<Item = &DocumentId> {
        self.recovery.unplaced.pending().map(|(_, document)| document)
    }

    /// Whether an edit has awaited its replay at this time or later. No root includes such an edit.
    pub(crate) fn has_awaited_replay_since(&self, at: Instant) -> bool {
        planted!(self.store.faults(), ReplayUnreported, return false);
        self.recovery.unplaced.was_pending_since(at)
    }

    pub(crate) fn unplaced(&self, after: u64, limit: usize) -> Vec<Unplaced> {
        self.recovery.unplaced.list(after, limit)
    }

    pub(crate) fn damaged(&self, after: u64, limit: usize) -> Vec<Damaged> {
        self.recovery.healing.list(after, limit)
    }

    /// Replaces an unplaced edit with a leaf's own rows, in one batch.
    pub(super) fn relist(&mut self, ticket: Ticket, number: u64, rows: Vec<Write>, now: Instant, stats: &mut Stats) {
        if !self.dismiss(number, now, stats) {
            return self.store.outbox.fail_item(Some(ticket));
        }
        self.store.extend(rows);
        self.store.then(Completion::Ticket(ticket));
    }

    /// Removes an unplaced edit or damage entry. Returns whether it existed.
    pub(crate) fn dismiss(&mut self, number: u64, now: Instant, stats: &mut Stats) -> bool {
        if self.store.is_failed() {
            return false;
        }
        // This also stores the last number that an entry has had, so that a restart cannot reuse the dismissed one.
        self.save_history(now);
        let (recovery, mut cx) = self.recovery();
        if recovery.unplaced.dismiss(cx.store, number) {
            return true;
        }

        let Some(keys) = recovery.healing.dismiss(&mut cx, number) else { return false };
        for key in keys {
            self.queue_task_if_stored(key, Task::RewriteRecord, now, stats);
        }
        true
    }
}
