//! Admits a peer's changes by their metadata. Their operations are verified when the content is next needed.
//!
//! The [gate](crate::documents::gate) judges a change by its ancestors. Each change has one of these outcomes:
//!
//! | The change | is | and its sender |
//! |---|---|---|
//! | passes the gate | stored | gets an acknowledgement |
//! | fails the gate | stored in quarantine, without effect on the value | gets an acknowledgement |
//! | is stored already | ignored | gets an acknowledgement |
//! | lacks a dependency | kept in memory, as an [orphan](super::orphans) | is asked for the dependency |
//! | needs trimmed history, and so is late | refused: not stored | learns the rank of the base snapshot |
//!
//! Only a sender that has asked for an acknowledgement gets one, as when its client waits for replicas. A refused
//! change is not acknowledged. Its sender still has it, and repair offers it again. A leaf's change is refused where a
//! member's would be quarantined.
//!
//! The log in memory may lack the ancestors that the gate needs, so each change first gets an [`AdmissionRoute`]. If
//! the log begins at a snapshot, the earlier changes are still on disk, and the document loads them. If it begins at a
//! base snapshot, they are trimmed.
//!
//! Each change that a document stores puts its orphans back into the queue. They then have no sender, and take the
//! [`Origin`] of that change: a push, a repair or a leaf.

use super::Documents;
use super::document::OpenDocument;
use super::queue::Incoming;
use crate::api::Event;
use crate::config::RECENT;
use crate::documents::gate::{Judgement, judge};
use crate::documents::{ChangeHeader, Document, Log, Quarantine};
use crate::faults::planted;
use crate::replication::store::Store;
use crate::replication::store::base::{Base, Fit};
use crate::replication::store::batch::{Completion, Origin};
use crate::replication::store::outbox::{Effect, Ticket};
use crate::replication::store::records::DocKey;
use crate::sometimes;
use crate::stats::Stats;
use crate::time::Instant;

/// The most changes that late concurrent edits can make a compaction keep.
const CHANGES_KEPT_MAX: usize = 4_096;
/// With more changes than this before the snapshot, a busy document does not load them just to confirm a duplicate.
const RELOADED_CHANGES_MAX: usize = 1_024;

/// An incoming change whose header is decoded.
#[derive(Debug)]
pub(crate) struct Arrival {
    pub(crate) header: ChangeHeader,
    pub(crate) incoming: Incoming,
    /// Whether the sender may have purged this document, and created another one with the same name.
    pub(crate) may_reuse_name: bool,
}

/// What has become of an incoming change.
#[derive(Debug)]
#[expect(clippy::large_enum_variant, reason = "it is matched at once, and a box would cost an allocation per change")]
pub(crate) enum Admission {
    /// It was known, refused or kept as an orphan, or its document is loading again for it.
    Handled,
    /// It is back in the queue, until the document can load more of its log.
    Blocked,
    /// It is to be appended. Call [`Documents::on_stored`] afterwards.
    Store(ChangeHeader, Incoming, Option<Quarantine>),
}

/// What the log in memory can say about an [`Arrival`].
enum AdmissionRoute {
    /// The log suffices for the gate.
    Gate,
    /// The change is stored already, before the beginning of the log.
    Duplicate,
    /// The change may create another document with the same name, which must not merge with this one.
    ReusedName,
    /// The change does not follow the base snapshot.
    Late,
    /// The gate needs changes from before the snapshot.
    NeedsEarlierLog,
}

impl Arrival {
    fn route(&self, store: &Store, key: &DocKey, log: &Log, base: Option<&Base>, now: Instant) -> AdmissionRoute {
        let header = &self.header;
        let is_seq_taken = header.seq <= log.greatest_seq(&header.actor);
        let is_creation = header.deps == [*log.genesis()];
        if is_creation && !is_seq_taken && self.may_reuse_name {
            return AdmissionRoute::ReusedName;
        }

        if let Some(base) = base {
            return match base.fit(log, header) {
                Fit::Trimmed => AdmissionRoute::Duplicate,
                Fit::Late => AdmissionRoute::Late,
                // The missing dependency will not arrive, so it counts as trimmed.
                Fit::Orphan if self.was_sent_after_deps() => AdmissionRoute::Late,
                Fit::Orphan | Fit::Follows => AdmissionRoute::Gate,
            };
        }

        if log.contains(&header.hash) || (log.suffices_for(header) && !self.has_dep_before_cut(log)) {
            return AdmissionRoute::Gate;
        }

        // Only the earlier log can tell a duplicate from a forgery with the same number. Just after a push, assume
        // that the push has overtaken a repair. If that is wrong, a later repair delivers the change again.
        let is_reload_slow = log.start() > RELOADED_CHANGES_MAX;
        if is_seq_taken && is_reload_slow && store.is_recent(key, now, RECENT) {
            return AdmissionRoute::Duplicate;
        }
        AdmissionRoute::NeedsEarlierLog
    }

