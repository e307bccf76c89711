//! Per-host resource limits.

use std::collections::HashMap;
use std::net::IpAddr;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

/// An IPv4 address or an IPv6 /64, the usual allocation per customer.
pub type Host = [u8; 8];

/// Counts a resource, such as connections, by remote [`Host`]. Clones share the counts.
#[derive(Clone, Debug)]
pub struct Hosts {
    per_host_max: usize,
    counts: Arc<Mutex<HashMap<Host, usize>>>,
}

/// One entry of a host, which counts until it is dropped.
#[derive(Debug)]
pub struct Counted {
    host: Host,
    hosts: Hosts,
}

impl Hosts {
    /// Creates counts that allow each host up to `per_host_max` entries at once.
    pub fn new(per_host_max: usize) -> Self {
        Self { per_host_max, counts: Arc::default() }
    }

    /// Counts one more entry for the host of `from`. Returns `None` if that host is at its limit.
    pub fn enter(&self, from: IpAddr) -> Option<Counted> {
        let host = host(from);
        let mut counts = self.lock();
        let count = counts.entry(host).or_insert(0);
        if *count >= self.per_host_max {
            return None;
        }

        *count += 1;
        drop(counts);
        Some(Counted { host, hosts: self.clone() })
    }

    /// The entries that a host holds now.
    #[doc(hidden)]
    pub fn count(&self, host: Host) -> usize {
        self.lock().get(&host).copied().unwrap_or(0)
    }

    fn lock(&self) -> MutexGuard<'_, HashMap<Host, usize>> {
        self.counts.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Drop for Counted {
    fn drop(&mut self) {
        let mut counts = self.hosts.lock();
        if let Some(count) = counts.get_mut(&self.host) {
            *count -= 1;
            if *count == 0 {
                counts.remove(&self.host);
            }
        }
    }
}

/// The host that an address counts against: a whole IPv4 address, even if mapped, or an IPv6 /64 prefix.
pub fn host(address: IpAddr) -> Host {
    match address.to_canonical() {
        IpAddr::V4(address) => {
            let [a, b, c, d] = address.octets();
            // No routed IPv6 prefix starts with zeros.
            [0, 0, 0, 0, a, b, c, d]
        }
        IpAddr::V6(address) => {
            let [a, b, c, d, e, f, g, h, ..] = address.octets();
            [a, b, c, d, e, f, g, h]
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn enter(hosts: &Hosts, from: &str, count: usize) -> Vec<Counted> {
        (0..count).filter_map(|_| hosts.enter(from.parse().unwrap())).collect()
    }

    #[test]
    fn one_host_leaves_room_for_others() {
        let hosts = Hosts::new(32);
        let first = enter(&hosts, "192.0.2.1", 100);
        assert_eq!(first.len(), 32);
        assert_eq!(enter(&hosts, "::ffff:192.0.2.1", 1).len(), 0, "the same address");
        assert_eq!(enter(&hosts, "192.0.2.2", 1).len(), 1);
        drop(first);
        assert_eq!(enter(&hosts, "192.0.2.1", 1).len(), 1);
        assert!(hosts.lock().is_empty(), "who has left is forgotten");
    }

    #[test]
    fn a_network_of_ipv6_is_one_host() {
        let hosts = Hosts::new(32);
        let held: Vec<Counted> = (0..100).flat_map(|n| enter(&hosts, &format!("2001:db8:1:2::{n:x}"), 1)).collect();
        assert_eq!(held.len(), 32);
        assert_eq!(enter(&hosts, "2001:db8:1:3::1", 1).len(), 1);
    }
}
