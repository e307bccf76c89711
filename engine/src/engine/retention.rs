//! Tells peers what this node holds, so that all members learn which history they may drop.
//!
//! # Rounds and reports
//!
//! The [replica](crate::replication::Rounds) counts the stability rounds, and this module carries their reports. A
//! report lists the last round that its sender has collected from each member.
//!
//! 1. B reports "B: 7, C: 7" to A, along with its root.
//! 2. If A has had that root, it holds all that B held. It collects the report at once: round 7 from both B and C.
//! 3. In a busy cluster, roots are seldom equal. If the report tells enough that is new to be worth the cost, A
//!    runs a full sync with B. It collects the report once that sync is complete.
//!
//! In a large cluster, lists of all members cost too much. Reports then carry tallies up a [`tree`] and down again.
//!
//! # Syncs for the replica
//!
//! The replica also asks for a full sync with every connected peer before it replays late edits or ends the healing of
//! damaged documents. It numbers these requests from 1, so that a sync that began earlier cannot satisfy a later
//! request.
//!
//! # Timers
//!
//! | Timer | Set | Runs |
//! |---|---|---|
//! | `round` | periodically | `on_round`, which enters the next round if it can |
//! | `report_at` | by `on_round`, or when there is more to tell | `report_to_all` |
//! | `sync_at` | by a report that tells enough that is new, or by a request of the replica | `sync`, repeatedly until no full sync is needed |
//! | `sweep_at` | while the replica looks for history to drop | one step of that search |
//!
//! # Other parts
//!
//! The [`Retainer`], which has this module's state, leaves the other jobs to these modules:
//!
//! | Module | Job |
//! |---|---|
//! | [`trees`] | keeps this node's place in the tree of each scope |
//! | [`purges`] | spreads the knowledge of what was purged |
//! | [`diverged`] | decides between two different base snapshots of a document |
//! | [`handover`] | finds the peers that stay, and so keep the data, when this node retires |
//! | [`witnesses`] | knows the peers that can confirm doubtful documents |
//! | [`interface`], [`send`] | the methods of the engine; the sending of messages |

mod diverged;
mod handover;
mod interface;
mod purges;
mod send;
mod tree;
mod trees;
mod witnesses;

pub(super) use self::trees::has_losses;

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use self::handover::Handover;
use self::purges::{Purges, compare_purged};
use self::send::{PeerSession, send_history};
use self::tree::LISTS_AFTER;
use self::trees::Trees;
use self::witnesses::Witnesses;
use super::context::{Context, ZONE_SCOPE, scope_index};
use super::counting::Outlook;
use super::releases;
use super::repair::{self, FullSync, Repair};
use super::sessions::Sessions;
use crate::documents::{Document, DocumentId, Scope};
use crate::faults::{Faults, planted};
use crate::identity::{NodeId, SessionId};
use crate::membership::Membership;
use crate::replication::{ActorRange, DocKey, Replica, Report, RoundList, Sum, Synced};
use crate::retention::Retention;
use crate::time::{Instant, schedule_by, take_due};
use crate::wire::history::HistoryMessage;
use crate::wire::report::{ScopeReport, SenderFlags};
use crate::wire::{Frame, Root};

/// The pause between two steps of the sweep for history to drop.
const SWEEP_STEP: Duration = Duration::from_millis(5);
/// The pause before another attempt at a full sync. It doubles after each failed one.
const SYNC_RETRY: Duration = Duration::from_millis(125);
const SYNC_DOUBLINGS_MAX: u32 = 5;
/// Stands for the number of a request while the replica waits for no full sync.
const NO_REQUEST: u64 = 0;
/// The pause between two attempts to replay late edits or conclude healing.
const REPLAY_INTERVAL: Duration = Duration::from_secs(1);
/// A change whose dependencies have not arrived expires no sooner than this.
const ORPHAN_LIFETIME: Duration = Duration::from_secs(10);
/// Lets reports cross a partial mesh within one round.
const REPORTS_PER_ROUND: u32 = 8;
/// At the start of a session, ordinary repair usually makes the roots equal within this time, for far fewer bytes.
const ROOTS_AWAITED_FOR: Duration = Duration::from_secs(3);
/// While a tree carries the rounds, the other neighbours get a report no more often.
const REFRESH_INTERVAL: Duration = Duration::from_secs(5);
/// In a large cluster, one report covers the members that go down within this time.
const DEPARTURES_BATCH: Duration = Duration::from_secs(1);

