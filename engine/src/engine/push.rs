//! Push: sends each new change to its replicas as soon as it is durable.
//!
//! This is direct mail in Demers et al., "Epidemic Algorithms for Replicated Database Maintenance" (1987). It is
//! best effort: [`repair`](super::repair) delivers whatever a disconnected or congested peer misses.
//!
//! 1. The node that has written the changes groups them by scope into numbered `Push` frames.
//! 2. In a full mesh it sends them to every peer of the scope in its own zone, and to one server of each other zone,
//!    which [forwards](super::broadcast) them. If an edit waits for replicas, all peers get them directly. In a larger
//!    cluster, the broadcast tree carries all pushes.
//! 3. If an edit waits for replicas, each receiver acknowledges with `Held` once the frame is durable there.
//! 4. The edit completes when enough peers have acknowledged or reported an equal root, or when it times out.

mod acks;

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use bytes::Bytes;

use self::acks::PendingAcks;
use super::broadcast::Broadcast;
use super::context::Context;
use super::repair::Repair;
use crate::api::{EditId, Edited, Event};
use crate::documents::{Document, DocumentId, Scope};
use crate::faults::{Faults, planted};
use crate::identity::{NodeId, SessionId};
use crate::knob;
use crate::membership::Status;
use crate::replication::{DurableEdit, Ticket};
use crate::time::Instant;
use crate::wire::counts::WriteNumber;
use crate::wire::{DocumentChanges, Frame, Root, count_changes, name_bytes};
use crate::{drain, sometimes};

/// The bytes of changes in one frame. A larger change travels alone.
const PUSH_BYTES: usize = 256 << 10;
/// With this many acknowledgements owed, further pushes go unacknowledged.
const OWED_ACKS_MAX: usize = 65_536;
/// Beyond this many forwarded pushes that no peer has acknowledged, the oldest is forgotten.
const FORWARDS_MAX: usize = 256;

pub(super) enum InEvent<'a> {
    /// This node's own changes, and the edits that made them, have become durable.
    Durable {
        authored: Vec<(DocumentId, Bytes)>,
        edits: Vec<DurableEdit>,
        /// For each scope, the number of its first change here.
        numbers: [Option<WriteNumber>; 2],
    },
    /// A broadcast frame went out on `session`.
    Sent {
        seq: u64,
        session: SessionId,
    },
    Ack {
        seq: u64,
        session: SessionId,
        peer: NodeId,
    },
    /// Only for roots received on a session: another member could forge a datagram.
    Roots {
        peer: NodeId,
        roots: &'a [Root],
    },
    /// A peer wants an acknowledgement of its push, which the replica stores under `ticket`.
    AckRequested {
        ticket: Ticket,
        ack: OwedAck,
    },
    /// The replica has finished with a peer's push. It is `complete` if all of it is durable.
    Delivered {
        ticket: Ticket,
        complete: bool,
    },
    /// Late edits of this document will not be replayed.
    EditsUnplaced(&'a DocumentId),
    Timeout,
    /// Completes all pending edits with their current counts.
    Leave,
}

#[derive(Debug)]
pub(super) enum OutEvent {
    Broadcast(Broadcast),
}

/// An acknowledgement that a peer has asked for.
#[derive(Clone, Copy, Debug)]
pub(super) struct OwedAck {
    pub(super) session: SessionId,
    pub(super) seq: u64,
    /// This node has passed the changes on in the push with this number. Some recipient must acknowledge that first.
    pub(super) forwarded_as: Option<u64>,
}

/// This node's new changes in one scope.
#[derive(Default)]
struct NewChanges {
    changes: Vec<(DocumentId, Bytes)>,
    /// The number of the first change. The others follow in their order.
    first: Option<WriteNumber>,
}

#[derive(Debug)]
pub(super) struct Push {
    pending: PendingAcks,
    /// What to acknowledge when a delivery is durable.
    owed_acks: BTreeMap<Ticket, OwedAck>,
    /// The forwarded pushes that no recipient has acknowledged. Each has its acknowledgement once it is durable here.
    forwards: BTreeMap<u64, Option<OwedAck>>,
    events: VecDeque<OutEvent>,
}

impl Push {
    pub(super) fn new(faults: Faults) -> Self {
        Self {
            pending: PendingAcks::new(faults),
            owed_acks: BTreeMap::new(),
            forwards: BTreeMap::new(),
            events: VecDeque::new(),
        }
    }

