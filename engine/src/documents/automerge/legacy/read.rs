//! Reads an Automerge document as JSON.
//!
//! Of concurrent values, the greatest operation id wins. If the winner is a map, all concurrent maps read as their
//! union, recursively.
//!
//! This must stay exactly what [release 0.1.0](super) did, or stored documents would change their values.

use std::collections::BTreeSet;

use automerge::{ObjId, ObjType, Prop, ReadDoc, ScalarValue, ScalarValueRef, Value as Stored, ValueRef};
use serde_json::{Map, Number, Value};

use crate::documents::json::pointer_push;
use crate::documents::{Conflict, ConflictValue, JSON_DEPTH_MAX};
use crate::identity::NodeId;

#[derive(Debug)]
pub(super) struct TooDeep;

/// One of the concurrent values at a location.
#[derive(Clone, Debug)]
pub(super) struct Candidate {
    pub(super) id: ObjId,
    pub(super) container: ObjId,
    pub(super) content: LegacyContent,
}

#[derive(Clone, Debug)]
pub(super) enum LegacyContent {
    Map,
    List,
    Text,
    Counter(i64),
    Scalar(Value),
}

pub(super) fn document(doc: &impl ReadDoc) -> Result<Map<String, Value>, TooDeep> {
    map(doc, &[ObjId::Root], 0)
}

/// All values at `prop`, winner last.
pub(super) fn candidates_at(doc: &impl ReadDoc, containers: &[ObjId], prop: &Prop) -> Vec<Candidate> {
    let mut held = Vec::new();
    for container in containers {
        for (value, id) in doc.get_all(container, prop.clone()).unwrap_or_default() {
            held.push(Candidate { id, container: container.clone(), content: content(&value) });
        }
    }

    held.sort_by(|a, b| a.id.cmp(&b.id));
    held
}

pub(super) fn maps_of(candidates: &[Candidate]) -> Vec<ObjId> {
    candidates.iter().filter(|held| matches!(held.content, LegacyContent::Map)).map(|held| held.id.clone()).collect()
}

pub(super) fn keys(doc: &impl ReadDoc, maps: &[ObjId]) -> BTreeSet<String> {
    maps.iter().flat_map(|map| doc.keys(map)).collect()
}

pub(super) fn list(doc: &impl ReadDoc, list: &ObjId, level: usize) -> Result<Vec<Value>, TooDeep> {
    doc.list_range(list, ..)
        .map(|item| {
            if item.conflict {
                let candidates = candidates_at(doc, std::slice::from_ref(list), &Prop::Seq(item.index));
                shown(doc, &candidates, level + 1)
            } else {
                sole_value(doc, &item.value, || item.id(), level + 1)
            }
        })
        .collect()
}

/// Reads the union of `maps`.
pub(super) fn map(doc: &impl ReadDoc, maps: &[ObjId], level: usize) -> Result<Map<String, Value>, TooDeep> {
    if level >= JSON_DEPTH_MAX {
        return Err(TooDeep);
    }

    let mut fields = Map::new();
    if let [only] = maps {
        for item in doc.map_range(only, ..) {
            let value = if item.conflict {
                let candidates = candidates_at(doc, maps, &Prop::Map(item.key.to_string()));
                shown(doc, &candidates, level + 1)?
            } else {
                sole_value(doc, &item.value, || item.id(), level + 1)?
            };
            fields.insert(item.key.into_owned(), value);
        }
    } else {
        for key in keys(doc, maps) {
            let candidates = candidates_at(doc, maps, &Prop::Map(key.clone()));
            fields.insert(key, shown(doc, &candidates, level + 1)?);
        }
    }
    Ok(fields)
}

/// The value that a read shows for the candidates of one location.
pub(super) fn shown(doc: &impl ReadDoc, candidates: &[Candidate], level: usize) -> Result<Value, TooDeep> {
    let Some(winner) = candidates.last() else {
        return Ok(Value::Null);
    };
    match &winner.content {
        LegacyContent::Map => map(doc, &maps_of(candidates), level).map(Value::Object),
        LegacyContent::List => list_value(doc, &winner.id, level),
        LegacyContent::Text => Ok(text(doc, &winner.id)),
        LegacyContent::Counter(counter) => Ok(Value::from(*counter)),
        LegacyContent::Scalar(value) => Ok(value.clone()),
    }
}

fn list_value(doc: &impl ReadDoc, id: &ObjId, level: usize) -> Result<Value, TooDeep> {
    if level >= JSON_DEPTH_MAX {
        return Err(TooDeep);
    }
    list(doc, id, level).map(Value::Array)
}

fn text(doc: &impl ReadDoc, id: &ObjId) -> Value {
    Value::String(doc.text(id).unwrap_or_default())
}

