//! Removes old tombstones, and keeps their documents from returning.
//!
//! A purge records the document's [actors](super::actors). Changes by these *purged actors* are never admitted. A node
//! that holds one drops it and its descendants.
//!
//! Each actor writes only one document, so the set of purged actors identifies the purged documents. That set holds
//! ranges of numbers, and replicates. An actor has three numbers, and purging each of them states another fact:
//!
//! | Number | Once it is in the set |
//! |---|---|
//! | the actor's own | the actor's document is purged |
//! | its [end](end_of) | no more of its changes will arrive, so causal tokens stop waiting for them |
//! | its [flag](flag_of) | its document has replayed late edits, so a purge must load the content |
//!
//! For example, a server returns with a late change by actor 7, and replays it into a document of actor 100:
//!
//! 1. Only the content names actor 7. It must not be purged yet. A causal token does not wait for a purged actor, so a
//!    node that lacks the replay would serve the token's client without the edit.
//! 2. A client deletes the document. [`Retained::flag_replays`] adds the flag of 100 to the set.
//! 3. The tombstone passes its retention. [`Retained::purge_tombstone`] sees the flag, loads the content, and adds 100,
//!    7 and the end of 7. A token that names the late change thus does not wait for ever.
//! 4. A disk with changes of actor 7 is restored. That actor is purged, so the document does not return. Its end tells
//!    the node to list them as unplaced edits: the cluster has never held them, and may have replayed only some.

use std::collections::BTreeSet;

use super::actors::{doubt_of, end_of, flag_of, number_of, unseen_after};
use super::{Retained, ScopeState};
use crate::documents::{ACTOR_BYTES, Actor, ChangeHeader, Document, Log, Scope};
use crate::faults::planted;
use crate::identity::NodeId;
use crate::knob;
use crate::marks::upkeep;
use crate::replication::open::Documents;
use crate::replication::open::queue::Waiter;
use crate::replication::open::rewrite::Clearance;
use crate::replication::store::Store;
use crate::replication::store::batch::{Completion, RecordRemoval};
use crate::replication::store::meta::{PURGED, meta_write};
use crate::replication::store::outbox::{ActorRange, Effect};
use crate::replication::store::records::{DocKey, DocumentRecord, scope_tag};

/// The most documents that peers have purged and that await a local check. Repair finds any further ones.
const ANNOUNCED_MAX: usize = 65_536;

/// What became of a document that has changes of purged actors.
#[derive(Debug)]
#[must_use]
pub(crate) enum Dropped {
    /// The whole document was removed.
    Whole,
    /// It may hold edits that the purging node has not seen. It must be rebuilt without these actors.
    NeedsRebuild(BTreeSet<Actor>),
}

impl<D: Document> Retained<D> {
    pub(crate) fn is_purged(&self, scope: &Scope, actor: &Actor) -> bool {
        self.scopes.get(scope).is_some_and(|state| state.purged.contains(actor))
    }

    /// Whether an actor's number, end or flag is purged. `None` unless this node replicates the scope.
    pub(crate) fn is_number_purged(&self, scope: &Scope, number: u128) -> Option<bool> {
        self.scopes.get(scope).map(|state| state.purged.covers((number, number)))
    }

    /// Whether the document has a change of a purged actor. False if its log is not in memory.
    pub(crate) fn has_purged_actor(&self, open: &Documents<D>, key: &DocKey) -> bool {
        let Some(document) = open.get(key) else { return false };
        let Some(log) = document.log() else { return false };
        let Some(state) = self.scopes.get(document.id().scope()) else { return false };
        log.actors().any(|actor| state.purged.contains(actor))
    }

    /// Flags a tombstone whose content records replays, by purging the [flag](flag_of) of its lowest actor. Call after
    /// [`Documents::note_replays`].
    pub(crate) fn flag_replays(&mut self, store: &mut Store, open: &Documents<D>, key: DocKey) {
        planted!(store.faults(), ReplaysForgotten, return);
        planted!(store.faults(), CreatorKept, return);
        let Some(document) = open.get(&key) else { return };
        let Some(log) = document.log() else { return };
        if !open.replayed_of_tombstone(&key).is_empty() {
            let flag = log.actors().filter_map(number_of).min().map(flag_of);
            self.purge_new_numbers(store, document.id().scope(), flag.into_iter());
        }
    }

