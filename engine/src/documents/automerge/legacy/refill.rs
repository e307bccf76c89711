//! Writes the merged value of a moved element into the temporary Automerge document. On error, callers must roll back.
//!
//! In a union of maps, a field is written to the map with the greatest id and removed from the rest.

use automerge::hydrate::{Map as StoredMap, MapValue, Value as Stored};
use automerge::transaction::{Transactable, Transaction};
use automerge::{AutomergeError, ObjId, Prop, ScalarValue};
use serde_json::{Map, Number, Value};

use super::read::{self, Candidate, Content};
use super::{align, counters};
use crate::documents::EditRefused;
use crate::documents::json::pointer_push;

pub(super) fn refill(
    tx: &mut Transaction<'_>,
    container: &ObjId,
    present: &Value,
    value: &Value,
) -> Result<(), EditRefused> {
    let mut writer = Writer { tx, pointer: String::new(), counters: None };
    match (present, value) {
        (Value::Object(present), Value::Object(fields)) => writer.map(std::slice::from_ref(container), present, fields),
        (Value::Array(present), Value::Array(elements)) => writer.list(container, present, elements),
        (_, _) => Ok(()),
    }
}

struct Writer<'a, 'b> {
    tx: &'a mut Transaction<'b>,
    pointer: String,
    /// Computed lazily, before anything is deleted.
    counters: Option<counters::CounterFields>,
}

impl<'b> Writer<'_, 'b> {
    fn map(
        &mut self,
        maps: &[ObjId],
        present: &Map<String, Value>,
        fields: &Map<String, Value>,
    ) -> Result<(), EditRefused> {
        for (key, value) in fields {
            let parent = self.pointer.len();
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
            self.pointer.truncate(parent);
        }
        // Delete last, so that moved counters are still found.
        for key in present.keys().filter(|key| !fields.contains_key(*key)) {
            let prop = Prop::Map(key.clone());
            let place = read::place(self.tx, maps, &prop);
            self.clear(&place, &prop, None);
        }
        Ok(())
    }

    /// Updates paired elements in place, so that concurrent edits merge.
    fn list(&mut self, list: &ObjId, present: &[Value], elements: &[Value]) -> Result<(), EditRefused> {
        let (mut shown, mut written) = (0, 0);
        for (from, to) in align::pairs(present, elements).into_iter().chain([(present.len(), elements.len())]) {
            let removed = from - shown;
            let added = elements.get(written..to).unwrap_or_default();
            if removed > 0 || !added.is_empty() {
                self.find_counters();
                let added = added.iter().map(|element| self.stored(element)).collect::<Result<Vec<_>, _>>()?;
                let removed = isize::try_from(removed).map_err(|_| EditRefused::TooLarge)?;
                self.apply(|tx| tx.splice(list, written, removed, added));
            }
            if let (Some(shown), Some(element)) = (present.get(from), elements.get(to))
                && shown != element
            {
                let parent = self.pointer.len();
                pointer_push(&mut self.pointer, &to.to_string());
                self.update(std::slice::from_ref(list), &Prop::Seq(to), shown, element)?;
                self.pointer.truncate(parent);
            }
            (shown, written) = (from + 1, to + 1);
        }
        Ok(())
    }

    fn update(&mut self, containers: &[ObjId], prop: &Prop, shown: &Value, value: &Value) -> Result<(), EditRefused> {
        if shown == value {
            return Ok(());
        }
        let place = read::place(self.tx, containers, prop);
        match (shown, value, place.last()) {
            (Value::Object(present), Value::Object(fields), _) => self.map(&read::maps_of(&place), present, fields),
            (Value::Array(present), Value::Array(elements), Some(list)) => self.list(&list.id, present, elements),
            (_, _, Some(Candidate { content: Content::Counter(_), .. })) if let Some(sum) = value.as_i64() => {
                // A merged sum stays a counter.
                self.replace(containers, prop, &place, |writer, container| {
                    writer.apply(|tx| tx.put(container, prop.clone(), ScalarValue::counter(sum)));
                    Ok(())
                })
            }
            (_, _, _) => {
                self.replace(containers, prop, &place, |writer, container| writer.write(container, prop, value))
            }
        }
    }

    fn replace(
        &mut self,
        containers: &[ObjId],
        prop: &Prop,
        place: &[Candidate],
        write: impl FnOnce(&mut Self, &ObjId) -> Result<(), EditRefused>,
    ) -> Result<(), EditRefused> {
        if let Some(container) = containers.last() {
            write(self, container)?;
            self.clear(place, prop, Some(container));
        }
        Ok(())
    }

    fn clear(&mut self, place: &[Candidate], prop: &Prop, keep: Option<&ObjId>) {
        let mut holders: Vec<&ObjId> = place.iter().map(|held| &held.container).collect();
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
            self.counters = Some(counters::CounterFields::of(&*self.tx));
        }
    }

    fn write(&mut self, container: &ObjId, prop: &Prop, value: &Value) -> Result<(), EditRefused> {
        if value.is_object() || value.is_array() {
            self.find_counters();
        }
        match self.stored(value)? {
            Stored::Scalar(scalar) => self.apply(|tx| tx.put(container, prop.clone(), scalar)),
            stored @ (Stored::Map(_) | Stored::List(_) | Stored::Text(_)) => {
                self.apply(|tx| tx.batch_create_object(container, prop.clone(), &stored, false));
            }
        }
        Ok(())
    }

    fn stored(&self, value: &Value) -> Result<Stored, EditRefused> {
        match value {
            Value::Object(fields) => self.stored_map(fields).map(Stored::Map),
            Value::Array(elements) => {
                let list: Vec<_> = elements.iter().map(|element| self.stored(element)).collect::<Result<_, _>>()?;
                Ok(Stored::List(list.into()))
            }
            Value::Null | Value::Bool(_) | Value::Number(_) | Value::String(_) => {
                self.scalar(value).map(Stored::Scalar)
            }
        }
    }

    fn stored_map(&self, fields: &Map<String, Value>) -> Result<StoredMap, EditRefused> {
        let mut map = StoredMap::default();
        let counters = self.counters.as_ref().and_then(|counters| counters.fields(fields));
        for (key, field) in fields {
            let value = match field.as_i64().filter(|_| counters.is_some_and(|names| names.contains(key))) {
                Some(sum) => Stored::Scalar(ScalarValue::counter(sum)),
                None => self.stored(field)?,
            };
            let conflict = false;
            map.insert(key.clone(), MapValue { value, conflict });
        }
        Ok(map)
    }

    fn scalar(&self, value: &Value) -> Result<ScalarValue, EditRefused> {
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
