//! Servers in network namespaces, behind nftables rules.

use std::process::Command;
use std::time::Instant;

use knot_netcheck::{Cause, Path, Verdict};
use steps::netcheck::{OTHER_KEY, expect, netcheck, settings};
use support::netns::Net;
use support::{Server, Setup, cluster, say, skip};

const PACKETS_MAX: u64 = 600;
const BYTES_MAX: u64 = 700_000;

pub(super) struct Lab(pub(super) Net);

impl Lab {
    pub(super) fn new(zones: &[&str]) -> Option<(Self, Vec<Setup>)> {
        let nodes = u8::try_from(zones.len()).unwrap();
        let lab = Net::new(nodes).map(Self).and_then(|lab| lab.run(0, &["nft", "add table ip test"]).map(|_| lab));
        let lab = lab.map_err(|error| skip("netcheck behind firewalls", &["namespaces", "nft"], &error)).ok()?;
        lab.0.enter();
        let addresses: Vec<String> = (0..nodes).map(|node| format!("{}:3100", lab.0.cluster_address(node))).collect();
        let mut setups = Setup::cluster(zones);
        for ((node, setup), address) in (0..).zip(&mut setups).zip(&addresses) {
            setup.extra = "[server.tls]\nuse_tls = false\n".to_owned();
            (setup.netns, setup.host) = (Some(lab.0.node(node)), lab.0.client_address(node));
            (settings(setup).address, settings(setup).peers) = (address.clone(), addresses.clone());
        }
        Some((lab, setups))
    }

    pub(super) fn run(&self, node: u8, command: &[&str]) -> Result<String, String> {
        let output = Command::new("ip").args(["netns", "exec", &self.0.node(node)]).args(command).output().unwrap();
        let text = |bytes| String::from_utf8_lossy(bytes).trim().to_owned();
        if output.status.success() { Ok(text(&output.stdout)) } else { Err(text(&output.stderr)) }
    }

    pub(super) fn rule(&self, node: u8, hook: &str, rule: &str) {
        let kind = if hook.ends_with("routing") { "nat" } else { "filter" };
        let chain = format!("add chain ip test {hook} {{ type {kind} hook {hook} priority 0; }}");
        self.run(node, &["nft", &format!("add table ip test; {chain}; add rule ip test {hook} {rule}")]).unwrap();
    }

    /// Packets and bytes.
    fn counted(&self, node: u8) -> [u64; 2] {
        let rules = self.run(node, &["nft", "list table ip test"]).unwrap();
        let words: Vec<&str> = rules.split_whitespace().collect();
        ["packets", "bytes"]
            .map(|unit| words.windows(2).filter(|two| two[0] == unit).map(|two| two[1].parse::<u64>().unwrap()).sum())
    }
}

#[test]
fn a_healthy_check_stays_within_its_budget_and_keeps_the_session() {
    let Some((lab, setups)) = Lab::new(&["au", "gb"]) else { return };
    let servers = cluster::start(setups);
    expect(&servers[0], &["n1"], Verdict::Well, &[]);
    let session_port = || {
        support::wait_for("one session", cluster::JOIN_TIMEOUT, || {
            let sockets = lab.run(0, &["ss", "-Htn", "state", "established", "dst", "10.77.0.2"]).unwrap();
            let ports = sockets.split_whitespace().filter_map(|word| Some(word.split_once(':')?.1.to_owned()));
            <[String; 1]>::try_from(ports.filter(|port| port != "3100").collect::<Vec<_>>()).ok()
        })
    };
    let [port] = session_port();
    for node in 0..2 {
        // Count segments as on a wire, without the cluster's own traffic. A probe's datagram begins with "N".
        lab.run(node, &["ip", "link", "set", "cluster", "gso_max_segs", "1"]).unwrap();
        lab.rule(node, "output", "udp sport 3100 udp dport 3100 @th,64,8 != 0x4e accept");
        lab.rule(node, "output", &format!("oifname cluster th sport != {port} th dport != {port} counter"));
    }
    let counted = || [0, 1].map(|node| lab.counted(node));
    // On an overloaded machine the path looks slow, and the check measures more.
    support::wait_for("a check within the budget", steps::netcheck::SETTLE_TIMEOUT, || {
        let (before, started) = (counted(), Instant::now());
        assert!(netcheck(&servers[0], &["n1"]).pairs[0].both_directions);
        let (elapsed, after) = (started.elapsed(), counted());
        let [packets, bytes] = [0, 1].map(|unit| [0, 1].map(|node| after[node][unit] - before[node][unit]));
        say(&format!("a healthy check took {elapsed:.2?}; the two sides sent {packets:?} packets and {bytes:?} bytes"));
        (packets.iter().all(|sent| (1..=PACKETS_MAX).contains(sent)) && bytes[0] + bytes[1] <= BYTES_MAX).then_some(())
    });
    assert_eq!(session_port(), [port]);
}