    pub(super) fn handle(
        &mut self,
        cx: &mut Context<'_, impl Document>,
        repair: &Repair,
        event: InEvent<'_>,
        now: Instant,
    ) {
        match event {
            InEvent::Durable { authored, edits, numbers } => {
                self.on_durable(cx, repair, group_by_scope(cx, authored, numbers), edits, now);
            }
            InEvent::Sent { seq, session } => self.pending.sent(seq, session),
            InEvent::Ack { seq, session, peer } => {
                if let Some(Some(ack)) = self.forwards.remove(&seq) {
                    cx.send(ack.session, &Frame::Held { seq: ack.seq });
                }
                answer_all(cx, self.pending.handle_ack(seq, session, peer));
            }
            InEvent::Roots { peer, roots } => self.on_roots(cx, peer, roots),
            InEvent::AckRequested { ticket, ack } => self.owe(ticket, ack),
            InEvent::Delivered { ticket, complete } => self.acknowledge(cx, ticket, complete),
            InEvent::EditsUnplaced(document) => self.pending.handle_unplaced(document),
            InEvent::Timeout => {
                for (id, edited) in self.pending.expire(now) {
                    planted!(cx.faults, TimeoutCountsAsHeld, let edited = Edited { replicated: true, ..edited });
                    cx.emit(Event::Edited(id, Ok(edited)));
                }
            }
            InEvent::Leave => {
                for (id, edited) in self.pending.expire(Instant::from_micros(u64::MAX)) {
                    sometimes!("left while edits wait");
                    cx.emit(Event::Edited(id, Ok(edited)));
                }
            }
        }
    }

    pub(super) fn poll_event(&mut self) -> Option<OutEvent> {
        drain::next(&mut self.events)
    }

    pub(super) fn poll_timeout(&self) -> Option<Instant> {
        self.pending.next_deadline()
    }

    pub(super) fn pending_edits(&self) -> usize {
        self.pending.len()
    }

    pub(super) fn awaits(&self, ticket: Ticket) -> bool {
        self.owed_acks.contains_key(&ticket)
    }

    fn owe(&mut self, ticket: Ticket, ack: OwedAck) {
        if self.owed_acks.len() >= OWED_ACKS_MAX {
            return;
        }

        self.owed_acks.insert(ticket, ack);
        if let Some(seq) = ack.forwarded_as {
            if self.forwards.len() >= FORWARDS_MAX {
                self.forwards.pop_first();
            }
            self.forwards.insert(seq, None);
        }
    }

    fn acknowledge(&mut self, cx: &mut Context<'_, impl Document>, ticket: Ticket, complete: bool) {
        planted!(cx.faults, HeldUnsaid, let complete = false);
        let Some(ack) = self.owed_acks.remove(&ticket) else { return };
        if !complete {
            return;
        }

        match ack.forwarded_as.and_then(|seq| self.forwards.get_mut(&seq)) {
            Some(waiting) => *waiting = Some(ack),
            None => cx.send(ack.session, &Frame::Held { seq: ack.seq }),
        }
    }

    /// Pushes the changes, and answers the edits that wait for no replicas.
    fn on_durable(
        &mut self,
        cx: &mut Context<'_, impl Document>,
        repair: &Repair,
        by_scope: BTreeMap<Scope, NewChanges>,
        edits: Vec<DurableEdit>,
        now: Instant,
    ) {
        let mut waiting: BTreeMap<Scope, Vec<DurableEdit>> = BTreeMap::new();
        for edit in edits {
            let waits = edit.replicas > 0 && self.pending.len() < cx.config.limits.replica_waits && !cx.has_left;
            if !edit.edited.changed {
                self.answer_unchanged(cx, repair, edit, waits, now);
            } else if waits {
                waiting.entry(edit.document.scope().clone()).or_default().push(edit);
            } else {
                answer(cx, edit);
            }
        }

        for (scope, changes) in by_scope {
            let edits = waiting.remove(&scope).unwrap_or_default();
            if cx.membership.is_full_mesh() {
                self.push_in_full_mesh(cx, &scope, changes, edits, now);
            } else {
                self.push_along_tree(cx, &scope, changes, edits, now);
            }
        }

        // Only a planted bug separates edits from their changes.
        for edit in waiting.into_values().flatten() {
            answer(cx, edit);
        }
    }

