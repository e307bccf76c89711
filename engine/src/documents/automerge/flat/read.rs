//! Reads a *slot* of the flat form, which is a field or element, as JSON.
//!
//! It also gives writers a slot's *targets*: the container and key that an operation names to write there. A full state
//! has two trees: the *merged* tree holds what the authors meant, and the *plain* tree what Automerge, and so an
//! earlier release, reads. Ids can differ between them, so targets come in pairs, the plain one first.

use serde::{Serialize, Serializer};
use serde_json::{Number, Value};

use super::slots::{ChildSlots, SlotIndex, Slots};
use crate::documents::automerge::identity::Digest;
use crate::documents::automerge::op::{OpKey, Target};
use crate::documents::automerge::rows::Literal;
use crate::documents::json::array_index;

/// A capacity hint: punctuation, and the digits of a number.
const JSON_BYTES_PER_VALUE: usize = 6;

/// A slot with its contents. It serialises like the `Value` that it stands for.
#[derive(Clone, Copy)]
pub(super) struct Subtree<'a> {
    pub(super) slots: &'a Slots,
    pub(super) index: SlotIndex,
}

/// When two numbers are equal.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Equality {
    /// As for `==` on a `Value`.
    Value,
    /// They have the same JSON text, so `0.0` is not `-0.0`.
    Text,
}

impl<'a> Subtree<'a> {
    pub(super) const fn root(slots: &'a Slots) -> Self {
        Self { slots, index: SlotIndex::ROOT }
    }

    pub(super) const fn at(self, index: SlotIndex) -> Self {
        Self { index, ..self }
    }

    #[inline]
    pub(super) fn literal(self) -> Literal<'a> {
        self.slots.literal(self.index)
    }

    #[inline]
    pub(super) fn key(self) -> &'a str {
        self.slots.key(self.index)
    }

    pub(super) fn len(self) -> usize {
        self.members().len()
    }

    pub(super) fn children(self) -> impl Iterator<Item = Self> {
        self.members().iter().map(move |index| self.at(index))
    }

    pub(super) fn element(self, at: usize) -> Option<Self> {
        self.members().get(at).map(|index| self.at(index))
    }

    pub(super) fn field(self, key: &str) -> Option<Self> {
        self.slots.field(self.index, key).filter(|_| self.literal() == Literal::Map).map(|index| self.at(index))
    }

    /// Follows one token of a JSON pointer.
    pub(super) fn child(self, token: &str) -> Option<Self> {
        if self.literal() == Literal::List { self.element(array_index(token)?) } else { self.field(token) }
    }

    pub(super) fn value(self) -> Value {
        match self.literal() {
            Literal::Map => {
                Value::Object(self.children().map(|field| (field.key().to_owned(), field.value())).collect())
            }
            Literal::List => {
                let mut elements = Vec::with_capacity(self.len());
                elements.extend(self.children().map(Self::value));
                Value::Array(elements)
            }
            Literal::Null => Value::Null,
            Literal::Bool(yes) => Value::Bool(yes),
            Literal::Text(text) => Value::from(text),
            number @ (Literal::Integer(_) | Literal::Unsigned(_) | Literal::Float(_) | Literal::Counter(_)) => {
                number.number().map_or(Value::Null, Value::Number)
            }
        }
    }

    pub(super) fn equals(self, value: &Value, equality: Equality) -> bool {
        match (self.literal(), value) {
            (Literal::Map, Value::Object(fields)) => {
                // The keys are in the same order, unless another crate has enabled serde_json's `preserve_order`.
                let is_equal = |(field, (key, other)): (Self, (&String, &Value))| {
                    let field = Some(field).filter(|field| field.key() == key).or_else(|| self.field(key));
                    field.is_some_and(|field| field.equals(other, equality))
                };
                self.len() == fields.len() && self.children().zip(fields).all(is_equal)
            }
            (Literal::List, Value::Array(others)) => {
                self.len() == others.len()
                    && self.children().zip(others).all(|(one, other)| one.equals(other, equality))
            }
            (Literal::Text(text), Value::String(other)) => text == other,
            (Literal::Bool(yes), Value::Bool(other)) => yes == *other,
            (Literal::Null, Value::Null) => true,
            (literal, Value::Number(other)) => literal.number().is_some_and(|number| equality.holds(&number, other)),
            (_, _) => false,
        }
    }

    /// Hashes the value with its contents, as [`Item::shape`](crate::documents::automerge::view::Item::shape) does.
    pub(super) fn shape(self) -> Digest {
        let literal = self.literal();
        if literal == Literal::Map {
            Digest::map_shape(self.children().map(|field| (field.key(), field.shape())))
        } else if literal == Literal::List {
            Digest::list_shape(self.children().map(Self::shape))
        } else {
            Digest::scalar_shape(&literal.atom())
        }
    }

    /// The slot as a target in the plain tree, and in the merged tree.
    pub(super) fn targets(self) -> [Target; 2] {
        match self.slots.element_position(self.index) {
            Some(element_position) => {
                let positions = [element_position.insertion.plain, element_position.insertion.merged];
                self.parent().targets_at(positions.map(|position| OpKey::Element(self.slots.ids().id(position))))
            }
            None => self.parent().field_targets(self.key()),
        }
    }

    /// The targets of a new field of this map.
    pub(super) fn field_targets(self, key: &str) -> [Target; 2] {
        let key = OpKey::Field(key.into());
        self.targets_at([key.clone(), key])
    }

    /// The targets of a new element of this list.
    pub(super) fn insertion_targets(self, after: Option<SlotIndex>) -> [Target; 2] {
        let element_position = after.and_then(|after| self.slots.element_position(after));
        let positions = [
            element_position.map(|position| position.insertion.plain),
            element_position.map(|position| position.shown_at),
        ];
        self.targets_at(positions.map(|position| OpKey::After(position.map(|serial| self.slots.ids().id(serial)))))
    }

    fn targets_at(self, [plain, merged]: [OpKey; 2]) -> [Target; 2] {
        let id_pair = self.slots.id_pair(self.index);
        [(id_pair.plain, plain), (id_pair.merged, merged)]
            .map(|(container, key)| Target { container: self.slots.ids().id(container), key })
    }

    fn parent(self) -> Self {
        self.at(self.slots.parent(self.index))
    }

    #[inline]
    fn members(self) -> ChildSlots<'a> {
        self.slots.children(self.index)
    }
}

impl Equality {
    fn holds(self, one: &Number, other: &Number) -> bool {
        let is_negative = |number: &Number| number.as_f64().is_some_and(f64::is_sign_negative);
        one == other && (self == Self::Value || is_negative(one) == is_negative(other))
    }
}

impl Serialize for Subtree<'_> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        match self.literal() {
            Literal::Null => serializer.serialize_unit(),
            Literal::Bool(yes) => serializer.serialize_bool(yes),
            Literal::Integer(number) | Literal::Counter(number) => serializer.serialize_i64(number),
            Literal::Unsigned(number) => serializer.serialize_u64(number),
            Literal::Float(number) => serializer.serialize_f64(number),
            Literal::Text(text) => serializer.serialize_str(text),
            Literal::Map => serializer.collect_map(self.children().map(|field| (field.key(), field))),
            Literal::List => serializer.collect_seq(self.children()),
        }
    }
}

/// The document as compact JSON.
pub(super) fn json(slots: &Slots) -> Vec<u8> {
    let mut json = Vec::with_capacity(slots.size().bytes + slots.size().nodes * JSON_BYTES_PER_VALUE + 2);
    serde_json::to_writer(&mut json, &Subtree::root(slots)).expect("all keys are strings");
    json
}
