//! What the tests in `mirror` share across tiers.

use std::time::Duration;

use support::{Server, Setup, cluster};

pub const PATIENCE: Duration = Duration::from_secs(90);

pub fn start<const N: usize>(zones: [&str; N]) -> [Server; N] {
    cluster::start(Setup::cluster(&zones)).try_into().unwrap()
}
