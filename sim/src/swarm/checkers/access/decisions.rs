//! What each request has decided, and what is in force on a server that holds some of those decisions.
//!
//! Every right is a few [`Flag`]s, each of which allows something. One law merges them all: a flag is off while the
//! server holds a request that has turned it off, and no request that has seen that one and turned it on.

use std::collections::{BTreeMap, BTreeSet};

use knot_engine::Instant;

use super::known::Known;
use super::spread::Spread;
use crate::swarm::checkers::EVER;
use crate::swarm::history::History;
use crate::swarm::history::access::{Access, Call};
use crate::swarm::scenario::access::{AccessRequest, Capability, ROLES, Record, TokenScope};
use crate::swarm::scenario::{Grant, Swarm};

/// One bit of a right.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Flag {
    Exists(Record),
    Active(usize),
    Member(usize, Record),
    Permission(usize, Capability),
    /// A role or token has a grant for these documents.
    Grant(Record, Area, Level),
    /// A user shares these documents with a user or group.
    Share(usize, Record, Area, Level),
    /// A token has this scope, or for `None` no limit by scopes.
    Scope(u32, Option<TokenScope>),
}

/// The documents of a grant or share.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Area {
    pub(super) pattern: String,
    pub(super) prefix: String,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Level {
    Read,
    Write,
    Share,
}

/// When and where a server has handled the call with this index.
#[derive(Clone, Copy, Debug)]
pub(super) struct Moment {
    pub(super) node: usize,
    pub(super) from: Instant,
    pub(super) until: Instant,
    pub(super) call: usize,
}

/// The decisions of all calls. A call is named by its index.
pub(super) struct Decisions<'a> {
    access: &'a Access,
    set_up: Spread,
    /// The spread of each call that may have written something.
    spreads: BTreeMap<usize, Spread>,
    flags: BTreeMap<Flag, Vec<Decision>>,
    /// All documents that a grant names.
    pub(super) areas: BTreeSet<Area>,
}

#[derive(Clone, Copy, Debug)]
struct Decision {
    call: usize,
    is_on: bool,
    /// Whether the server has stored it.
    is_recorded: Known,
}

/// What one call says about the flags of one right.
struct Assignment {
    flags: Vec<(Flag, bool)>,
    /// A server records it even if that changes nothing there.
    is_always_recorded: bool,
}

impl<'a> Decisions<'a> {
    pub(super) fn new(swarm: &Swarm, history: &'a History) -> Self {
        let access = &history.access;
        let mut decisions = Self {
            access,
            set_up: Spread::new(swarm, history, swarm.first_server(), Instant::ZERO, Some(access.set_up)),
            spreads: BTreeMap::new(),
            flags: BTreeMap::new(),
            areas: access.calls.iter().flat_map(|call| grants_in(&call.request)).map(Area::of).collect(),
        };

        let mut assignments = Vec::new();
        for (index, call) in access.calls.iter().enumerate() {
            if !call.is_refused() && !matches!(call.request, AccessRequest::Try { .. } | AccessRequest::ViewCluster {})
            {
                decisions.spreads.insert(index, Spread::new(swarm, history, call.node, call.sent, call.acknowledged()));
                assignments.extend(decisions.assignments(call).into_iter().map(|assignment| (index, assignment)));
            }
        }

        // Whether a call changes anything depends on the others, so they are all possible at first.
        for (call, assignment) in &assignments {
            decisions.record(*call, assignment, Known::Unknown);
        }
        for (call, assignment) in &assignments {
            let moment = decisions.moment_of(*call);
            let differs = assignment.flags.iter().map(|(flag, on)| decisions.is_on(flag, moment).equals((!on).into()));
            let is_recorded = Known::any(differs) | assignment.is_always_recorded.into();
            decisions.record(*call, assignment, is_recorded);
        }
        decisions
    }

    pub(super) fn holds_set_up(&self, moment: Moment) -> bool {
        self.set_up.is_held(moment.node, moment.from, moment.until) == Known::Yes
    }

    /// The calls that may have written something.
    pub(super) fn writes(&self) -> impl Iterator<Item = (usize, &'a Call)> {
        self.spreads.keys().map(|index| (*index, &self.access.calls[*index]))
    }

