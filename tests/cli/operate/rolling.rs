//! `knot wait`, `knot cluster leave --wait` and the commands of `docs/upgrade.md`.

use std::time::Duration;

use serde_json::json;
use steps::operate::Shell;
use support::cluster::{self, JOIN_TIMEOUT, documents, wait_for_status};
use support::load::{Bounds, Load};
use support::{START_TIMEOUT, Server, Setup, say};

const BOUNDS: Bounds = Bounds { edits: 10_000, time: Duration::from_secs(120), pause: Duration::from_millis(50) };
const WAIT: &str = "knot wait --in-sync --timeout 90s";
const WAIT_BRIEFLY: &str = "knot wait --in-sync --timeout 4s";

#[test]
fn wait_ends_once_a_new_server_has_the_data_even_under_load() {
    let mut servers: Vec<Server> = Setup::cluster(&["au"; 3]).into_iter().map(Server::prepare).collect();
    servers[0].restart();
    for n in 0..100 {
        servers[0].client().put(&format!("/api/documents/c/{n}"), &json!({"n": n})).expect(201);
    }
    Shell::on(&servers[0]).expect(WAIT_BRIEFLY, 1, "1 of 2 servers");
    servers[1].restart();
    let load = Load::start(&servers[..2], BOUNDS);
    servers[2].spawn();
    say(Shell::on(&servers[2]).run(&format!("{WAIT} --all --servers 3")).trim());
    assert_eq!(documents(&servers[2].client(), "c").len(), 100);
    load.wait_for_more(&[0, 1], 1, START_TIMEOUT);
}

#[test]
fn wait_for_all_covers_other_zones_and_absent_servers() {
    let mut servers = cluster::start(Setup::cluster(&["au", "gb", "gb"]));
    let [au, gb] = [0, 1].map(|at| Shell::on(&servers[at]));
    au.expect(&format!("{WAIT} --all"), 2, "in zone gb");
    au.run(&format!("{WAIT} --all --server {},{}", servers[0].setup.url(), servers[1].setup.url()));
    servers[0].signal("STOP");
    gb.expect(&format!("{WAIT_BRIEFLY} --all"), 1, "n0 ");
    servers[0].kill();
    wait_for_status(&servers[1], "n0", "failed", JOIN_TIMEOUT);
    gb.run(WAIT);
}
