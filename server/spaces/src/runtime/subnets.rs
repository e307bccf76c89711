//! Chooses the subnet of an owner's network.
//!
//! The runtime routes a network's whole subnet to its bridge, so the server can no longer reach any other machine with
//! such an address. The subnets are therefore small, come from one range, and avoid the host's routes and the peers.

use std::net::{IpAddr, Ipv4Addr};
use std::time::Duration;

use futures_util::StreamExt;
use ipnet::Ipv4Net;
use tokio::time::Instant;

use super::os;

/// A subnet has room for 125 containers.
const SUBNET_BITS: u8 = 25;
/// A shorter route is a part of the default route, such as the two halves that a VPN adds.
const ROUTE_BITS_MIN: u8 = 8;
const LOOKUPS_MAX: usize = 16;
/// The limit for resolving the names of all peers.
const LOOKUP_TIMEOUT: Duration = Duration::from_secs(5);

/// The addresses from which the owners' networks take their subnets.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct NetworkRange(Ipv4Net);

/// Where the owners' networks may be.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Addressing {
    pub range: NetworkRange,
    /// The names and addresses of the other servers that this one must reach.
    pub peers: Vec<String>,
}

impl NetworkRange {
    /// The error is a message for the operator.
    pub fn parse(text: &str) -> Result<Self, String> {
        let wrong = |why: &str| format!("`{text}` {why}: write a free range such as {}", Self::default());
        let range: Ipv4Net = text.trim().parse().map_err(|_| wrong("is not an IPv4 network"))?;
        if range != range.trunc() {
            return Err(format!("`{text}` is not the start of a network: write {}", range.trunc()));
        }
        if !(ROUTE_BITS_MIN..=SUBNET_BITS).contains(&range.prefix_len()) {
            return Err(wrong(&format!("must have a prefix of {ROUTE_BITS_MIN} to {SUBNET_BITS} bits")));
        }

        let start = range.network();
        let is_special = start.is_loopback() || start.is_link_local() || !(1..224).contains(&start.octets()[0]);
        if is_special {
            return Err(wrong("is reserved for another purpose"));
        }
        Ok(Self(range))
    }

    pub(super) fn contains(self, subnet: &Ipv4Net) -> bool {
        self.0.contains(subnet)
    }

    /// The subnets that overlap none of the `taken` addresses, in order.
    pub(super) fn free_subnets(self, mut taken: Vec<Ipv4Net>) -> impl Iterator<Item = Ipv4Net> {
        taken.retain(|other| other.prefix_len() >= ROUTE_BITS_MIN && overlap(&self.0, other));
        let subnets = self.0.subnets(SUBNET_BITS).expect("a range is no smaller than a subnet");
        subnets.filter(move |subnet| !taken.iter().any(|other| overlap(subnet, other)))
    }
}

impl Default for NetworkRange {
    /// RFC 2544 reserves it for tests, so neither offices nor the Internet use it. A private range could be that of an
    /// office behind the default gateway, which no route reveals.
    fn default() -> Self {
        Self(Ipv4Net::new_assert(Ipv4Addr::new(198, 19, 0, 0), 16))
    }
}

impl std::fmt::Display for NetworkRange {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        self.0.fmt(f)
    }
}

impl Addressing {
    /// The host's routes and the addresses of the peers. It leaves out a peer whose name does not resolve in time.
    pub(super) async fn taken(&self) -> Vec<Ipv4Net> {
        let mut taken = tokio::task::spawn_blocking(os::routes).await.unwrap_or_default();

        // An address needs no lookup, and must not wait behind a name that does not resolve.
        let mut names = Vec::new();
        for peer in &self.peers {
            match peer.parse::<IpAddr>() {
                Ok(address) => taken.extend(as_network(address)),
                Err(_) => names.push(knot_lookup::host(peer, 0)),
            }
        }

        let deadline = Instant::now() + LOOKUP_TIMEOUT;
        let mut lookups = futures_util::stream::iter(names).buffer_unordered(LOOKUPS_MAX);
        while let Ok(Some(found)) = tokio::time::timeout_at(deadline, lookups.next()).await {
            taken.extend(found.into_iter().flatten().filter_map(|address| as_network(address.ip())));
        }
        taken
    }
}

fn as_network(address: IpAddr) -> Option<Ipv4Net> {
    if let IpAddr::V4(address) = address.to_canonical() { Some(address.into()) } else { None }
}

fn overlap(one: &Ipv4Net, other: &Ipv4Net) -> bool {
    one.contains(other) || other.contains(one)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_subnet_avoids_everything_but_the_default_route() {
        let free = |taken: &[&str]| -> Vec<String> {
            let taken = taken.iter().map(|network| network.parse().unwrap()).collect();
            NetworkRange::parse("10.1.0.0/23").unwrap().free_subnets(taken).map(|free| free.to_string()).collect()
        };
        assert_eq!(free(&["0.0.0.0/0", "0.0.0.0/1", "10.1.0.0/24", "10.1.1.200/32"]), ["10.1.1.0/25"]);
        assert_eq!(free(&["10.0.0.0/8"]), [] as [&str; 0]);
    }

    #[test]
    fn an_unusable_range_is_refused() {
        for (text, words) in [
            ("10.1.0.0", "is not an IPv4 network"),
            ("fd00::/64", "is not an IPv4 network"),
            ("10.1.2.3/16", "write 10.1.0.0/16"),
            ("10.1.0.0/26", "8 to 25 bits"),
            ("127.0.0.0/16", "reserved"),
            ("224.0.0.0/16", "reserved"),
        ] {
            assert!(NetworkRange::parse(text).unwrap_err().contains(words), "{text}");
        }
    }
}
