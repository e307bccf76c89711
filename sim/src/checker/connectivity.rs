//! Servers probe their peers, measure round trips and keep the stream graph connected.

use std::time::Duration;

use super::{Context, Invariant};

/// Without a full mesh: one neighbour in the zone and one anywhere.
pub(crate) const STREAMS_MIN: usize = 2;

pub(crate) fn report_unheard(cx: &mut Context<'_>, (node, other): (usize, usize), ago: Option<Duration>) {
    cx.report(Invariant::HeardInTime, node, || match ago {
        Some(ago) => format!("last heard from monitored peer n{other} {ago:?} ago"),
        None => format!("never heard from monitored peer n{other}"),
    });
}

pub(crate) fn check_round_trip(
    cx: &mut Context<'_>,
    (node, other): (usize, usize),
    measured: Option<Duration>,
    (least, most): (Duration, Duration),
) {
    if measured.is_none_or(|rtt| rtt < least || rtt > most) {
        cx.report(Invariant::HeardInTime, node, || {
            format!("measures a round trip of {measured:?} to n{other}, expected {least:?} to {most:?}")
        });
    }
}

pub(crate) fn check_streams(cx: &mut Context<'_>, node: usize, with: &[usize], reported: usize, is_short: bool) {
    if is_short && with.len() < STREAMS_MIN || with.len() > reported {
        cx.report(Invariant::HeardInTime, node, || format!("has streams to {with:?} and reports {reported}"));
    }
}

pub(crate) fn report_disconnected(cx: &mut Context<'_>, node: usize) {
    cx.report(Invariant::HeardInTime, node, || "disconnected from the stream graph".to_owned());
}

pub(crate) fn report_unconnected(cx: &mut Context<'_>, (node, other): (usize, usize), quiet: Duration) {
    cx.report(Invariant::Connected, node, || format!("no stream to n{other} after {quiet:?} without faults"));
}
