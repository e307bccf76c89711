//! Runs or parses each file in `deploy` with the program that it is for.

mod web_ports;

use std::collections::BTreeMap;
use std::fs;

use knot_server::config::{Config, Settings};
use serde_json::{Value, json};
use steps::operate::Shell;
use support::authority::{Authority, Signed};
use support::daemon::Daemon;
use support::{KEY, START_TIMEOUT, Server, Setup, free_port, wait_for};

const DEPLOY: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../deploy");
const IMAGE: &str = concat!("localhost/knot:", env!("CARGO_PKG_VERSION"));
/// As the files name it.
const WILDCARD_DOMAIN: &str = "*.spaces.example.net";

fn start_daemon(shell: &Shell, line: &str) -> Daemon {
    Daemon::spawn(&mut shell.command(&format!("exec {line}")))
}

fn read(name: &str) -> String {
    fs::read_to_string(format!("{DEPLOY}/{name}")).unwrap()
}

/// Writes `ca.pem`, and a certificate for knot's name and the wildcard domain.
fn sign(shell: &Shell) -> Signed {
    let wildcard = rcgen::SanType::DnsName(WILDCARD_DOMAIN.try_into().unwrap());
    Authority::new(&shell.path(""), "ca").sign("proxy", "localhost", |params| params.subject_alt_names.push(wildcard))
}

fn tls_cluster(shell: &Shell) -> Vec<Server> {
    let signed = sign(shell);
    let start = |mut setup: Setup| {
        setup.tls = Some(signed.toml());
        setup.variables.push(("KNOT_SHUTDOWN_DELAY", "60s".to_owned()));
        let mut server = Server::prepare(setup);
        server.spawn();
        Shell::on(&server).run("knot wait --timeout 60s");
        server
    };
    Setup::cluster(&["au"; 3]).into_iter().map(start).collect()
}

/// A proxy with its shipped file.
struct Proxy {
    program: &'static str,
    arguments: &'static str,
    config: String,
}

impl Proxy {
    fn nginx() -> Self {
        let paths =
            ["client_body", "proxy", "fastcgi", "uwsgi", "scgi"].map(|kind| format!("{kind}_temp_path tmp;")).concat();
        let site = read("nginx.conf");
        let config =
            format!("daemon off; master_process off; pid pid; events {{}} http {{ access_log off; {paths}\n{site} }}");
        Self { program: "nginx", arguments: "-p $HOME -e stderr -c config", config }
    }

    fn caddy() -> Self {
        let options = "{\nadmin off\nauto_https off\ndefault_bind 127.0.0.1\nlog {\nlevel error\n}\n}\n";
        let config = format!("{options}{}", read("Caddyfile"));
        Self { program: "caddy", arguments: "run --adapter caddyfile --config config", config }
    }

    fn haproxy() -> Self {
        Self { program: "haproxy", arguments: "-db -f config", config: read("haproxy.cfg") }
    }

    /// Returns the process and its port. The servers take turns for the three names in the file.
    fn start(&self, shell: &Shell, servers: &[Server]) -> (Daemon, u16) {
        let port = free_port();
        let mut config = self.config.replace(":443", &format!(":{port}")).replace("0.0.0.0", "127.0.0.1");
        config =
            config.replace("knot.example.com", "localhost").replace("/etc/ssl/knot/", shell.path("").to_str().unwrap());
        for (number, server) in (1..=3).zip(servers.iter().cycle()) {
            config = config.replace(&format!("knot{number}.internal:3000"), &server.address().to_string());
        }
        assert!(!config.contains(".internal"), "{config}");

        fs::write(shell.path("config"), config).unwrap();
        shell.run("cp proxy.key proxy.pem.key");
        (start_daemon(shell, &format!("{} {}", self.program, self.arguments)), port)
    }
}

