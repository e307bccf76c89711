//! The note in which a change records what its author meant.
//!
//! Automerge has no move, and no way to say "this is a new document". Release 0.1.0 would quarantine an operation that
//! it does not know, and must keep reading the right value. So a change holds ordinary operations, which give an
//! Automerge reader the new value, and a note that says what each of them means where that differs.
//!
//! For example, moving `x` to the end of `[x, y]` writes this:
//!
//! | Operation, as the plain tree applies it | The note | Effect in the merged tree |
//! |---|---|---|
//! | insert `x` after `y` | the roles `Copy` and `Move` | The stored `x` gets a new position. |
//! | delete the first `x` | `ignores_preds` | None. |
//!
//! `Copy` says that the inserted value only stands in for `x` in the plain tree. `ignores_preds` says that the delete
//! removes nothing from the merged tree. [`OpRole`] lists all roles.
//!
//! The note is a string that the last but one operation sets in the scratch field, and that the last one deletes.

use data_encoding::BASE64_NOPAD;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use super::identity::Digest;
use super::op::{Atom, Id, Op, OpAction, Target};
use super::receipts::{CORRECTION, Receipt};
use super::rows::Encoded;
use crate::documents::lineage::{EditHash, KeyHash, ReplayRecord};

/// Starts every note, and is the whole of an empty one. A reader ignores notes of other versions.
pub(crate) const EMPTY: &str = "k1";
/// The operations that carry a note.
pub(crate) const OPS: usize = 2;
/// A note has a few ids for each operation.
const UNPACKED_BYTES_MAX: usize = 32 << 20;
/// LZ4 cannot compress further.
const COMPRESSION_MAX: usize = 255;

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub(crate) struct Note {
    /// The document was deleted, and the change creates it again.
    pub(crate) recreates: bool,
    /// An operation overwrites its predecessors in the plain tree. If this is set, they stay in
    /// the merged tree, unless they are in `overwrites`.
    pub(crate) ignores_preds: bool,
    /// The merged values that the change overwrites, besides the predecessors of its operations.
    pub(crate) overwrites: Vec<Id>,
    /// Each role with the index of its operation, in ascending order. An operation can have several.
    pub(crate) roles: Vec<(u32, OpRole)>,
    /// Identifies the request, if it had an idempotency key.
    pub(crate) receipt: Option<Receipt>,
    /// The late changes that this change replays.
    pub(crate) replays: Option<ReplayRecord>,
}

/// An operation means what it means in Automerge, unless it has one of the first three roles.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub(crate) enum OpRole {
    /// The merged tree stores the value at this target. For example, the operation writes into the copy of a moved
    /// object, and this target lies in the moved object itself.
    Put(Target),
    /// The value exists only in the plain tree, where it stands for these merged values, the winner first.
    Copy(Vec<Id>),
    /// The operation adds to this merged counter.
    Increment { counter: Id, by: i64 },
    /// Moves the element that `insertions` have created to `to`. The operation's id names the new position, which
    /// replaces those of the earlier moves in `supersedes`.
    Move { insertions: Vec<Id>, supersedes: Vec<Id>, to: Target },
    /// Like `Copy`, for a list position: the inserted one stands for this position of the merged tree.
    Shows(Id),
    /// The inserted element's identity is the hash of its left neighbour's identity, its value and this number: see
    /// [`Digest::following`]. The author raises the number until the identity is unique in the list.
    Follows(u32),
    /// The inserted element has this identity.
    Identity(Digest),
    /// The value never shows, and is only a rival. This preserves a conflict that release 0.1.0 has found, or that a
    /// merge of a late change would have had.
    Loses,
}

/// A change carries a note that cannot be read.
#[derive(Clone, Copy, Debug)]
pub(crate) struct UnreadableNote;

impl Note {
    /// Parses a note. Returns `None` if the text is no note of this version.
    pub(crate) fn read(text: &str) -> Option<Result<Self, UnreadableNote>> {
        let packed = text.strip_prefix(EMPTY)?;
        Some(if packed.is_empty() {
            Ok(Self::default())
        } else {
            unpack(packed, UNPACKED_BYTES_MAX).ok_or(UnreadableNote)
        })
    }

    /// Reads the note of a change without decoding its operations.
    pub(crate) fn from_change(change: &Encoded<'_>) -> Option<Self> {
        Self::read(change.closing_text()?)?.ok()
    }

    /// The hashes of each request of which the change is an attempt: that of its receipt, and then those that it
    /// replays.
    pub(crate) fn requests(&self) -> impl Iterator<Item = (KeyHash, EditHash)> {
        let replayed = self.replays.iter().flat_map(|record| &record.keys).copied();
        self.receipt.map(Receipt::hashes).into_iter().chain(replayed)
    }

