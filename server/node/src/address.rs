//! Host and port parsing.

use std::fmt;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, UdpSocket};

use crate::os;

/// The default TCP and UDP port for traffic between servers.
pub const CLUSTER_PORT: u16 = 3100;
/// The default port of the HTTP API.
pub const HTTP_PORT: u16 = 3000;
/// Longest host name (RFC 1035, section 2.3.4).
const HOST_BYTES_MAX: usize = 253;

/// A host name or IP address with a port. Names are resolved on each connect.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct HostPort {
    host: String,
    port: u16,
}

impl HostPort {
    /// Creates an address without validating it. An IPv6 host has no brackets.
    #[must_use]
    pub fn new(host: &str, port: u16) -> Self {
        Self { host: host.to_owned(), port }
    }

    /// Parses `host`, `host:port`, `[v6]`, `[v6]:port` or a bare IPv6 address. Rejects port 0.
    pub fn parse(text: &str, default_port: u16) -> Result<Self, String> {
        Self::parse_as_typed(text, text, default_port)
    }

    /// Parses `text`, which was derived from `typed`. An error quotes `typed`.
    fn parse_as_typed(text: &str, typed: &str, default_port: u16) -> Result<Self, String> {
        if let Ok(v6) = text.parse::<Ipv6Addr>() {
            return Ok(Self::new(&v6.to_string(), default_port));
        }

        let (host, port) = match text.strip_prefix('[') {
            Some(rest) => split_bracketed(rest).ok_or_else(|| invalid_address(typed, default_port))?,
            None => match text.rsplit_once(':') {
                Some((host, port)) => (host, Some(port)),
                None => (text, None),
            },
        };
        let port = match port {
            Some(port) => parse_port(port)?,
            None => default_port,
        };

        // `split_bracketed` has validated an IPv6 host already.
        if text.starts_with('[') {
            return Ok(Self::new(host, port));
        }
        if !is_host(host) {
            return Err(invalid_address(typed, default_port));
        }
        if host.bytes().all(|byte| byte.is_ascii_digit() || byte == b'.') {
            // No top-level domain is numeric, so this cannot be a name.
            let ip = parse_ipv4(host).ok_or_else(|| format!("`{host}` is not an IPv4 address such as `10.0.0.1`"))?;
            return Ok(Self::new(&ip.to_string(), port));
        }
        Ok(Self::new(host, port))
    }

    /// Parses an address to bind. Unlike [`Self::parse`], it also accepts `:3000` for all interfaces, and port 0.
    pub fn parse_local(text: &str, default_port: u16) -> Result<Self, String> {
        if let Some(host) = text.strip_suffix(":0")
            && text.parse::<Ipv6Addr>().is_err()
        {
            // `parse` rejects port 0, so the host is validated with another port.
            let host = if host.is_empty() { "0.0.0.0" } else { host };
            let any = Self::parse_as_typed(&format!("{host}:1"), text, default_port)?;
            return Ok(Self { port: 0, ..any });
        }

        match text.strip_prefix(':') {
            Some(port) if !port.contains(':') => Self::parse(&format!("0.0.0.0:{port}"), default_port),
            _ => Self::parse(text, default_port),
        }
    }

    /// The host, IPv6 without brackets.
    #[must_use]
    pub fn host(&self) -> &str {
        &self.host
    }

    /// The TCP or UDP port number.
    #[must_use]
    pub fn port(&self) -> u16 {
        self.port
    }

    /// The host as an IP address, or `None` if it is a name. It does not resolve the name.
    #[must_use]
    pub fn ip(&self) -> Option<IpAddr> {
        self.host.parse().ok()
    }

    /// Whether the host is a loopback address, `localhost`, or a name under `.localhost`.
    #[must_use]
    pub fn is_loopback(&self) -> bool {
        match self.ip() {
            Some(ip) => ip.is_loopback(),
            None => self.host == "localhost" || self.host.ends_with(".localhost"),
        }
    }

    /// Whether the host is `0.0.0.0` or `::`, which a server can bind but peers cannot dial.
    #[must_use]
    pub fn is_unspecified(&self) -> bool {
        self.ip().is_some_and(|ip| ip.is_unspecified())
    }
}

impl fmt::Display for HostPort {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.host.contains(':') {
            write!(f, "[{}]:{}", self.host, self.port)
        } else {
            write!(f, "{}:{}", self.host, self.port)
        }
    }
}

impl From<SocketAddr> for HostPort {
    fn from(address: SocketAddr) -> Self {
        Self::new(&address.ip().to_string(), address.port())
    }
}

/// The source address of the default route (IPv4 first), else of the first network, else loopback. Sends no packets.
#[must_use]
pub fn first_address() -> IpAddr {
    // Documentation addresses (RFC 5737, RFC 3849) follow the default route.
    source_towards(Ipv4Addr::new(192, 0, 2, 1).into())
        .or_else(|| source_towards(Ipv6Addr::new(0x2001, 0xdb8, 0, 0, 0, 0, 0, 1).into()))
        .or_else(address_on_a_network)
        .unwrap_or(IpAddr::V4(Ipv4Addr::LOCALHOST))
}

/// Finds an address of a machine that has no default route.
fn address_on_a_network() -> Option<IpAddr> {
    for network in os::routed_networks() {
        let first_host = Ipv4Addr::from(network.to_bits().wrapping_add(1));
        if let Some(source) = source_towards(first_host.into()) {
            return Some(source);
        }
    }

    let routable = os::interface_addresses().into_iter().find(|ip| !ip.is_loopback() && !ip.is_unicast_link_local());
    routable.map(IpAddr::V6)
}

