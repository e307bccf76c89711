//! Interfaces, switches, tunnels and their capacity.
//!
//! Each row is a possible fault between the prober `{from}` and the target `{to}`. `causes` gives its weight for each
//! symptom. A factor multiplies that weight `when` its fact holds, or `unless` it does, and 0 rules the fault out. The
//! [parent module](super) lists the heaviest faults first.

suspects! {
    "an interface of {from} is down, or has no carrier"
        check "`ip -brief link` on {from}"
        fix "bring it up"
        causes [NotSent 3, HostUnreachable 2, NetworkUnreachable 2, Silence 1]
        when [has_dead_link 100, reaches_nobody 5, reaches_others 0.3, host_answers 0, leaves_by_own_link 0];

    "both run, but do not find each other on the link: another VLAN, port isolation, a duplicate MAC address, or a firewall or switch drops ARP or ICMPv6"
        check "`tcpdump -eni any arp or icmp6` and `ip link` on both"
        fix "put them in one segment with different MAC addresses, and pass neighbour discovery"
        causes [HostUnreachable 8, Silence 2]
        when [is_on_link 3, is_ipv6 2, is_target_running 2, host_answers 0, lacks_gateway 3, is_loopback 0];

    "the tunnel behind {interface} does not carry the traffic: its own port is blocked, or its peer, key or allowed addresses are wrong"
        check "`ip -s -d link show {interface}` or `wg show` on both"
        fix "repair the tunnel"
        causes [Silence 80, HostUnreachable 80, NotSent 80]
        when [host_answers 0]
        unless [enters_tunnel 0];

    "a tunnel or link on the path has a smaller MTU than the interfaces, and no ICMP error says so"
        check "`ping -M do -s {payload} {address}` and `tracepath {address}` on {from}"
        fix "lower the MTU or clamp the MSS, and allow ICMP \"fragmentation needed\""
        causes [LargePingsVanish 60, SegmentsVanish 60, Frozen 8, Mute 1];

    "an interface uses jumbo frames, which a switch or the other end does not take"
        check "`ip link` on both"
        fix "use one MTU in the whole segment"
        causes [SegmentsVanish 100, Frozen 10]
        unless [has_jumbo_frames 0];

    "a firewall drops fragments or large datagrams"
        check "`nft list ruleset` on {to} and {router}"
        fix "allow datagrams of 1,280 bytes"
        causes [LargePingsVanish 20];

    "a network card, its offloading or a middlebox corrupts packets"
        check "`nstat -az | grep Csum` and `ethtool -k {interface}` on both"
        fix "turn checksum and segmentation offload off, or replace the device"
        causes [Loss 6, Cut 8, SegmentsVanish 5, Frozen 4, NoPongs 3, Silence 2, Mute 1, LowRate 3]
        when [is_corrupt 100, has_checksum_errors 8, host_answers 1.5, enters_tunnel 4];

    "a link, or one of several parallel ones, loses packets"
        check "`mtr -n {address}` on {from}, `ip -s link` on both"
        fix "repair the hop at which the loss begins"
        causes [Loss 60, LateLoss 5, LowRate 10, Delay 4, Silence 1, Frozen 20, LargePingsVanish 1]
        when [is_lossy 10, works_sometimes 10];

    "a link is congested, or its queue is too long"
        check "`tc -s qdisc` on both and on {router}"
        fix "reduce the other traffic, or use fq_codel"
        causes [Delay 40, Loss 25, LateLoss 10, LowRate 20];

    "a shaper or policer limits the bandwidth, or the link is slow"
        check "`tc -s qdisc` on both and on {router}, `iperf3 -c {address}` on {from}"
        fix "remove the limit, or use a faster link"
        causes [LowRate 60, LateLoss 15, Frozen 8, Delay 5];

    "the servers are far apart, or the route takes a detour"
        check "`mtr -n {address}` on {from}"
        fix "put distant servers in different zones"
        causes [Delay 30];
}
