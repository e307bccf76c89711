//! Draws the [workload of access](crate::swarm::scenario::access). Chances are per mille.
//!
//! A run has a few *rounds*. Most begin with a partition, in which one server of each side changes rights. The rest of
//! a round lets the servers get in sync, and ends with each credential trying its rights. So the checker can usually tell
//! which changes a server knows.
//!
//! Most changes concern the same user, role, token and share, so that concurrent ones meet.

use crate::draw::Draw;
use crate::scenario::{Fault, FaultKind};
use crate::swarm::scenario::access::{
    AccessRequest, Capability, DESKS, GROUPS, KEYS, Record, Route, TokenScope, USERS,
};
use crate::swarm::scenario::{Grant, SET_UP_MS, Step, Swarm, Verb};

/// A server has answered a request after this time.
const PAUSE_MS: u64 = 70;
/// The time for the first rights, and for their way to all servers.
const FIRST_RIGHTS_MS: u64 = 4_000;
const ROUND_MS: u64 = 7_500;
const PARTITION_MS: u64 = 1_700;
/// Such a partition suffices for a force-leave and a trim.
const LONG_PARTITION_MS: u64 = 6_000;
/// The servers are in sync again this long after a short partition.
const IN_SYNC_AFTER_MS: u64 = 1_800;
/// The last tries of a round begin this long before its end.
const SWEEP_MS: u64 = 1_900;
/// User 0 may get its first rights back this long before the end of a round.
const RESTORE_MS: u64 = 1_300;
/// The user and the role that have the permissions of a manager.
const MANAGER: usize = 2;
const PATTERNS: [&str; 4] = ["desk.a", "desk.a", "desk.*", "*"];
const PREFIXES: [&str; 5] = ["", "{user_id}:", "{user_id}:", "team:", "team:a"];
const ROUTES: [Route; 10] = [
    Route::List,
    Route::Pages,
    Route::Bulk,
    Route::Bulk,
    Route::Bulk,
    Route::Query,
    Route::Get,
    Route::Patch,
    Route::FirstVersion,
    Route::History,
];

/// A kind of change.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Kind {
    Role,
    AllRoles,
    Group,
    Active,
    Permission,
    Grant,
    AllGrants,
    TokenGrant,
    Scopes,
    Token,
    Share,
    Unshare,
    LogIn,
    LogOut,
    EndSessions,
    Password,
    Rename,
    Delete,
}

/// The kinds of change that concern each other.
const THEMES: [&[Kind]; 5] = [
    &[Kind::Role, Kind::AllRoles, Kind::Permission, Kind::Grant, Kind::AllGrants],
    &[Kind::Share, Kind::Share, Kind::Unshare, Kind::Unshare, Kind::Group, Kind::Grant, Kind::Active, Kind::Role],
    &[Kind::LogIn, Kind::LogIn, Kind::LogOut, Kind::EndSessions, Kind::Active, Kind::Password],
    &[Kind::Password, Kind::Password, Kind::Password, Kind::LogIn],
    &[Kind::Token, Kind::TokenGrant, Kind::Scopes, Kind::Active, Kind::Grant],
];

/// The pairs of changes that have a rule for their merge. In most rounds, the sides of the partition make one of each.
const CONTESTS: [[Kind; 2]; 23] = [
    [Kind::Role, Kind::Role],
    [Kind::Role, Kind::AllRoles],
    [Kind::Group, Kind::Group],
    [Kind::Permission, Kind::Permission],
    [Kind::Grant, Kind::Grant],
    [Kind::Grant, Kind::Grant],
    [Kind::Grant, Kind::AllGrants],
    [Kind::AllGrants, Kind::AllGrants],
    [Kind::Share, Kind::Share],
    [Kind::Share, Kind::Unshare],
    [Kind::Share, Kind::Unshare],
    [Kind::Share, Kind::Grant],
    [Kind::Active, Kind::Active],
    [Kind::Active, Kind::LogIn],
    [Kind::EndSessions, Kind::LogIn],
    [Kind::Password, Kind::Password],
    [Kind::Password, Kind::LogIn],
    [Kind::Token, Kind::Scopes],
    [Kind::Token, Kind::TokenGrant],
    [Kind::Scopes, Kind::Scopes],
    [Kind::TokenGrant, Kind::TokenGrant],
    [Kind::Delete, Kind::Rename],
    [Kind::Delete, Kind::Role],
];

