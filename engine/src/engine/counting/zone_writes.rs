//! Tells other zones of this node's writes to its zone.
//!
//! No server of another zone has a root that would show those writes. But if all servers with them go down, only the
//! other zones can tell a server that it is behind. They hear at once if a server of the zone may have missed a write.
//! Otherwise they hear only now and then, for the sake of a server that returns with an empty or older disk.

use std::time::Duration;

use super::exchange::{Exchange, without_held};
use super::run::Run;
use super::table::Table;
use crate::documents::Document;
use crate::engine::context::{Context, ZONE_SCOPE};
use crate::engine::repair::Repair;
use crate::identity::NodeId;
use crate::membership::Via;
use crate::time::{Instant, schedule_by, take_due};
use crate::wire::counts::{Counts, Entry, Spread, ZoneHash};

/// Other zones hear of this node's writes to its zone no more often.
const DELAY: Duration = Duration::from_secs(1);
/// The pause between two attempts doubles up to this.
const RETRY_MAX: Duration = Duration::from_secs(30);
/// While the whole zone confirms its writes, other zones hear their count no more often. That keeps a write cheap.
const DEPOSIT_INTERVAL: Duration = Duration::from_secs(30);
/// A count reaches a zone through so many servers of other zones.
const MESSENGERS: usize = 2;

#[derive(Debug, Default)]
pub(super) struct ZoneWrites {
    /// The members have changed since this node last flooded its count.
    have_members_changed: bool,
    unconfirmed: Option<UnconfirmedWrites>,
    /// Set if this node has written since it last left its count with other zones.
    deposit_at: Option<Instant>,
    deposited_at: Option<Instant>,
}

/// This node's writes to its zone that some neighbour there has not yet shown to hold.
#[derive(Clone, Copy, Debug)]
struct UnconfirmedWrites {
    first_at: Instant,
    last_at: Instant,
    due_at: Instant,
    /// The pause after the last attempt to send their count, if there was one.
    pause: Option<Duration>,
}

impl UnconfirmedWrites {
    fn new(written_at: Instant) -> Self {
        Self { first_at: written_at, last_at: written_at, due_at: written_at + DELAY, pause: None }
    }
}

impl ZoneWrites {
    pub(super) const fn handle_member_change(&mut self) {
        self.have_members_changed = true;
    }

    pub(super) fn handle_written(&mut self, now: Instant) {
        let writes = self.unconfirmed.get_or_insert(UnconfirmedWrites::new(now));
        writes.last_at = now;
        writes.due_at = writes.due_at.min(now + DELAY);

        let allowed_at = self.deposited_at.map_or(now, |at| at + DEPOSIT_INTERVAL);
        schedule_by(&mut self.deposit_at, allowed_at.max(now + DELAY));
    }

    /// When to call [`ZoneWrites::check`] and [`ZoneWrites::deposit`].
    pub(super) fn due_at(&self) -> Option<Instant> {
        self.unconfirmed.map(|writes| writes.due_at).into_iter().chain(self.deposit_at).min()
    }

    /// Leaves this node's count with servers of other zones, if that is due. They spread it once the run is closed.
    ///
    /// A lost message needs no retry, because a peer asks for the table in each new session.
    pub(super) fn deposit(
        &mut self,
        cx: &mut Context<'_, impl Document>,
        repair: &Repair,
        table: &Table,
        exchange: &mut Exchange,
        now: Instant,
    ) {
        if !take_due(&mut self.deposit_at, now) || table.own().count(ZONE_SCOPE) <= exchange.told_zone_writes() {
            return;
        }

        self.deposited_at = Some(now);
        let message = Counts { entries: vec![without_held(table.own(), now)], ..Counts::default() };
        for (peer, via) in messengers(cx, repair, table, exchange) {
            exchange.send_via(cx, peer, via, &message);
        }
    }

