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
//! *welcome*. A leaf of that release sends no [`Greeting`], and gets no welcome.
//!
//! A denial can make the leaf *sign out*, which removes the cluster's data from it. The *roster* is the
//! replicated list of leaves, and a *run* is one start of a process.
//!
//! A cluster that was restored from a backup may have lost the leaf's token or edits, and the leaf must learn that
//! before it signs out. Its greeting therefore has two clues:
//!
//! | Clue | Conclusion |
//! |---|---|
//! | `token_actor`, an author of the token's record | If it is purged, an unknown token was deleted, and else lost. |
//! | `last_push`, the leaf's last confirmed change | If this server lacks it, the cluster has lost edits. |
//!
//! This file admits or denies a leaf, and [`HubSession`] serves it in between. Rights are checked concurrently with
//! requests, so a stalled leaf cannot delay its revocation.

mod admitted;

use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use knot_engine::documents::{Actor, Scope};
use knot_engine::membership::Status;
use knot_engine::{Boot, ClusterId, NodeId};
use knot_node::handle::ServerEngine;
use tokio::sync::watch;
use tokio::time::{Instant, timeout};

use self::admitted::HubSession;
use super::HubParts;
use super::budget::{Budget, Budgets};
use super::documents::{Documents, Requester};
use super::feed::Feed;
use super::records::{self, Records};
use crate::accounts::authentication::leaf_tokens::{LeafAccess, LeafTokens};
use crate::accounts::authentication::logins::Logins;
use crate::accounts::store::IndexedStore;
use crate::accounts::{Access, Coverage, Grants, Secret};
use crate::audit::AuditLog;
use crate::clock::Clock;
use crate::leaves::link::{Link, decode_extended, malformed, timed_out};
use crate::leaves::roster::{Leaf, RosterEntry};
use crate::leaves::status::{NOT_SYNCED, Problem};
use crate::leaves::wire::{Addendum, FromHub, Grant, Greeting, Hello, VERSION};

/// The child modules log under this module's path, by which released log filters select their lines.
const LOG_TARGET: &str = module_path!();

const HELLO_BYTES_MAX: usize = 8 << 10;
const HELLO_TIMEOUT: Duration = Duration::from_secs(10);
/// A connection without a hello is closed after this many newer connections.
const HANDSHAKES_MAX: u64 = 1_024;
const DENIAL_TIMEOUT: Duration = Duration::from_millis(500);
/// The most servers that the hub names to a leaf.
const SERVERS_MAX: usize = 16;
/// What a hello or a login is charged to its user's budget of server time.
const ACCOUNT_COST: Duration = Duration::from_millis(50);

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
    /// The number of connections since the start. A handshake watches it, and ends once newer ones displace it.
    connections: watch::Sender<u64>,
    allows_leaves: bool,
}

/// A leaf's rights, as of their last check.
#[derive(Clone, PartialEq, Eq)]
struct Rights {
    grant: Grant,
    readable: Coverage,
    token_grants: Option<Grants>,
}

/// Why a session ends, and what helps the leaf to tell whether the cluster was restored from a backup.
struct Denial {
    problem: Problem,
    /// An author of the token's record, as the leaf remembers it. It tells a deleted token from a lost one.
    token_actor: Option<Vec<u8>>,
    /// Whether this server lacks the last change that the cluster has confirmed to the leaf.
    is_push_lost: bool,
}

impl Denial {
    fn new(problem: Problem) -> Self {
        Self { problem, token_actor: None, is_push_lost: false }
    }
}

