//! Loopback addresses for servers and proxies.

use std::io;
use std::net::{Ipv4Addr, SocketAddr, TcpListener, UdpSocket};
use std::sync::atomic::{AtomicU32, Ordering};

/// All ports are below the ephemeral range, so that no outgoing connection takes one before its server has bound it.
const FIRST_PORT: u32 = 10_000;
const PORTS: u32 = 10_000;
/// The distance between the first ports of benchmarks with consecutive process ids.
const SPACING: u32 = 389;

/// An address that is free for TCP and UDP, and that no recent call returned.
pub(crate) fn free_address() -> io::Result<SocketAddr> {
    static NEXT: AtomicU32 = AtomicU32::new(0);
    let first = std::process::id().wrapping_mul(SPACING);

    for _ in 0..PORTS {
        let offset = first.wrapping_add(NEXT.fetch_add(1, Ordering::Relaxed)) % PORTS;
        let port = u16::try_from(FIRST_PORT + offset).expect("the range has only valid ports");
        let address = SocketAddr::from((Ipv4Addr::LOCALHOST, port));
        if TcpListener::bind(address).is_ok() && UdpSocket::bind(address).is_ok() {
            return Ok(address);
        }
    }
    Err(io::Error::other("loopback has no free port"))
}
