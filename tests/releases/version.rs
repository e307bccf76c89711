//! A binary and its server name their version and commit.

use std::process::Command;

use serde_json::json;
use support::{Server, Setup};

fn stdout(command: &mut Command) -> Option<String> {
    let output = command.output().ok().filter(|output| output.status.success())?;
    Some(String::from_utf8(output.stdout).unwrap())
}

fn expected_commit() -> Option<String> {
    let git = |arguments: &[&str]| stdout(Command::new("git").args(arguments).current_dir(env!("CARGO_MANIFEST_DIR")));
    let named = option_env!("KNOT_BUILD_COMMIT").filter(|commit| !commit.is_empty()).map(str::to_owned);
    named.or_else(|| {
        git(&["ls-files", "--error-unmatch", "Cargo.toml"])
            .and(git(&["rev-parse", "HEAD"]))
            .map(|hash| hash[..12].to_owned())
    })
}

#[test]
fn version_and_status_name_the_commit() {
    let (version, commit) = (env!("CARGO_PKG_VERSION"), expected_commit());
    let server = Server::start(Setup::new("one", "au"));
    let knot = |arguments: &[&str]| stdout(support::cli::knot(arguments).env("KNOT_CONFIG", server.config())).unwrap();
    assert_eq!(knot(&["--version"]), format!("knot {version} (commit {})\n", commit.as_deref().unwrap_or("unknown")));

    let status = server.client().get("/api/cluster/status").expect(200).json();
    assert_eq!((&status["version"], &status["commit"]), (&json!(version), &json!(commit)));
    for arguments in [&["status"][..], &["cluster", "status"]] {
        let shown = knot(arguments);
        let row = ["commit", commit.as_deref().unwrap_or("-")];
        assert!(shown.lines().any(|line| line.split_whitespace().eq(row)), "{shown}");
    }
}
