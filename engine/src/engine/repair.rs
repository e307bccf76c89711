//! Repair: finds and fetches the changes that push did not deliver. Convergence depends on repair alone.
//!
//! This is pull *anti-entropy* (Demers et al., "Epidemic Algorithms for Replicated Database Maintenance", 1987), using
//! range-based set reconciliation to locate the differences.
//!
//! 1. Peers exchange each scope's *root*: the sum of its documents' fingerprints.
//! 2. A peer that reports a recent local root is merely behind. Any other root is a mismatch.
//! 3. Several consecutive mismatches start a *pull*, which sends the sums of 256 key ranges in `Compare`.
//! 4. For each differing range, the peer lists the documents, offers the whole range, or suggests another split.
//! 5. The pull requests changes with `Want`, and asks for the next `Window` once the previous one is durable.
//!
//! Each side pulls for itself. Pulls that fetch nothing back off exponentially.

mod pull;
mod respond;
mod roots;

pub(super) use self::pull::FullSync;
pub(super) use self::respond::{Request, differences};

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Duration;

use bytes::Bytes;

use self::pull::{Pull, Task};
use self::respond::respond;
use self::roots::RootHistory;
use super::TimeoutReason;
use super::context::Context;
use crate::api::{Event, InSync};
use crate::config::{ROOT_MISMATCHES, ROOT_TICK};
use crate::documents::{Document, DocumentId, Scope};
use crate::faults::planted;
use crate::identity::{ChangeHash, NodeId, SessionId};
use crate::membership::Via;
use crate::random::Random;
use crate::replication::{Origin, Sum, Ticket};
use crate::sometimes;
use crate::time::Instant;
use crate::wire::history::HistoryMessage;
use crate::wire::{Differences, DocumentChanges, DocumentHeads, Frame, Root, Wanted};

const PULLS_MAX: usize = 3;
/// Beside the other pulls. A check asks every live replica, and most answers are empty.
const CHECKS_MAX: usize = 32;
/// Caps the backoff.
const MISMATCHES_MAX: u32 = 8;
/// Per message: the global scope and one zone.
const ROOTS_MAX: usize = 2;
/// Peers per tick that receive a changing root, which avoids quadratic traffic.
const ANNOUNCE_FANOUT: usize = 3;
/// The same peers receive enough consecutive announcements to start a pull.
const ANNOUNCE_REPEATS: u32 = ROOT_MISMATCHES;
/// A root unchanged this long goes to every peer.
const ROOT_STABLE_AFTER: Duration = Duration::from_secs(2);

pub(super) enum InEvent<'a> {
    Started,
    ScopeChanged(&'a Scope),
    /// The replica dropped changes, so a peer with an earlier root may no longer be merely behind.
    ScopeShrunk(&'a Scope),
    PeersChanged,
    SessionOpened {
        peer: NodeId,
        session: SessionId,
    },
    SessionClosed {
        peer: NodeId,
    },
    Roots {
        peer: NodeId,
        roots: Vec<Root>,
    },
    /// Roots that a datagram has brought. Later ones may have overtaken them.
    UnorderedRoots {
        peer: NodeId,
        roots: Vec<Root>,
    },
    Request {
        peer: NodeId,
        session: SessionId,
        request: u32,
        body: Request,
    },
    Differences {
        peer: NodeId,
        request: u32,
        differences: Differences,
    },
    Window {
        peer: NodeId,
        request: u32,
        changes: Vec<DocumentChanges>,
        next: Option<Bytes>,
    },
    Delivered {
        ticket: Ticket,
        complete: bool,
    },
    /// Pull one document without comparing.
    Fetch {
        document: DocumentId,
        from: NodeId,
    },
    FullSync {
        peer: NodeId,
        scope: &'a Scope,
        sync: FullSync,
    },
    /// Pull these documents, and report the end. Does nothing while there is no room, or another check of that peer runs.
    Check {
        peer: NodeId,
        scope: &'a Scope,
        check: u64,
        documents: &'a mut dyn Iterator<Item = &'a DocumentId>,
    },
    Timeout,
}

#[derive(Debug)]
pub(super) enum OutEvent {
    FullSyncEnded { peer: NodeId, scope: Scope, sync: FullSync, is_complete: bool },
    CheckEnded { peer: NodeId, scope: Scope, check: u64, is_complete: bool },
}

/// Whether this node has fetched what a peer held at some time of their session.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum CatchUp {
    Unreported,
    Behind,
    Done,
}