pub(super) enum InEvent {
    Enable(Retention),
    /// Gives the replica the expected members now, without waiting for the next round.
    RefreshMembers,
    /// This node wants to retire, and asks its peers whether they stay.
    BeginHandover,
    /// Sets whether the last server of a zone may retire although the zone has documents.
    GiveUpZone(bool),
    CancelHandover,
    SessionOpened {
        peer: NodeId,
        session: SessionId,
    },
    SessionClosed,
    OutlookChanged(Outlook),
    /// Roots from the peer's session, which are therefore no older than its last report.
    Roots {
        peer: NodeId,
        roots: Vec<Root>,
    },
    Report {
        peer: NodeId,
        session: SessionId,
        scope: Scope,
        report: ScopeReport,
    },
    Message {
        peer: NodeId,
        session: SessionId,
        scope: Scope,
        message: HistoryMessage,
    },
    /// The replica refused a peer's change that does not follow the local base snapshot.
    Diverged {
        document: DocumentId,
        peer: NodeId,
    },
    /// The replica has purges to announce: to one peer, or to all if `to` is `None`.
    Purged {
        to: Option<NodeId>,
        scope: Scope,
        ranges: Vec<ActorRange>,
        documents: Vec<DocKey>,
    },
    FullSyncEnded {
        peer: NodeId,
        scope: Scope,
        sync: FullSync,
        is_complete: bool,
    },
    Timeout {
        is_joining: bool,
    },
}

/// Sends and collects reports, and times the work of retention. The replica decides what to drop.
#[derive(Debug, Default)]
pub(super) struct Retainer {
    /// `None` while retention is disabled.
    round: Option<RoundTimer>,
    /// When to report to the peers.
    report_at: Option<Instant>,
    trees: Trees,
    /// From then on, the next report goes to all neighbours even if a tree carries the rounds.
    refresh_after: Instant,
    /// Identifies the membership from which the replica has its members.
    members_version: Option<MembersVersion>,
    /// When to take the next step of the sweep.
    sweep_at: Option<Instant>,
    /// When to start the full syncs that are needed, and check for completed ones.
    sync_at: Option<Instant>,
    /// The earliest time at which the replica may hear again that its request is satisfied.
    replay_after: Instant,
    expire_orphans_after: Instant,
    /// Peers that have reported in their current session.
    peers: BTreeMap<(Scope, NodeId), PeerState>,
    /// Connected peers without a member record yet.
    unknown_zone: BTreeSet<NodeId>,
    purges: Purges,
    handover: Handover,
    witnesses: Witnesses,
    outlook: Outlook,
}

#[derive(Clone, Copy, Debug)]
struct RoundTimer {
    interval: Duration,
    due_at: Instant,
}

/// A cheap fingerprint of what the expected members depend on.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct MembersVersion {
    view_hash: u64,
    departure_changes: u64,
    known: usize,
    evicted: usize,
}

/// The part of a peer's report that counts only once this node holds all that the peer held.
#[derive(Clone, Debug, Default)]
struct Collectable {
    rounds: Report,
    fetch_request: Option<u64>,
}

/// What a peer has reported about one scope, and how the full syncs with it have gone.
#[derive(Debug, Default)]
struct PeerState {
    /// The latest report, possibly not collected yet.
    report: Collectable,
    /// This node's latest fetch request that the peer has fulfilled.
    has_fetched: Option<u64>,
    /// The peer's root at that report.
    root: Sum,
    /// A later root. A node that holds it has all that a full sync would fetch.
    later_root: Option<Sum>,
    /// Until then, only the replica's need starts a full sync, and news of rounds does not.
    awaits_roots_until: Instant,
    /// The number of the replica's latest request that a complete sync has satisfied.
    satisfied_request: u64,
    /// The incomplete syncs in a row, which set the backoff.
    failures: u32,
    retry_after: Instant,
}

