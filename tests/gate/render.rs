//! The service registry of `examples/registry`, with real nginx and the commands of the manual.

use std::fs;
use std::net::{Ipv4Addr, SocketAddr};

use serde_json::json;
use steps::mirror::{PATIENCE, start};
use steps::operate::Shell;
use steps::render::{Background, blocks, put, read};
use support::cluster::wait_until_equal;
use support::{Client, Server, Setup, TOKEN, free_port, wait_for};

const EXAMPLE: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../examples/registry");
const DOCUMENTED_PORTS: [u16; 3] = [8080, 9001, 9002];

/// A copy of the example on free ports.
struct Registry {
    shell: Shell,
    ports: [u16; 3],
    variables: String,
}

impl Registry {
    /// `None` if a program is missing.
    fn prepare(servers: &[Server]) -> Option<Self> {
        let urls: Vec<String> = servers.iter().map(|server| server.setup.url()).collect();
        let variables = format!("env KNOT_SERVER={} KNOT_TOKEN={TOKEN}", urls.join(","));
        let registry = Self { shell: Shell::new(), ports: DOCUMENTED_PORTS.map(|_| free_port()), variables };
        registry.shell.run(&format!("cp -p {EXAMPLE}/* ."));
        let config = registry.localize(&read(&registry.shell, "nginx.conf"));
        fs::write(registry.shell.path("nginx.conf"), config).unwrap();
        (registry.shell.has("nginx") && registry.shell.has("curl")).then_some(registry)
    }

    fn localize(&self, text: &str) -> String {
        let replace = |text: String, (old, new)| text.replace(&format!("127.0.0.1:{old}"), &format!("127.0.0.1:{new}"));
        DOCUMENTED_PORTS.into_iter().zip(self.ports).fold(text.to_owned(), replace)
    }

    /// Runs a block of the manual, and returns its output and the commands that it puts in the background.
    fn run(&self, block: &str) -> (String, Vec<Background<'_>>) {
        let (mut output, mut started) = (String::new(), Vec::new());
        for line in self.localize(block).lines().map(|line| format!("{} {line}", self.variables)) {
            match line.strip_suffix(" &") {
                Some(line) => started.push(Background::start(&self.shell, line)),
                None => output += &self.shell.run(&line),
            }
        }
        (output, started)
    }

    /// Waits until nginx gives exactly these answers.
    fn wait_for_answers(&self, expected: &[&str]) {
        let proxy = Client::new(SocketAddr::from((Ipv4Addr::LOCALHOST, self.ports[0])), None);
        let ask = |_| {
            let reply = proxy.try_request("GET", "/", &[], None).ok()?;
            Some(if reply.status == 200 { reply.text().trim().to_owned() } else { reply.status.to_string() })
        };
        wait_for(&format!("nginx answers {expected:?}"), PATIENCE, || {
            let mut answers: Vec<String> = (0..4).map(ask).collect::<Option<_>>()?;
            answers.sort();
            answers.dedup();
            (answers == expected).then_some(())
        });
    }
}

#[test]
fn nginx_follows_the_registry_while_a_server_is_killed() {
    assert_eq!(blocks("jinja"), [fs::read_to_string(format!("{EXAMPLE}/upstreams.conf.j2")).unwrap()]);
    let mut servers = start(["au"; 3]);
    let Some(registry) = Registry::prepare(&servers) else { return };
    let steps = blocks("sh");
    let (_, _running) = registry.run(steps[1]);
    registry.wait_for_answers(&["502"]);
    registry.run(steps[2]);
    registry.wait_for_answers(&["one"]);
    assert_eq!(registry.run(steps[3]).0, "one\n");

    wait_until_equal(&servers, PATIENCE);
    servers[0].kill();
    let (client, second) = (servers[2].client(), registry.localize("127.0.0.1:9002"));
    for (key, value) in [
        ("web/no-address", json!({})),
        ("web/bad-address", json!({"address": format!("{second}; }} broken {{")})),
        ("api/impostor", json!({"name": "web", "address": "127.0.0.1:2"})),
        ("web/2", json!({"address": second})),
    ] {
        client.put(&format!("/api/documents/services/{key}"), &value).expect(201);
    }
    registry.wait_for_answers(&["one", "two"]);
    client.delete("/api/documents/services/web/1").expect(200);
    registry.wait_for_answers(&["two"]);
    client.delete("/api/documents/services/web/2").expect(200);
    registry.wait_for_answers(&["502"]);
}

#[test]
fn nginx_reads_a_quoted_value_as_that_text() {
    let servers = [Server::start(Setup::alone())];
    let Some(registry) = Registry::prepare(&servers) else { return };
    let text = r#"a"; } server { \n \" # ' é \"#;
    put(&servers[0], "k", &json!({"v": text}));
    let site = "upstream web { server 127.0.0.1:9001; }
        server { listen 127.0.0.1:8080 default_server; return 200 {{ doc('c', 'k').v | nginx }}; }";
    fs::write(registry.shell.path("upstreams.conf.j2"), registry.localize(site)).unwrap();
    let (_, _running) = registry.run(blocks("sh")[1]);
    registry.wait_for_answers(&[text]);
}

#[test]
fn nginx_drops_an_instance_that_stops_renewing() {
    let servers = start(["au"; 3]);
    let Some(registry) = Registry::prepare(&servers) else { return };
    let steps = blocks("sh");
    let (_, _running) = registry.run(steps[1]);
    let (_, mut renewing) = registry.run(&steps[5].replace(" &", " 9 &"));
    registry.wait_for_answers(&["two"]);

    // This registration is later and lives longer, so the other outlasts it only by renewing.
    let (url, token) = (servers[1].setup.url(), TOKEN);
    let once = registry.localize(steps[4]).replace("ttl=30s", "ttl=12s");
    registry.shell.run(&format!("KNOT={url} TOKEN={token}\n{once}"));
    registry.wait_for_answers(&["one", "two"]);
    registry.wait_for_answers(&["two"]);

    renewing[0].signal("KILL");
    assert_eq!(renewing[0].exit_code(), None);
    registry.wait_for_answers(&["502"]);
}
