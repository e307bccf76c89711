//! Discovery through DNS. Each server gets its own /etc/hosts, so the tests use the system's real resolver.

use std::fs;
use std::io::{Read, Write};
use std::net::{Ipv4Addr, TcpListener, UdpSocket};
use std::path::PathBuf;
use std::process::Command;

use knot_netcheck::{Cause, Verdict};
use serde_json::{Value, json};
use steps::netcheck::{SETTLE_TIMEOUT, expect, forward, netcheck, settings};
use support::authority::Authority;
use support::between::Between;
use support::cluster::{self, JOIN_TIMEOUT};
use support::{Server, Setup, wait_for};

use super::firewalls::Lab;
use super::wait_for_status;

const QUERIES_MAX: usize = 1_000;
const HEADER_BYTES: usize = 12;

/// Per-namespace configuration files, which `ip netns exec` bind-mounts into /etc.
struct Etc(Vec<PathBuf>);

impl Etc {
    fn new(setups: &[Setup], hosts: &str) -> Self {
        let folders: Vec<_> =
            setups.iter().map(|setup| format!("/etc/netns/{}", setup.netns.as_ref().unwrap())).collect();
        let etc = Self(folders.into_iter().map(PathBuf::from).collect());
        etc.write("hosts", hosts);
        etc.write("host.conf", "multi on\n");
        etc.write("resolv.conf", "nameserver 127.0.0.1\n");
        etc
    }

    fn write(&self, file: &str, text: &str) {
        for folder in &self.0 {
            fs::create_dir_all(folder).unwrap();
            fs::write(folder.join(file), text).unwrap();
        }
    }
}

impl Drop for Etc {
    fn drop(&mut self) {
        self.0.iter().for_each(|folder| drop(fs::remove_dir_all(folder)));
    }
}

fn set_peers(setups: &mut [Setup], peer: &str) {
    setups.iter_mut().for_each(|setup| settings(setup).peers = vec![peer.to_owned()]);
}

fn joining(server: &Server) -> Value {
    server.client().get("/api/cluster/status").json()["history"]["joining"].clone()
}

/// A name server with SRV records for `targets`. It truncates over UDP, so the server must repeat its query over TCP.
fn serve_srv(at: Ipv4Addr, targets: &'static [&str]) {
    let (udp, tcp) = (UdpSocket::bind((at, 53)).unwrap(), TcpListener::bind((at, 53)).unwrap());
    std::thread::spawn(move || {
        let mut query = [0; 512];
        for _ in 0..QUERIES_MAX {
            let (length, from) = udp.recv_from(&mut query).unwrap();
            query[2] |= 0x82;
            let _ = udp.send_to(&query[..length], from);
        }
    });
    std::thread::spawn(move || {
        for mut stream in tcp.incoming().take(QUERIES_MAX).flatten() {
            let mut length = [0; 2];
            let mut reply = vec![0; stream.read_exact(&mut length).map_or(0, |()| u16::from_be_bytes(length).into())];
            if stream.read_exact(&mut reply).is_err() || reply.len() < HEADER_BYTES {
                continue;
            }
            (reply[2], reply[7]) = (0x81, targets.len().try_into().unwrap());
            for target in targets {
                let bytes = u8::try_from(target.len()).unwrap();
                reply.extend([0xc0, 12, 0, 33, 0, 1, 0, 0, 0, 5, 0, bytes + 8, 0, 0, 0, 0]);
                reply.extend([&3100_u16.to_be_bytes()[..], &[bytes], target.as_bytes(), &[0]].concat());
            }
            let _ = stream.write_all(&[&u16::try_from(reply.len()).unwrap().to_be_bytes()[..], &reply].concat());
        }
    });
}

