//! Decides the next step of a pending entry, and what this node may write. To *place* an entry is to replay it.
//!
//! [`next_step`] takes the first of these that applies:
//!
//! 1. If the present document has every late change or its replay, nothing is left to write.
//! 2. If this node has no change of its own to replay, the entry waits for another sync, at most three times.
//! 3. If the old log was kept, and has the late changes themselves instead of a base snapshot of them, and the present
//!    document has the changes on which the late ones build, the replay runs. After a purge, there must also be a newer
//!    document of that name, here or in the cluster.
//! 4. Otherwise the whole entry is listed as unplaced.
//!
//! [`permit()`] tells the replay [whose changes it may write](super#which-node-replays), and whether they may revive
//! a deleted document.

use std::collections::BTreeSet;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;

use super::entry::{Authors, UnplacedEntry};
use super::legacy::{LegacyEdit, LegacyReplay};
use crate::documents::lineage::ActorBytes;
use crate::documents::replay::{Outcome, Permit, Replay, ReplayDestination, ReplayProgress};
use crate::documents::{Actor, Document, DocumentId, Lineage, Ttl};
use crate::faults::planted;
use crate::replication::open::renewal::Renewal;
use crate::replication::recovery::RecoveryContext;
use crate::replication::retention::actors::number_of;
use crate::replication::store::author::is_system;
use crate::replication::store::records::DocKey;

/// A slice of a replay, between `begin_placing` and `end_placing`. The replica runs it, because it writes.
#[derive(Debug)]
pub(crate) struct Placement {
    pub(super) number: u64,
    pub(crate) document: DocumentId,
    /// What the late edits have done to the deadline.
    pub(crate) renewal: Renewal,
    pub(super) source: ReplaySource,
    permit: Permit,
}

#[derive(Debug)]
pub(super) enum ReplaySource {
    Log(Box<Replay>),
    Legacy { legacy_edits: Arc<Vec<LegacyEdit>>, may_create: bool },
}

/// What a pending entry needs next.
pub(super) enum PlacingStep {
    /// Nothing can or needs to be written.
    Conclude(Outcome),
    /// The author may yet return. If every holder of a late change replayed it at once, they would all write it.
    Wait,
    ReplayLog,
    ReplayLegacy(Arc<Vec<LegacyEdit>>),
}

impl Placement {
    pub(super) fn new(entry: &UnplacedEntry, source: ReplaySource, permit: Permit) -> Self {
        let UnplacedEntry { number, document, edits, .. } = entry;
        let renewal =
            if edits.keeps_deadline { Renewal::Requested(Ttl::Keep, None) } else { Renewal::AtLeast(edits.ttl_ms) };
        Self { number: *number, document: document.clone(), renewal, source, permit }
    }

    /// If the content is unusable, the whole entry is listed.
    pub(crate) fn replay(&mut self, destination: &mut dyn ReplayDestination) -> ReplayProgress {
        let run = || match &mut self.source {
            ReplaySource::Log(replay) => replay.run(destination, &self.permit),
            ReplaySource::Legacy { legacy_edits, may_create } => {
                LegacyReplay { destination, may_create: *may_create, outcome: Outcome::default() }
                    .run(legacy_edits, &self.permit)
            }
        };
        catch_unwind(AssertUnwindSafe(run)).ok().flatten().unwrap_or_else(|| ReplayProgress::Done(Outcome::whole()))
    }
}

pub(super) fn next_step(
    cx: &RecoveryContext<'_, impl Document>,
    entry: &UnplacedEntry,
    present: &Lineage,
    permit: &Permit,
) -> PlacingStep {
    let edits = &entry.edits;
    let log = edits.extension.log.as_ref();
    if log.is_some_and(|log| log.lacked_by(present).next().is_none() && !log.may_be_listed(present, &permit.own)) {
        return PlacingStep::Conclude(Outcome::default());
    }
    if edits.authors == Authors::Peers && entry.checks_left > 1 {
        return PlacingStep::Wait;
    }

    let is_purged = |actor: &u128| cx.retained.is_number_purged(entry.document.scope(), *actor) != Some(false);
    if let Some(legacy_edits) = &edits.legacy_edits
        && !edits.actors.iter().chain(&edits.created_by).any(is_purged)
    {
        PlacingStep::ReplayLegacy(Arc::clone(legacy_edits))
    } else if log.is_some_and(|log| log.is_mergeable && log.has_foundation(present, &permit.purged)) {
        PlacingStep::ReplayLog
    } else {
        PlacingStep::Conclude(Outcome::whole())
    }
}

