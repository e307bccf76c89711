//! `knot wait`, `knot cluster leave --wait` and the commands of `docs/upgrade.md`.

use std::path::Path;
use std::time::Duration;

use serde_json::json;
use support::cluster::{self, JOIN_TIMEOUT, documents, wait_for_status, wait_until_equal};
use support::load::{Bounds, Load};
use support::releases::{self, Commit, Release};
use support::{START_TIMEOUT, Server, Setup, say, wait_for};

use super::shell::Shell;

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

#[test]
fn leave_waits_for_a_peer_beyond_the_servers_deadline() {
    let mut servers = cluster::start(Setup::cluster(&["au"; 2]));
    servers[1].stop();
    servers[0].client().put("/api/documents/c/k", &json!({})).expect(201);
    let shell = Shell::on(&servers[0]);
    std::thread::scope(|scope| {
        scope.spawn(|| shell.expect("knot cluster leave --wait 2m", 0, "retrying"));
        wait_for("a handover fails", START_TIMEOUT * 2, || servers[0].log().find("stays in the cluster"));
        servers[1].restart();
    });
    assert!(servers[0].client().connect().is_err());
    servers[1].client().get("/api/documents/c/k").expect(200);
    Shell::on(&servers[1]).expect("knot cluster leave --wait", 6, "cannot leave");
}

/// The test takes the place of systemd, which `packaging/test` covers.
fn run_block(block: &str, server: &mut Server, shell: &Shell, old: &Path, commit: Commit) {
    let variables = format!("FORMAT={} OLD={old:?} NEW={:?}", commit.format(), support::knot());
    for line in block.lines().take_while(|line| *line != "```") {
        match line {
            "systemctl stop knot" => assert!(server.stop().success()),
            "systemctl start knot" => server.restart(),
            _ => drop(shell.run(&format!("{variables}; {line}"))),
        }
    }
}

#[test]
fn the_documented_upgrade_and_rollback_keep_all_writes() {
    releases::with_each(.., "docs/upgrade.md", upgrade_and_roll_back);
}

fn upgrade_and_roll_back(Release { commit, binary: old }: &Release) {
    let mut servers: Vec<Server> = Setup::cluster(&["au"; 2]).into_iter().map(Server::prepare).collect();
    let shells: Vec<Shell> = servers.iter().map(Shell::on).collect();
    for (server, shell) in servers.iter_mut().zip(&shells) {
        shell.run(&format!("install {old:?} knot"));
        server.setup.binary = Some(shell.path("knot"));
        server.restart();
    }
    let blocks: Vec<&str> = include_str!("../../docs/upgrade.md").split("```sh\n").skip(1).collect();
    assert_eq!(blocks.len(), 2);
    for (step, (block, binary)) in blocks.into_iter().zip([support::knot(), old.clone()]).enumerate() {
        for (at, (server, shell)) in servers.iter_mut().zip(&shells).enumerate() {
            shell.run(&format!("knot doc put c/{step}-{at} {{}}"));
            run_block(block, server, shell, old, *commit);
            shell.run(&format!("cmp /proc/{}/exe {binary:?}", server.pid()));
            if commit.format() < 4 {
                wait_for("the data is converted", START_TIMEOUT, || server.log().find("converted the data"));
            }
        }
    }
    wait_until_equal(&servers, JOIN_TIMEOUT);
    assert_eq!(documents(&servers[0].client(), "c").len(), 4);
}
