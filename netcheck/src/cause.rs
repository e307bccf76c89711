//! Every cause, with its stable code, summary and remedy.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

/// One fault of one pair. Its sentences are for people, and a release may reword them.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct Finding {
    /// The stable code that programs should match on.
    pub cause: Cause,
    /// The server to look at first, if the evidence points to one.
    pub at: Option<String>,
    /// What is wrong, in one sentence.
    pub summary: String,
    /// The observation that supports it.
    pub evidence: String,
    /// What to change. If several faults look alike, it lists them, likeliest first.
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
        Self::on_port(cause, at, peer, None, evidence)
    }

    pub(crate) fn on_port(cause: Cause, at: Option<&str>, peer: &str, port: Option<u16>, evidence: String) -> Self {
        let [summary, remedy] = cause.describe(at, peer, port);
        Self { cause, at: at.map(str::to_owned), summary, evidence, remedy }
    }

    /// The port that the remedy names.
    pub(crate) fn port(&self) -> Option<u16> {
        let number = |rest: &str| rest.split(|next: char| !next.is_ascii_digit()).next()?.parse().ok();
        self.remedy.split(" port ").skip(1).find_map(number)
    }
}

impl Cause {
    pub(crate) fn describe(self, at: Option<&str>, peer: &str, port: Option<u16>) -> [String; 2] {
        let port = port.map_or_else(|| "this port".to_owned(), |port| format!("port {port}"));
        self.templates().map(|template| {
            let template = template.replace("{port}", &port);
            let parts: Vec<_> = template.split("{at}").map(|part| part.replace("{peer}", peer)).collect();
            parts.join(at.unwrap_or("the server"))
        })
    }

    /// Whether the sentences name the peer only as an end of the traffic, where a plural fits too.
    pub(crate) fn takes_plural_peer(self) -> bool {
        let is_end = |before: &str| [" from ", " to ", " out of "].iter().any(|word| before.ends_with(word));
        self.templates().iter().all(|template| template.match_indices("{peer}").all(|(at, _)| is_end(&template[..at])))
    }
}

