//! A leaf's connection to the *hub*, which is the cluster server's end. It sends one request at a time, and collects
//! what else the hub sends.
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
//! *welcome*. A leaf that has missed announcements must *compare* all its documents with the hub's.
//!
//! When the cluster purges a document, it remembers the actors of its changes as *purged*, and so recognises an old
//! copy.
//!
//! After a restore from a backup, the cluster can lack data that it has not purged. Such a token or push is *lost*.
//!
//! The hub announces its changes right after each response. So once response 2 has arrived, the leaf has heard of all
//! changes from before request 1. `announced_until` records that time.

use std::sync::Arc;
use std::time::Duration;

use knot_engine::documents::{Actor, DocumentId};
use knot_engine::knob;
use knot_engine::transfer::Holding;
use knot_engine::{Boot, ClusterId};
use knot_node::net::{BoxedFuture, BoxedStream};
use serde::Serialize;
use tokio::time::{Instant, timeout};

use crate::accounts::{Coverage, Secret};
use crate::leaves::link::{Link, MESSAGE_BYTES_MAX, SILENCE_MAX, decode_extended, malformed, timed_out};
use crate::leaves::selection::Selection;
use crate::leaves::status::Problem;
use crate::leaves::wire::{
    Addendum, BATCH_MAX, Creation, Credential, DroppedCreations, FromHub, Grant, Greeting, Hello, PADDING, Pull,
    Pulled, Request, Response, ServerState, VERSION,
};

const OPEN_TIMEOUT: Duration = Duration::from_secs(15);
/// With this many announced documents waiting, the leaf drops further ones and compares instead.
const CHANGED_MAX: usize = 16_384;

/// Opens a stream to the server with this base URL.
pub type Dial = Arc<dyn Fn(String) -> BoxedFuture<'static, Result<BoxedStream, Problem>> + Send + Sync>;

/// A link on which the hub has admitted the leaf, and what the hub has said on it.
pub(super) struct Connection {
    pub(super) link: Link,
    pub(super) grant: Grant,
    /// The documents that `grant` allows.
    pub(super) readable: Coverage,
    /// Whether the session has yet to apply `grant`.
    pub(super) is_grant_new: bool,
    /// The announced documents with their fingerprints, until the session takes them.
    pub(super) changed: Vec<(DocumentId, Option<u64>)>,
    /// Whether documents may differ that are not in `changed`.
    pub(super) must_compare: bool,
    /// The hub announces nothing more before the next request.
    pub(super) owes_request: bool,
    /// The hub's changes from before this time are in `changed`, or call for a comparison.
    pub(super) announced_until: Option<Instant>,
    /// An announcement was full, and no later one has shown that the hub has nothing left to announce.
    pub(super) may_hold_back: bool,
    /// When the last answered request was sent. `None` if the announcement after its response has left changes out.
    asked_at: Option<Instant>,
    /// How long the hub may be silent while a response is due.
    pub(super) response_timeout: Duration,
    /// An author of the API token's record. With it, a later session can tell a purged token from a lost one.
    pub(super) token_actor: Option<Vec<u8>>,
    /// The server's own URL, which may differ from the dialed one.
    pub(super) url: Option<String>,
    /// The last pong said that another running leaf has the same node key.
    pub(super) is_copied: bool,
    /// The last pong said that all members understand a change which keeps its document's deadline.
    pub(super) keeps_deadlines: bool,
    /// The last pong said that the server is complete. A release before 0.1.4 says nothing, and counts as complete.
    pub(super) is_server_complete: bool,
    /// The welcome said that the server lacks this leaf's last push.
    pub(super) is_push_lost: bool,
    /// The current boot of the server, then those of other live members. Release 4847fd2 reports none.
    pub(super) runs: Vec<Boot>,
}

/// A server's answer to [`Connection::is_purged`].
pub(super) struct PurgeAnswer {
    /// `None` if the server cannot tell now.
    pub(super) is_purged: Option<bool>,
    /// Whether the server has the data of all members.
    pub(super) is_complete: bool,
}

/// Why a connection has ended. Only a denial of the hub sets more than `problem`.
pub(super) struct Ended {
    pub(super) problem: Problem,
    /// The cluster of the server that has denied the leaf.
    pub(super) cluster: Option<ClusterId>,
    /// The leaf has lost its access. This is false if another server may decide differently.
    pub(super) signs_out: bool,
    /// The cluster lacks the token, and has not purged it.
    pub(super) is_token_lost: bool,
    /// The server lacks this leaf's last push, so its denial may rest on outdated data.
    pub(super) is_push_lost: bool,
}

impl<T: Into<Problem>> From<T> for Ended {
    fn from(problem: T) -> Self {
        Self { problem: problem.into(), cluster: None, signs_out: false, is_token_lost: false, is_push_lost: false }
    }
}

