//! Describes what a [rebuild](super::rebuild) has left out of the new log, as a [pending entry](super::unplaced).
//!
//! The description decides nothing about the merge, which the replay does from the [old log](super::kept). It has what
//! an operator needs if that fails, and what requests need meanwhile: whether they must wait for a replay by this node,
//! and the old heads for their causal tokens.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

use serde_json::Value;

use super::dropped::dots_of;
use super::kept::{KeptActor, KeptLog};
use super::losers::Losers;
use super::unplaced::entry::{Authors, Edits};
use crate::api::Etag;
use crate::causal::Dot;
use crate::documents::lineage::ActorBytes;
use crate::documents::{
    Actor, ChangeHeader, ChangeKind, Conflict, DeadlineEffect, Document, DocumentId, Lifetime, Log,
};
use crate::identity::{ChangeHash, NodeId};
use crate::replication::retention::actors::number_of;
use crate::replication::store::countdowns::{Countdown, Countdowns};
use crate::replication::store::decode::log_at;
use crate::replication::store::index::etag;
use crate::replication::store::outline::{Outline, OutlinedChange};
use crate::replication::store::records::DocumentRecord;
use crate::sometimes;

/// An old log beside the new one that replaces it.
pub(super) struct LogComparison<'a> {
    pub(super) genesis: &'a DocumentId,
    pub(super) node: NodeId,
    pub(super) record: &'a DocumentRecord,
    pub(super) stored: &'a Outline,
    /// The log of `stored`.
    pub(super) old: &'a Log,
    pub(super) new: &'a Log,
    /// The changes that the new log lacks, apart from those in the old base snapshot.
    pub(super) late: Vec<&'a OutlinedChange>,
    /// Empty unless a purge has caused the rebuild.
    pub(super) purged: &'a BTreeSet<Actor>,
    pub(super) uptime_ms: u64,
}

/// What only the old log has.
#[derive(Debug, Default)]
pub(super) struct LeftOut {
    /// `None` if no write is lost.
    pub(super) edits: Option<Edits>,
    /// This node's actors that have lost changes, or the record of their replay.
    pub(super) late_actors: Vec<u128>,
    /// The actors that only the record of a replay has named, and that the new log no longer records.
    pub(super) lost_replays: Vec<Actor>,
    /// The etag and the heads of the old log, for the causal tokens of requests that are still waiting.
    pub(super) old_state: Option<(Etag, Vec<Dot>)>,
}

