//! Findings, and the stable codes that classify them.
//!
//! Each code has two standard sentences. Its summary claims only what was observed, so it also fits an unproven
//! finding. Its remedy assumes that the cause is proven.
//!
//! A *finding* is one fault between a pair of servers. In the sentences, `{at}` is the server to look at first, and
//! `{peer}` is the other one.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

/// One fault of one pair. Its sentences are for people, and a release may reword them.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct Finding {
    /// The stable code that programs should match on. Without proof, it only stands for what was seen.
    pub cause: Cause,
    /// The server to look at first, if the evidence points to one.
    pub at: Option<String>,
    /// What was seen or proven, in one sentence.
    pub summary: String,
    /// The stage of the probe, in brackets, and its observations.
    pub evidence: String,
    /// What to change. Without proof, it begins with `likeliest first:` and lists the faults that fit.
    pub remedy: String,
}

impl Finding {
    /// Uses the cause's standard sentences, and calls the other end "its peer".
    #[must_use]
    pub fn new(cause: Cause, at: Option<&str>, evidence: impl Into<String>) -> Self {
        Self::between(cause, at, "its peer", evidence.into())
    }

    /// Like [`Finding::new`], but the sentences name `peer`.
    #[must_use]
    pub fn between(cause: Cause, at: Option<&str>, peer: &str, evidence: String) -> Self {
        let [summary, remedy] = cause.describe(at, peer);
        Self { cause, at: at.map(str::to_owned), summary, evidence, remedy }
    }

    /// The faults that fit the evidence, likeliest first, each with a command that confirms it. Empty if the cause is
    /// proven.
    #[must_use]
    pub fn candidates(&self) -> Vec<&str> {
        crate::candidates::split(&self.remedy)
    }
}

impl Cause {
    /// Returns the standard summary and remedy, with the names of the two servers filled in.
    pub(crate) fn describe(self, at: Option<&str>, peer: &str) -> [String; 2] {
        self.templates().map(|template| {
            // Splitting first keeps a placeholder within a server's name from being replaced too.
            let parts: Vec<_> = template.split("{at}").map(|part| part.replace("{peer}", peer)).collect();
            parts.join(at.unwrap_or("the server"))
        })
    }

    /// Whether the sentences stay grammatical with a plural for `{peer}`, because it always follows a preposition.
    pub(crate) fn takes_plural_peer(self) -> bool {
        const PREPOSITIONS: [&str; 3] = [" from ", " to ", " out of "];

        self.templates().iter().all(|template| {
            let mut preceding_texts = template.match_indices("{peer}").map(|(offset, _)| &template[..offset]);
            preceding_texts.all(|text| PREPOSITIONS.iter().any(|preposition| text.ends_with(preposition)))
        })
    }
}

/// Defines [`Cause`] from rows of the form `Variant "code": "summary" => "remedy"`.
macro_rules! causes {
    ($($name:ident $code:literal: $summary:literal => $remedy:literal,)*) => {
        /// Sorted so that a cause precedes its possible effects. docs/reference/network-checks.md describes each.
        #[expect(missing_docs, reason = "comments on variants would turn the OpenAPI `enum` into a `oneOf`")]
        #[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, JsonSchema)]
        #[non_exhaustive]
        pub enum Cause {
            $(#[serde(rename = $code)] $name,)*
        }

        impl Cause {
            /// All causes, in sort order.
            pub const ALL: &[Self] = &[$(Self::$name,)*];

            /// The name in JSON and in reports. It stays the same across releases.
            #[must_use]
            pub fn code(self) -> &'static str {
                match self {
                    $(Self::$name => $code,)*
                }
            }

            fn templates(self) -> [&'static str; 2] {
                match self {
                    $(Self::$name => [$summary, $remedy],)*
                }
            }
        }
    };
}