    /// Removes a tombstone and purges its actors, if it is still at the index position `sequence`. The sweep has found
    /// that position stable on every member, so none of them can bring the document back.
    ///
    /// `replayed` is `None` in the first call. A flagged document gets a second call, with the actors whose late edits
    /// its content has replayed.
    pub(crate) fn purge_tombstone(
        &mut self,
        store: &mut Store,
        open: &mut Documents<D>,
        key: DocKey,
        sequence: u64,
        replayed: Option<Vec<Actor>>,
    ) {
        let Some((log, record)) = open.get(&key).and_then(|open| open.log().zip(open.record())) else { return };
        // The actor of a change in quarantine may be forged, and belong to another document.
        let has_quarantined = log.heads() != log.live_heads();
        if record.sequence != sequence || !record.deleted || has_quarantined || store.index().is_hidden(&key) {
            return;
        }

        let id = record.id.clone();
        let mut actors: Vec<u128> = log.actors().filter_map(number_of).collect();
        let is_flagged = |actor: &u128| self.is_number_purged(id.scope(), flag_of(*actor)) == Some(true);
        if replayed.is_none() && actors.iter().any(is_flagged) {
            // The waiter reads the replayed actors from the content, and queues this purge again.
            return open.push_waiter(key, &id, Waiter::Purge(sequence));
        }

        upkeep!("tombstone purged");
        actors.extend(with_ends(&replayed.unwrap_or_default()));
        planted!(store.faults(), PurgeForgotten, return self.remove_purged(store, open, key));

        // A leaf takes no part in the rounds, so it may hold a change that a server has confirmed and then lost.
        let unseen = log.actors().filter_map(|actor| unseen_after(actor, log.greatest_seq(actor)));
        let mut ranges: Vec<ActorRange> = unseen.collect();
        ranges.retain(|range| self.scopes.get(id.scope()).is_some_and(|state| !state.purged.covers(*range)));
        ranges.extend(actors.into_iter().map(|number| (number, number)));

        self.purge_ranges(store, id.scope(), ranges, Some(key));
        self.remove_purged(store, open, key);
    }

    fn remove_purged(&mut self, store: &mut Store, open: &mut Documents<D>, key: DocKey) {
        self.clear(store, open, key, Clearance::Purged);
        open.remove_record(store, key, RecordRemoval::Purged);
    }

    pub(crate) fn count_purged_document(&mut self) {
        self.purged_documents += 1;
    }

    /// Like [`Retained::purge_actors`], but skips the numbers that are purged already.
    pub(super) fn purge_new_numbers(&mut self, store: &mut Store, scope: &Scope, numbers: impl Iterator<Item = u128>) {
        let added: Vec<u128> = numbers.filter(|number| self.is_number_purged(scope, *number) == Some(false)).collect();
        if !added.is_empty() {
            self.purge_actors(store, scope, added, None);
        }
    }

    /// Stops causal tokens from waiting for late changes whose replay no document records.
    pub(crate) fn end_actors(&mut self, store: &mut Store, scope: &Scope, actors: impl Iterator<Item = u128>) {
        planted!(store.faults(), ReplaysForgotten, return);
        planted!(store.faults(), ReplayUnrecorded, return);
        let ends: Vec<u128> =
            actors.filter(|actor| self.is_number_purged(scope, *actor) == Some(false)).map(end_of).collect();
        self.purge_new_numbers(store, scope, ends.into_iter());
    }

    /// Purges actors' own numbers, ends or flags, and announces them to all peers, with the actors' document.
    pub(crate) fn purge_actors(
        &mut self,
        store: &mut Store,
        scope: &Scope,
        numbers: Vec<u128>,
        document: Option<DocKey>,
    ) {
        self.purge_ranges(store, scope, numbers.into_iter().map(|number| (number, number)).collect(), document);
    }

