//! Deletes the documents whose time to live has ended. `docs/decisions/expiry.md` states the laws.
//!
//! Each scope goes through these phases by itself:
//!
//! ```text
//!   Idle --documents are due--> Checking --all live replicas have answered--> Deleting --all are answered--> Idle
//!                                   '--too few replicas, or all are renewed--> Idle
//! ```
//!
//! A *check* fetches what the other replicas hold of the due documents. It begins after their deadlines, so it brings
//! every renewal that a live replica accepted in time. Each delete then requires the etag from before the check.
//!
//! Beyond a full mesh, a check opens sessions to the replicas that it asks. The others wait longer for their turn there,
//! so that they do not all connect to each other.
//!
//! Frequent edits would make every such delete fail. So an edit that keeps a deadline which has passed is *held* until
//! the document is deleted or renewed.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use super::context::Context;
use super::repair::{self, Repair};
use super::retention::expected_members;
use crate::api::{EditError, EditId, EditOptions, EditRequest, Edited, Etag, EtagMatch, ExpiryStatus, Precondition};
use crate::documents::{Document, DocumentId, Edit, Editor, Scope};
use crate::faults::{Faults, planted};
use crate::identity::NodeId;
use crate::membership::{Membership, Status};
use crate::replication::Replica;
use crate::time::{Instant, Wall};

/// Lets a renewal arrive that was sent just in time.
const GRACE: Duration = Duration::from_millis(200);
/// Each replica waits this much longer than the one before it, so that usually only one deletes a document.
const STAGGER: Duration = Duration::from_millis(300);
const STAGGERED_MAX: u32 = 3;
/// Beyond a full mesh, the nth replica waits n² times this long.
const STAGGER_WIDE: Duration = Duration::from_secs(1);
/// These releases would not show the editor of a change that says that it keeps the deadline.
const EARLIER_VERSIONS: [&str; 2] = ["0.1.0", "0.1.1"];
const VERSIONS_POLL: Duration = Duration::from_secs(1);
/// Author and reader may each differ from most clocks by the tolerance of `agreed_wall`, and those may have drifted.
const CLOCK_MARGIN_MS: i64 = 60_000;
/// After a start, the clock counts only from then on. Wrong clocks can be corrected meanwhile, and clients can renew.
const CLOCK_SETTLES: Duration = Duration::from_secs(60);
/// A crash loses the uptime since it was last saved: this part of the time to the first deadline, within bounds.
const SAVES_PER_WAIT: u32 = 8;
const SAVE_INTERVAL: (Duration, Duration) = (Duration::from_secs(1), Duration::from_secs(600));
/// How often a deadline by the clock is looked at, because the clock can jump or gain a majority.
const CLOCK_POLL: Duration = Duration::from_secs(1);
/// Sessions that checks open at once, and how often.
const CALLS_MAX: usize = 128;
const CALL_INTERVAL: Duration = Duration::from_millis(500);
const CHECKED_MAX: usize = 2_048;
/// Deletes in flight for each scope. Other requests share their commits.
const DELETING_MAX: usize = 256;
/// Between two checks, and between two looks at a check that waits for a pull or for a peer to fail.
const PAUSE: Duration = Duration::from_millis(50);
/// After a failed pull, or a check that has deleted nothing.
const RETRY: Duration = Duration::from_millis(250);
/// An edit is held no longer, and no more edits are held. Otherwise a stalled expiry would block writes.
const HOLD_MAX: Duration = Duration::from_secs(2);
const HELD_MAX: usize = 256;
/// Marks the ids of the engine's own deletes.
const OWN_EDIT: u64 = 1 << 63;
/// Marks those in the zone's scope.
const ZONE_EDIT: u64 = 1 << 62;

pub(super) enum InEvent {
    Enable,
    /// See [`Retention::expire_by_clock`](crate::Retention::expire_by_clock).
    TrustClocks(bool),
    SessionOpened(NodeId),
    /// An edit that keeps the deadline follows.
    DeadlineKept,
    OverdueEdit(Box<OverdueEdit>),
    Checked {
        peer: NodeId,
        scope: Scope,
        check: u64,
        is_complete: bool,
    },
    /// The answer to an edit for which [`Expirer::owns`] holds.
    Deleted(EditId, Result<Edited, EditError>),
    Timeout {
        /// False while this node may lack much of its cluster's data.
        is_settled: bool,
    },
}

