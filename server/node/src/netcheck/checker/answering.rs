//! Answers the checks of other servers: their pings, and their requests to probe back, to check members or to relay.
//!
//! A caller holds the cluster key, but must not be able to scan the network through this server. The server therefore
//! probes only its members' addresses, its configured peers, and the host that the caller has connected from.
//!
//! The *responder* of `knot-netcheck` authenticates the probes and answers their pings. A *run* is the number that the
//! pings of one probe share, so that the responder can count how many have arrived.

use std::net::SocketAddr;
use std::sync::{Arc, Mutex, PoisonError, Weak};
use std::time::Duration;

use bytes::Bytes;
use knot_engine::membership::ADDRESSES_MAX;
use knot_engine::{Address, NodeId};
use knot_netcheck::internal::Probed;
use knot_netcheck::{BoxFuture, Greeting, Identity, Key, MARK, Service};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::time::{Instant, timeout};

use super::{Checker, MATRIX_SERVERS_MAX};
use crate::netcheck::local::{Depth, LocalProber};
use crate::netcheck::requests::{Envelope, Incoming, ProbedBack, Reply, Request, encode};
use crate::netcheck::view::Server;

const ANSWERS_AT_ONCE: usize = 64;
/// The rate limit admits one request in this time, after a burst of [`ANSWER_BURST`].
const ANSWER_INTERVAL: Duration = Duration::from_millis(50);
const ANSWER_BURST: u32 = 200;
const REQUEST_BYTES_MAX: usize = 16 << 10;
const RESOLVE_TIMEOUT: Duration = Duration::from_secs(2);

/// Supplies the responder with this server's keys and identity, and passes its requests to the checker.
pub(super) struct ProbeService {
    pub(super) local: Arc<LocalProber>,
    /// The reference is weak because the checker owns the responder.
    pub(super) checker: Weak<Checker>,
}

/// Limits the size and the rate of requests, and how many are answered at once.
pub(super) struct RequestLimit {
    answers: Arc<Semaphore>,
    /// When the rate limit allows a full burst again.
    refilled_at: Mutex<Instant>,
}

/// The addresses that a caller has asked to have probed.
#[derive(Default)]
struct CallerAddresses {
    /// Those that are in the caller's member record, or on the host that it connected from.
    proven: Vec<Address>,
    skipped: Vec<Address>,
}

impl Checker {
    /// Takes a frame from the session with `peer`. Returns false unless it belongs to a network check.
    pub(crate) fn handle_frame(self: &Arc<Self>, peer: NodeId, frame: &Bytes) -> bool {
        let Some(incoming) = self.requests.handle_frame(peer, frame) else { return false };
        let Incoming::Request { number, body: request } = incoming else { return true };
        let Some(permit) = self.request_limit.admit(&request) else {
            self.requests.reply(peer, number, &Reply::Refused);
            return true;
        };

        let checker = self.clone();
        tokio::spawn(async move {
            let reply = checker.answer(peer, None, &request).await;
            checker.requests.reply(peer, number, &reply.unwrap_or(Reply::Refused));
            drop(permit);
        });
        true
    }

    /// Takes a datagram from the cluster socket. Returns false unless it is a ping that was answered, or a pong.
    pub(crate) fn handle_datagram(&self, bytes: &[u8], from: SocketAddr) -> bool {
        if bytes.first() != Some(&MARK) {
            return false;
        }

        match self.responder.handle_datagram(bytes, from) {
            Some(pong) => self.local.network.reply(&pong, from),
            None if self.responder.is_pong(bytes) => self.local.network.handle_pong(bytes),
            None => return false,
        }
        true
    }

    /// Answers or relays a request. `None` refuses it. `source` is the caller's address, if it has connected by TCP.
    async fn answer(&self, caller: NodeId, source: Option<SocketAddr>, request: &[u8]) -> Option<Reply> {
        let Envelope { to, relayed_for, request } = serde_json::from_slice(request).ok()?;
        let view = self.requests.view().await?;
        let member = view.members.get(&relayed_for.unwrap_or(caller));

        if to != self.local.node {
            // Only a member may use a relay, only to reach another member, and only for one hop.
            if member.is_none() || relayed_for.is_some() {
                return None;
            }
            let recipient = view.members.get(&to)?;
            let route = self.requests.direct(&self.local, recipient).await?;
            return self.requests.send(route, Envelope { to, relayed_for: Some(caller), request }).await;
        }

        Some(match request {
            Request::Ping => Reply::Pong,
            Request::ProbeBack { addresses, runs, thorough } => {
                // The connection of a relayed request comes from the relay, and proves nothing about the caller.
                let source = if relayed_for.is_some() { None } else { source };
                let addresses = verify_addresses(addresses, member, source).await;
                Reply::ProbedBack(self.probe_back(addresses, runs, Depth { thorough, ..Depth::default() }).await)
            }
            Request::Check { members, thorough } if member.is_some() && members.len() <= MATRIX_SERVERS_MAX => {
                let servers = members.iter().filter_map(|node| view.members.get(node).cloned()).collect();
                Reply::Checked(self.check_row(&view, servers, Depth { thorough, ..Depth::default() }).await.pairs)
            }
            Request::Check { .. } => Reply::Refused,
        })
    }