/// Returns the source address that the kernel would use for `to`, unless that is loopback.
fn source_towards(to: IpAddr) -> Option<IpAddr> {
    const DISCARD_PORT: u16 = 9;

    // Connecting a UDP socket chooses the route, and sends nothing.
    let any: IpAddr = if to.is_ipv4() { Ipv4Addr::UNSPECIFIED.into() } else { Ipv6Addr::UNSPECIFIED.into() };
    let socket = UdpSocket::bind(SocketAddr::new(any, 0)).ok()?;
    socket.connect(SocketAddr::new(to, DISCARD_PORT)).ok()?;

    let ip = socket.local_addr().ok()?.ip();
    if ip.is_loopback() || ip.is_unspecified() { None } else { Some(ip) }
}

fn invalid_address(text: &str, default_port: u16) -> String {
    format!("`{text}` is not an address such as `knot1.internal:{default_port}` or `[::1]:{default_port}`")
}

fn parse_port(text: &str) -> Result<u16, String> {
    match text.parse::<u16>() {
        Ok(0) | Err(_) => Err(format!("`{text}` is not a port from 1 to 65535")),
        Ok(port) => Ok(port),
    }
}

/// Splits what follows a `[` into a valid IPv6 host and an optional port.
fn split_bracketed(rest: &str) -> Option<(&str, Option<&str>)> {
    let (host, tail) = rest.split_once(']')?;
    host.parse::<Ipv6Addr>().ok()?;

    if tail.is_empty() {
        return Some((host, None));
    }
    let port = tail.strip_prefix(':')?;
    Some((host, Some(port)))
}

/// Parses an IPv4 address, including the short forms of BSD.
///
/// Each number is one byte, except that the last fills all remaining bytes. `127.1` is therefore `127.0.0.1`, and
/// `10.1.258` is `10.1.1.2`.
fn parse_ipv4(text: &str) -> Option<Ipv4Addr> {
    let numbers = text.split('.').map(parse_decimal).collect::<Option<Vec<u32>>>()?;
    let (last, leading) = numbers.split_last()?;
    if leading.len() > 3 {
        return None;
    }

    let mut octets = last.to_be_bytes();
    for (octet, number) in octets.iter_mut().zip(leading) {
        // The last number is too large if it reaches into the byte of a leading one.
        if *octet != 0 {
            return None;
        }
        *octet = u8::try_from(*number).ok()?;
    }
    Some(Ipv4Addr::from(octets))
}

/// Parses a number without a leading zero, which other programs would read as octal.
fn parse_decimal(text: &str) -> Option<u32> {
    if text != "0" && text.starts_with('0') {
        return None;
    }
    text.parse().ok()
}

fn is_host(text: &str) -> bool {
    !text.is_empty()
        && text.len() <= HOST_BYTES_MAX
        && text.bytes().all(|byte| byte.is_ascii_alphanumeric() || matches!(byte, b'.' | b'-' | b'_'))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn read(text: &str) -> Result<String, String> {
        HostPort::parse(text, CLUSTER_PORT).map(|address| address.to_string())
    }

    #[test]
    fn names_and_both_families_are_read_and_the_port_is_filled_in() {
        assert_eq!(read("knot1.internal:3100"), Ok("knot1.internal:3100".into()));
        assert_eq!(read("knot1"), Ok("knot1:3100".into()));
        assert_eq!(read("10.0.0.1:7"), Ok("10.0.0.1:7".into()));
        assert_eq!(read("[::1]:3200"), Ok("[::1]:3200".into()));
        assert_eq!(read("[fd00::2]"), Ok("[fd00::2]:3100".into()));
        assert_eq!(read("fd00::2"), Ok("[fd00::2]:3100".into()));
        assert_eq!(read("127.1"), Ok("127.0.0.1:3100".into()));
        assert_eq!(read("0:80"), Ok("0.0.0.0:80".into()));
        assert_eq!(read("10.1.258"), Ok("10.1.1.2:3100".into()));
        assert_eq!(read("1and1.example"), Ok("1and1.example:3100".into()));
    }

    #[test]
    fn invalid_addresses_are_rejected() {
        for wrong in [
            "",
            ":3100",
            "a b:1",
            "knot1:",
            "knot1:0",
            "knot1:70000",
            "[::1",
            "[knot]:1",
            "[::1]x",
            "a:b:c",
            "wss://knot",
            "10.0.0.256",
            "10.0.0.1.2",
            "010.0.0.1",
            "1..2",
        ] {
            assert!(read(wrong).is_err(), "{wrong} was read");
        }
    }

    #[test]
    fn local_addresses_may_leave_out_the_host_or_the_choice_of_port() {
        let read = |text| HostPort::parse_local(text, HTTP_PORT).map(|address| address.to_string());
        assert_eq!(read(":8080"), Ok("0.0.0.0:8080".into()));
        assert_eq!(read("127.0.0.1:0"), Ok("127.0.0.1:0".into()));
        assert_eq!(read("[::]:0"), Ok("[::]:0".into()));
        assert_eq!(read(":0"), Ok("0.0.0.0:0".into()));
        assert!(read("a b:0").unwrap_err().starts_with("`a b:0` is not"));
    }

    #[test]
    fn loopback_is_detected_by_address_and_name() {
        let loopback = |text| HostPort::parse(text, 1).expect("valid").is_loopback();
        assert!(loopback("127.8.0.1") && loopback("[::1]") && loopback("localhost"));
        assert!(!loopback("0.0.0.0") && !loopback("knot1.internal"));
        assert!(HostPort::parse("0.0.0.0", 1).expect("valid").is_unspecified());
    }

    #[test]
    fn the_first_address_can_be_bound() {
        UdpSocket::bind((first_address(), 0)).expect("it belongs to this machine");
    }
}
