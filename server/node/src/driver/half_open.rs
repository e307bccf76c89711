//! Limits concurrent incoming handshakes, in total and per host.

use std::net::IpAddr;
use std::sync::Arc;

use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use crate::hosts::{Counted, Hosts};

const HANDSHAKES_MAX: usize = 256;
const HANDSHAKES_PER_HOST_MAX: usize = 32;

#[derive(Clone, Debug)]
pub(super) struct HalfOpen {
    all: Arc<Semaphore>,
    hosts: Hosts,
}

#[derive(Debug)]
pub(super) struct HandshakePermit {
    _total: OwnedSemaphorePermit,
    _per_host: Counted,
}

impl HalfOpen {
    pub(super) fn new() -> Self {
        Self { all: Arc::new(Semaphore::new(HANDSHAKES_MAX)), hosts: Hosts::new(HANDSHAKES_PER_HOST_MAX) }
    }

    /// No per-host limit, since all streams may come from one proxy.
    pub(super) fn behind_proxies() -> Self {
        Self { hosts: Hosts::new(HANDSHAKES_MAX), ..Self::new() }
    }

    /// Takes a permit for one handshake. `None` if either limit is reached.
    pub(super) fn enter(&self, from: IpAddr) -> Option<HandshakePermit> {
        let total = self.all.clone().try_acquire_owned().ok()?;
        Some(HandshakePermit { _total: total, _per_host: self.hosts.enter(from)? })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn enter(half_open: &HalfOpen, from: &str, count: usize) -> Vec<HandshakePermit> {
        (0..count).filter_map(|_| half_open.enter(from.parse().unwrap())).collect()
    }

    #[test]
    fn one_host_leaves_room_for_others() {
        let half_open = HalfOpen::new();
        let first = enter(&half_open, "192.0.2.1", 100);
        assert_eq!(first.len(), HANDSHAKES_PER_HOST_MAX);
        assert_eq!(enter(&half_open, "192.0.2.2", 1).len(), 1);
    }

    #[test]
    fn proxy_may_use_all_permits() {
        let half_open = HalfOpen::behind_proxies();
        let all = enter(&half_open, "192.0.2.1", 2 * HANDSHAKES_MAX);
        assert_eq!(all.len(), HANDSHAKES_MAX);
    }

    #[test]
    fn all_hosts_together_are_bounded() {
        let half_open = HalfOpen::new();
        let held: Vec<HandshakePermit> = (0..20).flat_map(|n| enter(&half_open, &format!("192.0.2.{n}"), 20)).collect();
        assert_eq!(held.len(), HANDSHAKES_MAX);
    }
}
