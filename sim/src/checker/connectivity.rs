//! Servers probe their peers, measure round trips and keep the stream graph connected.
//!
//! A *stream* is a peer session. Small clusters keep a *full mesh*, with a stream between every two servers. The module
//! `engines::connectivity` takes the measurements and decides when these checks apply.

use std::ops::RangeInclusive;
use std::time::Duration;

use super::{Context, Invariant};

/// The fewest streams of a server without a full mesh: one to a neighbour in its zone and one anywhere.
pub(crate) const STREAMS_MIN: usize = 2;

pub(crate) fn report_unheard(cx: &mut Context<'_>, node: usize, other: usize, ago: Option<Duration>) {
    cx.report(Invariant::HeardInTime, node, || match ago {
        Some(ago) => format!("last heard from monitored peer n{other} {ago:?} ago"),
        None => format!("never heard from monitored peer n{other}"),
    });
}

pub(crate) fn check_round_trip(
    cx: &mut Context<'_>,
    node: usize,
    other: usize,
    measured: Option<Duration>,
    expected: RangeInclusive<Duration>,
) {
    let (least, most) = expected.into_inner();
    if measured.is_none_or(|rtt| rtt < least || rtt > most) {
        cx.report(Invariant::HeardInTime, node, || {
            format!("measures a round trip of {measured:?} to n{other}, expected {least:?} to {most:?}")
        });
    }
}

/// A server must count all its streams to `peers`. It may have too few only until its time to reopen them is over.
pub(crate) fn check_streams(cx: &mut Context<'_>, node: usize, peers: &[usize], reported: usize, is_overdue: bool) {
    let has_too_few = is_overdue && peers.len() < STREAMS_MIN;
    let undercounts = peers.len() > reported;
    if has_too_few || undercounts {
        cx.report(Invariant::HeardInTime, node, || format!("has streams to {peers:?} and reports {reported}"));
    }
}

pub(crate) fn report_disconnected(cx: &mut Context<'_>, node: usize) {
    cx.report(Invariant::HeardInTime, node, || "disconnected from the stream graph".to_owned());
}

pub(crate) fn report_missing_stream(cx: &mut Context<'_>, node: usize, other: usize, quiet: Duration) {
    cx.report(Invariant::Connected, node, || format!("no stream to n{other} after {quiet:?} without faults"));
}