    fn purge_ranges(&mut self, store: &mut Store, scope: &Scope, ranges: Vec<ActorRange>, document: Option<DocKey>) {
        self.learn_purged(store, scope, &ranges, &[]);
        let documents = document.into_iter().collect();
        store.outbox.emit(Effect::Purged { to: None, scope: scope.clone(), ranges, documents });
    }

    /// Adds ranges to the set, and returns those that were new. Queues `documents`, which a peer has purged, so that
    /// the local copies are checked for purged actors.
    pub(crate) fn learn_purged(
        &mut self,
        store: &Store,
        scope: &Scope,
        ranges: &[ActorRange],
        documents: &[DocKey],
    ) -> Vec<ActorRange> {
        let Some(state) = self.scopes.get_mut(scope) else { return Vec::new() };
        let mut added = Vec::new();
        for range in ranges {
            if state.purged.insert(*range) {
                added.push(*range);
            }
        }

        upkeep!("purge learned", !added.is_empty() && !documents.is_empty());
        let room = knob!("purges_announced", ANNOUNCED_MAX).saturating_sub(self.announced.len());
        self.announced.extend(documents.iter().filter(|key| store.index().contains(key)).take(room));
        added
    }

    /// Starts to compare the purged actors with those of a peer, and returns the digests of the local set to send it.
    /// Forgets comparisons with peers that are no longer connected.
    pub(crate) fn begin_comparing(
        &mut self,
        scope: &Scope,
        peer: NodeId,
        is_connected: impl Fn(NodeId) -> bool,
    ) -> Option<Vec<u64>> {
        let state = self.scopes.get_mut(scope)?;
        state.uncompared.retain(|peer| is_connected(*peer));
        state.uncompared.insert(peer);
        Some(state.purged.sums().to_vec())
    }

    /// Ends the comparison of purged actors with a peer. Returns whether one was running.
    pub(crate) fn end_comparing(&mut self, scope: &Scope, peer: NodeId) -> bool {
        self.scopes.get_mut(scope).is_some_and(|state| state.uncompared.remove(&peer))
    }

    /// Writes the changed ranges. Purged actors must be durable no later than the removal of their documents.
    pub(crate) fn save_purged(&mut self, store: &mut Store) {
        store.save_removals();
        for (scope, state) in &mut self.scopes {
            let unsaved = state.purged.take_unsaved();
            if unsaved.is_empty() {
                continue;
            }

            // Not keyed with the cluster's secret, which changes when an empty node joins.
            let prefix = [PURGED, &scope_tag(&[0; 32], scope)].concat();
            // A range's row is keyed by its first number. Without a `last`, the row is removed.
            for (first, last) in &unsaved {
                let range = last.map(|last| (scope, (first, last)));
                store.write(meta_write(&prefix, &first.to_be_bytes(), range.as_ref()));
            }

            let firsts = unsaved.into_iter().map(|(first, _)| first).collect();
            store.then(Completion::Purged { scope: scope.clone(), firsts });
        }
    }

    /// The next [`Retained::save_purged`] writes the ranges that begin at these actors.
    pub(crate) fn save_again(&mut self, scope: &Scope, firsts: Vec<u128>) {
        if let Some(state) = self.scopes.get_mut(scope) {
            state.purged.save_again(firsts);
        }
    }

    /// Removes a document that [has a purged actor](Retained::has_purged_actor), unless that could lose an edit.
    pub(crate) fn drop_purged(&mut self, store: &mut Store, open: &mut Documents<D>, key: DocKey) -> Option<Dropped> {
        let document = open.get(&key)?;
        let log = document.log()?;
        let record = document.record()?;
        let state = self.scopes.get(record.id.scope())?;
        upkeep!("purged document found");
        if !self.may_drop_whole(store, state, &key, log, record) {
            let purged = log.actors().filter(|actor| state.purged.contains(actor)).cloned().collect();
            return Some(Dropped::NeedsRebuild(purged));
        }

        self.remove_purged(store, open, key);
        Some(Dropped::Whole)
    }