/// An edit that would keep a deadline which has passed.
#[derive(Debug)]
pub(super) struct OverdueEdit {
    pub(super) id: EditId,
    pub(super) request: EditRequest,
    pub(super) options: EditOptions,
    /// The time of the request, and the time that most members agree on.
    pub(super) times: (Wall, Option<Wall>),
}

impl OverdueEdit {
    fn apply(self, cx: &mut Context<'_, impl Document>, now: Instant) {
        cx.replica.edit(self.id, (self.request, self.options), self.times, now, cx.stats);
    }
}

#[derive(Debug, Default)]
pub(super) struct Expirer {
    enabled_at: Option<Instant>,
    trusts_clocks: bool,
    /// When the members' versions were last looked at.
    versions_at: Option<Instant>,
    /// When to save the uptime.
    save_at: Option<Instant>,
    /// In the order of [`Context::scopes`].
    scopes: [ScopeExpiry; 2],
    /// The members that this run has had a session with.
    met: BTreeSet<NodeId>,
    /// In the order of arrival, each with the end of its hold.
    held: Vec<(Instant, OverdueEdit)>,
    /// When to look at the held edits.
    release_at: Option<Instant>,
    /// The replicas to open a session to.
    calls: Vec<NodeId>,
    /// No further calls are due earlier.
    call_at: Instant,
    last_number: u64,
    expired: u64,
}

#[derive(Debug, Default)]
struct ScopeExpiry {
    phase: Phase,
    wake_at: Option<Instant>,
    /// No check begins earlier.
    paused_until: Instant,
}

#[derive(Debug, Default)]
enum Phase {
    #[default]
    Idle,
    Checking(Check),
    Deleting {
        left: BTreeMap<DocumentId, Etag>,
        in_flight: usize,
        has_deleted: bool,
    },
}

#[derive(Debug)]
struct Check {
    number: u64,
    documents: BTreeMap<DocumentId, Etag>,
    answered: BTreeSet<NodeId>,
}

/// The other replicas of a scope.
struct Replicas {
    expected: usize,
    /// Those that have not failed or left.
    live: BTreeSet<NodeId>,
    has_met_one: bool,
}

impl Expirer {
    pub(super) const fn owns(edit: EditId) -> bool {
        edit.0 & OWN_EDIT != 0
    }

