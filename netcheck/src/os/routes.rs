//! Asks Linux how it routes packets to a peer. Nothing here sends a packet or needs a privilege.
//!
//! Policy rules can give each kind of packet a route of its own. This module therefore asks separately for the
//! connections that the machine opens, for its replies to the peer's connections, and for its UDP.

use std::collections::BTreeSet;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};

use ipnet::IpNet;
use nix::libc;
use nix::net::if_::if_indextoname;

use super::counters;
use super::interfaces::{self, Interfaces, OwnAddress};
use super::neighbours::{self, NeighbourEntry};
use super::netlink::{self, Message};
use super::rules::{self, Decision, Flow, Rules, TCP, UDP};
use crate::clues::{ListenerRoutes, LocalRoute, MarkedRoute, ReplyRoute, Surroundings};
use crate::neighbours::NeighbourKey;

/// Addresses that are reserved for documentation, and so match only a default route.
const ANYWHERE_V4: Ipv4Addr = Ipv4Addr::new(192, 0, 2, 254);
const ANYWHERE_V6: Ipv6Addr = Ipv6Addr::new(0x3fff, 0, 0, 0, 0, 0, 0, 1);
/// For how many of the machine's addresses the route of replies is looked up.
const REPLY_SOURCES_MAX: usize = 8;
const MARKS_MAX: usize = 8;
/// The errors of the route types `blackhole`, `unreachable` and `prohibit`.
const BLOCKING_ERRORS: [i32; 3] = [libc::EINVAL, libc::EHOSTUNREACH, libc::EACCES];

/// Asks the kernel to name the table in which it found the route.
const RTM_F_LOOKUP_TABLE: u32 = 0x1000;
/// Asks the kernel for the matching table entry, with its own prefix length.
const RTM_F_FIB_MATCH: u32 = 0x2000;
const RTA_VIA: u16 = 18;
const RTA_IP_PROTO: u16 = 27;
const RTA_SPORT: u16 = 28;
const RTA_DPORT: u16 = 29;

/// The kernel's tables that explain a route, read once for several flows to one peer.
struct Tables {
    interfaces: Interfaces,
    rules: Rules,
    neighbours: Vec<NeighbourEntry>,
}

/// The kernel's answer to `ip route get`.
struct RouteEntry(Message);

/// Gathers what the kernel knows about the way of a TCP connection to `to`.
pub(crate) fn surroundings(to: SocketAddr) -> Surroundings {
    let to = canonical(to);
    let tables = Tables::read(to.ip());
    let flow = connection_to(to);
    let route = tables.connection_route(flow);

    let errno = look_up(flow, 0).and_then(Result::err);
    let blocking_rule = errno.and_then(|errno| tables.rules.explain(flow, Decision::Refused { errno }));

    let interfaces = &tables.interfaces;
    let running_names: BTreeSet<_> = interfaces.running().map(|own| &own.interface).collect();
    let dead_in_subnet = interfaces.dead().find(|own| own.subnet.contains(&to.ip()));

    Surroundings {
        marked_route: route.as_ref().and_then(|route| tables.marked_route(flow, route)).map(Box::new),
        route: route.map(Box::new),
        is_route_blocking: blocking_rule.is_some() || errno.is_some_and(|errno| BLOCKING_ERRORS.contains(&errno)),
        blocking_rule,
        has_dead_interface: interfaces.dead().next().is_some(),
        dead_interface_in_subnet: dead_in_subnet.map(|own| own.interface.clone()),
        has_several_interfaces: running_names.len() > 1,
        hardware_addresses: interfaces.hardware_addresses.iter().copied().collect(),
        duplicate_addresses: if to.is_ipv6() { interfaces::duplicate_addresses() } else { Vec::new() },
        has_checksum_errors: counters::has_checksum_errors(),
        ..Surroundings::default()
    }
}

/// Looks up how packets leave from the sockets that are `bound` to an address, on their way to the peer at `to`.
pub(crate) fn listener_routes(bound: SocketAddr, to: SocketAddr) -> ListenerRoutes {
    let to = canonical(to);
    let tables = Tables::read(to.ip());
    let usual = tables.connection_route(connection_to(to));
    let bound_ip = Some(bound.ip().to_canonical()).filter(|ip| !ip.is_unspecified());
    if bound_ip.is_some_and(|ip| ip.is_ipv4() != to.is_ipv4()) {
        return ListenerRoutes::default();
    }

    // The peer may dial any address of a wildcard socket. An address in its own subnet is the likeliest.
    let mut sources: Vec<_> = tables.interfaces.running().collect();
    sources.retain(|own| own.subnet.addr().is_ipv4() == to.is_ipv4());
    sources.retain(|own| bound_ip.is_none_or(|ip| ip == own.subnet.addr()));
    sources.sort_by_key(|own| !own.subnet.contains(&to.ip()));
    sources.truncate(REPLY_SOURCES_MAX);
    let replies = sources.iter().filter_map(|own| tables.reply_route(own, bound.port(), to.ip(), usual.as_ref()));

    let datagrams = Flow { source: bound_ip, source_port: bound.port(), protocol: UDP, ..tcp_to(to) };
    let udp = tables.route(datagrams).filter(|udp| usual.as_ref().is_some_and(|tcp| !share_next_hop(udp, tcp)));
    ListenerRoutes { replies: replies.collect(), udp }
}

