//! Counts writes, so that a node knows which ones it lacks.
//!
//! A *run* is the time from one start of a member to the next. It numbers the writes that enter the cluster through it,
//! in each scope. Every node keeps a [`table`] with two facts about each run:
//!
//! - The **count** of writes of which it has *heard*. Counts also reach the nodes that the writes do not.
//! - The numbers that it *holds*. A stored push adds its numbers, and a [proof](proofs) adds those of a peer.
//!
//! A run that has ended is *sealed*, by its goodbye, its next run, or a node that [has watched](seals) it fall silent.
//!
//! A node is complete if it holds every counted write that is older than a few seconds, and if each run either is
//! sealed or would [still be heard](contact). If it lacks such a write, it is behind. Otherwise it cannot tell.
//!
//! # Example
//!
//! A and B are the servers of a zone, and C is in another zone. A stops, B takes 5 writes and fails, and A returns.
//!
//! 1. B tells C of its count, because A is absent. C watches B fail, and seals the count at 5.
//! 2. A asks C for its table. It has now heard of 5 writes and holds none of them, so it is behind.
//! 3. When B returns, it offers the numbers 1 to 5 with its root. A repairs, reaches that root, and is complete.
//!
//! If B never returns, an operator retires it. That *gives up* the writes that no node holds.
//!
//! [`exchange`] has the messages, [`gaps`] the comparison, and [`stored`] the beginning of a run.

mod contact;
mod exchange;
mod gaps;
mod proofs;
mod run;
mod seals;
mod stored;
mod table;

pub(super) use self::gaps::{Gap, Peers};
pub(super) use self::run::uncounted;

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Duration;

use bytes::Bytes;

use self::contact::Contact;
use self::exchange::{AwaitedRoot, UnconfirmedWrites};
use self::gaps::Survey;
use self::proofs::Proofs;
use self::run::{FIRST_INCARNATION, LAG_MAX, News, Run, first_run};
use self::table::{RUNS_MAX, Table};
use super::context::{Context, ZONE_SCOPE, scope_index};
use super::releases::Abilities;
use super::repair::{FullSync, Repair};
use crate::api::MemberChange;
use crate::documents::{Document, Scope};
use crate::drain;
use crate::identity::{Incarnation, NodeId};
use crate::membership::{EndedRun, Membership, Record, Status, Via};
use crate::replication::{CountRows, Ticket};
use crate::stats::Queue;
use crate::time::{Instant, schedule_by, take_due};
use crate::wire::Root;
use crate::wire::counts::{Counts, RunTag, Seal, Statement, WriteNumber, ZoneHash};

/// One review of the table covers the changes of this interval.
const REVIEW_DELAY: Duration = Duration::from_millis(250);
/// The first pause between two questions about a gap. It doubles while no news arrives.
const ASK_INTERVAL_MIN: Duration = Duration::from_secs(1);
const ASK_INTERVAL_MAX: Duration = Duration::from_secs(30);
/// Other zones hear of this node's writes to its zone no more often.
const ZONE_WRITES_DELAY: Duration = Duration::from_secs(1);
/// Beyond a full mesh, one message passes on the news of this interval.
const FLOOD_DELAY: Duration = Duration::from_millis(50);
/// The table is stored this long after a change, for each [`RUNS_SAVED_AT_ONCE`] of its runs.
const SAVE_DELAY: Duration = Duration::from_secs(2);
const RUNS_SAVED_AT_ONCE: usize = 64;
/// A member that was heard this recently has sent its goodbye itself.
const GOODBYE_WITHIN: Duration = Duration::from_secs(1);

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
    /// A peer has reported its latest write to its zone.
    ZoneWrite(WriteNumber),
    /// So many of this node's changes have become durable in each scope.
    Written([u64; 2]),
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
    /// Counting is enabled, and this node speaks a wire version that has it.
    is_counting: bool,
    table: Table,
    contact: Contact,
    proofs: Proofs,
    /// The writes of the pushes that the replica is storing: their scope, the first of them and the last number.
    deliveries: BTreeMap<Ticket, (usize, WriteNumber, u64)>,
    abandoned: BTreeSet<ZoneHash>,
    /// What the last review has found.
    seen: Reviewed,

    /// The peers to ask for their tables.
    unasked: Vec<NodeId>,
    awaited_root: Option<AwaitedRoot>,
    /// The other runs whose counts have risen last.
    latest: [RunTag; 2],
    /// The runs with news for all nodes.
    untold: BTreeSet<RunTag>,
    /// The count of this node's writes to its zone that it has last told its peers.
    told_zone_writes: u64,
    /// The members have changed since this node last flooded that count.
    have_members_changed: bool,
    unconfirmed: Option<UnconfirmedWrites>,

    needs_review: bool,
    needs_save: bool,
    /// When something last called for a review. Writes of which this node has heard since may still be on their way.
    alerted_at: Instant,
    asked_at: Option<Instant>,
    ask_interval: Duration,
    review_at: Option<Instant>,
    flood_at: Option<Instant>,
    save_at: Option<Instant>,
    events: VecDeque<OutEvent>,
}

