//! Rolling upgrades from the releases that `KNOT_OLD_BINARY` names.

mod mixed;

use std::time::{Duration, Instant};

use serde_json::{Value, json};
use steps::upgrade::{assert_nothing_is_quarantined, check, write};
use support::accounts::create_administrator;
use support::cluster::{self, SPREAD_TIMEOUT, wait_until_alive, wait_until_equal};
use support::releases::{self, Commit, Release};
use support::{Server, Setup, wait_until};

const WATCHED_AFTER_UPGRADE: Duration = Duration::from_secs(3);

#[test]
fn a_cluster_is_upgraded_one_server_after_another() {
    releases::with_each(.., "a rolling upgrade", upgrade_one_after_another);
}

fn upgrade_one_after_another(old: &Release) {
    let mut setups = Setup::cluster(&["au", "au", "gb"]);
    setups.iter_mut().for_each(|setup| setup.binary = Some(old.binary.clone()));
    let mut servers = cluster::start(setups);
    create_administrator(&servers[0].client(), "ann");
    write(&servers[0], "before");
    for index in 0..servers.len() {
        assert!(servers[index].stop().success());
        servers[index].setup.binary = None;
        servers[index].restart();
        if index + 1 == servers.len() {
            wait_until_complete_but_never_behind(&servers[..index]);
        }
        wait_until_alive(&servers);
        for (at, server) in servers.iter().enumerate() {
            write(server, &format!("step{index}-{at}"));
        }
        for at in 0..servers.len() {
            check(&servers, &format!("step{index}-{at}"));
        }
        wait_until_equal(&servers, SPREAD_TIMEOUT);
    }
    check(&servers, "before");
}

/// At the last upgrade, each server counts its old data as one write, which its peers hold without a proof.
fn wait_until_complete_but_never_behind(servers: &[Server]) {
    let started = Instant::now();
    wait_until("all servers are complete", || {
        let statuses: Vec<Value> = servers.iter().map(cluster::status).collect();
        let states = || statuses.iter().map(|status| &status["completeness"][0]["state"]);
        assert!(states().all(|state| state != "behind"), "{}", json!(statuses));
        started.elapsed() > WATCHED_AFTER_UPGRADE && states().all(|state| state == "complete")
    });
}

#[test]
fn releases_of_format_4_take_turns_on_one_folder() {
    releases::with_each(Commit::C51b150e7.., "an upgrade and a rollback without a conversion", |old| {
        let mut server = Server::start(Setup { binary: Some(old.binary.clone()), ..Setup::new("one", "au") });
        create_administrator(&server.client(), "ann");
        let turns = [("old", None), ("new", Some(old.binary.clone())), ("back", None)];
        for (done, (by, next)) in turns.iter().enumerate() {
            write(&server, by);
            server.kill();
            server.setup.binary.clone_from(next);
            server.restart();
            turns[..=done].iter().for_each(|(by, _)| check([&server], by));
        }
        assert_nothing_is_quarantined(&server);
    });
}

#[test]
fn a_zone_is_behind_an_old_server_that_has_moved_away_with_a_write() {
    releases::with_each(.., "a zone change under an earlier release", |old| {
        let mut setups = Setup::cluster(&["au", "au"]);
        setups[1].binary = Some(old.binary.clone());
        let mut servers = cluster::start(setups);
        wait_for_zone_state(&servers[0], "complete");

        // A server of the zone hears the goodbye, so this move leaves no gap.
        servers[1].client().put("/api/zones/au/documents/orders/6", &json!({})).expect(201);
        for zone in ["gb", "au"] {
            wait_until_equal(&servers, SPREAD_TIMEOUT);
            restart_in_zone(&mut servers[1], zone);
            wait_until_alive(&servers);
            wait_for_zone_state(&servers[0], "complete");
        }

        assert!(servers[0].stop().success());
        servers[1].client().put("/api/zones/au/documents/orders/7", &json!({})).expect(201);
        restart_in_zone(&mut servers[1], "gb");
        servers[0].restart();
        let findings = || cluster::status(&servers[0])["findings"].to_string();
        wait_until("it names the remedy", || findings().contains("abandoned_zones"));
        wait_for_zone_state(&servers[0], "behind");

        servers[1].setup.binary = None;
        servers[1].setup.variables.push(("KNOT_ABANDONED_ZONES", "au".to_owned()));
        restart_in_zone(&mut servers[1], "gb");
        wait_for_zone_state(&servers[0], "complete");
    });
}

fn restart_in_zone(server: &mut Server, zone: &str) {
    assert!(server.stop().success());
    server.configure(|setup| setup.zone = zone.to_owned());
    server.restart();
}

#[track_caller]
fn wait_for_zone_state(server: &Server, state: &str) {
    wait_until(&format!("the zone is {state}"), || cluster::status(server)["completeness"][1]["state"] == state);
}