impl Tables {
    fn read(peer: IpAddr) -> Self {
        Self { interfaces: Interfaces::read(), rules: Rules::read(peer), neighbours: neighbours::read() }
    }

    /// Describes the route of a connection that the machine opens.
    fn connection_route(&self, flow: Flow) -> Option<LocalRoute> {
        let mut route = self.route(flow)?;

        // Machines with several interfaces often repeat their main routes in a table for each source address. Such a
        // rule changes nothing, and must not look like a VPN's.
        if let Some(unbound) = self.route(Flow { source: None, ..flow })
            && share_next_hop(&unbound, &route)
        {
            route.is_by_policy = unbound.is_by_policy;
        }
        Some(route)
    }

    /// Describes the route of the replies from `own` to `peer`. `usual` is that of the machine's own connections.
    fn reply_route(&self, own: &OwnAddress, port: u16, peer: IpAddr, usual: Option<&LocalRoute>) -> Option<ReplyRoute> {
        let source = SocketAddr::new(own.subnet.addr(), port);
        let flow = Flow { source: Some(source.ip()), source_port: port, ..tcp_to(SocketAddr::new(peer, 0)) };

        if let Err(errno) = look_up(flow, 0)? {
            let is_unroutable = errno == libc::ENETUNREACH || BLOCKING_ERRORS.contains(&errno);
            let blocking_rule = self.rules.explain(flow, Decision::Refused { errno });
            return is_unroutable.then_some(ReplyRoute { source, route: None, blocking_rule, is_diverted: false });
        }

        let route = self.route(flow)?;
        let has_other_gateway =
            usual.is_some_and(|usual| usual.interface == route.interface && usual.gateway != route.gateway);
        let is_diverted = !route.is_local && (route.interface != own.interface || has_other_gateway);
        Some(ReplyRoute { source, route: Some(route), blocking_rule: None, is_diverted })
    }

    /// Finds a firewall mark that would send `flow` another way than its `usual` route.
    fn marked_route(&self, flow: Flow, usual: &LocalRoute) -> Option<MarkedRoute> {
        for mark in self.rules.diverting_marks().into_iter().take(MARKS_MAX) {
            // Transparent proxies have local routes for marked packets, but mark those that arrive.
            if let Some(route) = self.route(Flow { mark, ..flow })
                && !route.is_local
                && !share_next_hop(&route, usual)
            {
                return Some(MarkedRoute { mark, route });
            }
        }
        None
    }

    fn route(&self, flow: Flow) -> Option<LocalRoute> {
        let entry = look_up(flow, RTM_F_LOOKUP_TABLE)?.ok()?;
        let prefix_bits = look_up(flow, RTM_F_FIB_MATCH)?.ok()?.prefix_bits();
        let table = entry.table()?;
        let interface_index = entry.interface_index()?;
        let interface = if_indextoname(interface_index).ok()?.to_string_lossy().into_owned();
        let gateway = entry.gateway();

        let next_hop = NeighbourKey { interface_index, ip: gateway.unwrap_or(flow.destination) };
        let neighbour = self.neighbours.iter().find(|known| known.key == next_hop);
        let hardware_address = neighbour.and_then(|neighbour| neighbour.hardware);

        Some(LocalRoute {
            network: IpNet::new(flow.destination, prefix_bits).ok()?.trunc().to_string(),
            gateway,
            is_local: entry.is_local(),
            is_by_policy: rules::is_custom(table),
            table: rules::is_custom(table).then_some(table),
            rule: self.rules.explain(flow, Decision::Routed { table, prefix_bits }),
            is_detour: entry.differs_from_default(flow.destination),
            bypassed_interface: self.bypassed_interface(flow.destination, &interface),
            is_down: self.interfaces.dead().any(|own| own.interface == interface),
            neighbour: neighbour.map(|neighbour| neighbour.state),
            hardware_address,
            is_hardware_shared: neighbour.is_some_and(|neighbour| self.shares_hardware(neighbour)),
            changes: None,
            next_hop: Some(next_hop),
            interface,
        })
    }