#[derive(Debug)]
pub(super) struct Repair {
    peers: BTreeMap<NodeId, BTreeMap<Scope, PeerScope>>,
    history: RootHistory,
    pulls: Vec<Pull>,
    last_request: u32,
    tick: Option<Instant>,
    compared_at: Instant,
    /// Announcements start after this peer.
    announce_cursor: NodeId,
    announce_repeats: u32,
    random: Random,
    events: VecDeque<OutEvent>,
}

impl Repair {
    pub(super) fn new(node: NodeId, random: Random) -> Self {
        Self {
            peers: BTreeMap::new(),
            history: RootHistory::default(),
            pulls: Vec::new(),
            last_request: 0,
            tick: None,
            compared_at: Instant::default(),
            announce_cursor: node,
            announce_repeats: 0,
            random,
            events: VecDeque::new(),
        }
    }

    pub(super) fn handle(&mut self, cx: &mut Context<'_, impl Document>, event: InEvent<'_>, now: Instant) {
        match event {
            InEvent::Started => {
                for scope in cx.scopes {
                    self.history.add(scope, cx.replica.index().root(scope), now);
                }
            }
            InEvent::ScopeChanged(scope) => {
                self.history.add(scope, cx.replica.index().root(scope), now);
                self.arm(now);
            }
            InEvent::ScopeShrunk(scope) => {
                self.history.clear(scope);
                self.history.add(scope, cx.replica.index().root(scope), now);
                self.arm(now);
            }
            InEvent::PeersChanged => self.arm(now),
            InEvent::SessionOpened { peer, session } => {
                self.peers.insert(peer, BTreeMap::new());
                cx.send(session, &Frame::Roots(cx.roots_for(peer)));
                self.arm(now);
            }
            InEvent::SessionClosed { peer } => {
                self.peers.remove(&peer);
                self.pulls.retain(|pull| pull.peer != peer);
            }
            InEvent::Roots { peer, roots } => self.on_roots(cx, peer, roots, Via::Stream, now),
            InEvent::UnorderedRoots { peer, roots } => self.on_roots(cx, peer, roots, Via::Datagram, now),
            InEvent::Request { peer, session, request, body } => respond(cx, peer, session, request, body, now),
            InEvent::Differences { peer, request, differences } => {
                self.on_differences(cx, peer, request, differences, now)
            }
            InEvent::Window { peer, request, changes, next } => self.on_window(cx, peer, request, changes, next, now),
            InEvent::Delivered { ticket, complete } => self.on_delivered(cx, ticket, complete, now),
            InEvent::Fetch { document, from } => self.fetch(cx, document, from, now),
            InEvent::FullSync { peer, scope, sync } => self.start_full_sync(cx, peer, scope, sync, now),
            InEvent::Check { peer, scope, check, documents } => {
                self.start_check(cx, (peer, scope), check, documents, now)
            }
            InEvent::Timeout => {
                self.compare_roots(cx, now);
                self.expire_pulls(cx, now);
            }
        }
    }

    pub(super) fn poll_event(&mut self) -> Option<OutEvent> {
        self.events.pop_front()
    }

    pub(super) fn poll_timeout(&self) -> Option<(Instant, TimeoutReason)> {
        let pulls = self.pulls.iter().map(|pull| (pull.deadline, TimeoutReason::StalledPull));
        pulls.chain(self.tick.map(|at| (at, TimeoutReason::RootComparison))).min()
    }

    /// Whether the local state includes everything under `root`.
    pub(super) fn has_held(&self, scope: &Scope, root: &Sum, now: Instant) -> bool {
        self.history.held_until(scope, root, now).is_some()
    }

    pub(super) fn in_sync(&self, scope: &Scope, ours: Sum) -> impl Iterator<Item = NodeId> {
        let holds =
            move |scopes: &BTreeMap<Scope, PeerScope>| scopes.get(scope).and_then(|peer| peer.theirs) == Some(ours);
        self.peers.iter().filter(move |(_, scopes)| holds(scopes)).map(|(peer, _)| *peer)
    }