    /// Whether no dependency can still be on its way. A repair brings a change after its dependencies.
    fn was_sent_after_deps(&self) -> bool {
        self.incoming.origin == Origin::Repair && !is_requeued_orphan(&self.incoming)
    }

    /// Whether the log lacks a dependency that can only be before its cut.
    fn has_dep_before_cut(&self, log: &Log) -> bool {
        log.is_cut() && self.was_sent_after_deps() && !log.knows_all(&self.header.deps)
    }
}

impl<D: Document> Documents<D> {
    /// Decides whether an incoming change is stored. The document's log must be in memory.
    pub(crate) fn admit(
        &mut self,
        store: &mut Store,
        key: DocKey,
        arrival: Arrival,
        now: Instant,
        stats: &mut Stats,
    ) -> Admission {
        let Some(OpenDocument { log: Some(log), base, .. }) = self.cache.get(&key) else { return Admission::Handled };
        let route = arrival.route(store, &key, log, base.as_deref(), now);

        let Arrival { header, incoming, .. } = arrival;
        match route {
            AdmissionRoute::Gate => return self.pass_gate(store, key, header, incoming, stats),
            AdmissionRoute::NeedsEarlierLog => return self.admit_later(store, key, incoming),
            AdmissionRoute::Duplicate => self.on_duplicate(store, key, &incoming),
            AdmissionRoute::ReusedName => self.refuse(store, key, &incoming),
            AdmissionRoute::Late => self.refuse_late(store, key, &incoming, stats),
        }
        Admission::Handled
    }

    /// Has the gate judge the change, and acts on its judgement.
    fn pass_gate(
        &mut self,
        store: &mut Store,
        key: DocKey,
        header: ChangeHeader,
        incoming: Incoming,
        stats: &mut Stats,
    ) -> Admission {
        let Some(OpenDocument { id, log: Some(log), .. }) = self.cache.get(&key) else { return Admission::Handled };
        let faults = store.faults();
        let is_from_leaf = incoming.origin == Origin::Leaf && !is_requeued_orphan(&incoming);

        match judge(log, &header) {
            Judgement::Known => self.on_duplicate(store, key, &incoming),
            // A leaf must not cause a quarantine, even of another change with the same actor and number. Its changes
            // were checked before they were queued, but the log may have changed since.
            judgement if is_from_leaf && (judgement != Judgement::Admit || log.displaces(&header)) => {
                self.refuse(store, key, &incoming)
            }
            Judgement::Admit => {
                let why = None;
                planted!(faults, FirstComeStands if log.displaces(&header), let why = Some(Quarantine::SequenceGap));
                return Admission::Store(header, incoming, why);
            }
            Judgement::Quarantine(why) => {
                planted!(faults, GateOpen, return Admission::Store(header, incoming, None));
                sometimes!("refused untried");
                store.outbox.event(Event::Quarantined { document: id.clone(), change: header.hash, why });
                return Admission::Store(header, incoming, Some(why));
            }
            Judgement::Orphan { .. } => {
                planted!(faults, GapAccepted, let header = ChangeHeader { deps: log.heads(), ..header });
                planted!(faults, GapAccepted, return Admission::Store(header, incoming, None));
                self.store_orphan(store, key, &header, incoming, stats);
            }
        }
        Admission::Handled
    }

    /// Requeues a change that needs history before the snapshot. Once no write, load or job of the document is in
    /// flight, it loads again from an earlier point.
    fn admit_later(&mut self, store: &Store, key: DocKey, incoming: Incoming) -> Admission {
        self.incoming_bytes += incoming.chunk.len();
        let Some(open) = self.cache.get_mut(&key) else { return Admission::Blocked };
        open.incoming.push_front(incoming);
        if !open.is_quiet(store) {
            return Admission::Blocked;
        }

        let start = open.log.as_ref().map(Log::start);
        let kept = open.log.as_ref().map_or(0, |log| log.changes_after_cut().min(self.compaction.kept));
        open.reset();
        open.start_before = start;
        // The snapshot was too recent for this change, so the next one leaves twice as many changes in the log.
        open.changes_kept = (open.changes_kept.max(kept) * 2).min(CHANGES_KEPT_MAX);
        Admission::Handled
    }

