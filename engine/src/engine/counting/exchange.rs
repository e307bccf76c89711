//! Sends and answers the messages of counting.
//!
//! A node asks a new neighbour for its whole table. After that, it hears only of changes:
//!
//! | Change | Reaches it by |
//! |---|---|
//! | a write | the number on its push; if that is lost, a later push or a [root that differs](Counting::check_root) |
//! | a write whose author it does not reach | a peer's root; or a server of another zone, which the author tells |
//! | a write to another zone | the author's next report, or at once if a server of that zone is absent |
//! | a start, a seal or a refutation | a flood: each node passes an entry with such news on to its peers |
//!
//! A node with a gap asks its peers about those members until it is closed, so no message needs a retry of its own.

use std::time::Duration;

use super::run::{News, Run};
use super::{Counting, OutEvent, ZONE_WRITES_DELAY};
use crate::documents::Document;
use crate::engine::context::{Context, ZONE_SCOPE};
use crate::engine::repair::Repair;
use crate::engine::retention::has_losses;
use crate::identity::{NodeId, SessionId};
use crate::membership::Via;
use crate::replication::Newcomer;
use crate::time::{Instant, schedule_by};
use crate::wire::Root;
use crate::wire::counts::{Counts, ENTRIES_MAX, Entry, Question, RunTag, Spread, TableEnd, TableSource, ZoneHash};

/// A peer's root that this node has not reached after this time makes it ask for counts.
const ROOT_AWAITED_FOR: Duration = Duration::from_secs(2);
/// So many entries fit into a datagram, if they hold no ranges.
const DATAGRAM_ENTRIES_MAX: usize = 8;

/// A count reaches a zone through so many servers of other zones.
const MESSENGERS: usize = 2;

/// This node's writes to its zone that some neighbour there has not yet shown to hold.
#[derive(Clone, Copy, Debug)]
pub(super) struct UnconfirmedWrites {
    pub(super) first_at: Instant,
    pub(super) last_at: Instant,
}

/// A root that a peer has reported, and that this node had not reached then.
#[derive(Debug)]
pub(super) struct AwaitedRoot {
    peer: NodeId,
    root: Root,
    pub(super) until: Instant,
}

impl Counting {
    pub(super) fn on_message(
        &mut self,
        cx: &mut Context<'_, impl Document>,
        repair: &Repair,
        (peer, via): (NodeId, Via),
        message: Counts,
        now: Instant,
    ) {
        for Entry { statement, due, .. } in &message.entries {
            let news = self.table.merge(statement, *due, now);
            let must_spread = message.spread == Spread::Everywhere && news == News::Writes;
            if message.spread == Spread::ToZone {
                self.pass_to_zone(cx, statement.run, now);
            }
            self.note_change(statement.run, if must_spread { News::State } else { news });
        }
        // Until this node objects, the others take themselves for complete without those writes.
        if message.entries.iter().flat_map(|entry| entry.statement.counts).any(|count| count.given_up > 0) {
            self.reclaim();
        }

        let was_fetching = self.proofs.is_fetching(cx.sessions);
        if self.proofs.handle_message(cx, (repair, &mut self.table), (peer, via), &message, now) {
            self.note_proof();
        }
        self.needs_review |= !was_fetching && self.proofs.is_fetching(cx.sessions);

        if let Some(TableEnd { number, source }) = message.table_end {
            self.contact.note_table(peer, Instant::from_micros(number), source);
            self.settle_contact(cx, repair);
            self.needs_review = true;
        }
        if let Some(question) = message.question {
            self.answer(cx, (peer, via), question, now);
        }
    }

    /// Asks these peers for their tables. Beyond a full mesh, an informed node asks only its neighbours.
    pub(super) fn ask_for_tables(&mut self, cx: &mut Context<'_, impl Document>, peers: &[NodeId], now: Instant) {
        let question = Counts { question: Some(Question::All { number: now.as_micros() }), ..Counts::default() };
        for (peer, session) in counting_sessions(cx).into_iter().filter(|(peer, _)| peers.contains(peer)) {
            if cx.membership.is_neighbour(&peer) || !self.contact.has_answer_of(peer) {
                send(cx, session, &question);
            }
        }
    }