#[test]
fn one_name_forms_a_cluster_and_each_of_its_addresses_counts_as_a_peer() {
    let Some((_lab, mut setups)) = Lab::new(&["au", "au", "au"]) else { return };
    let _etc = Etc::new(&setups, "10.77.0.1 all\n10.77.0.2 all\n10.77.0.3 all\n");
    set_peers(&mut setups, "all:3100");
    let mut servers = Vec::new();
    for (setup, unmet) in
        setups.into_iter().zip([json!(["10.77.0.2:3100", "10.77.0.3:3100"]), Value::Null, Value::Null])
    {
        servers.push(Server::start(setup));
        wait_for("the unmet peers", JOIN_TIMEOUT, || (joining(&servers[0])["unmet_peers"] == unmet).then_some(()));
    }
    cluster::wait_until_alive(&servers);
    wait_for_status(&servers[0], "healthy: 3 servers");
}

#[test]
fn each_address_of_a_wss_name_counts_as_a_peer() {
    let Some((_lab, mut setups)) = Lab::new(&["au", "au", "au"]) else { return };
    let _etc = Etc::new(&setups, "10.77.0.101 all n0\n10.77.0.102 all n1\n10.77.0.103 all n2\n");
    set_peers(&mut setups, "wss://all");
    let dir = tempfile::tempdir().unwrap();
    let authority = Authority::new(dir.path(), "authority");
    let own_names = ["n0", "n1", "n2"].map(|name| rcgen::SanType::DnsName(name.try_into().unwrap()));
    let signed = authority.sign("gate", "all", |params| params.subject_alt_names.extend(own_names));
    let (mut servers, mut gates) = (Vec::new(), Vec::new());
    let unmet = [json!(["wss://all at 10.77.0.102", "wss://all at 10.77.0.103"]), Value::Null, Value::Null];
    for ((number, mut setup), unmet) in (101..).zip(setups).zip(unmet) {
        let (ip, gate) =
            (format!("10.77.0.{number}"), Between::ending_tls(&signed, "", (setup.host, setup.port).into()));
        assert!(
            Command::new("ip")
                .args(["address", "add", &format!("{ip}/24"), "dev", "bridge"])
                .status()
                .unwrap()
                .success()
        );
        forward(TcpListener::bind((ip, 443)).unwrap(), vec![gate.address.to_string()]);
        gates.push(gate);
        settings(&mut setup).address = format!("wss://{}", setup.name);
        setup.extra += &format!("[server.cluster.tls]\nca_file = {:?}\n", authority.file);
        servers.push(Server::start(setup));
        wait_for("the unmet peers", JOIN_TIMEOUT, || (joining(&servers[0])["unmet_peers"] == unmet).then_some(()));
        if servers.len() == 2 {
            let report = netcheck(&servers[0], &[]);
            assert!(report.verdict != Verdict::Well && report.to_string().contains("at 10.77.0.103"), "{report}");
        }
    }
    cluster::wait_until_alive(&servers);
    wait_for_status(&servers[0], "healthy: 3 servers");
    expect(&servers[0], &[], Verdict::Well, &[]);
}

#[test]
fn a_name_that_leads_only_home_is_a_problem_until_it_names_another_server() {
    let Some((_lab, mut setups)) = Lab::new(&["au", "au"]) else { return };
    let etc = Etc::new(&setups, "10.77.0.1 all\n");
    set_peers(&mut setups, "all:3100");
    settings(&mut setups[1]).peers.clear();
    let servers: Vec<Server> = setups.into_iter().map(Server::start).collect();
    wait_for_status(&servers[0], "all:3100: it leads only to this server");
    expect(&servers[0], &[], Verdict::Degraded, &[(Cause::Misconfigured, "n0")]);
    etc.write("hosts", "10.77.0.1 all\n10.77.0.2 all\n");
    wait_for_status(&servers[0], "healthy: 2 servers");
}

