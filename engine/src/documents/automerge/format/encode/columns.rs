//! Collects operations, and writes them column by column.
//!
//! Automerge stores a change as a table with one row for each operation. A row names a container, a field or list
//! position in it (Automerge's "key"), an action, a value, and the operation's predecessors. Neighbouring rows are
//! alike, so most columns are run-length encoded: `7, 7, 7, 1, 2` becomes `3, 7, -2, 1, 2`.

use crate::documents::automerge::format::chunk::{
    ACTION, COUNTER, DELETE, DOUBLE, FALSE, INCREMENT, INSERT, KEY_ACTOR, KEY_COUNTER, KEY_TEXT, MAKE_LIST, MAKE_MAP,
    NULL, OBJECT_ACTOR, OBJECT_COUNTER, PREDECESSOR_ACTOR, PREDECESSOR_COUNT, PREDECESSOR_COUNTER, SET, SIGNED, TEXT,
    TRUE, UNSIGNED, VALUE, VALUE_META,
};
use crate::documents::automerge::format::rows::{Literal, Reference, RowAction, RowKey};

/// The counter that stands for the start of a list.
const LIST_HEAD: u32 = 0;
/// Capacity hints.
const COLUMNS: usize = 12;
const VALUE_BYTES_PER_ROW: usize = 16;
const OTHER_BYTES_PER_ROW: usize = 16;

/// The operations of one change, in order.
pub(super) struct OpTable<'a> {
    rows: Vec<TableRow<'a>>,
    values: Vec<u8>,
    /// The predecessors of all rows: each one's actor, and the difference between its counter and the one before.
    predecessors: Vec<(u32, i64)>,
    /// The counters from which the next differences are taken.
    last_position: u32,
    last_predecessor: u32,
}

struct TableRow<'a> {
    /// `None` for the root.
    container: Option<Reference>,
    key: RowKey<'a>,
    /// The counter in `key`, minus that of the last list position which an earlier row has named.
    difference: i64,
    action: u64,
    /// `length << 4 | type`.
    value_meta: u64,
    predecessors: u64,
}

/// The encoded operations.
#[derive(Clone, Debug, Default)]
pub(super) struct EncodedColumns {
    /// Id and byte length of each non-empty column.
    lengths: Vec<(u64, usize)>,
    data: Vec<u8>,
}

impl<'a> OpTable<'a> {
    pub(super) fn with_capacity(rows: usize) -> Self {
        Self {
            rows: Vec::with_capacity(rows),
            values: Vec::with_capacity(rows * VALUE_BYTES_PER_ROW),
            predecessors: Vec::new(),
            last_position: 0,
            last_predecessor: 0,
        }
    }

    pub(super) const fn len(&self) -> usize {
        self.rows.len()
    }

    pub(super) const fn predecessors(&self) -> usize {
        self.predecessors.len()
    }

    #[inline]
    pub(super) fn push(&mut self, container: Option<Reference>, key: RowKey<'a>, effect: RowAction<'_>) {
        let position = match key {
            RowKey::Field(_) => self.last_position,
            RowKey::Element(position) | RowKey::After(Some(position)) => position.counter,
            RowKey::After(None) => LIST_HEAD,
        };
        let difference = i64::from(position) - i64::from(self.last_position);
        self.last_position = position;

        let start = self.values.len();
        let (action, value_type) = match effect {
            RowAction::Set(Literal::Map) => (MAKE_MAP, NULL),
            RowAction::Set(Literal::List) => (MAKE_LIST, NULL),
            RowAction::Set(scalar) => (SET, self.push_value(scalar)),
            RowAction::Delete => (DELETE, NULL),
            RowAction::Increment(by) => (INCREMENT, self.push_value(Literal::Integer(by))),
        };
        let value_meta = (((self.values.len() - start) as u64) << 4) | value_type;
        self.rows.push(TableRow { container, key, difference, action, value_meta, predecessors: 0 });
    }

    /// Adds a predecessor to the last row. A row's predecessors must ascend.
    pub(super) fn push_predecessor(&mut self, Reference { actor, counter }: Reference) {
        let before = std::mem::replace(&mut self.last_predecessor, counter);
        self.predecessors.push((actor, i64::from(counter) - i64::from(before)));
        self.rows.last_mut().expect("a predecessor belongs to a row").predecessors += 1;
    }