/// Checks writes, the feed, refused uploads, and that clients move to another server without a failed request.
fn check_proxy(proxy: &Proxy, polls_readiness: bool) {
    let shell = Shell::new();
    if !shell.has(proxy.program) || !shell.has("curl") {
        return;
    }
    let mut servers = tls_cluster(&shell);
    let (_proxy, port) = proxy.start(&shell, &servers);
    let (url, token) = (format!("https://localhost:{port}"), servers[0].setup.token.clone().unwrap());
    let knot = format!("KNOT_SERVER={url} KNOT_CACERT=ca.pem KNOT_TOKEN={token} timeout 60 knot");
    shell.run(&format!("{knot} wait && {knot} doc put c/first {{}}"));
    shell.expect(&format!("{knot} doc watch --once"), 0, "c/first");
    let serving = || {
        let health: Value = shell.run(&format!("curl -fsS --cacert ca.pem {url}/health")).parse().unwrap();
        health["name"].as_str().unwrap().to_owned()
    };
    let version =
        shell.run(&format!("curl -fsS --http2 --cacert ca.pem -o /dev/null -w '%{{http_version}}' {url}/health"));
    assert_eq!(version, "2", "over HTTP/1.1, six mirrors take all connections of a browser");
    assert_eq!(shell.run(&format!("curl -s --cacert ca.pem -o /dev/null -w '%{{http_code}}' {url}/metrics")), "404");
    let first = serving();
    shell.run("head -c 3000000 /dev/zero > large");
    for _ in 0..10 {
        let upload = format!("curl -s --http1.1 --cacert ca.pem -H Expect: --data-binary @large {url}/api/documents/c");
        assert_eq!(shell.run(&format!("{upload} -o /dev/null -w '%{{http_code}}' || true")), "401");
        assert_eq!(serving(), first, "a refused upload took the server out");
    }
    let server = servers.iter_mut().find(|server| server.setup.name == first).unwrap();
    if polls_readiness {
        server.signal("TERM");
        wait_for("the proxy avoids the draining server", START_TIMEOUT, || (serving() != first).then_some(()));
    }
    server.kill();
    shell.run(&format!("{knot} doc put c/second {{}}"));
}

#[test]
fn nginx_fails_over() {
    check_proxy(&Proxy::nginx(), false);
}

#[test]
fn caddy_drains() {
    check_proxy(&Proxy::caddy(), true);
}

#[test]
fn haproxy_drains() {
    check_proxy(&Proxy::haproxy(), true);
}

