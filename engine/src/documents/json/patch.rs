//! Applies a JSON Patch (RFC 6902) to anything that holds JSON: a `Value`, or a view of a stored document.

use std::borrow::Cow;

use serde_json::Value;

use super::{Size, array_index, check_part, lookup, lookup_mut, pointer_tokens, same};
use crate::documents::{CHANGE_BYTES_MAX, EditRefused, JSON_NODES_MAX};

const NO_PATH: &str = "the path does not exist";
const NO_INDEX: &str = "the array has no such index";

/// What a patch is applied to. It may keep values of the patch for `'a`. A method returns `None` if its path does not
/// exist, and the target is then discarded.
pub(in crate::documents) trait Patchable<'a> {
    fn kind(&mut self, path: &[String]) -> Option<ValueKind>;
    fn read(&mut self, path: &[String]) -> Option<Cow<'_, Value>>;
    /// Sets a field, or inserts an element.
    fn add(&mut self, path: &[String], value: Cow<'a, Value>, addition: Addition) -> Option<()>;
    fn remove(&mut self, path: &[String]) -> Option<()>;
    fn replace(&mut self, path: &[String], value: &'a Value) -> Option<()>;
    /// Moves an element of an array. The indexes are valid, and differ.
    fn reorder(&mut self, array: &[String], from: usize, to: usize);

    /// Removes a value, and returns it.
    fn extract(&mut self, path: &[String]) -> Option<Value> {
        let value = self.read(path)?.into_owned();
        self.remove(path).map(|()| value)
    }
}

#[derive(Clone, Copy)]
pub(in crate::documents) enum ValueKind {
    Object,
    Array { len: usize },
    Scalar,
}

/// Where an added value comes from.
#[derive(Clone, Copy)]
pub(in crate::documents) enum Addition {
    /// The `add` or `copy` with this index.
    Operation(usize),
    /// The `move` with this index. Its value is the one that was removed last.
    Move(usize),
}

pub(in crate::documents) fn apply<'a>(target: &mut dyn Patchable<'a>, patch: &'a Value) -> Result<(), EditRefused> {
    let Value::Array(operations) = patch else {
        return Err(EditRefused::Patch("a patch must be an array".to_owned()));
    };

    let mut patching = Patching { target, index: 0, copied: Size::default() };
    for (index, operation) in operations.iter().enumerate() {
        patching.index = index;
        patching.apply(operation)?;
    }
    Ok(())
}

/// Where a pointer's last token inserts into an array of this length.
pub(in crate::documents) fn insertion_index(token: &str, len: usize) -> Option<usize> {
    if token == "-" { Some(len) } else { array_index(token).filter(|index| *index <= len) }
}

/// A document while a JSON Patch is applied to it.
struct Patching<'t, 'a> {
    target: &'t mut dyn Patchable<'a>,
    /// The index of the current operation, for errors.
    index: usize,
    /// Bytes and nodes created by `copy`, the only operation that can outgrow its patch.
    copied: Size,
}

