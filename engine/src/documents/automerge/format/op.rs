//! Operations, and their conversion from the changes of the Automerge library.
//!
//! Each operation sets, deletes or increments one field or element of a container, which is a map or a list. It names
//! the container, and a place in a list, by the id of the operation that created it, so concurrent edits do not shift
//! them. It also names its predecessors (`preds`), which is Automerge's word for the operations whose values it
//! replaces, removes or increments.

use std::sync::Arc;

use automerge::legacy::{self, ElementId, Key, ObjectId, OpId, OpType};
use automerge::{ExpandedChange, ObjType, ScalarValue};
use serde::{Deserialize, Serialize};

use crate::documents::ACTOR_BYTES;
use crate::identity::NodeId;

/// An [`Actor`](crate::documents::Actor) that is cheap to copy.
pub(crate) type Author = [u8; ACTOR_BYTES];

/// Names an operation, and the value or position that it created. An id is greater than all ids that its author had
/// seen.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) struct Id {
    pub(crate) counter: u32,
    pub(crate) author: Author,
}

/// One operation of a change.
#[derive(Clone, Debug)]
pub(crate) struct Op {
    pub(crate) id: Id,
    pub(crate) target: Target,
    pub(crate) action: OpAction,
    /// Automerge's predecessors: the values that this operation replaces, removes or increments.
    pub(crate) preds: Vec<Id>,
}

/// Where an operation writes.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Target {
    pub(crate) container: Id,
    pub(crate) key: OpKey,
}

/// A location within a map or a list.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum OpKey {
    Field(Arc<str>),
    /// The element that this operation inserted.
    Element(Id),
    /// A new element after this position, or at the start.
    After(Option<Id>),
}

#[derive(Clone, Debug)]
pub(crate) enum OpAction {
    Set(Atom),
    Delete,
    Increment(i64),
}

/// The value of one operation. A map or list starts empty.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub(crate) enum Atom {
    Null,
    Bool(bool),
    Integer(i64),
    Unsigned(u64),
    Float(f64),
    Text(Arc<str>),
    Counter(i64),
    Map,
    List,
}

impl Id {
    /// The top-level map.
    pub(crate) const ROOT: Self = Self { counter: 0, author: [0; ACTOR_BYTES] };

    /// The author's node id in hexadecimal.
    pub(crate) fn node(&self) -> String {
        self.author.first_chunk().map(|node| NodeId(*node).to_string()).unwrap_or_default()
    }

    /// Whether this is the operation `first`, or a later one of the same author.
    pub(crate) fn is_since(self, first: Self) -> bool {
        self.author == first.author && self.counter >= first.counter
    }

    /// The id of a later operation in the same change.
    pub(crate) fn plus(self, operations: u32) -> Option<Self> {
        Some(Self { counter: self.counter.checked_add(operations)?, author: self.author })
    }

    fn decode(OpId(counter, actor): &OpId) -> Option<Self> {
        let counter = u32::try_from(*counter).ok().filter(|counter| *counter > 0)?;
        Some(Self { counter, author: author(actor.to_bytes())? })
    }
}

/// Converts an actor, unless it is too long. Pads the shorter actors that only snapshots use.
pub(crate) fn author(actor: &[u8]) -> Option<Author> {
    let mut author = [0; ACTOR_BYTES];
    author.get_mut(..actor.len())?.copy_from_slice(actor);
    Some(author)
}

impl Target {
    pub(crate) fn field(container: Id, key: &Arc<str>) -> Self {
        Self { container, key: OpKey::Field(Arc::clone(key)) }
    }

    /// Where a change puts operations that it deletes again, so that no Automerge reader shows them.
    pub(crate) fn scratch() -> Self {
        Self::field(Id::ROOT, &Arc::from(""))
    }

    /// The field or element that an operation with this target has written.
    pub(crate) fn written_by(self, id: Id) -> Self {
        if matches!(self.key, OpKey::After(_)) { Self { key: OpKey::Element(id), ..self } } else { self }
    }

    /// The operations that the target names. The root is none.
    pub(crate) fn references(&self) -> impl Iterator<Item = Id> + use<> {
        let position = match self.key {
            OpKey::Element(id) | OpKey::After(Some(id)) => Some(id),
            OpKey::Field(_) | OpKey::After(None) => None,
        };
        let container = if self.container == Id::ROOT { None } else { Some(self.container) };
        container.into_iter().chain(position)
    }
}

impl Op {
    /// Converts a change's operations. Returns `None` if it uses something that knot never writes.
    pub(crate) fn decode_all(change: &ExpandedChange) -> Option<Vec<Self>> {
        let author = author(change.actor_id.to_bytes())?;
        let counters = change.start_op.get()..;
        let decode = |(op, counter)| Self::decode(op, Id { counter: u32::try_from(counter).ok()?, author });
        change.operations.iter().zip(counters).map(decode).collect()
    }

    fn decode(op: &legacy::Op, id: Id) -> Option<Self> {
        let container = match &op.obj {
            ObjectId::Root => Id::ROOT,
            ObjectId::Id(container) => Id::decode(container)?,
        };
        let key = match (&op.key, op.insert) {
            (Key::Map(key), false) => OpKey::Field(key.as_str().into()),
            (Key::Seq(ElementId::Id(element)), false) => OpKey::Element(Id::decode(element)?),
            (Key::Seq(ElementId::Id(position)), true) => OpKey::After(Some(Id::decode(position)?)),
            (Key::Seq(ElementId::Head), true) => OpKey::After(None),
            (Key::Map(_), true) | (Key::Seq(ElementId::Head), false) => return None,
        };

        let action = match &op.action {
            OpType::Make(ObjType::Map) => OpAction::Set(Atom::Map),
            OpType::Make(ObjType::List) => OpAction::Set(Atom::List),
            OpType::Put(scalar) => OpAction::Set(Atom::decode(scalar)?),
            OpType::Delete => OpAction::Delete,
            OpType::Increment(by) => OpAction::Increment(*by),
            OpType::Make(ObjType::Text | ObjType::Table) | OpType::MarkBegin(_) | OpType::MarkEnd(_) => return None,
        };

        let preds = op.pred.iter().map(Id::decode).collect::<Option<_>>()?;
        Some(Self { id, target: Target { container, key }, action, preds })
    }

    /// The ids that this operation refers to.
    pub(crate) fn references(&self) -> impl Iterator<Item = Id> {
        self.target.references().chain(self.preds.iter().copied())
    }
}

impl Atom {
    fn decode(scalar: &ScalarValue) -> Option<Self> {
        Some(match scalar {
            ScalarValue::Null => Self::Null,
            ScalarValue::Boolean(yes) => Self::Bool(*yes),
            ScalarValue::Int(number) => Self::Integer(*number),
            ScalarValue::Uint(number) => i64::try_from(*number).map_or(Self::Unsigned(*number), Self::Integer),
            ScalarValue::F64(number) => Self::Float(*number),
            ScalarValue::Str(text) => Self::Text(text.as_str().into()),
            ScalarValue::Counter(counter) => Self::Counter(i64::from(counter)),
            ScalarValue::Bytes(_) | ScalarValue::Timestamp(_) | ScalarValue::Unknown { .. } => return None,
        })
    }
}
