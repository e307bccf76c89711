//! Reads a document's first change without building its state.
//!
//! Only the layout of [`encode`](super::encode) is accepted: the shortest runs and integers, and operations that follow
//! the JSON breadth first, in key order. Each field and element is then written once, so the change is valid and has no
//! conflicts. A trial judges every other change.

use std::ops::Range;

use serde::{Serialize, Serializer};

use super::chunk::{
    self, ACTION, Columns, INSERT, KEY_ACTOR, KEY_COUNTER, KEY_TEXT, OBJECT_ACTOR, OBJECT_COUNTER, PREDECESSOR_ACTOR,
    PREDECESSOR_COUNT, PREDECESSOR_COUNTER, Reader, VALUE, VALUE_META,
};
use super::encode::{
    AUTHOR, DELETE, DOUBLE, FALSE, LIST_HEAD, MAKE_LIST, MAKE_MAP, NULL, SEQ, SET, SIGNED, START_OP, TEXT, TRUE,
    UNSIGNED,
};
use super::{DELETE_MESSAGE, note};
use crate::documents::{ACTOR_BYTES, CHANGE_BYTES_MAX, DOCUMENT_BYTES_MAX, JSON_DEPTH_MAX};
use crate::identity::ChangeHash;

/// The counter that stands for the top-level map.
const ROOT: usize = 0;
/// A capacity hint: punctuation, and the digits of a number.
const JSON_BYTES_PER_VALUE: usize = 10;

/// The content of a first change.
pub(super) struct Creation<'a> {
    /// Indexed by the counters of their operations.
    values: Vec<Written<'a>>,
    /// Of all keys and encoded scalars.
    bytes: usize,
}

struct Written<'a> {
    /// Empty for an element.
    key: &'a str,
    literal: Literal<'a>,
    depth: usize,
}

/// A container holds the counters of its values.
#[derive(PartialEq)]
enum Literal<'a> {
    Null,
    Bool(bool),
    Integer(i64),
    Unsigned(u64),
    Float(f64),
    Text(&'a str),
    Map(Range<usize>),
    List(Range<usize>),
}

impl<'a> Creation<'a> {
    /// The bytes are untrusted. Checks neither the checksum, nor that the dependency is the genesis.
    pub(super) fn decode(bytes: &'a [u8]) -> Option<Self> {
        let columns = columns(bytes)?;
        let has_note = !columns.get(PREDECESSOR_ACTOR).is_empty();
        let count = usize::try_from(columns.ops).ok()?.checked_sub(if has_note { note::OPS } else { 0 })?;
        let mut values = Vec::with_capacity(count.min(bytes.len()) + 1);
        values.push(Written { key: "", literal: Literal::Map(0..0), depth: 0 });
        let mut creation = Self { values, bytes: columns.get(VALUE).len() };
        let (mut rows, mut container) = (Rows::new(&columns), ROOT);
        for _ in 0..count {
            let row = rows.next().filter(|row| row.container >= container && row.replaces.is_none())?;
            container = row.container;
            creation.push(row)?;
        }
        if has_note {
            let scratch = |literal, replaces| Row { container: ROOT, slot: Slot::Field(""), literal, replaces };
            (rows.next()? == scratch(Some(Literal::Text(note::EMPTY)), None)).then_some(())?;
            (rows.next()? == scratch(None, Some(creation.values.len()))).then_some(())?;
        }
        rows.is_finished().then_some(creation)
    }

    pub(super) fn json(&self) -> Vec<u8> {
        let mut json = Vec::with_capacity(self.bytes + self.values.len() * JSON_BYTES_PER_VALUE);
        serde_json::to_writer(&mut json, &self.root()).expect("all keys are strings");
        json
    }

    fn root(&self) -> Subtree<'_> {
        Subtree { values: &self.values, literal: &self.values[ROOT].literal }
    }

    /// `None` unless the row is the next field or element of its container.
    fn push(&mut self, row: Row<'a>) -> Option<()> {
        let (counter, last_key) = (self.values.len(), self.values.last()?.key);
        let container = self.values.get_mut(row.container)?;
        let (key, siblings) = match (row.slot, &mut container.literal) {
            (Slot::Field(key), Literal::Map(fields)) if Range::is_empty(fields) || last_key < key => (key, fields),
            (Slot::After(before), Literal::List(elements)) if before == elements.clone().next_back() => ("", elements),
            _ => return None,
        };
        *siblings = counter - siblings.len()..counter + 1;
        let (literal, depth) = (row.literal?, container.depth + 1);
        let is_too_deep = matches!(literal, Literal::Map(_) | Literal::List(_)) && depth >= JSON_DEPTH_MAX;
        // A run can repeat a long key many times.
        self.bytes += key.len();
        (!is_too_deep && self.bytes <= DOCUMENT_BYTES_MAX).then(|| self.values.push(Written { key, literal, depth }))
    }
}

