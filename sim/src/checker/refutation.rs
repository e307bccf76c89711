//! A refuted suspicion is dropped in bounded time.
//!
//! A server *accuses* a member while it lists it as suspect or failed. The member *refutes* that by announcing a newer
//! record, which the accuser learns at the latest when it pings the member.

use std::time::Duration;

use super::{Context, Invariant};

/// The longest interval between pings to accused members, which take turns.
const PING_INTERVAL: Duration = Duration::from_millis(1_500);
const ROUND_TRIP: Duration = Duration::from_secs(1);

/// Time to ping every accused member on a lossless network.
fn heard_within(accused: usize) -> Duration {
    PING_INTERVAL * u32::try_from(accused).unwrap_or(u32::MAX) + ROUND_TRIP
}

/// Checks an accusation that `node` has kept for `lasting` since `subject` refuted it. `accused` is the most members
/// that `node` has accused at once in that time.
pub(crate) fn check_refutation(cx: &mut Context<'_>, node: usize, subject: usize, lasting: Duration, accused: usize) {
    if lasting > heard_within(accused) {
        cx.report(Invariant::DenialHeard, node, || {
            format!("still accuses n{subject} {lasting:?} after its refutation")
        });
    }
}