    /// Whether the peer's root is a current or recent local root.
    pub(super) fn is_behind(&self, peer: NodeId, scope: &Scope) -> bool {
        self.peers.get(&peer).and_then(|scopes| scopes.get(scope)).is_some_and(|state| state.is_behind)
    }

    pub(super) fn catch_up(&self, peer: NodeId, scope: &Scope) -> CatchUp {
        match self.peers.get(&peer).and_then(|scopes| scopes.get(scope)).filter(|state| state.theirs.is_some()) {
            None => CatchUp::Unreported,
            Some(state) if state.is_fetched => CatchUp::Done,
            Some(_) => CatchUp::Behind,
        }
    }

    pub(super) fn in_sync_with(&self, peer: NodeId, scope: &Scope) -> Option<InSync> {
        let state = self.peers.get(&peer)?.get(scope)?;
        state.theirs?;
        Some(state.differs_since.map_or(InSync::Yes, |since| InSync::No { since }))
    }

    /// When the local scope last had a root that `peer` reported in this session.
    pub(super) fn agreed_at(&self, peer: NodeId, scope: &Scope, ours: Sum, now: Instant) -> Option<Instant> {
        let state = self.peers.get(&peer)?.get(scope)?;
        match state.theirs? {
            theirs if theirs == ours => Some(now),
            // The root history matches an empty root at any time.
            theirs if theirs.count == 0 => None,
            theirs => self.history.held_until(scope, &theirs, now).max(state.agreed_at),
        }
    }

    pub(super) fn active_pulls(&self) -> (usize, usize) {
        (self.repairs(), PULLS_MAX)
    }

    /// The pulls that are not checks.
    fn repairs(&self) -> usize {
        self.pulls.iter().filter(|pull| pull.check.is_none()).count()
    }

    fn on_roots(
        &mut self,
        cx: &mut Context<'_, impl Document>,
        peer: NodeId,
        mut roots: Vec<Root>,
        via: Via,
        now: Instant,
    ) {
        roots.truncate(ROOTS_MAX);
        roots.retain(|root| cx.shares(peer, &root.scope));
        let Some(state) = self.peers.get_mut(&peer) else { return };
        let mut differs = false;
        for Root { scope, sum } in roots {
            let state = state.entry(scope.clone()).or_default();
            if via == Via::Stream {
                state.streamed = Some(sum);
            }
            let sum = self.history.later(&scope, sum, state.streamed, now);
            let ours = cx.replica.index().root(&scope);
            differs |= ours != sum;
            planted!(cx.faults, RootCountOnly, let sum = Sum { count: sum.count, ..ours });
            let held = self.history.held_until(&scope, &sum, now);
            state.on_report(sum, held, now);
        }
        planted!(cx.faults, RootWakeLost, let differs = false);
        if differs {
            self.arm(now);
        }
        // Without a pending tick, no root differs.
        if self.tick.is_some() {
            self.start_pulls(cx, now, Some(peer));
        }
    }

