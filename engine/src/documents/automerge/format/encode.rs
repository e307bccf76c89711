//! Encodes changes, in the [format of Automerge](https://automerge.org/automerge-binary-format-spec/).
//!
//! The library's encoder allocates several times for each operation. Tests check that the bytes equal those of
//! Automerge 0.12.
//!
//! [`Operations`] holds the encoded operations, and an [`Envelope`] the metadata around them. A chunk lists its actors
//! once, in a table, and its operations name them by their index in it.

mod columns;
mod creation;

use std::collections::BTreeSet;

use bytes::Bytes;
use smallvec::SmallVec;

use self::columns::{EncodedColumns, OpTable, prefixed, signed, unsigned};
pub(crate) use self::creation::FirstEnvelope;
use super::chunk::{
    CHANGE_NAME_BYTES_MAX, CHANGE_PREDECESSORS_MAX, CHECKSUM_BYTES, CHUNK_CHANGE, DELETE_MESSAGE, MAGIC, hash, sha256,
};
use super::op::{Author, Id, Op, OpKey};
use super::rows::{Reference, RowKey};
use crate::documents::gate::OPERATION_COUNTER_MAX;
use crate::documents::{
    Actor, Authored, CHANGE_BYTES_MAX, CHANGE_DEPS_MAX, CHANGE_OPS_MAX, ChangeHeader, ChangeKind, EditRefused,
};
use crate::identity::ChangeHash;
use crate::time::Wall;

/// The first operation counter of a document's first change.
pub(crate) const START_OP: u64 = 1;
/// The sequence number of a document's first change.
pub(crate) const SEQ: u64 = 1;
/// The author's index in the actor table.
const AUTHOR: u32 = 0;
/// Capacity hints.
const PRELUDE_BYTES: usize = 256;
const CHUNK_HEADER_BYTES: usize = 16;

/// The encoded operations of one change. The default is none.
#[derive(Clone, Debug, Default)]
pub(crate) struct Operations {
    count: u64,
    /// The actor table without the author, ascending.
    others: Vec<Author>,
    columns: EncodedColumns,
    /// The operations exceed [`CHANGE_PREDECESSORS_MAX`] or [`CHANGE_NAME_BYTES_MAX`].
    is_excessive: bool,
}

/// The fields of a change other than its operations.
#[derive(Debug)]
pub(crate) struct Envelope<'a> {
    /// The dependencies, in ascending order.
    pub(crate) deps: Vec<ChangeHash>,
    pub(crate) actor: &'a Actor,
    pub(crate) seq: u64,
    pub(crate) start_op: u64,
    pub(crate) wall: Wall,
    pub(crate) message: &'a str,
}

impl Operations {
    /// The operations must be consecutive. `own` are the names under which they refer to the change's author.
    pub(crate) fn from_ops<'a>(ops: impl Iterator<Item = &'a Op> + Clone, own: &[Author]) -> Self {
        let others = other_authors(ops.clone(), own);
        let reference = |id: Id| {
            let index = others.binary_search(&id.author).ok().and_then(|at| u32::try_from(at + 1).ok());
            Reference { actor: index.unwrap_or(AUTHOR), counter: id.counter }
        };

        let mut table = OpTable::with_capacity(ops.size_hint().0);
        let mut name_bytes = 0;
        let mut sorted_preds: Vec<Id> = Vec::new();
        for Op { target, action, preds, .. } in ops {
            let key = match &target.key {
                OpKey::Field(key) => RowKey::Field(key),
                OpKey::Element(element) => RowKey::Element(reference(*element)),
                OpKey::After(position) => RowKey::After(position.map(reference)),
            };
            if let RowKey::Field(name) = key {
                name_bytes += name.len() as u64;
            }
            let container = if target.container == Id::ROOT { None } else { Some(reference(target.container)) };
            table.push(container, key, action.borrowed());

            sorted_preds.clone_from(preds);
            sorted_preds.sort_unstable();
            for pred in &sorted_preds {
                table.push_predecessor(reference(*pred));
            }
        }

        let is_excessive = table.predecessors() as u64 > CHANGE_PREDECESSORS_MAX || name_bytes > CHANGE_NAME_BYTES_MAX;
        Self { count: table.len() as u64, columns: EncodedColumns::from_table(&table), others, is_excessive }
    }

    pub(crate) const fn is_empty(&self) -> bool {
        self.count == 0
    }
}

