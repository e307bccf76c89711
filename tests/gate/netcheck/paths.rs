//! Faults that small probes miss or misread. Status and netcheck must neither call them healthy nor blame the wrong
//! thing.

use std::io::Read;
use std::time::{Duration, Instant};

use knot_netcheck::{Cause, Path, Verdict};
use serde_json::json;
use steps::netcheck::{RECOVERY_TIMEOUT, expect, netcheck, settings};
use support::releases::{self, Commit};
use support::{Server, cluster, wait_for};

use super::firewalls::Lab;
use super::wait_for_status;

const LARGE: &str = "/api/documents/large/one";
/// The documented limit.
const STALL_TIMEOUT: Duration = Duration::from_secs(30);

/// Affects only the path between the first two servers.
fn black_hole(lab: &Lab, bytes: u32) {
    for node in 0..2 {
        // With segmentation offload, the filter would see many segments as one packet.
        lab.run(node, &["ip", "link", "set", "cluster", "gso_max_segs", "1"]).unwrap();
        lab.rule(node, "input", &format!("ip saddr {} meta length > {bytes} drop", lab.0.cluster_address(1 - node)));
    }
}

/// The text is random, since compression would fit anything else into one small segment.
fn write_large(server: &Server, path: &str) {
    let mut noise = [0; 12_000];
    std::fs::File::open("/dev/urandom").unwrap().read_exact(&mut noise).unwrap();
    let value = json!({"noise": noise.iter().map(|byte| char::from(b'A' + byte % 26)).collect::<String>()});
    server.client().put(path, &value).expect(201);
}

fn wait_for_document(server: &Server, path: &str) {
    wait_for("the document arrives", RECOVERY_TIMEOUT, || (server.client().get(path).status == 200).then_some(()));
}

fn stalled_members(server: &Server) -> String {
    let metrics = server.client().get("/metrics").text();
    metrics.lines().find_map(|line| line.strip_prefix("knot_members_stalled ")).unwrap().to_owned()
}

#[test]
fn replication_passes_a_black_hole_with_small_segments() {
    let Some((lab, setups)) = Lab::new(&["au", "gb"]) else { return };
    let servers = cluster::start(setups);
    black_hole(&lab, 1_400);
    write_large(&servers[0], LARGE);
    wait_for_document(&servers[1], LARGE);
    assert!(servers.iter().any(|server| server.log().contains("small TCP segments")));
    wait_for_status(&servers[0], "healthy");
    expect(&servers[0], &[], Verdict::Degraded, &[(Cause::MtuBlackHole, "")]);
}

#[test]
fn a_stall_with_a_live_member_is_reported_until_it_ends() {
    let Some((lab, setups)) = Lab::new(&["au", "gb"]) else { return };
    let servers = cluster::start(setups);
    let body = json!({"code": servers[0].setup_code(), "username": "ann", "password": "correct horse battery"});
    let login = servers[0].client().with_token(None).post("/api/auth/setup", &body).expect(200);
    let cookie = login.header("set-cookie").unwrap().split(';').next().unwrap();
    let cluster_info = || {
        let headers = [("cookie", cookie), ("accept", "text/html")];
        servers[0].client().with_token(None).request("GET", "/cluster-info", &headers, None).expect(200).text()
    };
    assert_eq!(stalled_members(&servers[0]), "0");
    // Below the small segments, and above the pings of failure detection.
    black_hole(&lab, 560);
    assert!(!cluster_info().contains("is stalled"));
    write_large(&servers[0], LARGE);
    let status = wait_for_status(&servers[0], "n1 is alive, but replication with it is stalled");
    assert!(status.contains("next: knot netcheck n1"), "{status}");
    assert_eq!(stalled_members(&servers[0]), "1");
    assert!(servers[0].log().contains("knot netcheck n1"));
    let page = cluster_info();
    assert!(page.contains("n1 is alive, but replication with it is stalled"), "{page}");
    (0..2).for_each(|node| _ = lab.run(node, &["nft", "flush table ip test"]).unwrap());
    wait_for("the stall ends", RECOVERY_TIMEOUT, || (stalled_members(&servers[0]) == "0").then_some(()));
    assert!(!cluster_info().contains("is stalled"));
}

#[test]
fn without_udp_a_stall_shows_in_time_and_small_segments_end_it() {
    let Some((lab, setups)) = Lab::new(&["au", "au"]) else { return };
    (0..2).for_each(|node| lab.rule(node, "input", "iifname cluster meta l4proto udp drop"));
    let servers = cluster::start(setups);
    black_hole(&lab, 1_400);
    write_large(&servers[0], LARGE);
    wait_for("the stall is logged", STALL_TIMEOUT, || servers[0].log().find("knot netcheck n1"));
    wait_for_document(&servers[1], LARGE);
}

#[test]
fn a_relay_takes_over_where_small_segments_fail() {
    // The third server is in another zone, so it cannot pass the document on by replication.
    let Some((lab, setups)) = Lab::new(&["au", "au", "gb"]) else { return };
    let servers = cluster::start(setups);
    black_hole(&lab, 560);
    let path = "/api/zones/au/documents/large/one";
    write_large(&servers[0], path);
    wait_for_document(&servers[1], path);
    let is_relayed = |at: usize| cluster::member(&servers[at].client(), ["n1", "n0"][at]).unwrap()["through"] == "n2";
    // An ordinary circuit gives way within 5 s to a direct stream that connects.
    let begun = Instant::now();
    wait_for("the relay lasts", RECOVERY_TIMEOUT, || {
        assert!(is_relayed(0) && is_relayed(1));
        (begun.elapsed() > Duration::from_secs(12)).then_some(())
    });
    wait_for_status(&servers[0], "healthy");
    let report = expect(&servers[0], &["n1"], Verdict::Degraded, &[(Cause::MtuBlackHole, "")]);
    assert_eq!(report.pairs[0].path, Some(Path::Relayed));
}