    fn compare_roots(&mut self, cx: &mut Context<'_, impl Document>, now: Instant) {
        if self.tick.is_none_or(|at| at > now) {
            return;
        }
        self.tick = None;
        cx.replica.forget_recent(now);
        let mut peers: Vec<_> = cx.sessions.peers().collect();
        let next = peers.partition_point(|(peer, _)| *peer <= self.announce_cursor);
        peers.rotate_left(next);
        let compared_at = std::mem::replace(&mut self.compared_at, now);
        let (mut room, mut last) = (ANNOUNCE_FANOUT, None);
        let (mut settled, mut deferred) = (true, None);
        for (peer, session) in peers {
            let mut roots = Vec::new();
            for Root { scope, sum } in cx.roots_for(peer) {
                let changed = self.history.changed_at(&scope);
                let Some(state) = self.peers.get_mut(&peer) else { continue };
                let state = state.entry(scope.clone()).or_default();
                // Only now may the local history show that a datagram was overtaken.
                let latest = state.theirs.map(|theirs| self.history.later(&scope, theirs, state.streamed, now));
                if let Some(latest) = latest.filter(|latest| state.theirs != Some(*latest)) {
                    state.on_report(latest, self.history.held_until(&scope, &latest, now), now);
                }
                // While the scope changes, an old report may differ only by newer writes, so it does not count.
                let is_quiet = now.since(changed) >= ROOT_STABLE_AFTER * 2;
                let since = if is_quiet { state.reported_at } else { changed.min(compared_at) };
                planted!(cx.faults, RepairWaitsForCalm if !is_quiet, let since = now);
                let has_held = |theirs: &Sum| self.history.held_until(&scope, theirs, now).is_some();
                state.compare(has_held, since);
                settled &= !state.may_have_more();
                if state.announced == Some(sum) {
                    continue;
                }
                if room > 0 || state.announced.is_none() || now.since(changed) >= ROOT_STABLE_AFTER {
                    state.announced = Some(sum);
                    roots.push(Root { scope: scope.clone(), sum });
                } else {
                    let stable_at = changed + ROOT_STABLE_AFTER;
                    deferred = Some(deferred.map_or(stable_at, |deferred: Instant| deferred.min(stable_at)));
                }
            }
            if !roots.is_empty() {
                if room > 0 {
                    (room, last) = (room - 1, Some(peer));
                }
                cx.send(session, &Frame::Roots(roots));
            }
        }
        sometimes!("root told to some", deferred.is_some());
        self.rotate_announcements(last);
        self.start_pulls(cx, now, None);
        if !settled {
            self.arm(now);
        }
        planted!(cx.faults, UntoldForgotten, return);
        if let Some(at) = deferred {
            self.arm_at(at);
        }
    }

    /// Compares each scope with one peer at a time, to avoid duplicate transfers. With `only`, considers just that
    /// peer's first report in a session.
    fn start_pulls(&mut self, cx: &mut Context<'_, impl Document>, now: Instant, only: Option<NodeId>) {
        let mut due: Vec<(NodeId, Scope)> = Vec::new();
        let (from, to) = only.map_or((NodeId([0; 16]), NodeId([0xff; 16])), |peer| (peer, peer));
        for (peer, scopes) in self.peers.range(from..=to) {
            for (scope, state) in scopes {
                let differs = state.theirs.is_some_and(|theirs| theirs != cx.replica.index().root(scope));
                let backs_off = state.mismatches < state.threshold;
                let first = state.announced.is_none();
                if differs && !backs_off && (only.is_none() || first) {
                    due.push((*peer, scope.clone()));
                }
            }
        }
        self.random.shuffle(&mut due);
        for (peer, scope) in due {
            let busy = self
                .pulls
                .iter()
                .any(|pull| pull.scope == scope && pull.is_comparing() && (pull.peer == peer || !pull.is_stalled(now)));
            let Some(session) = cx.sessions.of(peer) else { continue };
            sometimes!("repair waits", busy);
            if busy || self.repairs() >= PULLS_MAX {
                continue;
            }
            if let Some(state) = self.peers.get_mut(&peer).and_then(|scopes| scopes.get_mut(&scope)) {
                state.mismatches = 0;
                state.announced.get_or_insert_default();
            }
            sometimes!("repair started");
            cx.stats.repairs += 1;
            cx.emit(Event::RepairStarted { peer, scope: scope.clone() });
            self.pulls.push(Pull::new(peer, session, scope, Task::Compare(Vec::new()), now));
        }
        self.drive_pulls(cx, now);
    }

    /// Does nothing while another pull compares the scope.
    fn start_full_sync(
        &mut self,
        cx: &mut Context<'_, impl Document>,
        peer: NodeId,
        scope: &Scope,
        sync: FullSync,
        now: Instant,
    ) {
        let is_rival =
            |pull: &Pull| pull.scope == *scope && pull.compares && (pull.peer == peer || !pull.is_stalled(now));
        let is_free = self.repairs() < PULLS_MAX && !self.pulls.iter().any(is_rival);
        let Some(session) = cx.sessions.of(peer).filter(|_| is_free) else { return };
        let mut pull = Pull::new(peer, session, scope.clone(), Task::Compare(Vec::new()), now);
        pull.full_sync = Some(sync);
        self.pulls.push(pull);
        self.drive_pulls(cx, now);
    }

