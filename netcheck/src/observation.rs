//! What the probes saw, without interpretation.
//!
//! A *probe* tests one address. The *prober* connects and *greets* the *responder*: both prove the key and say who they
//! are. It then sends data, and may *hold* the stream idle to see whether something cuts it. It also sends UDP pings,
//! whose replies are *pongs*.

use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use serde::{Deserialize, Serialize};

use crate::certificate::Certificate;
use crate::identity::Identity;

/// Begins a [`WebFailure::Tunnel`] if the proxy offers no way to log in that knot has. Those that it offers follow.
pub(crate) const WANTS_OTHER_SCHEME: &str = "HTTP 407, which asks for ";
/// The packet size that every path must carry.
pub(crate) const MTU_MIN: u16 = 1_280;
const EXCERPT_BYTES: usize = 80;

/// What one server saw when it probed one address. A step that did not run leaves its default.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct Observation {
    /// The address as reports print it.
    pub target: String,
    /// The target's name or IP address, without port and brackets.
    pub host: String,
    /// Whether the target is a URL. A URL gets no pings.
    pub is_web: bool,
    /// Whether the HTTP request had a bearer token, which HTTP 401 then rejects.
    pub has_token: bool,
    /// A random id that this probe's pings carry. See [`Responder::heard`](crate::Responder::heard).
    pub run: u64,
    /// What the prober said about itself.
    pub observer: Identity,
    /// The prober's clock at the start. Certificates are judged against it.
    pub unix_s: u64,
    /// If set, `resolve_error` and `attempts` concern this outbound proxy.
    pub proxy: Option<String>,
    /// Why there was no address to connect to.
    pub resolve_error: Option<String>,
    /// The TCP connects: one for each resolved address, at most four, up to the first that connected.
    pub attempts: Vec<Attempt>,
    /// The local route of the last attempt.
    pub route: Option<Route>,
    /// Why an open TCP connection did not become a WebSocket.
    pub web_failure: Option<WebFailure>,
    /// The answer to the greeting, or `None` if no stream opened.
    pub greeting: Option<Greeting>,
    /// The results of the pings, or `None` if none was sent.
    pub udp: Option<Udp>,
    /// How an exchange of full-size TCP segments went.
    pub transfer: Option<Transfer>,
    /// The median upload rate, or the rate of a sustained transfer that ran out of time. Measured only in a thorough
    /// check, or if that transfer was slow.
    pub bytes_per_s: Option<u64>,
    /// Set if a stream that had worked ended.
    pub cut: Option<Cut>,
    /// Whether a step ran out of time or sockets. Such a probe does not prove health.
    pub is_incomplete: bool,
}

/// One TCP connect.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Attempt {
    /// The dialed address. It is that of the outbound proxy, if there is one.
    pub address: SocketAddr,
    /// The time until the connect succeeded, failed or was given up.
    pub elapsed_us: u32,
    /// Why the connect failed, or `None` if it succeeded.
    pub error: Option<ConnectError>,
}

/// Why a TCP connect failed. An IP address is the sender of the ICMP error.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
pub enum ConnectError {
    /// Nothing listens, or a firewall imitates that.
    #[error("refused")]
    Refused,
    /// Neither an answer nor an error arrived.
    #[error("timed out")]
    TimedOut,
    /// The prober's own routing table has no entry, so nothing was sent.
    #[error("has no local route")]
    NoRoute,
    /// A firewall or security policy of the prober's machine stopped it.
    #[error("denied locally")]
    Denied,
    /// A router has no route onward.
    #[error("got ICMP network unreachable from {0}")]
    NetworkUnreachable(IpAddr),
    /// Usually, the last hop got no answer to ARP or neighbour discovery.
    #[error("got ICMP host unreachable from {0}")]
    HostUnreachable(IpAddr),
    /// A firewall on the path answered instead of dropping the packet.
    #[error("got an ICMP rejection from {0}")]
    Rejected(IpAddr),
    /// The prober could not create a socket, which says nothing about the path.
    #[error("found no free file descriptor")]
    NoDescriptors,
    /// Any other error, with the system's message.
    #[error("failed: {0}")]
    Other(String),
}

/// What the prober's kernel knows about the way to an address.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Route {
    /// The local address. If the responder sees another, a NAT or proxy is in between.
    pub source: IpAddr,
    /// The path MTU in bytes, if the system reports it.
    pub mtu: Option<u32>,
}

/// The step between TCP and the WebSocket that failed.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum WebFailure {
    /// The outbound proxy did not grant `CONNECT`. Holds its status or the error.
    Tunnel(String),
    /// The handshake failed, and no certificate explains it. Holds the error.
    Tls(String),
    /// The prober rejected the server's certificate.
    Untrusted {
        /// The certificate, which the prober has fetched again without verification.
        certificate: Certificate,
        /// Whether the server also presented a certificate for an impossible name, as TLS inspection does.
        signs_any_name: bool,
    },
    /// An HTTP response other than the expected one.
    Status {
        /// The status code. It can be 200, as from a login page.
        code: u16,
        /// Set if the response redirects to another host.
        redirect_host: Option<String>,
    },
    /// The answer could not be read as HTTP. Holds the error.
    NotHttp(String),
    /// The steps together took more than 6 s.
    TimedOut,
}

/// The answer to the prober's first, authenticated message.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Greeting {
    /// The responder holds the same key.
    Welcome(Box<Welcome>),
    /// The stream ended without a byte. A responder does this to a wrong key, and a forwarder without a backend too.
    Closed,
    /// The stream stayed open without an answer for 4 s.
    Silent,
    /// The responder holds the key, but has reached its limit of probes.
    Busy,
    /// Another protocol answered. Holds the start of its first line, escaped.
    Foreign(String),
    /// The prober has no key, so it stopped once the stream was open.
    Skipped,
}