impl Connection {
    /// Dials a server, sends the hello, and waits for the first grant.
    pub(super) async fn open(
        dial: &Dial,
        server: &str,
        token: &Secret,
        public: [u8; 32],
        collections: Selection,
        greeting: Option<Greeting>,
    ) -> Result<Self, Ended> {
        let hello = Hello { version: VERSION, token: Credential(token.reveal().to_owned()), public, collections };
        let open = async {
            let mut link = Link::new(dial(server.to_owned()).await?);
            link.send(&(hello, greeting)).await?;
            let (FromHub::Grant(grant), addendum, _) = receive(&mut link).await? else { return Err(unexpected()) };
            Ok(Self::new(link, grant, addendum))
        };
        timeout(OPEN_TIMEOUT, open).await.map_err(|_| timed_out())?
    }

    fn new(link: Link, grant: Grant, addendum: Option<Addendum>) -> Self {
        let mut connection = Self {
            link,
            readable: readable(&grant, addendum.as_ref()),
            grant,
            is_grant_new: true,
            changed: Vec::new(),
            must_compare: true,
            owes_request: false,
            announced_until: None,
            may_hold_back: false,
            asked_at: None,
            response_timeout: SILENCE_MAX,
            token_actor: None,
            url: None,
            is_copied: false,
            keeps_deadlines: false,
            is_server_complete: true,
            is_push_lost: false,
            runs: Vec::new(),
        };

        // A server of release 4847fd2 sends no welcome.
        if let Some(Addendum::Welcome { token_actor, url, is_push_lost, runs, .. }) = addendum {
            // A server that sends a welcome also exchanges progress reports.
            connection.link.has_progress = true;
            connection.token_actor = token_actor;
            connection.url = Some(url);
            connection.is_push_lost = is_push_lost;
            connection.runs = runs;
        }
        connection
    }

    pub(super) async fn ask(&mut self, request: &Request) -> Result<Response, Ended> {
        Ok(self.exchange(request).await?.0)
    }

    /// Sends a ping or a report, and notes the addendum of the pong.
    pub(super) async fn ping(&mut self, request: &Request) -> Result<Response, Ended> {
        let (response, addendum) = self.exchange(request).await?;
        self.is_copied = matches!(addendum, Some(Addendum::Copied));
        self.keeps_deadlines = matches!(addendum, Some(Addendum::KeepsDeadlines));
        Ok(response)
    }

    /// Asks whether the cluster has purged one of these actors.
    pub(super) async fn is_purged(
        &mut self,
        id: &DocumentId,
        actors: impl IntoIterator<Item = Actor>,
    ) -> Result<PurgeAnswer, Ended> {
        let (pulled, is_complete) = self.pull_as(id, actors).await?;
        let is_purged = match pulled {
            Pulled::Changes { .. } => Some(false),
            Pulled::Purged { .. } => Some(true),
            Pulled::Retry => None,
        };
        Ok(PurgeAnswer { is_purged, is_complete })
    }

    /// Asks whether the cluster has purged a document without the change `seq` of `actor`. Returns `None` if the server
    /// cannot tell yet.
    pub(super) async fn has_purge_missed(
        &mut self,
        id: &DocumentId,
        actor: Actor,
        seq: u64,
    ) -> Result<Option<bool>, Ended> {
        let marker = actor.unseen(seq);
        match self.pull_as(id, [actor.clone(), marker]).await?.0 {
            Pulled::Changes { .. } => Ok(Some(true)),
            Pulled::Purged { with_latest_actor: false } => Ok(Some(false)),
            // A server gives the same answer for a document that it withholds, but then has not purged the actor.
            Pulled::Purged { with_latest_actor: true } => Ok(self.is_purged(id, [actor]).await?.is_purged),
            Pulled::Retry => Ok(None),
        }
    }

    /// Asks whether the cluster has purged each of these actors. Returns `None` if the server cannot tell yet.
    pub(super) async fn are_all_purged(&mut self, id: &DocumentId, actors: &[Actor]) -> Result<Option<bool>, Ended> {
        for actor in actors {
            let is_purged = self.is_purged(id, [actor.clone()]).await?.is_purged;
            if is_purged != Some(true) {
                return Ok(is_purged);
            }
        }
        Ok(Some(true))
    }

    /// Reports documents that this leaf has created and dropped. The server purges their actors, so that an old copy
    /// of the leaf cannot create them again. Returns whether it has; release 4847fd2 never does.
    pub(super) async fn report_dropped(&mut self, creations: Vec<Creation>) -> Result<bool, Ended> {
        let (_, addendum) = self.exchange(&(Request::Ping, Some(DroppedCreations(creations)))).await?;
        Ok(matches!(addendum, Some(Addendum::CreationsPurged)))
    }

