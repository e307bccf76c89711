//! Loopback addresses for servers and proxies.

use std::collections::BTreeSet;
use std::io;
use std::net::{Ipv4Addr, SocketAddr, TcpListener, UdpSocket};
use std::sync::{Mutex, PoisonError};

const ATTEMPTS_MAX: usize = 100;

/// An address that is free for TCP and UDP, and that no earlier call returned.
pub(crate) fn free_address() -> io::Result<SocketAddr> {
    // The kernel may offer a port again until its server has bound it.
    static TAKEN: Mutex<BTreeSet<u16>> = Mutex::new(BTreeSet::new());
    for _ in 0..ATTEMPTS_MAX {
        let address = TcpListener::bind((Ipv4Addr::LOCALHOST, 0))?.local_addr()?;
        if UdpSocket::bind(address).is_ok()
            && TAKEN.lock().unwrap_or_else(PoisonError::into_inner).insert(address.port())
        {
            return Ok(address);
        }
    }
    Err(io::Error::other("loopback has no free port"))
}