impl Envelope<'_> {
    /// Returns the change, unless peers would refuse it for its size.
    pub(crate) fn encode_checked(self, operations: &Operations) -> Result<Authored, EditRefused> {
        let Operations { count: ops, others, columns, is_excessive } = operations;
        let fits = *ops <= CHANGE_OPS_MAX
            && self.deps.len() <= CHANGE_DEPS_MAX
            && self.start_op + ops <= OPERATION_COUNTER_MAX
            && columns.bytes() <= CHANGE_BYTES_MAX
            && !is_excessive;
        if !fits {
            return Err(EditRefused::TooLarge);
        }

        let (chunk, hash) = self.encode(operations);
        if chunk.len() > CHANGE_BYTES_MAX {
            return Err(EditRefused::TooLarge);
        }

        let Self { deps, actor, seq, start_op, wall, message } = self;
        let kind = if *ops == 0 && message == DELETE_MESSAGE { ChangeKind::Delete } else { ChangeKind::Edit };
        let refers_to = others.iter().map(|other| Actor(Bytes::copy_from_slice(other))).collect();
        let header = ChangeHeader { hash, deps, actor: actor.clone(), seq, start_op, ops: *ops, wall, kind, refers_to };
        Ok(Authored { chunk: chunk.into(), header })
    }

    /// Returns the chunk and its hash, without checking any limit.
    pub(crate) fn encode(&self, Operations { others, columns, .. }: &Operations) -> (Vec<u8>, ChangeHash) {
        let mut body = Vec::with_capacity(PRELUDE_BYTES + columns.bytes());
        unsigned(&mut body, self.deps.len() as u64);
        for dep in &self.deps {
            body.extend(dep.0);
        }

        prefixed(&mut body, &self.actor.0);
        unsigned(&mut body, self.seq);
        unsigned(&mut body, self.start_op);
        signed(&mut body, self.wall.0);
        prefixed(&mut body, self.message.as_bytes());

        unsigned(&mut body, others.len() as u64);
        for other in others {
            prefixed(&mut body, other);
        }
        columns.write(&mut body);

        let mut chunk = Vec::with_capacity(CHUNK_HEADER_BYTES + body.len());
        let hash = append_chunk(&mut chunk, &[&body]);
        (chunk, hash)
    }
}

/// The authors that the operations refer to, in ascending order and without those in `own`.
fn other_authors<'a>(ops: impl Iterator<Item = &'a Op>, own: &[Author]) -> Vec<Author> {
    let mut others = BTreeSet::new();
    // Neighbouring references mostly have one author, which saves a search of the set.
    let mut last_inserted = None;
    for id in ops.flat_map(Op::references) {
        if !own.contains(&id.author) && last_inserted != Some(id.author) {
            others.insert(id.author);
            last_inserted = Some(id.author);
        }
    }
    others.into_iter().collect()
}

/// The hash that [`append_chunk`] gives a body of these parts. Its length must fit one byte of LEB128.
pub(super) fn short_hash(parts: [&[u8]; 3]) -> ChangeHash {
    let length = i8::try_from(parts.iter().map(|part| part.len()).sum::<usize>()).expect("a short body");
    let mut hashed = SmallVec::<u8, 64>::from([CHUNK_CHANGE, length.cast_unsigned()]);
    for part in parts {
        hashed.extend(part);
    }
    sha256(&hashed)
}

/// Appends the chunk whose body consists of these parts, and returns its hash.
#[inline]
fn append_chunk(out: &mut Vec<u8>, body: &[&[u8]]) -> ChangeHash {
    let start = out.len();
    out.extend(MAGIC);
    out.extend([0; CHECKSUM_BYTES]);
    out.push(CHUNK_CHANGE);
    unsigned(out, body.iter().map(|part| part.len() as u64).sum());
    for part in body {
        out.extend_from_slice(part);
    }

    let chunk = &mut out[start..];
    let hash = hash(chunk);
    chunk[MAGIC.len()..][..CHECKSUM_BYTES].copy_from_slice(&hash.0[..CHECKSUM_BYTES]);

    #[cfg(feature = "self-checks")]
    assert_eq!(automerge::Change::try_from(&chunk[..]).ok().map(|change| change.hash().0), Some(hash.0));
    hash
}