impl Retainer {
    pub(super) fn handle(
        &mut self,
        cx: &mut Context<'_, impl Document>,
        repair: &mut Repair,
        event: InEvent,
        now: Instant,
    ) {
        match event {
            InEvent::Enable(retention) => {
                let interval = retention.round();
                self.round = Some(RoundTimer { interval, due_at: now + interval });
                cx.replica.retain(retention, now);
            }
            InEvent::RefreshMembers => {
                self.members_version = None;
                self.update_members(cx);
            }

            InEvent::BeginHandover => self.hand_over(cx, now),
            InEvent::GiveUpZone(gives_up) => self.handover.give_up_zone(gives_up),
            InEvent::CancelHandover => self.handover.cancel(),

            InEvent::SessionOpened { peer, session } => self.on_session_opened(cx, peer, session, now),
            InEvent::SessionClosed => self.trees.schedule_update(now),
            InEvent::OutlookChanged(outlook) => self.on_outlook_changed(cx, outlook, now),
            InEvent::Roots { peer, roots } => self.on_roots(peer, roots, now),
            InEvent::Report { peer, session, scope, report } => {
                if self.accepts(cx, peer, &scope) {
                    self.on_report(cx, repair, (peer, session), scope, report, now);
                }
            }
            InEvent::Message { peer, session, scope, message } => {
                if self.accepts(cx, peer, &scope) {
                    self.on_message(cx, repair, (peer, session), scope, message, now);
                }
            }

            InEvent::Diverged { document, peer } => diverged::send_rank(cx, document, peer),
            InEvent::Purged { to, scope, ranges, documents } => self.purges.announce(to, scope, ranges, documents),
            InEvent::FullSyncEnded { peer, scope, sync, is_complete } => {
                self.on_full_sync_ended(cx, peer, &scope, &sync, is_complete, now)
            }
            InEvent::Timeout { is_joining } => self.on_timeout(cx, repair, is_joining, now),
        }
    }

    pub(super) fn poll_timeout(&self) -> Option<Instant> {
        let round_at = self.round.map(|round| round.due_at);
        [round_at, self.report_at, self.trees.poll_timeout(), self.sweep_at, self.sync_at].into_iter().flatten().min()
    }

    /// Sets the timers for the work that the replica has come to need. Call it after every event.
    pub(super) fn settle(&mut self, cx: &mut Context<'_, impl Document>, now: Instant) {
        if self.round.is_none() || cx.has_left {
            return;
        }

        // The replica may have changed the length of a round.
        if let Some(round) = &mut self.round
            && let Some(interval) = cx.replica.round(now)
        {
            round.interval = interval;
            round.due_at = round.due_at.min(now + interval);
        }

        self.send_first_zone_reports(cx, now);

        // Reports also say whether this node can serve as a witness. All peers must hear at once if that changes.
        if self.witnesses.take_changed_flags(cx, self.outlook.lacks_zone) {
            self.report_to_all_at(now);
        }

        if self.sweep_at.is_none() && cx.replica.is_sweeping() {
            self.sweep_at = Some(now + SWEEP_STEP);
        }
        if self.sync_at.is_none() && cx.scopes.iter().any(|scope| pending_sync_request(cx, scope).is_some()) {
            self.sync_at = Some(now + SYNC_RETRY);
        }
    }

    /// Sends the queued purges. They must precede the changes of a new document with a purged name.
    pub(super) fn send_announcements(&mut self, cx: &mut Context<'_, impl Document>) {
        self.purges.send_announcements(cx);
    }

    /// Whether a peer's copy of the data counts when this node retires. The peer must have promised to stay, unless its
    /// release cannot be asked.
    pub(super) fn relies_on(&self, sessions: &Sessions, peer: NodeId) -> bool {
        let has_reported = self.peers.contains_key(&(Scope::Global, peer));
        let can_be_asked = sessions.of(peer).is_some_and(|session| sessions.abilities(session).keeps_notes);
        self.handover.relies_on(peer) || !has_reported || !can_be_asked
    }

    /// The peers that have reported that they have fetched the scope from this node, which had taken that many changes.
    pub(super) fn fetchers(&self, scope: &Scope, taken_changes: u64) -> impl Iterator<Item = NodeId> {
        let request = self.handover.fetch_request(taken_changes);
        let confirms = move |peer: &PeerState| request.is_some() && peer.has_fetched == request;
        self.peers.iter().filter(move |((of, _), peer)| of == scope && confirms(peer)).map(|((_, node), _)| *node)
    }

    pub(super) const fn gives_up_zone(&self) -> bool {
        self.handover.gives_up_zone()
    }

    /// Whether the replica knows which members a round waits for. It does while reports are lists, because a tally
    /// names no members.
    pub(super) fn knows_awaited(
        &self,
        membership: &Membership,
        replica: &Replica<impl Document>,
        now: Instant,
    ) -> bool {
        self.needs_lists(membership, replica, &Scope::Global, now)
    }

