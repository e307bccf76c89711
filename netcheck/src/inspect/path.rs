//! Finds out how far packets get on the way to an address that failed.

use std::io;
use std::net::{IpAddr, SocketAddr};

use futures_util::future::{OptionFuture, join_all, join4};
use socket2::{Domain, Protocol, SockRef, Socket, Type};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpStream, UdpSocket};
use tokio::time::timeout;

use super::TIMEOUT;
use crate::clues::{ExactError, Surroundings};
use crate::network::{ConnectFailure, Segments, connect, tcp_socket};
use crate::observation::{Attempt, ConnectError, Greeting, Observation, WebFailure};
use crate::os;
use crate::wire::MARK;

const HOPS_MAX: u32 = 8;
const USUAL_HOP_LIMIT: u32 = 64;
/// Further connections after one that failed. Each has another source port, and so may take another path.
const RETRIES: usize = 3;

/// Runs up to four tests at once, and records the results in `around`: a TCP traceroute, further connects, an ICMP
/// ping, and a test for acknowledgements.
pub(super) async fn explore(seen: &Observation, attempt: &Attempt, around: &mut Surroundings) {
    let to = attempt.address;
    let has_failed = attempt.error.is_some();
    let hops = match around.route.as_ref().and_then(|route| route.gateway) {
        // Nothing answered, so a full trace must show where the packets vanish.
        Some(_) if attempt.error == Some(ConnectError::TimedOut) => HOPS_MAX,
        // One hop shows whether the gateway answers in place of the target.
        Some(_) => 1,
        None => 0,
    };
    let retries = if has_failed { RETRIES } else { 0 };
    let is_mute = seen.greeting == Some(Greeting::Silent) || seen.web_failure == Some(WebFailure::TimedOut);

    let (traced, retried, pinged, acknowledged) = join4(
        join_all((1..=hops).map(|limit| connect_within(to, limit))),
        join_all((0..retries).map(|_| connect_within(to, USUAL_HOP_LIMIT))),
        OptionFuture::from(has_failed.then(|| ping(to))),
        OptionFuture::from(is_mute.then(|| acknowledges(to))),
    )
    .await;

    around.last_router = if hops == HOPS_MAX { traced.iter().rev().find_map(expired_at) } else { None };
    around.is_answered_nearby = matches!(traced.first(), Some(Ok(_) | Err((ConnectError::Refused, _))));
    around.connects_sometimes = has_failed && traced.iter().chain(&retried).any(Result::is_ok);
    around.answers_ping = pinged.and_then(Result::ok);
    around.acknowledges = acknowledged.flatten();
}

/// Returns the router at which a connect ran out of hops.
fn expired_at(outcome: &Result<TcpStream, ConnectFailure>) -> Option<IpAddr> {
    match outcome {
        Err((ConnectError::NetworkUnreachable(router), Some(ExactError::TimeExceeded))) => Some(*router),
        _ => None,
    }
}

async fn connect_within(to: SocketAddr, hop_limit: u32) -> Result<TcpStream, ConnectFailure> {
    let socket = tcp_socket(to, Segments::Small).and_then(|socket| {
        if to.is_ipv4() {
            socket.set_ttl_v4(hop_limit)?;
        } else {
            socket.set_unicast_hops_v6(hop_limit)?;
        }
        Ok(socket)
    });
    timeout(TIMEOUT, connect(socket, to)).await.unwrap_or(Err((ConnectError::TimedOut, None)))
}

/// Sends one byte, and returns whether TCP acknowledged it, or `None` if the test itself failed.
///
/// The kernel of a suspended program still acknowledges data. A path that drops it does not.
async fn acknowledges(to: SocketAddr) -> Option<bool> {
    let mut stream = connect_within(to, USUAL_HOP_LIMIT).await.ok()?;
    os::expect_acks_within(&SockRef::from(&stream), TIMEOUT / 2).ok()?;
    stream.write_all(&[MARK]).await.ok()?;

    match timeout(TIMEOUT, stream.read_u8()).await {
        // The kernel has ended the connection, because the byte stayed unacknowledged.
        Ok(Err(error)) if error.kind() == io::ErrorKind::TimedOut => Some(false),
        Ok(Err(_)) => None,
        // The peer has answered, or the connection has outlived the deadline for the acknowledgement.
        Ok(Ok(_)) | Err(_) => Some(true),
    }
}

/// Sends an ICMP echo request, and returns whether it was answered. Fails if the process may not send ICMP.
async fn ping(mut to: SocketAddr) -> io::Result<bool> {
    // The id and the sequence number are 0. The kernel computes the checksum of ICMPv6.
    let (protocol, request, reply_type) = match to {
        SocketAddr::V4(_) => (Protocol::ICMPV4, [8, 0, 0xf7, 0xff, 0, 0, 0, 0], 0),
        SocketAddr::V6(_) => (Protocol::ICMPV6, [128, 0, 0, 0, 0, 0, 0, 0], 129),
    };
    to.set_port(0);

    // A process may have the right to either kind of ICMP socket.
    let open = |kind| Socket::new(Domain::for_address(to), kind, Some(protocol));
    let socket = open(Type::DGRAM).or_else(|_| open(Type::RAW))?;
    socket.set_nonblocking(true)?;
    socket.connect(&to.into())?;
    socket.send(&request)?;

    let socket = UdpSocket::from_std(socket.into())?;
    Ok(timeout(TIMEOUT, receive_icmp(&socket, reply_type)).await.unwrap_or(false))
}

/// Waits for an ICMP message of `reply_type`. Returns `false` if the socket fails first.
async fn receive_icmp(socket: &UdpSocket, reply_type: u8) -> bool {
    let mut packet = [0; 64];
    while socket.recv(&mut packet).await.is_ok() {
        // Some sockets deliver the IPv4 header too.
        let has_ipv4_header = packet[0] >> 4 == 4;
        let start = if has_ipv4_header { usize::from(packet[0] & 0xf) * 4 } else { 0 };
        if packet[start] == reply_type {
            return true;
        }
    }
    false
}
