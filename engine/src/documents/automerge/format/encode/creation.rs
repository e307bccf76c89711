//! Encodes a document's first change straight from its JSON. Operations follow it breadth first, in key order.
//!
//! A creation with an array ends with an empty [note]: two operations that set and delete the field with the empty
//! name. It selects the current rules for merging arrays, instead of those of release 0.1.0.

use std::collections::{BTreeMap, VecDeque};

use serde_json::{Map, Value};

use super::columns::{EncodedColumns, OpTable};
use super::{AUTHOR, Operations, START_OP};
use crate::documents::automerge::format::note;
use crate::documents::automerge::format::rows::{Literal, Reference, RowAction, RowKey};
use crate::documents::{CHANGE_OPS_MAX, EditRefused};

/// A capacity hint.
const ROWS: usize = 16;

impl Operations {
    /// The operations name their author only by an index, so it can be chosen later.
    pub(crate) fn from_creation(fields: &Map<String, Value>) -> Result<Self, EditRefused> {
        let mut walk = CreationWalk { table: OpTable::with_capacity(ROWS), unfilled: VecDeque::new(), has_list: false };
        walk.fill_map(None, fields)?;
        while let Some((made, container)) = walk.unfilled.pop_front() {
            match container {
                Value::Object(fields) => walk.fill_map(Some(made), fields)?,
                Value::Array(elements) => walk.fill_list(made, elements)?,
                Value::Null | Value::Bool(_) | Value::Number(_) | Value::String(_) => {}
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
}

/// A breadth-first walk over a JSON value that emits one operation for each field and element.
struct CreationWalk<'a> {
    table: OpTable<'a>,
    /// The objects and arrays that have their own operation, but none for their contents yet.
    unfilled: VecDeque<(Reference, &'a Value)>,
    has_list: bool,
}

impl<'a> CreationWalk<'a> {
    fn fill_map(&mut self, container: Option<Reference>, fields: &'a Map<String, Value>) -> Result<(), EditRefused> {
        let push = |(key, value): (&'a String, _)| self.push(container, RowKey::Field(key), value).map(drop);
        if fields.keys().is_sorted() {
            return fields.iter().try_for_each(push);
        }
        // Another crate has enabled serde_json's `preserve_order`.
        fields.iter().collect::<BTreeMap<_, _>>().into_iter().try_for_each(push)
    }

    fn fill_list(&mut self, container: Reference, elements: &'a [Value]) -> Result<(), EditRefused> {
        self.has_list = true;
        let mut previous = None;
        for element in elements {
            previous = Some(self.push(Some(container), RowKey::After(previous), element)?);
        }
        Ok(())
    }

    fn push(
        &mut self,
        container: Option<Reference>,
        key: RowKey<'a>,
        value: &'a Value,
    ) -> Result<Reference, EditRefused> {
        let id = self.next()?;
        let literal = match value {
            Value::Object(_) => Literal::Map,
            Value::Array(_) => Literal::List,
            Value::Null => Literal::Null,
            Value::Bool(yes) => Literal::Bool(*yes),
            Value::Number(number) => (number.as_i64().map(Literal::Integer))
                .or_else(|| number.as_u64().map(Literal::Unsigned))
                .or_else(|| number.as_f64().filter(|float| float.is_finite()).map(Literal::Float))
                .ok_or_else(|| EditRefused::Number(String::new()))?,
            Value::String(text) => Literal::Text(text),
        };

        if matches!(literal, Literal::Map | Literal::List) {
            self.unfilled.push_back((id, value));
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
