//! Reads the winning values of the merged tree as JSON, without copying them.
//!
//! Nearly all slots have one live value, which a read simply follows. Only where it meets concurrent writes does it ask
//! [`groups`](mod@super::groups) for the winner, or a [`Layout`] for the elements of an array. The [view](super::view)
//! adds the rivals.

use serde_json::{Map, Number, Value};

use super::groups::{are_interchangeable, counter_total, groups};
use crate::documents::automerge::format::{Digest, Literal};
use crate::documents::automerge::trees::{Flag, Layout, Serial, Serials, SlotIter, TreeRef};
use crate::documents::json::{SCALAR_BYTES, Size, array_index};

/// A value as reads show it.
#[derive(Clone, Debug)]
pub(crate) struct Shown<'a> {
    tree: TreeRef<'a>,
    group: ShownGroup,
}

/// The stored values that read as one, the greatest id first.
#[derive(Clone, Debug)]
enum ShownGroup {
    One(Serial),
    /// It is empty for a document without a change.
    Several(Box<[Serial]>),
}

/// The fields of an object with their names, or the elements of an array with empty names.
pub(crate) struct ShownChildren<'a> {
    tree: TreeRef<'a>,
    source: ChildSource<'a>,
}

enum ChildSource<'a> {
    Slots(SlotIter<'a>),
    Resolved(std::vec::IntoIter<(&'a str, Shown<'a>)>),
}

/// When two numbers are equal.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Equality {
    /// As for `==` on a `Value`.
    Value,
    /// They have the same JSON text, so `0.0` is not `-0.0`.
    Text,
}

impl<'a> Shown<'a> {
    /// Reads values that unite, of which the one with the greatest id is first.
    pub(crate) fn new(tree: TreeRef<'a>, group: &[Serial]) -> Self {
        Self {
            tree,
            group: if let [only] = group { ShownGroup::One(*only) } else { ShownGroup::Several(group.into()) },
        }
    }

    /// Reads the winner among the slots of one field or element. `None` if it was removed.
    #[inline(always)]
    pub(crate) fn from_slots(tree: TreeRef<'a>, slots: &[Serial]) -> Option<Self> {
        if let [slot] = slots
            && let Some(value) = tree.sole_value(*slot)
        {
            return Some(Self { tree, group: ShownGroup::One(value) });
        }
        Self::from_concurrent(tree, slots)
    }

    fn from_concurrent(tree: TreeRef<'a>, slots: &[Serial]) -> Option<Self> {
        let live = &tree.live_descending(slots);
        let greatest = live.get(..1)?;
        Some(if are_interchangeable(tree, live) {
            Self::new(tree, greatest)
        } else {
            Self::new(tree, &groups(tree, live)[0])
        })
    }

