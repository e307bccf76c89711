//! What the tests in `disk` share across tiers.

use std::time::Duration;

pub const HEAL_TIMEOUT: Duration = Duration::from_secs(30);