/// The state at the last review, to tell what has changed since.
#[derive(Debug, Default)]
struct Reviewed {
    /// A fingerprint of the members.
    members: (u64, u64, usize),
    was_mixed: bool,
    /// When the last member that told no counts was upgraded or retired.
    upgraded_at: Option<Instant>,
    had_lost_commits: [bool; 2],
    /// The runs of which this node lacked writes that were due.
    lacked: BTreeSet<RunTag>,
    outlook: Outlook,
}

impl Counting {
    pub(super) fn new(
        membership: &Membership,
        config: &crate::membership::Config,
        rows: CountRows,
        now: Instant,
    ) -> Self {
        let table = Table::new(Run::new(first_run(&membership.me().record), [0; 2], now));
        Self {
            rows: Some(rows),
            is_counting: false,
            latest: [table.own_tag(); 2],
            table,
            contact: Contact::new(config),
            proofs: Proofs::default(),
            deliveries: BTreeMap::new(),
            abandoned: BTreeSet::new(),
            seen: Reviewed::default(),
            unasked: Vec::new(),
            awaited_root: None,
            untold: BTreeSet::new(),
            told_zone_writes: 0,
            have_members_changed: false,
            unconfirmed: None,
            needs_review: false,
            needs_save: false,
            alerted_at: now,
            asked_at: None,
            ask_interval: ASK_INTERVAL_MIN,
            review_at: None,
            flood_at: None,
            save_at: None,
            events: VecDeque::new(),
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
                self.unasked.push(peer);
            }
            InEvent::MemberChanged(change) => self.on_member_changed(cx, repair, change, now),
            InEvent::RunEnded(ended) => self.on_run_ended(cx, repair, ended, now),
            InEvent::Roots { peer, via, roots } => {
                if via == Via::Stream {
                    self.proofs.handle_stream_roots(cx, peer, roots);
                }
                self.await_root(cx, repair, peer, roots, now);
            }
            InEvent::Message { peer, via, message } => self.on_message(cx, repair, (peer, via), message, now),
            InEvent::Mentioned(runs) => {
                for run in runs {
                    self.learn(run, now);
                }
            }

            InEvent::ZoneWrite(write) => self.needs_review |= self.hear(cx, ZONE_SCOPE, write, now),
            InEvent::Written(counts) => {
                // The first write may be the only sign that the zone has data, so it does not wait for a review.
                let is_first = self.table.own().count(ZONE_SCOPE) == 0;
                self.on_written(cx, counts, now);
                if is_first && self.is_counting {
                    self.tell_zone_writes(cx, repair, now);
                }
            }
            InEvent::Pushed { ticket, scope, first, count } => {
                let last = first.plus(count - 1);
                self.hear(cx, scope_index(scope), last, now);
                self.deliveries.insert(ticket, (scope_index(scope), first, last.number));
            }
            InEvent::Delivered { ticket, complete } => self.on_delivered(ticket, complete),
            InEvent::FullSyncEnded { peer, scope, sync, is_complete } => {
                if self.proofs.handle_full_sync(&mut self.table, (peer, scope), sync, is_complete) {
                    self.note_proof();
                }
            }

            InEvent::AbandonZone(zone) => {
                self.abandoned.insert(ZoneHash::new(zone));
                self.needs_review = true;
            }
            InEvent::Unsaved => self.needs_save = true,
            InEvent::Timeout => self.on_timeout(cx, repair, now),
        }
    }

    /// Notes that a member has sent something. Call it before the message is handled.
    pub(super) fn handle_contact(&mut self, cx: &Context<'_, impl Document>, now: Instant) {
        if self.contact.hear(now) && self.is_counting {
            self.unasked.extend(cx.sessions.peers().map(|(peer, _)| peer));
            self.needs_review = true;
        }
    }

    /// Sends what the last events call for, and sets the timers. Call it after every event once the node has started.
    pub(super) fn settle(&mut self, cx: &mut Context<'_, impl Document>, repair: &Repair, now: Instant) {
        if self.rows.is_some() {
            return;
        }

        self.restate_own_run(cx, now);
        if self.proofs.accept_reached(cx.scopes, repair, &mut self.table, now) {
            self.note_proof();
        }
        if !self.unasked.is_empty() {
            let peers = std::mem::take(&mut self.unasked);
            self.ask_for_tables(cx, &peers, now);
        }

        let membership = cx.membership;
        let members = (membership.view_hash(), membership.departures().changes(), membership.evicted().len());
        let has_lost_commits = cx.scopes.each_ref().map(|scope| cx.replica.has_lost_commits(scope));
        let has_changed = std::mem::replace(&mut self.seen.members, members) != members;
        if std::mem::take(&mut self.needs_review) || has_changed || has_lost_commits != self.seen.had_lost_commits {
            self.alerted_at = now;
            self.ask_interval = ASK_INTERVAL_MIN;
            schedule_by(&mut self.review_at, now + REVIEW_DELAY);
        }

        if !self.untold.is_empty() && (membership.is_full_mesh() || cx.has_left) {
            self.flood(cx, repair, now);
        } else if !self.untold.is_empty() {
            schedule_by(&mut self.flood_at, now + FLOOD_DELAY);
        }

        if std::mem::take(&mut self.needs_save) {
            let delays = u32::try_from(1 + self.table.len() / RUNS_SAVED_AT_ONCE).unwrap_or(u32::MAX);
            schedule_by(&mut self.save_at, now + SAVE_DELAY * delays);
        }
    }

    pub(super) fn poll_event(&mut self) -> Option<OutEvent> {
        drain::next(&mut self.events)
    }

    pub(super) fn poll_timeout(&self) -> Option<Instant> {
        let root_at = self.awaited_root.as_ref().map(|awaited| awaited.until);
        [self.review_at, self.flood_at, self.save_at, root_at].into_iter().flatten().min()
    }

    /// The gaps in a scope that this node replicates.
    pub(super) fn gaps(&self, peers: Peers<'_>, scope: &Scope, now: Instant) -> Vec<Gap> {
        self.survey(peers).gaps(scope, now)
    }

    /// What this node lacks of the runs that no longer supply the scope, however recent those writes are.
    pub(super) fn gaps_to_ended_runs(&self, peers: Peers<'_>, scope: &Scope) -> Vec<Gap> {
        let index = scope_index(scope);
        // Nothing tells whether an uncounted run has written, unless it has ended in good order.
        let is_lacked = |run: &Run| run.lacks_any(index) && (run.is_sealed() || !run.is_uncounted());
        let ended = self.survey(peers).ended_runs_with_gaps(index).into_iter();
        ended.filter(|(tag, _)| self.table.get(*tag).is_some_and(is_lacked)).map(|(_, gap)| gap).collect()
    }

    /// Whether the run that a member's record describes has ended.
    pub(super) fn has_ended(&self, peers: Peers<'_>, record: &Record) -> bool {
        self.survey(peers).has_ended(record)
    }

    /// Whether the member has said goodbye in the run that its record describes.
    pub(super) fn has_stopped(&self, peers: Peers<'_>, record: &Record) -> bool {
        self.survey(peers).seal_of(record) == Seal::Final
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

    /// Whether this node is fetching writes, or has yet to hear which there are.
    pub(super) fn expects_writes(&self, peers: Peers<'_>) -> bool {
        let has_peers = peers.membership.expected_peers().next().is_some();
        self.is_fetching(peers) || (has_peers && !self.survey(peers).is_informed())
    }

    /// The numbers of this node's next writes, unless it tells no counts.
    pub(super) fn next_writes(&self) -> [Option<WriteNumber>; 2] {
        let next = |scope| WriteNumber { run: self.table.own_tag(), number: self.table.own().count(scope) + 1 };
        [0, 1].map(|scope| self.is_counting.then(|| next(scope)))
    }

    pub(super) fn last_zone_write(&self) -> Option<WriteNumber> {
        let last = WriteNumber { run: self.table.own_tag(), number: self.table.own().count(ZONE_SCOPE) };
        if last.is_valid() { Some(last) } else { None }
    }

    pub(super) fn awaits(&self, ticket: Ticket) -> bool {
        self.deliveries.contains_key(&ticket)
    }

    pub(super) fn queue(&self) -> Queue {
        Queue { name: "runs", depth: self.table.len(), limit: RUNS_MAX }
    }

    /// Gives up the writes that this node lacks, and that no running member has taken. Returns those gaps by scope.
    pub(super) fn give_up(&mut self, peers: Peers<'_>) -> [Vec<Gap>; 2] {
        let lost = [0, ZONE_SCOPE].map(|scope| self.survey(peers).ended_runs_with_gaps(scope));
        for (scope, runs) in lost.iter().enumerate() {
            for (tag, _) in runs {
                self.give_up_run(*tag, scope);
            }
        }
        lost.map(|runs| runs.into_iter().map(|(_, gap)| gap).collect())
    }

    fn survey<'a>(&'a self, peers: Peers<'a>) -> Survey<'a> {
        Survey {
            peers,
            table: &self.table,
            contact: &self.contact,
            is_counting: self.is_counting,
            upgraded_at: self.seen.upgraded_at,
        }
    }

    fn enable(&mut self, cx: &mut Context<'_, impl Document>, now: Instant) {
        let Some(rows) = self.rows.take() else { return };
        self.table = stored::begin_run(cx, &rows, now);
        self.is_counting = Abilities::of_session(cx.faults.wire_version(cx.node)).counts_writes;
        self.seen.had_lost_commits = cx.scopes.each_ref().map(|scope| cx.replica.has_lost_commits(scope));
        self.needs_review = true;
    }

    /// States this node's counts again after a refutation, which voids any seal, and for the last time at its goodbye.
    fn restate_own_run(&mut self, cx: &mut Context<'_, impl Document>, now: Instant) {
        let me = cx.membership.me();
        let seal = if me.status == Status::Left { Seal::Final } else { Seal::Open };
        let own = &mut self.table.own_mut().statement;
        if (own.incarnation, own.seal) == (me.record.incarnation, seal) {
            return;
        }

        (own.incarnation, own.seal) = (me.record.incarnation, seal);
        self.table.drop_superseded(cx.node);
        self.note_change(self.table.own_tag(), News::State);
        if seal == Seal::Final {
            stored::save(cx, &self.table, now);
            self.save_at = None;
            self.needs_save = false;
        }
    }

    fn on_written(&mut self, cx: &Context<'_, impl Document>, counts: [u64; 2], now: Instant) {
        let wall = cx.membership.wall(now);
        let own = self.table.own_mut();
        for (scope, added) in counts.into_iter().enumerate().filter(|(_, added)| *added > 0) {
            let count = own.count(scope) + added;
            own.writes[scope].held.insert(1, count);
            own.hear(scope, count, wall, now);
        }

        // A write can become durable during the goodbye.
        if own.is_sealed() && counts != [0; 2] {
            self.untold.insert(self.table.own_tag());
        } else if counts[ZONE_SCOPE] > 0 && self.is_counting {
            let first_at = self.unconfirmed.map_or(now, |earlier| earlier.first_at);
            self.unconfirmed = Some(UnconfirmedWrites { first_at, last_at: now });
            schedule_by(&mut self.review_at, now + ZONE_WRITES_DELAY);
        }
    }

    /// Counts one more write of this node in these scopes, for data that no run counts.
    fn count_uncounted_data(&mut self, cx: &mut Context<'_, impl Document>, scopes: [bool; 2], now: Instant) {
        let added =
            [0, 1].map(|scope| u64::from(scopes[scope] && cx.replica.index().root(&cx.scopes[scope]).count > 0));
        if added != [0; 2] {
            cx.replica.count_writes(added);
            self.on_written(cx, added, now);
            self.note_change(self.table.own_tag(), News::State);
        }
    }

    /// Raises the count of a run to one of its writes. Returns whether this node lacks that write, or knows no such
    /// run.
    fn hear(&mut self, cx: &Context<'_, impl Document>, scope: usize, write: WriteNumber, now: Instant) -> bool {
        if self.table.get(write.run).is_none() {
            let mut first_runs =
                cx.membership.expected_peers().filter(|it| it.incarnation.starts == FIRST_INCARNATION.starts);
            if let Some(record) = first_runs.find(|record| RunTag::of_boot(record.boot) == write.run) {
                self.table.merge(&first_run(record), [0; 2], now);
            }
        }

        let own = self.table.own_tag();
        let Some(run) = self.table.get_mut(write.run).filter(|_| write.run != own) else { return true };
        if run.count(scope) >= write.number {
            return false;
        }
        run.hear(scope, write.number, cx.membership.wall(now), now);
        let statement = &self.table.get(write.run).expect("the run was just there").statement;
        let is_lacked = self.table.replicates(statement, scope);

        self.note_latest(write.run);
        self.needs_save = true;
        is_lacked
    }

    fn on_delivered(&mut self, ticket: Ticket, complete: bool) {
        let Some((scope, first, last)) = self.deliveries.remove(&ticket) else { return };
        let is_own = first.run == self.table.own_tag();
        let is_replicated = self.table.get(first.run).is_some_and(|run| self.table.replicates(&run.statement, scope));
        let Some(run) = self.table.get_mut(first.run).filter(|_| complete && is_replicated && !is_own) else {
            self.needs_review = true;
            return;
        };

        run.writes[scope].held.insert(first.number, last);
        self.needs_review |= run.writes[scope].held.prefix() < last || run.statement.counts[scope].given_up > 0;
        self.needs_save = true;
    }

    fn on_member_changed(
        &mut self,
        cx: &Context<'_, impl Document>,
        repair: &Repair,
        change: &MemberChange,
        now: Instant,
    ) {
        self.needs_review = true;
        self.have_members_changed = true;
        if change.to == Status::Left {
            schedule_by(&mut self.review_at, now);
        }

        let was_live = change.from.is_some_and(|status| status <= Status::Suspect);
        let member = cx.membership.member(&change.node).filter(|member| member.status > Status::Suspect);
        let Some(member) = member.filter(|member| was_live && member.is_expected()) else { return };

        let tag = self.enter_run(cx, repair, &member.record, now);
        if let Some(run) = self.table.get_mut(tag) {
            run.last_seen = member.last_seen;
        }
        if member.status == Status::Left && member.last_seen.is_some_and(|at| now.since(at) <= GOODBYE_WITHIN) {
            self.take_uncounted_goodbye(cx, repair, tag);
        }
    }

    fn on_run_ended(&mut self, cx: &Context<'_, impl Document>, repair: &Repair, ended: &EndedRun, now: Instant) {
        let previous = &ended.record;
        let has_moved = cx.membership.record(&previous.node).is_some_and(|record| record.zone != previous.zone);
        let is_counted = self.is_counting && Abilities::of_member(previous, cx.faults).counts_writes;
        if !is_counted && has_moved {
            // Only its peers know that the member has been in another zone.
            self.learn(
                &uncounted(previous.node, ZoneHash::new(&previous.zone), previous.incarnation, Seal::Final),
                now,
            );
        }

        // The next run usually replaces this one. After lost commits, it needs a peer to seal it.
        let is_replaced = self.table.of_member(previous.node).any(|run| run.continues_after(previous.incarnation));
        let is_known = self.table.get(RunTag::of_boot(previous.boot)).is_some();
        let is_first = previous.incarnation.starts == FIRST_INCARNATION.starts && !is_replaced;
        if is_counted && ended.was_heard && (is_known || is_first) {
            let tag = self.enter_run(cx, repair, previous, now);
            if let Some(run) = self.table.get_mut(tag) {
                // The last contact with the member may already be with its new run.
                run.last_seen = Some(now.minus(LAG_MAX));
            }
        }
    }

    fn on_timeout(&mut self, cx: &mut Context<'_, impl Document>, repair: &mut Repair, now: Instant) {
        if take_due(&mut self.review_at, now) && !cx.has_left {
            self.review(cx, repair, now);
        }
        self.check_root(cx, repair, now);
        if take_due(&mut self.flood_at, now) {
            self.flood(cx, repair, now);
        }
        if take_due(&mut self.save_at, now) {
            stored::save(cx, &self.table, now);
        }
    }

    /// Visits every run and member. It brings the table up to date, and works on the gaps.
    fn review(&mut self, cx: &mut Context<'_, impl Document>, repair: &mut Repair, now: Instant) {
        self.settle_contact(cx, repair);
        self.review_runs(cx, repair, now);
        self.review_own_data(cx, repair, now);
        if self.is_counting {
            self.tell_zone_writes(cx, repair, now);
            self.check_zone_writes(cx, repair, now);
        }

        self.proofs.sync(cx, repair, &self.table, now);
        let gaps = cx.scopes.each_ref().map(|scope| self.gaps(cx.peers(repair), scope, now));
        self.pursue_gaps(cx, &gaps, now);

        let is_informed = self.survey(cx.peers(repair)).is_informed();
        let is_of_peer = |gap: &Gap| gap.member != cx.node && cx.membership.expected_record(&gap.member).is_some();
        let outlook = Outlook {
            holds_own: gaps.each_ref().map(|gaps| is_informed && gaps.iter().all(is_of_peer)),
            lacks_zone: (!is_informed && !gaps[0].is_empty())
                || gaps[ZONE_SCOPE].iter().any(|gap| gap.is_certain)
                || !self.gaps_to_ended_runs(cx.peers(repair), &cx.scopes[ZONE_SCOPE]).is_empty(),
            absent: if self.seen.was_mixed { self.survey(cx.peers(repair)).absent_members() } else { Vec::new() },
        };
        if self.seen.outlook != outlook {
            self.seen.outlook = outlook.clone();
            self.events.push_back(OutEvent::OutlookChanged(outlook));
        }
    }

    /// Keeps all data on this node counted, and ends the wait for what its lost commits have held.
    fn review_own_data(&mut self, cx: &mut Context<'_, impl Document>, repair: &Repair, now: Instant) {
        for (index, scope) in cx.scopes.iter().enumerate() {
            let has_lost_commits = cx.replica.has_lost_commits(scope);
            // Either a peer has confirmed the scope, so that nothing is missing, or an operator has accepted the loss.
            if std::mem::replace(&mut self.seen.had_lost_commits[index], has_lost_commits) && !has_lost_commits {
                // A member that is down may still return with its writes.
                let is_down = |node: &NodeId| cx.membership.departures().get(node).is_some();
                let mut lost = self.survey(cx.peers(repair)).ended_runs_with_gaps(index);
                lost.retain(|(_, gap)| !is_down(&gap.member));
                for (tag, _) in lost {
                    self.give_up_run(tag, index);
                }
            }
        }

        self.reclaim();

        // The writes of the members that have told no counts stay after the last of those is upgraded or retired.
        let is_mixed = self.survey(cx.peers(repair)).is_mixed();
        let was_mixed = std::mem::replace(&mut self.seen.was_mixed, is_mixed);
        if was_mixed && !is_mixed {
            self.seen.upgraded_at = Some(now);
        }
        let dropped = self.table.drop_retired();
        self.count_uncounted_data(cx, dropped.map(|is_dropped| is_dropped || (was_mixed && !is_mixed)), now);
    }

    /// Tells the peers of new gaps, asks them about all gaps, and sets the time of the next review.
    fn pursue_gaps(&mut self, cx: &mut Context<'_, impl Document>, gaps: &[Vec<Gap>; 2], now: Instant) {
        // Other nodes may lack these writes too, without having heard of them.
        let lacked: BTreeSet<RunTag> = self.table.lacking(now).map(|run| run.statement.run).collect();
        self.untold.extend(lacked.difference(&self.seen.lacked));
        self.seen.lacked = lacked;

        let mut wanted: BTreeSet<NodeId> = gaps.iter().flatten().map(|gap| gap.member).collect();
        wanted.extend(self.table.lacking(self.alerted_at + LAG_MAX).map(|run| run.statement.node));
        if self.proofs.is_fetching(cx.sessions) {
            schedule_by(&mut self.review_at, now + REVIEW_DELAY);
        }
        if wanted.is_empty() {
            return;
        }

        if self.asked_at.is_none_or(|at| at + self.ask_interval <= now) {
            self.asked_at = Some(now);
            self.ask_interval = (self.ask_interval * 2).min(ASK_INTERVAL_MAX);
            if self.contact.is_informed() {
                Self::ask_about(cx, wanted.into_iter());
            } else {
                self.unasked.extend(cx.sessions.peers().map(|(peer, _)| peer));
            }
        }
        schedule_by(&mut self.review_at, self.asked_at.unwrap_or(now) + self.ask_interval);
    }

    /// Tells all nodes of the writes that were given up, although this node holds them.
    fn reclaim(&mut self) {
        for tag in self.table.reclaim() {
            self.note_change(tag, News::State);
        }
    }

    fn settle_contact(&mut self, cx: &Context<'_, impl Document>, repair: &Repair) {
        if !self.contact.is_informed() {
            let neighbours: Vec<NodeId> = self.survey(cx.peers(repair)).counting_neighbours().collect();
            self.contact.settle(neighbours.into_iter());
        }
    }

    /// Takes a statement that no peer has sent as an entry. All of its writes are due.
    fn learn(&mut self, statement: &Statement, now: Instant) {
        let news = self.table.merge(statement, statement.counts.map(|count| count.writes), now);
        self.note_change(statement.run, news);
    }

    fn note_change(&mut self, tag: RunTag, news: News) {
        if news == News::Nothing {
            return;
        }
        if news == News::State {
            self.untold.insert(tag);
        }
        self.note_latest(tag);
        self.needs_review = true;
        self.needs_save = true;
    }

    const fn note_proof(&mut self) {
        self.needs_review = true;
        self.needs_save = true;
    }
}
