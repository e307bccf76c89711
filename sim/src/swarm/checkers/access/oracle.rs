//! What a credential may do on one server at one moment. The rules are those of the manual's pages on accounts, grants,
//! sharing and revocation.

use super::decisions::{Area, Decisions, Flag, Level, Moment};
use super::known::Known;
use crate::swarm::history::access::{Access, Call};
use crate::swarm::scenario::Grant;
use crate::swarm::scenario::access::{AccessRequest, Capability, DESKS, KEYS, ROLES, Record, Route, TokenScope, USERS};

#[derive(Clone, Copy)]
pub(super) struct Oracle<'a> {
    access: &'a Access,
    decisions: &'a Decisions<'a>,
    moment: Moment,
}

/// Something that roles can give.
#[derive(Clone, Copy)]
enum Ability<'a> {
    Permission(Capability),
    Document { collection: &'a str, key: &'a str, level: Level },
}

impl<'a> Oracle<'a> {
    pub(super) const fn new(access: &'a Access, decisions: &'a Decisions<'a>, moment: Moment) -> Self {
        Self { access, decisions, moment }
    }

    fn is_on(&self, flag: &Flag) -> Known {
        self.decisions.is_on(flag, self.moment)
    }

    fn holds(&self, call: usize) -> Known {
        self.decisions.is_held(call, self.moment)
    }

    fn may_act(&self, user: usize) -> Known {
        self.is_on(&Flag::Exists(Record::User(user))) & self.is_on(&Flag::Active(user))
    }

    fn is_member(&self, user: usize, of: Record) -> Known {
        self.is_on(&Flag::Member(user, of)) & self.is_on(&Flag::Exists(of))
    }

    fn is_token(&self, credential: u32) -> bool {
        self.access.ids.contains_key(&Record::Token(credential))
    }

    fn has_grants(&self, credential: u32) -> bool {
        let creation = self.access.creation(credential).map(|call| &call.request);
        matches!(creation, Some(AccessRequest::CreateToken { grants: Some(_), .. }))
    }

    /// A session has every scope, and no limit.
    fn has_scope(&self, credential: u32, scope: Option<TokenScope>) -> Known {
        if self.is_token(credential) { self.is_on(&Flag::Scope(credential, scope)) } else { Known::Yes }
    }
}

