//! Sends and answers the messages of counting.
//!
//! A node asks a new neighbour for its whole table. After that, it hears only of changes:
//!
//! | Change | Reaches it by |
//! |---|---|
//! | a write | the number on its push; if that is lost, a later push or a [root that differs](Exchange::check_root) |
//! | a write whose author it does not reach | a peer's root; or a server of another zone, which the author tells |
//! | a write whose author hears no member | a datagram beside each of the author's probes |
//! | a write to another zone | the author: at once if a server of that zone is absent, and else [within 30 s](super::zone_writes) |
//! | a start, a closing or a refutation | a flood: each node passes an entry with such news on to its peers |
//!
//! A node asks its peers about the members to which it has a gap until that is filled, so no message needs a retry of
//! its own.

use std::collections::{BTreeSet, VecDeque};
use std::time::Duration;

use bytes::Bytes;

use super::contact::{Contact, Origin};
use super::gaps::Survey;
use super::run::Run;
use super::table::Table;
use crate::documents::Document;
use crate::drain;
use crate::engine::context::{Context, ZONE_SCOPE};
use crate::engine::repair::Repair;
use crate::engine::retention::has_losses;
use crate::identity::{NodeId, SessionId};
use crate::membership::Via;
use crate::replication::Newcomer;
use crate::time::{Instant, schedule_by, take_due};
use crate::wire::Root;
use crate::wire::counts::{Counts, ENTRIES_MAX, Entry, Question, Spread, TableEnd, TableSource};

/// A peer's root that this node has not reached after this time makes it ask for counts.
const ROOT_AWAITED_FOR: Duration = Duration::from_secs(2);
/// The first pause between two questions about a gap. It doubles while no news arrives.
const ASK_INTERVAL_MIN: Duration = Duration::from_secs(1);
const ASK_INTERVAL_MAX: Duration = Duration::from_secs(30);
/// Beyond a full mesh, one message passes on the news of this interval.
const FLOOD_DELAY: Duration = Duration::from_millis(50);
/// So many entries fit into a datagram, if they hold no ranges.
const DATAGRAM_ENTRIES_MAX: usize = 6;

#[derive(Debug)]
pub(super) struct Exchange {
    contact: Contact,
    /// The peers to ask for their tables.
    unasked: Vec<NodeId>,
    /// When this node last asked about its gaps.
    asked_at: Option<Instant>,
    ask_interval: Duration,
    awaited_root: Option<AwaitedRoot>,
    flood_at: Option<Instant>,
    /// The count of this node's writes to its zone that it has last told its peers.
    told_zone_writes: u64,
    datagrams: VecDeque<(NodeId, Bytes)>,
}

/// The peer from which a message has come, and its way.
#[derive(Clone, Copy, Debug)]
pub(super) struct Sender {
    pub(super) peer: NodeId,
    pub(super) via: Via,
}

/// A root that a peer has reported, and that this node had not reached then.
#[derive(Debug)]
struct AwaitedRoot {
    peer: NodeId,
    root: Root,
    until: Instant,
}

impl Exchange {
    pub(super) const fn new(contact: Contact) -> Self {
        Self {
            contact,
            unasked: Vec::new(),
            asked_at: None,
            ask_interval: ASK_INTERVAL_MIN,
            awaited_root: None,
            flood_at: None,
            told_zone_writes: 0,
            datagrams: VecDeque::new(),
        }
    }

    pub(super) const fn contact(&self) -> &Contact {
        &self.contact
    }

    pub(super) const fn told_zone_writes(&self) -> u64 {
        self.told_zone_writes
    }

    pub(super) const fn begin_counting(&mut self, origin: Origin) {
        self.contact.begin_counting(origin);
    }

    /// Sends this node's own entry ahead of its pushes. The peer would otherwise lack it for a round trip.
    pub(super) fn handle_session_opened(
        &mut self,
        cx: &mut Context<'_, impl Document>,
        table: &Table,
        peer: NodeId,
        now: Instant,
    ) {
        self.unasked.push(peer);

        let session = cx.sessions.of(peer).filter(|session| cx.sessions.abilities(*session).counts_writes);
        if let Some(session) = session
            && !table.own().is_open_first_run()
        {
            send(cx, session, &Counts { entries: vec![without_held(table.own(), now)], ..Counts::default() });
        }
    }

    /// Notes that a member has sent something. After a silence, this node asks for the tables again.
    pub(super) fn handle_contact(&mut self, cx: &Context<'_, impl Document>, table: &mut Table, now: Instant) {
        if self.contact.hear(now) && self.contact.is_counting() {
            self.unasked.extend(cx.sessions.peers().map(|(peer, _)| peer));
            table.pending.review = true;
        }
    }

    pub(super) fn handle_table_end(&mut self, peer: NodeId, TableEnd { number, source }: TableEnd) {
        self.contact.note_table(peer, Instant::from_micros(number), source);
    }

