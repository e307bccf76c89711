//! The open streams to peers, and recent connection problems.
//!
//! The driver records them here, so that the API can show them and tunnels can find their session.

mod addresses;

use std::collections::{BTreeMap, HashMap};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use knot_engine::seal::KeyId;
use knot_engine::{Instant, NodeId, SessionId, Wall};

pub use self::addresses::{SharedAddress, settled_addresses, shared_addresses};
use crate::tunnels::TunnelOpener;

const PROBLEMS_MAX: usize = 64;
/// A problem expires unless it recurs. Retries are at most minutes apart.
const EXPIRY_MS: i64 = 15 * 60_000;

/// A stream must last this long to resolve a problem, since a peer may refuse it after the handshake.
const STABLE_AFTER_MS: i64 = 30_000;

/// How long a refused connection counts as a sign that no server runs at its address.
const REFUSAL_MEMORY: Duration = Duration::from_secs(10);

/// A stream's transport.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Pipe {
    /// A direct TCP connection.
    Tcp,
    /// A WebSocket to or from an HTTP port, possibly through a proxy.
    WebSocket,
    /// Relayed by `carrier`.
    Circuit {
        /// The member that forwards the encrypted bytes.
        carrier: NodeId,
    },
}

impl Pipe {
    /// The label for display: `tcp`, `wss` or `circuit`.
    #[must_use]
    pub fn name(self) -> &'static str {
        match self {
            Self::Tcp => "tcp",
            Self::WebSocket => "wss",
            Self::Circuit { .. } => "circuit",
        }
    }
}

/// How an open stream to a peer is carried and secured.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Link {
    /// The transport under the session.
    pub pipe: Pipe,
    /// The cluster key of the session, once the handshake has agreed on one.
    pub key: Option<KeyId>,
}

/// A connection problem.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LinkProblem {
    /// The dialed address, or the refused host.
    pub address: String,
    /// What went wrong, as a message for the operator.
    pub error: String,
    /// When this error began. It resets if the error changes, or returns after a stable period.
    pub since: Wall,
    /// When it last occurred.
    pub last: Wall,
    /// When a handshake first succeeded again.
    resolved_at: Option<Wall>,
}

/// The earlier name of [`LinkProblem`].
pub use LinkProblem as Trouble;

/// A live member with which replication makes no progress.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Stall {
    /// The peer at the other end of the stream.
    pub node: NodeId,
    /// That peer's server name.
    pub name: String,
    /// When this server noticed.
    pub since: Wall,
    /// The reason. If several apply, it is the most specific one.
    pub reason: StallReason,
    /// Since when the data has differed, across reconnects.
    pub differs_since: Option<Instant>,
}

/// Why a [`Stall`] is reported.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum StallReason {
    /// The data differs and none moves, or the stream timed out.
    NoProgress,
    /// The member says that it cannot store anything.
    DiskFull,
    /// Data moves, but waits 20 s or longer in the stream.
    Backlog,
}

impl StallReason {
    /// The name in the API.
    #[must_use]
    pub fn name(self) -> &'static str {
        match self {
            Self::NoProgress => "no_progress",
            Self::DiskFull => "disk_full",
            Self::Backlog => "backlog",
        }
    }
}

/// A shared table of streams and problems. The driver writes it, and the API reads it.
#[derive(Clone, Debug, Default)]
pub struct Links(Arc<Mutex<LinkTable>>);

#[derive(Debug, Default)]
struct LinkTable {
    streams: HashMap<SessionId, OpenStream>,
    /// The latest problem of each address.
    problems: BTreeMap<String, LinkProblem>,
    /// When each address has last refused a connection, within [`REFUSAL_MEMORY`].
    refusals: BTreeMap<String, tokio::time::Instant>,
    stalls: Vec<Stall>,
    unmet_peers: usize,
}

#[derive(Debug)]
struct OpenStream {
    link: Link,
    /// The dialed address, or the remote host.
    address: String,
    tunnel_opener: TunnelOpener,
}

impl LinkProblem {
    /// Whether the problem has neither been resolved nor expired.
    fn is_current(&self, now: Wall) -> bool {
        self.resolved_at.is_none() && now.0.saturating_sub(self.last.0) < EXPIRY_MS
    }

    /// Records another failure. It begins a new problem if its error differs, or if a stream has lasted in between.
    fn on_failure(&mut self, error: String, now: Wall) {
        let was_stable =
            self.resolved_at.is_some_and(|resolved_at| now.0.saturating_sub(resolved_at.0) >= STABLE_AFTER_MS);
        if self.error != error || was_stable {
            self.error = error;
            self.since = now;
        }

        self.resolved_at = None;
        self.last = now;
    }
}

impl Links {
    /// Describes the stream of `session`. Returns `None` if it has no open stream.
    #[must_use]
    pub fn get(&self, session: SessionId) -> Option<Link> {
        self.state().streams.get(&session).map(|stream| stream.link)
    }

    /// The dialed address, or the remote host.
    #[must_use]
    pub fn address(&self, session: SessionId) -> Option<String> {
        self.state().streams.get(&session).map(|stream| stream.address.clone())
    }

