//! Encodes arbitrary changes, valid or not, for either backend.

mod history;
mod value;

use std::num::NonZeroU64;

use automerge::legacy::{Key, ObjectId, Op, OpId, OpType};
use automerge::{ActorId, Change, ExpandedChange, ScalarValue};
use bytes::Bytes;
use knot_engine::ChangeHash;
use knot_engine::documents::Actor;

pub use self::history::{ForgedHistory, actor, genesis_of, writes};
pub use self::value::value_of;
use crate::Backend;

/// A change before it is encoded. Nothing checks that its fields are consistent.
#[derive(Clone, Debug)]
pub struct Draft {
    /// The parents, in any order.
    pub deps: Vec<ChangeHash>,
    /// The claimed author.
    pub actor: Actor,
    /// Valid if it is 1, or one more than the actor's previous change.
    pub seq: u64,
    /// The counter of the first operation. Valid if it follows the last operation of the parents.
    pub start_op: u64,
    /// What the change does.
    pub content: Content,
}

/// The operations of a [`Draft`].
#[derive(Clone, Debug)]
pub enum Content {
    /// Sets top-level fields.
    Writes(Vec<(String, u64)>),
    /// Deletes the document.
    Delete,
    /// Has valid metadata but does not apply: it targets a missing object, or writes invalid JSON in a model document.
    Into(u64, Actor),
}

/// Returns `None` if the format cannot express the draft.
pub fn encode(kind: Backend, draft: &Draft) -> Option<Bytes> {
    let mut deps = draft.deps.clone();
    deps.sort_unstable();
    deps.dedup();
    match kind {
        Backend::Model => model(draft, &deps),
        Backend::Automerge => automerge(draft, &deps),
    }
}

/// An actor that is bound to no node.
pub fn unbound(random: [u8; 32]) -> Actor {
    Actor(Bytes::copy_from_slice(&random[..16]))
}

fn model(draft: &Draft, deps: &[ChangeHash]) -> Option<Bytes> {
    let deps: Vec<[u8; 32]> = deps.iter().map(|dep| dep.0).collect();
    let delete = matches!(draft.content, Content::Delete);
    let writes: Vec<(&str, Option<String>)> = match &draft.content {
        Content::Writes(writes) => writes.iter().map(|(key, value)| (&key[..], Some(value.to_string()))).collect(),
        Content::Delete => Vec::new(),
        Content::Into(..) => vec![("into", Some("{".to_owned()))],
    };
    let wall = 0_i64;
    let body = (deps, draft.actor.0.to_vec(), draft.seq, draft.start_op, wall, delete, writes);
    let mut bytes = b"knt1".to_vec();
    bytes.extend(postcard::to_vec(&body).ok()?);
    Some(bytes.into())
}

fn automerge(draft: &Draft, deps: &[ChangeHash]) -> Option<Bytes> {
    let op = |obj: ObjectId, key: &str, value: u64| Op {
        action: OpType::Put(ScalarValue::Uint(value)),
        obj,
        key: Key::Map(key.into()),
        pred: Vec::new().into(),
        insert: false,
    };
    let operations = match &draft.content {
        Content::Writes(writes) => writes.iter().map(|(key, value)| op(ObjectId::Root, key, *value)).collect(),
        Content::Delete => Vec::new(),
        Content::Into(counter, actor) => vec![op(ObjectId::Id(OpId(*counter, actor_id(actor))), "into", 0)],
    };
    let change = Change::from(ExpandedChange {
        operations,
        actor_id: actor_id(&draft.actor),
        hash: None,
        seq: draft.seq,
        start_op: NonZeroU64::new(draft.start_op)?,
        time: 0,
        message: matches!(draft.content, Content::Delete).then(|| "delete".to_owned()),
        deps: deps.iter().map(|dep| automerge::ChangeHash(dep.0)).collect(),
        extra_bytes: Vec::new(),
        author: None,
    });
    Some(Bytes::copy_from_slice(change.raw_bytes()))
}

fn actor_id(actor: &Actor) -> ActorId {
    ActorId::from(&actor.0[..])
}
