//! One leaf's session on the *hub*, which is the cluster server's end of the leaf protocol.
//!
//! ```text
//! leaf                           hub
//! Hello + Greeting       ->               the API token, and the collections to sync
//!                        <-      Grant    the user's rights; again whenever they change
//! Request                ->               one at a time; first a Report, in which the leaf describes itself
//!                        <-      Response
//!                        <-      Changed  an announcement of changed documents; at most one after each request
//!                        <-      Denied   why the session ends
//! ```
//!
//! An [`Addendum`] extends a message of the hub with data that release 4847fd2 (0.1.0) ignores. The first is the
//! *welcome*. A denial can make the leaf *sign out*, which removes the cluster's data from it. The *roster* is the
//! replicated list of leaves, and a *run* is one start of a process.
//!
//! Rights are checked concurrently with requests, so a stalled leaf cannot delay its revocation.

use std::borrow::Cow;
use std::collections::BTreeSet;
use std::convert::Infallible;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use knot_engine::documents::{Actor, CHANGE_BYTES_MAX, DocumentId, Scope};
use knot_engine::membership::Status;
use knot_engine::{Boot, ClusterId, NodeId};
use knot_node::handle::ServerEngine;
use tokio::sync::watch;
use tokio::time::{Instant, timeout, timeout_at};

use super::HubParts;
use super::budget::{Budget, Budgets};
use super::documents::{Documents, Requester, Served, is_complete};
use super::feed::Feed;
use super::records::{self, Records};
use crate::accounts::authentication::leaf_tokens::{LeafAccess, LeafTokens};
use crate::accounts::authentication::logins::Logins;
use crate::accounts::store::IndexedStore;
use crate::accounts::{Access, AccountError, Coverage, Grants, LoginFrom, PASSWORD_BYTES_MAX, Refusal, Secret};
use crate::audit::AuditLog;
use crate::clock::Clock;
use crate::defects::planted;
use crate::leaves::link::{Link, decode_extended, malformed, timed_out};
use crate::leaves::roster::{Leaf, Report, RosterEntry};
use crate::leaves::selection::SyncSet;
use crate::leaves::status::{Login, LoginError, NOT_SYNCED, Problem};
use crate::leaves::wire::{
    Addendum, BATCH_MAX, Bucket, Contents, DroppedCreations, FromHub, Grant, Greeting, Hello, PADDING, Request,
    Response, VERSION, WINDOW_BYTES,
};

/// Leaves room for a window, one more change, and the names of the documents.
const REQUEST_BYTES_MAX: usize = 2 * WINDOW_BYTES + CHANGE_BYTES_MAX;
const HELLO_BYTES_MAX: usize = 8 << 10;
const HELLO_TIMEOUT: Duration = Duration::from_secs(10);
/// A connection without a hello is closed after this many newer connections.
const HANDSHAKES_MAX: u64 = 1_024;
const DENIAL_TIMEOUT: Duration = Duration::from_millis(500);
/// How often a session records the token's use and the last contact.
const REFRESH_INTERVAL: Duration = Duration::from_secs(15 * 60);
/// A comparison runs on the async runtime, so it must be brief.
const COMPARE_TIME_MAX: Duration = Duration::from_millis(5);
const SERVERS_MAX: usize = 16;
/// These costs are charged to the budget, beside the measured time.
const REQUEST_COST: Duration = Duration::from_micros(250);
const WRITE_COST: Duration = Duration::from_micros(500);
const ACCOUNT_COST: Duration = Duration::from_millis(50);
const BYTE_COST_NS: u64 = 50;

/// What all sessions share.
#[derive(Debug)]
pub(super) struct Services {
    pub(super) store: Arc<IndexedStore>,
    pub(super) feed: Feed,
    pub(super) budgets: Budgets,
    clock: Arc<Clock>,
    audit: AuditLog,
    logins: Arc<Logins>,
    leaf_tokens: Arc<LeafTokens>,
    documents: Documents,
    records: Records,
    /// Counts all connections so far.
    connections: watch::Sender<u64>,
    allows_leaves: bool,
}

