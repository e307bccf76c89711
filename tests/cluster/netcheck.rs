//! `knot netcheck` against real servers.

#[cfg(target_os = "linux")]
mod paths;

use std::io::{BufRead, BufReader, Read, Write};
use std::net::{Shutdown, SocketAddr, TcpListener, TcpStream};
use std::process::Stdio;
use std::time::Duration;

use knot_engine::NodeId;
use knot_engine::seal::ClusterKey;
use knot_netcheck::{Cause, Identity, Key, Path, Prober, Report, Target, Verdict};
use serde_json::{Value, json};
use steps::netcheck::{OTHER_KEY, SETTLE_TIMEOUT, expect, knot, running_and_new, settings};
use support::accounts::{ADMINISTRATOR, PASSWORD, log_in};
use support::authority::Authority;
use support::between::Between;
use support::cluster::{self, JOIN_TIMEOUT};
use support::{Client, Server, Setup, free_port, wait_for};

const ROUTE: &str = "/api/cluster/netcheck";
const VIEW_CLUSTER_INFO: u8 = 12;

fn log_in_with_role(server: &Server, role: &Value) -> Client {
    server.client().post("/api/users", &json!({"username": "ann", "password": PASSWORD, "roles": [role]})).expect(201);
    log_in(&server.client(), "ann")
}

#[test]
fn a_healthy_cluster_is_well_until_a_server_dies() {
    let mut servers = cluster::start(Setup::cluster(&["au", "gb", "gb"]));
    for (arguments, pairs) in
        [(&[][..], 2), (&["--all"], 6), (&["n1", "--thorough"], 1), (&[servers[2].cluster_address()], 1)]
    {
        let report = expect(&servers[0], arguments, Verdict::Well, &[]);
        assert_eq!(report.pairs.len(), pairs);
        assert!(report.pairs.iter().all(|pair| pair.both_directions && pair.path == Some(Path::Udp)));
    }
    assert_eq!(knot(&servers[0], &["netcheck", "a b"]).output().unwrap().status.code(), Some(2));
    let mut watch = knot(&servers[0], &["netcheck", "--watch", "--json"]).stdout(Stdio::piped()).spawn().unwrap();
    let lines = BufReader::new(watch.stdout.take().unwrap()).lines();
    let mut verdicts = lines.map(|line| serde_json::from_str::<Report>(&line.unwrap()).unwrap().verdict);
    let before = verdicts.next();
    servers[2].kill();
    let after = verdicts.next();
    watch.kill().unwrap();
    watch.wait().unwrap();
    assert!(before < after && after == Some(Verdict::Unreachable), "{before:?}, then {after:?}");

    cluster::wait_for_status(&servers[0], "n2", "failed", JOIN_TIMEOUT);
    expect(&servers[0], &["--all"], Verdict::Unreachable, &[(Cause::PortClosed, "n2")]);
    let status = String::from_utf8(knot(&servers[0], &["status"]).output().unwrap().stdout).unwrap();
    assert!(status.contains("next: knot netcheck n2"), "{status}");
    wait_for("the log has a hint", JOIN_TIMEOUT, || servers[0].log().find("knot netcheck"));
}

#[test]
fn a_copy_of_a_server_is_not_well() {
    let (running, mut copy) = running_and_new();
    std::fs::write(copy.data_dir().join("accept-data-loss"), "").unwrap();
    std::fs::copy(running.data_dir().join("node.key"), copy.data_dir().join("node.key")).unwrap();
    copy.restart();
    expect(&copy, &[], Verdict::Unreachable, &[(Cause::Misconfigured, "n1")]);
}

#[test]
fn both_sides_name_an_eviction() {
    let mut servers = cluster::start(Setup::cluster(&["au", "gb"]));
    servers[0].client().post("/api/cluster/evict", &json!({"name": "n1"})).expect(200);
    expect(&servers[0], &[servers[1].cluster_address()], Verdict::Unreachable, &[(Cause::Evicted, "n1")]);
    expect(&servers[1], &[], Verdict::Unreachable, &[(Cause::Evicted, "n1")]);
    servers[1].kill();
    expect(&servers[1], &[], Verdict::Unreachable, &[(Cause::Evicted, "n1")]);
}