    pub(super) const fn witnesses(&self) -> &Witnesses {
        &self.witnesses
    }

    /// Reports the zone's scope to each new peer, once its member record shows that it shares the zone.
    fn send_first_zone_reports(&mut self, cx: &mut Context<'_, impl Document>, now: Instant) {
        for peer in std::mem::take(&mut self.unknown_zone) {
            let Some(session) = cx.sessions.of(peer) else { continue };
            let Some(record) = cx.membership.record(&peer) else {
                self.unknown_zone.insert(peer);
                continue;
            };
            if record.zone == cx.config.zone {
                self.send_report(cx, &cx.scopes[ZONE_SCOPE], &[(peer, session)], now);
            }
        }
    }

    /// Asks the peers whether they stay, and to fetch this node's data.
    fn hand_over(&mut self, cx: &mut Context<'_, impl Document>, now: Instant) {
        let attempt = self.handover.begin();
        let mut peers = cx.holders(&Scope::Global);
        peers.retain(|(peer, _)| !self.relies_on(cx.sessions, *peer));
        send_history(cx, &peers, &Scope::Global, &HistoryMessage::Retiring { attempt });

        if self.handover.update_fetch_request(cx.stats.changes_authored) {
            self.report_to_all_at(now);
        }
    }

    /// Schedules a report that all neighbours get, even if a tree carries the rounds.
    fn report_to_all_at(&mut self, at: Instant) {
        schedule_by(&mut self.report_at, at);
        self.refresh_after = self.refresh_after.min(at);
    }

    /// Tells the replica which members its rounds wait for, and decides whether the cluster needs trees.
    fn update_members(&mut self, cx: &mut Context<'_, impl Document>) {
        if self.round.is_none() {
            return;
        }

        // Listing the members of a large cluster is costly, so it happens only after a change.
        let version = MembersVersion {
            view_hash: cx.membership.view_hash(),
            departure_changes: cx.membership.departures().changes(),
            known: cx.membership.known(),
            evicted: cx.membership.evicted().len(),
        };
        let is_unchanged = self.members_version.replace(version) == Some(version);
        let was_large = self.trees.is_enabled();
        if was_large && is_unchanged {
            return;
        }

        for scope in cx.scopes {
            let members = expected_members(cx.membership, cx.faults, scope);
            if *scope == Scope::Global {
                let is_large = members.len() >= cx.config.membership.full_mesh;
                self.trees.set_enabled(is_large);
            }
            cx.replica.set_members(scope, members);
        }
    }

    /// Whether reports must list all members, because no tree carries the rounds of the scope.
    fn needs_lists(
        &self,
        membership: &Membership,
        replica: &Replica<impl Document>,
        scope: &Scope,
        now: Instant,
    ) -> bool {
        let Some(tree) = self.trees.tree(scope) else { return true };
        let Some(round) = self.round else { return true };
        if tree.borders_earlier_release() {
            return true;
        }

        // Trust the tree until the round is overdue. A tree that reaches the top gets more time.
        let entered_ms = replica.scope_state(scope).map_or(0, |state| state.rounds().entered_ms());
        let time_in_round = replica.uptime(now).saturating_sub(Duration::from_millis(entered_ms));
        let grace = if tree.has_route_to_top() { LISTS_AFTER } else { Duration::ZERO };
        if time_in_round <= 2 * round.interval + grace {
            return false;
        }

        // The round is overdue, but lists would not get it past a member that is down.
        !membership.departures().missing().any(|down| scope.is_held_in(&down.record.zone))
    }

    /// Whether collecting the report would be worth a full sync.
    fn is_news(
        &self,
        cx: &Context<'_, impl Document>,
        scope: &Scope,
        from: NodeId,
        report: &Collectable,
        now: Instant,
    ) -> bool {
        if self.handover.fulfilled(scope, from) < report.fetch_request {
            return true;
        }

        let needs_lists = self.needs_lists(cx.membership, cx.replica, scope, now);
        cx.replica
            .scope_state(scope)
            .is_some_and(|state| state.rounds().is_news(from, &report.rounds, cx.node, needs_lists))
    }