    fn start_check<'a>(
        &mut self,
        cx: &mut Context<'_, impl Document>,
        (peer, scope): (NodeId, &Scope),
        check: u64,
        documents: impl Iterator<Item = &'a DocumentId>,
        now: Instant,
    ) {
        let is_rival = |pull: &Pull| pull.peer == peer && pull.scope == *scope && pull.check.is_some();
        let is_free = self.pulls.len() - self.repairs() < CHECKS_MAX && !self.pulls.iter().any(is_rival);
        let Some(session) = cx.sessions.of(peer).filter(|_| is_free) else { return };
        // Empty heads mean unknown.
        let mut documents = documents.map(|id| (id.clone(), Vec::new()));
        let first = Task::documents(documents.next().into_iter().collect());
        let mut pull = Pull::new(peer, session, scope.clone(), first, now);
        pull.add_documents(documents.collect());
        pull.check = Some(check);
        self.pulls.push(pull);
        self.drive_pulls(cx, now);
    }

    fn fetch(&mut self, cx: &mut Context<'_, impl Document>, document: DocumentId, from: NodeId, now: Instant) {
        let Some(session) = cx.sessions.of(from) else { return };
        let scope = document.scope().clone();
        if self.pulls.iter().any(|pull| pull.peer == from && pull.covers(&document)) {
            return;
        }
        // Empty heads mean unknown.
        let documents = vec![(document, Vec::new())];
        let room = self.repairs() < PULLS_MAX;
        planted!(cx.faults, FetchesUnbounded, let room = true);
        match self.pulls.iter_mut().find(|pull| pull.peer == from && pull.scope == scope && pull.check.is_none()) {
            Some(pull) => {
                sometimes!("fetch joined");
                pull.add_documents(documents);
            }
            None if room => {
                sometimes!("fetched alone");
                self.pulls.push(Pull::new(from, session, scope, Task::documents(documents), now));
            }
            None => {
                sometimes!("fetch without room");
                cx.stats.dropped("fetch without room");
            }
        }
        self.drive_pulls(cx, now);
    }

    fn drive_pulls(&mut self, cx: &mut Context<'_, impl Document>, now: Instant) {
        for at in 0..self.pulls.len() {
            while let Some(pull) = self.pulls.get_mut(at)
                && let Some(mut task) = pull.next()
            {
                let (session, scope, is_full) = (pull.session, pull.scope.clone(), pull.full_sync.is_some());
                let request = self.next_request();
                let has_skipped = self.skip_long_transfers(&mut task, now);
                let frame = request_frame(cx, request, &scope, &task, is_full);
                let Some(pull) = self.pulls.get_mut(at) else { break };
                pull.is_complete &= !has_skipped;
                let Some(frame) = frame else { continue };
                pull.sent(request, task);
                if is_full && let Frame::Compare { prefix, sums, .. } = frame {
                    let bytes = HistoryMessage::CompareAll { request, prefix, sums }.encode(&scope);
                    cx.send_encoded(session, HistoryMessage::NAME, bytes);
                } else {
                    cx.send(session, &frame);
                }
            }
        }
        let pulls = std::mem::take(&mut self.pulls);
        let (done, left): (Vec<Pull>, Vec<Pull>) = pulls.into_iter().partition(Pull::is_done);
        self.pulls = left;
        for pull in done {
            self.finish_pull(pull, now);
        }
    }

    fn finish_pull(&mut self, pull: Pull, now: Instant) {
        let is_complete = pull.is_complete && pull.is_done();
        if let Some(state) = self.peers.get_mut(&pull.peer).and_then(|scopes| scopes.get_mut(&pull.scope)) {
            state.is_fetched |= is_complete && pull.compares;
        }
        if let Some(check) = pull.check {
            return self.events.push_back(OutEvent::CheckEnded {
                peer: pull.peer,
                scope: pull.scope,
                check,
                is_complete,
            });
        }
        if let Some(sync) = pull.full_sync {
            self.events.push_back(OutEvent::FullSyncEnded { peer: pull.peer, scope: pull.scope, sync, is_complete });
            return;
        }
        // A fetch does not affect the backoff.
        if !pull.compares {
            return;
        }
        let Some(state) = self.peers.get_mut(&pull.peer).and_then(|scopes| scopes.get_mut(&pull.scope)) else {
            return;
        };
        state.mismatches = 0;
        sometimes!("fruitless repair", !pull.has_fetched);
        state.threshold =
            if pull.has_fetched { ROOT_MISMATCHES } else { state.threshold.saturating_mul(2).min(MISMATCHES_MAX) };
        self.arm(now);
    }

    fn expire_pulls(&mut self, cx: &mut Context<'_, impl Document>, now: Instant) {
        planted!(cx.faults, ExpiredPullKept, return);
        let pulls = std::mem::take(&mut self.pulls);
        let (left, expired): (Vec<Pull>, Vec<Pull>) = pulls.into_iter().partition(|pull| pull.deadline > now);
        self.pulls = left;
        for mut pull in expired {
            sometimes!("repair expired");
            cx.stats.dropped("repair without progress");
            pull.has_fetched = false;
            self.finish_pull(pull, now);
        }
    }

    fn on_differences(
        &mut self,
        cx: &mut Context<'_, impl Document>,
        peer: NodeId,
        request: u32,
        differences: Differences,
        now: Instant,
    ) {
        let mut lacks = Vec::new();
        for (id, theirs) in &differences.documents {
            if id.check().is_err() || !id.scope().is_held_in(&cx.config.zone) {
                continue;
            }
            let index = cx.replica.index();
            let key = index.key(id);
            let ours = index.heads(&key).unwrap_or_default();
            let known = theirs.iter().filter(|head| ours.contains(head)).count();
            planted!(cx.faults, AnyHeadKnown if known > 0, continue);
            planted!(cx.faults, DeletedNotRepaired if index.is_deleted(&key), continue);
            if known < theirs.len() {
                planted!(cx.faults, StaleReturnee if index.is_deleted(&key), cx.replica.purge(&key));
                lacks.push((id.clone(), theirs.clone()));
            }
        }
        if let Some(pull) = self.pulls.iter_mut().find(|pull| pull.peer == peer && pull.awaits(request)) {
            pull.differences(request, differences, lacks, now);
        }

        self.drive_pulls(cx, now);
    }

    fn on_window(
        &mut self,
        cx: &mut Context<'_, impl Document>,
        peer: NodeId,
        request: u32,
        changes: Vec<DocumentChanges>,
        next: Option<Bytes>,
        now: Instant,
    ) {
        let Some(pull) = self.pulls.iter_mut().find(|pull| pull.peer == peer && pull.awaits(request)) else {
            // Probably late. The changes pass the same gate as a push.
            sometimes!("late window");
            cx.stats.dropped("window of a repair that is over");
            cx.replica.receive(peer, Origin::Repair, changes, None, now, cx.stats);
            return;
        };
        planted!(cx.faults, WindowTruncated, let next = None);
        pull.has_fetched |= !changes.is_empty();
        let ticket = cx.ids.next_ticket();
        pull.window(request, ticket, next, now);
        cx.replica.receive(peer, Origin::Repair, changes, Some(ticket), now, cx.stats);
    }

    fn on_delivered(&mut self, cx: &mut Context<'_, impl Document>, ticket: Ticket, complete: bool, now: Instant) {
        for pull in &mut self.pulls {
            if pull.delivered(ticket, complete, now) {
                break;
            }
        }
        self.drive_pulls(cx, now);
    }

    /// Removes documents already in transfer, and returns whether there were any.
    fn skip_long_transfers(&self, task: &mut Task, now: Instant) -> bool {
        let Task::Documents { documents, .. } = task else { return false };
        let active = self.pulls.iter().filter(|pull| !pull.is_stalled(now));
        let (transferred, before): (BTreeSet<_>, _) =
            (active.flat_map(Pull::long_transfers).collect(), documents.len());
        documents.retain(|(id, _)| !transferred.contains(id));
        documents.len() < before
    }

    fn rotate_announcements(&mut self, last: Option<NodeId>) {
        let Some(last) = last else { return };
        self.announce_repeats += 1;
        if self.announce_repeats >= ANNOUNCE_REPEATS {
            (self.announce_cursor, self.announce_repeats) = (last, 0);
        }
    }

    fn arm(&mut self, now: Instant) {
        self.arm_at(now + ROOT_TICK);
    }

    fn arm_at(&mut self, at: Instant) {
        self.tick = Some(self.tick.map_or(at, |tick| tick.min(at)));
    }

    fn next_request(&mut self) -> u32 {
        self.last_request = self.last_request.wrapping_add(1);
        self.last_request
    }
}

