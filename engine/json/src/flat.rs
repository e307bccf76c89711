//! A JSON object in two reusable buffers. A [`Value`] allocates for each name, text and container, which is most of
//! the cost of a small document.
//!
//! The children of a container are consecutive nodes, and fields are sorted by name. For `{"b":[1,2],"a":true}`:
//!
//! ```text
//! nodes   1 | 2 | a: true | b: the array 0..2        the root has 2..4
//! ```

use std::fmt;
use std::ops::Range;

use serde::de::{DeserializeSeed, Deserializer, Error, MapAccess, SeqAccess, Visitor};
use serde_json::Value;

use crate::Checks;

/// A JSON object without duplicate fields. The default is the empty one.
#[derive(Debug, Default)]
pub struct Flat {
    nodes: Vec<Node>,
    /// All names and texts.
    text: String,
    root: Children,
    /// While an object is being read, the finished children of its unfinished containers.
    unfinished: Vec<Node>,
}

/// A value without the contents of an object or array.
#[derive(Clone, Copy, Debug, PartialEq)]
pub enum Item<Text> {
    /// `null`.
    Null,
    /// `true` or `false`.
    Bool(bool),
    /// Every integer that fits.
    Integer(i64),
    /// An integer above [`i64::MAX`].
    Unsigned(u64),
    /// A finite number with a fraction or an exponent.
    Float(f64),
    /// A string.
    Text(Text),
    /// An object.
    Object(Children),
    /// An array.
    Array(Children),
}

/// The fields or elements of a container, for [`Flat::children`]. The default is none.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Children(Span);

/// A range of the nodes or of the text.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
struct Span {
    start: usize,
    end: usize,
}

#[derive(Clone, Copy, Debug)]
struct Node {
    /// Empty for the element of an array.
    name: Span,
    item: Item<Span>,
}

impl Flat {
    /// The fields of the object.
    #[must_use]
    pub const fn root(&self) -> Children {
        self.root
    }

    /// The number of fields and elements at all levels.
    #[must_use]
    pub const fn nodes(&self) -> usize {
        self.nodes.len()
    }

    /// The names and values of a container's children. An element has the empty name.
    #[inline]
    pub fn children(&self, Children(span): Children) -> impl Iterator<Item = (&str, Item<&str>)> {
        let nodes = self.nodes[span.range()].iter();
        nodes.map(|node| (&self.text[node.name.range()], node.item.map_text(|text| &self.text[text.range()])))
    }

    /// Whether at most `depth_max` containers are nested, the root included.
    #[must_use]
    pub fn has_depth_within(&self, depth_max: usize) -> bool {
        self.is_within(self.root, depth_max)
    }

    /// Becomes the empty object, and keeps its memory.
    pub fn clear(&mut self) {
        self.nodes.clear();
        self.text.clear();
        self.unfinished.clear();
        self.root = Children::default();
    }