/// How long this many rounds take, from the start of the run.
pub(super) const fn duration_ms(rounds: u64) -> u64 {
    SET_UP_MS + FIRST_RIGHTS_MS + rounds * ROUND_MS
}

/// Adds as many rounds as the scenario has time for.
pub(super) fn add(swarm: &mut Swarm) {
    let mut generator = Generator::new(swarm.scenario.seed);
    generator.add_first_rights(swarm.first_server());

    if swarm.scenario.bounds.force_leave_after_ms.is_some() {
        generator.partition_ms = LONG_PARTITION_MS;
    }

    let servers: Vec<usize> = swarm.servers().collect();
    for begins_ms in (0..).map(duration_ms).take_while(|at_ms| at_ms + ROUND_MS <= swarm.scenario.quiet_at_ms) {
        swarm.scenario.faults.extend(generator.add_round(&servers, begins_ms));
    }
    swarm.steps.extend(generator.steps);
}

struct Generator {
    draw: Draw,
    kinds: Vec<Kind>,
    /// The documents that grants name. Their access is drawn anew each time.
    grants: [Grant; 2],
    permission: Capability,
    /// How often the manager sends a change, in place of the admin token.
    manager_per_mille: u64,
    /// User 0 has the permission to manage users, and invites guests.
    invites: bool,
    partition_ms: u64,
    /// When the round began, if it is one of [`CONTESTS`].
    contest_ms: Option<u64>,
    /// The time and the server of the next step.
    at_ms: u64,
    node: usize,
    /// The last password of each user that a step has asked this side of the partition for.
    passwords: [u32; USERS],
    steps: Vec<Step>,
}

impl Generator {
    fn new(seed: u64) -> Self {
        let mut draw = Draw::new(seed, "swarm access");
        let theme = *draw.pick(&THEMES);
        let mut kinds: Vec<Kind> = theme.iter().flat_map(|kind| [*kind].repeat(draw.index(3))).collect();
        let other_theme = *draw.pick(&THEMES);
        kinds.extend([*draw.pick(other_theme), Kind::Rename]);
        if draw.chance(450) {
            kinds.push(Kind::Delete);
        }

        let mut grants = [(); 2].map(|()| Grant {
            writes: true,
            shares: true,
            pattern: (*draw.pick(&PATTERNS)).to_owned(),
            prefix: (*draw.pick(&PREFIXES)).to_owned(),
        });
        if draw.chance(500) {
            grants[1].pattern = grants[0].pattern.clone();
        }
        let invites = draw.chance(250);
        let permission = *draw.pick(&Capability::ALL);
        let manager_per_mille = *draw.pick(&[0, 0, 600]);
        Self {
            draw,
            kinds,
            grants,
            permission,
            manager_per_mille,
            invites,
            partition_ms: PARTITION_MS,
            contest_ms: None,
            at_ms: SET_UP_MS,
            node: 0,
            passwords: [0; USERS],
            steps: Vec::new(),
        }
    }

