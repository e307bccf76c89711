//! Requests between servers: over a probe's stream, over a session, or through a relay.
//!
//! Requests and replies are JSON. On a session, each is one frame, `kind u8 | number u64 | JSON`, and a reply repeats
//! the number of its request.
//!
//! A *run* is the number that the pings of one probe share, so that their receiver can count them.

use std::collections::HashMap;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use bytes::Bytes;
use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use knot_engine::session::FRAME_BYTES_MAX;
use knot_engine::{Address, NodeId};
use knot_netcheck::internal::Probed;
use knot_netcheck::{Channel, Diagnosis, PROBE_TIMEOUT};
use serde::{Deserialize, Serialize};
use tokio::sync::oneshot;
use tokio::time::timeout;

use super::local::LocalProber;
use super::view::{MembershipView, Server};

const REQUEST_KIND: u8 = 65;
const REPLY_KIND: u8 = 66;
const PING_TIMEOUT: Duration = Duration::from_secs(3);
/// The extra time that a relay gets to find its own route.
const RELAY_TIMEOUT: Duration = Duration::from_secs(6);
const RELAYS_MAX: usize = 3;

/// Work for the driver.
#[derive(Debug)]
pub(crate) enum Call {
    /// Asks for a snapshot of the membership.
    View(oneshot::Sender<MembershipView>),
    /// Sends a frame on the session with a peer.
    SendFrame(NodeId, Bytes),
}

/// A request with its recipient.
#[derive(Serialize, Deserialize)]
pub(super) struct Envelope {
    /// The recipient. Any other server that receives the request relays it.
    pub(super) to: NodeId,
    /// The original caller, which a relay fills in.
    pub(super) relayed_for: Option<NodeId>,
    pub(super) request: Request,
}

#[derive(Serialize, Deserialize)]
pub(super) enum Request {
    /// Tests a route.
    Ping,
    /// Asks the recipient to probe the caller's `addresses`, and to count the pings that it got from `runs`.
    ProbeBack { addresses: Vec<Address>, runs: Vec<u64>, thorough: bool },
    /// Asks the recipient to check `members` and its configured peers.
    Check { members: Vec<NodeId>, thorough: bool },
}

#[derive(Serialize, Deserialize)]
pub(super) enum Reply {
    Pong,
    ProbedBack(ProbedBack),
    Checked(Vec<Diagnosis>),
    Refused,
}

#[derive(Serialize, Deserialize)]
pub(super) struct ProbedBack {
    pub(super) seen: Vec<Probed>,
    /// How many pings have arrived, for each requested run.
    pub(super) heard: Vec<u32>,
    /// The addresses that were not probed, because nothing proves that they are the caller's.
    pub(super) skipped: Vec<Address>,
}

/// The way that a request takes.
pub(super) enum Route {
    /// The stream of a probe.
    Stream(Channel),
    /// The session with this server, which is the recipient or a relay.
    Session(NodeId),
}

/// What a frame of a network check has turned out to be.
pub(super) enum Incoming {
    Request {
        number: u64,
        body: Bytes,
    },
    /// The reply has been passed to its request, if that still waits.
    Reply,
}

/// The requests that await a reply on a session, by peer and number.
type Waiting = HashMap<(NodeId, u64), oneshot::Sender<Bytes>>;

/// Finds routes, sends requests, and matches replies to them.
pub(super) struct Requests {
    driver: Box<dyn Fn(Call) + Send + Sync>,
    /// The number of the next request.
    next: AtomicU64,
    waiting: Mutex<Waiting>,
}

impl Envelope {
    pub(super) fn new(to: NodeId, request: Request) -> Self {
        Self { to, relayed_for: None, request }
    }
}

impl Requests {
    pub(super) fn new(driver: Box<dyn Fn(Call) + Send + Sync>) -> Self {
        // The numbers start at random, so that a late reply from before a restart does not match.
        Self { driver, next: AtomicU64::new(getrandom::u64().unwrap_or(0)), waiting: Mutex::default() }
    }

    /// Asks the driver for a snapshot of the membership. Returns `None` if the driver drops the call.
    pub(super) async fn view(&self) -> Option<MembershipView> {
        let (sender, view) = oneshot::channel();
        (self.driver)(Call::View(sender));
        view.await.ok()
    }

