//! Reads which request an encoded change has carried out, without decoding its operations.

use super::chunk;
use super::links::Original;
use super::note::Note;
use super::receipts::Receipt;
use super::rows::Encoded;
use crate::documents::{ChangeHeader, ChangeKind, Editor, lifetime};
use crate::identity::ChangeHash;

/// The editor that a change names in its message.
pub(crate) fn editor(chunk: &[u8]) -> Option<Editor> {
    let (_lifetime, rest) = lifetime::split(chunk::message(chunk)?);
    Editor::from_message(rest)
}

/// Whether a change holds no write of a client.
pub(crate) fn is_silent(chunk: &[u8]) -> bool {
    let Some(change) = Encoded::read(chunk) else { return false };
    let Some(note) = Note::from_change(&change) else { return change.len() == 0 };
    note.is_silent(change.len().into())
}

/// The request that a change has carried out when its client sent it. A returning server's replay has none.
pub(crate) fn direct_request(chunk: &[u8]) -> Option<Receipt> {
    Requests::read(chunk)?.direct()
}

/// Finds the delete that a key record belongs to: the first delete among `changes` that its actor has made after it.
pub(crate) fn delete_after<'a>(
    key_record: &ChangeHeader,
    mut changes: impl Iterator<Item = &'a ChangeHeader>,
) -> Option<ChangeHash> {
    let is_later = |change: &ChangeHeader| change.actor == key_record.actor && change.seq > key_record.seq;
    changes.find(|change| is_later(change) && change.kind == ChangeKind::Delete).map(|delete| delete.hash)
}

/// Reads the receipt of a change that replays an edit with a base. Returns `None` for any other change.
pub(crate) fn branch_request(chunk: &[u8]) -> Option<Receipt> {
    Requests::read(chunk)?.of_branch
}

/// What the note of a change says about its request.
struct Requests {
    own: Option<Receipt>,
    /// The request of the branch change that it replays.
    of_branch: Option<Receipt>,
    is_late_replay: bool,
}

impl Requests {
    fn read(chunk: &[u8]) -> Option<Self> {
        let change = Encoded::read(chunk)?;
        let note = Note::from_change(&change)?;
        let original = Original::from_note(&note, change.first).filter(|original| original.is_of_branch());
        Some(Self {
            own: note.receipt,
            of_branch: original.map(|original| original.request),
            is_late_replay: note.replays.is_some_and(|record| !record.changes.is_empty()),
        })
    }

    fn direct(&self) -> Option<Receipt> {
        if self.is_late_replay { None } else { self.own.or(self.of_branch) }
    }
}