/// Passwords, sessions and tokens.
impl Oracle<'_> {
    pub(super) fn may_log_in(&self, user: usize, password: u32) -> Known {
        self.may_act(user) & self.is_password(user, password)
    }

    /// This knows only what forbids a sign-up, because an invitation also needs its inviter's other rights.
    pub(super) fn may_sign_up(&self, invitation: u32) -> Known {
        let inviter = self.access.creation(invitation).and_then(|call| self.access.owner(call.credential?));
        let may_invite =
            |user: usize| self.may_act(user) & self.has(user, Ability::Permission(Capability::ManageUsers));
        self.is_on(&Flag::Exists(Record::Invitation(invitation)))
            & inviter.map_or(Known::Yes, may_invite)
            & Known::Unknown
    }

    pub(super) fn is_valid(&self, credential: u32) -> Known {
        let Some(user) = self.access.owner(credential) else { return Known::Unknown };
        if self.is_token(credential) {
            self.may_act(user) & self.is_on(&Flag::Exists(Record::Token(credential)))
        } else {
            self.may_act(user) & self.is_session_current(credential, user)
        }
    }

    /// Concurrent changes that all count must agree.
    fn is_password(&self, user: usize, password: u32) -> Known {
        let changes = self.password_changes(user);
        let is_first = Known::any(changes.iter().map(|(change, _)| self.holds(*change))) | (password == 0).into();
        let others = changes.iter().filter(|(_, own)| *own != password);
        is_first & Known::all(others.map(|(change, _)| !self.counts(user, *change)))
    }

    /// Each call that sets the user's password, with that password.
    fn password_changes(&self, user: usize) -> Vec<(usize, u32)> {
        let change = |(index, call): (usize, &Call)| {
            let AccessRequest::SetPassword { user: own, password, .. } = call.request else { return None };
            (own == user).then_some((index, password))
        };
        self.decisions.writes().filter_map(change).collect()
    }

    /// A change of the password counts until another one has seen it, or a manager's reset has beaten it.
    fn counts(&self, user: usize, change: usize) -> Known {
        let Self { decisions, .. } = *self;
        let all: Vec<usize> = self.password_changes(user).into_iter().map(|(call, _)| call).collect();
        let resets: Vec<usize> = all.iter().copied().filter(|call| self.sender(*call) != Some(user)).collect();
        let is_replaced_by = |call: usize, others: &[usize]| {
            Known::any(others.iter().map(|other| self.holds(*other) & decisions.has_seen(*other, call)))
        };

        // A user's change stands for the resets that it has seen, and falls with them.
        let builds_on = |reset: usize| Known::from(reset == change) | decisions.has_seen(change, reset);
        let has_latest_reset = resets.iter().map(|reset| builds_on(*reset) & !is_replaced_by(*reset, &resets));
        let has_no_reset = Known::all(resets.iter().map(|reset| !self.holds(*reset)));
        self.holds(change) & !is_replaced_by(change, &all) & (Known::any(has_latest_reset) | has_no_reset)
    }

    fn sender(&self, call: usize) -> Option<usize> {
        self.access.owner(self.access.calls[call].credential?)
    }

    fn is_session_current(&self, session: u32, user: usize) -> Known {
        let Self { decisions, .. } = *self;
        let Some((login, _)) = decisions.writes().find(|(_, call)| call.mark == session) else { return Known::Unknown };

        // A session outlives its own change of the password, and its own end of all sessions.
        let is_renewal = |call: &Call| call.credential == Some(session) && ends_other_sessions(&call.request, user);
        let mut start = login;
        for (renewal, _) in
            decisions.writes().filter(|(index, call)| is_renewal(call) && self.holds(*index) != Known::No)
        {
            if self.holds(renewal) & decisions.has_seen(renewal, start) != Known::Yes {
                return Known::Unknown;
            }
            start = renewal;
        }

        let is_ended = decisions.writes().filter(|(index, _)| *index != start).map(|(index, call)| {
            self.holds(index) & self.ends_session(index, call, session, user) & !decisions.has_seen(start, index)
        });
        self.holds(login) & !Known::any(is_ended) & self.has_same_password(user, start)
    }

    /// Whether the call ends the session unless the session has seen it.
    #[expect(clippy::wildcard_enum_match_arm, reason = "the rest end no session")]
    fn ends_session(&self, index: usize, call: &Call, session: u32, user: usize) -> Known {
        match call.request {
            AccessRequest::LogOut {} => (call.credential == Some(session)).into(),
            AccessRequest::EndSessions { user: own } => (own == user).into(),
            AccessRequest::SetActive { .. } => self.decisions.has_decided(index, &Flag::Active(user)),
            _ => Known::No,
        }
    }

    /// Whether the same changes of the password count as right after the call `start`.
    fn has_same_password(&self, user: usize, start: usize) -> Known {
        let then = Self { moment: self.decisions.moment_of(start), ..*self };
        let changes = self.password_changes(user);
        let has_changed_itself = changes.iter().any(|(change, _)| *change == start);
        Known::all(changes.into_iter().map(|(change, _)| {
            let has_counted = if has_changed_itself { (change == start).into() } else { then.counts(user, change) };
            self.counts(user, change).equals(has_counted)
        }))
    }
}

