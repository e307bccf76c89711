//! Trimming beside an earlier release.

use serde_json::json;
use steps::history::{EDITS, churn, setups, start, wait_until_all_hold, wait_until_trimmed};
use support::releases::{self, Commit};

#[test]
fn servers_trim_together_with_an_earlier_release() {
    releases::with_each(Commit::C51b150e7.., "trimming beside an earlier release", |old| {
        let mut setups = setups();
        setups[2].binary = Some(old.binary.clone());
        let servers = start(setups);
        churn(&servers[2]);
        wait_until_trimmed(&servers);
        wait_until_all_hold(&servers, &json!({"hot": {"n": EDITS}}));
    });
}
