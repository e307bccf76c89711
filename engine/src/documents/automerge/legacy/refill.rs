//! Writes the merged value of a moved element into the temporary Automerge document. On error, callers must roll back.
//!
//! That document exists only for one read. Concurrent maps in one field read as their union, so a field is written to
//! the map with the greatest id and removed from the rest.
//!
//! The writer walks the `present` JSON and the wanted JSON together, and writes only where they differ. A `prop` is the
//! library's word for a key of a map or an index of a list. It can have several concurrent [`Candidate`]s, with the
//! winner last.
//!
//! In JSON, a counter is a plain number. A field of a new object therefore becomes a counter if an equal object in the
//! document has a counter there.
//!
//! This must stay exactly what [release 0.1.0](super) did, or stored documents would change their values.

use automerge::hydrate::{Map as StoredMap, MapValue, Value as Stored};
use automerge::transaction::{Transactable, Transaction};
use automerge::{AutomergeError, ObjId, Prop, ScalarValue};
use serde_json::{Map, Number, Value};

use super::read::{self, Candidate, LegacyContent};
use super::{align, counters};
use crate::documents::EditRefused;
use crate::documents::json::pointer_push;

/// Edits `container`, which reads as `present`, so that it reads as `value`.
pub(super) fn refill(
    tx: &mut Transaction<'_>,
    container: &ObjId,
    present: &Value,
    value: &Value,
) -> Result<(), EditRefused> {
    let mut writer = RefillWriter { tx, pointer: String::new(), counters: None };
    match (present, value) {
        (Value::Object(present), Value::Object(fields)) => {
            writer.update_map(std::slice::from_ref(container), present, fields)
        }
        (Value::Array(present), Value::Array(elements)) => writer.update_list(container, present, elements),
        (_, _) => Ok(()),
    }
}

struct RefillWriter<'a, 'b> {
    tx: &'a mut Transaction<'b>,
    /// The JSON pointer of the current value, for errors.
    pointer: String,
    /// The document's counters. They are searched once, before the first splice or the first write of a container.
    counters: Option<counters::CounterFields>,
}