/// Documents.
impl Oracle<'_> {
    pub(super) fn may_use(&self, credential: u32, route: Route, desk: usize, key: &str) -> Known {
        let Some(user) = self.access.owner(credential) else { return Known::Unknown };
        let level = if route.writes() { Level::Write } else { Level::Read };
        let collection = DESKS[desk];

        // A share does not give the versions from before it.
        let is_shared =
            if route == Route::FirstVersion { Known::No } else { self.is_shared(user, collection, key, level) };
        let by_user = self.has(user, Ability::Document { collection, key, level }) | is_shared;

        let reads_all = self.has_scope(credential, Some(TokenScope::Read)) & (level == Level::Read).into();
        let by_scopes = self.has_scope(credential, Some(TokenScope::Desk(desk))) | reads_all;
        let by_grants = self.grants(Record::Token(credential), user, collection, key, &[level]);
        self.is_valid(credential) & by_user & by_scopes & (by_grants | (!self.has_grants(credential)).into())
    }

    /// Whether one of the user's roles gives this.
    fn has(&self, user: usize, ability: Ability<'_>) -> Known {
        Known::any((0..ROLES).map(|role| self.is_member(user, Record::Role(role)) & self.gives(role, user, ability)))
    }

    fn gives(&self, role: usize, user: usize, ability: Ability<'_>) -> Known {
        match ability {
            Ability::Permission(permission) => self.is_on(&Flag::Permission(role, permission)),
            Ability::Document { collection, key, level } => {
                let permission =
                    if level == Level::Read { Capability::ReadDocuments } else { Capability::EditDocuments };
                self.is_on(&Flag::Permission(role, permission))
                    | self.grants(Record::Role(role), user, collection, key, &[level])
            }
        }
    }

    /// Whether one grant of a role or token gives the user all these levels for the keys that start with `key`.
    fn grants(&self, record: Record, user: usize, collection: &str, key: &str, levels: &[Level]) -> Known {
        let covering = self.decisions.areas.iter().filter(|area| area.for_user(user).covers(collection, key));
        let has_levels =
            |area: &Area| Known::all(levels.iter().map(|level| self.is_on(&Flag::Grant(record, area.clone(), *level))));
        Known::any(covering.map(has_levels))
    }

    fn is_shared(&self, user: usize, collection: &str, key: &str, level: Level) -> Known {
        let receives = |receiver: Record| {
            if let Record::User(own) = receiver { (own == user).into() } else { self.is_member(user, receiver) }
        };
        self.is_shared_with(receives, collection, key, level)
    }

    fn is_shared_with(&self, receives: impl Fn(Record) -> Known, collection: &str, key: &str, level: Level) -> Known {
        Known::any(self.decisions.flags().map(|flag| {
            let Flag::Share(giver, receiver, area, own_level) = flag else { return Known::No };
            if *own_level != level || !area.covers(collection, key) {
                return Known::No;
            }

            let writes = self.is_on(&Flag::Share(*giver, *receiver, area.clone(), Level::Write));
            receives(*receiver) & self.is_on(flag) & self.may_act(*giver) & self.may_share(*giver, area, writes)
        }))
    }

    fn may_share(&self, giver: usize, area: &Area, writes: Known) -> Known {
        let by_roles = |levels: &[Level]| {
            let by_role = |role: Record| {
                self.is_member(giver, role) & self.grants(role, giver, &area.pattern, &area.prefix, levels)
            };
            Known::any((0..ROLES).map(Record::Role).map(by_role))
        };
        by_roles(&[Level::Share, Level::Write]) | (by_roles(&[Level::Share]) & !writes)
    }
}

