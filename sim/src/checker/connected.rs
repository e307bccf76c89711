//! Servers that can reach each other have a stream, direct or relayed.

use std::time::Duration;

use knot_engine::Instant;

use super::{Checkers, Invariant};
use crate::network::CONNECT_TIMEOUT;

/// Time for a restarted server to reconnect on a healthy network: a commit, one attempt per peer and a lost packet or
/// two.
///
/// The peer's own attempts do not count, because they may date from a fault. The time starts once some server knows the
/// peer's address, and restarts if a stale stream opens late.
pub const RECONNECT_WITHIN: Duration = Duration::from_secs(3);

/// Time to find a relay: a connect timeout, the longest backoff, another attempt and one unresponsive relay.
const RELAYED_WITHIN: Duration = Duration::from_secs(25);

impl Checkers {
    pub(crate) fn check_relayed(&mut self, node: usize, other: usize, lacking: Duration, now: Instant) {
        if lacking >= RELAYED_WITHIN {
            self.report(Invariant::Connected, now, node, || {
                format!("no stream to n{other} for {lacking:?} although a relay is available")
            });
        }
    }

    /// A relayed stream must become direct within two attempts.
    pub(crate) fn check_direct(
        &mut self,
        node: usize,
        other: usize,
        retry: Duration,
        healthy_for: Duration,
        now: Instant,
    ) {
        if healthy_for >= (retry + CONNECT_TIMEOUT) * 2 {
            self.report(Invariant::Connected, now, node, || {
                format!("still uses a relay to n{other} {healthy_for:?} after the direct path recovered")
            });
        }
    }

    pub(crate) fn check_reconnected(&mut self, node: usize, other: usize, waited: Duration, now: Instant) {
        if waited >= RECONNECT_WITHIN {
            self.report(Invariant::Connected, now, node, || {
                format!("no stream to reachable n{other} {waited:?} after a restart")
            });
        }
    }
}