    /// How far to send this node's count, if an absent server may lack writes after the `told` ones.
    pub(super) fn take_spread(&mut self, cx: &Context<'_, impl Document>, table: &Table, told: u64) -> Option<Spread> {
        if table.own().count(ZONE_SCOPE) <= told {
            return None;
        }

        // A new server of the zone must learn that the zone has data, whichever servers are down then.
        let zone = ZoneHash::new(&cx.config.zone);
        let has_written = |run: &Run| run.statement.zone == zone && run.count(ZONE_SCOPE) > 0 && !run.is_uncounted();
        if told == 0 && !table.others().any(has_written) {
            return Some(Spread::Everywhere);
        }

        let zone_peers = || cx.membership.expected_peers().filter(|record| record.zone == cx.config.zone);
        let is_alone = zone_peers().next().is_none();
        if !is_alone && zone_peers().all(|record| cx.membership.is_alive(&record.node)) {
            return None;
        }

        // In a large cluster, some server is nearly always absent. One flood after each change of members shows that it
        // has missed something.
        Some(if std::mem::take(&mut self.have_members_changed) { Spread::Everywhere } else { Spread::Nowhere })
    }

    /// Sends this node's count through other zones to a live neighbour in its zone that has not confirmed its writes.
    /// Only their direct link may have failed. Further attempts also take datagrams, because sessions may be the
    /// obstacle.
    pub(super) fn check(
        &mut self,
        cx: &mut Context<'_, impl Document>,
        repair: &Repair,
        table: &Table,
        exchange: &mut Exchange,
        now: Instant,
    ) {
        let due = self.unconfirmed.take_if(|writes| writes.due_at <= now);
        let Some(UnconfirmedWrites { first_at, last_at, pause, .. }) = due else { return };

        let zone = &cx.scopes[ZONE_SCOPE];
        let root = cx.replica.index().root(zone);
        let peers = cx.membership.expected_peers().filter(|record| record.zone == cx.config.zone);
        let neighbours = peers.map(|record| record.node).filter(|node| cx.membership.is_neighbour(node));
        let live = neighbours.filter(|node| cx.membership.is_alive(node));
        let Some(held_until) = live.map(|node| repair.agreed_at(node, zone, root, now)).min() else { return };
        if held_until > Some(first_at) {
            self.unconfirmed = (held_until <= Some(last_at)).then(|| UnconfirmedWrites::new(last_at));
            return;
        }

        let message =
            Counts { entries: vec![without_held(table.own(), now)], spread: Spread::ToZone, ..Counts::default() };
        for (peer, via) in messengers(cx, repair, table, exchange) {
            if pause.is_some() {
                exchange.send_past_backlog(cx, peer, via, &message);
            } else {
                exchange.send_via(cx, peer, via, &message);
            }
        }

        let pause = (pause.unwrap_or(DELAY) * 2).min(RETRY_MAX);
        self.unconfirmed =
            Some(UnconfirmedWrites { due_at: now + pause, pause: Some(pause), ..UnconfirmedWrites::new(last_at) });
    }
}

/// Does the job of a messenger: sends the count of a run to the other servers of its zone that are in the `audience`. A
/// count that has `arrived` in a datagram goes on in datagrams too.
pub(super) fn pass_to_zone(
    cx: &mut Context<'_, impl Document>,
    exchange: &mut Exchange,
    audience: &[(NodeId, Via)],
    entry: Entry,
    arrived: Via,
) {
    let (author, zone) = (entry.statement.node, entry.statement.zone);
    let message = Counts { entries: vec![entry], ..Counts::default() };
    for &(peer, via) in audience {
        let is_in_zone = cx.membership.record(&peer).is_some_and(|record| ZoneHash::new(&record.zone) == zone);
        if !is_in_zone || peer == author {
            continue;
        }

        match arrived {
            Via::Datagram => exchange.send_past_backlog(cx, peer, via, &message),
            Via::Stream => exchange.send_via(cx, peer, via, &message),
        }
    }
}

/// Some live servers of other zones, and the way to each.
fn messengers(
    cx: &Context<'_, impl Document>,
    repair: &Repair,
    table: &Table,
    exchange: &Exchange,
) -> Vec<(NodeId, Via)> {
    let mut messengers = exchange.audience(cx, repair, table);
    messengers.retain(|(peer, _)| cx.membership.is_alive(peer) && !cx.shares(*peer, &cx.scopes[ZONE_SCOPE]));
    messengers.truncate(MESSENGERS);
    messengers
}
