//! Upgrades and downgrades that convert the data.

use std::process::{Command, Output};

use steps::upgrade::{check, wait_for_conversion, write};
use support::accounts::create_administrator;
use support::releases::{self, Commit, Release};
use support::{Server, Setup};

#[test]
fn old_data_survives_upgrade_and_downgrade() {
    releases::with_each(..Commit::C51b150e7, "an upgrade and a downgrade", upgrade_and_downgrade);
}

fn upgrade_and_downgrade(old: &Release) {
    let mut setup = Setup::new("one", "au");
    setup.binary = Some(old.binary.clone());
    let mut server = Server::start(setup);
    create_administrator(&server.client(), "ann");
    write(&server, "old");
    server.kill();
    server.setup.binary = None;
    server.restart();
    check([&server], "old");
    write(&server, "new");
    wait_for_conversion(&server);
    assert!(String::from_utf8_lossy(&downgrade(&server, old).stderr).contains("in use by another knot server"));
    write(&server, "converted");
    server.kill();
    server.setup.binary = Some(old.binary.clone());
    server.spawn();
    assert!(!server.wait_for_exit().success());
    assert!(server.log().contains("the data has format 4"), "{}", server.log());
    let output = downgrade(&server, old);
    assert!(output.status.success(), "{output:?}");
    server.restart();
    check([&server], "old");
    check([&server], "new");
    check([&server], "converted");
    write(&server, "back");
    assert!(server.stop().success());
    server.setup.binary = None;
    server.restart();
    check([&server], "back");
}

fn downgrade(server: &Server, to: &Release) -> Output {
    let mut command = Command::new(support::knot());
    command.args(["downgrade", "--config"]).arg(server.config());
    if to.commit == Commit::C4847fd2 {
        command.args(["--format", "3"]);
    }
    command.output().expect("knot runs")
}