    /// Gives each user its own role and a session. User 0 gets rights to lose, and user 1 can receive its shares.
    fn add_first_rights(&mut self, server: usize) {
        self.node = server;
        for user in 0..USERS {
            self.push(None, AccessRequest::SetMembership { user, of: Record::Role(user), on: true });
            self.push(None, AccessRequest::LogIn { user, password: 0 });
        }
        self.push(None, AccessRequest::SetMembership { user: 1, of: Record::Group(0), on: true });
        self.push(None, AccessRequest::SetGrant { of: Record::Role(0), grant: self.grants[0].clone(), on: true });
        if self.draw.chance(400) {
            self.push(None, AccessRequest::SetGrant { of: Record::Role(0), grant: self.grants[1].clone(), on: true });
        }

        if self.manager_per_mille > 0 {
            for permission in Capability::ALL {
                let is_to_manage = matches!(permission, Capability::ManageUsers | Capability::ManageRoles);
                let on = self.draw.chance(if is_to_manage { 800 } else { 400 });
                self.push(None, AccessRequest::SetPermission { role: MANAGER, permission, on });
            }
            let grant = self.grant();
            self.push(None, AccessRequest::SetGrant { of: Record::Role(MANAGER), grant, on: true });
        }

        self.create_token(0);
        self.create_token(0);
        self.share(0);
        if self.invites {
            self.push(None, AccessRequest::SetPermission { role: 0, permission: Capability::ManageUsers, on: true });
            self.push_as(0, AccessRequest::Invite {});
        }
        for _ in 0..self.draw.between(0, 4) {
            let kind = *self.draw.pick(&self.kinds);
            self.add_change(kind);
        }
    }

    /// Returns the faults of the round.
    fn add_round(&mut self, servers: &[usize], begins_ms: u64) -> Vec<Fault> {
        self.at_ms = begins_ms;
        for _ in 0..self.draw.between(1, 4) {
            self.node = *self.draw.pick(servers);
            self.add_try(Route::Feed);
        }

        let contests: Vec<[Kind; 2]> =
            (0..*self.draw.pick(&[0, 1, 2, 2, 3])).map(|_| *self.draw.pick(&CONTESTS)).collect();
        self.contest_ms = (!contests.is_empty()).then_some(begins_ms);
        let mut writers = servers.to_vec();
        self.draw.shuffle(&mut writers);
        writers.truncate(if contests.is_empty() { *self.draw.pick(&[1, 1, 2, 3]) } else { 3 });
        let mut faults = Vec::new();
        for &writer in &writers[1..] {
            let right = servers.iter().copied().filter(|server| *server != writer).collect();
            let partition = FaultKind::Partition { left: vec![writer], right, one_way: false };
            faults.push(Fault::new(begins_ms, Some(self.partition_ms), partition));
        }

        let earlier = self.passwords;
        for (side, writer) in writers.into_iter().enumerate() {
            self.passwords = earlier;
            self.node = writer;
            self.at_ms = begins_ms + 3 * PAUSE_MS;
            self.add_changes(contests.iter().map(|kinds| kinds[side % 2]).collect());
        }

        // A later change builds on what the merge has left.
        let in_sync_ms = begins_ms + PARTITION_MS + IN_SYNC_AFTER_MS;
        if let Some(kinds) = contests.first().filter(|_| self.draw.chance(400)) {
            self.at_ms = in_sync_ms;
            let kind = *self.draw.pick(&[kinds[0], kinds[1], Kind::Rename]);
            self.add_change(kind);
        }

        // A restart loads the rights from the disk.
        if self.draw.chance(350) {
            let crash = FaultKind::Crash { node: *self.draw.pick(servers), power: self.draw.chance(500), moves: false };
            faults.push(Fault::new(self.draw.between(begins_ms + PARTITION_MS, in_sync_ms + 500), Some(100), crash));
        }
        self.contest_ms = None;
        self.add_sweep(servers, begins_ms + ROUND_MS - SWEEP_MS);
        if self.draw.chance(600) {
            self.at_ms = begins_ms + ROUND_MS - RESTORE_MS;
            self.restore_rights();
        }
        faults
    }

    /// Makes these changes, some of them twice, or else a few of the seed's own kinds. A try follows each.
    fn add_changes(&mut self, mut kinds: Vec<Kind>) {
        if kinds.is_empty() {
            kinds.extend((0..self.draw.between(1, 6)).map(|_| *self.draw.pick(&self.kinds)));
        } else if self.draw.chance(300) {
            kinds.push(*self.draw.pick(&kinds));
        }

        for kind in kinds {
            self.add_change(kind);
            let route = *self.draw.pick(&ROUTES);
            self.add_try(route);
        }
    }