    /// Finds this node's place in the tree, and reports to the neighbours for which something has changed.
    fn update_tree(&mut self, cx: &mut Context<'_, impl Document>, scope: &Scope, now: Instant) {
        let peers = self.trees.update(cx, scope, now);
        self.send_report(cx, scope, &peers, now);
    }

    fn on_timeout(&mut self, cx: &mut Context<'_, impl Document>, repair: &mut Repair, is_joining: bool, now: Instant) {
        let Some(round) = &mut self.round else { return };
        if round.due_at <= now {
            round.due_at = now + round.interval;
            self.on_round(cx, is_joining, now);
        }

        if take_due(&mut self.report_at, now) {
            self.report_to_all(cx, now);
        }
        if self.trees.take_due_update(now) && !cx.has_left {
            for scope in cx.scopes {
                self.update_tree(cx, scope, now);
            }
        }

        if take_due(&mut self.sweep_at, now) {
            cx.replica.sweep(now, cx.stats);
        }
        if take_due(&mut self.sync_at, now) && !cx.has_left {
            self.sync(cx, repair, is_joining, now);
        }
    }

    /// Reports to all peers. Where a tree carries the rounds, it does so only once in [`REFRESH_INTERVAL`].
    fn report_to_all(&mut self, cx: &mut Context<'_, impl Document>, now: Instant) {
        let is_refresh = self.refresh_after <= now;
        for scope in cx.scopes {
            if is_refresh || self.needs_lists(cx.membership, cx.replica, scope, now) {
                let peers = cx.holders(scope);
                self.send_report(cx, scope, &peers, now);
            }
        }

        if is_refresh {
            self.refresh_after = now + REFRESH_INTERVAL;
        }
    }

    fn on_round(&mut self, cx: &mut Context<'_, impl Document>, is_joining: bool, now: Instant) {
        if cx.has_left {
            return;
        }

        self.update_members(cx);
        self.peers.retain(|(_, peer), _| cx.sessions.of(*peer).is_some());
        self.witnesses.retain(|peer| cx.sessions.of(peer).is_some());
        self.handover.retain_peers(|peer| cx.sessions.of(peer).is_some());

        cx.replica.advance_rounds(is_joining, now);
        cx.replica.review_unplaced(now, cx.stats);
        self.report_at = Some(now);
        self.trees.schedule_update(now);

        if self.expire_orphans_after <= now {
            self.expire_orphans_after = now + ORPHAN_LIFETIME;
            cx.replica.expire_orphans();
        }
    }

    fn on_outlook_changed(&mut self, cx: &mut Context<'_, impl Document>, outlook: Outlook, now: Instant) {
        if outlook.absent != self.outlook.absent {
            let delay = if cx.membership.is_full_mesh() { Duration::ZERO } else { DEPARTURES_BATCH };
            self.report_to_all_at(now + delay);
        }

        self.outlook = outlook;
        for scope in cx.scopes {
            if self.has_witness(cx, scope) {
                cx.replica.on_witness(scope);
            }
        }
    }

    /// Whether a full sync with the connected peers would confirm this node's doubtful documents.
    fn has_witness(&self, cx: &Context<'_, impl Document>, scope: &Scope) -> bool {
        self.outlook.holds_own[scope_index(scope)] && self.witnesses.has_witness(cx, scope)
    }

    /// Whether to handle a peer's message about a scope.
    fn accepts(&self, cx: &mut Context<'_, impl Document>, peer: NodeId, scope: &Scope) -> bool {
        // Every member replicates the global scope, and its first report can precede its member record.
        self.round.is_some() && (*scope == Scope::Global || cx.is_entitled(peer, scope))
    }

    /// Forgets what the peer has said in earlier sessions, and sends the first report, which precedes all changes.
    fn on_session_opened(
        &mut self,
        cx: &mut Context<'_, impl Document>,
        peer: NodeId,
        session: SessionId,
        now: Instant,
    ) {
        if self.round.is_none() {
            return;
        }

        for scope in cx.scopes.clone() {
            cx.replica.end_comparing_purged(&scope, peer);
            self.witnesses.forget(peer, &scope);
            self.peers.remove(&(scope, peer));
        }
        self.handover.retain_peers(|other| other != peer);
        self.trees.forget(peer);
        self.trees.schedule_update(now);

        self.send_report(cx, &Scope::Global, &[(peer, session)], now);
        self.unknown_zone.insert(peer);
    }

