//! Computes shapes and identities, the hashes that decide which concurrent writes are the same write. Stored changes
//! depend on them, so they can never change.
//!
//! For example, two servers each receive a PUT that turns `[a]` into `[a, b]`. Both derive the identity of `b` from
//! that of `a` and the shape of `b`, so they merge to `[a, b]` instead of `[a, b, b]`.
//!
//! | An element that | derives its identity from |
//! |---|---|
//! | its array was created with | its index at that time |
//! | a PUT or merge patch inserts | its left neighbour's identity and its own shape |
//! | a JSON Patch inserts, with an idempotency key | the request's receipt |
//! | a JSON Patch inserts, without a key | its operation id, so it equals no other |
//! | a JSON Patch moves in from elsewhere | the id of the moved value |

use serde::{Deserialize, Serialize};
use serde_json::Value;

use super::op::Id;
use super::rows::Literal;
use crate::documents::json;

/// A shape or an identity.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) struct Digest([u8; 8]);

/// The first byte of each hash's input.
#[derive(Clone, Copy)]
enum HashDomain {
    Scalar = 0,
    Map = 1,
    List = 2,
    Unique = 3,
    Initial = 4,
    Following = 5,
    Given = 6,
}

impl Digest {
    /// The shape of a JSON value.
    pub(crate) fn value_shape(value: &Value) -> Self {
        match value {
            Value::Object(fields) => {
                Self::map_shape(json::sorted(fields).map(|(name, field)| (name, Self::value_shape(field))))
            }
            Value::Array(elements) => Self::list_shape(elements.iter().map(Self::value_shape)),
            Value::Null | Value::Bool(_) | Value::Number(_) | Value::String(_) => {
                Self::scalar_shape(Literal::from_json(value))
            }
        }
    }

    /// The shape of a value that is not a container.
    pub(crate) fn scalar_shape(scalar: Literal<'_>) -> Self {
        Self::hash(HashDomain::Scalar, |hasher| {
            match scalar {
                Literal::Null | Literal::Map | Literal::List => hasher.update(&[0]),
                Literal::Bool(yes) => hasher.update(&[1, u8::from(yes)]),
                Literal::Integer(number) | Literal::Counter(number) => {
                    hasher.update(&[2]).update(&number.to_le_bytes())
                }
                Literal::Unsigned(number) => hasher.update(&[3]).update(&number.to_le_bytes()),
                Literal::Float(number) => hasher.update(&[4]).update(&number.to_le_bytes()),
                Literal::Text(text) => hasher.update(&[5]).update(text.as_bytes()),
            };
        })
    }

    /// The shape of a map, from the shapes of its fields in key order.
    pub(crate) fn map_shape<'a>(fields: impl Iterator<Item = (&'a str, Self)>) -> Self {
        Self::hash(HashDomain::Map, |hasher| {
            for (key, shape) in fields {
                hasher.update(&(key.len() as u64).to_le_bytes()).update(key.as_bytes()).update(&shape.0);
            }
        })
    }

    /// The shape of a list.
    pub(crate) fn list_shape(elements: impl Iterator<Item = Self>) -> Self {
        Self::hash(HashDomain::List, |hasher| {
            for shape in elements {
                hasher.update(&shape.0);
            }
        })
    }

    /// The identity of an element that equals no other.
    pub(crate) fn unique(id: Id) -> Self {
        Self::hash(HashDomain::Unique, |hasher| {
            hasher.update(&id.counter.to_le_bytes()).update(&id.author);
        })
    }

    /// The identity of an element that its list was created with.
    pub(crate) fn initial(index: u32) -> Self {
        Self::hash(HashDomain::Initial, |hasher| {
            hasher.update(&index.to_le_bytes());
        })
    }

    /// The identity of an element that a PUT or merge patch inserts after `neighbour`. The writer raises `number`
    /// until no other element of the list has the result.
    pub(crate) fn following(neighbour: Self, shape: Self, number: u32) -> Self {
        Self::hash(HashDomain::Following, |hasher| {
            hasher.update(&neighbour.0).update(&shape.0).update(&number.to_le_bytes());
        })
    }

    /// The identity of an element that several servers may insert for one `reason`, such as one idempotency key.
    pub(crate) fn given(reason: &[u8], number: usize) -> Self {
        Self::hash(HashDomain::Given, |hasher| {
            hasher.update(&(number as u64).to_le_bytes()).update(reason);
        })
    }

    pub(crate) const fn bytes(&self) -> &[u8] {
        &self.0
    }

    fn hash(kind: HashDomain, write: impl FnOnce(&mut blake3::Hasher)) -> Self {
        let mut hasher = blake3::Hasher::new();
        hasher.update(&[kind as u8]);
        write(&mut hasher);
        Self(hasher.finalize().as_bytes().first_chunk().copied().unwrap_or_default())
    }
}