    /// A user without any right would hide the mistakes of later rounds.
    fn restore_rights(&mut self) {
        self.push(None, AccessRequest::SetActive { user: 0, on: true });
        self.push(None, AccessRequest::SetMembership { user: 0, of: Record::Role(0), on: true });
        self.push(None, AccessRequest::SetGrant { of: Record::Role(0), grant: self.grants[0].clone(), on: true });
        self.push(None, AccessRequest::LogIn { user: 0, password: self.passwords[0] });
    }

    /// Lets the users log in and try their rights. These requests change no right, so they can overlap.
    fn add_sweep(&mut self, servers: &[usize], begins_ms: u64) {
        self.at_ms = begins_ms;
        self.node = *self.draw.pick(servers);
        let passwords =
            if self.earlier(is_password_change).is_some() { vec![0, 1, 2] } else { vec![self.passwords[0]] };
        for password in passwords {
            self.push(None, AccessRequest::LogIn { user: 0, password });
        }

        if self.invites {
            self.use_invitation();
        }

        // These credentials try all documents of the usual desk. The others try random routes.
        let tries_ms = self.at_ms + PAUSE_MS;
        let tokens = self.steps.iter().filter(|step| step.access.as_ref().is_some_and(is_token)).take(2);
        let tokens: Vec<Option<u32>> = tokens.map(|step| Some(step.mark)).collect();
        for &server in servers {
            self.node = server;
            for credential in [self.session(0), self.session(1)].into_iter().chain(tokens.iter().copied()) {
                for route in [Route::List, Route::Bulk] {
                    self.at_ms = tries_ms;
                    self.push(credential, AccessRequest::Try { route, desk: 0, key: 0 });
                }
            }
            for _ in 0..3 {
                let route = *self.draw.pick(&ROUTES);
                self.add_try(route);
            }
        }
    }

    fn add_change(&mut self, kind: Kind) {
        let user = self.usual_number();
        let role = self.usual_number();
        let on = self.draw.chance(550);
        let request = match kind {
            Kind::Role => AccessRequest::SetMembership { user, of: Record::Role(role), on },
            Kind::AllRoles => {
                AccessRequest::SetRoles { user, roles: (0..2).filter(|_| self.draw.chance(500)).collect() }
            }
            Kind::Group => AccessRequest::SetMembership { user: 1, of: Record::Group(role % GROUPS), on },
            Kind::Active => AccessRequest::SetActive { user, on: self.draw.chance(650) },
            Kind::Permission => AccessRequest::SetPermission { role, permission: self.permission, on },
            Kind::Grant => {
                AccessRequest::SetGrant { of: Record::Role(role), grant: self.grant(), on: self.draw.chance(750) }
            }
            Kind::AllGrants => AccessRequest::SetGrants { of: Record::Role(role), grants: self.grant_list(true) },
            Kind::LogIn => return self.push(None, AccessRequest::LogIn { user, password: self.passwords[user] }),
            Kind::LogOut => return self.push_as(user, AccessRequest::LogOut {}),
            Kind::EndSessions if self.draw.chance(400) => {
                return self.push_as(user, AccessRequest::EndSessions { user });
            }
            Kind::EndSessions => AccessRequest::EndSessions { user },
            Kind::Password => return self.change_password(),
            Kind::Token if on && self.contest_ms.is_none() => return self.create_token(user),
            Kind::Token | Kind::TokenGrant | Kind::Scopes => return self.change_token(kind),
            Kind::Share => return self.share(user),
            Kind::Unshare => {
                let Some(share) = self.earlier(is_share) else { return };
                AccessRequest::Delete { record: Record::Share(share.mark) }
            }
            Kind::Rename => AccessRequest::Rename { record: self.record() },
            Kind::Delete => AccessRequest::Delete { record: self.record() },
        };
        self.push_as_manager(request);
    }

