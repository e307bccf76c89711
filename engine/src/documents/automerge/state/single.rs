//! What one change shows without its document. An import or a repair that brings many new documents then builds no
//! state for them.

use bytes::Bytes;

use crate::documents::DOCUMENT_BYTES_MAX;
use crate::documents::automerge::format::{DELETE_MESSAGE, Encoded, Id, Note, SEQ, START_OP, note};
use crate::documents::automerge::read::Shown;
use crate::documents::automerge::trees::{Flag, TreePair, TreeSteps};

/// Whether the change is neither a replay, nor overwrites values without a valid note.
pub(crate) fn is_ordinary(chunk: &[u8]) -> bool {
    let Some(change) = Encoded::read(chunk) else { return false };

    // A note ends with a delete, which has a predecessor.
    !change.has_predecessors() || Note::from_change(&change).is_some_and(|note| note.replays.is_none())
}

/// Whether the changes have notes, and take less time to apply than to pass to another thread.
pub(super) fn are_small_edits(chunks: &[Bytes]) -> bool {
    const BYTES_MAX: usize = 16 << 10;
    const OPS_MAX: u32 = 400;

    let ops = |chunk: &Bytes| {
        let change = Encoded::read(chunk).filter(|change| change.len() <= OPS_MAX)?;
        change.closing_text()?.starts_with(note::EMPTY).then(|| change.len())
    };
    chunks.iter().map(Bytes::len).sum::<usize>() <= BYTES_MAX
        && chunks.iter().map(ops).sum::<Option<u32>>().is_some_and(|ops| ops <= OPS_MAX)
}

/// The JSON of the document that consists of this change, if that is valid and has no conflict. It must follow the
/// genesis, which is not checked.
pub(crate) fn first_json(chunk: &[u8]) -> Option<Vec<u8>> {
    let encoded = Encoded::read(chunk)?;
    // A first change has one dependency, and the initial sequence number and operation counter.
    let is_first = (encoded.deps, encoded.seq, u64::from(encoded.first.counter)) == (1, SEQ, START_OP);
    if !is_first || encoded.refers_to_others() || encoded.message == DELETE_MESSAGE {
        return None;
    }

    let mut trees = TreePair::default();
    let mut change = TreeSteps::from_rows(&encoded, &mut trees.pool)?;
    let note = change.take_note(&mut trees.pool).ok()?.unwrap_or_default();
    if note.replays.is_some() {
        return None;
    }

    trees.pool.add_ids(encoded.first, encoded.len());
    let root = trees.prepare(Id::ROOT);
    trees.apply_creation(&change, Some(&note), root)?;
    if trees.merged.has(root, Flag::Contested) || trees.merged.size_max(&[root]).bytes > DOCUMENT_BYTES_MAX {
        return None;
    }
    Some(Shown::new(trees.merged(), &[root]).json())
}