    /// Whether a purged document has no edit that this node must replay or list.
    fn may_drop_whole(
        &self,
        store: &Store,
        state: &ScopeState,
        key: &DocKey,
        log: &Log,
        record: &DocumentRecord,
    ) -> bool {
        // The purge has not seen an actor that it does not name.
        if !log.actors().all(|actor| state.purged.contains(actor)) {
            return false;
        }

        // Neither a tombstone nor a damaged document has a value that clients can read.
        if record.deleted || store.index().is_hidden(key) {
            return true;
        }

        // The cluster has never held the changes of an actor whose end is purged, so their author must list them.
        let me = store.author().node();
        let has_ended = |actor: &Actor| number_of(actor).map(end_of).is_some_and(|end| state.purged.covers((end, end)));
        if log.actors().any(|actor| has_ended(actor) && actor.is_of(me, &store.genesis(&record.id))) {
            return false;
        }

        // Every member has received this state, including the one that has purged the document.
        let is_in_doubt = state.purged.covers((doubt_of(me), doubt_of(me)));
        if state.rounds.is_confirmed(record.sequence) && !is_in_doubt {
            return true;
        }

        // Another server made these edits and this one found them in a backup, so they are not its to list.
        if record.sequence <= self.timeline.inherited() && log.actors().all(|actor| actor.node() != Some(me)) {
            return true;
        }

        // The purging node held at least the first change of each actor. If every head is such a change, it held the
        // whole log.
        record.heads.iter().all(|head| log.author_of(head).is_some_and(|(_, seq)| seq == 1))
    }

    /// Call when a document's history has lost the changes `left_out`. If the document is deleted, purges the actors
    /// that a purge of its tombstone would no longer find: those that begin in these changes, and those that these
    /// changes have `replayed`.
    ///
    /// Such an actor could otherwise deliver a recreation of the document again, which the delete no longer covers.
    pub(crate) fn purge_left_out(
        &mut self,
        store: &mut Store,
        key: DocKey,
        left_out: &[&ChangeHeader],
        replayed: &[Actor],
    ) {
        if let Some(record) = store.index().record(&key).filter(|record| record.deleted && record.quarantined == 0) {
            let first = left_out.iter().filter(|header| header.seq == 1);
            let actors = first.filter_map(|header| number_of(&header.actor)).chain(with_ends(replayed)).collect();
            self.purge_actors(store, record.id.scope(), actors, Some(key));
        }
    }

    /// Chooses the actor for a local edit: usually the one with which this node has already written the document. It
    /// has a number, so that it can be purged. Returns `None` without a retention.
    pub(crate) fn numbered_actor(&mut self, store: &Store, open: &Documents<D>, key: &DocKey) -> Option<Actor> {
        let retention = self.retention.as_ref()?;
        let document = open.get(key)?;
        let actors = &mut self.scopes.get_mut(document.id().scope())?.actors;
        let used = actors.used_in(document.log()?, store.author().generation());

        // A peer may be purging an old tombstone now; half the retention leaves a margin. A new actor is not among the
        // purged ones, which shows that the purge did not see this edit.
        if let Some(record) = document.record()
            && record.deleted
            && record.sequence <= self.timeline.older_than(retention.of(document.id().collection()) / 2)
        {
            upkeep!("old tombstone edited");
            return Some(actors.unused());
        }
        Some(used.unwrap_or_else(|| actors.unused()))
    }

    /// Like [`Retained::numbered_actor`] for a document that is not open, and has no changes.
    pub(crate) fn take_new_actor(&mut self, store: &Store, scope: &Scope) -> Option<[u8; ACTOR_BYTES]> {
        self.retention.as_ref()?;
        Some(self.scopes.get_mut(scope)?.actors.take_unused(store.author().generation()))
    }

    pub(crate) fn on_actor_used(&mut self, scope: &Scope, actor: &Actor) {
        if let Some(state) = self.scopes.get_mut(scope) {
            state.actors.note_used(actor);
        }
    }
}

/// The number and the [end](end_of) of each actor.
fn with_ends(actors: &[Actor]) -> impl Iterator<Item = u128> {
    actors.iter().filter_map(number_of).flat_map(|actor| [actor, end_of(actor)])
}