/// Reads a value that has no concurrent ones.
fn sole_value(
    doc: &impl ReadDoc,
    value: &ValueRef<'_>,
    id: impl FnOnce() -> ObjId,
    level: usize,
) -> Result<Value, TooDeep> {
    match value {
        ValueRef::Object(ObjType::Map | ObjType::Table) => map(doc, &[id()], level).map(Value::Object),
        ValueRef::Object(ObjType::List) => list_value(doc, &id(), level),
        ValueRef::Object(ObjType::Text) => Ok(text(doc, &id())),
        ValueRef::Scalar(scalar) => Ok(match scalar {
            ScalarValueRef::Str(text) => Value::String(text.to_string()),
            ScalarValueRef::Int(n) | ScalarValueRef::Counter(n) | ScalarValueRef::Timestamp(n) => Value::from(*n),
            ScalarValueRef::Uint(n) => Value::from(*n),
            ScalarValueRef::F64(n) => float(*n),
            ScalarValueRef::Boolean(yes) => Value::Bool(*yes),
            ScalarValueRef::Null | ScalarValueRef::Bytes(_) | ScalarValueRef::Unknown { .. } => Value::Null,
        }),
    }
}

fn content(value: &Stored<'_>) -> LegacyContent {
    match value {
        Stored::Object(ObjType::Map | ObjType::Table) => LegacyContent::Map,
        Stored::Object(ObjType::List) => LegacyContent::List,
        Stored::Object(ObjType::Text) => LegacyContent::Text,
        Stored::Scalar(scalar) => match scalar.as_ref() {
            ScalarValue::Counter(counter) => LegacyContent::Counter(i64::from(counter)),
            ScalarValue::Str(text) => LegacyContent::Scalar(Value::String(text.to_string())),
            ScalarValue::Int(n) | ScalarValue::Timestamp(n) => LegacyContent::Scalar(Value::from(*n)),
            ScalarValue::Uint(n) => LegacyContent::Scalar(Value::from(*n)),
            ScalarValue::F64(n) => LegacyContent::Scalar(float(*n)),
            ScalarValue::Boolean(yes) => LegacyContent::Scalar(Value::Bool(*yes)),
            ScalarValue::Null | ScalarValue::Bytes(_) | ScalarValue::Unknown { .. } => {
                LegacyContent::Scalar(Value::Null)
            }
        },
    }
}

/// Only a hostile author writes non-finite numbers.
fn float(number: f64) -> Value {
    Number::from_f64(number).map_or(Value::Null, Value::Number)
}

/// A walk over a document that collects its conflicts.
pub(super) struct Conflicts<'a, R> {
    doc: &'a R,
    pointer: String,
    found: Vec<Conflict>,
}

impl<'a, R: ReadDoc> Conflicts<'a, R> {
    pub(super) fn find(doc: &'a R) -> Vec<Conflict> {
        let mut conflicts = Self { doc, pointer: String::new(), found: Vec::new() };
        conflicts.walk_maps(&[ObjId::Root], 0);
        conflicts.found
    }

    fn walk_maps(&mut self, maps: &[ObjId], level: usize) {
        for key in keys(self.doc, maps) {
            let candidates = candidates_at(self.doc, maps, &Prop::Map(key.clone()));
            self.walk_location(&key, &candidates, level);
        }
    }

    fn walk_location(&mut self, token: &str, candidates: &[Candidate], level: usize) {
        if level >= JSON_DEPTH_MAX {
            return;
        }

        let parent = self.pointer.len();
        pointer_push(&mut self.pointer, token);
        if candidates.len() > 1 {
            self.record_conflict(candidates, level + 1);
        }

        if let Some(winner) = candidates.last() {
            match winner.content {
                LegacyContent::Map => self.walk_maps(&maps_of(candidates), level + 1),
                LegacyContent::List => {
                    for index in 0..self.doc.length(&winner.id) {
                        let list = std::slice::from_ref(&winner.id);
                        let element = candidates_at(self.doc, list, &Prop::Seq(index));
                        self.walk_location(&index.to_string(), &element, level + 1);
                    }
                }
                LegacyContent::Text | LegacyContent::Counter(_) | LegacyContent::Scalar(_) => {}
            }
        }
        self.pointer.truncate(parent);
    }

    /// Lists a conflict, the winner first, unless all candidates read the same. All maps count as one value.
    fn record_conflict(&mut self, candidates: &[Candidate], level: usize) {
        let mut maps_shown = false;
        let mut values = Vec::new();
        for held in candidates.iter().rev() {
            let value = match held.content {
                LegacyContent::Map if maps_shown => continue,
                LegacyContent::Map => {
                    maps_shown = true;
                    map(self.doc, &maps_of(candidates), level).map(Value::Object)
                }
                LegacyContent::List | LegacyContent::Text | LegacyContent::Counter(_) | LegacyContent::Scalar(_) => {
                    shown(self.doc, std::slice::from_ref(held), level)
                }
            };
            values.push(ConflictValue { value: value.unwrap_or(Value::Null), node: author(&held.id) });
        }

        let differ = values.iter().zip(values.iter().skip(1)).any(|(a, b)| a.value != b.value);
        if differ {
            self.found.push(Conflict { pointer: self.pointer.clone(), values });
        }
    }
}

pub(super) fn author(id: &ObjId) -> String {
    match id {
        ObjId::Id(_, actor, _) => {
            actor.to_bytes().first_chunk().map(|node| NodeId(*node).to_string()).unwrap_or_default()
        }
        ObjId::Root => String::new(),
    }
}