#[test]
fn websocket_peers_are_checked_through_their_proxies() {
    let dir = tempfile::tempdir().unwrap();
    let authority = Authority::new(dir.path(), "authority");
    let mut setups = Setup::cluster(&["au", "gb", "us"]);
    let gate = |(setup, host): (&Setup, &str)| {
        Between::ending_tls(&authority.sign(&setup.name, host, |_| {}), "", (setup.host, setup.port).into())
    };
    let gates: Vec<Between> = setups.iter().zip(["127.0.0.1", "127.0.0.1", "other.test"]).map(gate).collect();
    let urls: Vec<String> = gates.iter().map(|gate| format!("wss://{}", gate.address)).collect();
    for (setup, url) in setups.iter_mut().zip(&urls) {
        setup.extra = format!("[server.cluster.tls]\nca_file = {:?}\n", authority.file);
        (settings(setup).address, settings(setup).peers) = (url.clone(), urls.clone());
    }
    let servers = cluster::start(setups);
    let pair = expect(&servers[0], &[&urls[1]], Verdict::Well, &[]).pairs.remove(0);
    assert_eq!((pair.to.as_str(), pair.path, pair.both_directions), ("n1", Some(Path::Wss), true));
    expect(&servers[0], &["--all"], Verdict::Degraded, &[(Cause::TlsWrongName, "n2")]);
}

#[tokio::test]
async fn a_server_probes_only_the_caller_and_limits_its_rate() {
    let (server, _) = running_and_new();
    let third = TcpListener::bind("127.0.0.2:0").unwrap();
    third.set_nonblocking(true).unwrap();
    let third_address = third.local_addr().unwrap();
    let id: NodeId = server.client().get("/api/cluster/status").json()["id"].as_str().unwrap().parse().unwrap();
    let connect = async |key| {
        let key = Key::derive(&ClusterKey::new(key).unwrap().netcheck_secret());
        let prober = Prober::new(Some(key), Identity { id: "0".repeat(32), ..Identity::default() });
        prober.connect(&Target::parse(server.cluster_address()).unwrap()).await
    };
    assert!(connect(OTHER_KEY).await.is_none());
    let ask = async |requests: Vec<Value>| {
        let (mut channel, mut replies) = (connect(support::KEY).await.unwrap(), Vec::<Value>::new());
        for request in requests {
            let reply = channel.request(json!({"to": id, "request": request}).to_string().into(), SETTLE_TIMEOUT).await;
            replies.push(serde_json::from_slice(&reply.unwrap()).unwrap());
        }
        replies
    };
    let addresses = json!([third_address, format!("wss://{third_address}")]);
    let probe_back = json!({"ProbeBack": {"addresses": addresses, "runs": [], "thorough": false}});
    let replies = ask(vec![probe_back, json!({"Check": {"members": [], "thorough": false}}), json!(7)]).await;
    assert_eq!(replies[0]["ProbedBack"], json!({"seen": [], "heard": [], "skipped": addresses}));
    assert_eq!(replies[1..], ["Refused", "Refused"]);
    assert!(third.accept().is_err());

    let replies = futures_util::future::join_all((0..4).map(|_| ask(vec![json!("Ping"); 200]))).await.concat();
    assert!(replies.contains(&json!("Pong")) && replies.contains(&json!("Refused")));
}

#[test]
fn viewers_see_the_page_but_check_only_the_cluster() {
    let mut setups = Setup::cluster(&["au", "gb"]);
    setups[1].name = "<i>n1".to_owned();
    let servers = cluster::start(setups);
    let admin = servers[0].client();
    let role =
        admin.post("/api/roles", &json!({"name": "Viewer", "permissions": [VIEW_CLUSTER_INFO]})).expect(201).json();
    let viewer = log_in_with_role(&servers[0], &role["role_id"]);
    viewer.post(ROUTE, &json!({"target": "<i>n1"})).expect(200);
    viewer.post(ROUTE, &json!({"target": format!("127.0.0.1:{}", free_port())})).expect(403);
    viewer.post(ROUTE, &json!({"hold_s": 1})).expect(403);
    for body in
        [json!({"target": "a b"}), json!({"target": "n0", "all": true}), json!({"hold_s": 3_601}), json!({"x": 1})]
    {
        admin.post(ROUTE, &body).expect(400);
    }
    let cookie = format!("__Host-knot={}", viewer.token().unwrap());
    let page = |path| viewer.with_token(None).request("GET", path, &[("cookie", &cookie)], None).expect(200).text();
    let matrix = wait_for("the matrix", SETTLE_TIMEOUT, || {
        Some(page("/cluster-info/network")).filter(|page| page.contains("0% loss"))
    });
    assert!(matrix.contains("n1</th>") && !matrix.contains("<i>"), "{matrix}");
    assert!(page("/cluster-info/network?by=zone").contains(">gb</th>"));
}