    /// The scalar, or the kind of the container. A counter has its total.
    #[inline(always)]
    pub(crate) fn literal(&self) -> Literal<'a> {
        if let ShownGroup::One(value) = self.group
            && !self.tree.has(value, Flag::Incremented)
        {
            return self.tree.literal(value);
        }
        self.united_literal()
    }

    fn united_literal(&self) -> Literal<'a> {
        let literal = self.group().first().map_or(Literal::Map, |value| self.tree.literal(*value));
        let is_number = matches!(literal, Literal::Integer(_) | Literal::Counter(_));
        if is_number && self.group().iter().any(|value| self.tree.is_counter(*value)) {
            return Literal::Counter(counter_total(self.tree, self.group()));
        }
        literal
    }

    #[inline(always)]
    pub(crate) fn children(&self) -> ShownChildren<'a> {
        let tree = self.tree;
        let source = match self.group {
            ShownGroup::One(container) if !tree.has(container, Flag::Tangled) => {
                ChildSource::Slots(tree.tree.slots(container))
            }
            ShownGroup::One(_) | ShownGroup::Several(_) => ChildSource::Resolved(self.resolved_children().into_iter()),
        };
        ShownChildren { tree, source }
    }

    pub(crate) fn field(&self, name: &str) -> Option<Self> {
        match &self.group {
            ShownGroup::One(map) => Self::from_slots(self.tree, &[self.tree.field(*map, name)?]),
            ShownGroup::Several(maps) => Self::from_slots(self.tree, &self.tree.fields(maps, name)),
        }
    }

    /// Follows one token of a JSON pointer.
    pub(crate) fn child(&self, token: &str) -> Option<Self> {
        if self.literal() != Literal::List {
            return self.field(token);
        }
        let layout = Layout::new(self.tree, self.group());
        let index = array_index(token).filter(|index| *index < layout.len())?;
        Self::from_slots(self.tree, &layout.slots(index))
    }

    pub(crate) fn value(&self) -> Value {
        let literal = self.literal();
        if literal == Literal::Map {
            Value::Object(self.children().map(|(name, field)| (name.to_owned(), field.value())).collect())
        } else if literal == Literal::List {
            Value::Array(self.children().map(|(_, element)| element.value()).collect())
        } else {
            literal.value()
        }
    }

    /// The bytes that `serde_json` writes for the value.
    pub(crate) fn json(&self) -> Vec<u8> {
        /// A capacity hint: punctuation, and the digits of a number.
        const BYTES_PER_VALUE: usize = 6;

        let size = self.tree.size_max(self.group());
        let mut json = Vec::with_capacity(size.bytes + (size.nodes + 1) * BYTES_PER_VALUE);
        self.write_json(&mut json);
        json
    }

    #[inline(always)]
    fn write_json(&self, json: &mut Vec<u8>) {
        match self.literal() {
            Literal::Null => write_scalar(json, ()),
            Literal::Bool(yes) => write_scalar(json, yes),
            Literal::Integer(number) | Literal::Counter(number) => write_scalar(json, number),
            Literal::Unsigned(number) => write_scalar(json, number),
            Literal::Float(number) => write_scalar(json, number),
            Literal::Text(text) => write_text(json, text),
            Literal::Map => self.write_children(json, *b"{}"),
            Literal::List => self.write_children(json, *b"[]"),
        }
    }

    fn write_children(&self, json: &mut Vec<u8>, [opening, closing]: [u8; 2]) {
        json.push(opening);
        let start = json.len();
        for (name, child) in self.children() {
            if json.len() > start {
                json.push(b',');
            }
            if opening == b'{' {
                write_text(json, name);
                json.push(b':');
            }
            child.write_json(json);
        }
        json.push(closing);
    }

    #[inline(always)]
    pub(crate) fn equals(&self, value: &Value, equality: Equality) -> bool {
        match (self.literal(), value) {
            (Literal::Map, Value::Object(fields)) => self.has_fields(fields, equality),
            (Literal::List, Value::Array(elements)) => self.has_elements(elements, equality),
            (Literal::Text(text), Value::String(other)) => text == other,
            (Literal::Bool(yes), Value::Bool(other)) => yes == *other,
            (Literal::Null, Value::Null) => true,
            (Literal::Float(number), Value::Null) => !number.is_finite(),
            (literal, Value::Number(other)) => literal.number().is_some_and(|number| equality.holds(&number, other)),
            (_, _) => false,
        }
    }

    fn has_fields(&self, fields: &Map<String, Value>, equality: Equality) -> bool {
        let mut others = fields.iter();
        for (name, field) in self.children() {
            // The names are in the same order, unless another crate has enabled serde_json's `preserve_order`.
            let other = others.next().filter(|(key, _)| *key == name).map(|(_, other)| other);
            let Some(other) = other.or_else(|| fields.get(name)) else { return false };
            if !field.equals(other, equality) {
                return false;
            }
        }
        others.len() == 0
    }

    fn has_elements(&self, elements: &[Value], equality: Equality) -> bool {
        let mut children = self.children();
        for other in elements {
            let Some((_, element)) = children.next() else { return false };
            if !element.equals(other, equality) {
                return false;
            }
        }
        children.next().is_none()
    }

    /// Whether both have the same JSON value. It stops at the first difference.
    pub(super) fn reads_like(&self, other: &Self) -> bool {
        let [literal, other_literal] = [self, other].map(Self::literal);
        if !literal.is_container() {
            return literal == other_literal || literal.value() == other_literal.value();
        }

        let mut others = other.children();
        let is_equal = |(name, one): (&str, Self)| {
            others.next().is_some_and(|(other_name, other)| name == other_name && one.reads_like(&other))
        };
        literal == other_literal && self.children().all(is_equal) && others.next().is_none()
    }

    /// A hash of the value with all its contents.
    pub(crate) fn shape(&self) -> Digest {
        let literal = self.literal();
        if literal == Literal::Map {
            Digest::map_shape(self.children().map(|(name, field)| (name, field.shape())))
        } else if literal == Literal::List {
            Digest::list_shape(self.children().map(|(_, element)| element.shape()))
        } else {
            Digest::scalar_shape(literal)
        }
    }

    /// Like [`Size::from_value`].
    pub(crate) fn size(&self) -> Size {
        let literal = self.literal();
        if literal.is_container() {
            return Size::from_children(self.children().map(|(name, child)| (name, child.size())));
        }
        Size { nodes: 0, bytes: if let Literal::Text(text) = literal { text.len() } else { SCALAR_BYTES } }
    }

    fn group(&self) -> &[Serial] {
        match &self.group {
            ShownGroup::One(value) => std::slice::from_ref(value),
            ShownGroup::Several(values) => values,
        }
    }

    fn resolved_children(&self) -> Vec<(&'a str, Self)> {
        let read = |slots: Serials| Some((self.tree.name(slots[0]), Self::from_slots(self.tree, &slots)?));
        if self.literal() != Literal::List {
            return field_slots(self.tree, self.group()).into_iter().filter_map(read).collect();
        }
        let layout = Layout::new(self.tree, self.group());
        (0..layout.len()).filter_map(|index| read(layout.slots(index))).collect()
    }
}

