//! Admits remote changes by their metadata. Content is verified on the next read.

use super::Documents;
use super::document::Open;
use super::queue::Incoming;
use crate::api::Event;
use crate::config::RECENT;
use crate::documents::gate::{Judgement, judge};
use crate::documents::{ChangeHeader, Document, Quarantine};
use crate::faults::planted;
use crate::replication::store::Store;
use crate::replication::store::base::Fit;
use crate::replication::store::batch::{Completion, Origin};
use crate::replication::store::outbox::{Effect, Ticket};
use crate::replication::store::records::DocKey;
use crate::sometimes;
use crate::stats::Stats;
use crate::time::Instant;

const CHANGES_KEPT_MAX: usize = 4_096;
/// A duplicate does not reload a longer history while the document is being edited.
const RELOADED_CHANGES_MAX: usize = 1_024;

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

impl<D: Document> Documents<D> {
    /// `may_reuse_name` means that the sender may have purged this document and created another one.
    pub(crate) fn admit(
        &mut self,
        store: &mut Store,
        key: DocKey,
        (header, incoming): (ChangeHeader, Incoming),
        may_reuse_name: bool,
        now: Instant,
        stats: &mut Stats,
    ) -> Admission {
        let Some(Open { log: Some(log), base, .. }) = self.cache.get(&key) else { return Admission::Handled };
        let is_repeated = header.seq <= log.greatest_seq(&header.actor);
        // A repair brings a change after its dependencies. If the log in memory lacks one, it is before the cut.
        let is_repaired = incoming.origin == Origin::Repair && incoming.from.is_some();
        if header.deps == [*log.genesis()] && !is_repeated && may_reuse_name {
            self.refuse(store, key, &incoming);
        } else if let Some(base) = base {
            match base.fit(log, &header) {
                Fit::Trimmed => self.on_duplicate(store, key, &incoming),
                Fit::Late => self.refuse_late(store, key, &incoming, stats),
                Fit::Orphan if is_repaired => self.refuse_late(store, key, &incoming, stats),
                Fit::Orphan | Fit::Follows => return self.pass_gate(store, key, header, incoming, stats),
            }
        } else if log.contains(&header.hash)
            || log.suffices_for(&header) && !(log.is_cut() && is_repaired && !log.knows_all(&header.deps))
        {
            return self.pass_gate(store, key, header, incoming, stats);
        } else if is_repeated && log.start() > RELOADED_CHANGES_MAX && store.is_recent(&key, now, RECENT) {
            // Pushes overtook the repair. If the change is forged instead, a later repair delivers it again.
            self.on_duplicate(store, key, &incoming);
        } else if !self.admit_later(store, key, incoming) {
            return Admission::Blocked;
        }
        Admission::Handled
    }

