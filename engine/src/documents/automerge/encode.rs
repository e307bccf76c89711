//! Encodes a document's first change, and empty changes, without building its state.
//!
//! Operations follow the JSON breadth first, in key order. A test checks that the bytes equal Automerge 0.12's. Format:
//! <https://automerge.org/automerge-binary-format-spec/>.

use std::collections::{BTreeMap, VecDeque};

use automerge::Change;
use serde_json::{Map, Number, Value};
use sha2::{Digest, Sha256};

use super::chunk::{
    ACTION, CHECKSUM_BYTES, CHUNK_CHANGE, INSERT, KEY_ACTOR, KEY_COUNTER, KEY_TEXT, MAGIC, OBJECT_ACTOR,
    OBJECT_COUNTER, PREDECESSOR_ACTOR, PREDECESSOR_COUNT, PREDECESSOR_COUNTER, VALUE, VALUE_META, hash, own_header,
};
use super::note;
use crate::documents::{Actor, Authored, CHANGE_BYTES_MAX, CHANGE_OPS_MAX, ChangeHeader, ChangeKind, EditRefused};
use crate::identity::ChangeHash;
use crate::time::Wall;

pub(super) const START_OP: u64 = 1;
pub(super) const SEQ: u64 = 1;
/// The author's index in the actor table.
pub(super) const AUTHOR: u64 = 0;
pub(super) const LIST_HEAD: u64 = 0;
/// Capacity hints.
const PRELUDE_BYTES: usize = 192;
const OPERATIONS: usize = 16;
const VALUES_BYTES: usize = 256;
const CHUNK_HEADER_BYTES: usize = 16;

pub(super) const MAKE_MAP: u64 = 0;
pub(super) const SET: u64 = 1;
pub(super) const MAKE_LIST: u64 = 2;
pub(super) const DELETE: u64 = 3;

pub(super) const NULL: u64 = 0;
pub(super) const FALSE: u64 = 1;
pub(super) const TRUE: u64 = 2;
pub(super) const UNSIGNED: u64 = 3;
pub(super) const SIGNED: u64 = 4;
pub(super) const DOUBLE: u64 = 5;
pub(super) const TEXT: u64 = 6;

/// A first change before its author is known. Its operations name the author only by an index.
#[derive(Clone, Debug)]
pub(super) struct Creation {
    ops: u64,
    columns: Columns,
}

impl Creation {
    pub(super) fn of(fields: &Map<String, Value>) -> Result<Self, EditRefused> {
        let mut operations = Operations::of(fields)?;
        // Without arrays, a creation means the same to every release.
        if operations.rows.iter().any(|row| row.action == MAKE_LIST) {
            operations.push_empty_note();
        }
        let ops = operations.rows.len() as u64;
        if ops > CHANGE_OPS_MAX {
            return Err(EditRefused::TooLarge);
        }
        Ok(Self { ops, columns: Columns::of(&operations) })
    }

    pub(super) const fn is_empty(&self) -> bool {
        self.ops == 0
    }

    pub(super) fn seal(
        &self,
        genesis: ChangeHash,
        actor: &Actor,
        wall: Wall,
        message: &str,
    ) -> Result<Authored, EditRefused> {
        let Self { ops, columns } = self;
        let mut body = Vec::with_capacity(PRELUDE_BYTES + columns.data.len());
        prelude(&mut body, genesis, actor, (SEQ, START_OP), wall, message);
        unsigned(&mut body, columns.lengths.len() as u64);
        for (column, length) in &columns.lengths {
            unsigned(&mut body, *column);
            unsigned(&mut body, *length as u64);
        }
        body.extend_from_slice(&columns.data);
        // Avoid hashing an oversized body.
        if body.len() > CHANGE_BYTES_MAX {
            return Err(EditRefused::TooLarge);
        }

        let (chunk, hash) = seal(&body);
        if chunk.len() > CHANGE_BYTES_MAX {
            return Err(EditRefused::TooLarge);
        }
        let header = ChangeHeader {
            hash,
            deps: vec![genesis],
            actor: actor.clone(),
            seq: SEQ,
            start_op: START_OP,
            ops: *ops,
            wall,
            kind: ChangeKind::Edit,
            refers_to: Vec::new(),
        };
        Ok(Authored { chunk: chunk.into(), header })
    }
}

