//! What a scenario can assume of a healthy cluster.

/// The highest datagram loss, per thousand, that counts as healthy.
pub const LOSS_ENVELOPE: u64 = 20;
/// The first servers act as seeds.
pub(crate) const SEEDS: usize = 3;
