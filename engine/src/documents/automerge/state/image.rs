//! A state in the layout that it has in memory.
//!
//! Every release can read a [snapshot](super::snapshot), but decoding one costs far more than decoding this *image* of
//! it. An image is a cache, and never leaves its server. Its checksum includes the snapshot, so it fits no other.
//!
//! A *checkpoint* is the image of a state that has applied further changes. Unlike a snapshot, it can lie in the middle
//! of concurrent branches, because it keeps the whole history since the snapshot, and all that corrections need.

use bytes::Bytes;

use super::document_state::DocumentState;
use crate::documents::Cut;
use crate::documents::automerge::trees::SharedEntries;
use crate::identity::ChangeHash;

/// The first byte. Raise it when the layout or the meaning of a serialised type changes: other images count as absent.
const VERSION: u8 = 5;
const CHECKSUM_BYTES: usize = 16;
const BODY_AT: usize = 1 + CHECKSUM_BYTES;

/// `version (1) | checksum (16) | state | entries of its trees | remembered changes`
#[derive(Clone, Debug)]
pub(crate) struct StateImage {
    bytes: Bytes,
    origin: Origin,
}

/// A hash of the snapshot at which a state began, or of the genesis.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Origin([u8; 32]);

impl Origin {
    pub(crate) fn new(genesis: ChangeHash, snapshot: Option<(&Cut, &[u8])>) -> Self {
        let mut hasher = blake3::Hasher::new_keyed(&genesis.0);
        if let Some((cut, snapshot)) = snapshot {
            for kept in cut.kept() {
                hasher.update(&kept.hash.0);
            }
            hasher.update(snapshot);
        }
        Self(hasher.finalize().into())
    }

    fn checksum(self, body: &[u8]) -> [u8; CHECKSUM_BYTES] {
        blake3::keyed_hash(&self.0, body).as_bytes().first_chunk().copied().unwrap_or_default()
    }
}

impl StateImage {
    /// `remembered` are the changes that a checkpoint keeps although its state has applied them.
    pub(crate) fn new(state: &DocumentState, remembered: &[Bytes], origin: Origin) -> Self {
        let entries = SharedEntries::new(&state.trees.merged, &state.trees.plain);
        let mut bytes = vec![VERSION; BODY_AT];
        postcard::to_extend(&(state, entries, remembered), &mut bytes)
            .expect("the types have no maps of unknown length");
        let checksum = origin.checksum(&bytes[BODY_AT..]);
        bytes[1..BODY_AT].copy_from_slice(&checksum);
        bytes.shrink_to_fit();
        Self { bytes: bytes.into(), origin }
    }

    /// `None` unless the bytes are an intact image of a state with this origin.
    pub(crate) fn from_stored(bytes: &Bytes, origin: Origin) -> Option<Self> {
        let (sum, body) = bytes.strip_prefix(&[VERSION])?.split_first_chunk()?;
        (*sum == origin.checksum(body)).then(|| Self { bytes: bytes.clone(), origin })
    }

    pub(crate) const fn bytes(&self) -> &Bytes {
        &self.bytes
    }

    pub(super) const fn origin(&self) -> Origin {
        self.origin
    }

    pub(super) fn decode(&self) -> Option<(DocumentState, Vec<Bytes>)> {
        let (mut state, entries, remembered): (DocumentState, SharedEntries, _) =
            postcard::from_bytes(&self.bytes[BODY_AT..]).ok()?;
        entries.restore(&mut state.trees.merged, &mut state.trees.plain);
        Some((state, remembered))
    }
}
