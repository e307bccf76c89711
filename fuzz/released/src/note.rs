//! The released format of notes, in types of our own. `engine/src/documents/automerge/format/note.rs` explains their meaning.
//!
//! Postcard encodes no names, so the order of fields and variants is the format.

use std::fmt;

use automerge::ScalarValue;
use automerge::legacy::{ElementId, Key, ObjectId, Op, OpId, OpType};
use data_encoding::BASE64_NOPAD;
use serde::{Deserialize, Serialize};

use crate::changes::Author;

const PREFIX: &str = "k1";

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub(crate) struct Note {
    pub(crate) recreates: bool,
    pub(crate) ignores_preds: bool,
    pub(crate) overwrites: Vec<Id>,
    /// Each role with the index of its operation.
    pub(crate) roles: Vec<(usize, Role)>,
    /// The hashes of the idempotency key and of the edit.
    pub(crate) receipt: Option<([u8; 12], [u8; 4])>,
    /// The histories have no replays, so this is always `None`.
    replays: Option<()>,
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub(crate) enum Role {
    Put(Target),
    Copy(Vec<Id>),
    Increment { counter: Id, by: i64 },
    Move { insertions: Vec<Id>, supersedes: Vec<Id>, to: Target },
    Shows(Id),
    Follows(u32),
    Identity([u8; 8]),
    Loses,
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub(crate) struct Target {
    pub(crate) container: Id,
    pub(crate) key: TargetKey,
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub(crate) enum TargetKey {
    Field(String),
    Element(Id),
    After(Option<Id>),
}

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) struct Id {
    counter: u64,
    author: Author,
}

impl Note {
    /// Decodes the note that an operation sets, if any. Panics if these types no longer match the engine's.
    pub(crate) fn from_op(op: &Op) -> Option<Self> {
        let OpType::Put(ScalarValue::Str(text)) = &op.action else { return None };
        let packed = BASE64_NOPAD.decode(text.strip_prefix(PREFIX)?.as_bytes()).expect("a note is Base64");
        if packed.is_empty() {
            return Some(Self::default());
        }

        let bytes = lz4_flex::block::decompress_size_prepended(&packed).expect("a note is compressed");
        let (note, rest) = postcard::take_from_bytes(&bytes).expect("a note has the released format");
        assert!(rest.is_empty(), "a note has no further fields");
        Some(note)
    }

    pub(crate) fn to_action(&self) -> OpType {
        let bytes = postcard::to_vec(self).expect("all lengths are known");
        OpType::Put(format!("{PREFIX}{}", BASE64_NOPAD.encode(&lz4_flex::block::compress_prepend_size(&bytes))).into())
    }
}

impl Target {
    pub(crate) fn from_op(op: &Op) -> Self {
        let container = match &op.obj {
            ObjectId::Root => Id::ROOT,
            ObjectId::Id(id) => id.into(),
        };
        let key = match &op.key {
            Key::Map(name) => TargetKey::Field(name.to_string()),
            Key::Seq(ElementId::Head) => TargetKey::After(None),
            Key::Seq(ElementId::Id(id)) if op.insert => TargetKey::After(Some(id.into())),
            Key::Seq(ElementId::Id(id)) => TargetKey::Element(id.into()),
        };
        Self { container, key }
    }

    /// The field or element that the operation `id` has written at this target.
    pub(crate) fn written_by(self, id: Id) -> Self {
        if matches!(self.key, TargetKey::After(_)) { Self { key: TargetKey::Element(id), ..self } } else { self }
    }
}

impl Id {
    pub(crate) const ROOT: Self = Self { counter: 0, author: [0; _] };
}

impl From<&OpId> for Id {
    fn from(OpId(counter, actor): &OpId) -> Self {
        Self { counter: *counter, author: actor.to_bytes().try_into().expect("every actor is a replica") }
    }
}

/// Shows `counter@replica`.
impl fmt::Debug for Id {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if *self == Self::ROOT { write!(f, "root") } else { write!(f, "{}@{}", self.counter, self.author[0] - 1) }
    }
}
