//! Counts writes, so that a node knows which ones it lacks.
//!
//! A *run* is the time from one start of a member to the next. It numbers the writes that enter the cluster through it,
//! in each scope. Every node keeps a [`table`] with two facts about each run:
//!
//! - The **count** of writes of which it has heard. Counts also reach the nodes that the writes do not.
//! - The numbers that it holds. A stored push adds its numbers, and a [proof](proofs) adds those of a peer.
//!
//! A run that has ended is closed, by its goodbye, its next run, or a node that [has watched](closing) it fall silent.
//!
//! A node is complete if it holds every counted write that is older than a few seconds, and if each run either is
//! closed or would [still be heard](contact). If it lacks more such writes than it has fetched without their
//! numbers, it is behind. Otherwise it cannot tell.
//!
//! # Example
//!
//! A and B are the servers of a zone, and C is in another zone. A stops, B takes 5 writes and fails, and A returns.
//!
//! 1. B tells C of its count, because A is absent. C watches B fail, and closes the count at 5.
//! 2. A asks C for its table. It has now heard of 5 writes and holds none of them, so it is behind.
//! 3. When B returns, it offers the numbers 1 to 5 with its root. A repairs, reaches that root, and is complete.
//!
//! If B never returns, an operator retires it. That gives up the writes that no node holds, once A and any other
//! server of the zone is live.
//!
//! [`exchange`] and [`zone_writes`] have the messages, [`gaps`] the comparison, and [`stored`] the beginning of a run.

mod closing;
mod contact;
mod exchange;
mod gaps;
mod proofs;
mod run;
mod stored;
mod table;
mod zone_writes;

pub(super) use self::gaps::{Gap, Peers};
pub(super) use self::run::uncounted;

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use bytes::Bytes;

use self::closing::RunCloser;
use self::contact::Contact;
use self::exchange::{Exchange, Sender, without_held};
use self::gaps::Survey;
use self::proofs::Proofs;
use self::run::{LAG_MAX, News, Run, first_run};
use self::table::{RUNS_MAX, Table};
use self::zone_writes::{ZoneWrites, pass_to_zone};
use super::context::{Context, ZONE_SCOPE, scope_index};
use super::releases::Abilities;
use super::repair::{FullSync, Repair};
use crate::api::MemberChange;
use crate::documents::{Document, Scope};
use crate::identity::{Incarnation, NodeId};
use crate::membership::{EndedRun, Membership, Record, Status, Via};
use crate::replication::{CountRows, Ticket};
use crate::stats::Queue;
use crate::time::{Instant, schedule_by, take_due};
use crate::wire::Root;
use crate::wire::counts::{Counts, Finality, RunTag, Spread, Statement, WriteNumber, ZoneHash};

/// One review of the table covers the changes of this interval.
const REVIEW_DELAY: Duration = Duration::from_millis(250);
/// The table is stored this long after a change, for each [`RUNS_SAVED_AT_ONCE`] of its runs.
const SAVE_DELAY: Duration = Duration::from_secs(2);
const RUNS_SAVED_AT_ONCE: usize = 64;