/// None if nothing is missing any more.
fn request_frame(
    cx: &Context<'_, impl Document>,
    request: u32,
    scope: &Scope,
    task: &Task,
    is_full: bool,
) -> Option<Frame> {
    let index = cx.replica.index();
    match task {
        Task::Compare(prefix) => {
            let (scope, prefix) = (scope.clone(), prefix.clone());
            let sums = index.split(&scope, &prefix);
            Some(Frame::Compare { request, scope, prefix, sums })
        }
        Task::Range { prefix, after } => {
            let (scope, prefix, after) = (scope.clone(), prefix.clone(), after.clone());
            Some(Frame::Want { request, wanted: Wanted::Range { scope, prefix, after } })
        }
        Task::Documents { documents, after } => {
            let ours = |id: &DocumentId| index.heads(&index.key(id)).unwrap_or_default().to_vec();
            let lacking = |(id, theirs, ours): &(DocumentId, &Vec<ChangeHash>, Vec<_>)| {
                let known = theirs.iter().all(|head| ours.contains(head))
                    || if is_full { cx.replica.stores_all(id, theirs) } else { cx.replica.knows_all(id, theirs) };
                theirs.is_empty() || !known
            };
            let documents: Vec<DocumentHeads> = documents
                .iter()
                .map(|(id, theirs)| (id.clone(), theirs, ours(id)))
                .filter(lacking)
                .map(|(id, _, ours)| {
                    let known = [ours, cx.replica.landmarks(&id)].concat();
                    let known = if cx.replica.is_outranked(&id) { Vec::new() } else { known };
                    (id, known)
                })
                .collect();
            let (is_over, after) = (documents.is_empty(), after.clone());
            (!is_over).then_some(Frame::Want { request, wanted: Wanted::Documents { documents, after } })
        }
    }
}