/// A change without operations that follows `last`, by the same actor.
pub(super) fn empty(last: &ChangeHeader, wall: Wall, message: &str) -> Authored {
    let mut body = Vec::with_capacity(PRELUDE_BYTES);
    prelude(&mut body, last.hash, &last.actor, (last.seq + 1, last.start_op + last.ops), wall, message);
    let columns = 0;
    body.push(columns);
    let (chunk, hash) = seal(&body);
    let header = own_header(&chunk, hash).expect("the chunk was just encoded");
    Authored { chunk: chunk.into(), header }
}

fn prelude(body: &mut Vec<u8>, dep: ChangeHash, actor: &Actor, (seq, start_op): (u64, u64), wall: Wall, message: &str) {
    let (deps, other_actors) = (1, 0);
    body.push(deps);
    body.extend(dep.0);
    prefixed(body, &actor.0);
    unsigned(body, seq);
    unsigned(body, start_op);
    signed(body, wall.0);
    prefixed(body, message.as_bytes());
    body.push(other_actors);
}

/// The hash that [`seal`] gives a body of these parts. Its length must fit one byte of LEB128.
pub(super) fn short_hash(parts: [&[u8]; 3]) -> ChangeHash {
    let length = i8::try_from(parts.iter().map(|part| part.len()).sum::<usize>()).expect("a short body");
    let header = Sha256::new_with_prefix([CHUNK_CHANGE, length.cast_unsigned()]);
    ChangeHash(parts.into_iter().fold(header, Sha256::chain_update).finalize().into())
}

/// Adds the chunk header.
pub(super) fn seal(body: &[u8]) -> (Vec<u8>, ChangeHash) {
    let mut chunk = Vec::with_capacity(CHUNK_HEADER_BYTES + body.len());
    chunk.extend(MAGIC);
    chunk.extend([0; CHECKSUM_BYTES]);
    chunk.push(CHUNK_CHANGE);
    unsigned(&mut chunk, body.len() as u64);
    chunk.extend_from_slice(body);
    let hash = hash(&chunk);
    for (byte, hashed) in chunk.iter_mut().skip(MAGIC.len()).zip(hash.0).take(CHECKSUM_BYTES) {
        *byte = hashed;
    }
    debug_assert_eq!(Change::try_from(&chunk[..]).ok().map(|change| change.hash().0), Some(hash.0));
    (chunk, hash)
}

struct Operations<'a> {
    rows: Vec<Operation<'a>>,
    values: Vec<u8>,
    unfilled: VecDeque<(u64, &'a Value)>,
    /// The last `before` of a [`Place::After`].
    before: u64,
}

struct Operation<'a> {
    /// `None` for the root.
    container: Option<u64>,
    place: Place<'a>,
    action: u64,
    /// `length << 4 | type`.
    value_meta: u64,
}

enum Place<'a> {
    Field(&'a str),
    /// A list element, identified by its delta-encoded predecessor.
    After {
        before: u64,
        difference: i64,
    },
}

impl<'a> Operations<'a> {
    fn of(fields: &'a Map<String, Value>) -> Result<Self, EditRefused> {
        let (rows, values) = (Vec::with_capacity(OPERATIONS), Vec::with_capacity(VALUES_BYTES));
        let mut operations = Self { rows, values, unfilled: VecDeque::new(), before: LIST_HEAD };
        operations.fill_map(None, fields)?;
        while let Some((made, container)) = operations.unfilled.pop_front() {
            match container {
                Value::Object(fields) => operations.fill_map(Some(made), fields)?,
                Value::Array(elements) => operations.fill_list(made, elements)?,
                Value::Null | Value::Bool(_) | Value::Number(_) | Value::String(_) => {}
            }
        }
        Ok(operations)
    }

