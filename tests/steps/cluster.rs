//! What the tests in `cluster` share across tiers.

use support::{Server, Setup, cluster};

pub const ZONES: [&str; 3] = ["au", "gb", "us"];

pub fn three() -> Vec<Server> {
    cluster::start(Setup::cluster(&ZONES))
}
