//! Reports about stopped, retired, replaced and misconfigured servers.

use std::fs;
use std::io::Read;
use std::net::{SocketAddr, TcpStream};
use std::time::Duration;

use serde_json::{Value, json};
use steps::members::{FAILED_TIMEOUT, REPORT_TIMEOUT, ids, knot, wait_for_report, wait_until_healthy};
use support::cluster::{self, JOIN_TIMEOUT, member, wait_for_status, wait_until_alive};
use support::output::{err, out};
use support::{Server, Setup, free_port, wait_for};

/// Wipes the data, so the server restarts with a new id.
fn replace(server: &mut Server) {
    let token = fs::read(server.data_dir().join("admin.token")).unwrap();
    fs::remove_dir_all(server.data_dir()).unwrap();
    fs::create_dir_all(server.data_dir()).unwrap();
    fs::write(server.data_dir().join("admin.token"), token).unwrap();
    server.restart();
}

#[test]
fn a_stopped_server_is_missing_until_it_returns_and_a_retired_one_is_not() {
    let mut setups = Setup::cluster(&["au", "gb", "us", "nz"]);
    setups.iter_mut().for_each(|setup| setup.extra = "failed_retention = \"5s\"\n".to_owned());
    let mut servers = cluster::start(setups);
    wait_until_healthy(&servers[0]);
    let left = knot(&servers[3], &["cluster", "leave"]);
    assert!(left.status.success() && out(&left).contains("has left the cluster"), "{}{}", out(&left), err(&left));
    assert!(servers[3].wait_for_exit().success());
    wait_for_status(&servers[0], "n3", "left", JOIN_TIMEOUT);
    wait_until_healthy(&servers[0]);

    assert!(servers[2].stop().success());
    let report = wait_for_report(&servers[0], "stopped: n2");
    assert!(report.contains("force-leave n2"), "{report}");
    let listed = out(&knot(&servers[0], &["cluster", "members"]));
    assert!(listed.contains("left (stopped)") && listed.contains("left (retired)"), "{listed}");
    // The report survives restarts.
    for _ in 0..2 {
        servers[..2].iter_mut().for_each(|server| assert!(server.stop().success()));
        servers[..2].iter_mut().for_each(Server::spawn);
        servers[..2].iter_mut().for_each(Server::wait_until_ready);
        wait_until_alive(&servers[..2]);
    }
    for server in &servers[..2] {
        wait_for_report(server, "stopped: n2");
        let missing = server.client().get("/api/cluster/status").expect(200).json()["missing"].clone();
        assert_eq!((missing.as_array().unwrap().len(), &missing[0]["name"]), (1, &json!("n2")), "{missing}");
        assert!(missing[0]["since"].is_string(), "{missing}");
    }
    servers[2].restart();
    wait_until_alive(&servers[..3]);

    // A failed server stays missing after it expires from the member list.
    servers[2].kill();
    wait_for_status(&servers[0], "n2", "failed", FAILED_TIMEOUT);
    wait_for("it is no longer listed", REPORT_TIMEOUT, || member(&servers[0].client(), "n2").is_none().then_some(()));
    wait_for_report(&servers[0], "failed: n2");
    let gone = knot(&servers[0], &["cluster", "force-leave", "n2"]);
    assert!(gone.status.success(), "{}", err(&gone));
    servers[..2].iter().for_each(wait_until_healthy);
}

