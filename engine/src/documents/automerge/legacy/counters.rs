//! Preserves counters across moves.
//!
//! A move deletes an object and reinserts it from JSON, where counters are plain numbers. So the writer first remembers
//! the JSON text of each object that has counters. If `{"hits":3}` had the counter `hits`, then any object that it
//! inserts with exactly that text gets a counter there too.
//!
//! This must stay exactly what [release 0.1.0](super) did, or stored documents would change their values.

use std::collections::{BTreeMap, BTreeSet};

use automerge::{ObjId, ObjType, ReadDoc, ScalarValueRef, ValueRef};
use serde_json::{Map, Value};

use super::read;
use crate::documents::json::pointer_push;

/// Counter fields, keyed by their object's JSON text.
#[derive(Debug)]
pub(super) struct CounterFields(BTreeMap<String, BTreeSet<String>>);

impl CounterFields {
    pub(super) fn from_document(doc: &impl ReadDoc) -> Self {
        let mut known: BTreeMap<String, BTreeSet<String>> = BTreeMap::new();
        for_each_counter(doc, &ObjId::Root, &mut |object, _, field| {
            let depth = 0;
            let value = read::map(doc, std::slice::from_ref(object), depth).unwrap_or_default();
            known.entry(json_text(&value)).or_default().insert(field.to_owned());
        });
        Self(known)
    }

    /// The fields that were counters in an object with the same JSON.
    pub(super) fn fields(&self, object: &Map<String, Value>) -> Option<&BTreeSet<String>> {
        if self.0.is_empty() { None } else { self.0.get(&json_text(object)) }
    }
}

fn json_text(object: &Map<String, Value>) -> String {
    serde_json::to_string(object).unwrap_or_default()
}

/// Relative JSON pointers to all counters in `container`. Merging two copies of an object needs them.
pub(super) fn within(doc: &impl ReadDoc, container: &ObjId) -> BTreeSet<String> {
    let mut pointers = BTreeSet::new();
    for_each_counter(doc, container, &mut |_, parent, field| {
        let mut pointer = parent.to_owned();
        pointer_push(&mut pointer, field);
        pointers.insert(pointer);
    });
    pointers
}

/// Calls `found` with each counter's object, the JSON pointer of that object, and the counter's field.
fn for_each_counter(doc: &impl ReadDoc, container: &ObjId, found: &mut impl FnMut(&ObjId, &str, &str)) {
    let mut next = vec![(container.clone(), String::new())];
    while let Some((container, pointer)) = next.pop() {
        let below = |field: &str| {
            let mut pointer = pointer.clone();
            pointer_push(&mut pointer, field);
            pointer
        };

        if matches!(doc.object_type(&container), Ok(ObjType::List)) {
            let items = doc.list_range(&container, ..).enumerate();
            let objects = items.filter(|(_, item)| matches!(item.value, ValueRef::Object(_)));
            next.extend(objects.map(|(index, item)| (item.id(), below(&index.to_string()))));
            continue;
        }

        for item in doc.map_range(&container, ..) {
            match item.value {
                ValueRef::Object(ObjType::Text) => {}
                ValueRef::Object(_) => next.push((item.id(), below(&item.key))),
                ValueRef::Scalar(ScalarValueRef::Counter(_)) => found(&container, &pointer, &item.key),
                ValueRef::Scalar(_) => {}
            }
        }
    }
}