    fn fill_map(&mut self, container: Option<u64>, fields: &'a Map<String, Value>) -> Result<(), EditRefused> {
        self.rows.reserve(fields.len());
        let push = |(key, value): (&'a String, _)| self.push(container, Place::Field(key), value).map(drop);
        if fields.keys().is_sorted() {
            return fields.iter().try_for_each(push);
        }
        // Another crate has enabled serde_json's `preserve_order`.
        fields.iter().collect::<BTreeMap<_, _>>().into_iter().try_for_each(push)
    }

    fn fill_list(&mut self, container: u64, elements: &'a [Value]) -> Result<(), EditRefused> {
        self.rows.reserve(elements.len());
        let mut before = LIST_HEAD;
        for value in elements {
            let difference = before.cast_signed() - self.before.cast_signed();
            self.before = before;
            before = self.push(Some(container), Place::After { before, difference }, value)?;
        }
        Ok(())
    }

    fn push(&mut self, container: Option<u64>, place: Place<'a>, value: &'a Value) -> Result<u64, EditRefused> {
        let counter = START_OP + self.rows.len() as u64;
        let start = self.values.len();
        let (action, value_type) = match value {
            Value::Object(_) => (MAKE_MAP, NULL),
            Value::Array(_) => (MAKE_LIST, NULL),
            Value::Null => (SET, NULL),
            Value::Bool(false) => (SET, FALSE),
            Value::Bool(true) => (SET, TRUE),
            Value::Number(number) => (SET, self.push_number(number).ok_or_else(|| EditRefused::Number(String::new()))?),
            Value::String(text) => {
                self.values.extend_from_slice(text.as_bytes());
                (SET, TEXT)
            }
        };
        if action != SET {
            self.unfilled.push_back((counter, value));
        }
        let value_meta = (((self.values.len() - start) as u64) << 4) | value_type;
        self.rows.push(Operation { container, place, action, value_meta });
        Ok(counter)
    }

    fn push_empty_note(&mut self) {
        self.values.extend_from_slice(note::EMPTY.as_bytes());
        for (action, value_meta) in [(SET, (note::EMPTY.len() as u64) << 4 | TEXT), (DELETE, NULL)] {
            self.rows.push(Operation { container: None, place: Place::Field(""), action, value_meta });
        }
    }

    fn push_number(&mut self, number: &Number) -> Option<u64> {
        if let Some(n) = number.as_i64() {
            signed(&mut self.values, n);
            Some(SIGNED)
        } else if let Some(n) = number.as_u64() {
            unsigned(&mut self.values, n);
            Some(UNSIGNED)
        } else {
            let n = number.as_f64().filter(|n| n.is_finite())?;
            self.values.extend_from_slice(&n.to_le_bytes());
            Some(DOUBLE)
        }
    }
}

impl<'a> Operation<'a> {
    fn container_actor(&self) -> Option<u64> {
        self.container.map(|_| AUTHOR)
    }

    fn key_actor(&self) -> Option<u64> {
        match self.place {
            Place::Field(_) | Place::After { before: LIST_HEAD, .. } => None,
            Place::After { .. } => Some(AUTHOR),
        }
    }

    fn key_difference(&self) -> Option<i64> {
        match self.place {
            Place::Field(_) => None,
            Place::After { difference, .. } => Some(difference),
        }
    }

    fn key_text(&self) -> Option<&'a str> {
        match self.place {
            Place::Field(key) => Some(key),
            Place::After { .. } => None,
        }
    }

    fn inserts(&self) -> bool {
        matches!(self.place, Place::After { .. })
    }
}

#[derive(Clone, Debug)]
struct Columns {
    /// Id and byte length of each non-empty column.
    lengths: Vec<(u64, usize)>,
    data: Vec<u8>,
}