    /// Counts this node as informed once all its neighbours have sent their tables.
    pub(super) fn settle_contact(&mut self, cx: &Context<'_, impl Document>, repair: &Repair, table: &Table) {
        if !self.contact.is_informed() {
            let survey = Survey::new(cx.peers(repair), table, &self.contact);
            let neighbours: Vec<NodeId> = survey.counting_neighbours().collect();
            self.contact.settle(neighbours.into_iter());
        }
    }

    /// Remembers one root that this node has not reached. One at a time bounds the cost in a busy cluster.
    pub(super) fn handle_roots(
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

    /// Sends the questions and the news that are waiting.
    pub(super) fn settle(
        &mut self,
        cx: &mut Context<'_, impl Document>,
        repair: &Repair,
        table: &mut Table,
        now: Instant,
    ) {
        if !self.unasked.is_empty() {
            self.ask_for_tables(cx, now);
        }

        if table.pending.untold.is_empty() {
            return;
        }
        if cx.membership.is_full_mesh() || cx.has_left {
            self.flood(cx, repair, table, now);
        } else {
            schedule_by(&mut self.flood_at, now + FLOOD_DELAY);
        }
    }

    pub(super) fn handle_timeout(
        &mut self,
        cx: &mut Context<'_, impl Document>,
        repair: &Repair,
        table: &mut Table,
        now: Instant,
    ) {
        self.check_root(cx, repair, table, now);
        if take_due(&mut self.flood_at, now) {
            self.flood(cx, repair, table, now);
        }
    }

    pub(super) fn poll_timeout(&self) -> Option<Instant> {
        self.flood_at.into_iter().chain(self.awaited_root.as_ref().map(|awaited| awaited.until)).min()
    }

    pub(super) fn poll_datagram(&mut self) -> Option<(NodeId, Bytes)> {
        drain::next(&mut self.datagrams)
    }

    /// Asks all connected peers what they know of some members, unless it is too early. Returns when to call again.
    pub(super) fn ask_about(
        &mut self,
        cx: &mut Context<'_, impl Document>,
        members: BTreeSet<NodeId>,
        now: Instant,
    ) -> Instant {
        if let Some(due_at) = self.asked_at.map(|at| at + self.ask_interval).filter(|at| now < *at) {
            return due_at;
        }
        self.asked_at = Some(now);
        self.ask_interval = (self.ask_interval * 2).min(ASK_INTERVAL_MAX);

        if self.contact.is_informed() {
            let members = members.into_iter().take(ENTRIES_MAX).collect();
            let question = Counts { question: Some(Question::Members(members)), ..Counts::default() };
            for (_, session) in counting_sessions(cx) {
                send(cx, session, &question);
            }
        } else {
            self.unasked.extend(cx.sessions.peers().map(|(peer, _)| peer));
        }
        now + self.ask_interval
    }

    /// Ends the backoff of the questions, because there is news.
    pub(super) const fn ask_soon(&mut self) {
        self.ask_interval = ASK_INTERVAL_MIN;
    }

    pub(super) fn answer(
        &mut self,
        cx: &mut Context<'_, impl Document>,
        table: &Table,
        Sender { peer, via }: Sender,
        question: Question,
        now: Instant,
    ) {
        let (runs, table_end): (Vec<&Run>, _) = match question {
            Question::Latest => {
                let entries = table.latest().chain(own_run_if_written(table)).map(|run| without_held(run, now));
                return self.send_via(cx, peer, via, &Counts { entries: entries.collect(), ..Counts::default() });
            }
            Question::Members(members) => (members.iter().flat_map(|node| table.of_member(*node)).collect(), None),
            Question::All { number } => {
                let source = self.table_source(cx);
                (table.iter().filter(|run| !run.is_assumed()).collect(), Some(TableEnd { number, source }))
            }
        };
        let Some(session) = cx.sessions.of(peer).filter(|session| !cx.is_congested(*session)) else { return };

        let roots = provable_roots(cx, peer);
        let mut pages = Vec::new();
        for runs in runs.chunks(ENTRIES_MAX) {
            let entries = runs.iter().map(|run| run.to_entry(now)).collect();
            pages.push(Counts { entries, roots: roots.clone(), ..Counts::default() });
        }
        match pages.last_mut() {
            Some(last) => last.table_end = table_end,
            None if table_end.is_some() => pages.push(Counts { table_end, ..Counts::default() }),
            None => {}
        }

        for page in pages {
            cx.send_encoded(session, Counts::NAME, page.encode());
        }
    }

    /// Sends this node's own entry, with roots that prove it. A goodbye also takes datagrams, which pass a backlog.
    pub(super) fn tell_own(
        &mut self,
        cx: &mut Context<'_, impl Document>,
        repair: &Repair,
        table: &Table,
        spread: Spread,
        now: Instant,
    ) {
        self.told_zone_writes = table.own().count(ZONE_SCOPE);
        let entry = table.own().to_entry(now);
        for (peer, via) in self.audience(cx, repair, table) {
            let roots = provable_roots(cx, peer);
            let message = Counts { entries: vec![entry.clone()], roots, spread, ..Counts::default() };
            if cx.has_left {
                self.send_past_backlog(cx, peer, via, &message);
            } else {
                self.send_via(cx, peer, via, &message);
            }
        }
    }

    /// Beyond a full mesh, an informed node asks only its neighbours.
    fn ask_for_tables(&mut self, cx: &mut Context<'_, impl Document>, now: Instant) {
        let peers = std::mem::take(&mut self.unasked);
        let question = Counts { question: Some(Question::All { number: now.as_micros() }), ..Counts::default() };
        for (peer, session) in counting_sessions(cx).into_iter().filter(|(peer, _)| peers.contains(peer)) {
            if cx.membership.is_neighbour(&peer) || !self.contact.has_answer_of(peer) {
                send(cx, session, &question);
            }
        }
    }

    /// Asks for the latest counts of the peer whose root this node has still not reached. Their session may be the
    /// obstacle, so the question prefers a datagram.
    fn check_root(&mut self, cx: &mut Context<'_, impl Document>, repair: &Repair, table: &Table, now: Instant) {
        let Some(AwaitedRoot { peer, root, .. }) = self.awaited_root.take_if(|awaited| awaited.until <= now) else {
            return;
        };
        let Some(member) = cx.membership.member(&peer) else { return };
        let survey = Survey::new(cx.peers(repair), table, &self.contact);
        if repair.has_held(&root.scope, &root.sum, now) || !survey.counts(&member.record) {
            return;
        }

        let entries = own_run_if_written(table).map(|run| without_held(run, now)).into_iter().collect();
        let question = Counts { entries, question: Some(Question::Latest), ..Counts::default() };
        self.send_via(cx, peer, if member.datagrams { Via::Datagram } else { Via::Stream }, &question);
    }

    /// Passes on the entries that have news for all nodes.
    fn flood(&mut self, cx: &mut Context<'_, impl Document>, repair: &Repair, table: &mut Table, now: Instant) {
        let untold = std::mem::take(&mut table.pending.untold);
        let has_own = untold.contains(&table.own_tag());
        if has_own {
            self.tell_own(cx, repair, table, Spread::Everywhere, now);
        }

        let others = untold.iter().filter(|tag| **tag != table.own_tag()).filter_map(|tag| table.get(*tag));
        let entries: Vec<Entry> = others.map(|run| without_held(run, now)).collect();
        if entries.is_empty() {
            return;
        }

        for (peer, via) in self.audience(cx, repair, table) {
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

    fn table_source(&self, cx: &Context<'_, impl Document>) -> TableSource {
        if cx.replica.newcomer() == Some(Newcomer::Replacement) {
            TableSource::Restored(cx.node)
        } else if let Some(server) = self.contact.followed_server(cx.membership, cx.replica.is_established()) {
            // This node knows no more than that server does.
            TableSource::Restored(server)
        } else if self.contact.is_informed() {
            TableSource::Informed
        } else {
            TableSource::Uninformed
        }
    }

    /// The peers that hear this node's news, and the way to each. In a full mesh, that includes members without a
    /// session.
    pub(super) fn audience(
        &self,
        cx: &Context<'_, impl Document>,
        repair: &Repair,
        table: &Table,
    ) -> Vec<(NodeId, Via)> {
        let way = |session| if cx.is_congested(session) { Via::Datagram } else { Via::Stream };
        let mut audience: Vec<_> =
            counting_sessions(cx).into_iter().map(|(peer, session)| (peer, way(session))).collect();

        if cx.membership.is_full_mesh() {
            let survey = Survey::new(cx.peers(repair), table, &self.contact);
            for record in cx.membership.expected_peers().filter(|record| cx.sessions.of(record.node).is_none()) {
                if cx.membership.is_alive(&record.node) && survey.counts(record) {
                    audience.push((record.node, Via::Datagram));
                }
            }
        }
        audience
    }

    /// Sends a message in a datagram, and also on the session if that is the usual way `via`.
    pub(super) fn send_past_backlog(
        &mut self,
        cx: &mut Context<'_, impl Document>,
        peer: NodeId,
        via: Via,
        message: &Counts,
    ) {
        if via == Via::Stream {
            self.send_via(cx, peer, Via::Stream, message);
        }
        self.send_via(cx, peer, Via::Datagram, message);
    }

    pub(super) fn send_via(&mut self, cx: &mut Context<'_, impl Document>, peer: NodeId, via: Via, message: &Counts) {
        match (via, cx.sessions.of(peer)) {
            (Via::Datagram, _) => self.datagrams.push_back((peer, message.encode())),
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

fn own_run_if_written(table: &Table) -> Option<&Run> {
    Some(table.own()).filter(|own| !own.is_assumed())
}

pub(super) fn without_held(run: &Run, now: Instant) -> Entry {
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
