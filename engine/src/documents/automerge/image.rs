//! A flat form as bytes, so that a load need not build a full state to get past a snapshot or a merge.
//!
//! An image is a cache, and never leaves its server. It checks itself: its checksum covers the genesis and the snapshot
//! that its changes follow, and its only head has seen exactly those changes. So it fits one history, and no other.
//!
//! The *source* is the document's snapshot and the changes after it. The *genesis* is its implicit first change, whose
//! hash identifies the document.
//!
//! A *full state* is the costlier form of a document, which can merge concurrent changes.

use bytes::Bytes;

use super::flat::Flat;
use super::source::{HeldChange, Source};
use super::state::Rules;
use crate::documents::ChangeHeader;

/// The first byte. Raise it when the layout or the meaning of a serialised type changes: other images count as absent.
const VERSION: u8 = 2;
const CHECKSUM_BYTES: usize = 16;

/// What decoding a [`HeldChange`] has shown: the merge rules that it was written for, and whether it has only
/// increments. The image keeps both, because a load does not decode the changes that it covers.
type Findings = (Rules, bool);

/// `version (1) | checksum (16) | findings of each change | flat form`. `flat` must be that of `source`.
pub(super) fn encode(source: &Source, flat: &Flat) -> Option<Bytes> {
    let findings: Vec<Findings> = source.changes().iter().map(|it| (it.rules, it.only_increments)).collect();
    let body = postcard::to_stdvec(&(findings, flat)).ok()?;
    Some([&[VERSION], &checksum(source, &body)[..], &body].concat().into())
}

/// Adds the changes that the image covers to an empty source. After `None`, the source is unusable.
pub(super) fn decode(
    image: &[u8],
    source: &mut Source,
    changes: &mut impl Iterator<Item = Option<(Bytes, ChangeHeader)>>,
) -> Option<Flat> {
    let (sum, body) = image.strip_prefix(&[VERSION])?.split_first_chunk()?;
    if *sum != checksum(source, body) {
        return None;
    }

    let (findings, flat): (Vec<Findings>, Flat) = postcard::from_bytes(body).ok()?;
    for (rules, only_increments) in findings {
        let (chunk, header) = changes.next()??;
        source.push(HeldChange { chunk, header, rules, only_increments });
    }

    // A log lists every change after its ancestors, and the image has one entry for its head and each ancestor. If the
    // last change taken is that head, the earlier ones can therefore only be its ancestors.
    let ends_at_head = source.changes().last().is_none_or(|last| flat.history().heads() == [last.header.hash]);
    ends_at_head.then_some(flat)
}

fn checksum(source: &Source, body: &[u8]) -> [u8; CHECKSUM_BYTES] {
    let mut hasher = blake3::Hasher::new_keyed(&source.genesis().0);
    if let Some((cut, snapshot)) = source.snapshot() {
        for head in cut.heads() {
            hasher.update(&head.0);
        }
        hasher.update(snapshot);
    }
    hasher.update(body).finalize().as_bytes().first_chunk().copied().unwrap_or_default()
}