impl LogComparison<'_> {
    /// Whether the new log lacks a change. Only then does the description need the old content.
    pub(super) fn drops_changes(&self) -> bool {
        self.dropped_heads().next().is_some()
    }

    /// The log indexes of the old rows, if an entry is to keep them.
    pub(super) fn kept_rows(&self) -> Option<Range<u32>> {
        (self.drops_changes() && !self.is_deleted_anyway()).then(|| self.rows())
    }

    /// The description if the new log [drops](Self::drops_changes) no change.
    pub(super) fn without_edits(&self) -> LeftOut {
        let late_actors = self.old.actors().filter(|actor| self.is_own(actor) && self.has_late_changes(actor));
        LeftOut { late_actors: late_actors.filter_map(number_of).collect(), ..LeftOut::default() }
    }

    /// `document` is the old content, and `rest` gives that without the late changes. `known` are the conflicts of the
    /// new base snapshot.
    pub(super) fn left_out<D: Document>(
        &self,
        mut document: D,
        rest: impl FnOnce() -> Option<D>,
        known: &[Conflict],
    ) -> LeftOut {
        let mut left_out = self.without_edits();
        let heads = self.old.heads();
        left_out.old_state = dots_of(self.old, &heads).map(|dots| (etag(&heads), dots));

        let lost_replays = self.lost_replays(&document, rest);
        left_out.late_actors.extend(lost_replays.iter().filter(|actor| self.is_own(actor)).filter_map(number_of));
        left_out.lost_replays = lost_replays.into_iter().filter(|actor| self.old.greatest_seq(actor) == 0).collect();
        if self.is_deleted_anyway() {
            return left_out;
        }

        let mut edits = self.describe(&mut document, known);
        edits.late_actors.clone_from(&left_out.late_actors);
        LeftOut { edits: Some(edits), ..left_out }
    }

    /// Whether a purge may drop the late changes without a trace, because deletes have seen them all.
    fn is_deleted_anyway(&self) -> bool {
        if self.purged.is_empty() || !self.dropped_heads().all(|head| self.old.is_delete(&head)) {
            return false;
        }

        // A concurrent creation had already outlived the deletes.
        if !self.old.is_deleted() {
            return true;
        }

        // The document stays deleted, unless the next sync brings the replay of a late creation by another copy.
        if self.new.is_deleted() && !self.headers().any(|header| self.is_creation(header)) {
            return true;
        }

        // The cluster purges the author of a late delete only once it has deleted the document too.
        self.dropped_heads().all(|head| self.old.author_of(&head).is_some_and(|(actor, _)| self.purged.contains(actor)))
    }

    fn describe(&self, document: &mut impl Document, known: &[Conflict]) -> Edits {
        // No client has asked for an expiry, so it is not the edit to list.
        let is_shown = !self.old.is_deleted() || (self.purged.is_empty() && self.old.is_expired());
        let value = is_shown.then(|| document.value());
        let modified = self.headers().next_back().map_or(self.record.modified(), |header| header.wall);
        let mut edits = Edits::new(value.as_ref(), modified);
        if let Some(value) = &value {
            edits.extension.losers = Losers::new(&document.conflicts(), known, |_| true);
            edits.extension.may_hide_edits = holds_array(value) || !document.counters().is_empty();
        }

        edits.keeps_deadline = self.late_edits().all(|change| change.effect == DeadlineEffect::Keeps);
        if !edits.keeps_deadline {
            edits.ttl_ms = self.late_ttl_ms();
        }

        let is_mergeable = document.as_automerge().is_some() && self.is_mergeable();
        edits.extension.log = Some(self.kept_log(is_mergeable));
        if is_mergeable && self.headers().any(|header| self.is_own(&header.actor)) {
            edits.authors = Authors::ThisNode;
        }
        let creation = self.headers().find(|header| self.is_creation(header) && self.is_own(&header.actor));
        edits.created_by = creation.and_then(|header| number_of(&header.actor));
        edits
    }

    /// A replay needs each late change, so none may be in the old base snapshot. After a purge, it also needs a
    /// document that the purge has not seen.
    fn is_mergeable(&self) -> bool {
        if self.purged.is_empty() {
            sometimes!("both sides trimmed", !self.keeps_base());
            return self.keeps_base();
        }

        let base = log_at(self.old.genesis(), self.stored.base_snapshot());
        let has_other_document = !self.new.is_empty() || self.headers().any(|header| self.is_creation(header));
        sometimes!("late edit of a purged document", !has_other_document);
        has_other_document && base.actors().all(|actor| self.purged.contains(actor))
    }

    fn kept_log(&self, is_mergeable: bool) -> KeptLog {
        let renews =
            |change: &OutlinedChange| matches!(change.effect, DeadlineEffect::Sets(_) | DeadlineEffect::Removes);
        KeptLog {
            number: 0,
            rows: self.rows(),
            verified: self.record.verified,
            actors: self.kept_actors(),
            is_mergeable,
            renews: self.late_edits().any(renews),
        }
    }

    fn rows(&self) -> Range<u32> {
        self.stored.base.as_ref().map_or(0, |base| base.rank.rows().start)..self.record.changes
    }

    fn kept_actors(&self) -> BTreeMap<ActorBytes, KeptActor> {
        let mut actors = BTreeMap::new();
        for actor in self.old.actors() {
            let Ok(bytes) = actor.0[..].try_into() else { continue };
            let last = self.old.greatest_seq(actor);
            let is_purged = self.purged.contains(actor);
            actors.insert(bytes, KeptActor { taken: self.new.greatest_seq(actor).min(last), last, is_purged });
        }
        actors
    }

    /// The time to live after the late changes, as their authors saw it.
    fn late_ttl_ms(&self) -> Option<u64> {
        let (log, merged) = self.seen_by_late_changes();
        let mut latest_first = self.late_edits().rev().map(|change| change.lifetime.map(|lifetime| lifetime.full_ms));

        if log.is_expired() || merged == Some(Lifetime::ENDED.full_ms) {
            latest_first.flatten().next()
        } else if log.live_heads().len() > 1 && !log.is_deleted() {
            // Among concurrent changes, the last to arrive need not be the one that decides the deadline.
            merged
        } else {
            latest_first.next().flatten()
        }
    }

    /// The log of the late changes and their ancestors, and its time to live in milliseconds.
    fn seen_by_late_changes(&self) -> (Log, Option<u64>) {
        let mut seen: BTreeSet<ChangeHash> = self.headers().map(|header| header.hash).collect();
        for OutlinedChange { header, .. } in self.stored.changes.iter().rev() {
            if seen.contains(&header.hash) {
                seen.extend(&header.deps);
            }
        }

        let mut log = log_at(self.old.genesis(), self.stored.base_snapshot());
        let mut countdowns = Vec::new();
        for OutlinedChange { header, quarantine, effect, lifetime, .. } in &self.stored.changes {
            if seen.contains(&header.hash) {
                log.push(header, *quarantine);
                log.record_effect(*effect);
                countdowns.extend(lifetime.map(|lifetime| Countdown::new(header.hash, lifetime, self.uptime_ms)));
            }
        }

        let merged = Countdowns::from_log(&log, self.record.countdowns.as_deref(), &countdowns, Some(self.uptime_ms));
        (log, merged.and_then(|merged| merged.deadline()).map(|deadline| deadline.full_ms))
    }

    /// The actors whose replays only the late changes or the dropped base snapshot have recorded.
    fn lost_replays<D: Document>(&self, document: &D, rest: impl FnOnce() -> Option<D>) -> Vec<Actor> {
        let mut replays = document.replayed();
        if !replays.is_empty() && self.keeps_base() {
            let kept = rest().map(|rest| rest.replayed()).unwrap_or_default();
            replays.retain(|replay| !kept.contains(replay));
        }
        replays.into_iter().map(|(actor, _)| actor).collect()
    }

    /// Whether an actor that is not purged begins by creating the document, for the first time or after a delete.
    fn is_creation(&self, header: &ChangeHeader) -> bool {
        let follows_no_edit = header.deps.iter().all(|dep| dep == self.old.genesis() || self.old.is_delete(dep));
        header.seq == 1 && header.kind == ChangeKind::Edit && follows_no_edit && !self.purged.contains(&header.actor)
    }

    /// Whether the new log has all that the old one had trimmed.
    fn keeps_base(&self) -> bool {
        self.stored.base_snapshot().is_none_or(|base| base.cut.is_within(self.new))
    }

    fn dropped_heads(&self) -> impl Iterator<Item = ChangeHash> {
        self.old.live_heads().into_iter().filter(|head| !self.new.includes(self.old, head))
    }

    fn headers(&self) -> impl DoubleEndedIterator<Item = &ChangeHeader> {
        self.late.iter().map(|change| &change.header)
    }

    /// The late changes that have operations.
    fn late_edits(&self) -> impl DoubleEndedIterator<Item = &OutlinedChange> {
        self.late.iter().copied().filter(|change| change.header.ops > 0)
    }

    fn has_late_changes(&self, actor: &Actor) -> bool {
        self.new.greatest_seq(actor) < self.old.greatest_seq(actor)
    }

    fn is_own(&self, actor: &Actor) -> bool {
        actor.is_of(self.node, self.genesis)
    }
}

pub(super) fn holds_array(value: &Value) -> bool {
    value.is_array() || value.as_object().is_some_and(|fields| fields.values().any(holds_array))
}