/// `None` unless the chunk is an actor's first edit, has one dependency and refers to no other actor.
fn columns(bytes: &[u8]) -> Option<Columns<'_>> {
    let mut reader = chunk::body(bytes).filter(|_| bytes.len() <= CHANGE_BYTES_MAX)?;
    (reader.unsigned()? == 1).then_some(())?;
    let (_genesis, actor) = (reader.take(size_of::<ChangeHash>())?, reader.prefixed()?);
    (actor.len() == ACTOR_BYTES && reader.unsigned()? == SEQ && reader.unsigned()? == START_OP).then_some(())?;
    let (_wall, message, other_actors) = (reader.signed()?, reader.text()?, reader.unsigned()?);
    (other_actors == 0 && message != DELETE_MESSAGE).then_some(())?;
    Columns::read(&mut reader).filter(|columns| reader.0.is_empty() && !columns.lists_empty)
}

/// Serialises like the `Value` that it stands for.
struct Subtree<'a> {
    values: &'a [Written<'a>],
    literal: &'a Literal<'a>,
}

impl Serialize for Subtree<'_> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let Self { values, literal } = *self;
        let children = |counters: &Range<usize>| {
            values[counters.clone()].iter().map(|child| (child.key, Self { values, literal: &child.literal }))
        };
        match literal {
            Literal::Null => serializer.serialize_unit(),
            Literal::Bool(yes) => serializer.serialize_bool(*yes),
            Literal::Integer(number) => serializer.serialize_i64(*number),
            Literal::Unsigned(number) => serializer.serialize_u64(*number),
            Literal::Float(number) => serializer.serialize_f64(*number),
            Literal::Text(text) => serializer.serialize_str(text),
            Literal::Map(fields) => serializer.collect_map(children(fields)),
            Literal::List(elements) => serializer.collect_seq(children(elements).map(|(_, element)| element)),
        }
    }
}

/// One operation. Numbers are counters of the same change.
#[derive(PartialEq)]
struct Row<'a> {
    container: usize,
    slot: Slot<'a>,
    /// `None` for a delete.
    literal: Option<Literal<'a>>,
    replaces: Option<usize>,
}

#[derive(Clone, Copy, PartialEq)]
enum Slot<'a> {
    Field(&'a str),
    /// A new element after this one, or at the start.
    After(Option<usize>),
}

/// Reads all columns in step.
struct Rows<'a> {
    object_actors: Runs<'a, u64>,
    object_counters: Runs<'a, u64>,
    key_actors: Runs<'a, u64>,
    key_differences: Runs<'a, i64>,
    /// The sum of `key_differences` so far.
    key_counter: u64,
    key_texts: Runs<'a, &'a str>,
    inserts: Flags<'a>,
    actions: Runs<'a, u64>,
    value_metas: Runs<'a, u64>,
    values: Reader<'a>,
    predecessor_counts: Runs<'a, u64>,
    predecessor_actors: Runs<'a, u64>,
    predecessor_counters: Runs<'a, i64>,
}

impl<'a> Rows<'a> {
    fn new(columns: &Columns<'a>) -> Self {
        Self {
            object_actors: Runs::new(columns.get(OBJECT_ACTOR)),
            object_counters: Runs::new(columns.get(OBJECT_COUNTER)),
            key_actors: Runs::new(columns.get(KEY_ACTOR)),
            key_differences: Runs::new(columns.get(KEY_COUNTER)),
            key_counter: LIST_HEAD,
            key_texts: Runs::new(columns.get(KEY_TEXT)),
            inserts: Flags { reader: Reader(columns.get(INSERT)), value: None, left: 0 },
            actions: Runs::new(columns.get(ACTION)),
            value_metas: Runs::new(columns.get(VALUE_META)),
            values: Reader(columns.get(VALUE)),
            predecessor_counts: Runs::new(columns.get(PREDECESSOR_COUNT)),
            predecessor_actors: Runs::new(columns.get(PREDECESSOR_ACTOR)),
            predecessor_counters: Runs::new(columns.get(PREDECESSOR_COUNTER)),
        }
    }

