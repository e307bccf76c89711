//! Encodes a document's first change straight from its JSON. Operations follow it breadth first, in key order.
//!
//! A creation with an array ends with an empty [note]: two operations that set and delete the field with the empty
//! name. It selects the current rules for merging arrays, instead of those of release 0.1.0.

use std::collections::VecDeque;

use knot_json::{Children, Flat, Item};

use super::columns::{EncodedColumns, OpTable, prefixed, signed, unsigned};
use super::{AUTHOR, Operations, SEQ, START_OP, append_chunk};
use crate::documents::automerge::format::note;
use crate::documents::automerge::format::op::Author;
use crate::documents::automerge::format::rows::{Literal, Reference, RowAction, RowKey};
use crate::documents::{CHANGE_OPS_MAX, EditRefused};
use crate::identity::ChangeHash;
use crate::time::Wall;

/// Completes first changes that have one time and message.
#[derive(Debug)]
pub(crate) struct FirstEnvelope {
    /// The fields between the actor and the columns.
    after_actor: Vec<u8>,
}

impl Operations {
    /// The operations name their author only by an index, so it can be chosen later.
    pub(crate) fn from_creation(value: &Flat) -> Result<Self, EditRefused> {
        let table = OpTable::with_capacity(value.nodes() + note::OPS);
        let mut walk = CreationWalk { value, table, unfilled: VecDeque::new(), has_list: false };
        walk.fill_map(None, value.root())?;
        while let Some((made, container)) = walk.unfilled.pop_front() {
            if let Item::Object(fields) = container {
                walk.fill_map(Some(made), fields)?;
            } else if let Item::Array(elements) = container {
                walk.fill_list(made, elements)?;
            }
        }

        // Without arrays, a creation means the same to every release.
        if walk.has_list {
            let note = walk.next()?;
            walk.table.push(None, RowKey::Field(""), RowAction::Set(Literal::Text(note::EMPTY)));
            walk.table.push(None, RowKey::Field(""), RowAction::Delete);
            walk.table.push_predecessor(note);
        }

        let count = walk.table.len() as u64;
        if count > CHANGE_OPS_MAX {
            return Err(EditRefused::TooLarge);
        }
        Ok(Self { count, columns: EncodedColumns::from_table(&walk.table), ..Self::default() })
    }

    /// Appends the last part of the change, for [`FirstEnvelope::append`].
    pub(crate) fn write_columns(&self, out: &mut Vec<u8>) {
        self.columns.write(out);
    }
}

impl FirstEnvelope {
    pub(crate) fn new(wall: Wall, message: &str) -> Self {
        const OTHER_ACTORS: u64 = 0;

        let mut after_actor = Vec::new();
        unsigned(&mut after_actor, SEQ);
        unsigned(&mut after_actor, START_OP);
        signed(&mut after_actor, wall.0);
        prefixed(&mut after_actor, message.as_bytes());
        unsigned(&mut after_actor, OTHER_ACTORS);
        Self { after_actor }
    }

    /// Appends a whole change, and returns its hash.
    pub(crate) fn append(&self, out: &mut Vec<u8>, genesis: &ChangeHash, actor: &Author, columns: &[u8]) -> ChangeHash {
        const DEPS: u8 = 1;
        const ACTOR_LENGTH: u8 = 24;

        append_chunk(out, &[&[DEPS], &genesis.0, &[ACTOR_LENGTH], actor, &self.after_actor, columns])
    }
}

/// A breadth-first walk over a JSON value that emits one operation for each field and element.
struct CreationWalk<'a> {
    value: &'a Flat,
    table: OpTable<'a>,
    /// The objects and arrays that have their own operation, but none for their contents yet.
    unfilled: VecDeque<(Reference, Item<&'a str>)>,
    has_list: bool,
}

impl<'a> CreationWalk<'a> {
    fn fill_map(&mut self, container: Option<Reference>, fields: Children) -> Result<(), EditRefused> {
        for (name, field) in self.value.children(fields) {
            self.push(container, RowKey::Field(name), field)?;
        }
        Ok(())
    }

    fn fill_list(&mut self, container: Reference, elements: Children) -> Result<(), EditRefused> {
        self.has_list = true;

        let mut previous = None;
        for (_, element) in self.value.children(elements) {
            previous = Some(self.push(Some(container), RowKey::After(previous), element)?);
        }
        Ok(())
    }

    #[inline]
    fn push(
        &mut self,
        container: Option<Reference>,
        key: RowKey<'a>,
        item: Item<&'a str>,
    ) -> Result<Reference, EditRefused> {
        let id = self.next()?;
        let literal = match item {
            Item::Object(_) => Literal::Map,
            Item::Array(_) => Literal::List,
            Item::Null => Literal::Null,
            Item::Bool(yes) => Literal::Bool(yes),
            Item::Integer(number) => Literal::Integer(number),
            Item::Unsigned(number) => Literal::Unsigned(number),
            Item::Float(number) => Literal::Float(number),
            Item::Text(text) => Literal::Text(text),
        };

        if literal.is_container() {
            self.unfilled.push_back((id, item));
        }
        self.table.push(container, key, RowAction::Set(literal));
        Ok(id)
    }

    /// The id of the next operation.
    fn next(&self) -> Result<Reference, EditRefused> {
        let counter = u32::try_from(START_OP + self.table.len() as u64).map_err(|_| EditRefused::TooLarge)?;
        Ok(Reference { actor: AUTHOR, counter })
    }
}
