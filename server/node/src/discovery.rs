//! Turns configured peers into seeds: one address for each server that they name.
//!
//! The engine counts a seed as met when any server answers there, and trims only after it has met enough seeds. A name
//! with several addresses must therefore reach the engine as several seeds.
//!
//! | Peer | Seeds |
//! |---|---|
//! | a name of one server | the peer itself |
//! | a name of several servers | each address |
//! | a `wss://` URL whose name has several addresses | the URL, [pinned](pin) to each address |
//! | a `wss://` URL that a member advertises, or that an outbound proxy resolves | the peer itself |
//! | `_service._tcp.domain` | the seeds of each SRV target |
//! | whatever resolves to an address that this server advertises | that advertised address |

mod srv;

use std::collections::BTreeSet;
use std::io;
use std::net::{IpAddr, SocketAddr, UdpSocket};

use futures_util::future::join_all;
use knot_engine::Address;
use knot_engine::membership::SEEDS_MAX;

use crate::address::HostPort;
use crate::endpoint::{Endpoint, WebSocketUrl};
use crate::net::{Network, reaches, resolve};
use crate::websocket::Dialer;

/// Separates a URL from the IP that it is pinned to. No valid address contains a space.
const PIN: &str = " at ";

/// What this server knows before it looks up a peer.
#[derive(Clone, Debug, Default)]
pub(crate) struct LocalAddresses {
    pub(crate) advertised: Vec<Address>,
    /// The address of the cluster socket, if the server has one.
    pub(crate) bound: Option<SocketAddr>,
    /// The `wss://` peers that members advertise. Each stands for one server, however many gateways lead to it.
    pub(crate) member_urls: BTreeSet<Address>,
    /// Tells which URLs go through a proxy.
    pub(crate) dialer: Option<Dialer>,
}

/// A TCP address that this server advertises, with the result of its lookup.
struct OwnAddress<'a> {
    advertised: &'a Address,
    resolved: Vec<SocketAddr>,
}

impl LocalAddresses {
    /// Returns one seed for each server that `peer` names. Fails if `peer` does not resolve.
    pub(crate) async fn seeds(&self, network: &impl Network, peer: &Address) -> io::Result<BTreeSet<Address>> {
        let host = match peer.0.parse() {
            Ok(Endpoint::Direct(host)) => host,
            Ok(Endpoint::WebSocket(url)) => return self.seeds_of_url(network, peer, &url).await,
            Err(_) => return Ok([peer.clone()].into()),
        };

        let own = self.resolve_advertised(network).await;
        if !is_service(peer) {
            return Ok(self.seeds_of(peer, &resolve(network, &host).await?, &own));
        }

        let targets: BTreeSet<HostPort> = srv::targets(host.host()).await?.into_iter().collect();
        let lookups = targets.iter().take(SEEDS_MAX).map(|target| async {
            let absolute = srv::absolute(target);
            let plain = Address::from(target.to_string().as_str());

            // A target that does not resolve stays a seed, and so stays unmet.
            let found = resolve(network, &absolute).await.unwrap_or_default();
            let name = if self.advertised.contains(&plain) { plain } else { absolute.to_string().as_str().into() };
            self.seeds_of(&name, &found, &own)
        });
        Ok(join_all(lookups).await.into_iter().flatten().take(SEEDS_MAX).collect())
    }

    /// Says why connections to an advertised address miss the cluster socket, unless something forwards them.
    pub(crate) async fn mismatch(&self, network: &impl Network) -> Option<String> {
        let bound = self.bound?;
        let addresses = self.resolve_advertised(network).await;
        addresses.iter().find_map(|own| mismatch(bound, own.advertised, &own.resolved, is_local))
    }

