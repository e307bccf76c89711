use std::collections::BTreeMap;
use std::fs;
use std::sync::Arc;
use std::sync::atomic::{AtomicI64, Ordering};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use knot_engine::{NodeKey, Wall};
use knot_node::net::OsNetwork;
use knot_node::storage::JournaledStorage;
use knot_node::tls::{TlsConfig, Trust, server_tls};
use knot_node::websocket::Dialer;
use knot_server::config::Settings;
use knot_server::{Platform, run_server};
use steps::bulk::{TIMEOUT, authority, command, knot, prepare, wait_until_shared, wait_until_trusted};
use support::authority::Authority;
use support::{Server, wait_for};
use tokio::sync::{oneshot, watch};

const DAY_S: u64 = 24 * 3_600;

fn wait_for_status(server: &Server, words: &str) {
    wait_for(words, TIMEOUT, || {
        let status = command(server, "status").output().unwrap().stdout;
        String::from_utf8_lossy(&status).contains(words).then_some(())
    });
}

#[test]
fn a_server_that_may_not_coordinate_gets_a_certificate_while_no_other_can_issue_it() {
    let mut servers = prepare(&["au"]);
    servers[0].configure(|setup| setup.variables.push(("KNOT_COORDINATOR", "false".to_owned())));
    servers[0].spawn();
    wait_until_shared(&servers, "");

    let status: serde_json::Value = serde_json::from_str(&knot(&servers[0], "cluster status --json", 0).0).unwrap();
    assert_eq!(status["coordinator"]["tasks"][0]["server"], "n0", "{status}");
}

#[test]
fn files_on_one_server_reach_the_others() {
    let (dir, mut servers) = (tempfile::tempdir().unwrap(), prepare(&["au", "uk"]));
    let authority = Authority::new(dir.path(), "company");
    let sign = |year| {
        authority.sign("knot", "127.0.0.1", |params| {
            params.not_before = rcgen::date_time_ymd(year, 1, 1);
            params.not_after = (SystemTime::now() + Duration::from_secs(20 * DAY_S)).into();
        })
    };
    let first = sign(2020);
    servers[0].configure(|setup| setup.tls = Some(first.toml() + "\nshared = true"));
    servers.iter_mut().for_each(Server::spawn);
    wait_until_trusted(&servers[1], &fs::read_to_string(first.chain).unwrap());
    wait_until_trusted(&servers[1], &fs::read_to_string(sign(2021).chain).unwrap());
    wait_for_status(&servers[1], "19 days: replace cert_file");

    assert!(!servers[1].log().contains("another authority"));
    Authority::new(dir.path(), "another company").sign("knot", "127.0.0.1", |_| {});
    wait_for("the peer warns of a new authority", TIMEOUT, || servers[1].log().find("another authority"));
}

#[test]
fn servers_that_start_together_are_ready_only_with_one_authority() {
    let mut servers = prepare(&["au", "au", "uk"]);
    servers.iter_mut().for_each(Server::spawn);

    let exported = |server: &Server| {
        knot(server, "wait --timeout 60s", 0);
        authority(&fs::read_to_string(server.data_dir().join("cert.pem")).unwrap()).unwrap().to_owned()
    };
    let first = exported(&servers[0]);
    knot(&servers[0], "wait --in-sync --servers 3 --timeout 60s", 0);
    for server in &servers {
        assert_eq!(exported(server), first);
        // The test's own token and variables cause other warnings.
        let log = server.log();
        let mut warnings = log.lines().filter(|line| line.contains(" WARN "));
        assert!(!warnings.any(|line| line.contains("certificate") || line.contains("data_dir")), "{log}");
    }
}

#[test]
fn a_new_cluster_key_replaces_the_authority_only_with_consent() {
    let mut servers = prepare(&["au"]);
    servers[0].spawn();
    let first = wait_until_shared(&servers, "");
    servers[0].stop();

    servers[0].configure(|setup| setup.cluster.as_mut().unwrap().keys = vec!["n".repeat(32)]);
    servers[0].spawn();
    wait_for_status(&servers[0], "no cluster key opens the authority");
    knot(&servers[0], "wait --timeout 60s", 0);
    wait_until_trusted(&servers[0], &first);

    servers[0].stop();
    let mut remove = support::cli::knot(&["store", "remove", servers[0].data_dir().to_str().unwrap(), "certificate"]);
    support::cli::expect_exit(&mut remove, 0);
    servers[0].spawn();
    assert_ne!(authority(&wait_until_shared(&servers, &first)), authority(&first));
    assert!(servers[0].log().contains("clients must trust the new one"));
}