    pub(super) fn handle(
        &mut self,
        cx: &mut Context<'_, impl Document>,
        repair: &mut Repair,
        event: InEvent,
        now: Instant,
    ) {
        match event {
            InEvent::Enable => {
                self.enabled_at = Some(now);
                self.review_versions(cx, now);
            }
            InEvent::DeadlineKept if self.versions_at.is_some_and(|at| now.since(at) >= VERSIONS_POLL) => {
                self.review_versions(cx, now);
            }
            InEvent::TrustClocks(trusts) => self.trusts_clocks = trusts,
            InEvent::SessionOpened(peer) if self.enabled_at.is_some() => {
                self.met.retain(|node| cx.membership.record(node).is_some());
                self.met.insert(peer);
                if cx.membership.record(&peer).is_some_and(|record| is_earlier(&record.version)) {
                    cx.replica.mark_kept_deadlines(false);
                }
            }
            InEvent::SessionOpened(_) | InEvent::DeadlineKept => {}
            InEvent::OverdueEdit(edit) => {
                let may_expire = self.enabled_at.is_some() && !cx.replica.is_leaf() && !cx.has_left;
                if may_expire
                    && self.held.len() < HELD_MAX
                    && self.replicas(cx.membership, cx.faults, edit.request.document.scope()).has_quorum()
                {
                    self.held.push((now + HOLD_MAX, *edit));
                    self.release_at.get_or_insert(now + PAUSE);
                } else {
                    edit.apply(cx, now);
                }
            }
            InEvent::Checked { peer, scope, check, is_complete } => {
                let state = &mut self.scopes[usize::from(scope != Scope::Global)];
                match &mut state.phase {
                    Phase::Checking(own) if own.number == check => {
                        own.answered.extend(is_complete.then_some(peer));
                        // The next look asks a peer again whose pull has failed.
                        state.wake_at = Some(if is_complete { now } else { now + RETRY });
                    }
                    Phase::Checking(_) | Phase::Idle | Phase::Deleting { .. } => {}
                }
            }
            InEvent::Deleted(edit, outcome) => {
                let state = &mut self.scopes[usize::from(edit.0 & ZONE_EDIT != 0)];
                let Phase::Deleting { in_flight, has_deleted, .. } = &mut state.phase else { return };
                (*in_flight, *has_deleted) = (*in_flight - 1, *has_deleted || outcome.is_ok());
                self.expired += u64::from(outcome.is_ok());
                state.wake_at = (*in_flight == 0).then_some(now);
            }
            InEvent::Timeout { is_settled } => {
                if self.save_at.take_if(|at| *at <= now).is_some() && !cx.has_left {
                    cx.replica.save_history(now);
                }
                if self.release_at.take_if(|at| *at <= now).is_some() {
                    self.release(cx, now);
                }
                for at in 0..self.scopes.len() {
                    if self.scopes[at].wake_at.take_if(|wake_at| *wake_at <= now).is_some() {
                        self.advance(cx, repair, (at, is_settled), now);
                    }
                }
            }
        }
    }

    /// A member to which the engine should open a session.
    pub(super) fn poll_call(&mut self) -> Option<NodeId> {
        self.calls.pop()
    }

    pub(super) fn poll_timeout(&self) -> Option<Instant> {
        self.scopes.iter().filter_map(|state| state.wake_at).chain(self.save_at).chain(self.release_at).min()
    }

    /// Sets the timers of idle scopes. Call it after every event, because any change can move the first deadline.
    pub(super) fn settle(&mut self, cx: &mut Context<'_, impl Document>, now: Instant) {
        if self.enabled_at.is_none() || cx.replica.expiring() == 0 || cx.replica.is_leaf() || cx.has_left {
            return;
        }
        let (has_jumped, trusts_clocks) = (cx.membership.has_clock_jumped(), self.trusts_clocks);
        planted!(cx.faults, OwnClockTrusted, let has_jumped = false);
        planted!(cx.faults, OwnClockTrusted, let trusts_clocks = true);
        if has_jumped {
            cx.replica.on_clock_jumped(now);
        }
        for (state, scope) in self.scopes.iter_mut().zip(cx.scopes).filter(|(state, _)| state.is_idle()) {
            let Some(first_ms) = cx.replica.first_deadline_ms(scope, now) else { continue };
            let mut wait = Duration::from_millis(first_ms.try_into().unwrap_or(0)) + GRACE * u32::from(first_ms > 0);
            let save_at = now + (wait / SAVES_PER_WAIT).clamp(SAVE_INTERVAL.0, SAVE_INTERVAL.1);
            self.save_at = Some(self.save_at.map_or(save_at, |known| known.min(save_at)));
            if trusts_clocks && let Some((ends, wall)) = cx.replica.first_end(scope).zip(cx.membership.wall(now)) {
                let left_ms = ends.0.saturating_add(CLOCK_MARGIN_MS).saturating_sub(wall.0);
                wait = wait.min(Duration::from_millis(left_ms.try_into().unwrap_or(0)).max(CLOCK_POLL));
            }
            let at = (now + wait).max(state.paused_until);
            state.wake_at = Some(state.wake_at.map_or(at, |known| known.min(at)));
        }
    }

    /// The wall clock by which documents expire, if there is one.
    pub(super) fn clock(&self, membership: &Membership, now: Instant) -> Option<Wall> {
        self.trusts_clocks.then(|| membership.agreed_wall(now))?
    }