    /// A no-op edit has nothing to push, so it counts peers with an equal root.
    fn answer_unchanged(
        &mut self,
        cx: &mut Context<'_, impl Document>,
        repair: &Repair,
        mut edit: DurableEdit,
        waits: bool,
        now: Instant,
    ) {
        if edit.replicas > 0 {
            let scope = edit.document.scope().clone();
            let holders: Vec<NodeId> = repair.in_sync(&scope, cx.replica.index().root(&scope)).collect();
            edit.edited.held_by = holders.len();
            edit.edited.replicated = holders.len() >= edit.replicas;

            // Waiting edits are tracked by frame, so register one that is never sent. Later equal roots complete it.
            if waits && !edit.edited.replicated {
                let seq = cx.ids.next_seq();
                self.pending.add(&scope, BTreeMap::from([(seq, BTreeSet::new())]), vec![edit], now);
                self.pending.add_holders(seq, holders);
                return;
            }
        }
        answer(cx, edit);
    }

    fn push_along_tree(
        &mut self,
        cx: &mut Context<'_, impl Document>,
        scope: &Scope,
        changes: NewChanges,
        edits: Vec<DurableEdit>,
        now: Instant,
    ) {
        let acks_needed = edits.iter().map(|edit| edit.replicas).max().unwrap_or(0);

        let mut frames = BTreeMap::new();
        for (changes, first) in changes.into_frames() {
            let seq = cx.ids.next_seq();
            // The tree reports the sessions later, with `InEvent::Sent`.
            frames.insert(seq, BTreeSet::new());
            let broadcast = Broadcast { scope: scope.clone(), seq, acks_needed, zones: None, changes, first };
            self.events.push_back(OutEvent::Broadcast(broadcast));
        }

        if !edits.is_empty() {
            self.pending.add(scope, frames, edits, now);
        }
    }

    fn push_in_full_mesh(
        &mut self,
        cx: &mut Context<'_, impl Document>,
        scope: &Scope,
        changes: NewChanges,
        edits: Vec<DurableEdit>,
        now: Instant,
    ) {
        let mut peers = cx.holders(scope);
        sometimes!("pushed to some", peers.len() < cx.sessions.len());
        sometimes!("pushed to nobody", peers.is_empty());

        // Acknowledgements travel one hop, so a push that needs them goes to every peer directly.
        let ack = !edits.is_empty();
        let relayed_zones = if ack { Vec::new() } else { take_distant_zones(cx, &mut peers) };

        if peers.is_empty() && relayed_zones.is_empty() && !ack {
            return;
        }

        let mut frames = BTreeMap::new();
        for (changes, first) in changes.into_frames() {
            let seq = cx.ids.next_seq();
            if !relayed_zones.is_empty() {
                let zones = Some(relayed_zones.clone());
                let broadcast =
                    Broadcast { scope: scope.clone(), seq, acks_needed: 0, zones, changes: changes.clone(), first };
                self.events.push_back(OutEvent::Broadcast(broadcast));
            }
            let sent = send_to_all(cx, &peers, &Frame::Push { seq, ack, changes }, first);
            frames.insert(seq, sent);
        }

        if ack {
            planted!(cx.faults, HeldOnSend, return self.assume_acks(cx, scope, frames, edits, now));
            self.pending.add(scope, frames, edits, now);
        }
    }

    /// Only for the planted bug `HeldOnSend`.
    fn assume_acks(
        &mut self,
        cx: &mut Context<'_, impl Document>,
        scope: &Scope,
        frames: BTreeMap<u64, BTreeSet<SessionId>>,
        edits: Vec<DurableEdit>,
        now: Instant,
    ) {
        self.pending.add(scope, frames.clone(), edits, now);
        for (peer, session) in cx.holders(scope) {
            for seq in frames.keys() {
                answer_all(cx, self.pending.handle_ack(*seq, session, peer));
            }
        }
    }