    /// Appends the value's bytes, and returns the code of its type.
    #[inline]
    fn push_value(&mut self, scalar: Literal<'_>) -> u64 {
        let out = &mut self.values;
        match scalar {
            Literal::Integer(number) | Literal::Counter(number) => signed(out, number),
            Literal::Unsigned(number) => unsigned(out, number),
            Literal::Float(number) => out.extend_from_slice(&number.to_le_bytes()),
            Literal::Text(text) => out.extend_from_slice(text.as_bytes()),
            Literal::Null | Literal::Bool(_) | Literal::Map | Literal::List => {}
        }

        match scalar {
            Literal::Null | Literal::Map | Literal::List => NULL,
            Literal::Bool(false) => FALSE,
            Literal::Bool(true) => TRUE,
            Literal::Integer(_) => SIGNED,
            Literal::Unsigned(_) => UNSIGNED,
            Literal::Float(_) => DOUBLE,
            Literal::Text(_) => TEXT,
            Literal::Counter(_) => COUNTER,
        }
    }
}

impl<'a> TableRow<'a> {
    fn key_actor(&self) -> Option<u64> {
        let (RowKey::Element(position) | RowKey::After(Some(position))) = self.key else { return None };
        Some(position.actor.into())
    }

    fn key_difference(&self) -> Option<i64> {
        self.key_text().is_none().then_some(self.difference)
    }

    const fn key_text(&self) -> Option<&'a str> {
        if let RowKey::Field(key) = self.key { Some(key) } else { None }
    }
}

impl EncodedColumns {
    pub(super) fn from_table(OpTable { rows, values, predecessors, .. }: &OpTable<'_>) -> Self {
        let data = Vec::with_capacity(values.len() + OTHER_BYTES_PER_ROW * rows.len());
        let mut columns = Self { lengths: Vec::with_capacity(COLUMNS), data };

        columns.add(OBJECT_ACTOR, |out| runs(out, rows, |row| Some(row.container?.actor.into()), unsigned));
        columns.add(OBJECT_COUNTER, |out| runs(out, rows, |row| Some(row.container?.counter.into()), unsigned));
        columns.add(KEY_ACTOR, |out| runs(out, rows, TableRow::key_actor, unsigned));
        columns.add(KEY_COUNTER, |out| runs(out, rows, TableRow::key_difference, signed));
        columns.add(KEY_TEXT, |out| runs(out, rows, TableRow::key_text, |out, key| prefixed(out, key.as_bytes())));
        columns.add(INSERT, |out| booleans(out, rows, |row| matches!(row.key, RowKey::After(_))));

        columns.add(ACTION, |out| runs(out, rows, |row| Some(row.action), unsigned));
        columns.add(VALUE_META, |out| runs(out, rows, |row| Some(row.value_meta), unsigned));
        columns.add(VALUE, |out| out.extend_from_slice(values));

        columns.add(PREDECESSOR_COUNT, |out| runs(out, rows, |row| Some(row.predecessors), unsigned));
        columns.add(PREDECESSOR_ACTOR, |out| runs(out, predecessors, |(actor, _)| Some((*actor).into()), unsigned));
        columns.add(PREDECESSOR_COUNTER, |out| runs(out, predecessors, |(_, difference)| Some(*difference), signed));
        columns
    }

    /// The size of the column data, without the list of ids and lengths.
    pub(super) const fn bytes(&self) -> usize {
        self.data.len()
    }

    pub(super) fn write(&self, out: &mut Vec<u8>) {
        unsigned(out, self.lengths.len() as u64);
        for (column, length) in &self.lengths {
            unsigned(out, *column);
            unsigned(out, *length as u64);
        }
        out.extend_from_slice(&self.data);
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
fn runs<R, T: Copy + PartialEq>(
    out: &mut Vec<u8>,
    rows: &[R],
    value: impl Fn(&R) -> Option<T>,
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
                let literals = count_literals(left, &value);
                signed(out, -count(literals));
                for literal in left.iter().take(literals).filter_map(&value) {
                    write(out, literal);
                }
                literals
            }
        };
        left = left.get(taken..).unwrap_or_default();
    }
}

/// Counts the leading values up to the next null or repeated value.
fn count_literals<R, T: PartialEq>(rows: &[R], value: impl Fn(&R) -> Option<T>) -> usize {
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
fn booleans<R>(out: &mut Vec<u8>, rows: &[R], value: impl Fn(&R) -> bool) {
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

pub(super) fn prefixed(out: &mut Vec<u8>, bytes: &[u8]) {
    unsigned(out, bytes.len() as u64);
    out.extend_from_slice(bytes);
}

/// Unsigned LEB128.
pub(super) fn unsigned(out: &mut Vec<u8>, mut value: u64) {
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
pub(super) fn signed(out: &mut Vec<u8>, mut value: i64) {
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