/// The routes of accounts.
impl Oracle<'_> {
    /// For most changes of rights, this knows only what forbids them.
    #[expect(clippy::wildcard_enum_match_arm, reason = "the rest are changes of rights")]
    pub(super) fn may_request(&self, credential: u32, request: &AccessRequest) -> Known {
        let Some(sender) = self.access.owner(credential) else { return Known::Unknown };
        let is_valid = self.is_valid(credential) & (!self.has_grants(credential)).into();
        let is_unlimited = is_valid & self.has_scope(credential, None);

        match *request {
            AccessRequest::ViewCluster {} => {
                let reads = self.has_scope(credential, Some(TokenScope::Read));
                is_valid & reads & self.has(sender, Ability::Permission(Capability::ViewCluster))
            }
            AccessRequest::Share { ref grant, .. } => {
                is_unlimited & self.may_share(sender, &Area::of(grant).for_user(sender), grant.writes.into())
            }
            AccessRequest::LogOut {} => Known::Unknown,
            ref change => is_unlimited & self.may_change(sender, change) & Known::Unknown,
        }
    }

    #[expect(clippy::wildcard_enum_match_arm, reason = "the rest need no permission that the workload takes away")]
    fn may_change(&self, sender: usize, request: &AccessRequest) -> Known {
        let owner = |token: u32| self.access.owner(token).unwrap_or(sender);
        match *request {
            AccessRequest::SetPassword { user, present, .. } if user == sender => self.is_password(user, present),
            AccessRequest::EndSessions { user } if user == sender => Known::Yes,
            AccessRequest::Delete { record: Record::Token(token) } if owner(token) == sender => Known::Yes,
            AccessRequest::Delete { record: Record::Token(token) } => self.manages_user(sender, owner(token)),
            AccessRequest::SetScopes { token, .. }
            | AccessRequest::SetGrant { of: Record::Token(token), .. }
            | AccessRequest::SetGrants { of: Record::Token(token), .. } => (owner(token) == sender).into(),

            AccessRequest::SetMembership { user, of: Record::Role(role), on: true } => {
                let is_added = !self.is_on(&Flag::Member(user, Record::Role(role)));
                let covers = self.holds_all(sender, |ability| is_added & self.gives(role, user, ability));
                self.manages_user(sender, user) & covers
            }
            AccessRequest::SetMembership { user, of: group @ Record::Group(_), on: true } => {
                let is_added = !self.is_on(&Flag::Member(user, group)) & self.is_on(&Flag::Exists(group));
                let is_group = |receiver: Record| is_added & (receiver == group).into();
                let covers_shares = self.holds_all(sender, |ability| match ability {
                    Ability::Document { collection, key, level } => {
                        self.is_shared_with(is_group, collection, key, level)
                            & !self.is_shared(sender, collection, key, level)
                    }
                    Ability::Permission(_) => Known::No,
                });
                self.manages_user(sender, user) & covers_shares
            }
            AccessRequest::Invite {} => self.has(sender, Ability::Permission(Capability::ManageUsers)),
            // The sender could log in as the user.
            AccessRequest::SetPassword { user, .. } => {
                let covers_shares = self.holds_all(sender, |ability| match ability {
                    Ability::Document { collection, key, level } => self.is_shared(user, collection, key, level),
                    Ability::Permission(_) => Known::No,
                });
                self.manages_user(sender, user) & covers_shares
            }
            AccessRequest::SetMembership { user, .. }
            | AccessRequest::SetRoles { user, .. }
            | AccessRequest::SetActive { user, .. }
            | AccessRequest::EndSessions { user }
            | AccessRequest::Delete { record: Record::User(user) } => self.manages_user(sender, user),

            AccessRequest::SetPermission { role, permission, on: true } => {
                self.manages_role(sender, role) & self.has(sender, Ability::Permission(permission))
            }
            AccessRequest::SetGrant { of: Record::Role(role), ref grant, on: true } => {
                self.manages_role(sender, role) & self.holds_all(sender, |ability| can_give(grant, ability).into())
            }
            AccessRequest::SetPermission { role, .. }
            | AccessRequest::SetGrant { of: Record::Role(role), .. }
            | AccessRequest::SetGrants { of: Record::Role(role), .. }
            | AccessRequest::Delete { record: Record::Role(role) } => self.manages_role(sender, role),
            _ => Known::Yes,
        }
    }

    fn manages_user(&self, sender: usize, user: usize) -> Known {
        let exists = self.is_on(&Flag::Exists(Record::User(user)));
        let covers = self.holds_all(sender, |ability| exists & self.has(user, ability));
        self.has(sender, Ability::Permission(Capability::ManageUsers)) & covers
    }

    fn manages_role(&self, sender: usize, role: usize) -> Known {
        let covers =
            self.holds_all(sender, |ability| Known::any((0..USERS).map(|user| self.gives(role, user, ability))));
        self.has(sender, Ability::Permission(Capability::ManageRoles)) & covers
    }

    /// Whether the sender's roles give all that `is_needed` selects.
    fn holds_all(&self, sender: usize, is_needed: impl Fn(Ability<'_>) -> Known) -> Known {
        let mut abilities = Capability::ALL.map(Ability::Permission).to_vec();
        for (collection, key) in DESKS.into_iter().flat_map(|desk| KEYS.map(|key| (desk, key))) {
            abilities.extend([Level::Read, Level::Write].map(|level| Ability::Document { collection, key, level }));
        }
        Known::all(abilities.into_iter().map(|ability| is_needed(ability).implies(self.has(sender, ability))))
    }
}

fn ends_other_sessions(request: &AccessRequest, of: usize) -> bool {
    matches!(*request, AccessRequest::SetPassword { user, .. } | AccessRequest::EndSessions { user } if user == of)
}

/// Whether a role with this grant gives the ability to any user.
fn can_give(grant: &Grant, ability: Ability<'_>) -> bool {
    let Ability::Document { collection, key, level } = ability else { return false };
    (grant.writes || level == Level::Read)
        && (0..USERS).any(|user| Area::of(grant).for_user(user).covers(collection, key))
}