#[test]
fn a_replaced_server_is_retired_after_the_set_time_and_the_last_of_a_zone_can_close_it() {
    let mut setups = Setup::cluster(&["au", "au", "lima"]);
    setups.iter_mut().for_each(|setup| setup.extra = "retire_after = \"2s\"\ncatch_up_kbps = 8000\n".to_owned());
    let mut servers = cluster::start(setups);
    // A server retires only a member whose last writes it holds.
    assert!(knot(&servers[0], &["wait", "--in-sync", "--servers", "3"]).status.success());
    servers[1].kill();
    replace(&mut servers[1]);
    wait_for("the old member is retired", 2 * FAILED_TIMEOUT, || {
        (ids(&servers[0], "n1", "left").len() == 1).then_some(())
    });
    assert!(knot(&servers[2], &["doc", "put", "site/here", "{}", "--zone", "lima"]).status.success());
    let left = knot(&servers[2], &["cluster", "leave", "--close-zone"]);
    assert!(left.status.success(), "{}", err(&left));
    assert!(
        servers[0].client().get("/metrics").text().contains(r#"knot_zone_bytes_total{direction="sent",zone="lima"}"#)
    );
}

#[test]
fn removed_seed_is_not_a_problem() {
    let mut servers = cluster::start(Setup::cluster(&["au", "gb", "us"]));
    servers[2].kill();
    wait_for_status(&servers[0], "n2", "failed", FAILED_TIMEOUT);
    wait_for_report(&servers[0], "failed: n2");
    assert!(knot(&servers[0], &["cluster", "force-leave", "n2"]).status.success());
    servers[..2].iter().for_each(wait_until_healthy);
    // The removed server is still a seed.
    for server in &mut servers[..2] {
        assert!(server.stop().success());
        server.restart();
    }
    wait_until_alive(&servers[..2]);
    servers[..2].iter().for_each(wait_until_healthy);

    // A moved server leaves no stale problem.
    let address = format!("127.0.0.1:{}", free_port());
    servers[1].kill();
    wait_for_status(&servers[0], "n1", "failed", FAILED_TIMEOUT);
    wait_for_report(&servers[0], "failed: n1");
    servers[1].configure(|setup| setup.cluster.as_mut().unwrap().address.clone_from(&address));
    servers[1].restart();
    wait_until_alive(&servers[..2]);
    servers[..2].iter().for_each(wait_until_healthy);
}

#[test]
fn a_server_whose_peers_are_wrong_says_that_it_is_alone() {
    let mut setup = Setup::cluster(&["au"]).remove(0);
    let nobody = format!("127.0.0.1:{}", free_port());
    setup.cluster.as_mut().unwrap().peers = vec![nobody.clone()];
    let server = Server::start(setup);
    let report = wait_for_report(&server, "knows no other server");
    assert!(report.contains(&nobody) && report.contains("compare `peers`"), "{report}");
}

#[test]
fn servers_that_advertise_one_address_are_reported_with_their_names() {
    let mut setups = Setup::cluster(&["au", "gb"]);
    let first = setups[0].cluster.as_ref().unwrap().address.clone();
    setups[1].cluster.as_mut().unwrap().advertised = Some(first.clone());
    let servers = cluster::start(setups);
    for server in &servers {
        let report = wait_for_report(server, "advertise one address");
        assert!(report.contains("n0 and n1") || report.contains("n1 and n0"), "{report}");
        assert!(report.contains(&first), "{report}");
        wait_for("the log says it", REPORT_TIMEOUT, || {
            server
                .log()
                .lines()
                .any(|line| {
                    line.contains("several servers advertise one address") && line.contains("n0") && line.contains("n1")
                })
                .then_some(())
        });
    }
}

#[test]
fn datagrams_to_a_name_go_to_an_address_that_the_socket_can_reach() {
    // `localhost` usually resolves to IPv6 first, but the sockets are IPv4.
    let mut setups = Setup::cluster(&["au", "gb"]);
    let named = |address: &String| address.replace("127.0.0.1", "localhost");
    for setup in &mut setups {
        let cluster = setup.cluster.as_mut().unwrap();
        cluster.advertised = Some(named(&cluster.address));
        cluster.peers = cluster.peers.iter().map(named).collect();
    }
    let servers = cluster::start(setups);
    for (server, other) in [(&servers[0], "n1"), (&servers[1], "n0")] {
        wait_for("they speak by datagram", JOIN_TIMEOUT, || {
            (member(&server.client(), other)?["via"] == "tcp+udp").then_some(())
        });
    }
}

#[test]
fn ambiguous_name_selects_the_failed_server() {
    let mut servers = cluster::start(Setup::cluster(&["au", "gb", "us"]));
    for command in ["force-leave", "evict"] {
        let [before] = &ids(&servers[0], "n2", "alive")[..] else { panic!("one is alive") };
        servers[2].kill();
        let failed = || ids(&servers[0], "n2", "failed");
        wait_for("it has failed", FAILED_TIMEOUT, || (failed() == [before.clone()]).then_some(()));
        replace(&mut servers[2]);
        let alive = || ids(&servers[0], "n2", "alive");
        wait_for("another one of its name is a member", JOIN_TIMEOUT, || (alive().len() == 1).then_some(()));
        let present = alive();
        let done = knot(&servers[0], &["cluster", command, "n2", "--json"]);
        assert!(done.status.success(), "{command}: {}", err(&done));
        let done: Value = serde_json::from_str(&out(&done)).unwrap();
        assert_eq!(done["id"], *before, "{command}");
        assert_eq!(alive(), present, "{command}");
        if command == "evict" {
            let again = knot(&servers[0], &["cluster", "readmit", "n2", "--json"]);
            assert!(out(&again).contains(before.as_str().unwrap()), "{}", err(&again));
        }
    }
}

#[test]
fn a_retired_server_stays_away_until_its_mark_is_deleted() {
    let mut servers = cluster::start(Setup::cluster(&["au", "au"]));
    assert!(knot(&servers[1], &["cluster", "leave"]).status.success());
    assert!(servers[1].wait_for_exit().success());
    servers[1].spawn();
    assert_eq!(servers[1].wait_for_exit().code(), Some(2));
    let mark = servers[1].data_dir().join("retired");
    assert!(servers[1].log().contains(&format!("delete {}", mark.display())));
    assert!(out(&knot(&servers[1], &["server", "--check"])).contains("was retired"));
    assert_eq!(member(&servers[0].client(), "n1").unwrap()["retired"], true);
    assert_eq!(servers[0].client().get("/api/cluster").json()["missing"], json!([]));
    wait_until_healthy(&servers[0]);

    fs::remove_file(mark).unwrap();
    servers[1].restart();
    wait_until_alive(&servers);
}

#[test]
fn the_last_server_can_start_again_after_it_left() {
    let mut server = Server::start(Setup::cluster(&["au"]).remove(0));
    server.client().put("/api/documents/notes/only", &json!({})).expect(201);
    server.client().request("POST", "/api/cluster/leave", &[], None).expect(202);
    assert!(server.wait_for_exit().success());
    server.restart();
    server.client().get("/api/documents/notes/only").expect(200);
}

#[test]
fn each_reason_to_refuse_a_server_has_its_line() {
    let mut setups = Setup::cluster(&["au", "gb", "us", "nz"]);
    setups[2].cluster.as_mut().unwrap().keys = vec!["vutsrqponmlkjihgfedcba9876543210".to_owned()];
    setups[3].extra = "name = \"another\"\n".to_owned();
    let strangers = setups.split_off(2);
    let servers = cluster::start(setups);
    let evicted = knot(&servers[0], &["cluster", "evict", "n1"]);
    assert!(evicted.status.success(), "{}", err(&evicted));
    let _strangers: Vec<Server> = strangers.into_iter().map(Server::start).collect();
    // A handshake of another protocol version.
    let address: SocketAddr = servers[0].setup.cluster.as_ref().unwrap().address.parse().unwrap();
    let mut other = TcpStream::connect(address).unwrap();
    std::io::Write::write_all(&mut other, &[3; 53]).unwrap();
    let _ = other.read(&mut [0; 16]);
    for words in [
        "holds another cluster key",
        "its cluster has another name",
        "refused a server that was evicted",
        "another version",
    ] {
        wait_for(words, REPORT_TIMEOUT, || servers[0].log().contains(words).then_some(()));
    }
}

#[test]
fn clients_that_take_all_descriptors_leave_the_cluster_port_open() {
    let mut setups = Setup::cluster(&["au", "gb"]);
    setups[0].descriptors = Some(128);
    let newcomer = setups.pop().unwrap();
    let first = Server::start(setups.pop().unwrap());
    let mut clients = Vec::new();
    let http = first.address();
    wait_for("the server has no descriptor left for clients", REPORT_TIMEOUT, || {
        // Excess connections wait in the backlog.
        clients.extend((0..20).filter_map(|_| TcpStream::connect_timeout(&http, Duration::from_secs(1)).ok()));
        (clients.len() >= 200).then_some(())
    });
    let newcomer = Server::start(newcomer);
    let (client, began) = (newcomer.client(), std::time::Instant::now());
    wait_for("another server joins", JOIN_TIMEOUT, || (member(&client, "n0")?["status"] == "alive").then_some(()));
    assert!(began.elapsed() < JOIN_TIMEOUT);
    assert!(!clients.is_empty());
}