    fn on_message(
        &mut self,
        cx: &mut Context<'_, impl Document>,
        repair: &mut Repair,
        from: PeerSession,
        scope: Scope,
        message: HistoryMessage,
        now: Instant,
    ) {
        let (peer, session) = from;
        match message {
            // The module `releases` has turned these into reports.
            HistoryMessage::Progress(..) | HistoryMessage::TreeProgress(..) => {}
            HistoryMessage::CompareAll { request, prefix, sums } => {
                if !cx.is_congested(session) {
                    let differences = repair::differences(cx, &scope, &prefix, &sums, Duration::ZERO, now);
                    cx.send(session, &Frame::Differences { request, differences });
                }
            }

            HistoryMessage::Purged { ranges, documents } => self.purges.handle_purged(cx, scope, &ranges, documents),
            HistoryMessage::WantPurged { sums, after } => {
                let Some(state) = cx.replica.scope_state(&scope) else { return };
                let (ranges, next) = state.purged().missing_from(&sums, after);
                send_history(cx, &[from], &scope, &HistoryMessage::PurgedPage { ranges, next });
            }
            HistoryMessage::PurgedPage { ranges, next } => self.purges.handle_page(cx, from, &scope, &ranges, next),

            HistoryMessage::Retiring { attempt } => {
                if !self.handover.is_retiring() && !cx.has_left {
                    send_history(cx, &[from], &scope, &HistoryMessage::Staying { attempt });
                }
            }
            HistoryMessage::Staying { attempt } => self.handover.on_agreed(peer, attempt),

            HistoryMessage::Diverged { document, rank } => diverged::handle_rank(cx, repair, peer, document, rank, now),
        }
    }

    fn on_report(
        &mut self,
        cx: &mut Context<'_, impl Document>,
        repair: &Repair,
        from: PeerSession,
        scope: Scope,
        received: ScopeReport,
        now: Instant,
    ) {
        let (peer, _) = from;
        let ScopeReport { root, purged, rounds, tree_report, flags, asks_to_fetch, has_fetched, .. } = received;
        self.witnesses.handle_report(peer, &scope, flags);
        if !self.peers.contains_key(&(scope.clone(), peer)) {
            self.on_first_report(cx, from, &scope, now);
        }
        if self.has_witness(cx, &scope) {
            cx.replica.on_witness(&scope);
        }
        compare_purged(cx, from, &scope, purged);

        let tree_report = tree_report.unwrap_or_default();
        self.update_members(cx);
        self.trees.handle_tree_report(&scope, peer, tree_report);
        self.trees.schedule_update(now);

        // This node collects the report at once if it holds all that the peer held. Otherwise news needs a full sync.
        let rounds = Report { list: rounds, subtree: tree_report.subtree, all: tree_report.all };
        let report = Collectable { rounds, fetch_request: asks_to_fetch };
        if repair.has_held(&scope, &root, now) {
            self.collect(cx, &scope, peer, &report, now);
        }
        if self.is_news(cx, &scope, peer, &report, now) {
            self.sync_at = Some(now);
        }

        let known = self.peers.entry((scope, peer)).or_default();
        known.report = report;
        known.has_fetched = has_fetched;
        known.root = root;
        known.later_root = None;
    }

    /// Answers a peer's first report with this node's rounds, which the earlier reports have left out.
    fn on_first_report(&mut self, cx: &mut Context<'_, impl Document>, from: PeerSession, scope: &Scope, now: Instant) {
        let (peer, session) = from;
        let known = self.peers.entry((scope.clone(), peer)).or_default();
        if !cx.sessions.abilities(session).keeps_notes {
            return;
        }

        // A first sync makes the peer a source, which backups and healing wait for. Only later syncs may be delayed.
        let is_source = cx.replica.scope_state(scope).is_some_and(|state| state.sources().contains(&peer));
        if is_source && self.round.is_some_and(|round| round.interval > ROOTS_AWAITED_FOR) {
            known.awaits_roots_until = now + ROOTS_AWAITED_FOR;
        }
        self.send_report(cx, scope, &[from], now);
    }

    /// Remembers the roots of a new session, in the hope that ordinary repair makes a full sync needless.
    fn on_roots(&mut self, peer: NodeId, roots: Vec<Root>, now: Instant) {
        for Root { scope, sum } in roots {
            if let Some(known) = self.peers.get_mut(&(scope, peer))
                && now < known.awaits_roots_until
            {
                known.later_root = Some(sum);
            }
        }
    }