    async fn resolve_advertised(&self, network: &impl Network) -> Vec<OwnAddress<'_>> {
        let mut addresses = Vec::new();
        for advertised in &self.advertised {
            if let Some(host) = direct(advertised) {
                let resolved = resolve(network, &host).await.unwrap_or_default();
                addresses.push(OwnAddress { advertised, resolved });
            }
        }
        addresses
    }

    /// Returns the seeds of a `wss://` peer, without comparing them with this server's addresses.
    ///
    /// A gateway routes by name and path, so only a handshake can tell that an address leads to this server.
    async fn seeds_of_url(
        &self,
        network: &impl Network,
        peer: &Address,
        url: &WebSocketUrl,
    ) -> io::Result<BTreeSet<Address>> {
        let is_one_server = self.advertised.contains(peer) || self.member_urls.contains(peer);
        if is_one_server || self.dialer.as_ref().is_some_and(|dialer| dialer.is_proxied(url)) {
            return Ok([peer.clone()].into());
        }

        let servers = self.servers(&resolve(network, &url.host).await?);
        if servers.len() <= 1 {
            return Ok([peer.clone()].into());
        }
        Ok(servers.iter().take(SEEDS_MAX).map(|server| pin(peer, server.ip())).collect())
    }

    /// Returns the seeds of a TCP peer, whose `name` has resolved to `found`.
    fn seeds_of(&self, name: &Address, found: &[SocketAddr], own: &[OwnAddress<'_>]) -> BTreeSet<Address> {
        let servers = self.servers(found);
        let is_one_server = servers.len() == 1;
        if servers.is_empty() || (is_one_server && self.advertised.contains(name)) {
            return [name.clone()].into();
        }

        let seeds = servers.iter().take(SEEDS_MAX).map(|server| match self.advertised_as(*server, own) {
            Some(advertised) => advertised,
            None if is_one_server => name.clone(),
            None => Address::from(server.to_string().as_str()),
        });
        seeds.collect()
    }

    /// Returns this server's advertised address that resolves to `server` and to no other server.
    ///
    /// Behind a NAT without hairpinning, no connection can tell a server that an address is its own.
    fn advertised_as(&self, server: SocketAddr, own: &[OwnAddress<'_>]) -> Option<Address> {
        if server.ip().is_loopback() {
            return None;
        }

        let found = own.iter().find(|own| own.resolved.contains(&server) && self.servers(&own.resolved).len() == 1)?;
        Some(found.advertised.clone())
    }

    /// Keeps one address for each server. A dual-stack server has one in each family, so only the larger family counts.
    fn servers(&self, found: &[SocketAddr]) -> BTreeSet<SocketAddr> {
        // /etc/hosts often adds a loopback address to the machine's own name.
        let has_remote = found.iter().any(|address| !address.ip().is_loopback());
        let usable = found.iter().filter(|address| !has_remote || !address.ip().is_loopback());
        let (v4, v6): (BTreeSet<SocketAddr>, BTreeSet<_>) = usable.partition(|address| address.is_ipv4());

        // The resolver lists the family first that this machine can route.
        let prefers_v4 =
            self.bound.is_some_and(|bound| bound.is_ipv4()) || found.first().is_some_and(SocketAddr::is_ipv4);
        let takes_v4 = if v4.len() == v6.len() { prefers_v4 } else { v4.len() > v6.len() };
        if takes_v4 { v4 } else { v6 }
    }
}

/// Spells a seed such as `wss://knot.internal at 10.0.0.2`. TLS and HTTP need the name, so the IP cannot replace it.
fn pin(url: &Address, ip: IpAddr) -> Address {
    format!("{url}{PIN}{ip}").as_str().into()
}

/// Splits a seed into its address and the IP that it is [pinned](pin) to.
pub(crate) fn unpin(seed: &Address) -> (&str, Option<IpAddr>) {
    if let Some((url, ip)) = seed.0.split_once(PIN)
        && let Ok(ip) = ip.parse::<IpAddr>()
    {
        return (url, Some(ip));
    }
    (&seed.0, None)
}

/// Whether `seed` is a numeric or pinned spelling of `endpoint`, whose name resolves to `at`.
pub(crate) fn is_alias(seed: &Address, endpoint: &Endpoint, at: SocketAddr) -> bool {
    let (address, pinned_ip) = unpin(seed);
    match endpoint {
        Endpoint::Direct(_) => pinned_ip.is_none() && address.parse() == Ok(at),
        Endpoint::WebSocket(own) => {
            let Some(ip) = pinned_ip else { return false };
            let Ok(Endpoint::WebSocket(url)) = address.parse::<Endpoint>() else { return false };
            SocketAddr::new(ip, url.host.port()) == at && url.prefix == own.prefix
        }
    }
}

/// Whether `peer` names an SRV record.
pub(crate) fn is_service(peer: &Address) -> bool {
    direct(peer).is_some_and(|host| srv::is_service(host.host()))
}

/// Whether `peer` is spelled so that it can only mean this machine.
pub(crate) fn names_this_machine(peer: &Address, server_name: &str) -> bool {
    let Ok(endpoint) = peer.0.parse::<Endpoint>() else { return false };
    let host = endpoint.host();
    match host.ip() {
        Some(ip) => is_local(SocketAddr::new(ip, 0)),
        None => host.is_loopback() || is_own_name(host.host(), server_name),
    }
}

/// Whether the first label of `host` is that of the server's name or of the machine's host name.
pub(crate) fn is_own_name(host: &str, server_name: &str) -> bool {
    let system = rustix::system::uname();
    let own = [server_name, system.nodename().to_str().unwrap_or_default()];
    own.iter().any(|name| name.split('.').next() == host.split('.').next())
}

/// Says why connections to `advertised`, which resolves to `found`, miss a socket at `bound`.
fn mismatch(
    bound: SocketAddr,
    advertised: &Address,
    found: &[SocketAddr],
    is_local: impl Fn(SocketAddr) -> bool,
) -> Option<String> {
    let (why, instead) = if bound.ip().is_loopback() && !direct(advertised)?.is_loopback() {
        ("which only this machine can reach", "0.0.0.0")
    } else if found.is_empty() {
        return None;
    } else if found.iter().all(|address| !reaches(bound, *address)) {
        ("which has the other IP family", "[::]")
    } else if !bound.ip().is_unspecified() && found.iter().all(|at| at.ip() != bound.ip() && is_local(*at)) {
        ("which is another address of this machine", if bound.is_ipv4() { "0.0.0.0" } else { "[::]" })
    } else {
        return None;
    };

    let port = bound.port();
    Some(format!(
        "this server advertises {advertised} but listens on {bound}, {why}; set `bind_addr` to {instead}:{port}"
    ))
}

/// Whether the IP of `address` belongs to this machine, as a successful bind shows.
pub(crate) fn is_local(address: SocketAddr) -> bool {
    UdpSocket::bind((address.ip(), 0)).is_ok()
}

/// Returns the host and port of a TCP address, or `None` for a URL or an invalid address.
fn direct(address: &Address) -> Option<HostPort> {
    match address.0.parse().ok()? {
        Endpoint::Direct(host) => Some(host),
        Endpoint::WebSocket(_) => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn addresses(text: &str) -> Vec<SocketAddr> {
        text.split_whitespace().map(|address| address.parse().unwrap()).collect()
    }

    #[test]
    fn a_name_becomes_one_seed_for_each_server() {
        let me = Address::from("me:1");
        let home = LocalAddresses {
            advertised: vec![me.clone()],
            bound: Some("0.0.0.0:1".parse().unwrap()),
            ..LocalAddresses::default()
        };
        for (own, found, seeds) in [
            ("10.0.0.9:1", "", "all:1"),
            ("10.0.0.9:1", "10.0.0.1:1", "all:1"),
            ("10.0.0.9:1", "[fd00::1]:1 10.0.0.1:1", "all:1"),
            ("10.0.0.9:1", "127.0.1.1:1 10.0.0.1:1", "all:1"),
            ("10.0.0.9:1", "10.0.0.9:1", "me:1"),
            ("10.0.0.9:1", "10.0.0.9:2", "all:1"),
            ("10.0.0.9:1", "10.0.0.9:1 10.0.0.1:1", "10.0.0.1:1 me:1"),
            ("10.0.0.9:1", "[fd00::1]:1 [fd00::2]:1 10.0.0.1:1 10.0.0.2:1", "10.0.0.1:1 10.0.0.2:1"),
            ("10.0.0.9:1", "[fd00::1]:1 [fd00::2]:1 10.0.0.1:1", "[fd00::1]:1 [fd00::2]:1"),
            // An advertised name of several servers does not make them all this server.
            ("10.0.0.9:1 10.0.0.1:1", "10.0.0.9:1 10.0.0.1:1", "10.0.0.1:1 10.0.0.9:1"),
        ] {
            let own = [OwnAddress { advertised: &me, resolved: addresses(own) }];
            let made = home.seeds_of(&"all:1".into(), &addresses(found), &own);
            assert_eq!(made, seeds.split(' ').map(Address::from).collect(), "{found}");
        }
    }

    #[test]
    fn the_bound_address_is_compared_with_the_advertised_one() {
        for (bound, advertised, found, expected) in [
            ("0.0.0.0:1", "a:1", "10.0.0.1:1", None),
            ("[::]:1", "a:1", "10.0.0.1:1", None),
            ("10.0.0.1:1", "nat:2", "192.0.2.1:2", None),
            ("10.0.0.1:1", "unresolved:1", "", None),
            ("127.0.0.1:1", "localhost:1", "127.0.0.1:1", None),
            ("127.0.1.1:1", "a:1", "127.0.1.1:1", Some("only this machine")),
            ("0.0.0.0:1", "[fd00::1]:1", "[fd00::1]:1", Some("[::]:1")),
            ("10.0.0.1:1", "10.0.0.2:1", "10.0.0.2:1", Some("another address")),
        ] {
            let is_local = |address: SocketAddr| address.to_string().starts_with("10.");
            let said = mismatch(bound.parse().unwrap(), &advertised.into(), &addresses(found), is_local);
            assert_eq!(said.is_some(), expected.is_some(), "{bound} {advertised}");
            assert!(said.unwrap_or_default().contains(expected.unwrap_or_default()), "{bound} {advertised}");
        }
    }
}
