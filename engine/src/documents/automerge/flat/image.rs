//! The flat form at a snapshot's cut, as bytes. Decoding the snapshot itself would build the full state.
//!
//! An image is a cache of its snapshot. It never leaves its server, and is stored under the snapshot's checksum.

use bytes::Bytes;

use super::Flat;
use crate::documents::Cut;
use crate::documents::automerge::history::History;
use crate::identity::ChangeHash;

/// The first byte. Raise it when the layout or the meaning of a serialised type changes: other images count as absent.
const VERSION: u8 = 1;

impl Flat {
    /// No change may have been applied since the cut.
    pub(in crate::documents::automerge) fn image(&self) -> Option<Bytes> {
        let Self { history, slots, receipts, replayed } = self;
        postcard::to_extend(&(history.stamps(), slots, receipts, replayed), vec![VERSION]).ok().map(Bytes::from)
    }

    pub(in crate::documents::automerge) fn from_image(genesis: ChangeHash, cut: &Cut, image: &[u8]) -> Option<Self> {
        let (stamps, slots, receipts, replayed) = postcard::from_bytes(image.strip_prefix(&[VERSION])?).ok()?;
        Some(Self { history: History::after(genesis, cut, stamps)?, slots, receipts, replayed })
    }
}
