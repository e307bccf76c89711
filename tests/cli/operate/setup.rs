//! `knot init`, `knot server --check` and the service manager.

use std::collections::BTreeMap;
use std::fs;
use std::os::unix::net::UnixDatagram;

use knot_server::config::{Config, Settings};
use serde_json::json;
use steps::operate::Shell;
use support::authority::Authority;
use support::{KEY, START_TIMEOUT, Server, Setup, free_port, wait_for};

const CHECK: &str = "knot server --check";

fn written(shell: &Shell) -> Config {
    let path = shell.path("knot.toml");
    Settings::parse(Some((&path, &fs::read_to_string(&path).unwrap())), &BTreeMap::new(), "host").unwrap().config
}

#[test]
fn init_writes_a_private_valid_file_and_keeps_the_old_one() {
    let shell = Shell::new();
    let addresses = format!("--listen 127.0.0.1:{} --bind-addr 127.0.0.1:{}", free_port(), free_port());
    shell.run(&format!(r#"knot init --new-cluster --name 'a "b" \c' {addresses}"#));
    assert_eq!(written(&shell).name, r#"a "b" \c"#);
    shell.expect(CHECK, 0, "no data yet");
    assert_eq!(shell.run("stat -c '%n %a' *"), "knot.toml 600\n");
    let first = shell.run("cat knot.toml");
    shell.expect("knot init", 2, "--force");
    shell.expect("knot init --force --zone 'a b'", 2, "a zone is");
    shell.expect("knot init --force --peers 127.0.0.1:1", 2, "needs a key");
    shell.expect("echo n1 | knot init --force -i", 2, "nothing was written");
    shell.run(&format!(r"printf 'n1\r\ngb\n\n{KEY}\n127.0.0.1:1, 127.0.0.1:2\n\n\n' | knot init --force -i"));
    let config = written(&shell);
    assert_eq!((&*config.name, &*config.zone, config.cluster.unwrap().peers.len()), ("n1", "gb", 2));
    assert_eq!(shell.run("cat knot.toml.old-1"), first);
    shell.run("knot init --force");
    assert_eq!(written(&shell).cluster, None);
}

#[test]
fn check_finds_damage_and_changes_nothing() {
    let mut server = Server::start(Setup::new("n1", "au"));
    let shell = Shell::on(&server);
    let put = |server: &Server, key| server.client().put(&format!("/api/documents/c/{key}"), &json!({})).expect(201);
    put(&server, "a-key-to-damage");
    shell.expect(CHECK, 0, "in use");
    server.kill();
    shell.run(&format!("ln -s {:?} data", server.data_dir()));
    let check = |code, words| {
        let before = shell.run("find data/ -type f -exec cksum {} +");
        shell.expect(CHECK, code, words);
        assert_eq!(shell.run("find data/ -type f -exec cksum {} +"), before);
    };
    check(0, "is intact");
    for file in ["segments/0000000001-0000.data", "segments"] {
        shell.run(&format!("mv data/{file} moved"));
        check(1, file);
        shell.run(&format!("mv moved data/{file}"));
    }
    server.restart();
    put(&server, "another");
    server.stop();
    check(0, "is intact");
    shell.run("sed -i s/a-key-to-damage/A-KEY-TO-DAMAGE/g data/segments/*.data");
    check(1, "damaged");
    shell.run("touch data/accept-data-loss");
    check(0, "has lost data");
}

#[test]
fn check_finds_wrong_certificates_ports_and_settings() {
    let mut server = Server::prepare(Setup::new("n1", "au"));
    let shell = Shell::on(&server);
    let authority = Authority::new(&shell.path(""), "ca");
    let good = authority.sign("good", "127.0.0.1", |_| {}).toml();
    let expired = authority.sign("old", "127.0.0.1", |params| params.not_after = rcgen::date_time_ymd(2020, 1, 1));
    for (tls, code, words) in [
        (expired.toml(), 1, "has expired"),
        (good.replace("good.key", "old.key"), 1, "cannot be used together"),
        (authority.sign("other", "localhost", |_| {}).toml(), 0, "does not cover"),
        ("use_tls = true".to_owned(), 0, "will generate"),
        (good, 0, "good.pem"),
    ] {
        server.configure(|setup| setup.tls = Some(tls));
        shell.expect(CHECK, code, words);
    }
    shell.expect(&format!("KNOT_SHUTDOWN_DELAY=2m {CHECK}"), 2, "out of range");
    shell.expect(&format!("KNOT_DATA_DIR=ca.pem {CHECK} --json"), 1, r#""ok":false"#);
    shell.expect(&format!("KNOT_BACKUP_DIR=b KNOT_BACKUP_PASSPHRASE_FILE=absent {CHECK}"), 1, "passphrase");
    shell.expect(&format!("KNOT_BACKUP_DIR=ca.pem/b {CHECK}"), 1, "cannot back up to");
    let _taken = std::net::TcpListener::bind(server.address()).unwrap();
    shell.expect(CHECK, 1, "cannot listen");
}

#[test]
fn check_warns_of_settings_that_cut_a_member_off() {
    let mut server = Server::start(Setup::cluster(&["au"]).remove(0));
    let shell = Shell::on(&server);
    server.stop();
    server.configure(|setup| setup.cluster.as_mut().unwrap().advertised = Some("192.0.2.1:3100".to_owned()));
    shell.expect(CHECK, 0, "only this machine can reach");
    let of_earlier_release = Authority::new(&shell.path(""), "knot self-signed").sign("old", "127.0.0.1", |_| {});
    server.configure(|setup| setup.tls = Some(of_earlier_release.toml()));
    shell.expect(CHECK, 0, "OpenSSL accepts only one");
    server.configure(|setup| setup.tls = None);
    server.configure(|setup| setup.extra = "name = \"other\"\n".to_owned());
    shell.expect(CHECK, 0, "(before: knot, now: other)");
    server.configure(|setup| (setup.cluster, setup.extra) = (None, "[server.tls]\nshared = true\n".to_owned()));
    shell.expect(CHECK, 0, "(before: knot, now: none)");
    shell.expect(CHECK, 0, "has no effect");
}

/// Two servers that listen on 127.0.0.9, which their `url` does not name, once they share a certificate.
#[cfg(target_os = "linux")]
fn sharing_a_certificate(advertised_host: &str) -> Vec<Server> {
    let start = |mut setup: Setup| {
        (setup.host, setup.tls) = ([127, 0, 0, 9].into(), Some("use_tls = true\nshared = true".to_owned()));
        let cluster = setup.cluster.as_mut().unwrap();
        for address in cluster.peers.iter_mut().chain([&mut cluster.address]) {
            *address = address.replace("127.0.0.1", advertised_host);
        }
        let mut server = Server::prepare(setup);
        let config = fs::read_to_string(server.config()).unwrap();
        fs::write(server.config(), config.replace(&server.setup.url(), "https://knot.example.com")).unwrap();
        server.spawn();
        server
    };
    let servers: Vec<Server> = Setup::cluster(&["au", "au"]).into_iter().map(start).collect();
    wait_for("the shared certificate", START_TIMEOUT, || servers[0].log().find("installed the shared certificate"));
    servers
}

#[test]
#[cfg(target_os = "linux")]
fn local_commands_accept_a_shared_certificate_that_omits_the_listen_address() {
    let servers = sharing_a_certificate("127.0.0.1");
    Shell::on(&servers[0]).expect("knot cluster members", 0, "n1");
}

#[test]
#[cfg(target_os = "linux")]
fn a_shared_certificate_covers_the_advertised_host() {
    let servers = sharing_a_certificate("127.0.0.9");
    let (url, certificate) = (servers[0].setup.url(), servers[0].data_dir().join("cert.pem"));
    Shell::new().expect(&format!("knot ping --server {url} --cacert {}", certificate.display()), 0, "ok");
}

#[test]
fn the_json_log_escapes_direction_overrides() {
    let mut setup = Setup::alone();
    setup.variables.extend([("KNOT_LOG", "json".to_owned()), ("KNOT_A\u{202e}B", String::new())]);
    let log = Server::start(setup).log();

    let line = log.lines().find(|line| line.contains(r"KNOT_A\u202eB")).unwrap_or_else(|| panic!("{log}"));
    assert!(serde_json::from_str::<serde_json::Value>(line).unwrap().to_string().contains("KNOT_A\u{202e}B"));
}

/// `true` stands in for systemd, which `packaging/test` runs.
#[test]
#[cfg(target_os = "linux")]
fn the_service_of_a_leaf_never_runs_on_the_data_of_the_working_directory() {
    let shell = Shell::new();
    fs::write(shell.path("knot.toml"), "[server.origin]\nserver = 'http://127.0.0.1:9'\ntoken = 't'\n").unwrap();
    shell.run(
        "mkdir -p links project/knot-data && ln -s $(type -P knot) links/knot && ln -s $(type -P true) links/systemctl",
    );
    let install = "cd project && PATH=$HOME/links:$PATH knot leaf service install --config ../knot.toml";
    shell.expect(install, 2, "set data_dir");

    shell.run(&format!("rmdir project/knot-data && {install}"));
    let unit = fs::read_to_string(shell.path(".config/systemd/user/knot-leaf.service")).unwrap();
    let home = shell.path("").canonicalize().unwrap().display().to_string();
    let start =
        format!("ExecStart=\":{home}/links/knot\" server --config \"{home}/knot.toml\"\nWorkingDirectory={home}/\n");
    assert!(unit.contains(&start), "{unit}");
}

#[test]
#[cfg(target_os = "linux")]
fn under_systemd_an_invalid_file_fails_the_reload_with_the_priority_of_an_error() {
    let shell = Shell::new();
    fs::write(shell.path("valid.toml"), "").unwrap();
    fs::write(shell.path("invalid.toml"), "[server]\nlog_filter = 'a=b=c'\n").unwrap();
    shell.expect("knot server --config valid.toml --check-config && echo passed", 0, "passed");

    let journal = "exec 3>log; JOURNAL_STREAM=$(stat -c %d:%i log)";
    let line = format!("{journal} knot server --config invalid.toml --check-config 2>&3");
    shell.expect(&line, 2, "");
    shell.expect("cat log", 0, "<3>error: ");
    shell.expect("INVOCATION_ID=1 STATE_DIRECTORY=/ knot server --config /home/none/knot.toml", 2, "ProtectHome");
}

#[test]
fn a_server_notifies_systemd_and_serves_while_it_drains() {
    let shell = Shell::new();
    let socket = UnixDatagram::bind(shell.path("notify")).unwrap();
    socket.set_read_timeout(Some(START_TIMEOUT)).unwrap();
    let expect = |state: &str| {
        let mut message = [0; 256];
        socket.recv(&mut message).unwrap();
        assert!(message.starts_with(state.as_bytes()), "{}", String::from_utf8_lossy(&message));
    };
    let mut setup = Setup::new("n1", "au");
    setup.variables.push(("NOTIFY_SOCKET", shell.path("notify").display().to_string()));
    setup.variables.push(("KNOT_SHUTDOWN_DELAY", "4s".to_owned()));
    let mut server = Server::prepare(setup);
    server.spawn();
    expect("READY=1\n");
    server.client().get("/readyz").expect(200);
    server.signal("TERM");
    expect("STOPPING=1");
    wait_for("readiness fails", START_TIMEOUT, || (server.client().get("/readyz").status == 503).then_some(()));
    server.client().put("/api/documents/c/k", &json!({})).expect(201);
    assert!(server.wait_for_exit().success());
}