    /// Asks all connected peers what they know of some members.
    pub(super) fn ask_about(cx: &mut Context<'_, impl Document>, members: impl Iterator<Item = NodeId>) {
        let members = members.take(ENTRIES_MAX).collect();
        let question = Counts { question: Some(Question::Members(members)), ..Counts::default() };
        for (_, session) in counting_sessions(cx) {
            send(cx, session, &question);
        }
    }

    /// Remembers one root that this node has not reached. One at a time bounds the cost in a busy cluster.
    pub(super) fn await_root(
        &mut self,
        cx: &Context<'_, impl Document>,
        repair: &Repair,
        peer: NodeId,
        roots: &[Root],
        now: Instant,
    ) {
        if self.awaited_root.is_some() {
            return;
        }
        let is_new = |root: &&Root| cx.scopes.contains(&root.scope) && !repair.has_held(&root.scope, &root.sum, now);
        if let Some(root) = roots.iter().find(is_new) {
            self.awaited_root = Some(AwaitedRoot { peer, root: root.clone(), until: now + ROOT_AWAITED_FOR });
        }
    }

    /// Asks for the latest counts of the peer whose root this node has still not reached. Their stream may be the
    /// obstacle, so the question prefers a datagram.
    pub(super) fn check_root(&mut self, cx: &mut Context<'_, impl Document>, repair: &Repair, now: Instant) {
        let Some(AwaitedRoot { peer, root, .. }) = self.awaited_root.take_if(|awaited| awaited.until <= now) else {
            return;
        };
        let Some(member) = cx.membership.member(&peer) else { return };
        if repair.has_held(&root.scope, &root.sum, now) || !self.survey(cx.peers(repair)).counts(&member.record) {
            return;
        }

        let entries = self.own_entry_if_written(now).into_iter().collect();
        let question = Counts { entries, question: Some(Question::Latest), ..Counts::default() };
        self.send_via(cx, peer, if member.datagrams { Via::Datagram } else { Via::Stream }, &question);
    }

    /// Passes on the entries that have news for all nodes.
    pub(super) fn flood(&mut self, cx: &mut Context<'_, impl Document>, repair: &Repair, now: Instant) {
        let untold = std::mem::take(&mut self.untold);
        let has_own = untold.contains(&self.table.own_tag());
        if has_own {
            self.tell_own(cx, repair, Spread::Everywhere, now);
        }

        let others = untold.iter().filter(|tag| **tag != self.table.own_tag()).filter_map(|tag| self.table.get(*tag));
        let entries: Vec<Entry> = others.map(|run| without_held(run, now)).collect();
        if entries.is_empty() {
            return;
        }

        for (peer, via) in self.audience(cx, repair) {
            let per_message = if via == Via::Stream { ENTRIES_MAX } else { DATAGRAM_ENTRIES_MAX };
            for entries in entries.chunks(per_message) {
                self.send_via(
                    cx,
                    peer,
                    via,
                    &Counts { entries: entries.to_vec(), spread: Spread::Everywhere, ..Counts::default() },
                );
            }
        }
    }

    /// Tells the other zones of writes that an absent server of this zone may have missed. If all servers with those
    /// writes go down, only the other zones can tell that server when it returns.
    pub(super) fn tell_zone_writes(&mut self, cx: &mut Context<'_, impl Document>, repair: &Repair, now: Instant) {
        let written = self.table.own().count(ZONE_SCOPE);
        if written <= self.told_zone_writes {
            return;
        }

        let zone_peers = || cx.membership.expected_peers().filter(|record| record.zone == cx.config.zone);
        let is_alone = zone_peers().next().is_none();
        let has_absent_peer = zone_peers().any(|record| !cx.membership.is_alive(&record.node));

        // A new server of the zone must learn that the zone has data, whichever servers are down then.
        let zone = ZoneHash::new(&cx.config.zone);
        let has_written = |run: &Run| run.statement.zone == zone && run.count(ZONE_SCOPE) > 0 && !run.is_uncounted();
        let is_first = self.told_zone_writes == 0 && !self.table.others().any(has_written);

        if is_first || is_alone || has_absent_peer {
            // In a large cluster, some server is nearly always absent. One flood after each change of members shows
            // that it has missed something.
            let spreads = is_first || std::mem::take(&mut self.have_members_changed);
            self.tell_own(cx, repair, if spreads { Spread::Everywhere } else { Spread::Nowhere }, now);
        }
    }