/// What a successful greeting revealed.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Welcome {
    /// The responder's claims about itself.
    pub identity: Identity,
    /// Whether the responder has evicted the prober.
    pub evicted: bool,
    /// The prober's address as the responder sees it, after any NAT or proxy.
    pub seen_as: IpAddr,
    /// The responder's clock minus the prober's, accurate to half the round trip.
    pub clock_ahead_ms: i64,
    /// The round trip of the greeting, which includes the responder's processing.
    pub round_trip_us: u32,
}

/// The results of one probe's pings.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Udp {
    /// The number of small pings sent. The large pings that test the MTU do not count.
    pub sent: u32,
    /// The number of small pings that received a pong.
    pub answered: u32,
    /// The answered pings before the first lost one. A rate limit passes many, and random loss few.
    pub answered_before_loss: u32,
    /// Pings that arrived, according to the responder.
    pub delivered: Option<u32>,
    /// Whether the prober's own firewall refused to send a ping.
    pub denied_locally: bool,
    /// The median round trip of the small pings.
    pub round_trip_us: u32,
    /// The 90th percentile of their round trips minus the 10th.
    pub jitter_us: u32,
    /// The size of the largest answered ping, including its IP and UDP headers.
    pub largest_packet_bytes: u16,
}

/// The outcome of an exchange of full-size TCP segments.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Transfer {
    /// Both directions carried them.
    Passed,
    /// The exchange timed out although the greeting passed, as in a path MTU black hole.
    Stalled,
    /// The stream ended during the exchange.
    Closed,
}

/// The end of a stream that had worked.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Cut {
    /// The time since the start of the hold. It is 0 if the stream ended before the hold.
    pub after_s: u64,
    /// Two connections in a row ended in their first idle period.
    pub when_idle: bool,
}

impl Observation {
    /// The responder's identity, if it welcomed the prober. It can be another server than the intended one.
    #[must_use]
    pub fn peer(&self) -> Option<&Identity> {
        self.welcome().map(|welcome| &welcome.identity)
    }

    /// Whether a stream opened, and neither the greeting nor the transfer failed. UDP does not count.
    #[must_use]
    pub fn works(&self) -> bool {
        matches!(self.greeting, Some(Greeting::Welcome(_) | Greeting::Skipped))
            && matches!(self.transfer, None | Some(Transfer::Passed))
    }

    /// Whether another process answered with the observer's id. A boot of 0 is unknown, and proves nothing.
    #[must_use]
    pub fn has_reached_copy(&self) -> bool {
        let Some(peer) = self.peer() else { return false };
        peer.id == self.observer.id && peer.boot != 0 && peer.boot != self.observer.boot
    }

    /// Records how many pings the responder heard, which tells lost pings from lost pongs. Needs `udp` to be set.
    pub fn set_delivered(&mut self, pings: u32) {
        if let Some(udp) = &mut self.udp {
            udp.delivered = Some(pings);
        }
    }

    pub(crate) fn welcome(&self) -> Option<&Welcome> {
        if let Some(Greeting::Welcome(welcome)) = &self.greeting { Some(welcome) } else { None }
    }

    /// The attempt that connected, if one did.
    pub(crate) fn connection(&self) -> Option<&Attempt> {
        self.attempts.last().filter(|attempt| attempt.error.is_none())
    }

    /// The attempt on which the diagnosis rests: the one that connected, or else the first that the kernel could route,
    /// or else the first of all.
    pub(crate) fn decisive_attempt(&self) -> Option<&Attempt> {
        let routable = self.attempts.iter().find(|attempt| attempt.error != Some(ConnectError::NoRoute));
        self.connection().or(routable).or(self.attempts.first())
    }

    /// The IP address of the decisive attempt.
    pub(crate) fn dialed(&self) -> Option<IpAddr> {
        self.decisive_attempt().map(|attempt| attempt.address.ip())
    }

    pub(crate) fn port(&self) -> Option<u16> {
        self.attempts.last().map(|attempt| attempt.address.port())
    }

    /// The results of the pings, if at least one was answered.
    pub(crate) fn echoes(&self) -> Option<&Udp> {
        self.udp.as_ref().filter(|udp| udp.answered > 0)
    }

    /// The best available measurement of the round trip.
    pub(crate) fn round_trip_us(&self) -> Option<u32> {
        let by_udp = self.echoes().map(|udp| udp.round_trip_us);
        let by_greeting = self.welcome().map(|welcome| welcome.round_trip_us);
        let by_connect = self.connection().map(|attempt| attempt.elapsed_us);
        by_udp.or(by_greeting).or(by_connect)
    }

    pub(crate) fn has_timed_out(&self) -> bool {
        self.greeting == Some(Greeting::Silent)
            || self.attempts.last().is_some_and(|attempt| attempt.error == Some(ConnectError::TimedOut))
    }
}

impl Udp {
    pub(crate) fn loss_percent(&self) -> u32 {
        self.sent.saturating_sub(self.answered).saturating_mul(100) / self.sent.max(1)
    }
}

pub(crate) fn micros(duration: Duration) -> u32 {
    duration.as_micros().try_into().unwrap_or(u32::MAX)
}

/// Makes foreign bytes fit for a report: it keeps the start of their first line, and escapes it.
pub(crate) fn excerpt(bytes: &[u8]) -> String {
    let line = bytes.iter().take(EXCERPT_BYTES).take_while(|byte| !b"\r\n".contains(byte));
    line.flat_map(|byte| byte.escape_ascii()).map(char::from).collect()
}