    /// Collects the rounds of a report. This node must hold everything that the peer held when it sent the report.
    fn collect(
        &mut self,
        cx: &mut Context<'_, impl Document>,
        scope: &Scope,
        from: NodeId,
        report: &Collectable,
        now: Instant,
    ) {
        // In a partial mesh, some members hear the news only if this node passes it on.
        if let Some(RoundTimer { interval, .. }) = self.round
            && !cx.membership.is_full_mesh()
            && self.needs_lists(cx.membership, cx.replica, scope, now)
            && self.is_news(cx, scope, from, report, now)
        {
            self.report_at.get_or_insert(now + interval / REPORTS_PER_ROUND);
        }

        if self.handover.collect(scope, from, report.fetch_request) {
            self.report_to_all_at(now);
        }

        cx.replica.collect(scope, from, &report.rounds, now);
        self.trees.schedule_update(now);
    }

    /// Starts due full syncs and reports completed ones to the replica.
    fn sync(&mut self, cx: &mut Context<'_, impl Document>, repair: &mut Repair, is_joining: bool, now: Instant) {
        // `on_synced` replays late edits and concludes healing, so the damaged logs must be salvaged first.
        let has_queued_rebuilds = cx.replica.salvage_all(now, cx.stats);
        let may_replay = !has_queued_rebuilds && self.replay_after <= now;

        for scope in cx.scopes {
            let request = pending_sync_request(cx, scope).unwrap_or(NO_REQUEST);
            let mut holders = cx.holders(scope);
            holders.sort_by_cached_key(|(node, _)| repair::distance(cx, *node));
            for (node, _) in holders {
                self.collect_if_reached(cx, repair, scope, node, now);
                self.start_sync_if_needed(cx, repair, scope, node, request, now);
            }

            // A node that has not met its cluster cannot tell that no peer has its damaged documents.
            let must_await_peers = is_joining && cx.holders(scope).is_empty() && cx.replica.is_healing();
            if request != NO_REQUEST && may_replay && !must_await_peers && self.is_synced(cx, repair, scope, request) {
                self.replay_after = now + REPLAY_INTERVAL;
                let has_witness = self.has_witness(cx, scope);
                cx.replica.on_synced(scope, Synced { wanted: request, has_witness }, now, cx.stats);
            }
        }
    }

    /// Collects the peer's report without a full sync, if an ordinary repair has reached the peer's root since.
    fn collect_if_reached(
        &mut self,
        cx: &mut Context<'_, impl Document>,
        repair: &Repair,
        scope: &Scope,
        node: NodeId,
        now: Instant,
    ) {
        let Some(peer) = self.peers.get(&(scope.clone(), node)) else { return };
        if !self.is_news(cx, scope, node, &peer.report, now) {
            return;
        }

        let has_later_root = peer.later_root.is_some_and(|root| repair.has_held(scope, &root, now));
        if has_later_root || repair.has_held(scope, &peer.root, now) {
            let report = peer.report.clone();
            self.collect(cx, scope, node, &report, now);
        }
    }

    /// Starts a full sync with a peer if the replica waits for the sync numbered `request`, or the peer has news.
    fn start_sync_if_needed(
        &mut self,
        cx: &mut Context<'_, impl Document>,
        repair: &mut Repair,
        scope: &Scope,
        node: NodeId,
        request: u64,
        now: Instant,
    ) {
        let Some(peer) = self.peers.get(&(scope.clone(), node)) else { return };
        let is_requested = peer.satisfied_request < request;
        if !is_requested && !self.is_news(cx, scope, node, &peer.report, now) {
            return;
        }

        if peer.retry_after <= now && (is_requested || peer.awaits_roots_until <= now) {
            let Collectable { rounds, fetch_request } = peer.report.clone();
            let sync = FullSync { began: now, report: rounds, fetch_request, wanted: request };
            repair.handle(cx, repair::InEvent::FullSync { peer: node, scope, sync }, now);
        }

        // Repair ignores the request while it is busy, so ask again until a sync has ended.
        self.sync_at = Some(now + SYNC_RETRY);
    }