/// The session of an admitted leaf.
struct HubSession<'a> {
    hub: &'a Services,
    /// The leaf with its rights at the hello. Requests use [`HubSession::requester`] instead.
    by: Requester,
    from: IpAddr,
    roster_entry: RosterEntry,
    budget: Budget,
    rights: watch::Sender<Rights>,
    /// `None` for a leaf of release 4847fd2.
    welcome: Option<Addendum>,
}

/// A leaf's rights, as of their last check.
#[derive(Clone, PartialEq, Eq)]
struct Rights {
    grant: Grant,
    readable: Coverage,
    token_grants: Option<Grants>,
}

/// The state of a session that its requests change.
struct Conversation {
    /// What the leaf has been told.
    rights: Rights,
    /// The URLs for failover that the leaf has been told.
    servers: Vec<String>,
    /// Whether the leaf has sent a report. Until then it may only ping.
    has_reported: bool,
    report: Report,
    /// Whether the report must be written to the list of leaves, once the budget allows that.
    is_report_due: bool,
    /// What follows the next response.
    addendum: Option<Addendum>,
    /// Whether the session has ever exceeded its budget.
    is_throttled: bool,
}

/// Why a session ends, and what helps the leaf to tell whether the cluster was restored from a backup.
struct Denial {
    problem: Problem,
    /// See [`Greeting::token_actor`].
    token_actor: Option<Vec<u8>>,
    /// See [`Addendum::PushLost`].
    is_push_lost: bool,
}

impl Conversation {
    fn new(rights: Rights) -> Self {
        Self {
            rights,
            servers: Vec::new(),
            has_reported: false,
            report: Report::default(),
            is_report_due: false,
            addendum: None,
            is_throttled: false,
        }
    }
}

impl Denial {
    fn new(problem: Problem) -> Self {
        Self { problem, token_actor: None, is_push_lost: false }
    }
}

impl Services {
    pub(super) fn new(parts: HubParts, allows_leaves: bool) -> Self {
        let HubParts { store, clock, audit, logins, leaf_tokens, writer, .. } = parts;
        Self {
            documents: Documents::new(store.handle().clone(), writer),
            store,
            clock,
            audit,
            logins,
            leaf_tokens,
            feed: Feed::default(),
            budgets: Budgets::new(),
            records: Records::default(),
            connections: watch::Sender::default(),
            allows_leaves,
        }
    }

    /// Serves one connection, from its hello to the denial with which every session ends.
    pub(super) async fn serve(&self, mut link: Link, from: IpAddr) {
        let (hello, greeting) = match Box::pin(self.receive_hello(&mut link)).await {
            Ok(received) => received,
            Err(problem) => return self.deny(link, Denial::new(problem)).await,
        };

        let node = NodeId::of_public(&hello.public);
        let token_id = Secret::new(&hello.token.0).digest();
        let session = match Box::pin(self.accept(hello, greeting.as_ref(), from)).await {
            Ok(session) => session,
            Err(problem) => {
                let denial = Box::pin(self.denial_of_hello(problem, greeting, node, &token_id)).await;
                return self.deny(link, denial).await;
            }
        };

        link.has_progress = greeting.is_some();
        let Err(problem) = tokio::select! {
            biased;
            ended = session.follow_rights() => ended,
            ended = session.converse(&mut link) => ended,
        };

        if matches!(problem, Problem::Protocol(_)) {
            session.audit_refusal(&format!("caused a {problem}")).await;
        }
        self.deny(link, Denial::new(problem)).await;
        session.roster_entry.note_end().await;
    }

    async fn receive_hello(&self, link: &mut Link) -> Result<(Hello, Option<Greeting>), Problem> {
        self.connections.send_modify(|count| *count += 1);
        let last = *self.connections.borrow() + HANDSHAKES_MAX;
        let mut connections = self.connections.subscribe();

        let bytes = tokio::select! {
            biased;
            bytes = timeout(HELLO_TIMEOUT, link.receive_bytes(HELLO_BYTES_MAX)) => bytes.map_err(|_| timed_out())??,
            _ = connections.wait_for(|count| *count >= last) => return Err(Problem::Busy),
        };
        decode_extended(&bytes)
    }

