//! Stores a branch change in the log, and reads it back.
//!
//! Earlier releases accept no bytes in a change, and no new field in its note. So the branch change is the text of an
//! operation in the scratch field, the last before the note. It has one of two forms:
//!
//! | The branch change | The replay's text | Further changes |
//! |---|---|---|
//! | fits into its replay | `kb1` and the change | none |
//! | does not fit | `kb2` and its hash | silent ones, each with `kb2`, the hash and the next part of the change |
//!
//! All that follows the prefix is Base64. The same actor writes the replay and then its parts. Release 0.1.3 reads only
//! the first form, but both leave the same value in every release.

use bytes::Bytes;
use data_encoding::BASE64_NOPAD;

use crate::documents::automerge::document::AutomergeDocument;
use crate::documents::automerge::format::{chunk, links};
use crate::documents::automerge::trees::{Datum, Pool, StepAction, TreeSteps};
use crate::documents::{Authored, CHANGE_BYTES_MAX, CHANGE_OPS_MAX, Document};
use crate::identity::ChangeHash;
use crate::knob;

const WHOLE_PREFIX: &str = "kb1";
const PART_PREFIX: &str = "kb2";
/// Base64 adds a third, which leaves room for the rest of a change.
const PART_BYTES: usize = 640 << 10;

/// A branch change or a part of it, as one change of the log carries it.
pub(super) struct CarriedPart {
    /// The hash of the branch change.
    pub(super) hash: ChangeHash,
    bytes: Vec<u8>,
}

impl CarriedPart {
    pub(super) fn read(carrier: &[u8]) -> Option<Self> {
        let mut pool = Pool::default();
        let mut change = TreeSteps::decode(carrier, &mut pool).ok()?;
        change.take_note(&mut pool).ok()?;
        let [.., sets_text, _clears_scratch_field] = change.steps[..] else { return None };
        let StepAction::Set(Datum::Text(text)) = sets_text.action else { return None };

        let (prefix, encoded) = pool.text(text).split_at_checked(WHOLE_PREFIX.len())?;
        let decode = || BASE64_NOPAD.decode(encoded.as_bytes()).ok();
        match prefix {
            WHOLE_PREFIX => decode().map(|bytes| Self { hash: chunk::hash(&bytes), bytes }),
            PART_PREFIX => {
                let decoded = decode()?;
                let (hash, bytes) = decoded.split_first_chunk()?;
                Some(Self { hash: ChangeHash(*hash), bytes: bytes.to_vec() })
            }
            _ => None,
        }
    }
}

/// The text for a replay that has room for its branch change.
pub(super) fn whole_text(change: &Authored) -> String {
    format!("{WHOLE_PREFIX}{}", BASE64_NOPAD.encode(&change.chunk))
}

/// The text for a replay without that room, and those for the changes after it.
pub(super) fn texts_of_parts(change: &Authored) -> (String, Vec<String>) {
    let text = |part: &[u8]| format!("{PART_PREFIX}{}", BASE64_NOPAD.encode(&[&change.header.hash.0, part].concat()));
    (text(&[]), change.chunk.chunks(knob!("carried_part_bytes", PART_BYTES)).map(text).collect())
}

/// Joins what consecutive changes of one actor carry of the branch change with this hash. A leaf can forge a branch
/// change, so the result needs a trial.
pub(crate) fn join(hash: ChangeHash, carriers: impl Iterator<Item = Bytes>) -> Option<Authored> {
    let mut bytes = Vec::new();
    for carrier in carriers {
        bytes.extend(CarriedPart::read(&carrier)?.bytes);
        if bytes.len() >= chunk::length(&bytes).unwrap_or(usize::MAX).min(CHANGE_BYTES_MAX) {
            break;
        }
    }

    let chunk = Bytes::from(bytes);
    let header = AutomergeDocument::header(&chunk).ok()?;
    let is_plausible = header.hash == hash && header.ops <= CHANGE_OPS_MAX && links::is_branch_actor(&header.actor.0);
    is_plausible.then_some(Authored { chunk, header })
}