    /// Returns the route over the session with `server`. It pings first, since a session may be dead or lead to an
    /// earlier release.
    pub(super) async fn session(&self, server: &Server) -> Option<Route> {
        if !server.has_session {
            return None;
        }
        let node = server.node?;
        self.ping(node, node).await
    }

    /// Returns the route over the session with `server`, or else over a new probe stream.
    pub(super) async fn direct(&self, local: &LocalProber, server: &Server) -> Option<Route> {
        match self.session(server).await {
            None => local.connect(&server.addresses).await.map(Route::Stream),
            session => session,
        }
    }

    /// Pings `server` through a few members at once, and returns the first route that works.
    pub(super) async fn relay(&self, view: &MembershipView, server: &Server) -> Option<Route> {
        if !server.is_alive {
            return None;
        }
        let to = server.node?;

        // Members in the server's own zone come first.
        let mut relays: Vec<_> =
            view.members.iter().filter(|(node, relay)| **node != to && relay.has_session).collect();
        relays.sort_by_key(|(_, relay)| relay.party.zone != server.party.zone);

        let mut pings: FuturesUnordered<_> =
            relays.iter().take(RELAYS_MAX).map(|(via, _)| self.ping(**via, to)).collect();
        while let Some(route) = pings.next().await {
            if route.is_some() {
                return route;
            }
        }
        None
    }

    /// Sends a request, and waits for its reply. Returns `None` if no valid reply arrives in time.
    pub(super) async fn send(&self, route: Route, envelope: Envelope) -> Option<Reply> {
        let within = match envelope.request {
            Request::Ping => PING_TIMEOUT,
            Request::ProbeBack { .. } => PROBE_TIMEOUT + PING_TIMEOUT,
            Request::Check { .. } => PROBE_TIMEOUT * 3,
        };

        let reply = match route {
            Route::Stream(mut channel) => channel.request(encode(&envelope), within).await.ok()?.into(),
            Route::Session(peer) => self.send_on_session(peer, &envelope, within).await?,
        };
        serde_json::from_slice(&reply).ok()
    }

    async fn send_on_session(&self, peer: NodeId, envelope: &Envelope, within: Duration) -> Option<Bytes> {
        let number = self.next.fetch_add(1, Ordering::Relaxed);
        let (sender, reply) = oneshot::channel();

        // Requests that have timed out leave their entries behind.
        self.waiting().retain(|_, sender| !sender.is_closed());
        self.waiting().insert((peer, number), sender);
        self.send_frame(peer, REQUEST_KIND, number, &encode(envelope));

        let within = if peer == envelope.to { within } else { within + RELAY_TIMEOUT };
        timeout(within, reply).await.ok()?.ok()
    }

    pub(super) fn reply(&self, peer: NodeId, number: u64, reply: &Reply) {
        self.send_frame(peer, REPLY_KIND, number, &encode(reply));
    }

    /// Decodes a frame from `peer`. Returns `None` if it is of another kind, or too short.
    pub(super) fn handle_frame(&self, peer: NodeId, frame: &Bytes) -> Option<Incoming> {
        let (&kind, rest) = frame.split_first()?;
        if kind != REQUEST_KIND && kind != REPLY_KIND {
            return None;
        }
        let (number, body) = rest.split_first_chunk()?;
        let number = u64::from_le_bytes(*number);
        let body = frame.slice_ref(body);

        if kind == REQUEST_KIND {
            return Some(Incoming::Request { number, body });
        }
        if let Some(sender) = self.waiting().remove(&(peer, number)) {
            let _ = sender.send(body);
        }
        Some(Incoming::Reply)
    }

    async fn ping(&self, via: NodeId, to: NodeId) -> Option<Route> {
        let reply = self.send(Route::Session(via), Envelope::new(to, Request::Ping)).await;
        matches!(reply, Some(Reply::Pong)).then_some(Route::Session(via))
    }

    fn send_frame(&self, peer: NodeId, kind: u8, number: u64, body: &[u8]) {
        let frame = [&[kind][..], &number.to_le_bytes(), body].concat();
        // A session cannot carry a larger frame. The request then times out.
        if frame.len() <= FRAME_BYTES_MAX {
            (self.driver)(Call::SendFrame(peer, frame.into()));
        }
    }

    fn waiting(&self) -> MutexGuard<'_, Waiting> {
        self.waiting.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

pub(super) fn encode(message: &impl Serialize) -> Vec<u8> {
    serde_json::to_vec(message).expect("messages are plain data")
}