    /// Checks that this server serves leaves now, and speaks this version of the protocol.
    async fn ensure_serving(&self, version: u16) -> Result<(), Problem> {
        if !self.allows_leaves {
            return Err(Problem::Disabled);
        }
        if version != VERSION {
            return Err(Problem::Version);
        }

        // The leaf would take this server's gaps and outdated rights for the cluster's.
        if self.store.handle().query(|engine, now| engine.is_returning() || engine.is_catching_up(now)).await? {
            return Err(Problem::Unreachable(NOT_SYNCED.to_owned()));
        }
        Ok(())
    }

    /// Admits a leaf whose token is valid, and whose user has room for another session.
    async fn accept(&self, hello: Hello, greeting: Option<&Greeting>, from: IpAddr) -> Result<HubSession<'_>, Problem> {
        self.ensure_serving(hello.version).await?;
        let access = self.leaf_tokens.access(&Secret::new(hello.token.0).digest()).await??;
        let budget = self.budgets.admit(&access.token.user).ok_or(Problem::Busy)?;

        // A hello counts as work, so a user who keeps reconnecting is slowed down.
        drop(budget.turn().await);
        budget.charge(ACCOUNT_COST);

        let node = NodeId::of_public(&hello.public);
        let query = move |engine: &ServerEngine, _| {
            (engine.cluster(), engine.me().record.clone(), engine.member(&node).is_some(), live_runs(engine))
        };
        let (cluster, me, is_member, runs) = self.store.handle().query(query).await?;
        let rights = self.rights(cluster, &access, greeting.is_some());
        let readable = rights.readable.clone();

        let leaf = Leaf {
            id: node.to_string(),
            user_id: access.token.user,
            token_id: access.token.id,
            token_name: access.token.name,
            server: me.name.clone(),
            address: from.to_string(),
            connected_at: self.clock.now(),
            ..Leaf::default()
        };

        let mut welcome = None;
        if greeting.is_some() {
            let token_actor = self.documents.token_actor(&leaf.token_id, node).await?;
            let is_push_lost = !readable.is_all() && self.is_push_lost(greeting, node, &budget).await?;
            welcome = Some(Addendum::Welcome {
                token_actor,
                url: me.url.clone(),
                is_push_lost,
                runs,
                readable: readable.clone(),
            });
        }

        let session = format!("{}.{}", me.boot, self.store.fresh_id());
        let run = greeting.map(|greeting| greeting.run.as_str());
        let selection = Arc::new(hello.collections);
        let roster_entry = RosterEntry::new(&self.store, &self.clock, leaf, session, run, selection.clone());
        let by = Requester { access: access.documents, readable, node, selection };
        let session =
            HubSession { hub: self, by, from, roster_entry, budget, rights: watch::Sender::new(rights), welcome };

