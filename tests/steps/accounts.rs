//! What the tests in `accounts` share across tiers.

pub const ADMINISTRATOR: &str = "00000000000000000000000000000000";