/// `are_members_current` says that no member runs a release that replays its increments without keys.
pub(super) fn permit(
    cx: &RecoveryContext<'_, impl Document>,
    key: DocKey,
    entry: &UnplacedEntry,
    are_members_current: bool,
) -> Permit {
    let UnplacedEntry { document, edits, .. } = entry;
    let log = edits.extension.log.as_ref();
    let mut own = BTreeSet::new();
    let mut purged = BTreeSet::new();
    for (bytes, kept) in log.iter().flat_map(|log| &log.actors) {
        let actor = actor(bytes);
        if actor.is_of(cx.store.author().node(), &cx.store.genesis(document)) {
            own.insert(*bytes);
        }
        if kept.is_purged || cx.retained.is_purged(document.scope(), &actor) {
            purged.insert(*bytes);
        }
    }

    // A leaf writes only in the name of its user. A mere holder does not bring a document back either, because the
    // author may have deleted it since.
    let record = cx.open.get(&key).and_then(|open| open.record());
    let is_server = !cx.store.author().is_leaf();
    let writes_for_others =
        is_server && (edits.authors != Authors::Peers || record.is_some_and(|record| !record.deleted));

    // In a system record, the cluster's delete or value may be a revocation.
    let yields = is_system(document.collection());

    // An expired document would expire again at once, with the edits.
    let would_expire = record.is_some_and(|record| record.expired) && !log.is_some_and(|log| log.renews);
    let may_revive = !yields && !would_expire;

    let counts_for_others = is_server && are_members_current;
    Permit { own, purged, writes_for_others, counts_for_others, may_revive, yields, faults: cx.store.faults() }
}

/// Stops causal tokens from waiting for this node's late changes, as far as the document does not record them.
pub(super) fn end_own_actors(cx: &mut RecoveryContext<'_, impl Document>, entry: &UnplacedEntry, present: &Lineage) {
    let lacked = lacked_actors(entry, present);
    let recorded = recorded_actors(present);
    let late = entry.edits.late_actors.iter().copied();
    let unrecorded = late.filter(|actor| lacked.contains(actor) || !recorded.contains(actor));
    cx.retained.end_actors(cx.store, entry.document.scope(), unrecorded);
}

/// Records through the purged actors what a deleted document cannot record.
pub(super) fn end_actors_of_deleted(
    cx: &mut RecoveryContext<'_, impl Document>,
    entry: &UnplacedEntry,
    present: &Lineage,
    outcome: &Outcome,
) {
    let scope = entry.document.scope();
    if !entry.edits.is_mergeable() || !outcome.awaited.is_empty() {
        return;
    }

    // The creation was deleted again. An older copy of the disk lacks that delete, and must not repeat the creation.
    let creator = entry.edits.created_by.filter(|creator| !recorded_actors(present).contains(creator));
    planted!(cx.store.faults(), CreatorKept, let creator = None);

    // A leaf asks the cluster for that instead. Another server may hold the creation, and the leaf could then never
    // fetch the document again.
    if let Some(creator) = creator
        && outcome.listed.is_empty()
        && !cx.store.author().is_leaf()
    {
        cx.retained.purge_actors(cx.store, scope, vec![creator], None);
    }

    // These include the actors of leaves, which cannot end their own.
    cx.retained.end_actors(cx.store, scope, lacked_actors(entry, present).into_iter());
}

fn lacked_actors(entry: &UnplacedEntry, present: &Lineage) -> BTreeSet<u128> {
    let lacked = entry.edits.extension.log.iter().flat_map(|log| log.lacked_by(present));
    lacked.filter_map(|bytes| number_of(&actor(bytes))).collect()
}

fn recorded_actors(present: &Lineage) -> BTreeSet<u128> {
    let recorded = present.progress.iter().filter(|(_, progress)| progress.increments > 0);
    recorded.filter_map(|(bytes, _)| number_of(&actor(bytes))).collect()
}

fn actor(bytes: &ActorBytes) -> Actor {
    Actor(bytes.to_vec().into())
}
