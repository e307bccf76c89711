//! What an order can sort by, and an index can hold: a field, the key, or the time of modification.

use knot_engine::Wall;
use serde_json::Value;

use super::scalar::Scalar;
use super::syntax::{FieldPath, Scanner, SyntaxError};

/// A document as an order sees it.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Subject<'a> {
    pub(crate) key: &'a str,
    pub(crate) modified: Wall,
    pub(crate) value: &'a Value,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Attribute {
    Key,
    Modified,
    Field(FieldPath),
}

impl Attribute {
    /// Reads `key()`, `modified()` or a path. The name of a field has no brackets unless it is quoted, so they differ.
    pub(super) fn parse(scanner: &mut Scanner<'_>, is_keyword: impl Fn(&str) -> bool) -> Result<Self, SyntaxError> {
        for (name, attribute) in [("key()", Self::Key), ("modified()", Self::Modified)] {
            if scanner.rest().starts_with(name) {
                scanner.offset += name.len();
                return Ok(attribute);
            }
        }
        scanner.path(is_keyword).map(Self::Field)
    }

    /// The attribute's value in a document. A missing field counts as null.
    pub(super) fn value_in<'a>(&self, document: Subject<'a>) -> Scalar<'a> {
        match self {
            Self::Key => Scalar::Text(document.key.into()),
            Self::Modified => Scalar::number(&document.modified.0.into()),
            Self::Field(path) => path.find(document.value).map_or(Scalar::Null, Scalar::from_json),
        }
    }

    pub(super) const fn path(&self) -> Option<&FieldPath> {
        if let Self::Field(path) = self { Some(path) } else { None }
    }
}