    pub(super) fn status(
        &self,
        replica: &Replica<impl Document>,
        membership: &Membership,
        scopes: &[Scope],
        now: Instant,
    ) -> ExpiryStatus {
        let first_ms = scopes.iter().filter_map(|scope| replica.first_deadline_ms(scope, now)).min().unwrap_or(0);
        let overdue = Duration::from_millis(first_ms.min(0).unsigned_abs());
        let lacks_replicas = |scope: &Scope| {
            replica.first_deadline_ms(scope, now).is_some()
                && !self.replicas(membership, Faults::NONE, scope).has_quorum()
        };
        let lacks_replicas = !replica.is_leaf() && scopes.iter().any(lacks_replicas);
        ExpiryStatus { expiring: replica.expiring(), expired: self.expired, overdue, lacks_replicas }
    }

    fn review_versions(&mut self, cx: &mut Context<'_, impl Document>, now: Instant) {
        cx.replica.mark_kept_deadlines(!has_earlier_member(cx.membership));
        self.versions_at = Some(now);
    }

    fn release(&mut self, cx: &mut Context<'_, impl Document>, now: Instant) {
        for (until, edit) in std::mem::take(&mut self.held) {
            if now < until && cx.replica.is_overdue(&edit.request.document, now) {
                self.held.push((until, edit));
            } else {
                edit.apply(cx, now);
            }
        }
        self.release_at = (!self.held.is_empty()).then_some(now + PAUSE);
    }

    fn advance(
        &mut self,
        cx: &mut Context<'_, impl Document>,
        repair: &mut Repair,
        (at, is_settled): (usize, bool),
        now: Instant,
    ) {
        let (scope, phase) = (cx.scopes[at].clone(), std::mem::take(&mut self.scopes[at].phase));
        let (phase, pause) = match phase {
            Phase::Deleting { left, has_deleted, .. } if left.is_empty() || cx.has_left => {
                (Phase::Idle, if has_deleted { PAUSE } else { RETRY })
            }
            Phase::Deleting { left, has_deleted, .. } => (self.delete(cx, at, left, has_deleted, now), PAUSE),
            Phase::Idle | Phase::Checking(_) if !is_settled || cx.has_left => (Phase::Idle, RETRY),
            Phase::Idle => match self.begin_check(cx, &scope, now) {
                Some(check) => self.continue_check(cx, repair, at, check, now),
                None => (Phase::Idle, 2 * PAUSE),
            },
            Phase::Checking(check) => self.continue_check(cx, repair, at, check, now),
        };
        let wake_at = matches!(phase, Phase::Checking(_)).then_some(now + pause);
        self.scopes[at] = ScopeExpiry { phase, wake_at, paused_until: now + pause };
    }

    fn begin_check(&mut self, cx: &Context<'_, impl Document>, scope: &Scope, now: Instant) -> Option<Check> {
        let rank = u32::try_from(self.replicas(cx.membership, cx.faults, scope).live.range(..cx.node).count())
            .unwrap_or(u32::MAX);
        let is_wide = !cx.membership.is_full_mesh();
        let delay =
            GRACE + if is_wide { STAGGER_WIDE * rank.saturating_pow(2) } else { STAGGER * rank.min(STAGGERED_MAX) };
        planted!(cx.faults, ExpiresLate, let delay = delay + HOLD_MAX * 2);
        let margin_ms = CLOCK_MARGIN_MS + i64::try_from(delay.as_millis()).unwrap_or(0);
        let has_settled = self.enabled_at.is_some_and(|at| now.since(at) >= CLOCK_SETTLES);
        let clock = self.clock(cx.membership, now).filter(|_| has_settled);
        planted!(cx.faults, OwnClockTrusted, let clock = cx.membership.wall(now));
        let clock = clock.map(|clock| Wall(clock.0.saturating_sub(margin_ms)));
        let documents = cx.replica.expired(scope, (delay, clock), CHECKED_MAX, now);
        self.last_number += 1;
        (!documents.is_empty()).then(|| Check { number: self.last_number, documents, answered: BTreeSet::new() })
    }