macro_rules! causes {
    ($($name:ident $code:literal: $summary:literal => $remedy:literal,)*) => {
        /// Sorted so that a cause precedes its possible effects. docs/netcheck.md lists the evidence for each.
        #[expect(missing_docs, reason = "comments on variants would turn the OpenAPI `enum` into a `oneOf`")]
        #[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, JsonSchema)]
        #[non_exhaustive]
        pub enum Cause {
            $(#[serde(rename = $code)] $name,)*
        }

        impl Cause {
            /// In sort order.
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
    NoRoute "no_route": "there is no route from {at} to {peer}"
        => "check the address, and the routes of {at} and its gateways",
    LocalFirewall "local_firewall": "the firewall of {at} blocks outgoing traffic"
        => "allow outgoing TCP and UDP to {port} on {at}",
    HostDown "host_down": "{at} is down or off the network"
        => "start {at}; if it runs, check its address, link and firewall",
    NoAnswer "no_answer": "no answer from {at}: it is down, the address is wrong, or a firewall drops everything"
        => "check that {at} runs (`knot status` there), that the address is its own (`ip address`), and that firewalls and NATs pass TCP and UDP on {port} (`tcpdump -ni any {port}`)",
    Partitioned "partitioned": "the servers run, but no packet passes between them"
        => "allow TCP and UDP on {port} in the firewalls between them; if it is open, check their routes and `advertise_addr`",
    NatNotForwarded "nat_not_forwarded": "a NAT does not forward the port to {at}"
        => "forward TCP and UDP on {port} to {at}",
    AdvertisedUnreachable "advertised_unreachable": "the advertised address of {at} is unreachable"
        => "set `advertise_addr` on {at} to an address that {peer} can reach",
    OneWay "one_way": "traffic from {peer} to {at} is dropped, but the other direction passes"
        => "allow TCP and UDP on {port} into {at} and out of {peer}",
    PortClosed "port_closed": "nothing listens on the port of {at}"
        => "start the server on {at}; if it runs, check its bind address and firewall for {port}",
    PortRejected "port_rejected": "a firewall rejects TCP from {peer} to {at}"
        => "allow TCP on {port} in the rejecting firewall",
    PortFiltered "port_filtered": "TCP from {peer} to {at} is dropped"
        => "allow TCP on {port} into {at} and out of {peer}",
    PortTaken "port_taken": "another program uses the port on {at}"
        => "correct the address, or find the program on {port} with `ss -lntup` on {at}",
    Unresponsive "unresponsive": "the port of {at} accepts connections but does not answer"
        => "check for a suspended, overloaded or different program on {port} of {at}",
    ProxyUnreachable "proxy_unreachable": "{at} cannot reach the outbound proxy"
        => "correct HTTPS_PROXY or NO_PROXY on {at}",
    ProxyRefused "proxy_refused": "a proxy refuses the connection"
        => "allow the address in the proxy, and check its credentials",
    CaptivePortal "captive_portal": "a captive portal or login page intercepts requests from {at}"
        => "log in with a browser on {at}, or exempt this address from the login",
    TlsIntercepted "tls_intercepted": "a middlebox intercepts TLS from {at}"
        => "exempt the address from inspection, or add the issuer to `ca_file` on {at}",
    TlsExpired "tls_expired": "the certificate of {at} has expired"
        => "renew it on {at} or its proxy",
    TlsNotYetValid "tls_not_yet_valid": "the certificate of {at} is not valid yet"
        => "check the clock of {peer}, or reissue the certificate",
    TlsWrongName "tls_wrong_name": "the certificate of {at} is for another name"
        => "use a covered name, reissue the certificate, or pin it",
    TlsUnknownAuthority "tls_unknown_authority": "the certificate of {peer} is not trusted on {at}"
        => "set `ca_file` or `pins` on {at}, and serve the full chain",
    TlsFailed "tls_failed": "the TLS handshake with {at} fails"
        => "check that {port} of {at} serves TLS, and its TLS settings",
    ProxyUpstream "proxy_upstream": "the reverse proxy cannot reach {at}"
        => "start {at}, or correct the proxy's upstream address",
    ProxyStripsUpgrade "proxy_strips_upgrade": "a proxy in front of {at} strips the WebSocket upgrade"
        => "forward the Upgrade and Connection headers over HTTP/1.1",
    ProxyBuffers "proxy_buffers": "a proxy in front of {at} buffers the stream"
        => "turn off buffering for this path",
    WrongPath "wrong_path": "the URL does not lead to a knot endpoint"
        => "correct the scheme, the path prefix or the proxy's routes; on a guest network, log in to its portal",
    TokenRejected "token_rejected": "the token of {at} is rejected"
        => "create a new API token and configure it on {at}",
    WrongKey "wrong_key": "the peer closes the connection, probably because the keys differ"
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
    UdpBlocked "udp_blocked": "UDP from {peer} to {at} is dropped, so knot falls back to TCP"
        => "allow UDP on {port} into {at} and out of {peer}",
    MtuBlackHole "mtu_black_hole": "large packets vanish without an ICMP error"
        => "allow ICMP \"fragmentation needed\", or correct the MTU of the link or tunnel",
    MtuLow "mtu_low": "the path MTU is below 1,280, so datagrams are fragmented"
        => "raise the MTU of the link or tunnel",
    RateLimited "rate_limited": "a rate limit drops traffic"
        => "exempt cluster traffic from the firewall's or proxy's rate limit",
    Loss "loss": "packets are lost, which delays replication"
        => "check the link for congestion and errors",
    Slow "slow": "the round trip is too long for failure detection"
        => "check the link and the load, and put distant servers in different zones",
    Bandwidth "bandwidth": "the link is too slow for repairs"
        => "remove the traffic limit, or use a faster link",
    Jitter "jitter": "the round trip varies too much for failure detection"
        => "check the link for full queues and the servers for load",
    IdleCut "idle_cut": "a proxy or firewall cuts idle connections"
        => "raise its idle timeout above 25 s",
    ConnectionCut "connection_cut": "connections work at first, then fail"
        => "check connection limits, lifetimes and tracking tables on the path",
    ClockSkew "clock_skew": "the clocks differ, so logins and certificates may fail"
        => "synchronize the clocks with NTP",
    NotChecked "not_checked": "the check did not finish"
        => "run it again",
}