#[test]
fn a_new_server_creates_no_authority_beside_a_trusted_one_that_may_not_coordinate() {
    let mut servers = prepare(&["au", "au"]);
    let peers = servers[0].setup.cluster.as_ref().unwrap().peers.clone();
    servers[0].configure(|setup| {
        setup.variables.push(("KNOT_COORDINATOR", "false".to_owned()));
        setup.cluster.as_mut().unwrap().peers.clear();
    });
    servers[0].spawn();
    let first = wait_until_shared(&servers[..1], "");
    servers[0].stop();

    // No key opens the stored authority any more.
    for server in &mut servers {
        server.configure(|setup| {
            let cluster = setup.cluster.as_mut().unwrap();
            cluster.keys = vec!["n".repeat(32)];
            cluster.peers.clone_from(&peers);
        });
        server.spawn();
    }
    wait_for("the new server leaves the task to the trusted one", TIMEOUT, || {
        let status = command(&servers[1], "cluster status --json").output().unwrap().stdout;
        let task = serde_json::from_slice::<serde_json::Value>(&status).ok()?["coordinator"]["tasks"][0].take();
        (task["server"] == "n0" && task["last"]["failed"] == true).then_some(())
    });
    wait_until_trusted(&servers[0], &first);

    servers[0].stop();
    wait_for("it waits for the stopped server too", TIMEOUT, || {
        servers[1].log().find("clients of n0 may still trust it")
    });
    assert!(!servers[1].log().contains("clients must trust the new one"));
}

#[test]
fn the_coordinator_renews_30_days_before_expiry() {
    let (mut servers, ahead_ms) = (prepare(&["au", "uk"]), Arc::new(AtomicI64::new(0)));
    let (runtime, (_stop, stopped)) = (tokio::runtime::Runtime::new().unwrap(), watch::channel(false));
    let mut running = Vec::new();
    for (number, server) in (1..).zip(&mut servers) {
        let text = fs::read_to_string(server.config()).unwrap() + "[server.spaces]\nruntime = 'none'\n";
        let settings = Settings::parse(Some((&server.config(), &text)), &BTreeMap::new(), "host").unwrap();
        let (tls, ahead_ms) = (server_tls(&TlsConfig::SelfSigned, &server.data_dir(), &[]).unwrap(), ahead_ms.clone());
        let now_ms = || i64::try_from(UNIX_EPOCH.elapsed().unwrap().as_millis()).unwrap();
        let platform = Platform {
            network: OsNetwork,
            storage: Arc::new(JournaledStorage::open(&server.data_dir()).unwrap()),
            node_key: NodeKey::from_bytes([number; 32]),
            token: server.setup.token.as_deref().unwrap().into(),
            tls: Some(tls.clone()),
            dialer: Dialer::new(&Trust::default()).unwrap(),
            seed: [number; 32],
            wall: Arc::new(move || Wall(now_ms() + ahead_ms.load(Ordering::Relaxed))),
            reload: None,
            simulated: None,
        };
        runtime.spawn(run_server(settings, platform, oneshot::channel().0, stopped.clone()));
        running.push(tls.certificate);
    }
    let advance_to = |day: u64| ahead_ms.store((day * DAY_S * 1_000).try_into().unwrap(), Ordering::Relaxed);
    let first = wait_until_shared(&servers, "");
    advance_to(59);
    wait_for_status(&servers[0], "expires in 30 days");
    advance_to(60);
    wait_for("both serve the new certificate", TIMEOUT, || {
        let now_s = UNIX_EPOCH.elapsed().unwrap().as_secs();
        running.iter().all(|served| served.identity().left(now_s).unwrap().as_secs() / DAY_S == 149).then_some(())
    });
    assert_eq!(authority(&wait_until_shared(&servers, &first)), authority(&first));
}