#[test]
fn an_only_peer_that_is_a_copied_advertise_addr_is_a_problem() {
    let Some((_lab, mut setups)) = Lab::new(&["au", "au"]) else { return };
    set_peers(&mut setups, "10.77.0.1:3100");
    settings(&mut setups[1]).advertised = Some("10.77.0.1:3100".to_owned());
    let copy = Server::start(setups.remove(1));
    wait_for_status(&copy, "it is this server's `advertise_addr`, but does not answer");
    expect(&copy, &[], Verdict::Degraded, &[(Cause::Misconfigured, "n1")]);
}

#[test]
fn a_silent_name_server_is_not_taken_for_a_missing_name() {
    let Some((lab, mut setups)) = Lab::new(&["au"]) else { return };
    let etc = Etc::new(&setups, "");
    etc.write("resolv.conf", "nameserver 127.0.0.1\noptions timeout:1 attempts:1\n");
    lab.rule(0, "input", "udp dport 53 drop");
    set_peers(&mut setups, "peer.test:3100");
    let report = expect(&Server::start(setups.remove(0)), &[], Verdict::Unreachable, &[(Cause::NameUnresolved, "n0")]);
    assert!(report.problems[0].candidates()[0].contains("drops DNS"), "{report}");
}

#[test]
fn srv_records_form_a_cluster() {
    let Some((_lab, mut setups)) = Lab::new(&["au", "au"]) else { return };
    let etc = Etc::new(&setups[..1], "10.77.0.1 first\n10.77.0.2 second\n");
    etc.write("resolv.conf", "nameserver 10.77.1.1\n");
    serve_srv(Ipv4Addr::new(10, 77, 1, 1), &["first", "second"]);
    set_peers(&mut setups, "_knot._tcp.cluster.test");
    settings(&mut setups[1]).peers.clear();
    let servers: Vec<Server> = setups.into_iter().map(Server::start).collect();
    wait_for_status(&servers[0], "healthy: 2 servers");
    wait_for("all targets are met", SETTLE_TIMEOUT, || joining(&servers[0]).is_null().then_some(()));
}

#[test]
fn a_server_knows_its_own_name_behind_a_nat_without_hairpinning() {
    let Some((lab, mut setups)) = Lab::new(&["au", "au"]) else { return };
    let _etc = Etc::new(&setups, "10.77.0.1 first\n10.77.0.2 second\n");
    lab.rule(1, "input", "iif lo ip daddr 10.77.0.2 meta l4proto tcp reject with tcp reset");
    settings(&mut setups[1]).peers = vec!["first:3100".to_owned(), "second:3100".to_owned()];
    let servers = cluster::start(setups);
    assert_eq!(expect(&servers[1], &[], Verdict::Well, &[]).pairs.len(), 1);
    wait_for_status(&servers[1], "healthy: 2 servers");
    wait_for("its own name is met", SETTLE_TIMEOUT, || joining(&servers[1]).is_null().then_some(()));
}

#[test]
fn a_host_name_on_loopback_is_found_before_and_after_the_start() {
    let Some((lab, mut setups)) = Lab::new(&["au"]) else { return };
    let _etc = Etc::new(&setups, "127.0.1.1 n0\n");
    settings(&mut setups[0]).address = "n0:3100".to_owned();
    set_peers(&mut setups, "n0:3100");
    let mut server = Server::prepare(setups.remove(0));
    let mut check = Command::new("ip");
    check.args(["netns", "exec", &lab.0.node(0)]).arg(support::knot()).args(["netcheck", "--config"]);
    let output = check.arg(server.config()).output().unwrap();
    assert_eq!(output.status.code(), Some(1), "{output:?}");
    assert!(String::from_utf8_lossy(&output.stdout).contains("listens on 127.0.1.1:3100"), "{output:?}");
    server.restart();
    wait_for("a warning", JOIN_TIMEOUT, || server.log().find("listens on 127.0.1.1:3100"));
    expect(&server, &[], Verdict::Degraded, &[(Cause::Misconfigured, "n0")]);
}