    /// Sends this node's count through other zones to a live neighbour in its zone that has not confirmed its writes.
    /// Only their direct link may have failed, and no server of another zone has a root that would show the writes.
    pub(super) fn check_zone_writes(&mut self, cx: &mut Context<'_, impl Document>, repair: &Repair, now: Instant) {
        let Some(UnconfirmedWrites { first_at, last_at }) = self.unconfirmed else { return };
        if now < first_at + ZONE_WRITES_DELAY {
            return schedule_by(&mut self.review_at, first_at + ZONE_WRITES_DELAY);
        }
        self.unconfirmed = None;

        let zone = &cx.scopes[ZONE_SCOPE];
        let root = cx.replica.index().root(zone);
        let peers = cx.membership.expected_peers().filter(|record| record.zone == cx.config.zone);
        let neighbours = peers.map(|record| record.node).filter(|node| cx.membership.is_neighbour(node));
        let live = neighbours.filter(|node| cx.membership.is_alive(node));
        let Some(held_until) = live.map(|node| repair.agreed_at(node, zone, root, now)).min() else { return };

        if held_until <= Some(first_at) {
            let entries = vec![without_held(self.table.own(), now)];
            let message = Counts { entries, spread: Spread::ToZone, ..Counts::default() };
            let is_messenger = |peer: &NodeId| cx.membership.is_alive(peer) && !cx.shares(*peer, zone);
            let mut messengers = counting_sessions(cx);
            messengers.retain(|(peer, _)| is_messenger(peer));
            for (_, session) in messengers.into_iter().take(MESSENGERS) {
                send(cx, session, &message);
            }
        } else if held_until <= Some(last_at) {
            self.unconfirmed = Some(UnconfirmedWrites { first_at: last_at, last_at });
            schedule_by(&mut self.review_at, last_at + ZONE_WRITES_DELAY);
        }
    }

    fn pass_to_zone(&self, cx: &mut Context<'_, impl Document>, tag: RunTag, now: Instant) {
        let Some(run) = self.table.get(tag) else { return };
        let message = Counts { entries: vec![without_held(run, now)], ..Counts::default() };
        for (peer, session) in counting_sessions(cx) {
            let zone = cx.membership.record(&peer).map(|record| ZoneHash::new(&record.zone));
            if zone == Some(run.statement.zone) && peer != run.statement.node {
                send(cx, session, &message);
            }
        }
    }

    fn table_source(&self, cx: &Context<'_, impl Document>) -> TableSource {
        if cx.replica.newcomer() == Some(Newcomer::Replacement) {
            TableSource::Restored
        } else if self.contact.is_informed() {
            TableSource::Informed
        } else {
            TableSource::Uninformed
        }
    }

    /// Sends this node's own entry, with roots that prove it. A goodbye also takes datagrams, which pass a backlog.
    fn tell_own(&mut self, cx: &mut Context<'_, impl Document>, repair: &Repair, spread: Spread, now: Instant) {
        self.told_zone_writes = self.table.own().count(ZONE_SCOPE);
        let entry = self.table.own().to_entry(now);
        for (peer, via) in self.audience(cx, repair) {
            let roots = provable_roots(cx, peer);
            let message = Counts { entries: vec![entry.clone()], roots, spread, ..Counts::default() };
            self.send_via(cx, peer, via, &message);
            if cx.has_left && via == Via::Stream {
                self.send_via(cx, peer, Via::Datagram, &message);
            }
        }
    }

