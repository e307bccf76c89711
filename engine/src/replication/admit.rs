//! Admits remote changes by their metadata. Content is verified on the next read.

use super::base::{Fit, is_part};
use super::batch::Completion;
use super::open::{Content, Incoming, Origin};
use super::records::DocKey;
use super::replica::{Effect, Replica, Ticket};
use crate::api::Event;
use crate::config::RECENT;
use crate::documents::gate::{Judgement, judge};
use crate::documents::{ChangeHeader, ChangeKind, Document, Quarantine};
use crate::faults::planted;
use crate::sometimes;
use crate::stats::Stats;
use crate::time::Instant;

const CHANGES_KEPT_MAX: usize = 4_096;
/// A duplicate does not reload a longer history while the document is being edited.
const RELOADED_CHANGES_MAX: usize = 1_024;

impl<D: Document> Replica<D> {
    /// Returns false if the change must wait for more of the log.
    pub(super) fn admit(&mut self, key: DocKey, incoming: Incoming, now: Instant, stats: &mut Stats) -> bool {
        if is_part(&incoming.chunk) {
            self.admit_part(key, &incoming, stats);
            return true;
        }
        let Ok(header) = D::header(&incoming.chunk) else {
            stats.dropped("malformed change");
            self.delivered(incoming.ticket, 1, false);
            return true;
        };
        planted!(self.faults, TombstoneDropped if self.skip_delete(&header, incoming.ticket), return true);
        let Some(open) = self.open.get(&key) else { return true };
        let Some(log) = &open.log else { return true };
        let is_repeated = header.seq <= log.greatest_seq(&header.actor);
        // A repair brings a change after its dependencies. If the log in memory lacks one, it is before the cut.
        let is_repaired = incoming.origin == Origin::Repair && incoming.from.is_some();
        if self.is_purged(open.id.scope(), &header.actor) {
            self.refuse_purged(key, &header.actor, &incoming, stats);
        } else if header.deps == [*log.genesis()] && !is_repeated && self.may_reuse_name(&key, &incoming) {
            self.refuse(key, &incoming);
        } else if let Some(base) = &open.base {
            match base.fit(log, &header) {
                Fit::Trimmed => self.on_duplicate(key, &incoming),
                Fit::Late => self.refuse_late(key, &incoming, stats),
                Fit::Orphan if is_repaired => self.refuse_late(key, &incoming, stats),
                Fit::Orphan | Fit::Follows => self.pass_gate(key, header, incoming, stats),
            }
        } else if log.contains(&header.hash)
            || log.suffices_for(&header) && !(log.is_cut() && is_repaired && !log.knows_all(&header.deps))
        {
            self.pass_gate(key, header, incoming, stats);
        } else if is_repeated && log.start() > RELOADED_CHANGES_MAX && self.is_recent(&key, now, RECENT) {
            // Pushes overtook the repair. If the change is forged instead, a later repair delivers it again.
            self.on_duplicate(key, &incoming);
        } else {
            return self.admit_later(key, incoming);
        }
        true
    }

    /// Only for a planted bug: acknowledges a delete without storing it.
    fn skip_delete(&mut self, header: &ChangeHeader, ticket: Option<Ticket>) -> bool {
        let ticket = ticket.filter(|_| header.kind == ChangeKind::Delete);
        self.delivered(ticket, 1, true);
        ticket.is_some()
    }

