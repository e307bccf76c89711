//! What a scenario can assume of a healthy cluster.

/// The highest datagram loss, per thousand, that counts as healthy.
pub const LOSS_ENVELOPE: u64 = 20;
/// The first servers of a scenario, up to this many, are the seeds through which the others join.
pub(crate) const SEEDS: usize = 3;
