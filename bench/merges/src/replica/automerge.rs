//! The Automerge library.

use automerge::transaction::Transactable as _;
use automerge::{ActorId, AutoCommit, Change, ObjId, ObjType, ROOT, ReadDoc as _, ScalarValue, hydrate};
use bytes::Bytes;
use serde_json::Value;

use super::{COUNTER, LIST, Replica, Step};
use crate::Result;

pub(crate) struct Automerge {
    document: AutoCommit,
    /// The heads before the first edit that is not sent yet.
    unsent_since: Option<Vec<automerge::ChangeHash>>,
}

impl Automerge {
    fn commit(&mut self, edit: impl FnOnce(&mut AutoCommit) -> Result<()>) -> Result<()> {
        self.unsent_since.get_or_insert_with(|| self.document.get_heads());
        edit(&mut self.document)?;
        self.document.commit();
        Ok(())
    }
}

impl Replica for Automerge {
    type Content = hydrate::Value;

    fn new(index: u8) -> Result<Self> {
        Ok(Self { document: AutoCommit::new().with_actor(ActorId::from([index + 1; 16])), unsent_since: None })
    }

    fn create(&mut self, body: &Value) -> Result<()> {
        self.commit(|document| fill(document, &ROOT, body))
    }

    fn create_counter(&mut self) -> Result<()> {
        self.commit(|document| Ok(document.put(ROOT, COUNTER, ScalarValue::counter(1))?))
    }

    fn edit(&mut self, step: Step) -> Result<()> {
        self.commit(|document| {
            match step {
                Step::Set(field, number) => document.put(ROOT, field, number)?,
                Step::Append(number) => {
                    let (_, list) = document.get(ROOT, LIST)?.ok_or("the list is gone")?;
                    document.insert(&list, document.length(&list), number)?;
                }
                Step::Increment => document.increment(ROOT, COUNTER, 1)?,
            }
            Ok(())
        })
    }

    fn take_changes(&mut self) -> Result<Vec<Bytes>> {
        let Some(heads) = self.unsent_since.take() else { return Ok(Vec::new()) };
        Ok(self.document.get_changes(&heads).iter().map(|change| Bytes::copy_from_slice(change.raw_bytes())).collect())
    }

    fn merge(mut self, changes: &[Bytes]) -> Result<Self> {
        let mut decoded = Vec::new();
        for change in changes {
            decoded.push(Change::try_from(&change[..])?);
        }
        self.document.apply_changes_batch(decoded)?;
        Ok(self)
    }

    fn read(&mut self) -> Result<hydrate::Value> {
        Ok(self.document.hydrate(&ROOT, None)?)
    }

    fn to_json(content: hydrate::Value) -> Result<Value> {
        json_of(&content)
    }

    fn has_conflict(&mut self, field: &str) -> Result<Option<bool>> {
        let values = self.document.get_all(ROOT, field)?;
        Ok(Some(values.iter().any(|(value, _)| *value != values[0].0)))
    }
}

/// Writes the fields or elements of `content` into the empty `object`.
fn fill(document: &mut AutoCommit, object: &ObjId, content: &Value) -> Result<()> {
    for (field, value) in content.as_object().into_iter().flatten() {
        if let Some(kind) = object_type(value) {
            let child = document.put_object(object, field, kind)?;
            fill(document, &child, value)?;
        } else {
            document.put(object, field, scalar(value))?;
        }
    }

    for (index, value) in content.as_array().into_iter().flatten().enumerate() {
        if let Some(kind) = object_type(value) {
            let child = document.insert_object(object, index, kind)?;
            fill(document, &child, value)?;
        } else {
            document.insert(object, index, scalar(value))?;
        }
    }
    Ok(())
}

fn object_type(value: &Value) -> Option<ObjType> {
    match value {
        Value::Object(_) => Some(ObjType::Map),
        Value::Array(_) => Some(ObjType::List),
        Value::Null | Value::Bool(_) | Value::Number(_) | Value::String(_) => None,
    }
}

fn scalar(value: &Value) -> ScalarValue {
    match value {
        Value::Bool(flag) => (*flag).into(),
        Value::Number(number) => number.as_i64().expect("the body has only integers").into(),
        Value::String(text) => text.as_str().into(),
        Value::Null | Value::Array(_) | Value::Object(_) => ScalarValue::Null,
    }
}

fn json_of(content: &hydrate::Value) -> Result<Value> {
    match content {
        hydrate::Value::Scalar(scalar) => Ok(serde_json::to_value(scalar)?),
        hydrate::Value::Map(map) => map.iter().map(|(field, entry)| Ok((field, json_of(&entry.value)?))).collect(),
        hydrate::Value::List(list) => list.iter().map(|entry| json_of(&entry.value)).collect(),
        hydrate::Value::Text(_) => Err("a string has become a text".into()),
    }
}