#[test]
fn every_panel_has_data_and_a_killed_server_raises_alerts() {
    let shell = Shell::new();
    if !shell.has("prometheus") || !shell.has("curl") {
        return;
    }
    let (mut servers, address) = (tls_cluster(&shell), format!("127.0.0.1:{}", free_port()));
    let targets: Vec<_> = servers.iter().map(Server::address).collect();
    let config = json!({
        // A scrape must end within its interval, also on a busy machine.
        "global": {"scrape_interval": "4s", "evaluation_interval": "1s"},
        "rule_files": [format!("{DEPLOY}/alerts.yaml")],
        "scrape_configs": [{
            "job_name": "knot",
            "scheme": "https",
            "tls_config": {"ca_file": "ca.pem", "server_name": "localhost"},
            "static_configs": [{"targets": targets}],
        }],
    });
    fs::write(shell.path("config"), config.to_string()).unwrap();
    let flags =
        format!("--config.file=config --storage.tsdb.path=data --log.level=debug --web.listen-address={address}");
    let _prometheus = start_daemon(&shell, &format!("prometheus {flags}"));
    let finds = |query: &str| {
        let mut curl =
            shell.command(&format!("curl -s http://{address}/api/v1/query --data-urlencode 'query={query}'"));
        wait_for(query, START_TIMEOUT * 2, || {
            serde_json::from_slice::<Value>(&curl.output().unwrap().stdout).ok()?.pointer("/data/result/0").map(drop)
        });
    };
    for panel in read("grafana.json").parse::<Value>().unwrap()["panels"].as_array().unwrap() {
        finds(
            &panel["targets"][0]["expr"].as_str().unwrap().replace("$instance", ".+").replace("$__rate_interval", "1m"),
        );
    }
    shell.run(&format!("grep -o 'knot_[a-z_]*' {DEPLOY}/alerts.yaml")).lines().for_each(finds);
    finds("absent(ALERTS)");
    servers[2].kill();
    finds(r#"count(count by (alertname) (ALERTS{alertname=~"KnotDown|KnotMemberMissing"})) == 2"#);
}

fn member_config(variables: &BTreeMap<String, String>) -> Config {
    let loaded = Settings::parse(None, variables, "host").unwrap();
    assert_eq!(loaded.warnings, [""; 0]);
    assert!(loaded.certificate_names.contains(&variables["KNOT_WILDCARD_DOMAIN"]), "it covers the web ports");
    let cluster = loaded.config.cluster.as_ref().unwrap();
    assert!(cluster.peers.contains(&cluster.advertise_addr[0]), "{cluster:?}");
    loaded.config
}

#[test]
fn the_compose_file_configures_three_members() {
    let shell = Shell::new();
    if !shell.has("docker-compose") {
        return;
    }
    let line =
        format!("KNOT_CLUSTER_KEY={KEY},$(knot genkey) docker-compose -f {DEPLOY}/compose.yaml config --format json");
    let file: Value = shell.run(&line).parse().unwrap();
    for name in ["knot1", "knot2", "knot3"] {
        let service = &file["services"][name];
        assert_eq!(service["image"], IMAGE);
        let config = member_config(&serde_json::from_value(service["environment"].clone()).unwrap());
        assert_eq!(config.cluster.unwrap().advertise_addr[0].host().host(), name);
    }
}

fn assert_kept(written: &Value, decoded: &Value) {
    if let Some(fields) = written.as_object() {
        fields.iter().for_each(|(name, field)| assert_kept(field, decoded.get(name).expect(name)));
    } else if let Some(items) = written.as_array() {
        items.iter().enumerate().for_each(|(at, item)| assert_kept(item, &decoded[at]));
    }
}

#[test]
fn the_stateful_set_is_valid_and_drains_within_its_grace_period() {
    let shell = Shell::new();
    if !shell.has("kubectl") {
        return;
    }
    shell.run(&format!("cp {DEPLOY}/kubernetes.yaml all.yaml; sed '/^---/,$d' all.yaml > set.yaml"));
    assert_eq!(shell.run("kubectl label --local -f all.yaml a=b -o name").lines().count(), 4);
    let decode = |verb| shell.run(&format!("kubectl {verb} --local -f set.yaml -o json")).parse::<Value>().unwrap();
    // `set` decodes into Kubernetes' types, which drops unknown fields.
    let set = decode("set serviceaccount default");
    assert_kept(&decode("label a=b")["spec"], &set["spec"]);
    let pod = &set["spec"]["template"]["spec"];
    let container = &pod["containers"][0];
    assert_eq!(container["image"], IMAGE);
    fs::write(shell.path("key"), KEY).unwrap();
    let mount = container["volumeMounts"][1]["mountPath"].as_str().unwrap();
    let variable = |entry: &Value| {
        let name = entry["name"].as_str().unwrap();
        let value = entry["value"].as_str().unwrap_or("knot-0").replace(mount, shell.path(".").to_str().unwrap());
        (name.to_owned(), value.replace("$(KNOT_NAME)", "knot-0").replace("$(POD_NAMESPACE)", "default"))
    };
    let config = member_config(&container["env"].as_array().unwrap().iter().map(variable).collect());
    assert!(config.shutdown_delay.as_secs() + 5 < pod["terminationGracePeriodSeconds"].as_u64().unwrap());
    let server = Server::start(Setup::new("n1", "au"));
    for probe in ["startupProbe", "livenessProbe", "readinessProbe"] {
        server.client().with_token(None).get(container[probe]["httpGet"]["path"].as_str().unwrap()).expect(200);
    }
}
