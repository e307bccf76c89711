//! Rolling upgrades from the releases that `KNOT_OLD_BINARY` names.

mod mixed;

use steps::upgrade::{assert_nothing_is_quarantined, check, write};
use support::accounts::create_administrator;
use support::cluster::{self, SPREAD_TIMEOUT, wait_until_alive, wait_until_equal};
use support::releases::{self, Commit, Release};
use support::{Server, Setup};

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