    /// Sends a large ping, with which a network check loads the link. Returns whether the pong is padded too. Release
    /// 51b150e7 and earlier ones ignore the padding.
    pub(super) async fn ping_padded(&mut self) -> Result<bool, Ended> {
        let (_, addendum) = self.exchange(&(Request::Ping, None::<DroppedCreations>, PADDING)).await?;
        Ok(matches!(addendum, Some(Addendum::Padding(_))))
    }

    /// Sends a pull that names only these actors. Also returns whether the server is complete.
    async fn pull_as(
        &mut self,
        id: &DocumentId,
        actors: impl IntoIterator<Item = Actor>,
    ) -> Result<(Pulled, bool), Ended> {
        let mut holding = Holding::default();
        holding.actors.extend(actors.into_iter().map(|actor| actor.0));
        let pull = Request::Pull(vec![Pull { id: id.clone(), holding, resume: None }]);
        let Response::Pulled { documents, is_complete } = self.ask(&pull).await? else { return Err(unexpected()) };
        Ok((documents.into_iter().next().unwrap_or(Pulled::Retry), is_complete))
    }

    /// Sends a request and waits for its response. It notes the other messages that arrive meanwhile.
    async fn exchange(&mut self, request: &impl Serialize) -> Result<(Response, Option<Addendum>), Ended> {
        self.link.silence_max = self.response_timeout;
        let asked_at = Instant::now();
        self.link.send(request).await?;

        loop {
            if let Some(response) = self.receive().await? {
                // The hub announces its changes after each response, so they have arrived before the next one.
                if let Some(previous) = self.asked_at.replace(asked_at) {
                    self.announced_until = Some(previous);
                    self.may_hold_back = false;
                }
                self.owes_request = false;
                self.link.silence_max = SILENCE_MAX;
                return Ok(response);
            }
        }
    }

    /// Receives one message. It returns a response, and notes any other message in `self`. This is cancel safe.
    pub(super) async fn receive(&mut self) -> Result<Option<(Response, Option<Addendum>)>, Ended> {
        let (message, addendum, server_state) = receive(&mut self.link).await?;
        if let Some(state) = server_state {
            self.is_server_complete = state.is_complete;
        }

        match message {
            FromHub::Response(response) => return Ok(Some((response, addendum))),
            FromHub::Denied { .. } => return Err(unexpected()),
            FromHub::Grant(grant) => {
                let readable = readable(&grant, addendum.as_ref());
                self.must_compare |= readable != self.readable;
                self.grant = grant;
                self.readable = readable;
                self.is_grant_new = true;
            }
            FromHub::Changed(changed) if self.changed.len() < knob!("leaf_changed", CHANGED_MAX) => {
                // A full announcement may have left changes out.
                if changed.len() >= knob!("leaf_batch", BATCH_MAX) {
                    self.asked_at = None;
                    self.may_hold_back = true;
                }
                self.changed.extend(changed);
                self.owes_request = true;
            }
            FromHub::Changed(_) | FromHub::Lagged => {
                self.must_compare = true;
                self.owes_request = true;
            }
        }
        Ok(None)
    }
}

/// Receives one message, and returns a denial as an error. This is cancel safe.
async fn receive(link: &mut Link) -> Result<(FromHub, Option<Addendum>, Option<ServerState>), Ended> {
    let bytes = link.receive_bytes(MESSAGE_BYTES_MAX).await?;
    let (message, rest) = postcard::take_from_bytes(&bytes).map_err(malformed)?;
    // Release 4847fd2 sends no addendum, and a later release may send one that this leaf cannot decode.
    let (addendum, server_state) = decode_extended(rest).unwrap_or_default();

    if let FromHub::Denied { problem, cluster, signs_out } = message {
        let is_token_lost = matches!(addendum, Some(Addendum::TokenLost));
        let is_push_lost = matches!(addendum, Some(Addendum::PushLost));
        return Err(Ended { problem, cluster: Some(cluster), signs_out, is_token_lost, is_push_lost });
    }
    Ok((message, addendum, server_state))
}

/// The documents that a grant allows. A server of release 4847fd2 allows all documents or none.
fn readable(grant: &Grant, addendum: Option<&Addendum>) -> Coverage {
    match addendum {
        Some(Addendum::Welcome { readable, .. } | Addendum::Readable(readable)) => readable.clone(),
        _ if grant.may_read => Coverage::all(),
        _ => Coverage::default(),
    }
}

pub(super) fn unexpected() -> Ended {
    Problem::Protocol("unexpected message".to_owned()).into()
}