    /// Whether another IPv4 neighbour has the same hardware address. Every IPv6 machine has several addresses anyway.
    fn shares_hardware(&self, neighbour: &NeighbourEntry) -> bool {
        if neighbour.hardware.is_none() || neighbour.key.ip.is_ipv6() {
            return false;
        }
        let mut others = self.neighbours.iter().filter(|other| other.key.ip.is_ipv4() && other.key != neighbour.key);
        others.any(|other| other.hardware == neighbour.hardware)
    }

    /// Returns an interface that has `peer` in its subnet, unless the `chosen` one has too.
    fn bypassed_interface(&self, peer: IpAddr, chosen: &str) -> Option<String> {
        let on_link: Vec<_> = self.interfaces.running().filter(|own| own.subnet.contains(&peer)).collect();
        if on_link.iter().any(|own| own.interface == chosen) {
            return None;
        }
        Some(on_link.first()?.interface.clone())
    }
}

/// The kernel routes an address such as `::ffff:10.0.0.2` by its tables for IPv4.
fn canonical(address: SocketAddr) -> SocketAddr {
    SocketAddr::new(address.ip().to_canonical(), address.port())
}

fn share_next_hop(one: &LocalRoute, other: &LocalRoute) -> bool {
    one.interface == other.interface && one.gateway == other.gateway
}

/// The flow of a socket that is not bound, before the kernel has chosen its source address.
fn tcp_to(to: SocketAddr) -> Flow {
    Flow { source: None, source_port: 0, destination: to.ip(), destination_port: to.port(), protocol: TCP, mark: 0 }
}

/// The flow by which the kernel routes a new connection.
///
/// For IPv4, it takes the source address from a first route, and then routes again with that address. A rule for the
/// source thus applies, although `ip route get` does not show it. For IPv6, it keeps the first route.
fn connection_to(to: SocketAddr) -> Flow {
    let flow = tcp_to(to);
    if to.is_ipv6() {
        return flow;
    }

    let first = look_up(flow, 0).and_then(Result::ok);
    Flow { source: first.and_then(|entry| entry.0.ip(libc::RTA_PREFSRC)), ..flow }
}

/// Asks the kernel for the route of `flow`, for the user of this process. The error is the `errno` with which it
/// refuses to route the flow. Returns `None` if the kernel cannot be asked.
fn look_up(flow: Flow, flags: u32) -> Option<Result<RouteEntry, i32>> {
    // `rtmsg` has the family, the two prefix lengths, five fields that stay 0, and the flags.
    let mut request = Message::default();
    request.header[0] = netlink::family(flow.destination);
    request.header[1] = request.set_ip(libc::RTA_DST, flow.destination);
    if let Some(source) = flow.source {
        request.header[2] = request.set_ip(libc::RTA_SRC, source);
    }
    request.header[8..].copy_from_slice(&flags.to_ne_bytes());

    request.attributes.extend([
        (libc::RTA_MARK, flow.mark.to_ne_bytes().to_vec()),
        (RTA_IP_PROTO, vec![flow.protocol]),
        (RTA_SPORT, flow.source_port.to_be_bytes().to_vec()),
        (RTA_DPORT, flow.destination_port.to_be_bytes().to_vec()),
    ]);
    Some(netlink::get(libc::RTM_GETROUTE, &request).ok()?.map(RouteEntry))
}

impl RouteEntry {
    fn prefix_bits(&self) -> u8 {
        self.0.header[1]
    }

    fn is_local(&self) -> bool {
        self.0.header[7] == libc::RTN_LOCAL
    }

    fn table(&self) -> Option<u32> {
        self.0.number(libc::RTA_TABLE)
    }

    fn interface_index(&self) -> Option<u32> {
        self.0.number(libc::RTA_OIF)
    }

    fn gateway(&self) -> Option<IpAddr> {
        match self.0.attributes.get(&RTA_VIA) {
            // A gateway of the other IP family follows the two bytes of that family.
            Some(via) => netlink::ip_from(via.get(2..)?),
            None => self.0.ip(libc::RTA_GATEWAY),
        }
    }

    /// Whether the default route for the family of `peer` has another interface or gateway.
    fn differs_from_default(&self, peer: IpAddr) -> bool {
        let anywhere: IpAddr = if peer.is_ipv4() { ANYWHERE_V4.into() } else { ANYWHERE_V6.into() };
        let Some(Ok(default)) = look_up(tcp_to(SocketAddr::new(anywhere, 0)), 0) else { return false };

        let has_other_gateway = self.gateway().is_some() && self.gateway() != default.gateway();
        default.interface_index() != self.interface_index() || has_other_gateway
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_mapped_address_has_the_route_of_ipv4() {
        let route = surroundings((Ipv4Addr::LOCALHOST.to_ipv6_mapped(), 1).into()).route.unwrap();
        assert!(route.is_local && route.network.starts_with("127."), "{route:?}");
    }
}