impl<'b> RefillWriter<'_, 'b> {
    /// Makes the concurrent `maps`, whose union reads as `present`, read as `fields`.
    fn update_map(
        &mut self,
        maps: &[ObjId],
        present: &Map<String, Value>,
        fields: &Map<String, Value>,
    ) -> Result<(), EditRefused> {
        for (key, value) in fields {
            let parent_len = self.pointer.len();
            pointer_push(&mut self.pointer, key);
            let prop = Prop::Map(key.clone());
            match present.get(key) {
                Some(shown) => self.update(maps, &prop, shown, value)?,
                None => {
                    if let Some(map) = maps.last() {
                        self.write(map, &prop, value)?;
                    }
                }
            }
            self.pointer.truncate(parent_len);
        }

        // Delete last, so that moved counters are still found.
        for key in present.keys().filter(|key| !fields.contains_key(*key)) {
            let prop = Prop::Map(key.clone());
            let candidates = read::candidates_at(self.tx, maps, &prop);
            self.clear(&candidates, &prop, None);
        }
        Ok(())
    }

    /// Updates paired elements in place, so that concurrent edits merge.
    fn update_list(&mut self, list: &ObjId, present: &[Value], elements: &[Value]) -> Result<(), EditRefused> {
        // How many of the present and of the new elements are dealt with.
        let mut present_done = 0;
        let mut elements_done = 0;
        // A pair is the old and the new index of one element. A last pair past both ends covers the remainder.
        for (from, to) in align::pairs(present, elements).into_iter().chain([(present.len(), elements.len())]) {
            // Replace the unpaired elements before this pair.
            let removed = from - present_done;
            let added = elements.get(elements_done..to).unwrap_or_default();
            if removed > 0 || !added.is_empty() {
                self.find_counters();
                let added = added.iter().map(|element| self.to_stored(element)).collect::<Result<Vec<_>, _>>()?;
                let removed = isize::try_from(removed).map_err(|_| EditRefused::TooLarge)?;
                self.apply(|tx| tx.splice(list, elements_done, removed, added));
            }

            if let (Some(shown), Some(element)) = (present.get(from), elements.get(to))
                && shown != element
            {
                let parent_len = self.pointer.len();
                pointer_push(&mut self.pointer, &to.to_string());
                self.update(std::slice::from_ref(list), &Prop::Seq(to), shown, element)?;
                self.pointer.truncate(parent_len);
            }
            present_done = from + 1;
            elements_done = to + 1;
        }
        Ok(())
    }

    /// Changes `prop` from `shown` to `value`. An object or array that keeps its type is updated in place.
    fn update(&mut self, containers: &[ObjId], prop: &Prop, shown: &Value, value: &Value) -> Result<(), EditRefused> {
        if shown == value {
            return Ok(());
        }

        let candidates = read::candidates_at(self.tx, containers, prop);
        match (shown, value, candidates.last()) {
            (Value::Object(present), Value::Object(fields), _) => {
                self.update_map(&read::maps_of(&candidates), present, fields)
            }
            (Value::Array(present), Value::Array(elements), Some(list)) => {
                self.update_list(&list.id, present, elements)
            }
            (_, _, Some(Candidate { content: LegacyContent::Counter(_), .. })) if let Some(sum) = value.as_i64() => {
                // A merged sum stays a counter.
                self.replace(containers, prop, &candidates, |writer, container| {
                    writer.apply(|tx| tx.put(container, prop.clone(), ScalarValue::counter(sum)));
                    Ok(())
                })
            }
            (_, _, _) => {
                self.replace(containers, prop, &candidates, |writer, container| writer.write(container, prop, value))
            }
        }
    }

    /// Writes `prop` in the last of the containers, and removes it from the others.
    fn replace(
        &mut self,
        containers: &[ObjId],
        prop: &Prop,
        candidates: &[Candidate],
        write: impl FnOnce(&mut Self, &ObjId) -> Result<(), EditRefused>,
    ) -> Result<(), EditRefused> {
        if let Some(container) = containers.last() {
            write(self, container)?;
            self.clear(candidates, prop, Some(container));
        }
        Ok(())
    }

    /// Deletes `prop` from every container that holds a candidate, except from `keep`.
    fn clear(&mut self, candidates: &[Candidate], prop: &Prop, keep: Option<&ObjId>) {
        let mut holders: Vec<&ObjId> = candidates.iter().map(|held| &held.container).collect();
        holders.sort();
        holders.dedup();
        for holder in holders {
            if Some(holder) != keep {
                self.apply(|tx| tx.delete(holder, prop.clone()));
            }
        }
    }

    fn find_counters(&mut self) {
        if self.counters.is_none() {
            self.counters = Some(counters::CounterFields::from_document(&*self.tx));
        }
    }

    /// Overwrites `prop` in one container with a new copy of `value`.
    fn write(&mut self, container: &ObjId, prop: &Prop, value: &Value) -> Result<(), EditRefused> {
        if value.is_object() || value.is_array() {
            self.find_counters();
        }

        match self.to_stored(value)? {
            Stored::Scalar(scalar) => self.apply(|tx| tx.put(container, prop.clone(), scalar)),
            stored @ (Stored::Map(_) | Stored::List(_) | Stored::Text(_)) => {
                self.apply(|tx| tx.batch_create_object(container, prop.clone(), &stored, false));
            }
        }
        Ok(())
    }

    /// Converts JSON to Automerge's form, with the counters that an equal object in the document has.
    fn to_stored(&self, value: &Value) -> Result<Stored, EditRefused> {
        match value {
            Value::Object(fields) => self.to_stored_map(fields).map(Stored::Map),
            Value::Array(elements) => {
                let list: Vec<_> = elements.iter().map(|element| self.to_stored(element)).collect::<Result<_, _>>()?;
                Ok(Stored::List(list.into()))
            }
            Value::Null | Value::Bool(_) | Value::Number(_) | Value::String(_) => {
                self.to_scalar(value).map(Stored::Scalar)
            }
        }
    }

    fn to_stored_map(&self, fields: &Map<String, Value>) -> Result<StoredMap, EditRefused> {
        let mut map = StoredMap::default();
        let counters = self.counters.as_ref().and_then(|counters| counters.fields(fields));
        for (key, field) in fields {
            let is_counter = counters.is_some_and(|names| names.contains(key));
            let value = match field.as_i64() {
                Some(sum) if is_counter => Stored::Scalar(ScalarValue::counter(sum)),
                Some(_) | None => self.to_stored(field)?,
            };
            map.insert(key.clone(), MapValue { value, conflict: false });
        }
        Ok(map)
    }

    fn to_scalar(&self, value: &Value) -> Result<ScalarValue, EditRefused> {
        match value {
            Value::Bool(yes) => Ok(ScalarValue::Boolean(*yes)),
            Value::String(text) => Ok(ScalarValue::Str(text.as_str().into())),
            Value::Number(number) => number_value(number).ok_or_else(|| EditRefused::Number(self.pointer.clone())),
            Value::Null | Value::Array(_) | Value::Object(_) => Ok(ScalarValue::Null),
        }
    }

    fn apply<T>(&mut self, write: impl FnOnce(&mut Transaction<'b>) -> Result<T, AutomergeError>) -> T {
        write(self.tx).expect("a location that was just read is writable")
    }
}

fn number_value(number: &Number) -> Option<ScalarValue> {
    if let Some(n) = number.as_i64() {
        Some(ScalarValue::Int(n))
    } else if let Some(n) = number.as_u64() {
        Some(ScalarValue::Uint(n))
    } else {
        number.as_f64().filter(|n| n.is_finite()).map(ScalarValue::F64)
    }
}