impl Columns {
    fn of(operations: &Operations<'_>) -> Self {
        let Operations { rows, values, .. } = operations;
        let mut columns =
            Self { lengths: Vec::with_capacity(12), data: Vec::with_capacity(values.len() + 16 * rows.len()) };
        columns.add(OBJECT_ACTOR, |out| runs(out, rows, Operation::container_actor, unsigned));
        columns.add(OBJECT_COUNTER, |out| runs(out, rows, |row| row.container, unsigned));
        columns.add(KEY_ACTOR, |out| runs(out, rows, Operation::key_actor, unsigned));
        columns.add(KEY_COUNTER, |out| runs(out, rows, Operation::key_difference, signed));
        columns.add(KEY_TEXT, |out| runs(out, rows, Operation::key_text, |out, key| prefixed(out, key.as_bytes())));
        columns.add(INSERT, |out| booleans(out, rows, Operation::inserts));
        columns.add(ACTION, |out| runs(out, rows, |row| Some(row.action), unsigned));
        columns.add(VALUE_META, |out| runs(out, rows, |row| Some(row.value_meta), unsigned));
        columns.add(VALUE, |out| out.extend_from_slice(values));
        columns.add(PREDECESSOR_COUNT, |out| runs(out, rows, |row| Some(u64::from(row.action == DELETE)), unsigned));
        // The only delete is that of the note, which precedes it.
        if let [.., last] = &rows[..]
            && last.action == DELETE
        {
            let last = std::slice::from_ref(last);
            columns.add(PREDECESSOR_ACTOR, |out| runs(out, last, |_| Some(AUTHOR), unsigned));
            columns.add(PREDECESSOR_COUNTER, |out| runs(out, last, |_| Some(count(rows.len() - 1)), signed));
        }
        columns
    }

    fn add(&mut self, column: u64, write: impl FnOnce(&mut Vec<u8>)) {
        let start = self.data.len();
        write(&mut self.data);
        if self.data.len() > start {
            self.lengths.push((column, self.data.len() - start));
        }
    }
}

/// Run-length encoding: a positive count repeats a value, a negative count precedes literals, and zero precedes a count
/// of nulls. An all-null column is empty.
fn runs<'a, T: Copy + PartialEq>(
    out: &mut Vec<u8>,
    rows: &[Operation<'a>],
    value: impl Fn(&Operation<'a>) -> Option<T>,
    write: impl Fn(&mut Vec<u8>, T),
) {
    let mut left = rows;
    while let Some(first) = left.first().map(&value) {
        let run = left.iter().take_while(|row| value(row) == first).count();
        let taken = match first {
            None if run == rows.len() => return,
            None => {
                signed(out, 0);
                unsigned(out, run as u64);
                run
            }
            Some(repeated) if run > 1 => {
                signed(out, count(run));
                write(out, repeated);
                run
            }
            Some(_) => {
                let differ = literals(left, &value);
                signed(out, -count(differ));
                left.iter().take(differ).filter_map(&value).for_each(|literal| write(out, literal));
                differ
            }
        };
        left = left.get(taken..).unwrap_or_default();
    }
}

fn literals<'a, T: PartialEq>(rows: &[Operation<'a>], value: impl Fn(&Operation<'a>) -> Option<T>) -> usize {
    let mut values = rows.iter().map(value).peekable();
    let mut count = 0;
    while let Some(Some(literal)) = values.next() {
        if values.peek().is_some_and(|next| next.as_ref() == Some(&literal)) {
            break;
        }
        count += 1;
    }
    count
}

/// Alternating run lengths, starting with false.
fn booleans<'a>(out: &mut Vec<u8>, rows: &[Operation<'a>], value: impl Fn(&Operation<'a>) -> bool) {
    let mut left = rows;
    let mut expected = false;
    while !left.is_empty() {
        let run = left.iter().take_while(|row| value(row) == expected).count();
        unsigned(out, run as u64);
        left = left.get(run..).unwrap_or_default();
        expected = !expected;
    }
}

fn count(rows: usize) -> i64 {
    (rows as u64).cast_signed()
}

fn prefixed(out: &mut Vec<u8>, bytes: &[u8]) {
    unsigned(out, bytes.len() as u64);
    out.extend_from_slice(bytes);
}

/// Unsigned LEB128.
fn unsigned(out: &mut Vec<u8>, mut value: u64) {
    loop {
        let [byte, ..] = value.to_le_bytes();
        value >>= 7;
        if value == 0 {
            out.push(byte & 0x7f);
            return;
        }
        out.push(byte | 0x80);
    }
}

/// Signed LEB128.
fn signed(out: &mut Vec<u8>, mut value: i64) {
    loop {
        let [byte, ..] = value.to_le_bytes();
        let sign = value >> 6;
        value >>= 7;
        if sign == 0 || sign == -1 {
            out.push(byte & 0x7f);
            return;
        }
        out.push(byte | 0x80);
    }
}