    /// Probes the caller's proven addresses, and counts the pings that have arrived from its `runs`.
    async fn probe_back(&self, addresses: CallerAddresses, runs: Vec<u64>, depth: Depth) -> ProbedBack {
        let probes = self.local.probe(&addresses.proven, depth).await;
        let heard = runs.into_iter().map(|run| self.responder.heard(run)).collect();
        let seen = probes.into_iter().map(|(probed, _)| without_banner(probed)).collect();
        ProbedBack { seen, heard, skipped: addresses.skipped }
    }
}

impl RequestLimit {
    pub(super) fn new() -> Self {
        Self { answers: Arc::new(Semaphore::new(ANSWERS_AT_ONCE)), refilled_at: Mutex::new(Instant::now()) }
    }

    /// Returns a permit to hold while `request` is answered, or `None` if it exceeds a limit.
    fn admit(&self, request: &[u8]) -> Option<OwnedSemaphorePermit> {
        let now = Instant::now();
        let mut refilled_at = self.refilled_at.lock().unwrap_or_else(PoisonError::into_inner);
        if request.len() > REQUEST_BYTES_MAX || *refilled_at >= now + ANSWER_INTERVAL * ANSWER_BURST {
            return None;
        }

        *refilled_at = now.max(*refilled_at) + ANSWER_INTERVAL;
        self.answers.clone().try_acquire_owned().ok()
    }
}

impl Service for ProbeService {
    fn keys(&self) -> Vec<Key> {
        self.local.accepted_keys()
    }

    fn identity(&self) -> Identity {
        self.local.identity()
    }

    fn is_evicted(&self, id: &str) -> bool {
        self.local.is_evicted(id)
    }

    fn answer<'a>(&'a self, caller: &'a Identity, from: SocketAddr, request: Vec<u8>) -> BoxFuture<'a, Vec<u8>> {
        let reply = async move {
            let checker = self.checker.upgrade()?;
            let _permit = checker.request_limit.admit(&request)?;

            // The acceptor gives a WebSocket the port 0, since it may come from a proxy, which must not be probed.
            let source = if from.port() == 0 { None } else { Some(from) };
            checker.answer(caller.id.parse().ok()?, source, &request).await
        };
        Box::pin(async move { encode(&reply.await.unwrap_or(Reply::Refused)) })
    }
}

/// Hides what another program has answered, since the caller must not read it through this server.
fn without_banner(mut probed: Probed) -> Probed {
    if let Some(Greeting::Foreign(banner)) = &mut probed.seen.greeting {
        "...".clone_into(banner);
    }
    probed
}

/// Sorts the `claimed` addresses by whether they are proven to be the caller's.
async fn verify_addresses(
    claimed: Vec<Address>,
    member: Option<&Server>,
    source: Option<SocketAddr>,
) -> CallerAddresses {
    let mut addresses = CallerAddresses::default();
    for address in claimed.into_iter().take(ADDRESSES_MAX) {
        if member.is_some_and(|member| member.addresses.contains(&address)) {
            addresses.proven.push(address);
        } else if let Some(numeric) = resolve_on_host(&address, source).await {
            // The probe gets the numeric address, since a second lookup could lead elsewhere.
            addresses.proven.push(numeric.to_string().as_str().into());
        } else {
            addresses.skipped.push(address);
        }
    }
    addresses
}

/// Resolves a TCP address, and returns the result that has the IP of `source`.
async fn resolve_on_host(address: &Address, source: Option<SocketAddr>) -> Option<SocketAddr> {
    if !address.takes_datagrams() {
        return None;
    }

    let host = source?.ip().to_canonical();
    let resolved = timeout(RESOLVE_TIMEOUT, knot_lookup::address(&address.0)).await.ok()?.ok()?;
    resolved.into_iter().find(|found| found.ip() == host)
}
