//! A zone's documents never leave it.
//!
//! The workload puts [`ZONE_MARK`] and the zone's name into such documents, so the checker can search frames without
//! decoding them.

use bytes::Bytes;

use super::durability::contains;
use super::{Context, Invariant};
use crate::scenario::ZONE_MARK;

/// A frame that crosses zones may carry only the marker of its receiver's zone.
pub(crate) fn check_entitled(cx: &mut Context<'_>, from: usize, to: usize, frame: &Bytes) {
    if cx.facts.zones[from] == cx.facts.zones[to] || !contains(frame, ZONE_MARK.as_bytes()) {
        return;
    }

    let allowed = format!("{ZONE_MARK}{}.", cx.facts.zones[to]);
    let mark = ZONE_MARK.as_bytes();
    let foreign = frame.windows(allowed.len()).find(|window| window.starts_with(mark) && *window != allowed.as_bytes());
    if let Some(foreign) = foreign {
        let name = String::from_utf8_lossy(foreign).into_owned();
        let zone = cx.facts.zones[to].clone();
        cx.report(Invariant::ScopeEntitlement, from, || format!("a frame to n{to} in zone {zone} holds {name:?}"));
    }
}