    /// Becomes the object that `from` has. Returns false for any other input, and if a field repeats or `checks`
    /// rejects a number. [`read`](crate::read) then tells why.
    pub fn read<'de>(&mut self, from: impl Deserializer<'de>, checks: &mut impl Checks) -> bool {
        self.clear();
        let root = FlatReader { flat: self, checks }.deserialize(from);
        self.set_root(root.ok())
    }

    /// Becomes a copy of `value`. Returns false if that is no object, or exceeds a limit. The limit on bytes counts
    /// names and texts, and one byte for each node.
    pub fn copy(&mut self, value: &Value, depth_max: usize, bytes_max: usize) -> bool {
        self.clear();
        let root = self.copy_item(value, depth_max, bytes_max);
        self.set_root(root)
    }

    /// Adds a node, whose number is the count of [nodes](Flat::nodes) before the call. It becomes the last child of the
    /// node `parent`, or of the root. A field has a `name`, and a container must be empty.
    ///
    /// Returns false unless the children of each container arrive in a row, and fields in the order of their names.
    #[inline]
    pub fn append(&mut self, parent: Option<usize>, name: Option<&str>, item: Item<&str>) -> bool {
        let number = self.nodes.len();
        let last_name = self.nodes.last().map(|last| &self.text[last.name.range()]);
        let is_in_order = name.is_none() || last_name < name;

        let Children(siblings) = match (parent.map(|parent| self.nodes.get_mut(parent)), name) {
            (None, Some(_)) => &mut self.root,
            (Some(Some(Node { item: Item::Object(fields), .. })), Some(_)) => fields,
            (Some(Some(Node { item: Item::Array(elements), .. })), None) => elements,
            _ => return false,
        };
        if siblings.range().is_empty() {
            siblings.start = number;
        } else if siblings.end != number || !is_in_order {
            return false;
        }
        siblings.end = number + 1;

        let name = self.keep(name.unwrap_or_default());
        let item = item.map_text(|text| self.keep(text));
        self.nodes.push(Node { name, item });
        true
    }

    /// Appends the bytes that `serde_json` writes for the object. It recurses, so check the depth first.
    pub fn write_json(&self, out: &mut Vec<u8>) {
        self.write_item(Item::Object(self.root), out);
    }

    fn write_item(&self, item: Item<&str>, out: &mut Vec<u8>) {
        // Writing to memory cannot fail.
        match item {
            Item::Null => out.extend_from_slice(b"null"),
            Item::Bool(yes) => out.extend_from_slice(if yes { b"true" } else { b"false" }),
            Item::Integer(number) => drop(serde_json::to_writer(out, &number)),
            Item::Unsigned(number) => drop(serde_json::to_writer(out, &number)),
            Item::Float(number) => drop(serde_json::to_writer(out, &number)),
            Item::Text(text) => write_text(text, out),
            Item::Object(children) | Item::Array(children) => {
                let is_object = matches!(item, Item::Object(_));
                out.push(if is_object { b'{' } else { b'[' });
                for (index, (name, child)) in self.children(children).enumerate() {
                    if index > 0 {
                        out.push(b',');
                    }
                    if is_object {
                        write_text(name, out);
                        out.push(b':');
                    }
                    self.write_item(child, out);
                }
                out.push(if is_object { b'}' } else { b']' });
            }
        }
    }

    fn is_within(&self, Children(span): Children, depth_max: usize) -> bool {
        let Some(depth_left) = depth_max.checked_sub(1) else { return false };
        self.nodes[span.range()].iter().all(|node| {
            let (Item::Object(children) | Item::Array(children)) = node.item else { return true };
            self.is_within(children, depth_left)
        })
    }

    fn set_root(&mut self, root: Option<Item<Span>>) -> bool {
        let Some(Item::Object(fields)) = root else { return false };
        self.root = fields;
        true
    }

    fn copy_item(&mut self, value: &Value, depth_max: usize, bytes_max: usize) -> Option<Item<Span>> {
        let first = self.unfinished.len();
        Some(match value {
            Value::Null => Item::Null,
            Value::Bool(yes) => Item::Bool(*yes),
            Value::Number(number) => match (number.as_i64(), number.as_u64()) {
                (Some(integer), _) => Item::Integer(integer),
                (None, Some(unsigned)) => Item::Unsigned(unsigned),
                (None, None) => Item::Float(number.as_f64().filter(|float| float.is_finite())?),
            },
            Value::String(text) => Item::Text(self.keep_within(text, bytes_max)?),
            Value::Array(elements) => {
                self.copy_children(elements.iter().map(|element| ("", element)), depth_max, bytes_max)?;
                Item::Array(self.finish(first))
            }
            Value::Object(fields) => {
                self.copy_children(fields.iter().map(|(name, field)| (name.as_str(), field)), depth_max, bytes_max)?;
                Item::Object(self.finish_fields(first)?)
            }
        })
    }

    fn copy_children<'a>(
        &mut self,
        children: impl Iterator<Item = (&'a str, &'a Value)>,
        depth_max: usize,
        bytes_max: usize,
    ) -> Option<()> {
        let depth_left = depth_max.checked_sub(1)?;
        for (name, child) in children {
            let name = self.keep_within(name, bytes_max)?;
            let item = self.copy_item(child, depth_left, bytes_max)?;
            self.unfinished.push(Node { name, item });
        }
        Some(())
    }

    fn keep_within(&mut self, text: &str, bytes_max: usize) -> Option<Span> {
        let bytes = self.text.len() + self.nodes.len() + self.unfinished.len();
        (bytes + text.len() <= bytes_max).then(|| self.keep(text))
    }

    #[inline]
    fn keep(&mut self, text: &str) -> Span {
        let start = self.text.len();
        self.text.push_str(text);
        Span { start, end: self.text.len() }
    }

    /// Ends a container, whose children are the unfinished nodes from `first` on.
    fn finish(&mut self, first: usize) -> Children {
        let start = self.nodes.len();
        self.nodes.extend_from_slice(&self.unfinished[first..]);
        self.unfinished.truncate(first);
        Children(Span { start, end: self.nodes.len() })
    }

    /// Like [`Flat::finish`], for an object. Returns `None` if a field repeats.
    fn finish_fields(&mut self, first: usize) -> Option<Children> {
        let name = |node: &Node| &self.text.as_bytes()[node.name.range()];
        let ascends = |fields: &[Node]| fields.is_sorted_by(|one, next| name(one) < name(next));

        let fields = &mut self.unfinished[first..];
        if !ascends(fields) {
            fields.sort_unstable_by_key(name);
            if !ascends(fields) {
                return None;
            }
        }
        Some(self.finish(first))
    }
}