    /// The problems that occurred recently, and that no successful handshake has followed.
    #[must_use]
    pub fn problems(&self, now: Wall) -> Vec<LinkProblem> {
        self.state().problems.values().filter(|problem| problem.is_current(now)).cloned().collect()
    }

    /// The live members with which replication makes no progress.
    #[must_use]
    pub fn stalls(&self) -> Vec<Stall> {
        self.state().stalls.clone()
    }

    /// How many addresses of `peers` have not led to another server. 0 once this server has met its cluster.
    #[must_use]
    pub fn unmet_peers(&self) -> usize {
        self.state().unmet_peers
    }

    pub(crate) fn set_unmet_peers(&self, peers: usize) {
        self.state().unmet_peers = peers;
    }

    pub(crate) fn set_stalls(&self, stalls: Vec<Stall>) {
        self.state().stalls = stalls;
    }

    /// Drops the problem of an address that no longer matters.
    pub(crate) fn forget(&self, address: &str) {
        self.state().problems.remove(address);
    }

    /// Records a new stream, whose handshake is still to come.
    pub(crate) fn handle_opened(&self, session: SessionId, pipe: Pipe, address: String, tunnel_opener: TunnelOpener) {
        self.state().streams.insert(session, OpenStream { link: Link { pipe, key: None }, address, tunnel_opener });
    }

    /// The handle through which tunnels are opened on `session`.
    pub(crate) fn tunnel_opener(&self, session: SessionId) -> Option<TunnelOpener> {
        self.state().streams.get(&session).map(|stream| stream.tunnel_opener.clone())
    }

    /// Records the key on which the handshake has agreed.
    pub(crate) fn set_key(&self, session: SessionId, agreed: KeyId) {
        if let Some(stream) = self.state().streams.get_mut(&session) {
            stream.link.key = Some(agreed);
        }
    }

    pub(crate) fn handle_closed(&self, session: SessionId) {
        self.state().streams.remove(&session);
    }

    pub(crate) fn handle_refusal(&self, address: &str) {
        let refusals = &mut self.state().refusals;
        refusals.retain(|_, at| at.elapsed() < REFUSAL_MEMORY);
        refusals.insert(address.to_owned(), tokio::time::Instant::now());
    }

    pub(crate) fn has_just_refused(&self, address: &str) -> bool {
        self.state().refusals.get(address).is_some_and(|at| at.elapsed() < REFUSAL_MEMORY)
    }

    /// Marks the problem as tentatively resolved.
    pub(crate) fn resolve(&self, address: &str, now: Wall) {
        if let Some(known) = self.state().problems.get_mut(address) {
            known.resolved_at = known.resolved_at.or(Some(now));
        }
    }

    /// Records a failure at `address`. In a full table, a new address replaces the one that failed least recently.
    pub(crate) fn report(&self, address: &str, error: String, now: Wall) {
        let mut state = self.state();
        if let Some(known) = state.problems.get_mut(address) {
            known.on_failure(error, now);
            return;
        }

        if state.problems.len() >= PROBLEMS_MAX {
            let oldest = state.problems.values().min_by_key(|problem| problem.last.0);
            if let Some(oldest) = oldest.map(|problem| problem.address.clone()) {
                state.problems.remove(&oldest);
            }
        }

        let problem = LinkProblem { address: address.to_owned(), error, since: now, last: now, resolved_at: None };
        state.problems.insert(address.to_owned(), problem);
    }

    fn state(&self) -> MutexGuard<'_, LinkTable> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn problems_expire_or_resolve() {
        let links = Links::default();
        links.report("a:1", "refused".to_owned(), Wall(1));
        links.report("a:1", "refused".to_owned(), Wall(5));
        let [problem] = &links.problems(Wall(6))[..] else { panic!("one") };
        assert_eq!((problem.since, problem.last), (Wall(1), Wall(5)));
        links.report("a:1", "expired".to_owned(), Wall(7));
        assert_eq!(links.problems(Wall(7))[0].since, Wall(7), "another problem is a new one");
        assert!(links.problems(Wall(7 + EXPIRY_MS)).is_empty());
        links.resolve("a:1", Wall(8));
        assert!(links.problems(Wall(8)).is_empty());
    }

    #[test]
    fn refusal_after_each_handshake_is_one_problem() {
        let links = Links::default();
        let refused = |at: i64| links.report("a:1", "evicted".to_owned(), Wall(at));
        refused(1);
        for at in [10_000, 70_000] {
            links.resolve("a:1", Wall(at));
            refused(at + 5);
            assert_eq!(links.problems(Wall(at + 5))[0].since, Wall(1));
        }
        links.resolve("a:1", Wall(90_000));
        refused(90_000 + STABLE_AFTER_MS);
        assert_eq!(
            links.problems(Wall(90_000 + STABLE_AFTER_MS))[0].since,
            Wall(90_000 + STABLE_AFTER_MS),
            "a stream has lasted"
        );
    }

    #[test]
    fn oldest_problems_are_evicted() {
        let links = Links::default();
        for at in 0..200 {
            links.report(&format!("host{at}"), "refused".to_owned(), Wall(at));
        }
        let kept = links.problems(Wall(200));
        assert_eq!(kept.len(), PROBLEMS_MAX);
        assert!(kept.iter().any(|problem| problem.address == "host199"));
    }
}