    /// Whether the change, which has this many operations, holds no write of a client: it is a correction, or it only
    /// records an idempotency key.
    pub(crate) fn is_silent(&self, ops: u64) -> bool {
        self.requests().any(|(_, edit)| edit == CORRECTION) || self.only_records_key(ops)
    }

    fn only_records_key(&self, ops: u64) -> bool {
        let key_record = Self { receipt: self.receipt, replays: Some(ReplayRecord::default()), ..Self::default() };
        ops == OPS as u64 && self.receipt.is_some() && *self == key_record
    }

    /// The operations that carry this note from `id` on. They also delete the `scratch` operations.
    pub(crate) fn ops(&self, id: Id, mut scratch: Vec<Id>) -> [Op; OPS] {
        let text = if *self == Self::default() { EMPTY.to_owned() } else { format!("{EMPTY}{}", pack(self)) };
        scratch.push(id);
        let next = Id { counter: id.counter + 1, ..id };
        [
            Op { id, target: Target::scratch(), action: OpAction::Set(Atom::Text(text.into())), preds: Vec::new() },
            Op { id: next, target: Target::scratch(), action: OpAction::Delete, preds: scratch },
        ]
    }

    /// Whether the change inserts elements that are removed together with those of its other attempts.
    pub(crate) fn pairs_elements(&self) -> bool {
        self.receipt.is_some() && self.roles.iter().any(|(_, role)| matches!(role, OpRole::Identity(_)))
    }

    /// Whether the change writes a value that is only a rival.
    pub(crate) fn writes_rivals(&self) -> bool {
        self.roles.iter().any(|(_, role)| *role == OpRole::Loses)
    }

    /// Whether the roles are in order, and each belongs to one of this many operations.
    pub(crate) fn are_roles_in_place(&self, ops: usize) -> bool {
        let indices = self.roles.iter().map(|(index, _)| *index as usize);
        indices.clone().is_sorted() && indices.max().is_none_or(|last| last < ops)
    }

    /// Removes the selected ids wherever the note only mentions an operation, and needs no effect of it.
    pub(crate) fn remove_mentions(&mut self, is_selected: impl Fn(Id) -> bool) {
        self.roles.retain(|(_, role)| !matches!(role, OpRole::Shows(position) if is_selected(*position)));
        for (_, role) in &mut self.roles {
            if let OpRole::Copy(values) = role {
                values.retain(|id| !is_selected(*id));
            } else if let OpRole::Move { insertions, .. } = role {
                let needed = insertions.first().copied();
                insertions.retain(|id| Some(*id) == needed || !is_selected(*id));
            }
        }
    }

    /// The ids of all operations that the note names.
    pub(crate) fn references(&self) -> impl Iterator<Item = Id> {
        self.overwrites.iter().copied().chain(self.roles.iter().flat_map(|(_, role)| role.references()))
    }
}

impl OpRole {
    pub(crate) const fn replaces_meaning(&self) -> bool {
        matches!(self, Self::Put(_) | Self::Copy(_) | Self::Increment { .. })
    }

    fn references(&self) -> Vec<Id> {
        match self {
            Self::Put(target) => target.references().collect(),
            Self::Copy(values) => values.clone(),
            Self::Increment { counter: id, .. } | Self::Shows(id) => vec![*id],
            Self::Move { insertions, supersedes, to } => {
                insertions.iter().chain(supersedes).copied().chain(to.references()).collect()
            }
            Self::Follows(_) | Self::Identity(_) | Self::Loses => Vec::new(),
        }
    }
}

/// Encodes a value as text, which is all that release 0.1.0 accepts. Compression removes the repeated authors of ids.
pub(crate) fn pack(value: &impl Serialize) -> String {
    let bytes = postcard::to_vec(value).expect("the types have no maps of unknown length");
    BASE64_NOPAD.encode(&lz4_flex::block::compress_prepend_size(&bytes))
}

/// Reverts [`pack`] for untrusted text, and checks the declared size before it allocates.
pub(crate) fn unpack<T: DeserializeOwned>(text: &str, bytes_max: usize) -> Option<T> {
    let packed = BASE64_NOPAD.decode(text.as_bytes()).ok()?;
    let (size, block) = lz4_flex::block::uncompressed_size(&packed).ok()?;
    if size > bytes_max || size > block.len().saturating_mul(COMPRESSION_MAX) {
        return None;
    }

    let bytes = lz4_flex::block::decompress(block, size).ok()?;
    let (value, trailing) = postcard::take_from_bytes::<T>(&bytes).ok()?;
    trailing.is_empty().then_some(value)
}
