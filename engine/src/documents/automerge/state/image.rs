//! The state at a snapshot, in the layout that it has in memory.
//!
//! Every release can read a [snapshot](super::snapshot), but decoding one costs far more than decoding this *image* of
//! it. An image is a cache, and never leaves its server. Its checksum includes the snapshot, so it fits no other.

use bytes::Bytes;

use super::document_state::DocumentState;
use crate::documents::Cut;
use crate::documents::automerge::trees::SharedEntries;
use crate::identity::ChangeHash;

/// The first byte. Raise it when the layout or the meaning of a serialised type changes: other images count as absent.
const VERSION: u8 = 4;
const CHECKSUM_BYTES: usize = 16;
const BODY_AT: usize = 1 + CHECKSUM_BYTES;

/// `version (1) | checksum (16) | state | entries of its trees`
#[derive(Clone, Debug)]
pub(crate) struct StateImage(Bytes);

impl StateImage {
    /// `state` must come straight from the snapshot.
    pub(crate) fn new(state: &DocumentState, genesis: ChangeHash, cut: &Cut, snapshot: &[u8]) -> Self {
        let entries = SharedEntries::new(&state.trees.merged, &state.trees.plain);
        let body = postcard::to_vec(&(state, entries)).expect("the types have no maps of unknown length");
        Self([&[VERSION], &checksum(genesis, cut, snapshot, &body)[..], &body].concat().into())
    }

    /// `None` unless the bytes are an intact image of this snapshot.
    pub(crate) fn from_stored(bytes: &Bytes, genesis: ChangeHash, cut: &Cut, snapshot: &[u8]) -> Option<Self> {
        let (sum, body) = bytes.strip_prefix(&[VERSION])?.split_first_chunk()?;
        (*sum == checksum(genesis, cut, snapshot, body)).then(|| Self(bytes.clone()))
    }

    pub(crate) const fn bytes(&self) -> &Bytes {
        &self.0
    }

    pub(crate) fn decode(&self) -> Option<DocumentState> {
        let (mut state, entries): (DocumentState, SharedEntries) = postcard::from_bytes(&self.0[BODY_AT..]).ok()?;
        entries.restore(&mut state.trees.merged, &mut state.trees.plain);
        Some(state)
    }
}

fn checksum(genesis: ChangeHash, cut: &Cut, snapshot: &[u8], body: &[u8]) -> [u8; CHECKSUM_BYTES] {
    let mut hasher = blake3::Hasher::new_keyed(&genesis.0);
    for kept in cut.kept() {
        hasher.update(&kept.hash.0);
    }
    hasher.update(blake3::hash(snapshot).as_bytes()).update(blake3::hash(body).as_bytes());
    hasher.finalize().as_bytes().first_chunk().copied().unwrap_or_default()
}