    fn next(&mut self) -> Option<Row<'a>> {
        let container = match (self.object_actors.next(Reader::unsigned)?, self.object_counters.next(Reader::unsigned)?)
        {
            (None, None) => ROOT,
            (Some(AUTHOR), Some(counter @ START_OP..)) => usize::try_from(counter).ok()?,
            _ => return None,
        };
        let slot = self.slot()?;
        let literal = match (self.actions.next(Reader::unsigned)??, self.value_metas.next(Reader::unsigned)??) {
            (SET, meta) => Some(scalar(meta & 0xf, self.values.take(usize::try_from(meta >> 4).ok()?)?)?),
            (MAKE_MAP, NULL) => Some(Literal::Map(0..0)),
            (MAKE_LIST, NULL) => Some(Literal::List(0..0)),
            (DELETE, NULL) => None,
            _ => return None,
        };
        // The counters are differences, but a creation has at most one.
        let replaces = match self.predecessor_counts.next(Reader::unsigned)?? {
            0 => None,
            1 if self.predecessor_actors.next(Reader::unsigned)? == Some(AUTHOR) => {
                Some(usize::try_from(self.predecessor_counters.next(Reader::signed)??).ok()?)
            }
            _ => return None,
        };
        Some(Row { container, slot, literal, replaces })
    }

    fn slot(&mut self) -> Option<Slot<'a>> {
        let (actor, text) = (self.key_actors.next(Reader::unsigned)?, self.key_texts.next(Reader::text)?);
        match (self.key_differences.next(Reader::signed)?, text, self.inserts.next()?) {
            (None, Some(key), false) if actor.is_none() => Some(Slot::Field(key)),
            (Some(difference), None, true) => {
                self.key_counter = self.key_counter.checked_add_signed(difference)?;
                match (actor, self.key_counter) {
                    (None, LIST_HEAD) => Some(Slot::After(None)),
                    (Some(AUTHOR), before @ START_OP..) => Some(Slot::After(Some(usize::try_from(before).ok()?))),
                    _ => None,
                }
            }
            _ => None,
        }
    }

    fn is_finished(&self) -> bool {
        let numbers = [
            &self.object_actors,
            &self.object_counters,
            &self.key_actors,
            &self.actions,
            &self.value_metas,
            &self.predecessor_counts,
            &self.predecessor_actors,
        ];
        numbers.into_iter().all(Runs::is_finished)
            && self.key_differences.is_finished()
            && self.predecessor_counters.is_finished()
            && self.key_texts.is_finished()
            && self.inserts.left == 0
            && self.inserts.reader.0.is_empty()
            && self.values.0.is_empty()
    }
}

fn scalar(value_type: u64, bytes: &[u8]) -> Option<Literal<'_>> {
    let mut reader = Reader(bytes);
    let literal = match value_type {
        NULL => Literal::Null,
        FALSE => Literal::Bool(false),
        TRUE => Literal::Bool(true),
        SIGNED => Literal::Integer(reader.signed()?),
        UNSIGNED => Literal::Unsigned(reader.unsigned().filter(|number| i64::try_from(*number).is_err())?),
        DOUBLE => {
            return Some(f64::from_le_bytes(bytes.try_into().ok()?)).filter(|n| n.is_finite()).map(Literal::Float);
        }
        TEXT => return std::str::from_utf8(bytes).ok().map(Literal::Text),
        _ => return None,
    };
    reader.0.is_empty().then_some(literal)
}

/// A run-length encoded column, in which equal neighbours share a run and so do neighbouring literals.
struct Runs<'a, T> {
    reader: Reader<'a>,
    run: Run,
    /// The rows that remain in the run.
    left: u64,
    value: Option<T>,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Run {
    /// The column is empty, so all its rows are null.
    Omitted,
    Unread,
    Repeated,
    Literals,
}

impl<'a, T: Copy + PartialEq> Runs<'a, T> {
    const fn new(column: &'a [u8]) -> Self {
        let run = if column.is_empty() { Run::Omitted } else { Run::Unread };
        Self { reader: Reader(column), run, left: 0, value: None }
    }

    /// `Some(None)` for a null.
    #[inline]
    fn next(&mut self, read: impl Fn(&mut Reader<'a>) -> Option<T>) -> Option<Option<T>> {
        match (self.run, self.left) {
            (Run::Omitted, _) => return Some(None),
            (Run::Repeated, 1..) => {}
            _ => self.advance(read)?,
        }
        self.left -= 1;
        Some(self.value)
    }

    /// Reads the next value, which must differ from the last.
    fn advance(&mut self, read: impl Fn(&mut Reader<'a>) -> Option<T>) -> Option<()> {
        let (is_first, mut is_null) = (self.run == Run::Unread, false);
        if self.left == 0 {
            let count = self.reader.signed()?;
            is_null = count == 0;
            (self.run, self.left) = match count {
                0 => (Run::Repeated, self.reader.unsigned().filter(|nulls| *nulls > 0)?),
                2.. => (Run::Repeated, count.unsigned_abs()),
                ..0 if self.run != Run::Literals => (Run::Literals, count.unsigned_abs()),
                _ => return None,
            };
        }
        let value = if is_null { None } else { Some(read(&mut self.reader)?) };
        let is_shortest = if is_first { !(is_null && self.reader.0.is_empty()) } else { value != self.value };
        is_shortest.then(|| self.value = value)
    }

    const fn is_finished(&self) -> bool {
        self.left == 0 && self.reader.0.is_empty()
    }
}

/// Alternating run lengths, starting with false. Only the first run may be empty.
struct Flags<'a> {
    reader: Reader<'a>,
    value: Option<bool>,
    left: u64,
}

impl Flags<'_> {
    fn next(&mut self) -> Option<bool> {
        while self.left == 0 {
            self.left = self.reader.unsigned().filter(|run| *run > 0 || self.value.is_none())?;
            self.value = Some(self.value == Some(false));
        }
        self.left -= 1;
        self.value
    }
}