        if is_member {
            session.audit_refusal("claimed the identity of a member").await;
            return Err(Problem::Protocol("the leaf has the node key of a member".to_owned()));
        }
        Ok(session)
    }

    fn rights(&self, cluster: ClusterId, access: &LeafAccess, knows_grants: bool) -> Rights {
        let readable = syncable_documents(&access.documents, knows_grants);
        let grant = Grant {
            cluster,
            user: access.token.user.clone(),
            username: access.documents.caller().actor().0.to_owned(),
            password_mark: access.password_mark.clone(),
            may_read: !readable.is_empty(),
            records: records::sum(&self.records.visible_to(&self.store.directory(), &access.token.user)),
        };
        Rights { grant, readable, token_grants: access.token_grants.clone() }
    }

    /// Whether this server lacks the last change that the cluster has confirmed to the leaf.
    async fn is_push_lost(&self, greeting: Option<&Greeting>, node: NodeId, budget: &Budget) -> Result<bool, Problem> {
        let Some(push) = greeting.and_then(|greeting| greeting.last_push.as_ref()) else { return Ok(false) };
        push.id.check().map_err(malformed)?;

        let _turn = budget.turn().await;
        let began = Instant::now();
        let is_lost = self.documents.lacks(push, node).await?;
        budget.charge(ACCOUNT_COST + began.elapsed());
        Ok(is_lost)
    }

    /// Completes the denial of a hello. A restore can bring back an earlier deactivation, expiry or scope, and the leaf
    /// must know of the restore before it signs out.
    async fn denial_of_hello(
        &self,
        problem: Problem,
        greeting: Option<Greeting>,
        node: NodeId,
        token_id: &str,
    ) -> Denial {
        use Problem::{TokenExpired, TokenRevoked, TokenScope, UserInactive};
        let is_push_lost = if matches!(problem, UserInactive | TokenExpired | TokenRevoked | TokenScope) {
            // The denial does not name the user, so the token has a budget of its own.
            match self.budgets.admit(token_id) {
                Some(budget) => self.is_push_lost(greeting.as_ref(), node, &budget).await,
                None => Err(Problem::Busy),
            }
        } else {
            Ok(false)
        };

        match is_push_lost {
            Ok(is_push_lost) => {
                Denial { problem, token_actor: greeting.and_then(|greeting| greeting.token_actor), is_push_lost }
            }
            Err(problem) => Denial::new(problem),
        }
    }

    /// Tells the leaf why its session ends, and whether it must sign out.
    async fn deny(&self, mut link: Link, Denial { problem, token_actor, is_push_lost }: Denial) {
        use Problem::{TokenDeleted, TokenExpired, TokenRevoked, TokenScope, TokenUnknown, TokenUnused, UserInactive};
        tracing::debug!(%problem, "a leaf session ended");

        let query = |engine: &ServerEngine, _| {
            let is_purged = token_actor.map(|actor| engine.is_purged(&Scope::Global, &Actor(actor.into())));
            (engine.cluster(), is_complete(engine), is_purged)
        };
        let Ok((cluster, is_complete, is_purged)) = self.store.handle().query(query).await else { return };
        // If the cluster has purged an author of the token's document, it has deleted the token and not lost it.
        let problem = if problem == TokenUnknown && is_purged == Some(true) { TokenDeleted } else { problem };

        // A sign-out removes the leaf's data, so an unknown token causes one only if no other server can know it. A new
        // server knows no members yet and would count as complete, but it has no users.
        let has_users = self.store.directory().users().len() > 0;
        let signs_out =
            matches!(problem, TokenDeleted | TokenRevoked | TokenExpired | TokenUnused | TokenScope | UserInactive)
                || (problem == TokenUnknown && is_complete && has_users);

        // The leaf would take a storage problem for one of its own disk.
        let problem = if matches!(problem, Problem::Storage(_)) { Problem::Busy } else { problem };
        let addendum = if problem == TokenUnknown && is_purged == Some(false) {
            Some(Addendum::TokenLost)
        } else if is_push_lost {
            Some(Addendum::PushLost)
        } else {
            None
        };
        let _ = timeout(DENIAL_TIMEOUT, link.send(&(FromHub::Denied { problem, cluster, signs_out }, addendum))).await;
    }
}

