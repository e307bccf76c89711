//! The coordinator beside an earlier release, and restores that need a terminal or root.

use std::fs;
use std::os::unix::fs::{MetadataExt, chown};
use std::process::Command;

use steps::backup::{JsonCli, TIMEOUT};
use steps::operate::Shell;
use support::accounts::{create_administrator, standalone, try_log_in};
use support::cluster::{self, status, wait_until_alive, wait_until_equal};
use support::releases::{self, Commit, Release};
use support::{Server, Setup, skip, wait_for};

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
        Commit::C4847fd2 | Commit::C51b150e7 | Commit::Cef1e0830 | Commit::C279d96f0 => {
            wait_for("the old server coordinates", TIMEOUT, || {
                servers.iter().all(|server| coordinator(server) == servers[0].setup.name).then_some(())
            })
        }
    }
}

#[test]
fn a_terminal_is_asked_before_a_lock_out() {
    if !Shell::new().has("script") {
        return;
    }

    let cli = JsonCli::new();
    let server = standalone();
    let client = server.client();
    create_administrator(&client, "ann");
    cli.ok(&server, "state get --out state");
    create_administrator(&client, "bob");

    for (answer, code, login_status) in [("n\n", 2, 200), ("y\n", 0, 401)] {
        fs::write(cli.path("answer"), answer).unwrap();
        // `script` provides the terminal, while the state arrives on standard input.
        let mut command = Command::new("script");
        command.args(["-qec", &format!("{} state set < state", support::knot().display()), "/dev/null"]);
        command.env("KNOT_CONFIG", server.config()).env("HOME", cli.0.path()).current_dir(cli.0.path());
        let output = command.stdin(fs::File::open(cli.path("answer")).unwrap()).output().unwrap();
        let text = String::from_utf8_lossy(&output.stdout);
        assert!(output.status.code() == Some(code) && text.contains("[y/N]"), "{}: {text}", output.status);
        try_log_in(&client, "bob").expect(login_status);
    }
}

#[test]
fn a_restore_by_root_leaves_all_files_to_the_owner_of_the_folder() {
    let (cli, server) = (JsonCli::new(), Server::start(Setup::new("n1", "au")));
    cli.ok(&server, "backup create b");
    let new = Server::prepare(Setup::new("n2", "au"));
    fs::create_dir_all(new.data_dir()).unwrap();
    if let Err(error) = chown(new.data_dir(), Some(4471), Some(4471)) {
        return skip("a restore by root", &["root"], &error.to_string());
    }

    let (owner, earlier) = (new.data_dir().metadata().unwrap().uid(), support::files_in(&new.data_dir()));
    cli.ok(&new, "backup restore b --new-cluster");
    let files = [new.data_dir(), new.data_dir().join("segments")].map(|folder| support::files_in(&folder)).concat();
    assert!(files.iter().any(|path| path.ends_with("knot.redb")), "{files:?}");
    for path in files.iter().filter(|path| !earlier.contains(path)) {
        assert_eq!(path.metadata().unwrap().uid(), owner, "{}", path.display());
    }
}