/// Redirects a few requests to a login page.
fn captive_portal() -> String {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let url = format!("http://{}", listener.local_addr().unwrap());
    std::thread::spawn(move || {
        for mut stream in listener.incoming().take(8).flatten() {
            BufReader::new(&stream).lines().map_while(Result::ok).find(String::is_empty);
            let _ = stream.write_all(b"HTTP/1.1 302 Found\r\nlocation: http://127.0.0.3/login\r\n\r\n");
        }
    });
    url
}

/// Passes the first 50 kB of each download.
fn cutting_downloads(origin: SocketAddr) -> String {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let url = format!("http://{}", listener.local_addr().unwrap());
    std::thread::spawn(move || {
        for client in listener.incoming().take(100).flatten() {
            let server = TcpStream::connect(origin).unwrap();
            for (from, to, bytes) in [(&client, &server, u64::MAX), (&server, &client, 50_000)] {
                let (from, mut to) = (from.try_clone().unwrap(), to.try_clone().unwrap());
                std::thread::spawn(move || {
                    std::io::copy(&mut from.take(bytes), &mut to).and(to.shutdown(Shutdown::Both))
                });
            }
        }
    });
    url
}

#[test]
fn a_leaf_checks_proxy_portal_certificate_and_token() {
    let origin = Server::start(Setup::new("origin", "au"));
    origin.client().post(ROUTE, &json!({})).expect(409);
    let ann = log_in_with_role(&origin, &json!(ADMINISTRATOR));
    let [token, unfit] = ["leaf", "read"].map(|scope| {
        ann.post("/api/tokens", &json!({"name": scope, "scopes": [scope]})).expect(201).json()["token"].clone()
    });
    let dir = tempfile::tempdir().unwrap();
    let authority = Authority::new(dir.path(), "authority");
    let gate = Between::ending_tls(&authority.sign("gate", "127.0.0.1", |_| {}), "", origin.address());
    let (url, trust) =
        (format!("https://{}", gate.address), format!("[server.origin.tls]\nca_file = {:?}\n", authority.file));
    let leaf = |url: &str, token: &Value, trust: &str| {
        let extra = format!("[server.origin]\nserver = {url:?}\ntoken = {token}\n{trust}");
        Server::prepare(Setup { extra, ..Setup::new("laptop", "home") })
    };
    let mut proxied = leaf(&url, &token, &trust);
    proxied
        .setup
        .variables
        .extend([("HTTPS_PROXY", format!("http://127.0.0.1:{}", free_port())), ("NO_PROXY", String::new())]);
    for (broken, cause) in [
        (proxied, Cause::ProxyUnreachable),
        (leaf(&captive_portal(), &token, ""), Cause::CaptivePortal),
        (leaf(&url, &token, ""), Cause::TlsUnknownAuthority),
        (leaf(&url, &unfit, &trust), Cause::TokenRejected),
    ] {
        expect(&broken, &[], Verdict::Unreachable, &[(cause, "laptop")]);
    }
    let mut good = leaf(&url, &token, &trust);
    expect(&good, &[], Verdict::Well, &[]);
    good.restart();
    good.client().post(ROUTE, &json!({"thorough": true})).expect(400);
    assert_eq!(expect(&good, &["--hold", "1"], Verdict::Well, &[]).pairs[0].path, Some(Path::Wss));

    let cut = leaf(&cutting_downloads(origin.address()), &token, "");
    let report = expect(&cut, &[], Verdict::Degraded, &[(Cause::ConnectionCut, "")]);
    assert!(report.to_string().contains("the transfer was cut after"), "{report}");

    let cutting = Between::cutting_after(Duration::from_secs(4), origin.address());
    let cut = leaf(&format!("http://{}", cutting.address), &token, "");
    expect(&cut, &["--hold", "10"], Verdict::Degraded, &[(Cause::IdleCut, "")]);
}