causes! {
    Misconfigured "misconfigured": "the configuration of {at} cannot work"
        => "correct the configuration of {at}",
    NameUnresolved "name_unresolved": "a name does not resolve on {at}"
        => "correct the name, or add it to the DNS or /etc/hosts of {at}",
    NameLoopback "name_loopback": "the name of {peer} resolves to loopback on {at}"
        => "correct /etc/hosts or the DNS of {at}",
    WrongMachine "wrong_machine": "the name of {peer} leads {at} to another machine"
        => "correct `advertise_addr` on {peer}, the DNS record, or /etc/hosts on {at}",
    DuplicateAddress "duplicate_address": "another server answers at the address of {at}"
        => "give each server its own `advertise_addr` and forwarded port",
    FamilyMismatch "family_mismatch": "only one IP family reaches {at}"
        => "remove the failing A or AAAA record, or listen on [::] on {at}",
    NoRoute "no_route": "packets from {at} to {peer} cannot be routed"
        => "check the address, and the routes of {at} and its gateways",
    LocalFirewall "local_firewall": "the kernel of {at} refuses to send"
        => "allow outgoing TCP and UDP to the port on {at}",
    HostDown "host_down": "no connection reaches the address of {at}"
        => "start {at}; if it runs, check its address, link and firewall",
    NoAnswer "no_answer": "no answer from {at}"
        => "check that {at} runs (`knot status` there), that the address is its own (`ip address`), and that firewalls and NATs pass TCP and UDP on the port (`tcpdump -ni any port PORT`)",
    Partitioned "partitioned": "the servers run, but no packet passes between them"
        => "allow TCP and UDP on the port in the firewalls between them; if it is open, check their routes and `advertise_addr`",
    NatNotForwarded "nat_not_forwarded": "{at} is behind a NAT, and connections to it fail"
        => "forward TCP and UDP on the port to {at}",
    AdvertisedUnreachable "advertised_unreachable": "the advertised address of {at} is unreachable"
        => "set `advertise_addr` on {at} to an address that {peer} can reach",
    OneWay "one_way": "traffic from {peer} to {at} does not arrive, but the other direction passes"
        => "allow TCP and UDP on the port into {at} and out of {peer}",
    PortClosed "port_closed": "the address of {at} refuses or closes connections"
        => "start the server on {at}; if it runs, check its bind address and firewall for the port",
    PortRejected "port_rejected": "TCP from {peer} to {at} is rejected"
        => "allow TCP on the port in the rejecting firewall",
    PortFiltered "port_filtered": "TCP from {peer} to {at} gets no answer"
        => "allow TCP on the port into {at} and out of {peer}",
    PortTaken "port_taken": "something else than knot's protocol is on the port of {at}"
        => "correct the address, or find the program on the port with `ss -lntup` on {at}",
    Unresponsive "unresponsive": "the port of {at} accepts connections but does not answer"
        => "check for a suspended, overloaded or different program on the port of {at}",
    ProxyUnreachable "proxy_unreachable": "{at} cannot reach the outbound proxy"
        => "correct HTTPS_PROXY or NO_PROXY on {at}",
    ProxyRefused "proxy_refused": "an HTTP request is refused"
        => "allow the address in the proxy, and check its credentials",
    CaptivePortal "captive_portal": "requests from {at} are sent to another site or a login"
        => "log in with a browser on {at}, or exempt this address from the login",
    TlsIntercepted "tls_intercepted": "{at} gets a certificate that looks like TLS inspection"
        => "exempt the address from inspection, or add the issuer to `ca_file` on {at}",
    TlsExpired "tls_expired": "the certificate of {at} is rejected as expired"
        => "renew it on {at} or its proxy",
    TlsNotYetValid "tls_not_yet_valid": "the certificate of {at} is rejected as not valid yet"
        => "check the clock of {peer}, or reissue the certificate",
    TlsWrongName "tls_wrong_name": "the certificate at the address of {at} is for another name"
        => "use a covered name, reissue the certificate, or pin it",
    TlsUnknownAuthority "tls_unknown_authority": "the certificate of {peer} is not trusted on {at}"
        => "set `ca_file` or `pins` on {at}, and serve the full chain",
    TlsFailed "tls_failed": "the TLS handshake with {at} fails"
        => "check that the port of {at} serves TLS, and its TLS settings",
    ProxyUpstream "proxy_upstream": "the address of {at} answers with a gateway error"
        => "start {at}, or correct the proxy's upstream address",
    ProxyStripsUpgrade "proxy_strips_upgrade": "the WebSocket upgrade at {at} fails"
        => "forward the Upgrade and Connection headers over HTTP/1.1",
    ProxyBuffers "proxy_buffers": "the WebSocket of {at} opens, but carries no answer"
        => "turn off buffering for this path",
    WrongPath "wrong_path": "the URL does not lead to a knot endpoint"
        => "correct the scheme, the path prefix or the proxy's routes; on a guest network, log in to its portal",
    TokenRejected "token_rejected": "the token of {at} is rejected"
        => "create a new API token and configure it on {at}",
    WrongKey "wrong_key": "the connection is closed without an answer"
        => "use the same cluster key, or one-time code; if they match, check port forwarders and the peer's log",
    OtherCluster "other_cluster": "the servers belong to different clusters"
        => "correct `peers` or the cluster name; to move a server to the other cluster, back it up, then start it with an empty data folder",
    Evicted "evicted": "the cluster has evicted {at}"
        => "readmit {at} with `knot cluster readmit`",
    IncompatibleVersion "incompatible_version": "the version of {at} is too old"
        => "upgrade {at}",
    DescriptorLimit "descriptor_limit": "file descriptors are running out on {at}"
        => "raise LimitNOFILE or `ulimit -n` on {at}",
    ConnectionLimit "connection_limit": "connections are running out on {at}"
        => "close idle clients of {at}, or spread them over more servers",
    TrackingFull "tracking_full": "the connection tracking table is nearly full on {at}"
        => "raise net.netfilter.nf_conntrack_max on {at}",
    UdpBlocked "udp_blocked": "UDP from {peer} to {at} does not arrive, so knot falls back to TCP"
        => "allow UDP on the port into {at} and out of {peer}",
    MtuBlackHole "mtu_black_hole": "short messages pass, but large ones vanish"
        => "allow ICMP \"fragmentation needed\", or correct the MTU of the link or tunnel",
    MtuLow "mtu_low": "the path MTU is below 1,280, so datagrams are fragmented"
        => "raise the MTU of the link or tunnel",
    RateLimited "rate_limited": "traffic passes at first, and is then dropped or refused"
        => "exempt cluster traffic from the firewall's or proxy's rate limit",
    Loss "loss": "packets are lost, which delays replication"
        => "check the link for congestion and errors",
    Slow "slow": "the round trip is too long for failure detection"
        => "check the link and the load, and put distant servers in different zones",
    Bandwidth "bandwidth": "transfers are too slow for repairs"
        => "remove the traffic limit, or use a faster link",
    Jitter "jitter": "the round trip varies too much for failure detection"
        => "check the link for full queues and the servers for load",
    IdleCut "idle_cut": "idle connections are cut"
        => "raise its idle timeout above 25 s",
    ConnectionCut "connection_cut": "connections open, and then fail"
        => "check connection limits, lifetimes and tracking tables on the path",
    ClockSkew "clock_skew": "the clocks differ, so logins and certificates may fail"
        => "synchronize the clocks with NTP",
    NotChecked "not_checked": "the check did not finish"
        => "run it again",
}
