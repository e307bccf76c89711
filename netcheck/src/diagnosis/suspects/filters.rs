//! Firewalls, and other devices that drop or alter traffic on purpose.
//!
//! Each row is a possible fault between the prober `{from}` and the target `{to}`. `causes` gives its weight for each
//! symptom. A factor multiplies that weight `when` its fact holds, or `unless` it does, and 0 rules the fault out. The
//! [parent module](super) lists the heaviest faults first.

suspects! {
    "a firewall, security group or network policy at {to} or on the path blocks {protocols} to port {port}"
        check "`nft list ruleset` on {to} and {router}, and the cloud's rules"
        fix "allow it out of {from} and into {to}"
        causes [Silence 30, Rejected 60, Refused 4, HostUnreachable 2, NetworkUnreachable 2, NoPongs 30]
        when [host_answers 3, answers_at_address 5, lacks_neighbour 0, exceeds_hops 0, loses_replies 0.05,
            is_loopback 0.2, is_own_error 0];

    "the firewall or security policy of {from} blocks outgoing {protocols} to port {port}"
        check "`nft list ruleset` on {from}"
        fix "allow it"
        causes [Silence 6, Rejected 6, NotSent 2, NoPongs 2, Refused 1]
        when [is_denied_locally 1000, leaves_machine 0, host_answers 3, reaches_nobody 2, lacks_neighbour 0,
            loses_replies 0, has_blocking_route 0];

    "an IPsec policy covers the traffic, and has no matching security association"
        check "`ip xfrm policy`, `ip xfrm state` and `cat /proc/net/xfrm_stat` on both"
        fix "restart the tunnel, or delete the outdated policy"
        causes [Silence 1, NotSent 1, NoPongs 1]
        when [has_ipsec_drops 5000];

    "a firewall at {from}, or a stateless ACL, drops the replies from {to}"
        check "`tcpdump -ni any port {port}` on {to} shows them leave, `nft list ruleset` on {from}"
        fix "allow traffic from port {port} to all ports of {from}"
        causes [Silence 7, NoPongs 3]
        when [loses_replies 30, host_answers 3, reaches_nobody 2, lacks_neighbour 0];

    "a firewall or stateless ACL passes only a part of the source ports of {from}"
        check "`sysctl net.ipv4.ip_local_port_range` on {from}, `nft list ruleset` on {router}, and the cloud's rules"
        fix "allow that whole range"
        causes [Loss 1000]
        unless [has_silent_port 0];

    "{from} connects from its other address {source}, and a firewall or route at {to} expects {bound}"
        check "`nft list ruleset` on {to}"
        fix "allow TCP on port {port} from {source}, or set `src {bound}` in the route on {from}"
        causes [Silence 40, Rejected 80, Refused 20, Closed 10, Forbidden 30]
        when [has_pongs 20, host_answers 3]
        unless [has_two_sources 0];

    "the routes are asymmetric, so a stateful firewall or NAT sees only one direction and drops TCP"
        check "`traceroute -n {address}` on {from}, `traceroute -n {source}` on {to}"
        fix "route both directions through the same firewall"
        causes [Mute 10, Silence 3, Closed 1, Frozen 6, Cut 4, SegmentsVanish 2]
        when [lacks_acks 20, acknowledges 0, answers_at_address 3, is_on_link 0.3, is_loopback 0, lacks_neighbour 0];

    "a middlebox that inspects traffic lets connections open, then stalls or resets them by content, name or volume"
        check "`tcpdump -ni any tcp port {port}` on both shows packets that only one side has"
        fix "exempt the servers from deep packet inspection and quotas"
        causes [Frozen 30, Cut 8, Mute 6, Closed 6, TlsBroken 12, SegmentsVanish 4]
        when [lacks_acks 20, acknowledges 0.3, answers_at_address 3, stops_in_transfer 2, is_loopback 0.1];

    "a connection tracking or NAT table is full, or takes valid packets for invalid"
        check "`conntrack -S` and `dmesg` on both and on {router}"
        fix "raise nf_conntrack_max or the NAT's port range, or set nf_conntrack_tcp_be_liberal"
        causes [Silence 2, Frozen 12, Cut 12, Loss 4, LateLoss 4]
        when [is_tracking_full 100, works_sometimes 8, host_answers 2, lacks_neighbour 0];

    "a firewall or proxy limits the rate of packets, or the number of connections"
        check "`nft list ruleset` on {to} and {router}, and the proxy's log"
        fix "exempt cluster traffic from the limit"
        causes [LateLoss 60, TooManyRequests 60, Loss 8, Silence 2, Rejected 3, Refused 1, Closed 3, Cut 3, Frozen 4,
            LowRate 5]
        when [works_sometimes 15, answers_at_address 2, has_session 2, may_have_tripped_limit 500, lacks_neighbour 0];

    "a transparent proxy, a service mesh or a leftover NAT rule diverts connections to port {port}"
        check "`nft list ruleset` and `iptables-save -t nat` on both and on {router}"
        fix "exempt the port, or remove the rule"
        causes [Foreign 12, Closed 7, Mute 5, Refused 3, OtherServer 4, HostUnreachable 1, Silence 1, OtherName 2]
        when [is_answered_nearby 10, answers_at_address 6, is_error_of_target 10, lacks_acks 0, is_loopback 0.1];

    "a proxy or load balancer has a short idle timeout, or limits the life of connections"
        check "`nginx -T | grep timeout`, or the like, on the proxy"
        fix "raise its idle timeout above 25 s, and remove limits on age and size"
        causes [IdleCut 30, Cut 20]
        when [is_web 3];

    "a NAT or stateful firewall forgets connections early"
        check "`sysctl net.netfilter.nf_conntrack_tcp_timeout_established` on {router}"
        fix "raise its timeout above 25 s"
        causes [IdleCut 25, Cut 10]
        when [stops_in_transfer 0.2];
}