pub(super) enum InEvent<'a> {
    /// Begins this node's run.
    Enable,
    SessionOpened(NodeId),
    MemberChanged(&'a MemberChange),
    /// A member has appeared with another run.
    RunEnded(&'a EndedRun),
    Roots {
        peer: NodeId,
        via: Via,
        roots: &'a [Root],
    },
    Message {
        peer: NodeId,
        via: Via,
        message: Counts,
    },
    /// An earlier release has mentioned these runs.
    Mentioned(&'a [Statement]),
    /// The number of this node's changes that have become durable, for each scope.
    Written([u64; 2]),
    /// The same for the changes of other nodes.
    Received([u64; 2]),
    /// The same for the writes that stand for data which no run had counted.
    Counted([u64; 2]),
    /// The replica stores a push with these writes under `ticket`.
    Pushed {
        ticket: Ticket,
        scope: &'a Scope,
        first: WriteNumber,
        count: usize,
    },
    /// The replica has finished with a push. It is `complete` if all of it is durable.
    Delivered {
        ticket: Ticket,
        complete: bool,
    },
    FullSyncEnded {
        peer: NodeId,
        scope: &'a Scope,
        sync: &'a FullSync,
        is_complete: bool,
    },
    /// Gives up the writes to a former zone of this node that no other node holds.
    AbandonZone(&'a str),
    /// The stored table may be refused or damaged.
    Unsaved,
    Timeout,
}

#[derive(Debug)]
pub(super) enum OutEvent {
    Datagram { to: NodeId, body: Bytes },
    OutlookChanged(Outlook),
}

/// What this node's reports and its healing need to know.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Outlook {
    /// For each scope: this node is known to hold all writes that no other member answers for. Those are its own, and
    /// those of retired members.
    pub(super) holds_own: [bool; 2],
    /// This node lacks writes to its zone, or has yet to hear which there are.
    pub(super) lacks_zone: bool,
    /// Empty unless some member tells no counts.
    pub(super) absent: Vec<AbsentMember>,
}

/// Before its first review, a node vouches for nothing.
impl Default for Outlook {
    fn default() -> Self {
        Self { holds_own: [false; 2], lacks_zone: true, absent: Vec::new() }
    }
}

/// A member that is down, or has left a zone.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct AbsentMember {
    pub(super) node: NodeId,
    pub(super) incarnation: Incarnation,
    pub(super) zone: ZoneHash,
    pub(super) has_moved: bool,
    /// For each scope: the run has ended, and this node holds its writes.
    pub(super) is_held: [bool; 2],
}

#[derive(Debug)]
pub(super) struct Counting {
    /// The stored rows, until [`InEvent::Enable`].
    rows: Option<CountRows>,
    table: Table,
    exchange: Exchange,
    zone_writes: ZoneWrites,
    proofs: Proofs,
    /// The writes of the pushes that the replica is storing: their scope, the first of them and the last number.
    deliveries: BTreeMap<Ticket, (usize, WriteNumber, u64)>,
    abandoned: BTreeSet<ZoneHash>,
    seen: LastReview,
    /// When something last called for a review. Writes of which this node has heard since may still be on their way.
    alerted_at: Instant,
    /// The time of this node's last write.
    written_at: Option<Instant>,
    review_at: Option<Instant>,
    save_at: Option<Instant>,
}

/// The state at the last review, to tell what has changed since.
#[derive(Debug, Default)]
struct LastReview {
    /// A fingerprint of the members.
    members: (u64, u64, usize),
    had_lost_commits: [bool; 2],
    /// The runs of which this node lacked writes that were due.
    lacked: BTreeSet<RunTag>,
    outlook: Outlook,
    /// The engine has yet to hear of that outlook.
    is_outlook_new: bool,
}

impl Counting {
    pub(super) fn new(
        membership: &Membership,
        config: &crate::membership::Config,
        rows: CountRows,
        now: Instant,
    ) -> Self {
        Self {
            rows: Some(rows),
            table: Table::new(Run::new(first_run(&membership.me().record), [0; 2], now)),
            exchange: Exchange::new(Contact::new(config)),
            zone_writes: ZoneWrites::default(),
            proofs: Proofs::default(),
            deliveries: BTreeMap::new(),
            abandoned: BTreeSet::new(),
            seen: LastReview::default(),
            alerted_at: now,
            written_at: None,
            review_at: None,
            save_at: None,
        }
    }

    pub(super) fn handle(
        &mut self,
        cx: &mut Context<'_, impl Document>,
        repair: &mut Repair,
        event: InEvent<'_>,
        now: Instant,
    ) {
        if let InEvent::Enable = event {
            self.enable(cx, now);
        }
        if self.rows.is_some() {
            return;
        }

        match event {
            InEvent::Enable => {}
            InEvent::SessionOpened(peer) => {
                self.proofs.handle_session_opened(peer);
                self.exchange.handle_session_opened(cx, &self.table, peer, now);
            }
            InEvent::MemberChanged(change) => {
                self.table.pending.review = true;
                if change.to == Status::Left {
                    schedule_by(&mut self.review_at, now);
                }
                self.zone_writes.handle_member_change();
                self.closer(cx, repair, now).handle_member_change(change);
            }
            InEvent::RunEnded(ended) => self.closer(cx, repair, now).handle_ended_run(ended),
            InEvent::Roots { peer, via, roots } => {
                if via == Via::Stream {
                    self.proofs.handle_session_roots(cx, peer, roots);
                }
                self.exchange.handle_roots(cx, repair, peer, roots, now);
            }
            InEvent::Message { peer, via, message } => self.on_message(cx, repair, Sender { peer, via }, message, now),
            InEvent::Mentioned(runs) => {
                for run in runs {
                    self.table.learn(run, now);
                }
            }

            InEvent::Written(counts) => {
                // The first write may be the only sign that the zone has data, so it does not wait for a review.
                let is_first = self.table.own().count(ZONE_SCOPE) == 0;
                self.on_written(cx, counts, now);
                if is_first {
                    self.tell_zone_writes(cx, repair, now);
                }
            }
            InEvent::Counted(counts) => {
                self.on_written(cx, counts, now);
                self.table.note(self.table.own_tag(), News::State);
            }
            InEvent::Received(counts) => self.table.note_received(counts),
            InEvent::Pushed { ticket, scope, first, count } => {
                let last = first.plus(count - 1);
                self.table.hear(cx.membership, scope_index(scope), last, now);
                self.deliveries.insert(ticket, (scope_index(scope), first, last.number));
            }
            InEvent::Delivered { ticket, complete } => match self.deliveries.remove(&ticket) {
                Some((scope, first, last)) if complete => self.table.hold_pushed(scope, first, last),
                Some(_) | None => self.table.pending.review = true,
            },
            InEvent::FullSyncEnded { peer, scope, sync, is_complete } => {
                self.proofs.handle_full_sync(&mut self.table, peer, scope, sync, is_complete);
            }

            InEvent::AbandonZone(zone) => {
                self.abandoned.insert(ZoneHash::new(zone));
                self.table.pending.review = true;
            }
            InEvent::Unsaved => self.table.pending.save = true,
            InEvent::Timeout => self.on_timeout(cx, repair, now),
        }
    }

    /// Notes that a member has sent something. Call it before the message is handled.
    pub(super) fn handle_contact(&mut self, cx: &Context<'_, impl Document>, now: Instant) {
        self.exchange.handle_contact(cx, &mut self.table, now);
    }

    /// Sends what the last events call for, and sets the timers. Call it after every event once the node has started.
    pub(super) fn settle(&mut self, cx: &mut Context<'_, impl Document>, repair: &Repair, now: Instant) {
        if self.rows.is_some() {
            return;
        }

        self.restate_own_run(cx, now);
        self.proofs.accept_reached(cx.scopes, repair, &mut self.table, now);
        self.exchange.settle(cx, repair, &mut self.table, now);

        let membership = cx.membership;
        let members = (membership.view_hash(), membership.departures().changes(), membership.evicted().len());
        let has_lost_commits = cx.scopes.each_ref().map(|scope| cx.replica.has_lost_commits(scope));
        let has_changed = std::mem::replace(&mut self.seen.members, members) != members;
        let needs_review = std::mem::take(&mut self.table.pending.review);
        if needs_review || has_changed || has_lost_commits != self.seen.had_lost_commits {
            self.alerted_at = now;
            self.exchange.ask_soon();
            schedule_by(&mut self.review_at, now + REVIEW_DELAY);
        }

        if std::mem::take(&mut self.table.pending.save) {
            let delays = u32::try_from(1 + self.table.len() / RUNS_SAVED_AT_ONCE).unwrap_or(u32::MAX);
            schedule_by(&mut self.save_at, now + SAVE_DELAY * delays);
        }
    }

    pub(super) fn poll_event(&mut self) -> Option<OutEvent> {
        if let Some((to, body)) = self.exchange.poll_datagram() {
            return Some(OutEvent::Datagram { to, body });
        }
        if std::mem::take(&mut self.seen.is_outlook_new) {
            return Some(OutEvent::OutlookChanged(self.seen.outlook.clone()));
        }
        None
    }

    pub(super) fn poll_timeout(&self) -> Option<Instant> {
        [self.review_at, self.save_at, self.exchange.poll_timeout()].into_iter().flatten().min()
    }

    /// The gaps in a scope that this node replicates.
    pub(super) fn gaps(&self, peers: Peers<'_>, scope: &Scope, now: Instant) -> Vec<Gap> {
        self.survey(peers).gaps(scope, now)
    }

    /// What this node lacks of the runs that no longer supply the scope, however recent those writes are.
    pub(super) fn gaps_to_ended_runs(&self, peers: Peers<'_>, scope: &Scope) -> Vec<Gap> {
        self.survey(peers).lacked_of_ended_runs(scope_index(scope))
    }

    /// Whether the run that a member's record describes has ended.
    pub(super) fn has_ended(&self, peers: Peers<'_>, record: &Record) -> bool {
        self.survey(peers).has_ended(record)
    }

    /// Whether the member has said goodbye in the run that its record describes.
    pub(super) fn has_stopped(&self, peers: Peers<'_>, record: &Record) -> bool {
        self.survey(peers).finality_of(record) == Finality::Final
    }

    /// Whether a member has written to a zone in some run, and those writes are not given up.
    pub(super) fn has_written_to(&self, member: NodeId, zone: &str) -> bool {
        let zone = ZoneHash::new(zone);
        let counts = self.table.of_member(member).filter(|run| run.statement.zone == zone);
        counts.map(|run| run.statement.counts[ZONE_SCOPE]).any(|count| count.writes > 0 && count.given_up == 0)
    }

    /// Whether a live member is known to have written anything.
    pub(super) fn has_writing_peer(&self, membership: &Membership) -> bool {
        let mut counted = self.table.others().filter(|run| !run.is_uncounted());
        counted.any(|run| run.count(0) + run.count(1) > 0 && membership.is_alive(&run.statement.node))
    }

    /// Whether this node is fetching writes that a connected peer has offered.
    pub(super) fn is_fetching(&self, peers: Peers<'_>) -> bool {
        self.proofs.is_fetching(peers.sessions)
    }

    /// Whether a live member may still deliver writes that are overdue, as it does after a backlog.
    pub(super) fn awaits_live_member(&self, peers: Peers<'_>, now: Instant) -> bool {
        let survey = self.survey(peers);
        self.table.lacking(now).any(|run| survey.is_running(run, 0))
    }

    /// Whether this node is fetching writes, or has yet to hear which there are.
    pub(super) fn expects_writes(&self, peers: Peers<'_>) -> bool {
        let has_peers = peers.membership.expected_peers().next().is_some();
        self.is_fetching(peers) || (has_peers && !self.survey(peers).is_informed())
    }

    /// The datagram that goes with a probe, if this node has written and has heard no member since. Its datagrams may
    /// still arrive, and its peers would take it for silent, although their questions cannot reach it.
    pub(super) fn unasked_counts(&self, peers: Peers<'_>, peer: NodeId, now: Instant) -> Option<Bytes> {
        let contact = self.exchange.contact();
        let written_at = self.written_at?;
        if contact.lasts(now) || contact.has_heard_after(written_at + LAG_MAX) {
            return None;
        }
        if !self.survey(peers).counts(peers.membership.record(&peer)?) {
            return None;
        }
        Some(Counts { entries: vec![without_held(self.table.own(), now)], ..Counts::default() }.encode())
    }

    /// The numbers of this node's next writes, unless it tells no counts.
    pub(super) fn next_writes(&self) -> [Option<WriteNumber>; 2] {
        let next = |scope| WriteNumber { run: self.table.own_tag(), number: self.table.own().count(scope) + 1 };
        [0, 1].map(|scope| self.is_counting().then(|| next(scope)))
    }

    pub(super) fn awaits(&self, ticket: Ticket) -> bool {
        self.deliveries.contains_key(&ticket)
    }

    pub(super) fn queue(&self) -> Queue {
        Queue { name: "runs", depth: self.table.len(), limit: RUNS_MAX }
    }

    /// Gives up the writes that this node lacks, and that no running member has taken. Returns those gaps by scope.
    pub(super) fn give_up(&mut self, peers: Peers<'_>) -> [Vec<Gap>; 2] {
        [0, ZONE_SCOPE].map(|scope| self.give_up_runs(peers, scope, |_| true))
    }

    /// The restored server through which alone a new node knows its cluster. That server has not met it either.
    pub(super) fn followed_server(&self, membership: &Membership, is_established: bool) -> Option<NodeId> {
        self.exchange.contact().followed_server(membership, is_established)
    }

    const fn is_counting(&self) -> bool {
        self.exchange.contact().is_counting()
    }

    const fn survey<'a>(&'a self, peers: Peers<'a>) -> Survey<'a> {
        Survey::new(peers, &self.table, self.exchange.contact())
    }

    const fn closer<'a, 'c, D>(
        &'a mut self,
        cx: &'a Context<'c, D>,
        repair: &'a Repair,
        now: Instant,
    ) -> RunCloser<'a, 'c, D> {
        RunCloser {
            cx,
            repair,
            table: &mut self.table,
            contact: self.exchange.contact(),
            abandoned: &self.abandoned,
            now,
        }
    }

    /// Gives up what this node lacks of the ended runs of some members, and returns those gaps.
    fn give_up_runs(&mut self, peers: Peers<'_>, scope: usize, is_chosen: impl Fn(&NodeId) -> bool) -> Vec<Gap> {
        let survey = self.survey(peers);
        let runs = || survey.unsettled_runs(scope).filter(|run| is_chosen(&run.statement.node));
        let gaps = survey.gaps_to(runs(), scope);
        let tags: Vec<RunTag> = runs().map(|run| run.statement.run).collect();
        for tag in tags {
            self.table.give_up(tag, scope);
        }
        gaps
    }

    fn enable(&mut self, cx: &mut Context<'_, impl Document>, now: Instant) {
        let Some(rows) = self.rows.take() else { return };
        let (table, origin) = stored::begin_run(cx, &rows, now);
        self.table = table;
        if Abilities::of_session(cx.faults.wire_version(cx.node)).counts_writes {
            self.exchange.begin_counting(origin);
        }
        self.seen.had_lost_commits = cx.scopes.each_ref().map(|scope| cx.replica.has_lost_commits(scope));
        self.table.pending.review = true;
    }

    /// States this node's counts again after a refutation, which voids any closing, and for the last time at its
    /// goodbye.
    fn restate_own_run(&mut self, cx: &mut Context<'_, impl Document>, now: Instant) {
        let me = cx.membership.me();
        let finality = if me.status == Status::Left { Finality::Final } else { Finality::Open };
        let own = &mut self.table.own_mut().statement;
        if (own.incarnation, own.finality) == (me.record.incarnation, finality) {
            return;
        }

        (own.incarnation, own.finality) = (me.record.incarnation, finality);
        self.table.drop_superseded(cx.node);
        self.table.note(self.table.own_tag(), News::State);
        if finality == Finality::Final {
            self.save(cx, now);
            self.save_at = None;
            self.table.pending.save = false;
        }
    }

    fn on_written(&mut self, cx: &Context<'_, impl Document>, counts: [u64; 2], now: Instant) {
        self.written_at = Some(now);
        let wall = cx.membership.wall(now);
        let own = self.table.own_mut();
        for (scope, added) in counts.into_iter().enumerate().filter(|(_, added)| *added > 0) {
            let count = own.count(scope) + added;
            own.writes[scope].held.insert(1, count);
            own.hear(scope, count, wall, now);
        }

        // A write can become durable during the goodbye.
        if own.is_closed() && counts != [0; 2] {
            let own = self.table.own_tag();
            self.table.pending.untold.insert(own);
        } else if counts[ZONE_SCOPE] > 0 && self.is_counting() {
            self.zone_writes.handle_written(now);
            self.schedule_zone_check();
        }
    }

    fn on_message(
        &mut self,
        cx: &mut Context<'_, impl Document>,
        repair: &Repair,
        sender: Sender,
        message: Counts,
        now: Instant,
    ) {
        for entry in &message.entries {
            let tag = entry.statement.run;
            let news = self.table.merge(&entry.statement, entry.due, now);
            let must_spread = message.spread == Spread::Everywhere && news == News::Writes;
            self.table.note(tag, if must_spread { News::State } else { news });
        }
        if message.spread == Spread::ToZone {
            let audience = self.exchange.audience(cx, repair, &self.table);
            for run in message.entries.iter().filter_map(|entry| self.table.get(entry.statement.run)) {
                pass_to_zone(cx, &mut self.exchange, &audience, without_held(run, now), sender.via);
            }
        }

        // Until this node objects, the others take themselves for complete without those writes.
        if message.entries.iter().flat_map(|entry| entry.statement.counts).any(|count| count.given_up > 0) {
            self.table.reclaim();
        }
        self.proofs.handle_message(cx, repair, &mut self.table, sender, &message, now);

        if let Some(table_end) = message.table_end {
            let origin = self.exchange.contact().origin();
            self.exchange.handle_table_end(sender.peer, table_end);
            self.exchange.settle_contact(cx, repair, &self.table);
            if self.exchange.contact().origin() != origin {
                schedule_by(&mut self.save_at, now);
            }
            self.table.pending.review = true;
        }
        if let Some(question) = message.question {
            self.exchange.answer(cx, &self.table, sender, question, now);
        }
    }

    fn tell_zone_writes(&mut self, cx: &mut Context<'_, impl Document>, repair: &Repair, now: Instant) {
        if self.is_counting()
            && let Some(spread) = self.zone_writes.take_spread(cx, &self.table, self.exchange.told_zone_writes())
        {
            self.exchange.tell_own(cx, repair, &self.table, spread, now);
        }
    }

    fn schedule_zone_check(&mut self) {
        if let Some(at) = self.zone_writes.due_at() {
            schedule_by(&mut self.review_at, at);
        }
    }

    fn on_timeout(&mut self, cx: &mut Context<'_, impl Document>, repair: &mut Repair, now: Instant) {
        if take_due(&mut self.review_at, now) && !cx.has_left {
            self.review(cx, repair, now);
        }
        self.exchange.handle_timeout(cx, repair, &mut self.table, now);
        if take_due(&mut self.save_at, now) {
            self.save(cx, now);
        }
    }

    fn save(&self, cx: &mut Context<'_, impl Document>, now: Instant) {
        stored::save(cx, &self.table, self.exchange.contact().origin(), now);
    }

    /// Visits every run and member. It brings the table up to date, and works on the gaps.
    fn review(&mut self, cx: &mut Context<'_, impl Document>, repair: &mut Repair, now: Instant) {
        self.exchange.settle_contact(cx, repair, &self.table);
        self.closer(cx, repair, now).review();
        self.review_own_data(cx, repair, now);
        if self.exchange.contact().is_informed() {
            self.table.note_informed();
        }

        self.tell_zone_writes(cx, repair, now);
        self.zone_writes.check(cx, repair, &self.table, &mut self.exchange, now);
        self.zone_writes.deposit(cx, repair, &self.table, &mut self.exchange, now);
        self.schedule_zone_check();

        self.proofs.sync(cx, repair, &self.table, now);
        let gaps = cx.scopes.each_ref().map(|scope| self.gaps(cx.peers(repair), scope, now));
        self.pursue_gaps(cx, &gaps, now);

        let is_informed = self.survey(cx.peers(repair)).is_informed();
        let is_of_peer = |gap: &Gap| gap.member != cx.node && cx.membership.expected_record(&gap.member).is_some();
        let outlook = Outlook {
            holds_own: gaps.each_ref().map(|gaps| is_informed && gaps.iter().all(is_of_peer)),
            lacks_zone: (!is_informed && !gaps[0].is_empty())
                || gaps[ZONE_SCOPE].iter().any(|gap| gap.is_certain || (gap.missing > 0 && !self.table.was_mixed))
                || !self.gaps_to_ended_runs(cx.peers(repair), &cx.scopes[ZONE_SCOPE]).is_empty(),
            absent: if self.table.was_mixed { self.survey(cx.peers(repair)).absent_members() } else { Vec::new() },
        };
        self.seen.is_outlook_new |= self.seen.outlook != outlook;
        self.seen.outlook = outlook;
    }

    /// Keeps all data on this node counted, and ends the wait for what its lost commits have held.
    fn review_own_data(&mut self, cx: &mut Context<'_, impl Document>, repair: &Repair, now: Instant) {
        for (index, scope) in cx.scopes.iter().enumerate() {
            let has_lost_commits = cx.replica.has_lost_commits(scope);
            // Either a peer has confirmed the scope, so that nothing is missing, or an operator has accepted the loss.
            if std::mem::replace(&mut self.seen.had_lost_commits[index], has_lost_commits) && !has_lost_commits {
                // A member that is down may still return with its writes.
                self.give_up_runs(cx.peers(repair), index, |node| cx.membership.departures().get(node).is_none());
            }
        }

        self.table.reclaim();

        // The writes of the members that have told no counts stay after the last of those is upgraded or retired.
        let is_mixed = self.survey(cx.peers(repair)).is_mixed();
        let was_mixed = std::mem::replace(&mut self.table.was_mixed, is_mixed);
        if was_mixed && !is_mixed {
            self.table.upgraded_at = Some(now);
        }
        let dropped = self.table.drop_retired();
        let is_uncounted = dropped.map(|is_dropped| is_dropped || (was_mixed && !is_mixed));

        // One more write of this node stands for such data. Peers hear of it only once it is durable: after a crash,
        // they would otherwise wait for a write that the next run knows nothing of.
        let has_data = cx.scopes.each_ref().map(|scope| cx.replica.index().root(scope).count > 0);
        let added = [0, 1].map(|scope| u64::from(is_uncounted[scope] && has_data[scope]));
        if added != [0; 2] {
            cx.replica.count_uncounted_data(added);
        }
    }

    /// Tells the peers of new gaps, asks them about all gaps, and sets the time of the next review.
    fn pursue_gaps(&mut self, cx: &mut Context<'_, impl Document>, gaps: &[Vec<Gap>; 2], now: Instant) {
        // Other nodes may lack these writes too, without having heard of them.
        let lacked: BTreeSet<RunTag> = self.table.lacking(now).map(|run| run.statement.run).collect();
        self.table.pending.untold.extend(lacked.difference(&self.seen.lacked));
        self.seen.lacked = lacked;

        let mut wanted: BTreeSet<NodeId> = gaps.iter().flatten().map(|gap| gap.member).collect();
        wanted.extend(self.table.lacking(self.alerted_at + LAG_MAX).map(|run| run.statement.node));
        if self.proofs.is_fetching(cx.sessions) {
            schedule_by(&mut self.review_at, now + REVIEW_DELAY);
        }
        if !wanted.is_empty() {
            let again_at = self.exchange.ask_about(cx, wanted, now);
            schedule_by(&mut self.review_at, again_at);
        }
    }
}
