//! Alters honest changes. A forgery has a valid checksum, and names operations that exist, so that many are accepted.

mod notes;
mod operations;

use automerge::Change;
use bytes::Bytes;

use self::notes::NoteForger;
use crate::changes;
use crate::difference::catch_panic;
use crate::note::Note;
use crate::random::Random;

/// The last but one operation of a change sets its note, and the last one deletes it.
const NOTE_OPS: usize = 2;

#[derive(Clone, Copy, Debug, PartialEq)]
pub(crate) enum Forgery {
    /// Removes the note, as if a release from before notes had written the change.
    NoNote,
    Operation,
    Note,
}

impl Forgery {
    /// Forges a change with ids from itself and from `history`. Returns `None` if that gives no new, well-formed change.
    pub(crate) fn apply(self, honest: &Bytes, history: &[Bytes], random: &mut Random) -> Option<Bytes> {
        let mut change = changes::parse(honest).decode();
        let note_index = change.operations.len().checked_sub(NOTE_OPS)?;
        let known = || history.iter().chain([honest]).flat_map(changes::operations).collect::<Vec<_>>();

        match (self, Note::from_op(&change.operations[note_index])) {
            (Self::Operation, _) => operations::alter(&mut change.operations, &known(), random),
            (Self::NoNote, Some(_)) => change.operations.truncate(note_index),
            (Self::Note, Some(note)) => {
                let forged = NoteForger { known: &known(), note_index, random }.forge(&note)?;
                change.operations[note_index].action = forged.to_action();
            }
            (Self::NoNote | Self::Note, None) => return None,
        }

        // Automerge panics on some operations that it cannot encode or decode again.
        change.hash = None;
        let forged = catch_panic(|| Bytes::copy_from_slice(Change::from(change).raw_bytes())).ok()?;
        catch_panic(|| changes::operations(&forged)).ok()?;
        (forged != honest).then_some(forged)
    }
}
