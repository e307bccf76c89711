//! A server that knows of an eviction sends the evicted member only the eviction notice.

use super::{Context, Invariant};

pub(crate) fn report_sent_to_evicted(cx: &mut Context<'_>, node: usize, to: usize, what: &str) {
    cx.report(Invariant::ShutOut, node, || format!("it sends {what} to n{to}, which it knows to be evicted"));
}
