//! The command line decodes the responses of an earlier release.

use steps::responses::{Operator, READS, READS_SINCE_4847FD2, run_commands};
use support::releases::{self, Commit};
use support::{Server, Setup};

#[test]
fn commands_read_earlier_releases() {
    releases::with_each(.., "commands against an earlier release", |release| match release.commit {
        Commit::C4524b05 => run_commands(Some(release.binary.clone()), &[READS]),
        Commit::C4847fd2 | Commit::C51b150e7 | Commit::Cef1e0830 | Commit::C279d96f0 => {
            run_commands(Some(release.binary.clone()), &[READS, READS_SINCE_4847FD2])
        }
    });
}

/// Release 4847fd2 sends neither `fetched` nor `agreed_ms_ago`.
#[test]
fn commands_read_a_leaf_of_an_earlier_release() {
    releases::with_each(Commit::C4847fd2.., "commands against an earlier leaf", |old| {
        let origin = Server::start(Setup::new("n0", "au"));
        let token = Operator::log_in(&origin).run("token create laptop --scope leaf");
        let extra = format!("\n[server.origin]\nserver = '{}'\ntoken = '{}'\n", origin.setup.url(), token.trim());
        let leaf = Server::start(Setup { extra, binary: Some(old.binary.clone()), ..Setup::new("leaf", "leaf") });
        let (operator, token) = (Operator::at(leaf.setup.url()), leaf.client().token().unwrap().to_owned());
        operator.expect(&format!("wait --in-sync --timeout 60s --token {token}"), "in sync");
        for line in ["leaf status", "status"] {
            let output = operator.run(&format!("{line} --token {token}"));
            assert!(output.contains("online") && !output.contains("not fetched"), "{output}");
        }
        operator.expect(&format!("leaf refused --token {token}"), "NUMBER");
    });
}
