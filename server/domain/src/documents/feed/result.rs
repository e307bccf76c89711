//! What a feed with `where` knows about the documents that its reader holds.
//!
//! A reader must hear when a document that it holds stops matching. It need not hear of the others, and a busy
//! collection has many of those. The feed therefore stays silent only where it is sure that the reader lacks a
//! document.

use std::collections::BTreeSet;

use knot_engine::documents::DocumentId;

/// The most documents that a feed remembers. They take about 350 kB, including the dispatcher's lists of them.
const KNOWN_MAX: usize = 4_096;

/// A hash of a document's id.
pub(super) type Fingerprint = [u8; 16];

#[derive(Debug)]
pub(super) enum HeldResult {
    /// The reader began empty, and holds these documents.
    Exactly(BTreeSet<Fingerprint>),
    /// The reader has resumed, or holds too many to remember. It may hold any document except these.
    AnyExcept(BTreeSet<Fingerprint>),
}

impl HeldResult {
    pub(super) const EMPTY: Self = Self::Exactly(BTreeSet::new());
    pub(super) const UNKNOWN: Self = Self::AnyExcept(BTreeSet::new());

    pub(super) const fn is_exact(&self) -> bool {
        matches!(self, Self::Exactly(_))
    }

    /// Notes that the reader now holds the document.
    pub(super) fn insert(&mut self, id: &DocumentId) {
        match self {
            Self::Exactly(held) if held.len() == KNOWN_MAX && !held.contains(&fingerprint(id)) => *self = Self::UNKNOWN,
            Self::Exactly(held) => drop(held.insert(fingerprint(id))),
            Self::AnyExcept(lacked) if lacked.is_empty() => {}
            Self::AnyExcept(lacked) => drop(lacked.remove(&fingerprint(id))),
        }
    }

    /// Notes that the reader no longer holds the document. Returns whether it may have held it.
    pub(super) fn remove(&mut self, id: &DocumentId) -> bool {
        match self {
            Self::Exactly(held) => held.remove(&fingerprint(id)),
            Self::AnyExcept(lacked) => {
                // Forgetting is safe: the reader at most gets a `leave` for a document that it lacks.
                if lacked.len() == KNOWN_MAX {
                    lacked.clear();
                }
                lacked.insert(fingerprint(id))
            }
        }
    }
}

pub(super) fn fingerprint(id: &DocumentId) -> Fingerprint {
    let name = format!("{}\0{}\0{}", id.scope(), id.collection(), id.key());
    *blake3::hash(name.as_bytes()).as_bytes().first_chunk().expect("a hash is longer than a fingerprint")
}

#[cfg(test)]
mod tests {
    use knot_engine::Random;
    use knot_engine::documents::Scope;

    use super::*;

    #[test]
    fn a_held_document_is_never_taken_for_absent_and_memory_stays_bounded() {
        let (mut random, mut result, mut held) = (Random::new(&[1; 32], "held"), HeldResult::EMPTY, BTreeSet::new());
        for _ in 0..60_000 {
            let number = random.below(3 * KNOWN_MAX as u64);
            let id = DocumentId::new(Scope::Global, "notes", &number.to_string()).unwrap();
            if random.below(2) == 0 {
                held.insert(number);
                result.insert(&id);
            } else {
                let (was_held, is_exact) = (held.remove(&number), result.is_exact());
                let is_reported = result.remove(&id);
                assert!(if is_exact { is_reported == was_held } else { is_reported || !was_held });
            }
            let (HeldResult::Exactly(known) | HeldResult::AnyExcept(known)) = &result;
            assert!(known.len() <= KNOWN_MAX);
        }
        assert!(matches!(result, HeldResult::AnyExcept(_)));
    }
}