/// Appends a string as `serde_json` writes it.
#[inline]
pub fn write_text(text: &str, out: &mut Vec<u8>) {
    // Without an early exit, the compiler tests many bytes at once.
    let needs_escapes =
        text.bytes().fold(false, |found, byte| found | (byte < b' ') | (byte == b'"') | (byte == b'\\'));
    if needs_escapes {
        // Writing to memory cannot fail.
        let _ = serde_json::to_writer(out, text);
        return;
    }

    out.reserve(text.len() + 2);
    out.push(b'"');
    out.extend_from_slice(text.as_bytes());
    out.push(b'"');
}

impl<Text> Item<Text> {
    #[inline]
    fn map_text<Other>(self, map: impl FnOnce(Text) -> Other) -> Item<Other> {
        match self {
            Self::Null => Item::Null,
            Self::Bool(yes) => Item::Bool(yes),
            Self::Integer(number) => Item::Integer(number),
            Self::Unsigned(number) => Item::Unsigned(number),
            Self::Float(number) => Item::Float(number),
            Self::Text(text) => Item::Text(map(text)),
            Self::Object(fields) => Item::Object(fields),
            Self::Array(elements) => Item::Array(elements),
        }
    }
}

impl Span {
    #[inline]
    const fn range(self) -> Range<usize> {
        self.start..self.end
    }
}

/// Reads one value into a [`Flat`].
struct FlatReader<'a, C> {
    flat: &'a mut Flat,
    checks: &'a mut C,
}

impl<C> FlatReader<'_, C> {
    const fn for_child(&mut self) -> FlatReader<'_, C> {
        FlatReader { flat: self.flat, checks: self.checks }
    }
}

impl<'de, C: Checks> DeserializeSeed<'de> for FlatReader<'_, C> {
    type Value = Item<Span>;

    #[inline]
    fn deserialize<D: Deserializer<'de>>(self, from: D) -> Result<Self::Value, D::Error> {
        from.deserialize_any(self)
    }
}

impl<'de, C: Checks> Visitor<'de> for FlatReader<'_, C> {
    type Value = Item<Span>;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("any JSON value")
    }

    fn visit_unit<E>(self) -> Result<Self::Value, E> {
        Ok(Item::Null)
    }

    fn visit_bool<E>(self, value: bool) -> Result<Self::Value, E> {
        Ok(Item::Bool(value))
    }

    fn visit_i64<E>(self, value: i64) -> Result<Self::Value, E> {
        Ok(Item::Integer(value))
    }

    fn visit_u64<E>(self, value: u64) -> Result<Self::Value, E> {
        Ok(i64::try_from(value).map_or(Item::Unsigned(value), Item::Integer))
    }

    fn visit_f64<E: Error>(self, value: f64) -> Result<Self::Value, E> {
        self.checks.float(value).filter(|float| float.is_finite()).map(Item::Float).ok_or_else(|| E::custom(""))
    }

    #[inline]
    fn visit_str<E>(self, value: &str) -> Result<Self::Value, E> {
        Ok(Item::Text(self.flat.keep(value)))
    }

    fn visit_seq<A: SeqAccess<'de>>(mut self, mut access: A) -> Result<Self::Value, A::Error> {
        let first = self.flat.unfinished.len();
        while let Some(item) = access.next_element_seed(self.for_child())? {
            self.flat.unfinished.push(Node { name: Span::default(), item });
        }
        Ok(Item::Array(self.flat.finish(first)))
    }

    fn visit_map<A: MapAccess<'de>>(mut self, mut access: A) -> Result<Self::Value, A::Error> {
        let first = self.flat.unfinished.len();
        while let Some(name) = access.next_key_seed(self.for_child())? {
            let Item::Text(name) = name else { return Err(A::Error::custom("")) };
            let item = access.next_value_seed(self.for_child())?;
            self.flat.unfinished.push(Node { name, item });
        }
        self.flat.finish_fields(first).map(Item::Object).ok_or_else(|| A::Error::custom(""))
    }
}
