//! Limits the streams into spaces. A stream counts on its entry server and on its hosting server.
//!
//! | Kind | Counts against |
//! |---|---|
//! | a connection to a web port or a forwarded port | its space, and the tunnels between the two servers |
//! | any other stream, such as a terminal | its user |
//!
//! The two kinds share no [`Budget`], so no traffic to a port can block a terminal.
//!
//! The *entry server* is the one that the user talks to, and the *hosting server* has the container.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use knot_api::inside::{Open, Reason};

use super::StreamError;
use super::budget::{Budget, Claim, Exhausted};
use super::link::Request;

/// The default limit on the streams of one server, without connections to ports.
pub const STREAMS_MAX: usize = 256;
/// The default limit on the streams of one user on one server, without connections to ports.
pub const STREAMS_A_USER_MAX: usize = 64;
const CONNECTIONS_MAX: usize = 4_096;
const CONNECTIONS_A_SPACE_MAX: usize = 512;
/// Two servers have 512 tunnels for both directions. Connections to ports leave a quarter to the other streams.
const DIRECT_TUNNELS_MAX: usize = 384;
/// A third server relays 256 tunnels. Connections to ports leave a quarter of those too.
const RELAYED_TUNNELS_MAX: usize = 192;

/// The limits in `[server.spaces]`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct StreamLimits {
    /// The streams of one server, without connections to ports.
    pub streams: usize,
    /// The same for one user.
    pub user_streams: usize,
    /// The connections to ports that one server carries.
    pub connections: usize,
    /// The connections to the web ports of one space. Its forwarded ports may have as many again.
    pub space_connections: usize,
}

impl Default for StreamLimits {
    fn default() -> Self {
        Self {
            streams: STREAMS_MAX,
            user_streams: STREAMS_A_USER_MAX,
            connections: CONNECTIONS_MAX,
            space_connections: CONNECTIONS_A_SPACE_MAX,
        }
    }
}

/// The holder against which a connection to a port counts. `None` for any other stream.
///
/// Forwarded ports count separately, so that the visitors of a public web port cannot block the space's owner.
#[must_use]
pub fn port_holder(space_id: &str, open: &Open) -> Option<String> {
    if matches!(open, Open::Web { .. }) {
        Some(space_id.to_owned())
    } else if matches!(open, Open::Forward { .. }) {
        Some(format!("{space_id} forwarded"))
    } else {
        None
    }
}

/// How a stream gets from its entry server to its hosting server.
#[derive(Clone, Copy, Debug)]
pub(super) enum Hop<'a> {
    /// They are the same server.
    None,
    /// Through a tunnel between this server and the one with this id.
    Direct(&'a str),
    /// Through a third server.
    Relayed,
}

/// The open streams of this server. Clones share the counts.
#[derive(Clone, Debug)]
pub(in crate::spaces) struct Slots(Arc<Mutex<Budgets>>);

#[derive(Debug)]
struct Budgets {
    /// By user id. The admin token has the empty id.
    streams: Budget,
    connections: Budget,
    /// By the id of the other server.
    direct_tunnels: BTreeMap<String, Budget>,
    relayed_tunnels: Budget,
}

/// One open stream, which counts until it is dropped.
#[derive(Debug)]
pub(super) struct Slot {
    _stream: Claim,
    _tunnel: Option<Claim>,
}

impl Default for Slots {
    fn default() -> Self {
        Self(Arc::new(Mutex::new(Budgets::new(StreamLimits::default()))))
    }
}

impl Slots {
    /// Replaces the default limits. Call it before the first stream.
    pub(in crate::spaces) fn set_limits(&self, limits: StreamLimits) {
        *self.budgets() = Budgets::new(limits);
    }

    pub(super) fn take(&self, request: &Request, hop: Hop<'_>) -> Result<Slot, StreamError> {
        let mut budgets = self.budgets();
        let slot = match port_holder(&request.space_id, &request.open) {
            Some(holder) => budgets.take_connection(&holder, hop),
            None => budgets.take_stream(request.identity.user_id.as_deref().unwrap_or_default()),
        };
        slot.map_err(|message| StreamError::new(Reason::TooMany, message))
    }

    fn budgets(&self) -> MutexGuard<'_, Budgets> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Budgets {
    fn new(limits: StreamLimits) -> Self {
        Self {
            streams: Budget::new(limits.streams, limits.user_streams),
            connections: Budget::new(limits.connections, limits.space_connections),
            direct_tunnels: BTreeMap::new(),
            relayed_tunnels: Budget::new(RELAYED_TUNNELS_MAX, RELAYED_TUNNELS_MAX),
        }
    }

    fn take_stream(&self, user: &str) -> Result<Slot, String> {
        match self.streams.claim(user) {
            Ok(claim) => Ok(Slot { _stream: claim, _tunnel: None }),
            Err(Exhausted::Holder(max)) => {
                Err(format!("you have reached the limit of {max} streams on a server (`user_streams`); close some"))
            }
            Err(Exhausted::Total(max)) => {
                Err(format!("a server is near its limit of {max} streams (`max_streams`); close some, or retry later"))
            }
        }
    }

    fn take_connection(&mut self, holder: &str, hop: Hop<'_>) -> Result<Slot, String> {
        let connection = self.connections.claim(holder).map_err(|exhausted| match exhausted {
            Exhausted::Holder(max) => {
                format!("the space has reached its limit of {max} connections (`space_connections`); retry later")
            }
            Exhausted::Total(max) => {
                format!("the space has its share of a server's {max} connections (`max_connections`); retry later")
            }
        })?;

        let tunnel = self.tunnels(hop).map(|tunnels| tunnels.claim(holder)).transpose().map_err(|_| {
            "the space has its share of the connections between two servers; retry later, or use the server that runs it"
                .to_owned()
        })?;
        Ok(Slot { _stream: connection, _tunnel: tunnel })
    }

    fn tunnels(&mut self, hop: Hop<'_>) -> Option<&Budget> {
        match hop {
            Hop::None => None,
            Hop::Relayed => Some(&self.relayed_tunnels),
            Hop::Direct(peer) => {
                self.direct_tunnels.retain(|_, tunnels| tunnels.used() > 0);
                let tunnels = self.direct_tunnels.entry(peer.to_owned());
                Some(tunnels.or_insert_with(|| Budget::new(DIRECT_TUNNELS_MAX, DIRECT_TUNNELS_MAX)))
            }
        }
    }
}
