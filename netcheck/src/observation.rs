//! What the probes saw, without interpretation.

use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use serde::{Deserialize, Serialize};

use crate::certificate::Certificate;
use crate::identity::Identity;

/// The packet size that every path must carry.
pub(crate) const MTU_MIN: u16 = 1_280;
const EXCERPT_BYTES: usize = 80;

/// One direction to one address. A step that did not run leaves its default.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct Observation {
    pub target: String,
    pub host: String,
    pub is_web: bool,
    pub has_token: bool,
    pub run: u64,
    pub observer: Identity,
    pub unix_s: u64,
    /// If set, `resolve_error` and `attempts` concern this outbound proxy.
    pub proxy: Option<String>,
    pub resolve_error: Option<String>,
    pub attempts: Vec<Attempt>,
    pub route: Option<Route>,
    pub web_failure: Option<WebFailure>,
    pub greeting: Option<Greeting>,
    pub udp: Option<Udp>,
    pub transfer: Option<Transfer>,
    pub bytes_per_s: Option<u64>,
    pub cut: Option<Cut>,
    pub is_incomplete: bool,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Attempt {
    pub address: SocketAddr,
    pub elapsed_us: u32,
    pub error: Option<ConnectError>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
pub enum ConnectError {
    #[error("refused")]
    Refused,
    #[error("timed out")]
    TimedOut,
    #[error("has no local route")]
    NoRoute,
    #[error("denied locally")]
    Denied,
    #[error("got ICMP network unreachable from {0}")]
    NetworkUnreachable(IpAddr),
    #[error("got ICMP host unreachable from {0}")]
    HostUnreachable(IpAddr),
    #[error("got an ICMP rejection from {0}")]
    Rejected(IpAddr),
    #[error("found no free file descriptor")]
    NoDescriptors,
    #[error("failed: {0}")]
    Other(String),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Route {
    pub source: IpAddr,
    pub mtu: Option<u32>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum WebFailure {
    Tunnel(String),
    Tls(String),
    Untrusted { certificate: Certificate, signs_any_name: bool },
    Status { code: u16, redirect_host: Option<String> },
    NotHttp(String),
    TimedOut,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Greeting {
    Welcome(Box<Welcome>),
    Closed,
    Silent,
    Busy,
    Foreign(String),
    Skipped,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Welcome {
    pub identity: Identity,
    /// Whether the responder has evicted the prober.
    pub evicted: bool,
    pub seen_as: IpAddr,
    pub clock_ahead_ms: i64,
    pub round_trip_us: u32,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Udp {
    /// Counts small pings only.
    pub sent: u32,
    pub answered: u32,
    pub answered_before_loss: u32,
    /// Pings that arrived, according to the responder.
    pub delivered: Option<u32>,
    pub denied_locally: bool,
    /// The median.
    pub round_trip_us: u32,
    /// The 90th percentile minus the 10th.
    pub jitter_us: u32,
    /// Includes IP and UDP headers.
    pub largest_packet_bytes: u16,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Transfer {
    Passed,
    Stalled,
    Closed,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Cut {
    pub after_s: u64,
    /// Two connections in a row ended in their first idle period.
    pub when_idle: bool,
}

impl Observation {
    #[must_use]
    pub fn peer(&self) -> Option<&Identity> {
        self.welcome().map(|welcome| &welcome.identity)
    }

    #[must_use]
    pub fn works(&self) -> bool {
        matches!(self.greeting, Some(Greeting::Welcome(_) | Greeting::Skipped))
            && matches!(self.transfer, None | Some(Transfer::Passed))
    }

    /// Whether another process answered with the observer's id. A boot of 0 is unknown, and proves nothing.
    #[must_use]
    pub fn has_reached_copy(&self) -> bool {
        self.peer().is_some_and(|peer| peer.id == self.observer.id && ![0, self.observer.boot].contains(&peer.boot))
    }

    pub fn set_delivered(&mut self, pings: u32) {
        if let Some(udp) = &mut self.udp {
            udp.delivered = Some(pings);
        }
    }

    pub(crate) fn welcome(&self) -> Option<&Welcome> {
        if let Some(Greeting::Welcome(welcome)) = &self.greeting { Some(welcome) } else { None }
    }

    pub(crate) fn connection(&self) -> Option<&Attempt> {
        self.attempts.last().filter(|attempt| attempt.error.is_none())
    }

    pub(crate) fn port(&self) -> Option<u16> {
        self.attempts.last().map(|attempt| attempt.address.port())
    }

    pub(crate) fn echoes(&self) -> Option<&Udp> {
        self.udp.as_ref().filter(|udp| udp.answered > 0)
    }

    pub(crate) fn round_trip_us(&self) -> Option<u32> {
        let by_udp = self.echoes().map(|udp| udp.round_trip_us);
        by_udp.or(self.welcome().map(|welcome| welcome.round_trip_us)).or(self.connection().map(|tcp| tcp.elapsed_us))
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

pub(crate) fn excerpt(bytes: &[u8]) -> String {
    let line = bytes.iter().take(EXCERPT_BYTES).take_while(|byte| !b"\r\n".contains(byte));
    line.flat_map(|byte| byte.escape_ascii()).map(char::from).collect()
}
