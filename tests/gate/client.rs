//! `knot-client` against an earlier release.

use steps::client::{client, exercise, run};
use steps::operate::Shell;
use support::{Server, Setup, releases};

#[test]
fn earlier_releases_work_with_the_client_and_the_commands() {
    releases::with_each(.., "the client", |release| {
        let server = Server::start(Setup { binary: Some(release.binary.clone()), ..Setup::alone() });
        run(exercise(&client(&[&server])));
        let shell = Shell::on(&server);
        shell.expect("knot doc put c/k {}", 0, "c/k created");
        shell.expect("knot doc list listed --prefix 'p &'", 0, "p &3");
        shell.expect("knot doc history c/k", 0, "edit");
        shell.expect("knot doc watch listed --once --values", 0, "listed/q");
        if release.commit >= releases::Commit::C4847fd2 {
            shell.expect("knot doc export listed | knot doc import - --collection copy", 0, "4 created");
            shell.expect("knot doc delete copy --prefix p --yes", 0, "3 deleted");
            shell.expect("knot doc collections", 0, "copy");
        }
    });
}
