//! What the tests in `members` share across tiers.

use std::process::Output;
use std::time::Duration;

use serde_json::Value;
use support::cluster::members;
use support::output::out;
use support::{Server, cli, wait_for};

pub const FAILED_TIMEOUT: Duration = Duration::from_secs(30);
/// Some checks run only every ten seconds.
pub const REPORT_TIMEOUT: Duration = Duration::from_secs(40);

pub fn knot(server: &Server, arguments: &[&str]) -> Output {
    cli::knot(arguments).arg("--config").arg(server.config()).current_dir("/").output().unwrap()
}

pub fn wait_for_report(server: &Server, words: &str) -> String {
    wait_for(&format!("`knot status` says {words:?}"), REPORT_TIMEOUT, || {
        let report = out(&knot(server, &["status"]));
        report.contains(words).then_some(report)
    })
}

pub fn wait_until_healthy(server: &Server) {
    wait_for("all is well", REPORT_TIMEOUT, || knot(server, &["status"]).status.success().then_some(()));
}

pub fn ids(server: &Server, name: &str, status: &str) -> Vec<Value> {
    let rows = members(&server.client()).unwrap_or_default().into_iter();
    rows.filter(|row| row["name"] == name && row["status"] == status).map(|row| row["id"].clone()).collect()
}