    /// The flags that any call has decided.
    pub(super) fn flags(&self) -> impl Iterator<Item = &Flag> {
        self.flags.keys()
    }

    pub(super) fn moment_of(&self, call: usize) -> Moment {
        let own = &self.access.calls[call];
        Moment { node: own.node, from: own.sent, until: own.acknowledged().unwrap_or(EVER), call }
    }

    /// Whether the server has held the effect of another call at that moment.
    pub(super) fn is_held(&self, call: usize, moment: Moment) -> Known {
        match self.spreads.get(&call) {
            Some(spread) if call != moment.call => spread.is_held(moment.node, moment.from, moment.until),
            Some(_) | None => Known::No,
        }
    }

    pub(super) fn has_seen(&self, later: usize, earlier: usize) -> Known {
        self.is_held(earlier, self.moment_of(later))
    }

    /// Whether the call has stored a decision about the flag.
    pub(super) fn has_decided(&self, call: usize, flag: &Flag) -> Known {
        let own = self.flags.get(flag).into_iter().flatten().filter(|decision| decision.call == call);
        Known::any(own.map(|decision| decision.is_recorded))
    }

    /// The law of this module.
    pub(super) fn is_on(&self, flag: &Flag, moment: Moment) -> Known {
        let all = self.flags.get(flag).map_or(&[][..], Vec::as_slice);
        let is_held = |decision: &Decision| decision.is_recorded & self.is_held(decision.call, moment);
        let grants = || all.iter().filter(|decision| decision.is_on);

        let is_undone = |revocation: &Decision| {
            Known::any(grants().map(|grant| is_held(grant) & self.has_seen(grant.call, revocation.call)))
        };
        let revocations = all.iter().filter(|decision| !decision.is_on);
        let is_unrevoked = Known::all(revocations.map(|revocation| is_held(revocation).implies(is_undone(revocation))));
        is_unrevoked & (Known::any(grants().map(is_held)) | flag.is_on_at_first().into())
    }

    fn record(&mut self, call: usize, assignment: &Assignment, is_recorded: Known) {
        for (flag, is_on) in &assignment.flags {
            let decisions = self.flags.entry(flag.clone()).or_default();
            decisions.retain(|decision| decision.call != call);
            decisions.push(Decision { call, is_on: *is_on, is_recorded });
        }
    }

    /// Sessions and passwords are no flags. The oracle looks at their calls.
    fn assignments(&self, call: &Call) -> Vec<Assignment> {
        match call.request {
            AccessRequest::SetMembership { user, of, on } => vec![Assignment::one(Flag::Member(user, of), on).named()],
            AccessRequest::SetRoles { user, ref roles } => {
                let assign = |role| Assignment::one(Flag::Member(user, Record::Role(role)), roles.contains(&role));
                (0..ROLES).map(assign).collect()
            }
            AccessRequest::SetActive { user, on: true } => vec![Assignment::one(Flag::Active(user), true)],
            AccessRequest::SetActive { user, on: false } => vec![Assignment::one(Flag::Active(user), false).named()],
            AccessRequest::SetPermission { role, permission, on } => {
                vec![Assignment::one(Flag::Permission(role, permission), on).named()]
            }
            AccessRequest::SetGrant { of, ref grant, on } => {
                vec![Assignment::levels(on.then_some(grant), |level| Flag::Grant(of, Area::of(grant), level)).named()]
            }
            AccessRequest::SetGrants { of, ref grants } => self.whole_grants(of, grants),
            AccessRequest::SetScopes { token, ref scopes } => vec![Assignment::scopes(token, scopes)],
            AccessRequest::Delete { record: Record::Share(mark) } => {
                self.access.creation(mark).and_then(|share| self.share(share, false)).into_iter().collect()
            }
            AccessRequest::Delete { record } => vec![Assignment::one(Flag::Exists(record), false).named()],
            AccessRequest::CreateToken { ref scopes, ref grants } => {
                let token = Record::Token(call.mark);
                let own = [Assignment::one(Flag::Exists(token), true).named(), Assignment::scopes(call.mark, scopes)];
                own.into_iter().chain(self.whole_grants(token, grants.as_deref().unwrap_or_default())).collect()
            }
            AccessRequest::Share { .. } => self.share(call, true).into_iter().collect(),
            AccessRequest::Invite {} => {
                vec![Assignment::one(Flag::Exists(Record::Invitation(call.mark)), true).named()]
            }
            AccessRequest::SignUp { invitation } => {
                vec![Assignment::one(Flag::Exists(Record::Invitation(invitation)), false).named()]
            }
            AccessRequest::Rename { .. }
            | AccessRequest::LogIn { .. }
            | AccessRequest::LogOut {}
            | AccessRequest::EndSessions { .. }
            | AccessRequest::SetPassword { .. }
            | AccessRequest::Try { .. }
            | AccessRequest::ViewCluster {} => Vec::new(),
        }
    }