    fn continue_check(
        &mut self,
        cx: &mut Context<'_, impl Document>,
        repair: &mut Repair,
        at: usize,
        mut check: Check,
        now: Instant,
    ) -> (Phase, Duration) {
        let scope = cx.scopes[at].clone();
        let replicas = self.replicas(cx.membership, cx.faults, &scope);
        let has_quorum = replicas.has_quorum();
        planted!(cx.faults, MinorityExpires, let has_quorum = true);
        check.documents.retain(|id, etag| cx.replica.has_etag(id, *etag));
        if !has_quorum || check.documents.is_empty() {
            return (Phase::Idle, RETRY);
        }
        let mut awaited: Vec<NodeId> = replicas.live.difference(&check.answered).copied().collect();
        planted!(cx.faults, NeighboursAsked, awaited.retain(|peer| cx.sessions.of(*peer).is_some()));
        let is_done = awaited.is_empty();
        planted!(cx.faults, ExpiryUnchecked, let is_done = true);
        if is_done {
            return (self.delete(cx, at, check.documents, false, now), PAUSE);
        }
        if self.call_at <= now {
            let is_unconnected = |peer: &&NodeId| cx.sessions.of(**peer).is_none() && !cx.membership.is_neighbour(peer);
            self.calls = awaited.iter().filter(is_unconnected).take(CALLS_MAX).copied().collect();
            self.call_at = if self.calls.is_empty() { now } else { now + CALL_INTERVAL };
        }
        for peer in awaited {
            let documents = &mut check.documents.keys();
            repair.handle(cx, repair::InEvent::Check { peer, scope: &scope, check: check.number, documents }, now);
        }
        (Phase::Checking(check), PAUSE)
    }

    /// `left` is not empty.
    fn delete(
        &mut self,
        cx: &mut Context<'_, impl Document>,
        at: usize,
        mut left: BTreeMap<DocumentId, Etag>,
        has_deleted: bool,
        now: Instant,
    ) -> Phase {
        let (wall, mut in_flight) = (cx.membership.wall(now).unwrap_or_default(), 0);
        while in_flight < DELETING_MAX
            && let Some((document, etag)) = left.pop_first()
        {
            let precondition = Precondition { if_match: Some(EtagMatch::OneOf(vec![etag])), if_none_match: None };
            let request = EditRequest { precondition, ..EditRequest::new(document, Edit::Delete) };
            self.last_number += 1;
            let id = EditId(OWN_EDIT | if at == 0 { 0 } else { ZONE_EDIT } | self.last_number);
            let editor = Some(Editor::expiry());
            planted!(cx.faults, ExpiryUnmarked, let editor = None);
            cx.replica.edit(id, (request, EditOptions::by(editor)), (wall, None), now, cx.stats);
            in_flight += 1;
        }
        Phase::Deleting { left, in_flight, has_deleted }
    }

    fn replicas(&self, membership: &Membership, faults: Faults, scope: &Scope) -> Replicas {
        let mut live = expected_members(membership, faults, scope);
        let (expected, has_met_one) = (live.len(), !live.is_disjoint(&self.met));
        let status = |node: &NodeId| membership.record_and_status(node).map(|(_, status)| status);
        live.retain(|node| matches!(status(node), Some(Status::Alive | Status::Suspect)));
        Replicas { expected, live, has_met_one }
    }
}

pub(super) fn has_earlier_member(membership: &Membership) -> bool {
    let members = expected_members(membership, Faults::default(), &Scope::Global);
    members.iter().filter_map(|node| membership.record(node)).any(|record| is_earlier(&record.version))
}

fn is_earlier(version: &str) -> bool {
    EARLIER_VERSIONS.contains(&version)
}

impl ScopeExpiry {
    const fn is_idle(&self) -> bool {
        matches!(self.phase, Phase::Idle)
    }
}

impl Replicas {
    /// At least half of all replicas are live, this node included. A node that has met none since its start may run on
    /// an old disk.
    fn has_quorum(&self) -> bool {
        self.expected == 0 || self.has_met_one && 2 * (self.live.len() + 1) > self.expected
    }
}