    fn answer(
        &mut self,
        cx: &mut Context<'_, impl Document>,
        (peer, via): (NodeId, Via),
        question: Question,
        now: Instant,
    ) {
        let (runs, table_end): (Vec<&Run>, _) = match question {
            Question::Latest => {
                let others = self.latest.iter().filter(|tag| **tag != self.table.own_tag());
                let latest = others.filter_map(|tag| self.table.get(*tag)).map(|run| without_held(run, now));
                let entries = latest.chain(self.own_entry_if_written(now)).collect();
                return self.send_via(cx, peer, via, &Counts { entries, ..Counts::default() });
            }
            Question::Members(members) => (members.iter().flat_map(|node| self.table.of_member(*node)).collect(), None),
            Question::All { number } => {
                let source = self.table_source(cx);
                (self.table.iter().filter(|run| !run.is_assumed()).collect(), Some(TableEnd { number, source }))
            }
        };
        let Some(session) = cx.sessions.of(peer).filter(|session| !cx.is_congested(*session)) else { return };

        let roots = provable_roots(cx, peer);
        let mut pages = runs.chunks(ENTRIES_MAX).peekable();
        loop {
            let entries: Vec<Entry> = pages.next().unwrap_or_default().iter().map(|run| run.to_entry(now)).collect();
            let is_last = pages.peek().is_none();
            let table_end = if is_last { table_end } else { None };
            if !entries.is_empty() || table_end.is_some() {
                let roots = if entries.is_empty() { Vec::new() } else { roots.clone() };
                let page = Counts { entries, roots, table_end, ..Counts::default() };
                cx.send_encoded(session, Counts::NAME, page.encode());
            }
            if is_last {
                return;
            }
        }
    }

    /// Remembers a run whose counts have risen, for [`Question::Latest`].
    pub(super) fn note_latest(&mut self, tag: RunTag) {
        if self.latest[0] != tag && tag != self.table.own_tag() {
            self.latest = [tag, self.latest[0]];
        }
    }

    fn own_entry_if_written(&self, now: Instant) -> Option<Entry> {
        let own = self.table.own();
        if own.is_assumed() { None } else { Some(without_held(own, now)) }
    }

    /// The peers that hear this node's news, and the way to each. In a full mesh, that includes members without a
    /// stream.
    fn audience(&self, cx: &Context<'_, impl Document>, repair: &Repair) -> Vec<(NodeId, Via)> {
        let way = |session| if cx.is_congested(session) { Via::Datagram } else { Via::Stream };
        let mut audience: Vec<_> =
            counting_sessions(cx).into_iter().map(|(peer, session)| (peer, way(session))).collect();

        if cx.membership.is_full_mesh() {
            let survey = self.survey(cx.peers(repair));
            for record in cx.membership.expected_peers().filter(|record| cx.sessions.of(record.node).is_none()) {
                if cx.membership.is_alive(&record.node) && survey.counts(record) {
                    audience.push((record.node, Via::Datagram));
                }
            }
        }
        audience
    }

    fn send_via(&mut self, cx: &mut Context<'_, impl Document>, peer: NodeId, via: Via, message: &Counts) {
        match (via, cx.sessions.of(peer)) {
            (Via::Datagram, _) => self.events.push_back(OutEvent::Datagram { to: peer, body: message.encode() }),
            (Via::Stream, Some(session)) => send(cx, session, message),
            (Via::Stream, None) => {}
        }
    }
}

fn counting_sessions(cx: &Context<'_, impl Document>) -> Vec<(NodeId, SessionId)> {
    cx.sessions.peers().filter(|(_, session)| cx.sessions.abilities(*session).counts_writes).collect()
}

fn send(cx: &mut Context<'_, impl Document>, session: SessionId, message: &Counts) {
    if !cx.is_congested(session) {
        cx.send_encoded(session, Counts::NAME, message.encode());
    }
}

fn without_held(run: &Run, now: Instant) -> Entry {
    Entry { held: Default::default(), ..run.to_entry(now) }
}

/// The roots that stand for all that this node holds. They do not while documents are damaged, or edits await their
/// replay.
fn provable_roots(cx: &Context<'_, impl Document>, peer: NodeId) -> Vec<Root> {
    let mut roots = cx.roots_for(peer);
    roots.retain(|root| {
        !has_losses(cx, &root.scope) && cx.replica.awaiting_replay().all(|id| *id.scope() != root.scope)
    });
    roots
}