impl Services {
    pub(super) fn new(parts: HubParts, allows_leaves: bool) -> Self {
        let HubParts { store, clock, audit, logins, leaf_tokens, writer, feature_records, .. } = parts;
        Self {
            documents: Documents::new(store.handle().clone(), writer),
            store,
            clock,
            audit,
            logins,
            leaf_tokens,
            feed: Feed::default(),
            budgets: Budgets::new(),
            records: Records::new(feature_records),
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

        // Only a leaf that greets knows progress reports, which keep a slow link from counting as silent.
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
        let displaced_at = *self.connections.borrow() + HANDSHAKES_MAX;
        let mut connections = self.connections.subscribe();

        let bytes = tokio::select! {
            biased;
            bytes = timeout(HELLO_TIMEOUT, link.receive_bytes(HELLO_BYTES_MAX)) => bytes.map_err(|_| timed_out())??,
            _ = connections.wait_for(|count| *count >= displaced_at) => return Err(Problem::Busy),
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
        if self.store.handle().completeness(Scope::Global).await?.awaits_peers() {
            return Err(Problem::Unreachable(NOT_SYNCED.to_owned()));
        }
        self.ensure_staying()
    }

    /// Turns a leaf away if this server is leaving the cluster, because each push would restart its handover. The leaf
    /// keeps its changes, and tries another server.
    fn ensure_staying(&self) -> Result<(), Problem> {
        self.store.handle().transitions().ensure_takes_writes().map_err(|why| Problem::Unreachable(why.to_owned()))
    }

    /// Opens a session for a leaf. Fails if the token is invalid, or if a limit on sessions is reached.
    async fn accept(&self, hello: Hello, greeting: Option<&Greeting>, from: IpAddr) -> Result<HubSession<'_>, Problem> {
        self.ensure_serving(hello.version).await?;
        let access = self.leaf_tokens.access(&Secret::new(hello.token.0).digest()).await??;
        let budget = self.budgets.admit(&access.token.user).ok_or(Problem::Busy)?;

        // A hello waits for its turn and is charged like a request, which slows down a user who keeps reconnecting.
        drop(budget.turn().await);
        budget.charge(ACCOUNT_COST);

        let node = NodeId::of_public(&hello.public);
        let query = move |engine: &ServerEngine, _| {
            (engine.cluster(), engine.me().record.clone(), engine.member(&node).is_some(), live_runs(engine))
        };
        let (cluster, me, is_member, runs) = self.store.handle().query(query).await?;
        let knows_grants = greeting.is_some();
        let rights = self.rights(cluster, &access, knows_grants);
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

        let session_id = format!("{}.{}", me.boot, self.store.fresh_id());
        let run = greeting.map(|greeting| greeting.run.as_str());
        let selection = Arc::new(hello.collections);
        let roster_entry = RosterEntry::new(&self.store, &self.clock, leaf, session_id, run, selection.clone());
        let by = Requester { access: access.documents, readable, node, selection };
        let session =
            HubSession { hub: self, by, from, roster_entry, budget, rights: watch::Sender::new(rights), welcome };

        // This check comes last, because the session writes the audit entry.
        if is_member {
            session.audit_refusal("claimed the identity of a member").await;
            return Err(Problem::Protocol("the leaf has the node key of a member".to_owned()));
        }
        Ok(session)
    }

    /// What the leaf may hold. `records` is the checksum by which it notices that its copies of records are outdated.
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

        let query = |engine: &ServerEngine, now| {
            let is_token_purged = token_actor.map(|actor| engine.is_purged(&Scope::Global, &Actor(actor.into())));
            (engine.cluster(), engine.completeness(&Scope::Global, now).is_current(), is_token_purged)
        };
        let Ok((cluster, has_all_data, is_token_purged)) = self.store.handle().query(query).await else { return };
        // If the cluster has purged an author of the token's document, it has deleted the token and not lost it.
        let problem = if problem == TokenUnknown && is_token_purged == Some(true) { TokenDeleted } else { problem };

        // A sign-out removes the leaf's data, so an unknown token causes one only if no other server can know it. A new
        // server knows no members yet and would seem to have all data, but it has no users.
        let has_users = self.store.directory().users().len() > 0;
        let signs_out =
            matches!(problem, TokenDeleted | TokenRevoked | TokenExpired | TokenUnused | TokenScope | UserInactive)
                || (problem == TokenUnknown && has_all_data && has_users);

        // The leaf would take a storage problem for one of its own disk.
        let problem = if matches!(problem, Problem::Storage(_)) { Problem::Busy } else { problem };
        let addendum = if problem == TokenUnknown && is_token_purged == Some(false) {
            Some(Addendum::TokenLost)
        } else if is_push_lost {
            Some(Addendum::PushLost)
        } else {
            None
        };
        let _ = timeout(DENIAL_TIMEOUT, link.send(&(FromHub::Denied { problem, cluster, signs_out }, addendum))).await;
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
