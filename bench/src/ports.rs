//! Loopback addresses for servers and proxies.

use std::io;
use std::net::{Ipv4Addr, SocketAddr, TcpListener, UdpSocket};
use std::sync::atomic::{AtomicU32, Ordering};

/// Below the ephemeral range, so that no outgoing connection takes a port before its server has bound it.
const FIRST_PORT: u32 = 10_000;
const PORTS: u32 = 10_000;
/// Between the first ports of concurrent benchmarks.
const SPACING: u32 = 389;

/// An address that is free for TCP and UDP, and that no recent call returned.
pub(crate) fn free_address() -> io::Result<SocketAddr> {
    static NEXT: AtomicU32 = AtomicU32::new(0);
    let first = std::process::id().wrapping_mul(SPACING);
    let ports = (0..PORTS).map(|_| FIRST_PORT + first.wrapping_add(NEXT.fetch_add(1, Ordering::Relaxed)) % PORTS);
    let mut addresses = ports.filter_map(|port| Some(SocketAddr::from((Ipv4Addr::LOCALHOST, port.try_into().ok()?))));
    let is_free = |address: &SocketAddr| TcpListener::bind(address).is_ok() && UdpSocket::bind(address).is_ok();
    addresses.find(is_free).ok_or_else(|| io::Error::other("loopback has no free port"))
}