impl<'a> Iterator for ShownChildren<'a> {
    type Item = (&'a str, Shown<'a>);

    #[inline(always)]
    fn next(&mut self) -> Option<Self::Item> {
        let tree = self.tree;
        let slots = match &mut self.source {
            ChildSource::Slots(slots) => slots,
            ChildSource::Resolved(children) => return children.next(),
        };
        loop {
            let slot = slots.next()?;
            if tree.has_live_value(slot) {
                return Some((tree.name(slot), Shown::from_slots(tree, &[slot])?));
            }
        }
    }
}

impl Equality {
    fn holds(self, one: &Number, other: &Number) -> bool {
        let is_negative = |number: &Number| number.as_f64().is_some_and(f64::is_sign_negative);
        one == other && (self == Self::Value || is_negative(one) == is_negative(other))
    }
}

/// Writes a JSON string. Most need no escape, and are simply copied.
#[inline(always)]
fn write_text(json: &mut Vec<u8>, text: &str) {
    /// From this length on, a search without an early exit is faster: the compiler checks many bytes at once.
    const LONG_BYTES: usize = 32;

    let is_special = |byte: u8| (byte < b' ') | (byte == b'"') | (byte == b'\\');
    let needs_escape = match text.len() {
        ..LONG_BYTES => text.bytes().any(is_special),
        _ => text.bytes().fold(false, |found, byte| found | is_special(byte)),
    };
    if needs_escape {
        return write_scalar(json, text);
    }
    json.push(b'"');
    json.extend_from_slice(text.as_bytes());
    json.push(b'"');
}

fn write_scalar(json: &mut Vec<u8>, scalar: impl serde::Serialize) {
    serde_json::to_writer(json, &scalar).expect("a scalar can be written to memory");
}

/// The slots of each field in the union of `maps`, in the order of their names. Removed fields are included.
pub(super) fn field_slots(tree: TreeRef<'_>, maps: &[Serial]) -> Vec<Serials> {
    if let [map] = maps {
        return tree.slots(*map).map(|slot| Serials::from([slot])).collect();
    }
    let mut slots: Vec<Serial> = maps.iter().flat_map(|map| tree.slots(*map)).collect();
    slots.sort_by_key(|slot| tree.name(*slot));
    slots.chunk_by(|one, next| tree.name(*one) == tree.name(*next)).map(Serials::from).collect()
}
