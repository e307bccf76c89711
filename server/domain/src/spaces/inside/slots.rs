//! Limits the streams into spaces. A stream counts on its entry server and on its hosting server.
//!
//! | Kind | Counts against |
//! |---|---|
//! | a connection to a web port or a forwarded port | its space, that space's owner, and any relay |
//! | any other stream, such as a terminal | its user |
//!
//! The two kinds share no [`Budget`], so no traffic to a port can block a terminal.
//!
//! The *entry server* is the one that the user talks to, and the *hosting server* has the container.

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
/// A third server relays 4,096 tunnels. Connections to ports leave a quarter of them to the other streams.
const RELAYED_TUNNELS_MAX: usize = 3_072;
/// The setting that a refusal names if a space has reached its own limit on connections.
const SPACE_LIMIT_KEY: &str = "`space_connections`";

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

/// Whether a refusal says that the space has reached its own limit on connections, and not one that spaces share.
///
/// The refusal may come from the hosting server, which sends the same [`Reason`] for all limits, so only the
/// message tells them apart.
#[must_use]
pub fn names_space_limit(message: &str) -> bool {
    message.contains(SPACE_LIMIT_KEY)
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
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Hop {
    /// They are the same server, or have a session with each other.
    Direct,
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
    /// By space.
    connections: Budget,
    /// The same connections by owner. An owner could otherwise get a further share with each space.
    owners: Budget,
    relayed_tunnels: Budget,
}

/// One open stream, which counts until it is dropped.
#[derive(Debug)]
pub(super) struct Slot {
    _claims: Vec<Claim>,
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

    /// `owner_id` is that of the space's owner.
    pub(super) fn take(&self, request: &Request, owner_id: &str, hop: Hop) -> Result<Slot, StreamError> {
        let budgets = self.budgets();
        let slot = match port_holder(&request.space_id, &request.open) {
            Some(holder) => budgets.take_connection(&holder, owner_id, hop),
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
            // One space can take two thirds, so this always leaves some to the owner's other spaces.
            owners: Budget::new(usize::MAX, limits.connections - limits.connections / 5),
            relayed_tunnels: Budget::new(RELAYED_TUNNELS_MAX, RELAYED_TUNNELS_MAX),
        }
    }

    fn take_stream(&self, user: &str) -> Result<Slot, String> {
        match self.streams.claim(user) {
            Ok(claim) => Ok(Slot { _claims: vec![claim] }),
            Err(Exhausted::Holder(max)) => {
                Err(format!("you have reached the limit of {max} streams on a server (`user_streams`); close some"))
            }
            Err(Exhausted::Total(max)) => {
                Err(format!("a server is near its limit of {max} streams (`max_streams`); close some, or retry later"))
            }
        }
    }

    fn take_connection(&self, holder: &str, owner_id: &str, hop: Hop) -> Result<Slot, String> {
        let connection = self.connections.claim(holder).map_err(|exhausted| match exhausted {
            Exhausted::Holder(max) => {
                format!("the space has reached its limit of {max} connections ({SPACE_LIMIT_KEY}); retry later")
            }
            Exhausted::Total(max) => {
                format!("the space has its share of a server's {max} connections (`max_connections`); retry later")
            }
        })?;

        let of_owner = self.owners.claim(owner_id).map_err(
            |_| "the spaces of its owner have their share of a server's connections (`max_connections`); retry later",
        )?;

        let mut claims = vec![connection, of_owner];
        if hop == Hop::Relayed {
            claims.push(self.relayed_tunnels.claim(holder).map_err(
                |_| "the space has its share of the relayed connections; retry later, or use the server that runs it",
            )?);
        }
        Ok(Slot { _claims: claims })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn no_number_of_spaces_lets_one_owner_take_all_connections() {
        let budgets = Budgets::new(StreamLimits { connections: 100, ..StreamLimits::default() });
        let fill = |space: &str, owner: &str| -> Vec<Slot> {
            std::iter::from_fn(|| budgets.take_connection(space, owner, Hop::Direct).ok()).collect()
        };

        let of_eve = ["a", "b", "c", "d"].map(|space| fill(space, "eve"));
        assert_eq!(of_eve.each_ref().map(Vec::len), [67, 13, 0, 0]);
        assert_eq!(fill("e", "bob").len(), 14);
    }

    #[test]
    fn a_refusal_shows_whether_the_limit_is_that_of_the_space() {
        let first_refusal = |limits: StreamLimits| -> String {
            let budgets = Budgets::new(limits);
            let mut slots = Vec::new();
            loop {
                match budgets.take_connection("a", "eve", Hop::Direct) {
                    Ok(slot) => slots.push(slot),
                    Err(message) => return message,
                }
            }
        };

        assert!(names_space_limit(&first_refusal(StreamLimits { space_connections: 2, ..StreamLimits::default() })));
        assert!(!names_space_limit(&first_refusal(StreamLimits { connections: 100, ..StreamLimits::default() })));
    }
}
