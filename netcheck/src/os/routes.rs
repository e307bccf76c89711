//! Reads Linux's routes, interfaces, neighbours and counters. Nothing here sends a packet or needs a privilege.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::io::{self, Read};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};

use ipnet::IpNet;
use nix::ifaddrs::{InterfaceAddress, getifaddrs};
use nix::libc;
use nix::net::if_::{InterfaceFlags, if_indextoname};
use nix::sys::socket::SockaddrStorage;
use socket2::{Domain, Socket, Type};

use crate::clues::{LocalRoute, Neighbour, Surroundings};

/// Addresses that are reserved for documentation, and so match only a default route.
const ANYWHERE_V4: Ipv4Addr = Ipv4Addr::new(192, 0, 2, 254);
const ANYWHERE_V6: Ipv6Addr = Ipv6Addr::new(0x3fff, 0, 0, 0, 0, 0, 0, 1);
/// The sizes of `nlmsghdr` and `rtmsg`, and the constants of rtnetlink(7).
const HEADER_BYTES: usize = 16;
const MESSAGE_BYTES: usize = 12;
const NLM_F_REQUEST: u16 = 1;
/// Asks the kernel to name the table in which it found the route.
const RTM_F_LOOKUP_TABLE: u32 = 0x1000;
/// Asks the kernel for the matching table entry, with its own prefix length.
const RTM_F_FIB_MATCH: u32 = 0x2000;
const RTA_IP_PROTO: u16 = 27;
const RTA_DPORT: u16 = 29;
const TCP: u8 = 6;

/// The kernel's answer to `ip route get`.
struct Entry {
    prefix_bits: u8,
    table: u8,
    kind: u8,
    /// The values of the `RTA_*` attributes, by their type.
    attributes: BTreeMap<u16, Vec<u8>>,
}

/// Gathers what the kernel knows about the way of a TCP connection to `to`.
pub(crate) fn surroundings(to: SocketAddr) -> Surroundings {
    let interfaces = getifaddrs().into_iter().flatten().filter(has_external_ip);
    let (running, dead): (Vec<_>, Vec<_>) =
        interfaces.partition(|interface| interface.flags.contains(InterfaceFlags::IFF_RUNNING));
    let running_names: BTreeSet<_> = running.iter().map(|interface| &interface.interface_name).collect();

    let found = look_up(to, RTM_F_LOOKUP_TABLE);
    // These are the errors of the route types `blackhole`, `unreachable` and `prohibit`.
    let is_route_blocking = matches!(found, Ok(Err(libc::EINVAL | libc::EHOSTUNREACH | libc::EACCES)));
    let route = if let Ok(Ok(entry)) = &found { describe(to, entry, &dead) } else { None };

    Surroundings {
        is_route_blocking,
        route,
        has_dead_interface: !dead.is_empty(),
        dead_interface_in_subnet: dead
            .iter()
            .find(|down| is_in_subnet(down, to.ip()))
            .map(|down| down.interface_name.clone()),
        has_several_interfaces: running_names.len() > 1,
        has_checksum_errors: ["Tcp:", "Udp:"].iter().any(|group| counter("snmp", group, "InCsumErrors") > Some(0)),
        ..Surroundings::default()
    }
}

/// How many packets `rp_filter` has dropped.
pub(crate) fn filtered_paths() -> Option<u64> {
    counter("netstat", "TcpExt:", "IPReversePathFilter")
}

/// How many packets IPsec has dropped, for any reason.
pub(crate) fn ipsec_drops() -> Option<u64> {
    Some(table("xfrm_stat")?.split_whitespace().filter_map(|word| word.parse::<u64>().ok()).sum())
}

