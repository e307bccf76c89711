//! What the tests in `tls` share across tiers.

use std::path::Path;
use std::process::Output;

use serde_json::{Value, json};
use support::cluster::{JOIN_TIMEOUT, SPREAD_TIMEOUT};
use support::output::expect_refusal;
use support::{START_TIMEOUT, Server, Setup, cli, wait_for};

pub fn knot(arguments: &[&str], cacert: Option<&Path>) -> Output {
    cli::knot(arguments).current_dir("/").envs(cacert.map(|path| ("KNOT_CACERT", path))).output().unwrap()
}

#[track_caller]
pub fn json_output(output: &Output) -> Value {
    let message = String::from_utf8_lossy(&output.stderr);
    assert!(output.status.success(), "{:?}: {message}", output.status);
    serde_json::from_slice(&output.stdout).unwrap_or_else(|error| panic!("{error}: {message}"))
}

pub fn start(setups: Vec<Setup>, cacert: Option<&Path>) -> Vec<Server> {
    let mut servers: Vec<Server> = setups.into_iter().map(Server::prepare).collect();
    servers.iter_mut().for_each(Server::spawn);
    for server in &mut servers {
        wait_for("the server lists three alive members", START_TIMEOUT + JOIN_TIMEOUT, || {
            assert_eq!(server.exit_status(), None, "{}", server.log());
            let list =
                knot(&["cluster", "members", "--status=alive", "--json", "--config", text(&server.config())], cacert);
            (list.status.success() && json_output(&list)["total"] == 3).then_some(())
        });
    }
    servers
}

pub fn text(path: &Path) -> &str {
    path.to_str().unwrap()
}

pub fn exercise(servers: &[Server], cacert: Option<&Path>) {
    let ask = |server: &Server, arguments: &[&str]| {
        knot(&[arguments, &["--json", "--config", text(&server.config())]].concat(), cacert)
    };
    for server in servers {
        let document = format!("users/of-{}", server.setup.name);
        let value = json!({"written_on": server.setup.name});
        let put = ["doc", "put", &document, &value.to_string(), "--replicas", "2", "--timeout", "10000"];
        assert_eq!(json_output(&ask(server, &put))["held_by"], json!(2));
        for other in servers {
            wait_for("the document arrives", SPREAD_TIMEOUT, || {
                let got = ask(other, &["doc", "get", &document]);
                (got.status.success() && json_output(&got)["value"] == value).then_some(())
            });
        }
    }
    let pong = json_output(&ask(&servers[0], &["ping"]));
    assert_eq!(pong["url"], json!(servers[0].setup.url()));
    assert!(pong["url"].as_str().unwrap().starts_with("https://"), "{pong}");
    for row in json_output(&ask(&servers[1], &["cluster", "members"]))["data"].as_array().unwrap() {
        let server = servers.iter().find(|server| row["name"] == server.setup.name).unwrap();
        assert_eq!(row["url"], json!(server.setup.url()));
    }
    let feed = ask(&servers[2], &["doc", "watch", "users", "--once"]);
    assert_eq!(String::from_utf8(feed.stdout).unwrap().lines().count(), 3);
    expect_refusal(&ask(&servers[0], &["doc", "get", "users/ann", "--zone", "us"]), 1, &servers[2].setup.url());
}