    /// Whether the sync numbered `request` is complete with every connected peer, and with at least one if the scope
    /// has other members.
    fn is_synced(&self, cx: &Context<'_, impl Document>, repair: &Repair, scope: &Scope, request: u64) -> bool {
        let Some(state) = cx.replica.scope_state(scope) else { return false };
        let root = cx.replica.index().root(scope);
        let is_synced = |(node, _): &PeerSession| match self.peers.get(&(scope.clone(), *node)) {
            Some(peer) => peer.satisfied_request >= request && !state.is_comparing(*node),
            // An earlier version runs no full sync.
            None => repair.in_sync(scope, root).any(|peer| peer == *node),
        };

        let holders = cx.holders(scope);
        if holders.is_empty() {
            return expected_members(cx.membership, cx.faults, scope).is_empty();
        }
        holders.iter().all(is_synced)
    }

    fn on_full_sync_ended(
        &mut self,
        cx: &mut Context<'_, impl Document>,
        node: NodeId,
        scope: &Scope,
        sync: &FullSync,
        is_complete: bool,
        now: Instant,
    ) {
        self.sync_at = Some(now);
        let Some(peer) = self.peers.get_mut(&(scope.clone(), node)) else { return };
        if is_complete {
            peer.satisfied_request = peer.satisfied_request.max(sync.wanted);
            peer.failures = 0;
            let report = Collectable { rounds: sync.report.clone(), fetch_request: sync.fetch_request };
            self.collect(cx, scope, node, &report, now);
        } else {
            peer.retry_after = now + SYNC_RETRY * (1 << peer.failures);
            peer.failures = (peer.failures + 1).min(SYNC_DOUBLINGS_MAX);
        }
    }

    /// Sends this node's report on the scope to `peers`.
    fn send_report(&mut self, cx: &mut Context<'_, impl Document>, scope: &Scope, peers: &[PeerSession], now: Instant) {
        if peers.is_empty() {
            return;
        }
        let Some(state) = cx.replica.scope_state(scope) else { return };

        // A node that may have lost data reports no rounds, so that no peer relies on its copy. With a tree, it lists
        // only its own round, and the tallies cover the other members.
        let mut rounds = RoundList::new();
        if !has_losses(cx, scope) {
            if self.needs_lists(cx.membership, cx.replica, scope, now) {
                rounds = state.rounds().list(cx.node);
            } else {
                rounds.push((cx.node, state.rounds().round()));
            }
        }

        let is_global = *scope == Scope::Global;
        let common = ScopeReport {
            root: cx.replica.index().root(scope),
            purged: state.purged().digest(),
            ..ScopeReport::default()
        };
        let has_doubts = cx.replica.has_doubts(scope);
        let lacks_zone = is_global && self.outlook.lacks_zone;

        for &(peer, session) in peers {
            if cx.is_congested(session) {
                cx.stats.dropped("history message without room");
                // Until the next round, the peer would take this node for a full copy of its zone.
                if lacks_zone {
                    self.report_to_all_at(now + REFRESH_INTERVAL);
                }
                continue;
            }

            let has_never_fetched = cx.replica.scope_state(scope).is_none_or(|state| !state.sources().contains(&peer));
            let mut report = ScopeReport {
                flags: SenderFlags { has_never_fetched, has_doubts, lacks_zone },
                tree_report: self.trees.take_tree_report(cx, scope, (peer, session)),
                ..common.clone()
            };
            // The peer's own report shows that it takes part in rounds.
            if !rounds.is_empty() && self.peers.contains_key(&(scope.clone(), peer)) {
                report.rounds.clone_from(&rounds);
                report.asks_to_fetch = self.handover.fetch_request(cx.stats.changes_authored);
                report.has_fetched = self.handover.fulfilled(scope, peer);
            }

            let bytes = releases::reports::encode(cx, (peer, session), scope, &report, &self.outlook.absent);
            cx.send_encoded(session, HistoryMessage::NAME, bytes);
        }
    }
}

/// The number of the replica's request for full syncs, while it waits for them.
fn pending_sync_request(cx: &Context<'_, impl Document>, scope: &Scope) -> Option<u64> {
    cx.replica.scope_state(scope)?.sync_wanted()
}

/// The other replicas of a scope, including failed members.
pub(super) fn expected_members(membership: &Membership, faults: Faults, scope: &Scope) -> BTreeSet<NodeId> {
    let mut members = BTreeSet::new();
    for record in membership.expected_peers().filter(|record| scope.is_held_in(&record.zone)) {
        planted!(faults, DownMemberForgotten if !membership.is_alive(&record.node), continue);
        members.insert(record.node);
    }
    members
}
