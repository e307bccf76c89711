//! What the tests in `cluster` share across tiers.

use std::time::Duration;

use support::cluster::{self, wait_until_alive, wait_until_equal};
use support::load::{self, Bounds, Load};
use support::{Server, Setup, say};

pub const ZONES: [&str; 3] = ["au", "gb", "us"];

pub fn three() -> Vec<Server> {
    cluster::start(Setup::cluster(&ZONES))
}

/// Checks that the servers converge within `timeout` after the last kill, and hold every acknowledged edit.
pub fn kill_under_load(kills: usize, timeout: Duration) {
    let mut servers = three();
    let load =
        Load::start(&servers, Bounds { edits: 4_000, time: Duration::from_secs(100), pause: Duration::from_millis(4) });

    let victim = 1;
    for _ in 0..kills {
        load.wait_for_more(&[0, 1, 2], 20, Duration::from_secs(30));
        servers[victim].kill();
        load.wait_for_more(&[0, 2], 10, Duration::from_secs(30));
        servers[victim].restart();
    }
    load.wait_for_more(&[victim], 20, Duration::from_secs(30));

    let records = load.stop();
    let took = wait_until_equal(&servers, timeout);
    servers.iter().for_each(|server| load::check(&records, server));
    let edits = load::total(&records);
    say(&format!(
        "{kills} kills under load: {edits} acknowledged edits, all roots equal {took:.1?} after the last one"
    ));
    wait_until_alive(&servers);
}
