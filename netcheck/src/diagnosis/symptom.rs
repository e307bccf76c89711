//! The two grounds of a finding: a symptom, which many faults can cause, or the proof of one fault.

use std::fmt;

use crate::clues::Clues;
use crate::identity::Usage;
use crate::observation::{ConnectError, MTU_MIN, Route, WANTS_OTHER_SCHEME, Welcome};

/// The steps of a probe, in order.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Stage {
    Lookup,
    Connect,
    Proxy,
    Tls,
    Http,
    /// The first authenticated exchange.
    Greeting,
    Pings,
    Transfer,
    /// Keeping the stream idle, to see whether something cuts it.
    Hold,
}

/// What a probe saw go wrong. It says nothing about why.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Symptom {
    Unresolved,
    SlowLookup,
    /// A connect got neither an answer nor an error.
    Silence,
    /// A TCP reset answered a connect.
    Refused,
    /// An ICMP error said "prohibited" or "port unreachable".
    Rejected,
    HostUnreachable,
    NetworkUnreachable,
    /// The prober's kernel sent nothing.
    NotSent,
    /// One IP family connects, and the other does not.
    OneFamily,
    /// The outbound proxy could not be resolved or reached.
    NoProxy,
    /// The outbound proxy did not grant `CONNECT`.
    NoTunnel,
    TlsBroken,
    Expired,
    NotYetValid,
    /// The certificate does not cover the dialed name.
    OtherName,
    UnknownIssuer,
    /// The response redirects to another host, or has the status 511.
    Redirected,
    NoUpgrade,
    Forbidden,
    TooManyRequests,
    BadGateway,
    OtherStatus,
    /// Bytes of another protocol answered.
    Foreign,
    /// An open connection ended without a byte.
    Closed,
    /// An open connection stayed without a byte.
    Mute,
    /// Another server than the target answered the greeting.
    OtherServer,
    NoPongs,
    LargePingsVanish,
    Loss,
    /// The first pings pass, and most later ones do not.
    LateLoss,
    Delay,
    /// The first message with full segments timed out.
    SegmentsVanish,
    /// A transfer stopped making progress.
    Frozen,
    /// A connection that had worked ended.
    Cut,
    LowRate,
    IdleCut,
}

/// Evidence with one meaning. A finding that names a single cause needs one, and only this module can create one.
#[derive(Clone, Copy)]
pub(super) struct Proof {
    stage: Stage,
    /// Completes the phrase "proven by".
    source: &'static str,
}

impl Symptom {
    pub(super) fn stage(self) -> Stage {
        use Symptom::*;
        match self {
            Unresolved | SlowLookup => Stage::Lookup,
            Silence | Refused | Rejected | HostUnreachable | NetworkUnreachable | NotSent | OneFamily => Stage::Connect,
            NoProxy | NoTunnel => Stage::Proxy,
            TlsBroken | Expired | NotYetValid | OtherName | UnknownIssuer => Stage::Tls,
            Redirected | NoUpgrade | Forbidden | TooManyRequests | BadGateway | OtherStatus => Stage::Http,
            Foreign | Closed | Mute | OtherServer => Stage::Greeting,
            NoPongs | LargePingsVanish | Loss | LateLoss | Delay => Stage::Pings,
            SegmentsVanish | Frozen | Cut | LowRate => Stage::Transfer,
            IdleCut => Stage::Hold,
        }
    }

    pub(super) fn from_connect_error(error: &ConnectError) -> Self {
        use ConnectError::*;
        match error {
            Refused => Self::Refused,
            TimedOut => Self::Silence,
            NetworkUnreachable(_) => Self::NetworkUnreachable,
            HostUnreachable(_) => Self::HostUnreachable,
            Rejected(_) => Self::Rejected,
            NoRoute | Denied | NoDescriptors | Other(_) => Self::NotSent,
        }
    }
}

impl Proof {
    const REPLY: Self = Self { stage: Stage::Greeting, source: "an authenticated reply" };

    /// Proves what the peer says about itself. The parameter shows that the caller has an authenticated reply.
    pub(super) fn from_reply(_: &Welcome) -> Self {
        Self::REPLY
    }

    pub(super) fn from_proxy_header(clues: &Clues) -> Option<Self> {
        clues.has_proxy_header.then_some(Self::REPLY)
    }

    /// Proves that the prober is out of file descriptors. Every other error of a connect has several causes.
    pub(super) fn from_no_descriptors(error: &ConnectError) -> Option<Self> {
        (*error == ConnectError::NoDescriptors).then_some(Self { stage: Stage::Connect, source: "the kernel's error" })
    }

    /// Proves that no credentials can help. Also returns the schemes that the proxy has asked for.
    pub(super) fn from_proxy_challenge(refusal: &str) -> Option<(Self, &str)> {
        let schemes = refusal.strip_prefix(WANTS_OTHER_SCHEME)?;
        Some((Self { stage: Stage::Proxy, source: "the proxy's response" }, schemes))
    }

    pub(super) fn from_low_mtu(route: Route) -> Option<Self> {
        (route.mtu? < MTU_MIN.into()).then_some(Self { stage: Stage::Transfer, source: "the kernel's route" })
    }

    pub(super) fn from_exhaustion(usage: Usage) -> Option<Self> {
        usage.is_nearly_full().then_some(Self { stage: Stage::Greeting, source: "the server's own count" })
    }

    pub(super) fn stage(self) -> Stage {
        self.stage
    }
}

impl fmt::Display for Proof {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.source)
    }
}

impl fmt::Display for Stage {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Lookup => "lookup",
            Self::Connect => "connect",
            Self::Proxy => "proxy",
            Self::Tls => "TLS",
            Self::Http => "HTTP",
            Self::Greeting => "greeting",
            Self::Pings => "pings",
            Self::Transfer => "transfer",
            Self::Hold => "hold",
        })
    }
}