#[derive(Debug)]
struct PeerScope {
    theirs: Option<Sum>,
    /// The last root that came on the stream, which keeps the order and reports every lasting change.
    streamed: Option<Sum>,
    reported_at: Instant,
    /// `theirs` is in the local root history.
    is_behind: bool,
    /// The peer has been behind, or a complete pull has ended.
    is_fetched: bool,
    agreed_at: Option<Instant>,
    announced: Option<Sum>,
    /// Ignores the brief lag of pushes in flight.
    differs_since: Option<Instant>,
    mismatches: u32,
    /// Consecutive mismatches that start a pull.
    threshold: u32,
}

impl Default for PeerScope {
    fn default() -> Self {
        Self {
            theirs: None,
            streamed: None,
            reported_at: Instant::default(),
            is_behind: false,
            is_fetched: false,
            agreed_at: None,
            announced: None,
            differs_since: None,
            // A new session pulls on its first mismatch.
            mismatches: ROOT_MISMATCHES,
            threshold: ROOT_MISMATCHES,
        }
    }
}

impl PeerScope {
    /// `held` is when the local scope last had this root.
    fn on_report(&mut self, theirs: Sum, held: Option<Instant>, now: Instant) {
        (self.theirs, self.reported_at) = (Some(theirs), now);
        self.differs_since = held
            .map_or(self.differs_since.or(Some(now)), |held| (now.since(held) >= ROOT_STABLE_AFTER).then_some(held));
        self.agreed_at = self.agreed_at.max(held.filter(|_| theirs.count > 0));
        self.set_behind(held.is_some());
    }

    /// Reports older than `since` do not count as mismatches.
    fn compare(&mut self, has_held: impl Fn(&Sum) -> bool, since: Instant) {
        let Some(theirs) = &self.theirs else { return };
        if self.is_behind {
            return;
        }
        if has_held(theirs) {
            self.differs_since = None;
            self.set_behind(true);
        } else if self.reported_at >= since {
            self.mismatches = self.mismatches.saturating_add(1);
        }
    }

    fn set_behind(&mut self, is_behind: bool) {
        self.is_behind = is_behind;
        self.is_fetched |= is_behind;
        if is_behind {
            (self.mismatches, self.threshold) = (0, ROOT_MISMATCHES);
        }
    }

    fn may_have_more(&self) -> bool {
        self.theirs.is_some() && !self.is_behind
    }
}

#[cfg(test)]
mod tests;
