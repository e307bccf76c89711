//! Keeps the clients of spaces' ports from taking the connections that the API needs.
//!
//! An application can hold a request or a WebSocket for hours. Once such a client is authorized, its connection leaves
//! the limits on requests, and counts against a share of its space instead.

use std::net::IpAddr;
use std::sync::Weak;

use knot_api::inside::{Open, Reason};
use knot_domain::spaces::inside::{Budget, Claim, StreamError, StreamLimits, port_holder};
use knot_node::hosts::{Counted, Host, Hosts};

use super::activity::Activity;

/// The limits on the connections of clients to the ports of spaces.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct PortLimits {
    pub(super) all: usize,
    pub(super) per_space: usize,
}

/// Counts the client connections that lead to ports of spaces. Clones share the counts.
#[derive(Clone, Debug)]
pub(super) struct PortClients {
    by_space: Budget,
    by_host: Hosts,
}

/// Counts one connection until it is dropped.
#[derive(Debug)]
pub(super) struct PortPermit {
    _of_space: Claim,
    _of_host: Counted,
}

/// The connection of a request, which a handler finds in the request's extensions.
#[derive(Clone, Debug)]
pub(crate) struct ClientConnection {
    pub(super) clients: PortClients,
    /// Weak, because the activity owns the callback of an upgrade, which may own this.
    pub(super) activity: Weak<Activity>,
    pub(super) from: IpAddr,
}

impl From<StreamLimits> for PortLimits {
    fn from(limits: StreamLimits) -> Self {
        // As many requests may wait for a connection into the space as may have one.
        Self { all: limits.connections, per_space: limits.space_connections.saturating_mul(2) }
    }
}

impl Default for PortLimits {
    fn default() -> Self {
        StreamLimits::default().into()
    }
}

impl PortClients {
    pub(super) fn new(limits: PortLimits) -> Self {
        Self { by_space: Budget::new(limits.all, limits.per_space), by_host: Hosts::new(limits.all) }
    }

    pub(super) fn count(&self) -> usize {
        self.by_space.used()
    }

    pub(super) fn count_of(&self, host: Host) -> usize {
        self.by_host.count(host)
    }
}

impl ClientConnection {
    /// If `open` asks for a port, counts the connection against the space until the response or the WebSocket ends.
    pub(crate) fn charge_to_space(&self, space_id: &str, open: &Open) -> Result<(), StreamError> {
        let Some(holder) = port_holder(space_id, open) else { return Ok(()) };

        let full = || StreamError::new(Reason::TooMany, "the space has too many clients on this server; retry later");
        let of_space = self.clients.by_space.claim(&holder).map_err(|_| full())?;
        let of_host = self.clients.by_host.enter(self.from).ok_or_else(full)?;
        if let Some(activity) = self.activity.upgrade() {
            activity.on_port(PortPermit { _of_space: of_space, _of_host: of_host });
        }
        Ok(())
    }
}