    fn pass_gate(&mut self, key: DocKey, header: ChangeHeader, incoming: Incoming, stats: &mut Stats) {
        let Some(log) = self.open.get(&key).and_then(|open| open.log.as_ref()) else { return };
        let faults = self.faults;
        let is_from_leaf = incoming.origin == Origin::Leaf && incoming.from.is_some();
        match judge(log, &header) {
            Judgement::Known => self.on_duplicate(key, &incoming),
            // The log has changed since the check. A leaf must not cause a quarantine.
            verdict if is_from_leaf && (verdict != Judgement::Admit || log.displaces(&header)) => {
                self.refuse(key, &incoming)
            }
            Judgement::Admit => {
                let why = None;
                planted!(faults, FirstComeStands if log.displaces(&header), let why = Some(Quarantine::SequenceGap));
                self.store_incoming(key, &header, incoming, why, stats);
            }
            Judgement::Quarantine(why) => {
                planted!(faults, GateOpen, return self.store_incoming(key, &header, incoming, None, stats));
                sometimes!("refused untried");
                if let Some(document) = self.open.get(&key).map(|open| open.id.clone()) {
                    let change = header.hash;
                    self.effects.push_back(Effect::Event(Event::Quarantined { document, change, why }));
                }
                self.store_incoming(key, &header, incoming, Some(why), stats);
            }
            Judgement::Orphan { .. } => {
                planted!(faults, GapAccepted, let header = ChangeHeader { deps: log.heads(), ..header });
                planted!(faults, GapAccepted, return self.store_incoming(key, &header, incoming, None, stats));
                self.store_orphan(key, &header, incoming, stats);
            }
        }
    }

    /// Requeues a change that needs history before the snapshot. Returns whether loading can begin.
    fn admit_later(&mut self, key: DocKey, incoming: Incoming) -> bool {
        self.incoming_bytes += incoming.chunk.len();
        let Some(open) = self.open.get_mut(&key) else { return false };
        open.incoming.push_front(incoming);
        let is_pending = open.batch.is_some_and(|batch| self.batches.is_pending(batch));
        if is_pending || open.load.is_some() || matches!(open.content, Content::InJob(_)) {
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
    pub(super) fn on_duplicate(&mut self, key: DocKey, incoming: &Incoming) {
        let batch = self.open.get(&key).and_then(|open| open.batch).filter(|batch| self.batches.is_pending(*batch));
        sometimes!("pushed again while written", batch.is_some() && incoming.ticket.is_some());
        match (batch, incoming.ticket) {
            (None, _) => {
                sometimes!("change came again");
                self.delivered(incoming.ticket, 1, true);
            }
            (Some(batch), Some(ticket)) => {
                planted!(self.faults, HeldWhenKnown, return self.delivered(Some(ticket), 1, true));
                self.batches.after(batch, Completion::Ticket(ticket));
            }
            (Some(_), None) => {}
        }
    }

    fn store_incoming(
        &mut self,
        key: DocKey,
        header: &ChangeHeader,
        incoming: Incoming,
        quarantine: Option<Quarantine>,
        stats: &mut Stats,
    ) {
        self.append(key, header, incoming.chunk, quarantine, incoming.origin, stats);
        if let Some(ticket) = incoming.ticket {
            self.batches.then(Completion::Ticket(ticket));
        }
        let orphans = self.orphans.take(&key);
        sometimes!("orphan adopted", !orphans.is_empty());
        let Some(open) = self.open.get_mut(&key) else { return };
        for (chunk, ticket) in orphans {
            self.incoming_bytes += chunk.len();
            open.incoming.push_back(Incoming { chunk, ticket, from: None, origin: incoming.origin });
        }
    }

    fn store_orphan(&mut self, key: DocKey, header: &ChangeHeader, incoming: Incoming, stats: &mut Stats) {
        sometimes!("orphan kept");
        let Incoming { chunk, ticket, from, origin } = incoming;
        // A push is acknowledged once its dependencies arrive, since the author may be waiting. A repair continues at
        // once. Requeued orphans have no sender and keep waiting.
        let may_wait = origin != Origin::Repair || from.is_none();
        planted!(self.faults, OrphanHeld, let may_wait = false);
        planted!(self.faults, AdoptedUntold, let may_wait = false);
        let (later, now) = if may_wait { (ticket, None) } else { (None, ticket) };
        let gone = self.orphans.keep(key, header.hash, chunk, later);
        for _ in 0..gone.changes {
            sometimes!("orphan evicted");
            stats.dropped("orphans without room");
        }
        for ticket in gone.tickets {
            self.delivered(Some(ticket), 1, false);
        }
        let is_stored = false;
        planted!(self.faults, OrphanHeld, let is_stored = true);
        self.delivered(now, 1, is_stored);
        if let (Some(from), Some(open)) = (from, self.open.get(&key)) {
            self.effects.push_back(Effect::Missing { document: open.id.clone(), from });
        }
    }
}
