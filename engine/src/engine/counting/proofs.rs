//! Takes over what a peer holds, once this node has that peer's data.
//!
//! A repair fetches changes without their numbers. So a peer offers the numbers that it holds, along with its root.
//! The offer is proved when this node has had that root or a later one of the peer, or has finished a full sync that
//! began after the offer.

use std::time::Duration;

use super::exchange::Sender;
use super::table::Table;
use crate::documents::{Document, Scope};
use crate::engine::context::{Context, scope_index};
use crate::engine::repair::{self, CatchUp, FullSync, Repair};
use crate::engine::sessions::Sessions;
use crate::identity::NodeId;
use crate::membership::Via;
use crate::replication::Sum;
use crate::time::Instant;
use crate::wire::Root;
use crate::wire::counts::{Counts, Ranges, RunTag};

/// Within this time, pushes and ordinary repair usually make the roots equal, for far fewer bytes than a full sync.
const ROOTS_AWAITED_FOR: Duration = Duration::from_millis(1_500);

/// The offer that this node tries to prove, for each scope. It keeps one until that is decided, because a sync would
/// never catch up with ever newer ones.
#[derive(Debug, Default)]
pub(super) struct Proofs([Option<Offer>; 2]);

#[derive(Debug)]
struct Offer {
    peer: NodeId,
    root: Sum,
    /// The last root that has followed the offer on the peer's session.
    later_root: Option<Sum>,
    /// A datagram can overtake roots on the session, so those prove nothing about it.
    via: Via,
    arrived_at: Instant,
    held: Vec<(RunTag, Ranges)>,
}

impl Proofs {
    /// Whether this node is fetching writes that a connected peer has offered.
    pub(super) fn is_fetching(&self, sessions: &Sessions) -> bool {
        self.0.iter().flatten().any(|offer| offer.can_be_fetched(sessions))
    }

    /// Takes the offer in a peer's message, whose entries are merged already.
    pub(super) fn handle_message(
        &mut self,
        cx: &Context<'_, impl Document>,
        repair: &Repair,
        table: &mut Table,
        Sender { peer, via }: Sender,
        message: &Counts,
        now: Instant,
    ) {
        let was_fetching = self.is_fetching(cx.sessions);
        for (index, scope) in cx.scopes.iter().enumerate() {
            let Some(root) = message.root_of(scope) else { continue };
            let entries = message.entries.iter().filter(|entry| table.replicates(&entry.statement, index));
            let held = entries.map(|entry| (entry.statement.run, entry.held[index].clone())).collect();
            let offer = Offer { peer, root: root.sum, later_root: None, via, arrived_at: now, held };
            if !offer.is_news(table, index) {
                continue;
            }

            if offer.is_reached(repair, scope, now) {
                offer.accept(table, index);
            } else if self.0[index].as_ref().is_none_or(|kept| !kept.can_be_fetched(cx.sessions)) {
                self.0[index] = Some(offer);
            }
        }
        table.pending.review |= !was_fetching && self.is_fetching(cx.sessions);
    }

    pub(super) fn handle_session_roots(&mut self, cx: &Context<'_, impl Document>, peer: NodeId, roots: &[Root]) {
        for (offer, scope) in self.0.iter_mut().zip(cx.scopes) {
            if let Some(offer) = offer.as_mut().filter(|offer| offer.peer == peer && offer.via == Via::Stream)
                && let Some(root) = roots.iter().find(|root| root.scope == *scope)
            {
                offer.later_root = Some(root.sum);
            }
        }
    }

    /// A peer may return with less data, so its roots and syncs prove nothing about an offer of an earlier session.
    pub(super) fn handle_session_opened(&mut self, peer: NodeId) {
        for offer in &mut self.0 {
            offer.take_if(|offer| offer.peer == peer);
        }
    }

    /// A complete sync proves an earlier offer. One that has failed makes room for another peer's.
    pub(super) fn handle_full_sync(
        &mut self,
        table: &mut Table,
        peer: NodeId,
        scope: &Scope,
        sync: &FullSync,
        is_complete: bool,
    ) {
        let index = scope_index(scope);
        let Some(offer) = self.0[index].take_if(|offer| offer.peer == peer && offer.arrived_at <= sync.began) else {
            return;
        };
        if is_complete {
            offer.accept(table, index);
        }
    }

    /// Accepts the offers whose roots this node has reached.
    pub(super) fn accept_reached(&mut self, scopes: &[Scope; 2], repair: &Repair, table: &mut Table, now: Instant) {
        for (index, scope) in scopes.iter().enumerate() {
            if let Some(offer) = self.0[index].take_if(|offer| offer.is_reached(repair, scope, now)) {
                offer.accept(table, index);
            }
        }
    }

    /// Asks for the full syncs that the offers need. Repair ignores that while it is busy, so call it repeatedly.
    ///
    /// The bulk of a catch-up is left to ordinary repair, which fetches it once for a whole zone.
    pub(super) fn sync(
        &mut self,
        cx: &mut Context<'_, impl Document>,
        repair: &mut Repair,
        table: &Table,
        now: Instant,
    ) {
        for (index, scope) in cx.scopes.iter().enumerate() {
            self.0[index].take_if(|offer| !offer.is_news(table, index));
            if let Some(offer) = &self.0[index]
                && offer.can_be_fetched(cx.sessions)
                && repair.catch_up(offer.peer, scope) == CatchUp::Done
                && offer.arrived_at + ROOTS_AWAITED_FOR <= now
            {
                let sync = FullSync { began: now, ..FullSync::default() };
                repair.handle(cx, repair::InEvent::FullSync { peer: offer.peer, scope, sync }, now);
            }
        }
    }
}

impl Offer {
    fn can_be_fetched(&self, sessions: &Sessions) -> bool {
        self.via == Via::Stream && sessions.of(self.peer).is_some()
    }

    fn is_news(&self, table: &Table, scope: usize) -> bool {
        self.held.iter().any(|(tag, held)| table.get(*tag).is_some_and(|run| !run.writes[scope].held.includes(held)))
    }

    fn is_reached(&self, repair: &Repair, scope: &Scope, now: Instant) -> bool {
        self.later_root.iter().chain([&self.root]).any(|root| repair.has_held(scope, root, now))
    }

    fn accept(&self, table: &mut Table, scope: usize) {
        for (tag, held) in &self.held {
            table.hold_proved(*tag, scope, held);
        }
    }
}
