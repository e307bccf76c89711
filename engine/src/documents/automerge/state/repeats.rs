//! Finds the changes that repeat a concurrent one: two attempts of one request, two replays of one late change, and two
//! moves of one value into the same array.
//!
//! Any other change needs only the values that its author saw. A repeat also depends on what the first change has
//! written, even if that was overwritten long ago: the merge removes the duplicate of a removed element, and a
//! [correction](crate::documents::automerge::corrections) compares the two. So a pruned state keeps the version after
//! each of them; see [`frontiers`](super::frontiers).
//!
//! Two insertions with one identity are removed together only if both changes have a receipt. The trees do not record
//! that, so this module does.

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};

use crate::documents::automerge::format::{CORRECTION, Digest, Id, Note, OpRole, Original};
use crate::documents::automerge::trees::narrow;
use crate::documents::lineage::KeyHash;
use crate::identity::ChangeHash;

/// The repeats since the snapshot.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(crate) struct Repeats {
    candidates: Vec<Candidate>,
    /// Their indexes in that list, by what a repeat would share with them.
    by_subject: BTreeSet<(Subject, u32)>,
    found: BTreeSet<ChangeHash>,
    /// Each change without a receipt, with a later one that has one and repeats an insertion of it.
    unpaired: BTreeSet<[ChangeHash; 2]>,
}

/// A change that another could repeat.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
struct Candidate {
    hash: ChangeHash,
    first: Id,
    has_receipt: bool,
}

/// What two changes have in common if one repeats the other.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
enum Subject {
    Request(KeyHash),
    /// An identity that the note states for a new element.
    Element(Digest),
}

impl Repeats {
    /// Records a change. `first` is its first operation, and `has_seen` tells whether its author knew an operation.
    pub(super) fn handle_change(&mut self, hash: ChangeHash, first: Id, note: &Note, has_seen: &impl Fn(Id) -> bool) {
        let index = narrow(self.candidates.len());
        let has_receipt = note.receipt.is_some();
        let mut is_candidate = false;
        for subject in subjects(note, first) {
            for (_, earlier) in self.by_subject.range((subject, 0)..(subject, index)) {
                let earlier = self.candidates[*earlier as usize];
                if has_seen(earlier.first) {
                    continue;
                }

                self.found.extend([earlier.hash, hash]);
                if matches!(subject, Subject::Element(_)) && has_receipt && !earlier.has_receipt {
                    self.unpaired.insert([earlier.hash, hash]);
                }
            }
            self.by_subject.insert((subject, index));
            is_candidate = true;
        }

        if is_candidate {
            self.candidates.push(Candidate { hash, first, has_receipt });
        }
    }

    /// Whether a change without a receipt has made this insertion, and stated this identity for it.
    pub(super) fn lacks_receipt(&self, insertion: Id, identity: Digest) -> bool {
        let subject = Subject::Element(identity);
        let indexes = self.by_subject.range((subject, 0)..=(subject, u32::MAX));
        let mut latest_first = indexes.rev().map(|(_, index)| self.candidates[*index as usize]);
        latest_first.find(|change| insertion.is_since(change.first)).is_some_and(|change| !change.has_receipt)
    }

    /// Whether a snapshot before the changes that `is_later` selects would forget a missing receipt that one of them
    /// depends on.
    pub(crate) fn forbids_cut(&self, is_later: impl Fn(&ChangeHash) -> bool) -> bool {
        self.unpaired.iter().any(|[without, with]| !is_later(without) && is_later(with))
    }

    /// The changes that repeat another, and those that they repeat.
    pub(super) const fn changes(&self) -> &BTreeSet<ChangeHash> {
        &self.found
    }

    /// Estimates the memory in use, in bytes.
    pub(super) fn weight(&self) -> usize {
        const SUBJECT_BYTES: usize = 32;
        size_of_val(&self.candidates[..]) + self.by_subject.len() * SUBJECT_BYTES
    }
}

fn subjects(note: &Note, first: Id) -> impl Iterator<Item = Subject> {
    let of_original = Original::from_note(note, first).map(|original| original.request.hashes());
    let requests = note.requests().chain(of_original).filter(|(_, edit)| *edit != CORRECTION);
    let elements = note.roles.iter().filter_map(|(_, role)| {
        if let OpRole::Identity(identity) = role { Some(Subject::Element(*identity)) } else { None }
    });
    requests.map(|(key, _)| Subject::Request(key)).chain(elements)
}