    /// A whole list decides only where it differs from the server's.
    fn whole_grants(&self, of: Record, grants: &[Grant]) -> Vec<Assignment> {
        let assign = |area: &Area| {
            let grant = grants.iter().find(|grant| Area::of(grant) == *area);
            Assignment::levels(grant, |level| Flag::Grant(of, area.clone(), level))
        };
        self.areas.iter().map(assign).collect()
    }

    /// The creation or the revocation of the share that `creation` asks for.
    fn share(&self, creation: &Call, is_on: bool) -> Option<Assignment> {
        let AccessRequest::Share { with, grant } = &creation.request else { return None };
        let giver = self.access.owner(creation.credential?)?;
        let area = Area::of(grant).for_user(giver);
        Some(Assignment::levels(is_on.then_some(grant), |level| Flag::Share(giver, *with, area.clone(), level)).named())
    }
}

impl Assignment {
    fn one(flag: Flag, is_on: bool) -> Self {
        Self { flags: vec![(flag, is_on)], is_always_recorded: false }
    }

    fn levels(grant: Option<&Grant>, flag: impl Fn(Level) -> Flag) -> Self {
        let flags = vec![
            (flag(Level::Read), grant.is_some()),
            (flag(Level::Write), grant.is_some_and(|grant| grant.writes)),
            (flag(Level::Share), grant.is_some_and(|grant| grant.shares)),
        ];
        Self { flags, is_always_recorded: false }
    }

    /// An empty list has no limit, and so includes every scope.
    fn scopes(token: u32, scopes: &[TokenScope]) -> Self {
        let is_on = |scope: TokenScope| scopes.is_empty() || scopes.contains(&scope);
        let mut flags = TokenScope::ALL.map(|scope| (Flag::Scope(token, Some(scope)), is_on(scope))).to_vec();
        flags.push((Flag::Scope(token, None), scopes.is_empty()));
        Self { flags, is_always_recorded: true }
    }

    /// The request names the right.
    fn named(self) -> Self {
        Self { is_always_recorded: true, ..self }
    }
}

impl Flag {
    const fn is_on_at_first(&self) -> bool {
        matches!(self, Self::Active(_) | Self::Exists(Record::User(_) | Record::Role(_) | Record::Group(_)))
    }
}

impl Area {
    pub(super) fn of(grant: &Grant) -> Self {
        Self { pattern: grant.pattern.clone(), prefix: grant.prefix.clone() }
    }

    pub(super) fn for_user(&self, user: usize) -> Self {
        Self { pattern: self.pattern.clone(), prefix: self.prefix.replace("{user_id}", &format!("u{user}")) }
    }

    /// Whether it has all keys of the collection that start with `key`.
    pub(super) fn covers(&self, collection: &str, key: &str) -> bool {
        let has_collection = match self.pattern.strip_suffix('*') {
            Some(start) => collection.starts_with(start),
            None => collection == self.pattern,
        };
        has_collection && key.starts_with(&self.prefix)
    }
}

#[expect(clippy::wildcard_enum_match_arm, reason = "the rest have no grant of a role or token")]
fn grants_in(request: &AccessRequest) -> &[Grant] {
    match request {
        AccessRequest::SetGrant { grant, .. } => std::slice::from_ref(grant),
        AccessRequest::SetGrants { grants, .. } | AccessRequest::CreateToken { grants: Some(grants), .. } => grants,
        _ => &[],
    }
}