/// Whether the entry is an IP address that is neither on the loopback interface nor link-local IPv6.
fn has_external_ip(interface: &InterfaceAddress) -> bool {
    if interface.flags.contains(InterfaceFlags::IFF_LOOPBACK) {
        return false;
    }

    let Some(address) = interface.address else { return false };
    address.as_sockaddr_in().is_some() || address.as_sockaddr_in6().is_some_and(|v6| !v6.ip().is_unicast_link_local())
}

/// Whether `ip` is in the subnet of the interface's address.
fn is_in_subnet(interface: &InterfaceAddress, ip: IpAddr) -> bool {
    let ip_of = |address: SockaddrStorage| match address.as_sockaddr_in() {
        Some(v4) => Some(IpAddr::from(v4.ip())),
        None => address.as_sockaddr_in6().map(|v6| v6.ip().into()),
    };
    let Some((own, mask)) = interface.address.and_then(ip_of).zip(interface.netmask.and_then(ip_of)) else {
        return false;
    };
    IpNet::with_netmask(own, mask).is_ok_and(|subnet| subnet.contains(&ip))
}

/// Describes the route to `to`. `dead` lists the interfaces that are down.
fn describe(to: SocketAddr, entry: &Entry, dead: &[InterfaceAddress]) -> Option<LocalRoute> {
    let interface = entry.interface()?;
    let gateway = entry.gateway();
    let matched = look_up(to, RTM_F_FIB_MATCH).ok()?.ok()?;

    let anywhere: IpAddr = if to.is_ipv4() { ANYWHERE_V4.into() } else { ANYWHERE_V6.into() };
    let is_detour = look_up(SocketAddr::new(anywhere, 0), 0).ok()?.is_ok_and(|default| {
        let has_other_gateway = gateway.is_some() && gateway != default.gateway();
        default.interface().as_ref() != Some(&interface) || has_other_gateway
    });

    Some(LocalRoute {
        network: IpNet::new(to.ip(), matched.prefix_bits).ok()?.trunc().to_string(),
        gateway,
        is_local: entry.kind == libc::RTN_LOCAL,
        is_by_policy: ![libc::RT_TABLE_MAIN, libc::RT_TABLE_LOCAL].contains(&entry.table),
        is_detour,
        is_down: dead.iter().any(|down| down.interface_name == interface),
        neighbour: neighbour(gateway.unwrap_or(to.ip()), &interface),
        interface,
    })
}

/// Asks the kernel for its route to `to`. The inner error is the `errno` with which it refuses to route there.
fn look_up(to: SocketAddr, flags: u32) -> io::Result<Result<Entry, i32>> {
    let request = route_request(to, flags)?;
    let mut socket = Socket::new(Domain::from(libc::AF_NETLINK), Type::DGRAM.nonblocking(), None)?;
    socket.send(&request)?;

    // The kernel has queued its answer when `send` returns.
    let mut reply = [0; 2_048];
    let length = socket.read(&mut reply)?;
    Entry::parse(&reply[..length]).ok_or_else(|| io::ErrorKind::InvalidData.into())
}

/// Encodes an `RTM_GETROUTE` request.
fn route_request(to: SocketAddr, flags: u32) -> io::Result<Vec<u8>> {
    let (family, bits, address) = match to.ip() {
        IpAddr::V4(ip) => (libc::AF_INET, 32_u8, ip.octets().to_vec()),
        IpAddr::V6(ip) => (libc::AF_INET6, 128, ip.octets().to_vec()),
    };

    // An `ip rule` can select by protocol and port. Each `rtattr` is padded to a multiple of four bytes.
    let mut attributes = Vec::new();
    for (kind, value) in [(libc::RTA_DST, &address[..]), (RTA_IP_PROTO, &[TCP]), (RTA_DPORT, &to.port().to_be_bytes())]
    {
        let length = u16::try_from(4 + value.len()).map_err(io::Error::other)?;
        attributes.extend([&length.to_ne_bytes()[..], &kind.to_ne_bytes(), value].concat());
        attributes.resize(attributes.len().next_multiple_of(4), 0);
    }
    let length = u32::try_from(HEADER_BYTES + MESSAGE_BYTES + attributes.len()).map_err(io::Error::other)?;

    // `nlmsghdr` has the length, the type and the flags. Its sequence number and port id stay 0.
    let header = [&length.to_ne_bytes()[..], &libc::RTM_GETROUTE.to_ne_bytes(), &NLM_F_REQUEST.to_ne_bytes(), &[0; 8]];
    // `rtmsg` has the family, the destination's prefix length, six fields that stay 0, and the flags.
    let message = [&[u8::try_from(family).map_err(io::Error::other)?, bits][..], &[0; 6], &flags.to_ne_bytes()];
    Ok([header.concat(), message.concat(), attributes].concat())
}