    /// Also creates the invitation for the next round.
    fn use_invitation(&mut self) {
        if let Some(Step { mark: invitation, .. }) = self.earlier(|request| *request == AccessRequest::Invite {}) {
            if self.draw.chance(200) {
                self.push(None, AccessRequest::Delete { record: Record::Invitation(invitation) });
            }
            self.push(None, AccessRequest::SignUp { invitation });
        }
        self.push_as(0, AccessRequest::Invite {});
    }

    fn change_password(&mut self) {
        let password = u32::try_from(self.draw.index(3)).expect("it is small");
        let present = std::mem::replace(&mut self.passwords[0], password);
        let request = AccessRequest::SetPassword { user: 0, password, present };
        if self.draw.chance(600) {
            self.push(None, AccessRequest::LogIn { user: 0, password: present });
            self.push(self.steps.last().map(|login| login.mark), request);
        } else {
            self.push_as_manager(request);
        }
    }

    fn create_token(&mut self, user: usize) {
        let scopes = if self.draw.chance(400) { self.scopes() } else { Vec::new() };
        let grants = self.draw.chance(500).then(|| self.grant_list(false));
        self.push_as(user, AccessRequest::CreateToken { scopes, grants });
    }

    fn change_token(&mut self, kind: Kind) {
        let has_grants =
            |request: &AccessRequest| matches!(request, AccessRequest::CreateToken { grants: Some(_), .. });
        let Some(token) = self.earlier(if kind == Kind::TokenGrant { has_grants } else { is_token }) else { return };

        let record = Record::Token(token.mark);
        let request = match self.draw.index(3) {
            _ if kind == Kind::Token => return self.push_as_manager(AccessRequest::Delete { record }),
            0 => AccessRequest::Rename { record },
            _ if kind == Kind::Scopes => AccessRequest::SetScopes { token: token.mark, scopes: self.scopes() },
            1 => AccessRequest::SetGrants { of: record, grants: self.grant_list(false) },
            _ => {
                let grant = Grant { shares: false, ..self.grant() };
                AccessRequest::SetGrant { of: record, grant, on: self.draw.chance(600) }
            }
        };
        self.push_as(0, request);
    }

    /// The giver tries to share the documents of the usual grants, whether it may or not.
    fn share(&mut self, giver: usize) {
        let mut with = *self.draw.pick(&[
            Record::User(1),
            Record::User(1),
            Record::Group(0),
            Record::Group(0),
            Record::User(MANAGER),
        ]);
        let mut grant = Grant { shares: false, pattern: DESKS[0].to_owned(), ..self.grant() };

        // A contest concerns the share that its revocations name.
        if self.contest_ms.is_some()
            && let Some(Step { access: Some(AccessRequest::Share { with: receiver, grant: shared }), .. }) =
                self.earlier(is_share)
        {
            with = receiver;
            grant.prefix = shared.prefix;
        }
        self.push_as(giver, AccessRequest::Share { with, grant });
    }

    fn add_try(&mut self, route: Route) {
        let is_credential = |request: &AccessRequest| {
            matches!(request, AccessRequest::LogIn { .. } | AccessRequest::CreateToken { .. })
        };
        let credential = if self.draw.chance(if route == Route::Feed { 750 } else { 500 }) {
            let user = self.draw.index(2);
            self.session(user)
        } else {
            self.earlier(is_credential).map(|step| step.mark)
        };

        let desk = usize::from(self.draw.chance(120));
        let request = AccessRequest::Try { route, desk, key: self.draw.index(KEYS.len()) };
        let tries_permission = self.permission == Capability::ViewCluster && self.draw.chance(400);
        self.push(credential, if tries_permission { AccessRequest::ViewCluster {} } else { request });
    }