    fn pass_gate(
        &mut self,
        store: &mut Store,
        key: DocKey,
        header: ChangeHeader,
        incoming: Incoming,
        stats: &mut Stats,
    ) -> Admission {
        let Some(Open { id, log: Some(log), .. }) = self.cache.get(&key) else { return Admission::Handled };
        let faults = store.faults();
        let is_from_leaf = incoming.origin == Origin::Leaf && incoming.from.is_some();
        match judge(log, &header) {
            Judgement::Known => self.on_duplicate(store, key, &incoming),
            // The log has changed since the check. A leaf must not cause a quarantine.
            verdict if is_from_leaf && (verdict != Judgement::Admit || log.displaces(&header)) => {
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

    /// Requeues a change that needs history before the snapshot. Returns whether loading can begin.
    fn admit_later(&mut self, store: &Store, key: DocKey, incoming: Incoming) -> bool {
        self.incoming_bytes += incoming.chunk.len();
        let Some(open) = self.cache.get_mut(&key) else { return false };
        open.incoming.push_front(incoming);
        if !open.is_quiet(store) {
            return false;
        }
        let start = open.log.as_ref().map(|log| log.start());
        open.reset();
        open.start_before = start;
        // The snapshot may have covered changes still in flight, so keep more next time.
        open.changes_kept = (open.changes_kept.max(self.compaction.kept) * 2).min(CHANGES_KEPT_MAX);
        true
    }

    /// Acknowledges a duplicate once the original is durable.
    pub(crate) fn on_duplicate(&self, store: &mut Store, key: DocKey, incoming: &Incoming) {
        let batch = self.cache.get(&key).and_then(|open| open.pending_batch(store));
        sometimes!("pushed again while written", batch.is_some() && incoming.ticket.is_some());
        match (batch, incoming.ticket) {
            (None, _) => {
                sometimes!("change came again");
                store.outbox.delivered(incoming.ticket, 1, true);
            }
            (Some(batch), Some(ticket)) => {
                planted!(store.faults(), HeldWhenKnown, return store.outbox.delivered(Some(ticket), 1, true));
                store.after(batch, Completion::Ticket(ticket));
            }
            (Some(_), None) => {}
        }
    }

    /// Tells the sender that its change does not follow the local base.
    pub(crate) fn refuse_late(&mut self, store: &mut Store, key: DocKey, incoming: &Incoming, stats: &mut Stats) {
        stats.dropped("change on trimmed history");
        if let (Some(peer), Some(open)) = (incoming.from, self.cache.get(&key)) {
            store.outbox.emit(Effect::Late { document: open.id.clone(), peer });
        }
        self.refuse(store, key, incoming);
    }

    /// Also rejects the rest of the delivery, which may depend on this change.
    pub(crate) fn refuse(&mut self, store: &mut Store, key: DocKey, incoming: &Incoming) {
        store.outbox.delivered(incoming.ticket, 1, false);
        let is_same_delivery = |next: &mut Incoming| next.from == incoming.from && next.ticket == incoming.ticket;
        while let Some(next) = self.cache.get_mut(&key).and_then(|open| open.incoming.pop_front_if(is_same_delivery)) {
            self.incoming_bytes -= next.chunk.len();
            store.outbox.delivered(next.ticket, 1, false);
        }
        self.drop_orphans(store, &key);
    }

    pub(crate) fn drop_orphans(&mut self, store: &mut Store, key: &DocKey) {
        for (_, ticket) in self.orphans.take(key) {
            store.outbox.delivered(ticket, 1, false);
        }
    }

    /// Drops old orphans, whose dependencies may be trimmed or purged. Repair refetches them otherwise.
    pub(crate) fn expire_orphans(&mut self, store: &mut Store) {
        for ticket in self.orphans.expire() {
            store.outbox.delivered(Some(ticket), 1, false);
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

    fn store_orphan(
        &mut self,
        store: &mut Store,
        key: DocKey,
        header: &ChangeHeader,
        incoming: Incoming,
        stats: &mut Stats,
    ) {
        sometimes!("orphan kept");
        let Incoming { chunk, ticket, from, origin } = incoming;
        // A push is acknowledged once its dependencies arrive, since the author may be waiting. A repair continues at
        // once. Requeued orphans have no sender and keep waiting.
        let may_wait = origin != Origin::Repair || from.is_none();
        planted!(store.faults(), OrphanHeld, let may_wait = false);
        planted!(store.faults(), AdoptedUntold, let may_wait = false);
        let (later, now) = if may_wait { (ticket, None) } else { (None, ticket) };
        let gone = self.orphans.keep(key, header.hash, chunk, later);
        for _ in 0..gone.changes {
            sometimes!("orphan evicted");
            stats.dropped("orphans without room");
        }
        for ticket in gone.tickets {
            store.outbox.delivered(Some(ticket), 1, false);
        }
        let is_stored = false;
        planted!(store.faults(), OrphanHeld, let is_stored = true);
        store.outbox.delivered(now, 1, is_stored);
        if let (Some(from), Some(open)) = (from, self.cache.get(&key)) {
            store.outbox.emit(Effect::Missing { document: open.id.clone(), from });
        }
    }
}