#[test]
fn a_zone_that_drops_udp_is_one_problem() {
    let Some((lab, setups)) = Lab::new(&["au", "gb", "gb"]) else { return };
    (1..3).for_each(|node| lab.rule(node, "input", "ip saddr 10.77.0.1 udp dport 3100 drop"));
    let servers = cluster::start(setups);
    let report = expect(&servers[0], &["--all"], Verdict::Degraded, &[(Cause::UdpBlocked, "n1 n2")]);
    assert!(report.problems[0].summary.contains("zone gb"));
}

#[test]
fn rejected_and_dropped_tcp_blame_the_filtering_server() {
    for (action, cause) in [("reject", Cause::PortRejected), ("drop", Cause::PortFiltered)] {
        let Some((lab, setups)) = Lab::new(&["au", "gb"]) else { return };
        lab.rule(1, "input", &format!("tcp dport 3100 {action}"));
        let servers = cluster::start(setups);
        let report = expect(&servers[0], &["--all"], Verdict::Degraded, &[(cause, "n1")]);
        assert!(report.pairs.iter().all(|pair| pair.both_directions));
    }
}

#[test]
fn a_one_way_drop_is_found_through_a_third_server() {
    let Some((lab, setups)) = Lab::new(&["au", "gb", "us"]) else { return };
    let servers = cluster::start(setups);
    lab.rule(1, "input", "ip saddr 10.77.0.1 drop");
    let pair = expect(&servers[0], &["n1"], Verdict::Degraded, &[(Cause::OneWay, "n1")]).pairs.remove(0);
    assert_eq!((pair.path, pair.both_directions), (Some(Path::Relayed), true));
}

#[test]
fn an_isolated_server_does_not_blame_its_peers() {
    let Some((lab, setups)) = Lab::new(&["au", "gb", "gb"]) else { return };
    let servers = cluster::start(setups);
    lab.rule(0, "input", "iifname cluster drop");
    expect(&servers[0], &[], Verdict::Unreachable, &[(Cause::NoAnswer, "n0")]);
}

#[test]
fn one_silent_member_with_two_addresses_does_not_mean_isolation() {
    let Some((lab, mut setups)) = Lab::new(&["au", "gb"]) else { return };
    settings(&mut setups[0]).peers.push(format!("{}:3101", lab.0.cluster_address(1)));
    let servers = cluster::start(setups);
    lab.rule(1, "input", "iifname cluster drop");
    let report = netcheck(&servers[0], &[]);
    assert!(
        report.pairs.len() == 2 && report.pairs.iter().all(|pair| pair.verdict == Verdict::Unreachable),
        "{report}"
    );
    assert!(!report.to_string().contains("reaches no other server"), "{report}");
}

