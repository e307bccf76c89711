//! Takes in a peer's base snapshot, and refuses the changes of purged documents. This is how a node learns that changes
//! in its own log are late. The refusal of a peer's late change is in `open::admit`.
//!
//! A repair or a leaf's pull brings a base snapshot in parts, and [`Bases`] collects them. Once it is whole:
//!
//! | The base snapshot | This node |
//! |---|---|
//! | has a purged actor | refuses it, because it would bring a deleted document back |
//! | replaces only changes that this node has | ignores it, with the exception below |
//! | ranks higher than the local one | queues a [rebuild](super::rebuild) of the log on it |
//! | does not rank higher | refuses it as late, so that the peer fetches the local one |
//!
//! If a peer has refused one of this node's changes as late, the node rebuilds on any base snapshot that ranks higher,
//! even if it has all changes in it.
//!
//! A node only ever moves to a higher [`Rank`](crate::replication::Rank). So nodes that refuse each other's changes end
//! with the same base snapshot, and then admit the same changes.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;

use super::RecoveryContext;
use super::damage::Healing;
use crate::documents::{Actor, Document, DocumentId};
use crate::identity::NodeId;
use crate::replication::open::queue::{Cause, Incoming, Task};
use crate::replication::retention::actors::number_of;
use crate::replication::store::Store;
use crate::replication::store::base::{Base, read_part};
use crate::replication::store::outbox::Effect;
use crate::replication::store::records::DocKey;
use crate::stats::Stats;

/// An evicted entry returns with the next rejection.
const OUTRANKED_MAX: usize = 4_096;
const ARRIVING_MAX: usize = 9;

/// The base snapshots that this node is fetching.
#[derive(Debug, Default)]
pub(crate) struct Bases {
    /// Documents that wait for a peer's base snapshot.
    outranked: BTreeSet<DocKey>,
    arriving: ArrivingBases,
}

impl Bases {
    pub(crate) fn note_outranked(&mut self, key: DocKey) {
        if self.outranked.len() >= OUTRANKED_MAX {
            self.outranked.pop_first();
        }
        self.outranked.insert(key);
    }

    /// Whether repair must request the whole document, to get the base snapshot.
    pub(crate) fn is_outranked(&self, store: &Store, document: &DocumentId) -> bool {
        !self.outranked.is_empty() && self.outranked.contains(&store.index().key(document))
    }

    /// Queues a rebuild once a higher base snapshot has arrived whole. Returns an actor of the base snapshot that is
    /// purged here.
    pub(crate) fn admit_part(
        &mut self,
        cx: &mut RecoveryContext<'_, impl Document>,
        key: DocKey,
        incoming: &Incoming,
        stats: &mut Stats,
    ) -> Option<Actor> {
        let parts = incoming.from.and_then(|from| self.arriving.push(key, from, incoming.chunk.clone()));
        let (Some(parts), Some(open)) = (parts, cx.open.get(&key)) else {
            cx.store.outbox.delivered(incoming.ticket, 1, true);
            return None;
        };
        let log = open.log()?;
        let Some(base) = Base::decode(parts, log.genesis()) else {
            stats.dropped("malformed base");
            cx.open.refuse(cx.store, key, incoming);
            return None;
        };
        let was_requested = self.outranked.remove(&key);

        // A base snapshot with a purged actor would bring a deleted document back.
        let purged = (base.snapshot.cut.known())
            .map(|(actor, ..)| Actor(actor.clone()))
            .find(|actor| cx.retained.is_purged(open.id().scope(), actor));
        if purged.is_some() {
            return purged;
        }

        // A node that has all changes of a base snapshot needs it only if a peer has rejected one of its own as late.
        let is_known = base.snapshot.cut.is_within(log);
        let is_higher = open.record().is_none_or(|record| record.base < base.rank);
        if is_known && !(is_higher && was_requested) {
            cx.open.on_duplicate(cx.store, key, incoming);
        } else if may_reuse_name(cx, &key, incoming) {
            cx.open.refuse(cx.store, key, incoming);
        } else if !is_higher {
            cx.open.refuse_late(cx.store, key, incoming, stats);
        } else {
            cx.open.append_task(&key, Task::Rebuild(Cause::Base(Box::new(base), incoming.ticket)));
        }
        None
    }
}

/// The sender may have purged and recreated the document. The two must not merge, so purged actors are compared first.
pub(crate) fn may_reuse_name(cx: &RecoveryContext<'_, impl Document>, key: &DocKey, incoming: &Incoming) -> bool {
    let (Some(record), Some(from)) = (cx.open.get(key).and_then(|open| open.record()), incoming.from) else {
        return false;
    };
    cx.retained.scope(record.id.scope()).is_some_and(|state| state.is_comparing(from))
}

/// Refuses a change of a purged actor, and tells its sender of the purge.
pub(super) fn refuse_purged(
    cx: &mut RecoveryContext<'_, impl Document>,
    healing: &mut Healing,
    key: DocKey,
    actor: &Actor,
    incoming: &Incoming,
    stats: &mut Stats,
) {
    stats.dropped("change of a purged document");
    if incoming.from == Some(cx.store.author().node()) {
        healing.end(cx, key);
    } else if let (Some(_), Some(open)) = (incoming.from, cx.open.get(&key)) {
        let ranges = number_of(actor).map(|number| (number, number)).into_iter().collect();
        let scope = open.id().scope().clone();
        cx.store.outbox.emit(Effect::Purged { to: incoming.from, scope, ranges, documents: vec![key] });
    }
    cx.open.refuse(cx.store, key, incoming);
}

/// Reassembles base snapshots across repair windows.
#[derive(Debug, Default)]
struct ArrivingBases(BTreeMap<(DocKey, NodeId), Vec<Bytes>>);

impl ArrivingBases {
    /// Returns all parts once the last arrives.
    fn push(&mut self, key: DocKey, from: NodeId, part: Bytes) -> Option<Vec<Bytes>> {
        let (rank, index, _) = read_part(&part)?;
        let mut parts = self.0.remove(&(key, from)).unwrap_or_default();
        parts.truncate(index);
        parts.push(part);
        if index + 1 >= rank.parts() {
            return Some(parts);
        }

        if self.0.len() >= ARRIVING_MAX {
            self.0.pop_first();
        }
        self.0.insert((key, from), parts);
        None
    }
}