    fn on_roots(&mut self, cx: &mut Context<'_, impl Document>, peer: NodeId, roots: &[Root]) {
        if self.pending.len() == 0 {
            return;
        }

        for Root { scope, sum } in roots {
            let is_equal = *sum == cx.replica.index().root(scope);
            planted!(cx.faults, InStepUnseen, let is_equal = true);
            if is_equal && cx.shares(peer, scope) {
                let answers = self.pending.handle_equal_root(scope, peer, &cx.replica.awaiting_replay().collect());
                answer_all(cx, answers);
            }
        }
    }
}

impl NewChanges {
    /// The contents of each frame, with the number of its first change.
    fn into_frames(self) -> impl Iterator<Item = (Vec<DocumentChanges>, Option<WriteNumber>)> {
        let mut next = self.first;
        split(self.changes).into_iter().map(move |changes| {
            let first = next;
            next = first.map(|first| first.plus(count_changes(&changes)));
            (changes, first)
        })
    }
}

fn group_by_scope(
    cx: &Context<'_, impl Document>,
    authored: Vec<(DocumentId, Bytes)>,
    numbers: [Option<WriteNumber>; 2],
) -> BTreeMap<Scope, NewChanges> {
    let mut by_scope: BTreeMap<Scope, NewChanges> = BTreeMap::new();
    for (id, chunk) in authored {
        by_scope.entry(id.scope().clone()).or_default().changes.push((id, chunk));
    }

    // A replay in a former zone of this node goes without a number.
    for (scope, first) in cx.scopes.iter().zip(numbers) {
        if let Some(authored) = by_scope.get_mut(scope) {
            authored.first = first;
        }
    }
    by_scope
}

/// Returns the sessions that took the frame. A congested peer is skipped, and gets the changes by repair.
fn send_to_all(
    cx: &mut Context<'_, impl Document>,
    peers: &[(NodeId, SessionId)],
    frame: &Frame,
    first: Option<WriteNumber>,
) -> BTreeSet<SessionId> {
    let bytes = frame.encode();
    let mut sent = BTreeSet::new();
    for &(_, session) in peers {
        if cx.is_congested(session) {
            sometimes!("push without room");
            cx.stats.dropped("push without room");
        } else {
            cx.send_push(session, frame.kind(), &bytes, first);
            sent.insert(session);
        }
    }
    sent
}

/// Removes the peers of each other zone that has several live ones among them, and returns those zones.
fn take_distant_zones(cx: &Context<'_, impl Document>, peers: &mut Vec<(NodeId, SessionId)>) -> Vec<String> {
    let distant_zone_of = |peer: &NodeId| {
        let (record, status) = cx.membership.record_and_status(peer)?;
        (record.zone != cx.config.zone && status <= Status::Suspect).then_some(record.zone.as_str())
    };

    let mut counts: BTreeMap<&str, usize> = BTreeMap::new();
    for zone in peers.iter().filter_map(|(peer, _)| distant_zone_of(peer)) {
        *counts.entry(zone).or_default() += 1;
    }
    counts.retain(|_, count| *count > 1);

    peers.retain(|(peer, _)| counts.is_empty() || distant_zone_of(peer).is_none_or(|zone| !counts.contains_key(zone)));
    counts.into_keys().map(str::to_owned).collect()
}

fn answer(cx: &mut Context<'_, impl Document>, edit: DurableEdit) {
    cx.emit(Event::Edited(edit.id, Ok(edit.edited)));
}

fn answer_all(cx: &mut Context<'_, impl Document>, answers: Vec<(EditId, Edited)>) {
    for (id, edited) in answers {
        cx.emit(Event::Edited(id, Ok(edited)));
    }
}

/// Splits changes into the contents of frames. The changes of each document keep their order.
fn split(changes: Vec<(DocumentId, Bytes)>) -> Vec<Vec<DocumentChanges>> {
    let mut pushes: Vec<Vec<DocumentChanges>> = Vec::new();
    let mut room = 0;
    for (document, chunk) in changes {
        let bytes = name_bytes(&document) + chunk.len();
        if pushes.is_empty() || bytes > room {
            pushes.push(Vec::new());
            room = knob!("push_bytes", PUSH_BYTES);
        }
        room = room.saturating_sub(bytes);

        let Some(push) = pushes.last_mut() else { continue };
        match push.last_mut() {
            Some(last) if last.document == document => last.changes.push(chunk),
            _ => push.push(DocumentChanges { document, changes: vec![chunk] }),
        }
    }
    pushes
}

#[cfg(test)]
mod tests;