#[test]
fn a_partitioned_zone_is_not_called_down() {
    let Some((lab, setups)) = Lab::new(&["au", "au", "gb"]) else { return };
    let servers = cluster::start(setups);
    lab.rule(2, "input", "iifname cluster drop");
    (0..2).for_each(|node| lab.rule(node, "input", "ip saddr 10.77.0.3 drop"));
    cluster::wait_for_status(&servers[0], "n2", "failed", steps::netcheck::SETTLE_TIMEOUT);
    expect(&servers[0], &["n2"], Verdict::Unreachable, &[(Cause::NoAnswer, "")]);
}

#[test]
fn a_burst_does_not_hide_a_traffic_limit() {
    let Some((lab, setups)) = Lab::new(&["au", "gb"]) else { return };
    let servers = cluster::start(setups);
    let limit: Vec<_> = "tc qdisc add dev cluster root tbf rate 80kbit burst 48kb limit 200kb".split(' ').collect();
    lab.run(0, &limit).unwrap();
    expect(&servers[0], &["n1", "--thorough"], Verdict::Degraded, &[(Cause::Bandwidth, "")]);
}

#[test]
fn a_nat_needs_a_forwarded_port() {
    const PRIVATE: &str = "192.168.7.2";
    // Each case has its own network, since a NAT keeps its entry for the cluster's datagrams when its rules change.
    for is_forwarded in [false, true] {
        let Some((lab, mut setups)) = Lab::new(&["au", "gb"]) else { return };
        lab.run(1, &["ip", "address", "add", PRIVATE, "dev", "lo"]).unwrap();
        lab.run(1, &["ip", "route", "add", "10.77.0.1", "dev", "cluster", "src", PRIVATE]).unwrap();
        lab.rule(1, "postrouting", "oifname cluster snat to 10.77.0.2");
        let behind = settings(&mut setups[1]);
        behind.advertised = Some(std::mem::replace(&mut behind.address, format!("{PRIVATE}:3100")));
        if is_forwarded {
            lab.rule(1, "prerouting", &format!("iifname cluster dnat to {PRIVATE}"));
            expect(&cluster::start(setups)[0], &["--all"], Verdict::Well, &[]);
        } else {
            expect(&cluster::start(setups)[0], &["--all"], Verdict::Degraded, &[(Cause::NatNotForwarded, "n1")]);
        }
    }
}

#[test]
fn a_configured_peer_with_another_key_is_unreachable() {
    let Some((_lab, mut setups)) = Lab::new(&["au", "gb"]) else { return };
    settings(&mut setups[1]).keys = vec![OTHER_KEY.to_owned()];
    let servers: Vec<Server> = setups.into_iter().map(Server::start).collect();
    expect(&servers[0], &[], Verdict::Unreachable, &[(Cause::WrongKey, "")]);
}

#[test]
fn a_limit_that_the_checks_trip_themselves_is_no_fault_and_then_the_first_candidate() {
    let Some((lab, setups)) = Lab::new(&["au", "gb"]) else { return };
    let servers = cluster::start(setups);
    lab.rule(1, "input", "tcp dport 3100 ct state new limit rate over 1/hour burst 2 packets reject");

    expect(&servers[0], &["n1"], Verdict::Well, &[]);
    let report = expect(&servers[0], &["n1"], Verdict::Degraded, &[(Cause::PortRejected, "n1")]);
    assert!(report.problems[0].headline().contains("limits the rate"), "{report}");
}

#[test]
fn the_evidence_has_the_route_that_a_rule_chooses_for_the_port() {
    let Some((lab, setups)) = Lab::new(&["au", "gb"]) else { return };
    let servers = cluster::start(setups);
    lab.run(0, &["ip", "route", "add", "blackhole", "default", "table", "7"]).unwrap();
    lab.run(0, &["ip", "rule", "add", "ipproto", "tcp", "dport", "3100", "table", "7"]).unwrap();

    let report = netcheck(&servers[0], &["n1"]);
    assert!(report.problems[0].headline().contains("blackhole"), "{report}");
}