impl HubSession<'_> {
    /// Checks the token again whenever the user's rights may have changed. Returns once the leaf has lost its access.
    async fn follow_rights(&self) -> Result<Infallible, Problem> {
        let hub = self.hub;
        let leaf = &self.roster_entry.leaf;
        let cluster = self.rights.borrow().grant.cluster;

        let mut right = hub.store.handle().rights().of(Some(&leaf.user_id));
        let mut refresh_at = Instant::now() + REFRESH_INTERVAL;
        loop {
            if timeout_at(refresh_at, right.changed(|| hub.clock.now())).await.is_err() {
                refresh_at = Instant::now() + REFRESH_INTERVAL;
                self.roster_entry.note_contact().await;
            }

            let check = right.begin_check();
            let access = Box::pin(hub.leaf_tokens.access(&leaf.token_id)).await??;
            self.rights.send_replace(hub.rights(cluster, &access, self.welcome.is_some()));
            right.confirm(check, access.expires_at);
        }
    }

    /// Answers requests, and sends the leaf its new rights and the announcements of changes.
    async fn converse(&self, link: &mut Link) -> Result<Infallible, Problem> {
        // The welcome names the first rights. If they change meanwhile, the receiver reports it.
        let mut rights = self.rights.subscribe();
        let mut conversation = Conversation::new(rights.borrow().clone());
        let mut recent = self.hub.feed.subscribe().await;
        let mut position = recent.borrow().end;
        link.send(&(FromHub::Grant(conversation.rights.grant.clone()), &self.welcome)).await?;

        // At most one announcement follows each request, so that the leaf sets the pace.
        let mut may_announce = false;
        loop {
            tokio::select! {
                biased;
                _ = rights.changed() => {
                    let new = rights.borrow_and_update().clone();
                    if new != conversation.rights {
                        conversation.rights = new.clone();
                        let readable = self.welcome.is_some().then_some(Addendum::Readable(new.readable));
                        link.send(&(FromHub::Grant(new.grant), readable)).await?;
                    }
                }
                bytes = link.receive_bytes(REQUEST_BYTES_MAX) => {
                    let response = link.while_working(Box::pin(self.on_message(bytes?, &mut conversation))).await?;
                    link.send(&(FromHub::Response(response), conversation.addendum.take())).await?;
                    may_announce = conversation.has_reported;
                }
                _ = recent.changed(), if may_announce => {}
            }

            if may_announce && let Some(synced) = self.sync_set(&self.requester()?, &conversation) {
                let readable = Cow::Borrowed(synced.readable);
                planted!(grants, AllAnnounced, let readable = Cow::Owned(Coverage::all()));
                let news =
                    recent.borrow_and_update().announce(&mut position, SyncSet { readable: &readable, ..synced });
                if let Some(news) = news {
                    link.send(&news).await?;
                    may_announce = false;
                }
            }
        }
    }

    /// The leaf with the rights that its user has right now.
    fn requester(&self) -> Result<Requester, Problem> {
        let tokens = &self.hub.leaf_tokens;
        let grants = self.rights.borrow().token_grants.clone();
        let access = tokens.documents(&self.roster_entry.leaf.user_id, grants.as_ref()).ok_or(Problem::UserInactive)?;
        let readable = syncable_documents(&access, self.welcome.is_some());
        Ok(Requester { access, readable, node: self.by.node, selection: self.by.selection.clone() })
    }

    /// The documents to compare and announce: those that the leaf was last told it may read. `None` if the user has
    /// lost one of those rights since. Skipping only the affected changes would lose them if the right returned before
    /// the next check.
    fn sync_set<'a>(&'a self, by: &Requester, conversation: &'a Conversation) -> Option<SyncSet<'a>> {
        let readable = &conversation.rights.readable;
        if readable.is_empty() || !by.readable.covers(readable) {
            return None;
        }
        Some(SyncSet { selection: &self.by.selection, readable })
    }

    /// Decodes and answers one request, and charges it to the user's budget.
    async fn on_message(&self, bytes: Vec<u8>, conversation: &mut Conversation) -> Result<Response, Problem> {
        let _turn = self.budget.turn().await;
        self.budget.charge(REQUEST_COST + Duration::from_nanos(BYTE_COST_NS * bytes.len() as u64));

        let Served { response, work, refusal } = match decode_extended(&bytes)? {
            (Request::Ping, Some(dropped)) if conversation.has_reported => {
                self.on_dropped(dropped, conversation).await?.into()
            }
            (Request::Ping, None) if bytes.len() > PADDING.len() => {
                conversation.addendum = Some(Addendum::Padding(PADDING.into()));
                Response::Pong { leaves: 0, servers: None }.into()
            }
            (request, _) => self.on_request(request, conversation).await?,
        };

        let is_over_budget = self.budget.charge(work);
        if is_over_budget && !conversation.is_throttled {
            conversation.is_throttled = true;
            if self.budget.take_audit_entry() {
                self.audit("leaf.throttle", "exceeded its user's budget and is slowed down").await;
            }
        }
        if let Some(refusal) = refusal {
            self.audit_refusal(&refusal).await;
        }
        Ok(response)
    }

    async fn on_request(&self, request: Request, conversation: &mut Conversation) -> Result<Served, Problem> {
        let hub = self.hub;
        let by = self.requester()?;
        let began = Instant::now();
        let timed = |response: Response| Served { work: began.elapsed(), ..response.into() };

        Ok(match request {
            Request::Report(report) => {
                conversation.report = report.bounded();
                conversation.is_report_due = true;
                conversation.has_reported = true;
                self.pong(conversation).await?.into()
            }
            // netcheck only pings, and is not listed as a leaf.
            Request::Ping => self.pong(conversation).await?.into(),
            _ if !conversation.has_reported => return Err(malformed("the first request must be a report")),
            Request::Login { name, password } => {
                Served { work: ACCOUNT_COST, ..Response::Login(self.login(&name, password.0).await).into() }
            }
            Request::Records(held) => {
                let records = hub.records.visible_to(&hub.store.directory(), &self.roster_entry.leaf.user_id);
                conversation.rights.grant.records = records::sum(&records);
                timed(records::difference(&records, held))
            }
            Request::Compare(buckets) => {
                let compared = self.sync_set(&by, conversation).map(|synced| self.compare(synced, &buckets));
                timed(Response::Compared(compared.unwrap_or_default()))
            }
            Request::Pull(pulls) => {
                check_names(pulls.iter().map(|pull| &pull.id))?;
                hub.documents.pull(by, pulls).await?
            }
            Request::Push(pushes) => {
                let count = check_names(pushes.iter().map(|(id, _)| id))?;
                self.budget.charge(WRITE_COST * count);
                hub.documents.push(by, pushes).await?
            }
        })
    }

    async fn on_dropped(
        &self,
        dropped: DroppedCreations,
        conversation: &mut Conversation,
    ) -> Result<Response, Problem> {
        let count = check_names(dropped.0.iter().map(|creation| &creation.id))?;
        self.budget.charge(WRITE_COST * count);

        let is_done = self.hub.documents.purge_creators(&self.requester()?, dropped.0).await?;
        conversation.addendum = is_done.then_some(Addendum::CreationsPurged);
        // The leaf reads only the addendum, so news must wait for its next ping.
        Ok(Response::Pong { leaves: 0, servers: None })
    }

    /// Writes the leaf's entry in the list of leaves, and audits a leaf or token that is new there.
    async fn on_report(&self, report: Report) {
        match self.roster_entry.report(report).await {
            Ok(is_new) if is_new && self.budget.take_audit_entry() => {
                self.audit("leaf.connect", &format!("connected from {}", self.from)).await
            }
            Ok(_) => {}
            Err(error) => tracing::debug!(%error, "cannot list a leaf"),
        }
    }

    /// Answers a ping or a report, and keeps the leaf's entry in the list of leaves current.
    async fn pong(&self, conversation: &mut Conversation) -> Result<Response, Problem> {
        let has_earlier_member = self.hub.store.handle().query(|engine, _| engine.has_earlier_member()).await?;
        conversation.addendum = (self.welcome.is_some() && !has_earlier_member).then_some(Addendum::KeepsDeadlines);

        if conversation.has_reported {
            let status = self.roster_entry.status().await?;
            if status.is_copied {
                conversation.addendum = Some(Addendum::Copied);
            }
            conversation.is_report_due |= status.is_outdated;
        }
        if conversation.is_report_due && self.budget.take_roster_write() {
            conversation.is_report_due = false;
            self.on_report(conversation.report.clone()).await;
        }

        let urls = |engine: &ServerEngine, _| {
            let members = engine.members().filter(|member| member.is_expected());
            members.map(|member| member.record.url.clone()).take(SERVERS_MAX).collect()
        };
        let servers: Vec<String> = self.hub.store.handle().query(urls).await?;
        let is_news = servers != conversation.servers;
        conversation.servers.clone_from(&servers);

        let leaves = u32::try_from(self.hub.budgets.sessions()).unwrap_or(u32::MAX);
        Ok(Response::Pong { leaves, servers: is_news.then_some(servers) })
    }

    /// Answers for the first buckets, until the response is large or has taken long.
    fn compare(&self, synced: SyncSet<'_>, buckets: &[(Bucket, bool)]) -> Vec<Contents> {
        let began = Instant::now();
        let mut compared = Vec::new();
        let mut bytes = 0;
        for (bucket, is_new) in buckets.iter().take(BATCH_MAX) {
            let contents = self.hub.feed.catalog().contents(synced, *bucket, *is_new);
            if let Contents::Documents(listed) = &contents {
                for (id, fingerprint) in listed {
                    bytes += id.collection().len() + id.key().len() + size_of_val(fingerprint);
                }
            }
            compared.push(contents);

            if bytes > WINDOW_BYTES || began.elapsed() > COMPARE_TIME_MAX {
                break;
            }
        }
        compared
    }

    /// Verifies a password that was entered on the leaf. A leaf can test only the password of its own user.
    async fn login(&self, name: &str, password: String) -> Result<Login, LoginError> {
        let hub = self.hub;
        let user = &self.roster_entry.leaf.user_id;
        if password.len() > PASSWORD_BYTES_MAX
            || hub.store.directory().find_user(name).is_none_or(|named| named.id != *user)
        {
            return Err(LoginError::WrongPassword);
        }

        let password_mark = hub.leaf_tokens.password_mark(user).await.map_err(|_| LoginError::Offline)?;
        let from = LoginFrom { address: self.from, agent: String::new(), session: None };
        match hub.logins.verify(name, &Secret::new(password), &from).await {
            Ok(user) => Ok(Login { user: user.id, password_mark }),
            Err(AccountError::Refused(Refusal::TooManyTries { wait_s })) => Err(LoginError::TooManyTries { wait_s }),
            Err(AccountError::Refused(_)) => Err(LoginError::WrongPassword),
            Err(_) => Err(LoginError::Offline),
        }
    }

    async fn audit_refusal(&self, what: &str) {
        if self.budget.take_audit_entry() {
            self.audit("leaf.refuse", what).await;
        }
    }

    async fn audit(&self, event: &'static str, what: &str) {
        let leaf = &self.roster_entry.leaf;
        let details = format!("a leaf with the token {:?} {what}", leaf.token_name);
        let about = [("leaf_id", leaf.id.as_str()), ("token_id", &leaf.token_id), ("user_id", &leaf.user_id)];
        Box::pin(self.hub.audit.record(self.by.access.caller(), event, details, &about)).await;
    }
}

/// The documents that a leaf may hold. A leaf of release 4847fd2 cannot remove a part of a collection, so it gets all
/// documents or none.
fn syncable_documents(access: &Access, knows_grants: bool) -> Coverage {
    let readable = access.readable();
    if knows_grants || readable.is_all() { readable.clone() } else { Coverage::default() }
}

/// The boot ids of the live members, beginning with this server's.
fn live_runs(engine: &ServerEngine) -> Vec<Boot> {
    let own = engine.me().record.boot;
    let live = engine.members().filter(|member| member.status == Status::Alive).map(|member| member.record.boot);
    [own].into_iter().chain(live.filter(|boot| *boot != own)).take(SERVERS_MAX).collect()
}

/// Checks that the names of a request are valid, few and distinct, and returns their number. The changes of a repeated
/// document would escape a joint check.
fn check_names<'a>(ids: impl Iterator<Item = &'a DocumentId>) -> Result<u32, Problem> {
    let mut seen = BTreeSet::new();
    for id in ids {
        id.check().map_err(malformed)?;
        if !seen.insert(id) || seen.len() > BATCH_MAX {
            return Err(malformed("repeated or too many documents"));
        }
    }
    u32::try_from(seen.len()).map_err(malformed)
}
