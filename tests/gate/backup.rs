//! The coordinator beside an earlier release.

use steps::backup::{JsonCli, TIMEOUT};
use support::cluster::{self, status, wait_until_alive, wait_until_equal};
use support::releases::{self, Commit, Release};
use support::{Server, Setup, wait_for};

#[test]
fn an_old_server_coordinates_only_if_its_release_can() {
    releases::with_each(.., "the coordinator beside an earlier release", roll_back_the_coordinator);
}

fn roll_back_the_coordinator(old: &Release) {
    let mut servers = cluster::start(Setup::cluster(&["au", "au"]));
    servers.sort_by_key(|server| status(server)["id"].to_string());
    let coordinator = |server: &Server| status(server)["coordinator"]["server"].clone();
    wait_for("the lowest id coordinates", TIMEOUT, || {
        (coordinator(&servers[1]) == servers[0].setup.name).then_some(())
    });
    servers[0].stop();
    if old.commit.format() < 4 {
        JsonCli::new().ok(&servers[0], "downgrade");
    }
    servers[0].configure(|setup| setup.binary = Some(old.binary.clone()));
    servers[0].restart();
    wait_until_alive(&servers);
    wait_until_equal(&servers, TIMEOUT);
    match old.commit {
        Commit::C4524b05 => assert_eq!(coordinator(&servers[1]), servers[1].setup.name),
        Commit::C4847fd2 | Commit::C51b150e7 | Commit::Cef1e0830 => {
            wait_for("the old server coordinates", TIMEOUT, || {
                servers.iter().all(|server| coordinator(server) == servers[0].setup.name).then_some(())
            })
        }
    }
}