impl Entry {
    /// Decodes a route, or the `errno` of an error message. Returns `None` for a malformed reply.
    fn parse(reply: &[u8]) -> Option<Result<Self, i32>> {
        let (header, body) = reply.split_first_chunk::<HEADER_BYTES>()?;
        let message_type = u16::from_ne_bytes([header[4], header[5]]);
        if message_type != libc::RTM_NEWROUTE {
            return Some(Err(-i32::from_ne_bytes(*body.first_chunk()?)));
        }

        let (&[_, prefix_bits, _, _, table, _, _, kind, ..], mut rest) = body.split_first_chunk::<MESSAGE_BYTES>()?;

        // An attribute has a length, a type and a value, and is padded to a multiple of four bytes.
        let mut attributes = BTreeMap::new();
        while let Some(head) = rest.first_chunk::<4>() {
            let length = usize::from(u16::from_ne_bytes([head[0], head[1]]));
            let attribute_type = u16::from_ne_bytes([head[2], head[3]]);
            attributes.insert(attribute_type, rest.get(4..length)?.to_vec());
            rest = rest.get(length.next_multiple_of(4)..).unwrap_or_default();
        }
        Some(Ok(Self { prefix_bits, table, kind, attributes }))
    }

    fn interface(&self) -> Option<String> {
        let index = u32::from_ne_bytes(*self.attributes.get(&libc::RTA_OIF)?.first_chunk()?);
        Some(if_indextoname(index).ok()?.to_string_lossy().into_owned())
    }

    fn gateway(&self) -> Option<IpAddr> {
        let bytes = &self.attributes.get(&libc::RTA_GATEWAY)?[..];
        if let Ok(v4) = <[u8; 4]>::try_from(bytes) {
            return Some(IpAddr::from(v4));
        }
        <[u8; 16]>::try_from(bytes).ok().map(IpAddr::from)
    }
}

/// Looks up the ARP entry of `ip` on `interface`.
fn neighbour(ip: IpAddr, interface: &str) -> Option<Neighbour> {
    for line in table("arp")?.lines() {
        let columns: Vec<&str> = line.split_whitespace().collect();
        let [address, _, flags, .., device] = columns[..] else { continue };
        if address.parse() == Ok(ip) && device == interface {
            // The flag 0x2 marks a complete entry, and 0x4 a permanent one.
            return Some(match flags {
                "0x0" => Neighbour::Missing,
                "0x6" => Neighbour::Static,
                _ => Neighbour::Learned,
            });
        }
    }
    None
}

/// Reads a counter from a file in which each group has a line of names, and then a line of values.
fn counter(file: &str, group: &str, name: &str) -> Option<u64> {
    let text = table(file)?;
    let mut lines = text.lines().filter(|line| line.starts_with(group)).map(str::split_whitespace);
    let names = lines.next()?;
    let values = lines.next()?;

    let (_, value) = names.zip(values).find(|(known, _)| *known == name)?;
    value.parse().ok()
}

/// Reads one of the kernel's tables for this thread's network namespace.
fn table(name: &str) -> Option<String> {
    fs::read_to_string(format!("/proc/thread-self/net/{name}")).ok()
}