    /// The number of a user or role.
    fn usual_number(&mut self) -> usize {
        if self.contest_ms.is_some() { 0 } else { *self.draw.pick(&[0, 0, 0, 0, 0, 0, 1, 1, MANAGER]) }
    }

    fn record(&mut self) -> Record {
        let number = self.usual_number();
        *self.draw.pick(&[Record::User(number), Record::Role(number), Record::Role(number), Record::Group(0)])
    }

    fn grant(&mut self) -> Grant {
        let usual = &self.grants[usize::from(self.draw.chance(250))];
        Grant { writes: self.draw.chance(600), shares: self.draw.chance(700), ..usual.clone() }
    }

    /// Up to two grants for different documents.
    fn grant_list(&mut self, may_share: bool) -> Vec<Grant> {
        let mut grants: Vec<Grant> = (0..*self.draw.pick(&[0, 1, 1, 2, 2])).map(|_| self.grant()).collect();
        if let Some(first) = grants.first_mut().filter(|_| self.draw.chance(300)) {
            first.prefix.clone_from(&self.grants[1].prefix);
        }
        grants.dedup_by(|one, other| (&one.pattern, &one.prefix) == (&other.pattern, &other.prefix));
        grants.into_iter().map(|grant| Grant { shares: grant.shares && may_share, ..grant }).collect()
    }

    fn scopes(&mut self) -> Vec<TokenScope> {
        TokenScope::ALL.into_iter().filter(|_| self.draw.chance(450)).collect()
    }

    /// A random earlier step with such a request. In a contest, it is the last one before the partition.
    fn earlier(&mut self, is_wanted: fn(&AccessRequest) -> bool) -> Option<Step> {
        let wanted: Vec<&Step> = self.steps.iter().filter(|step| step.access.as_ref().is_some_and(is_wanted)).collect();
        if let Some(begins_ms) = self.contest_ms {
            return wanted.into_iter().rfind(|step| step.at_ms < begins_ms).cloned();
        }
        (!wanted.is_empty()).then(|| wanted[self.draw.index(wanted.len())].clone())
    }

    /// The user's latest session that this server probably knows, and that has the right password.
    fn session(&self, user: usize) -> Option<u32> {
        let login = Some(AccessRequest::LogIn { user, password: self.passwords[user] });
        let is_known = |step: &&Step| step.node == self.node || step.at_ms + PARTITION_MS < self.at_ms;
        let mut logins = self.steps.iter().filter(|step| step.access == login && step.at_ms < self.at_ms);
        logins.clone().rfind(is_known).or_else(|| logins.next()).map(|step| step.mark)
    }

    fn push_as_manager(&mut self, request: AccessRequest) {
        if self.draw.chance(self.manager_per_mille) {
            // Other users and tokens try it too.
            let sender = *self.draw.pick(&[MANAGER, MANAGER, MANAGER, 0]);
            self.push_as(sender, request);
        } else {
            self.push(None, request);
        }
    }

    fn push_as(&mut self, user: usize, request: AccessRequest) {
        let token = self.earlier(is_token);
        let credential = if self.draw.chance(80) { token.map(|step| step.mark) } else { self.session(user) };
        if credential.is_some() {
            self.push(credential, request);
        }
    }

    fn push(&mut self, credential: Option<u32>, request: AccessRequest) {
        let mark = u32::try_from(self.steps.len()).expect("a run has few steps");
        self.steps.push(Step {
            mark,
            credential,
            access: Some(request),
            ..Step::new(self.at_ms, self.node, Verb::Access)
        });
        self.at_ms += PAUSE_MS;
    }
}

const fn is_token(request: &AccessRequest) -> bool {
    matches!(request, AccessRequest::CreateToken { .. })
}

const fn is_share(request: &AccessRequest) -> bool {
    matches!(request, AccessRequest::Share { .. })
}

const fn is_password_change(request: &AccessRequest) -> bool {
    matches!(request, AccessRequest::SetPassword { .. })
}
