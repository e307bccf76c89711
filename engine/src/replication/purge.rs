//! Removes expired tombstones and prevents resurrection.
//!
//! Changes by [purged actors](super::actors) are never admitted. A node that holds one drops it and its descendants.

use bytes::Bytes;

use super::actors::{ActorRange, number_of};
use super::rebuild::Cause;
use super::records::DocKey;
use super::replica::{Effect, Replica};
use crate::documents::{Actor, ChangeHeader, Document, DocumentId, Scope};
use crate::faults::planted;
use crate::identity::ChangeHash;

/// Repair finds purged documents beyond this limit.
const ANNOUNCED_MAX: usize = 65_536;

impl<D: Document> Replica<D> {
    pub(crate) fn is_purged(&self, scope: &Scope, actor: &Actor) -> bool {
        self.retained.scopes.get(scope).is_some_and(|state| state.purged.contains(actor))
    }

    pub(super) fn has_purged_actor(&self, key: &DocKey) -> bool {
        let Some(open) = self.open.get(key) else { return false };
        let (Some(log), Some(state)) = (&open.log, self.retained.scopes.get(open.id.scope())) else { return false };
        log.actors().any(|actor| state.purged.contains(actor))
    }

    pub(super) fn purge_tombstone(&mut self, key: DocKey, sequence: u64) {
        let Some(open) = self.open.get(&key) else { return };
        let (Some(log), Some(record)) = (&open.log, &open.record) else { return };
        // The actor of a change in quarantine may be forged, and belong to another document.
        let is_clean = log.heads() == log.live_heads() && !self.index.is_hidden(&key);
        if record.sequence != sequence || !record.deleted || !is_clean {
            return;
        }
        let (scope, actors) = (open.id.scope().clone(), log.actors().filter_map(number_of).collect());
        planted!(self.faults, PurgeForgotten, return self.remove_purged(key));
        self.purge_actors(&scope, actors, Some(key));
        self.remove_purged(key);
    }

    fn remove_purged(&mut self, key: DocKey) {
        self.clear(key);
        self.remove_record(key, true);
    }

    pub(super) fn purge_actors(&mut self, scope: &Scope, actors: Vec<u128>, document: Option<DocKey>) {
        let ranges: Vec<ActorRange> = actors.into_iter().map(|number| (number, number)).collect();
        self.learn_purged(scope, &ranges, &[]);
        let documents = document.into_iter().collect();
        self.effects.push_back(Effect::Purged { to: None, scope: scope.clone(), ranges, documents });
    }

    /// Queues `documents` for a check and returns the new ranges.
    pub(crate) fn learn_purged(
        &mut self,
        scope: &Scope,
        ranges: &[ActorRange],
        documents: &[DocKey],
    ) -> Vec<ActorRange> {
        let Some(state) = self.retained.scopes.get_mut(scope) else { return Vec::new() };
        let news = ranges.iter().copied().filter(|range| state.purged.insert(*range)).collect();
        let room = ANNOUNCED_MAX.saturating_sub(self.retained.announced.len());
        self.retained.announced.extend(documents.iter().filter(|key| self.index.contains(key)).take(room));
        news
    }

    /// Preserves edits that the purging node may not have seen.
    pub(super) fn drop_purged(&mut self, key: DocKey) {
        let Some(open) = self.open.get(&key) else { return };
        let state = self.retained.scopes.get(open.id.scope());
        let (Some(log), Some(record), Some(state)) = (&open.log, &open.record, state) else { return };
        let purged = log.actors().filter(|actor| state.purged.contains(actor)).cloned().collect();
        let are_actors_known = log.actors().all(|actor| state.purged.contains(actor));
        // Another server made these edits and this one found them in a backup, so they are not its to list.
        let is_inherited = record.sequence <= self.retained.timeline.inherited()
            && log.actors().all(|actor| actor.node() != Some(self.author.node));
        // A purge names only actors that it has seen, so it has seen their first changes.
        let is_first = |head: &ChangeHash| log.author_of(head).is_some_and(|(_, seq)| seq == 1);
        let is_seen = state.rounds.is_confirmed(record.sequence) || is_inherited || record.heads.iter().all(is_first);
        let has_no_news = record.deleted || is_seen || self.index.is_hidden(&key);
        if are_actors_known && has_no_news {
            self.remove_purged(key);
            self.end_damage(key);
        } else {
            self.start_rebuild(key, Cause::Purged(purged, None));
        }
    }

    /// If the document is deleted, purges actors that began on its dropped history. Otherwise one could repeat a
    /// recreation that the delete no longer covers.
    pub(super) fn purge_left_out(&mut self, key: DocKey, left_out: &[(Bytes, ChangeHeader)]) {
        if let Some(record) = self.index.record(&key).filter(|record| record.deleted && record.quarantined == 0) {
            let first = left_out.iter().filter(|(_, header)| header.seq == 1);
            let actors = first.filter_map(|(_, header)| number_of(&header.actor)).collect();
            self.purge_actors(record.id.scope(), actors, Some(key));
        }
    }

    /// `None` without a retention.
    pub(super) fn numbered_actor(&mut self, key: &DocKey, id: &DocumentId) -> Option<Actor> {
        let (retention, open) = (self.retained.retention.as_ref()?, self.open.get(key)?);
        let actors = &mut self.retained.scopes.get_mut(id.scope())?.actors;
        // A peer may be purging this tombstone now. A new actor shows that the purge did not see this edit.
        let old = || self.retained.timeline.older_than(retention.of(id.collection()) / 2);
        let may_be_purged = open.record.as_ref().is_some_and(|record| record.deleted && record.sequence <= old());
        let used = actors.used_in(open.log.as_ref()?, self.generation).filter(|_| !may_be_purged);
        Some(used.unwrap_or_else(|| actors.unused()))
    }
}
