//! The empty change from which all changes of a document descend. It is derived from the id, and never stored.

use blake3::hazmat::{ContextKey, HasherExt};

use super::encode;
use crate::documents::DocumentId;
use crate::identity::ChangeHash;

const GENESIS_ACTOR_BYTES: u8 = 16;

/// The hash of the empty first change. Its actor is a hash of the document id.
pub(crate) fn genesis(id: &DocumentId) -> ChangeHash {
    /// The number of dependencies, and the actor's length.
    const BEFORE_ACTOR: [u8; 2] = [0, GENESIS_ACTOR_BYTES];
    /// Sequence number 1, first operation 1, time 0, and no message, other actors or columns.
    const AFTER_ACTOR: [u8; 6] = [1, 1, 0, 0, 0, 0];

    encode::short_hash([&BEFORE_ACTOR, &genesis_actor(id), &AFTER_ACTOR])
}

pub(crate) fn genesis_actor(id: &DocumentId) -> [u8; GENESIS_ACTOR_BYTES as usize] {
    /// What BLAKE3 derives from the context "knot 2026 automerge genesis, layout 1".
    const LAYOUT: ContextKey = [
        0x60, 0xfa, 0x76, 0x7d, 0x96, 0x50, 0x96, 0xcd, 0x69, 0xd2, 0x6a, 0xb4, 0xba, 0xd5, 0x77, 0x76, 0xd6, 0xe2,
        0xeb, 0xed, 0x09, 0xe5, 0xa3, 0xdf, 0x26, 0xe0, 0x57, 0x19, 0x92, 0xd0, 0x1a, 0x8c,
    ];

    let mut hasher = blake3::Hasher::new_from_context_key(&LAYOUT);
    id.hash_into(&mut hasher);
    *hasher.finalize().as_bytes().first_chunk().expect("a hash is longer")
}
