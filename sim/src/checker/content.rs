//! Datagrams never carry documents, and sealed traffic has no plaintext.
//!
//! *Sealed* means encrypted. The checker decodes nothing. It searches the bytes for two markers: one is in every member
//! record, and the workload puts the other, `ZONE_MARK`, into the documents of zones.

use bytes::Bytes;

use super::durability::contains;
use super::{Context, Invariant};
use crate::scenario::ZONE_MARK;

/// Part of every member record, so it appears in unsealed datagrams.
const MEMBER_RECORD_MARKER: &str = "http://";

/// A plaintext marker found in sealed traffic.
pub(crate) fn leak_in(bytes: &[u8]) -> Option<&'static str> {
    [ZONE_MARK, MEMBER_RECORD_MARKER].into_iter().find(|marker| contains(bytes, marker.as_bytes()))
}

/// A sealed datagram must hide its member records. An unsealed one must not contain a zone's document.
pub(crate) fn check_datagram(cx: &mut Context<'_>, node: usize, bytes: &Bytes, sealed: bool) {
    let marker = if sealed { MEMBER_RECORD_MARKER } else { ZONE_MARK };
    if contains(bytes, marker.as_bytes()) {
        cx.report(Invariant::NoPlaintext, node, || format!("a datagram holds {marker:?} in the clear"));
    }
}
