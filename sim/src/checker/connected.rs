//! Servers that can reach each other have a peer session (a *stream*), direct or relayed.

use std::time::Duration;

use super::{Context, Invariant};
use crate::models::network::CONNECT_TIMEOUT;

/// Time for a restarted server to reconnect on a healthy network: a commit, one attempt per peer and a lost packet or
/// two.
///
/// The peer's own attempts do not count, because they may date from a fault. The time starts once some server knows the
/// peer's address, and restarts if a stale stream opens late.
pub const RECONNECT_WITHIN: Duration = Duration::from_secs(3);

/// Time to find a relay: a connect timeout, the longest backoff, another attempt and one unresponsive relay.
const RELAYED_WITHIN: Duration = Duration::from_secs(25);

/// Two partitioned servers must find a relay. `lacking` is how long they have had one available but no stream.
pub(crate) fn check_relayed(cx: &mut Context<'_>, node: usize, other: usize, lacking: Duration) {
    if lacking >= RELAYED_WITHIN {
        cx.report(Invariant::Connected, node, || {
            format!("no stream to n{other} for {lacking:?} although a relay is available")
        });
    }
}

/// A relayed stream must become direct within two attempts. `retry` is the interval between attempts.
pub(crate) fn check_direct(cx: &mut Context<'_>, node: usize, other: usize, retry: Duration, healthy_for: Duration) {
    if healthy_for >= (retry + CONNECT_TIMEOUT) * 2 {
        cx.report(Invariant::Connected, node, || {
            format!("still uses a relay to n{other} {healthy_for:?} after the direct path recovered")
        });
    }
}

/// A restarted server must reconnect. It has `waited` this long without a stream to `other`.
pub(crate) fn check_reconnected(cx: &mut Context<'_>, node: usize, other: usize, waited: Duration) {
    if waited >= RECONNECT_WITHIN {
        cx.report(Invariant::Connected, node, || format!("no stream to reachable n{other} {waited:?} after a restart"));
    }
}