    /// Acknowledges a duplicate once the original is durable.
    pub(crate) fn on_duplicate(&self, store: &mut Store, key: DocKey, incoming: &Incoming) {
        let batch = self.cache.get(&key).and_then(|open| open.pending_batch(store));
        sometimes!("pushed again while written", batch.is_some() && incoming.ticket.is_some());
        match (batch, incoming.ticket) {
            (None, _) => {
                sometimes!("change came again");
                store.outbox.complete_item(incoming.ticket);
            }
            (Some(batch), Some(ticket)) => {
                planted!(store.faults(), HeldWhenKnown, return store.outbox.delivered(Some(ticket), 1, true));
                store.after(batch, Completion::Ticket(ticket));
            }
            (Some(_), None) => {}
        }
    }

    /// Tells the sender that its change does not follow the local base snapshot.
    pub(crate) fn refuse_late(&mut self, store: &mut Store, key: DocKey, incoming: &Incoming, stats: &mut Stats) {
        stats.dropped("change on trimmed history");
        if let (Some(peer), Some(open)) = (incoming.from, self.cache.get(&key)) {
            store.outbox.emit(Effect::Late { document: open.id.clone(), peer });
        }
        self.refuse(store, key, incoming);
    }

    /// Drops a change, and with it the rest of its delivery and the document's orphans, which may depend on it.
    pub(crate) fn refuse(&mut self, store: &mut Store, key: DocKey, incoming: &Incoming) {
        store.outbox.fail_item(incoming.ticket);
        let is_same_delivery = |next: &mut Incoming| next.from == incoming.from && next.ticket == incoming.ticket;
        while let Some(next) = self.cache.get_mut(&key).and_then(|open| open.incoming.pop_front_if(is_same_delivery)) {
            self.incoming_bytes -= next.chunk.len();
            store.outbox.fail_item(next.ticket);
        }
        self.drop_orphans(store, &key);
    }

    pub(crate) fn drop_orphans(&mut self, store: &mut Store, key: &DocKey) {
        for (_, ticket) in self.orphans.take(key) {
            store.outbox.fail_item(ticket);
        }
    }

    /// Drops old orphans, whose dependencies may be trimmed or purged. Repair refetches them otherwise.
    pub(crate) fn expire_orphans(&mut self, store: &mut Store) {
        for ticket in self.orphans.expire() {
            store.outbox.fail_item(Some(ticket));
        }
    }

    /// Acknowledges an appended change once it is durable, and requeues the orphans that may depend on it.
    pub(crate) fn on_stored(&mut self, store: &mut Store, key: DocKey, ticket: Option<Ticket>, origin: Origin) {
        if let Some(ticket) = ticket {
            store.then(Completion::Ticket(ticket));
        }

        let orphans = self.orphans.take(&key);
        sometimes!("orphan adopted", !orphans.is_empty());
        let Some(open) = self.cache.get_mut(&key) else { return };
        for (chunk, ticket) in orphans {
            self.incoming_bytes += chunk.len();
            open.incoming.push_back(Incoming { chunk, ticket, from: None, origin });
        }
    }

    /// Keeps a change until its dependencies arrive, and has the engine ask its sender for them.
    fn store_orphan(
        &mut self,
        store: &mut Store,
        key: DocKey,
        header: &ChangeHeader,
        incoming: Incoming,
        stats: &mut Stats,
    ) {
        sometimes!("orphan kept");

        // The author of a push may wait for the acknowledgement, so its ticket waits with the orphan. A repair must
        // go on, so its item fails at once. The origin of a requeued orphan is not its own, and does not count.
        let may_wait = incoming.origin != Origin::Repair || is_requeued_orphan(&incoming);
        let Incoming { chunk, ticket, from, .. } = incoming;
        planted!(store.faults(), OrphanHeld, let may_wait = false);
        planted!(store.faults(), AdoptedUntold, let may_wait = false);
        let waiting_ticket = if may_wait { ticket } else { None };

        let evicted = self.orphans.keep(key, header.hash, chunk, waiting_ticket);
        for _ in 0..evicted.changes {
            sometimes!("orphan evicted");
            stats.dropped("orphans without room");
        }
        for ticket in evicted.tickets {
            store.outbox.fail_item(Some(ticket));
        }

        if !may_wait {
            let is_stored = false;
            planted!(store.faults(), OrphanHeld, let is_stored = true);
            store.outbox.delivered(ticket, 1, is_stored);
        }
        if let (Some(from), Some(open)) = (from, self.cache.get(&key)) {
            store.outbox.emit(Effect::Missing { document: open.id.clone(), from });
        }
    }
}

const fn is_requeued_orphan(incoming: &Incoming) -> bool {
    incoming.from.is_none()
}
