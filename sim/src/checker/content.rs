//! Datagrams never carry documents, and sealed traffic has no plaintext.

use bytes::Bytes;

use super::durability::contains;
use super::{Context, Invariant};
use crate::scenario::ZONE_MARK;

/// Part of every member record, so it appears in unsealed datagrams.
const RECORD_MARK: &str = "http://";

/// A plaintext marker found in sealed traffic.
pub(crate) fn leak_in(bytes: &[u8]) -> Option<&'static str> {
    [ZONE_MARK, RECORD_MARK].into_iter().find(|canary| contains(bytes, canary.as_bytes()))
}

/// A sealed datagram must hide its member records. An unsealed one must not contain a zone's document.
pub(crate) fn check_datagram(cx: &mut Context<'_>, node: usize, bytes: &Bytes, sealed: bool) {
    let canary = if sealed { RECORD_MARK } else { ZONE_MARK };
    if contains(bytes, canary.as_bytes()) {
        cx.report(Invariant::NoPlaintext, node, || format!("a datagram holds {canary:?} in the clear"));
    }
}
