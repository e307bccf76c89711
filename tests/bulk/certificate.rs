use std::collections::BTreeMap;
use std::fs;
use std::path::Path;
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
use support::authority::Authority;
use support::{KEY, Server, Setup, wait_for};
use tokio::sync::{oneshot, watch};

use super::{command, knot};

const TIMEOUT: Duration = Duration::from_secs(90);
const SHARED: &str = "use_tls = true\nshared = true";
const NEW_KEY: &str = "vutsrqponmlkjihgfedcba9876543210";
const ROTATION: [&[&str]; 2] = [&[NEW_KEY, KEY], &[NEW_KEY]];
const DAY_S: u64 = 24 * 3_600;

fn prepare(zones: &[&str]) -> Vec<Server> {
    let shared = |setup| Server::prepare(Setup { tls: Some(SHARED.to_owned()), ..setup });
    Setup::cluster(zones).into_iter().map(shared).collect()
}

fn set_keys(server: &mut Server, keys: &[&str]) {
    server.configure(|setup| setup.cluster.as_mut().unwrap().keys = keys.iter().map(|&key| key.into()).collect());
}

fn chain(data_dir: &Path) -> String {
    fs::read_to_string(data_dir.join("cert.pem")).unwrap_or_default()
}

fn authority(chain: &str) -> Option<&str> {
    chain.split_once("-----END CERTIFICATE-----\n").map(|(_, rest)| rest).filter(|rest| !rest.is_empty())
}

fn wait_until_shared(servers: &[Server], previous: &str) -> String {
    wait_for("all servers have one new certificate", TIMEOUT, || {
        let first = chain(&servers[0].data_dir());
        let is_shared = servers.iter().all(|server| chain(&server.data_dir()) == first);
        (is_shared && first != previous && authority(&first).is_some()).then_some(first)
    })
}

fn wait_until_trusted(server: &Server, trusted: &str) {
    fs::write(server.config().with_file_name("trusted.pem"), trusted).unwrap();
    let ping = format!("ping --cacert trusted.pem --data-dir none --token {}", server.setup.token.as_ref().unwrap());
    wait_for("the handshake succeeds", TIMEOUT, || {
        command(server, &ping).output().unwrap().status.success().then_some(())
    });
}

fn wait_for_status(server: &Server, words: &str) {
    wait_for(words, TIMEOUT, || {
        let status = command(server, "status").output().unwrap().stdout;
        String::from_utf8_lossy(&status).contains(words).then_some(())
    });
}

#[test]
fn the_authority_survives_key_rotation_and_covers_new_servers() {
    let mut servers = prepare(&["au", "au", "uk"]);
    servers[..2].iter_mut().for_each(Server::spawn);
    let first = wait_until_shared(&servers[..2], "");
    wait_until_trusted(&servers[0], &first);
    knot(&servers[0], "doc list knot.sealed", 4);

    for keys in ROTATION {
        servers.iter_mut().for_each(|server| set_keys(server, keys));
        for server in &mut servers[..2] {
            server.stop();
            fs::remove_file(server.data_dir().join("cert.pem")).unwrap();
            server.spawn();
        }
        assert_eq!(authority(&wait_until_shared(&servers[..2], "")), authority(&first));
    }
    servers[2].configure(|setup| setup.host = [127, 0, 0, 2].into());
    servers[2].spawn();
    wait_until_shared(&servers, &first);
    wait_until_trusted(&servers[2], &first);

    servers[0].stop();
    let key = fs::read_to_string(servers[0].data_dir().join("key.pem")).unwrap();
    let is_stored = |text| support::is_on_disk(&servers[0].data_dir().join("segments"), text);
    assert!(is_stored("certificate.") && !is_stored(key.lines().nth(1).unwrap()));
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
}

#[test]
fn removing_the_files_restores_the_authority_even_after_key_rotation() {
    let (dir, mut servers) = (tempfile::tempdir().unwrap(), prepare(&["au", "uk"]));
    servers.iter_mut().for_each(Server::spawn);
    let first = wait_until_shared(&servers, "");
    let files = Authority::new(dir.path(), "company").sign("knot", "127.0.0.1", |_| {});
    let chain = fs::read_to_string(&files.chain).unwrap();
    let switch = |servers: &mut [Server], tls: String, trusted: &str| {
        servers[0].stop();
        servers[0].configure(|setup| setup.tls = Some(tls));
        servers[0].spawn();
        servers.iter().for_each(|server| wait_until_trusted(server, trusted));
    };
    switch(&mut servers, files.toml() + "\nshared = true", &chain);
    for keys in ROTATION {
        for server in &mut servers {
            server.stop();
            set_keys(server, keys);
        }
        // The second server writes the file only after it has resealed the records.
        fs::remove_file(servers[1].data_dir().join("cert.pem")).unwrap();
        servers.iter_mut().for_each(Server::spawn);
        servers.iter().for_each(|server| wait_until_trusted(server, &chain));
    }
    switch(&mut servers, SHARED.to_owned(), &first);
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