impl<'a> Patching<'_, 'a> {
    fn apply(&mut self, operation: &'a Value) -> Result<(), EditRefused> {
        let name = self.text(operation, "op")?;
        let path = self.pointer(operation, "path")?;

        match name {
            "add" => self.add(&path, Cow::Borrowed(self.value(operation)?), Addition::Operation(self.index)),
            "remove" => self.target.remove(&path).ok_or_else(|| self.refuse(NO_PATH)),
            "replace" => {
                let value = self.value(operation)?;
                check_part(value, path.len())?;
                self.target.replace(&path, value).ok_or_else(|| self.refuse(NO_PATH))
            }
            "move" => self.move_from(&self.pointer(operation, "from")?, &path),
            "copy" => self.copy(&self.pointer(operation, "from")?, &path),
            "test" => {
                let expected = self.value(operation)?;
                let holds = self.target.read(&path).is_some_and(|found| same(&found, expected));
                if holds { Ok(()) } else { Err(EditRefused::PatchTest(self.index)) }
            }
            _ => Err(self.refuse("op must be add, remove, replace, move, copy or test")),
        }
    }

    fn move_from(&mut self, from: &[String], path: &[String]) -> Result<(), EditRefused> {
        if from == path {
            return self.target.kind(from).map(drop).ok_or_else(|| self.refuse(NO_PATH));
        }
        if path.starts_with(from) {
            return Err(self.refuse("a value cannot move into itself"));
        }

        // Only a move within one array keeps the element. Any other move is a removal and an addition.
        if let (Some((source, array)), Some((target, above))) = (from.split_last(), path.split_last())
            && array == above
            && let Some(ValueKind::Array { len }) = self.target.kind(array)
        {
            let source = array_index(source).filter(|index| *index < len).ok_or_else(|| self.refuse(NO_PATH))?;
            let target = insertion_index(target, len - 1).ok_or_else(|| self.refuse(NO_INDEX))?;
            if source != target {
                self.target.reorder(array, source, target);
            }
            return Ok(());
        }

        let value = self.target.extract(from).ok_or_else(|| self.refuse(NO_PATH))?;
        self.add(path, Cow::Owned(value), Addition::Move(self.index))
    }

    fn copy(&mut self, from: &[String], path: &[String]) -> Result<(), EditRefused> {
        let value = self.target.read(from).map(Cow::into_owned).ok_or_else(|| self.refuse("from does not exist"))?;

        self.copied += Size::from_value(&value);
        self.copied.nodes += 1;
        if self.copied.bytes > CHANGE_BYTES_MAX {
            return Err(EditRefused::TooLarge);
        }
        if self.copied.nodes > JSON_NODES_MAX {
            return Err(EditRefused::TooManyNodes);
        }
        self.add(path, Cow::Owned(value), Addition::Operation(self.index))
    }

    fn add(&mut self, path: &[String], value: Cow<'a, Value>, addition: Addition) -> Result<(), EditRefused> {
        check_part(&value, path.len())?;
        if self.target.add(path, value, addition).is_some() {
            return Ok(());
        }

        let parent = path.split_last().and_then(|(_, above)| self.target.kind(above));
        Err(self.refuse(match parent {
            Some(ValueKind::Array { .. }) => NO_INDEX,
            Some(ValueKind::Scalar) => "the parent is neither object nor array",
            Some(ValueKind::Object) | None => NO_PATH,
        }))
    }

    fn text(&self, operation: &'a Value, field: &str) -> Result<&'a str, EditRefused> {
        operation
            .get(field)
            .and_then(Value::as_str)
            .ok_or_else(|| self.refuse(&format!("{field} is missing or not a string")))
    }

    fn pointer(&self, operation: &'a Value, field: &str) -> Result<Vec<String>, EditRefused> {
        pointer_tokens(self.text(operation, field)?)
            .ok_or_else(|| self.refuse(&format!("{field} is not a JSON pointer")))
    }

    fn value(&self, operation: &'a Value) -> Result<&'a Value, EditRefused> {
        operation.get("value").ok_or_else(|| self.refuse("value is missing"))
    }

    fn refuse(&self, why: &str) -> EditRefused {
        EditRefused::Patch(format!("operation {}: {why}", self.index))
    }
}

impl<'a> Patchable<'a> for Value {
    fn kind(&mut self, path: &[String]) -> Option<ValueKind> {
        Some(match lookup(self, path)? {
            Self::Object(_) => ValueKind::Object,
            Self::Array(elements) => ValueKind::Array { len: elements.len() },
            Self::Null | Self::Bool(_) | Self::Number(_) | Self::String(_) => ValueKind::Scalar,
        })
    }

    fn read(&mut self, path: &[String]) -> Option<Cow<'_, Value>> {
        lookup(self, path).map(Cow::Borrowed)
    }

    fn add(&mut self, path: &[String], value: Cow<'a, Value>, _: Addition) -> Option<()> {
        let Some((token, above)) = path.split_last() else {
            *self = value.into_owned();
            return Some(());
        };
        match lookup_mut(self, above)? {
            Self::Object(fields) => drop(fields.insert(token.clone(), value.into_owned())),
            Self::Array(elements) => elements.insert(insertion_index(token, elements.len())?, value.into_owned()),
            Self::Null | Self::Bool(_) | Self::Number(_) | Self::String(_) => return None,
        }
        Some(())
    }

    fn remove(&mut self, path: &[String]) -> Option<()> {
        self.extract(path).map(drop)
    }

    fn replace(&mut self, path: &[String], value: &'a Value) -> Option<()> {
        *lookup_mut(self, path)? = value.clone();
        Some(())
    }

    fn reorder(&mut self, array: &[String], from: usize, to: usize) {
        if let Some(Self::Array(elements)) = lookup_mut(self, array) {
            let element = elements.remove(from);
            elements.insert(to, element);
        }
    }

    fn extract(&mut self, path: &[String]) -> Option<Value> {
        let Some((token, above)) = path.split_last() else { return Some(self.take()) };
        match lookup_mut(self, above)? {
            Self::Object(fields) => fields.remove(token),
            Self::Array(elements) => array_index(token).filter(|at| *at < elements.len()).map(|at| elements.remove(at)),
            Self::Null | Self::Bool(_) | Self::Number(_) | Self::String(_) => None,
        }
    }
}
