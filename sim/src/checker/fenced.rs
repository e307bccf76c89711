//! If a copied data folder creates a duplicate process, exactly one of the two is fenced and refuses writes.
//!
//! Both processes announce themselves as the same member. Each *outbids* the other by raising its *incarnation*, the
//! version of its member record, which is how they notice each other.

use std::time::Duration;

use knot_engine::Instant;

use super::{Context, Invariant};

/// How often a process must see its duplicate outbid its incarnation before it believes the duplicate is alive.
const OUTBID_COUNT: u32 = 4;
/// Peers treat each duplicate's stream as a restart and close the other's. Reconnecting takes the longest backoff, a
/// handshake and a table sync.
const RECONNECT: Duration = Duration::from_secs(5 + 1);

/// How long duplicates may coexist in an otherwise healthy cluster.
pub const FENCED_WITHIN: Duration = RECONNECT.saturating_mul(OUTBID_COUNT);

/// Reports a process that was fenced although it had no duplicate.
pub(crate) fn report_lone(cx: &mut Context<'_>, node: usize) {
    cx.report(Invariant::NotFenced, node, || "it is the only process of its server".to_owned());
}

pub(crate) fn report_both_fenced(cx: &mut Context<'_>, node: usize, duplicate: usize) {
    cx.report(Invariant::OneStepsBack, node, || format!("n{duplicate}, its duplicate, is already fenced"));
}

/// Checks that exactly one of two duplicates is fenced in time. `fenced` is how many are.
pub(crate) fn check_one_fenced(
    cx: &mut Context<'_>,
    node: usize,
    duplicate: usize,
    fenced: usize,
    healthy_for: Duration,
) {
    if fenced != 1 && healthy_for >= FENCED_WITHIN {
        cx.report(Invariant::OneStepsBack, node, || {
            format!("n{duplicate} is the same server; after {healthy_for:?} {fenced} of the two are fenced")
        });
    }
}

/// An acknowledged write must have been submitted before the fencing.
pub(crate) fn check_not_fenced(cx: &mut Context<'_>, node: usize, id: u32, fenced: Option<Instant>) {
    let Some(fenced) = fenced else { return };
    if cx.facts.ledger.get(id).is_some_and(|write| write.asked > fenced) {
        let write = cx.facts.describe(id);
        cx.report(Invariant::FencedTakesNone, node, || format!("was fenced at {fenced} but acknowledges {write}"));
    }
}