#[test]
fn a_link_that_is_slower_than_the_writes_is_a_stall() {
    let Some((lab, setups)) = Lab::new(&["au", "gb"]) else { return };
    let servers = cluster::start(setups);
    // This write lets the first pulse pass.
    write_large(&servers[0], LARGE);
    wait_for_document(&servers[1], LARGE);
    let throttle = "tc qdisc add dev cluster root tbf rate 48kbit burst 4k latency 300ms";
    lab.run(0, &throttle.split(' ').collect::<Vec<_>>()).unwrap();
    let (begun, mut written) = (Instant::now(), 0);
    wait_for("the backlog is reported", RECOVERY_TIMEOUT, || {
        // About 24 kB/s.
        if written < 2 * begun.elapsed().as_secs() {
            written += 1;
            write_large(&servers[0], &format!("{LARGE}{written}"));
        }
        (stalled_members(&servers[0]) == "1").then_some(())
    });
}

#[test]
fn small_segments_also_reach_an_earlier_release() {
    releases::with_each(Commit::C4847fd2.., "a black hole in a mixed cluster", |old| {
        let Some((lab, mut setups)) = Lab::new(&["au", "gb"]) else { return };
        setups[1].binary = Some(old.binary.clone());
        let servers = cluster::start(setups);
        black_hole(&lab, 1_400);
        write_large(&servers[0], LARGE);
        wait_for_document(&servers[1], LARGE);
    });
}

#[test]
fn a_firewall_that_admits_only_the_bound_address_is_named() {
    let Some((lab, mut setups)) = Lab::new(&["au", "gb"]) else { return };
    lab.run(0, &["ip", "address", "add", "10.77.0.101/24", "dev", "cluster"]).unwrap();
    settings(&mut setups[0]).address = "10.77.0.101:3100".to_owned();
    settings(&mut setups[0]).peers = vec!["10.77.0.2:3100".to_owned()];
    settings(&mut setups[1]).peers.clear();
    lab.rule(1, "input", "ip saddr 10.77.0.1 drop");
    let servers: Vec<Server> = setups.into_iter().map(Server::start).collect();
    let report = netcheck(&servers[0], &[]).to_string();
    assert!(report.contains("allow TCP on port 3100 from 10.77.0.1,"), "{report}");
}

#[test]
fn a_black_hole_for_jumbo_frames_is_found() {
    let Some((lab, setups)) = Lab::new(&["au", "gb"]) else { return };
    for node in 0..2 {
        lab.run(node, &["ip", "link", "set", "cluster", "mtu", "9000"]).unwrap();
        let port = format!("port{node}");
        assert!(
            std::process::Command::new("ip").args(["link", "set", &port, "mtu", "9000"]).status().unwrap().success()
        );
    }
    let servers = cluster::start(setups);
    expect(&servers[0], &[], Verdict::Well, &[]);
    black_hole(&lab, 8_500);
    expect(&servers[0], &[], Verdict::Degraded, &[(Cause::MtuBlackHole, "")]);
}

#[test]
fn pings_leave_from_the_cluster_port() {
    let Some((lab, setups)) = Lab::new(&["au", "gb"]) else { return };
    (0..2).for_each(|node| lab.rule(node, "input", "iifname cluster udp sport != 3100 drop"));
    let servers = cluster::start(setups);
    expect(&servers[0], &[], Verdict::Well, &[]);
    lab.run(1, &["nft", "flush table ip test"]).unwrap();
    lab.rule(1, "input", "udp sport 3100 udp dport 3100 drop");
    expect(&servers[0], &[], Verdict::Degraded, &[(Cause::UdpBlocked, "n1")]);
}

#[test]
fn servers_behind_one_nat_are_told_of_hairpinning() {
    let Some((lab, mut setups)) = Lab::new(&["au", "gb"]) else { return };
    for (node, setup) in (0..).zip(&mut setups) {
        settings(setup).advertised = Some(format!("10.77.0.9:310{node}"));
        lab.run(node, &["ip", "neigh", "add", "10.77.0.9", "lladdr", "02:00:00:00:00:99", "dev", "cluster"]).unwrap();
    }
    let servers = cluster::start(setups);
    let report = netcheck(&servers[0], &["n1"]);
    assert!(
        report.verdict != Verdict::Well && report.to_string().contains("(1) the NAT has no hairpinning"),
        "{report}"
    );
}

#[test]
fn unrouted_advertised_addresses_are_not_blamed_on_routes_alone() {
    let Some((_lab, mut setups)) = Lab::new(&["au", "gb"]) else { return };
    for (node, setup) in setups.iter_mut().enumerate() {
        settings(setup).advertised = Some(format!("192.168.{node}.5:3100"));
    }
    let servers = cluster::start(setups);
    let causes = [(Cause::AdvertisedUnreachable, "n0"), (Cause::AdvertisedUnreachable, "n1")];
    let report = expect(&servers[0], &["n1"], Verdict::Degraded, &causes);
    assert!(report.problems[0].remedy.contains("set `advertise_addr`"), "{report}");
}
