//! The ports, the secrets and the clock of a run on loopback.

use std::io;
use std::net::{Ipv4Addr, SocketAddr, TcpListener, UdpSocket};
use std::ops::Range;

use data_encoding::HEXLOWER;
use knot_engine::Instant;
use tokio::net::TcpStream;

use crate::harness::site::{Location, Order, Pending, Site, Stream};
use crate::machine::unready::{IoContext, Unready};

/// The HTTP ports are the even ones. All are below those of outgoing connections, which could otherwise take the port
/// of a server while it is down.
const PORTS: Range<u16> = 12_000..20_000;

/// The [`Site`] of `knot-sim exec`.
#[derive(Debug)]
pub(super) struct LoopbackSite {
    pub(super) cluster_key: String,
    /// Other users of the machine can reach the servers, so it is random.
    token: String,
    ports: Vec<PortPair>,
    begun: tokio::time::Instant,
}

/// A server's HTTP port, and the next one as its cluster port.
#[derive(Debug)]
struct PortPair {
    http: u16,
    /// The server needs the HTTP port only for TCP. This socket tells other runs that the pair is taken.
    _reservation: UdpSocket,
}

impl LoopbackSite {
    pub(super) fn new(servers: usize) -> Result<Self, Unready> {
        let candidates: Vec<u16> = PORTS.step_by(2).collect();
        let (earlier, later) = candidates.split_at(usize::from(u16::from_le_bytes(random()?)) % candidates.len());
        let ports: Vec<PortPair> =
            later.iter().chain(earlier).filter_map(|http| PortPair::reserve(*http).ok()).take(servers).collect();
        if ports.len() < servers {
            return Err(io::Error::from(io::ErrorKind::AddrInUse)).at(format!("the ports {PORTS:?} of 127.0.0.1"));
        }

        let cluster_key = HEXLOWER.encode(&random::<16>()?);
        Ok(Self { cluster_key, token: HEXLOWER.encode(&random::<24>()?), ports, begun: tokio::time::Instant::now() })
    }

    pub(super) fn http_address(&self, node: usize) -> SocketAddr {
        loopback(self.ports[node].http)
    }

    pub(super) fn cluster_addresses(&self) -> Vec<SocketAddr> {
        self.ports.iter().map(|pair| loopback(pair.http + 1)).collect()
    }

    pub(super) async fn sleep_until(&self, at: Instant) {
        // A timer waits at least until the next millisecond, which is more than the latency within a zone.
        if at > self.now() {
            tokio::time::sleep_until(self.begun + at.since(Instant::ZERO)).await;
        }
    }
}

impl PortPair {
    fn reserve(http: u16) -> io::Result<Self> {
        let reservation = UdpSocket::bind(loopback(http))?;
        TcpListener::bind(loopback(http))?;
        TcpListener::bind(loopback(http + 1))?;
        UdpSocket::bind(loopback(http + 1))?;
        Ok(Self { http, _reservation: reservation })
    }
}

impl Site for LoopbackSite {
    fn now(&self) -> Instant {
        Instant::ZERO + self.begun.elapsed()
    }

    fn token(&self) -> &str {
        &self.token
    }

    fn connect(&self, node: usize) -> Pending<'_, io::Result<Box<dyn Stream>>> {
        Box::pin(async move { Ok(Box::new(TcpStream::connect(self.http_address(node)).await?) as Box<dyn Stream>) })
    }

    /// A run has no operator.
    fn carry_out(&self, _: Order) -> Pending<'_, bool> {
        Box::pin(async { false })
    }

    /// A run has no leaves.
    fn search(&self, _: usize, _: Location) -> Vec<u8> {
        Vec::new()
    }
}

pub(super) fn loopback(port: u16) -> SocketAddr {
    (Ipv4Addr::LOCALHOST, port).into()
}

fn random<const BYTES: usize>() -> Result<[u8; BYTES], Unready> {
    let mut bytes = [0; BYTES];
    getrandom::fill(&mut bytes).map_err(|error| io::Error::other(error.to_string())).at("randomness")?;
    Ok(bytes)
}
