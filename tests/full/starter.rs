//! An upgrade from a release without the starter role and template.

use steps::starter::names;
use support::accounts::create_administrator;
use support::releases::{self, Commit};
use support::{Server, Setup};

#[test]
fn an_upgrade_adds_nothing() {
    releases::with_each(Commit::C4847fd2..Commit::C51b150e7, "an upgrade without starter records", |old| {
        let mut server = Server::start(Setup { binary: Some(old.binary.clone()), ..Setup::new("n1", "au") });
        create_administrator(&server.client(), "ann");
        server.stop();
        server.configure(|setup| setup.binary = None);
        server.restart();
        create_administrator(&server.client(), "bob");
        assert_eq!(names(&server.client()), ["Administrator"]);
    });
}
