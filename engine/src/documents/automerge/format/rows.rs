//! Reads the operations of a change without allocating for each.
//!
//! Only the layout that Automerge's encoder writes is accepted: the shortest runs and integers, and sorted actors and
//! predecessors. Whatever this module accepts, Automerge decodes to the same operations.
//! [`chunk::parse`] judges every other change.
//!
//! A reader here returns `None` for bytes that it does not accept. A column can hold nulls, which read as `Some(None)`.
//!
//! A change stores its operations as a table, column by column, and each row is one operation.

use std::sync::Arc;

use serde_json::{Number, Value};
use smallvec::SmallVec;

use super::chunk::{
    self, ACTION, ByteReader, CHANGE_NAME_BYTES_MAX, CHANGE_PREDECESSORS_MAX, COUNTER, Columns, DELETE, DOUBLE, FALSE,
    INCREMENT, INSERT, KEY_ACTOR, KEY_COUNTER, KEY_TEXT, MAKE_LIST, MAKE_MAP, NULL, OBJECT_ACTOR, OBJECT_COUNTER,
    PREDECESSOR_ACTOR, PREDECESSOR_COUNT, PREDECESSOR_COUNTER, SET, SIGNED, TEXT, TRUE, UNSIGNED, VALUE, VALUE_META,
};
use super::op::{Atom, Author, Id, Op, OpAction, OpKey, Target};
use crate::documents::{CHANGE_BYTES_MAX, OPERATION_COUNTER_MAX};
use crate::identity::ChangeHash;
use crate::time::Wall;

/// A change whose operations are not decoded yet.
pub(crate) struct Encoded<'a> {
    /// The hashes of the dependencies.
    pub(crate) deps: &'a [[u8; 32]],
    pub(crate) wall: Wall,
    pub(crate) seq: u64,
    /// The id of the first operation.
    pub(crate) first: Id,
    pub(crate) message: &'a str,
    other_actors: Vec<Author>,
    columns: Columns<'a>,
}

/// One operation. [`OpRows::predecessors`] has the rest of it.
pub(crate) struct OpRow<'a> {
    /// `None` for the top-level map.
    pub(crate) container: Option<Reference>,
    pub(crate) address: RowKey<'a>,
    pub(crate) effect: RowAction<'a>,
}

/// An [`Id`] as a change encodes it.
#[derive(Clone, Copy, PartialEq)]
pub(crate) struct Reference {
    /// An index into the change's actor table, in which zero is the author.
    pub(crate) actor: u32,
    pub(crate) counter: u32,
}

/// An [`OpKey`] that borrows from the change.
#[derive(Clone, Copy, PartialEq)]
pub(crate) enum RowKey<'a> {
    Field(&'a str),
    Element(Reference),
    After(Option<Reference>),
}

/// An [`OpAction`] that borrows from the change.
#[derive(Clone, Copy, PartialEq)]
pub(crate) enum RowAction<'a> {
    Set(Literal<'a>),
    Delete,
    Increment(i64),
}

/// An [`Atom`] that borrows its text.
#[derive(Clone, Copy, PartialEq)]
pub(crate) enum Literal<'a> {
    Null,
    Bool(bool),
    Integer(i64),
    Unsigned(u64),
    Float(f64),
    Text(&'a str),
    Counter(i64),
    Map,
    List,
}

impl<'a> Encoded<'a> {
    /// Reads the header of untrusted bytes. Checks neither the checksum nor the dependencies.
    pub(crate) fn read(bytes: &'a [u8]) -> Option<Self> {
        if bytes.len() > CHANGE_BYTES_MAX {
            return None;
        }

        let mut reader = chunk::body(bytes)?;
        let deps = usize::try_from(reader.unsigned()?).ok()?;
        let (deps, _) = reader.take(deps.checked_mul(size_of::<ChangeHash>())?)?.as_chunks();
        let author: Author = reader.prefixed()?.try_into().ok()?;
        let seq = reader.unsigned()?;
        let start_op = reader.unsigned()?;
        let wall = Wall(reader.signed()?);
        let message = reader.text()?;

        let other_actors: Vec<Author> =
            (0..reader.unsigned()?).map(|_| reader.prefixed()?.try_into().ok()).collect::<Option<_>>()?;
        if !other_actors.is_sorted_by(|one, next| one < next) || other_actors.contains(&author) {
            return None;
        }

        let columns = Columns::read(&mut reader)?;
        if !reader.0.is_empty() || columns.lists_empty {
            return None;
        }
        if start_op == 0 || start_op.checked_add(columns.ops)? > OPERATION_COUNTER_MAX {
            return None;
        }

        let first = Id { counter: u32::try_from(start_op).ok()?, author };
        Some(Self { deps, wall, seq, first, message, other_actors, columns })
    }

    /// The number of operations.
    pub(crate) fn len(&self) -> u32 {
        u32::try_from(self.columns.ops).unwrap_or(u32::MAX)
    }

    pub(crate) fn has_predecessors(&self) -> bool {
        !self.columns.get(PREDECESSOR_ACTOR).is_empty()
    }

    pub(crate) fn refers_to_others(&self) -> bool {
        !self.other_actors.is_empty()
    }

    /// An estimate of the bytes in its field names and texts.
    pub(crate) fn text_bytes(&self) -> usize {
        self.columns.get(KEY_TEXT).len() + self.columns.get(VALUE).len()
    }

    /// The reference must come from the change's rows.
    pub(crate) fn id(&self, Reference { actor, counter }: Reference) -> Id {
        let author = (actor as usize).checked_sub(1).map_or(self.first.author, |other| self.other_actors[other]);
        Id { counter, author }
    }

    /// The index of an operation of this change, or beyond it. `None` for one of another change.
    #[inline(always)]
    pub(crate) const fn own_index(&self, Reference { actor, counter }: Reference) -> Option<u32> {
        if actor == 0 { counter.checked_sub(self.first.counter) } else { None }
    }

    /// The text of the last but one operation, if the last one has no value. Read the rows to confirm that.
    pub(crate) fn closing_text(&self) -> Option<&'a str> {
        let mut metas = Runs::new(self.columns.get(VALUE_META));
        let mut last_but_one: Option<u64> = None;
        for _ in 1..self.len() {
            last_but_one = metas.next(ByteReader::unsigned)?;
        }
        let text_bytes = usize::try_from(last_but_one? >> 4).ok()?;

        let values = self.columns.get(VALUE);
        let start = values.len().checked_sub(text_bytes)?;
        std::str::from_utf8(&values[start..]).ok()
    }

    pub(crate) fn rows(&self) -> OpRows<'_> {
        OpRows::new(self)
    }

    /// Whether all rows can be read.
    pub(crate) fn is_canonical(&self) -> bool {
        let mut rows = self.rows();
        (0..self.len()).all(|_| rows.next().is_some()) && rows.is_finished()
    }
}

impl<'a> Literal<'a> {
    /// Converts a JSON value, without the contents of an object or array.
    pub(crate) fn from_json(value: &'a Value) -> Self {
        match value {
            Value::Null => Self::Null,
            Value::Bool(yes) => Self::Bool(*yes),
            Value::Number(number) => match (number.as_i64(), number.as_u64()) {
                (Some(integer), _) => Self::Integer(integer),
                (None, Some(unsigned)) => Self::Unsigned(unsigned),
                (None, None) => number.as_f64().map_or(Self::Null, Self::Float),
            },
            Value::String(text) => Self::Text(text),
            Value::Array(_) => Self::List,
            Value::Object(_) => Self::Map,
        }
    }

    pub(crate) fn from_atom(atom: &'a Atom) -> Self {
        match atom {
            Atom::Null => Self::Null,
            Atom::Bool(yes) => Self::Bool(*yes),
            Atom::Integer(number) => Self::Integer(*number),
            Atom::Unsigned(number) => Self::Unsigned(*number),
            Atom::Float(number) => Self::Float(*number),
            Atom::Text(text) => Self::Text(text),
            Atom::Counter(number) => Self::Counter(*number),
            Atom::Map => Self::Map,
            Atom::List => Self::List,
        }
    }

    pub(crate) fn atom(self) -> Atom {
        match self {
            Self::Null => Atom::Null,
            Self::Bool(yes) => Atom::Bool(yes),
            Self::Integer(number) => Atom::Integer(number),
            Self::Unsigned(number) => Atom::Unsigned(number),
            Self::Float(number) => Atom::Float(number),
            Self::Text(text) => Atom::Text(Arc::from(text)),
            Self::Counter(number) => Atom::Counter(number),
            Self::Map => Atom::Map,
            Self::List => Atom::List,
        }
    }

    pub(crate) fn value(self) -> Value {
        match self {
            Self::Null => Value::Null,
            Self::Bool(yes) => Value::Bool(yes),
            Self::Integer(number) | Self::Counter(number) => Value::from(number),
            Self::Unsigned(number) => Value::from(number),
            // Only a hostile author writes a number that is not finite.
            Self::Float(number) => Number::from_f64(number).map_or(Value::Null, Value::Number),
            Self::Text(text) => Value::from(text),
            Self::Map => Value::Object(serde_json::Map::new()),
            Self::List => Value::Array(Vec::new()),
        }
    }

    pub(crate) const fn is_container(self) -> bool {
        matches!(self, Self::Map | Self::List)
    }

    pub(crate) fn number(self) -> Option<Number> {
        match self {
            Self::Integer(number) | Self::Counter(number) => Some(number.into()),
            Self::Unsigned(number) => Some(number.into()),
            Self::Float(number) => Number::from_f64(number),
            Self::Null | Self::Bool(_) | Self::Text(_) | Self::Map | Self::List => None,
        }
    }
}

/// Reads all columns in step.
pub(crate) struct OpRows<'a> {
    change: &'a Encoded<'a>,
    /// What the limits of a change still allow.
    name_bytes_left: u64,
    predecessors_left: u64,
    /// The predecessors of the last row.
    predecessors: SmallVec<Reference, 2>,
    object_actors: Runs<'a, u64>,
    object_counters: Runs<'a, u64>,
    key_actors: Runs<'a, u64>,
    key_counters: Sums<'a>,
    key_texts: Runs<'a, &'a str>,
    inserts: Flags<'a>,
    actions: Runs<'a, u64>,
    value_metas: Runs<'a, u64>,
    values: ByteReader<'a>,
    predecessor_counts: Runs<'a, u64>,
    predecessor_actors: Runs<'a, u64>,
    predecessor_counters: Sums<'a>,
}

impl<'a> OpRows<'a> {
    fn new(change: &'a Encoded<'a>) -> Self {
        let columns = &change.columns;
        Self {
            change,
            name_bytes_left: CHANGE_NAME_BYTES_MAX,
            predecessors_left: CHANGE_PREDECESSORS_MAX,
            predecessors: SmallVec::new(),
            object_actors: Runs::new(columns.get(OBJECT_ACTOR)),
            object_counters: Runs::new(columns.get(OBJECT_COUNTER)),
            key_actors: Runs::new(columns.get(KEY_ACTOR)),
            key_counters: Sums { differences: Runs::new(columns.get(KEY_COUNTER)), sum: 0 },
            key_texts: Runs::new(columns.get(KEY_TEXT)),
            inserts: Flags { reader: ByteReader(columns.get(INSERT)), value: None, left: 0 },
            actions: Runs::new(columns.get(ACTION)),
            value_metas: Runs::new(columns.get(VALUE_META)),
            values: ByteReader(columns.get(VALUE)),
            predecessor_counts: Runs::new(columns.get(PREDECESSOR_COUNT)),
            predecessor_actors: Runs::new(columns.get(PREDECESSOR_ACTOR)),
            predecessor_counters: Sums { differences: Runs::new(columns.get(PREDECESSOR_COUNTER)), sum: 0 },
        }
    }

    #[inline(always)]
    pub(crate) fn next(&mut self) -> Option<OpRow<'a>> {
        let container = self.container()?;
        let address = self.address()?;
        let effect = self.effect()?;
        self.read_predecessors()?;
        Some(OpRow { container, address, effect })
    }

    /// The predecessors of the last row, ascending.
    #[inline(always)]
    pub(crate) fn predecessors(&self) -> &[Reference] {
        &self.predecessors
    }

    /// Whether every column has been read to its end.
    pub(crate) fn is_finished(&self) -> bool {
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
            && self.key_counters.differences.is_finished()
            && self.predecessor_counters.differences.is_finished()
            && self.key_texts.is_finished()
            && self.inserts.left == 0
            && self.inserts.reader.0.is_empty()
            && self.values.0.is_empty()
    }

    #[inline(always)]
    fn reference(&self, actor: u64, counter: u64) -> Option<Reference> {
        if actor > self.change.other_actors.len() as u64 || counter == 0 {
            return None;
        }
        Some(Reference { actor: u32::try_from(actor).ok()?, counter: u32::try_from(counter).ok()? })
    }

    /// Returns `Some(None)` for the top-level map.
    #[inline(always)]
    fn container(&mut self) -> Option<Option<Reference>> {
        let actor = self.object_actors.next(ByteReader::unsigned)?;
        let counter = self.object_counters.next(ByteReader::unsigned)?;
        if actor.is_none() && counter.is_none() {
            return Some(None);
        }
        self.reference(actor?, counter?).map(Some)
    }

    #[inline(always)]
    fn address(&mut self) -> Option<RowKey<'a>> {
        let actor = self.key_actors.next(ByteReader::unsigned)?;
        let text = self.key_texts.next(ByteReader::text)?;
        let counter = self.key_counters.next()?;
        let is_insertion = self.inserts.next()?;

        Some(match (actor, counter, text, is_insertion) {
            (None, None, Some(key), false) => {
                self.name_bytes_left = self.name_bytes_left.checked_sub(key.len() as u64)?;
                RowKey::Field(key)
            }
            (None, Some(0), None, true) => RowKey::After(None),
            (Some(actor), Some(counter), None, true) => RowKey::After(Some(self.reference(actor, counter)?)),
            (Some(actor), Some(counter), None, false) => RowKey::Element(self.reference(actor, counter)?),
            _ => return None,
        })
    }

    #[inline(always)]
    fn effect(&mut self) -> Option<RowAction<'a>> {
        let meta = self.value_metas.next(ByteReader::unsigned)??;
        let action = self.actions.next(ByteReader::unsigned)??;

        Some(match (action, meta) {
            (SET, _) => RowAction::Set(self.scalar(meta)?),
            (MAKE_MAP, NULL) => RowAction::Set(Literal::Map),
            (MAKE_LIST, NULL) => RowAction::Set(Literal::List),
            (DELETE, NULL) => RowAction::Delete,
            (INCREMENT, _) => {
                let Literal::Integer(by) = self.scalar(meta)? else { return None };
                RowAction::Increment(by)
            }
            _ => return None,
        })
    }

    #[inline(always)]
    fn read_predecessors(&mut self) -> Option<()> {
        let count = self.predecessor_counts.next(ByteReader::unsigned)??;
        self.predecessors_left = self.predecessors_left.checked_sub(count)?;

        self.predecessors.clear();
        for _ in 0..count {
            let actor = self.predecessor_actors.next(ByteReader::unsigned)??;
            let counter = self.predecessor_counters.next()??;
            let next = self.reference(actor, counter)?;
            if self.predecessors.last().is_some_and(|last| self.change.id(*last) >= self.change.id(next)) {
                return None;
            }
            self.predecessors.push(next);
        }
        Some(())
    }

    /// `meta` is `length << 4 | type`.
    #[inline(always)]
    fn scalar(&mut self, meta: u64) -> Option<Literal<'a>> {
        let bytes = self.values.take(usize::try_from(meta >> 4).ok()?)?;
        let mut reader = ByteReader(bytes);

        let literal = match meta & 0xf {
            NULL => Literal::Null,
            FALSE => Literal::Bool(false),
            TRUE => Literal::Bool(true),
            SIGNED => Literal::Integer(reader.signed()?),
            COUNTER => Literal::Counter(reader.signed()?),
            // knot writes a number as signed whenever it fits.
            UNSIGNED => Literal::Unsigned(reader.unsigned().filter(|number| i64::try_from(*number).is_err())?),
            DOUBLE => {
                let number = f64::from_le_bytes(bytes.try_into().ok()?);
                return number.is_finite().then_some(Literal::Float(number));
            }
            TEXT => return std::str::from_utf8(bytes).ok().map(Literal::Text),
            _ => return None,
        };
        reader.0.is_empty().then_some(literal)
    }
}

/// A column that stores each number as its difference from the last.
struct Sums<'a> {
    differences: Runs<'a, i64>,
    sum: u64,
}

impl Sums<'_> {
    /// `Some(None)` for a null.
    #[inline(always)]
    fn next(&mut self) -> Option<Option<u64>> {
        let Some(difference) = self.differences.next(ByteReader::signed)? else { return Some(None) };
        self.sum = self.sum.checked_add_signed(difference)?;
        Some(Some(self.sum))
    }
}

/// A run-length encoded column, in which equal neighbours share a run and so do neighbouring literals.
struct Runs<'a, T> {
    reader: ByteReader<'a>,
    run: RunKind,
    /// The rows that remain in the run.
    left: u64,
    value: Option<T>,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum RunKind {
    /// The column is empty, so all its rows are null.
    Omitted,
    /// The first run has not begun.
    Unread,
    /// All rows of the run have one value, or are null.
    Repeated,
    /// Each row of the run has its own value.
    Literals,
}

impl<'a, T: Copy + PartialEq> Runs<'a, T> {
    const fn new(column: &'a [u8]) -> Self {
        let run = if column.is_empty() { RunKind::Omitted } else { RunKind::Unread };
        Self { reader: ByteReader(column), run, left: 0, value: None }
    }

    /// `Some(None)` for a null.
    #[inline(always)]
    fn next(&mut self, read: impl Fn(&mut ByteReader<'a>) -> Option<T>) -> Option<Option<T>> {
        match (self.run, self.left) {
            (RunKind::Omitted, _) => return Some(None),
            (RunKind::Repeated, 1..) => {}
            _ => self.advance(read)?,
        }
        self.left -= 1;
        Some(self.value)
    }

    /// Reads the next value, which must differ from the last.
    fn advance(&mut self, read: impl Fn(&mut ByteReader<'a>) -> Option<T>) -> Option<()> {
        let is_first = self.run == RunKind::Unread;
        let mut is_null = false;
        if self.left == 0 {
            let count = self.reader.signed()?;
            is_null = count == 0;
            (self.run, self.left) = match count {
                0 => (RunKind::Repeated, self.reader.unsigned().filter(|nulls| *nulls > 0)?),
                2.. => (RunKind::Repeated, count.unsigned_abs()),
                ..0 if self.run != RunKind::Literals => (RunKind::Literals, count.unsigned_abs()),
                // An encoder writes a single value as a literal, and joins neighbouring runs of literals.
                _ => return None,
            };
        }
        let value = if is_null { None } else { Some(read(&mut self.reader)?) };

        // An encoder omits a column of nulls, and puts equal neighbours into one run.
        let is_shortest = if is_first { !(is_null && self.reader.0.is_empty()) } else { value != self.value };
        if !is_shortest {
            return None;
        }
        self.value = value;
        Some(())
    }

    const fn is_finished(&self) -> bool {
        self.left == 0 && self.reader.0.is_empty()
    }
}

/// Alternating run lengths, starting with false. Only the first run may be empty.
struct Flags<'a> {
    reader: ByteReader<'a>,
    /// The value of the current run. `None` before the first.
    value: Option<bool>,
    left: u64,
}

impl Flags<'_> {
    #[inline(always)]
    fn next(&mut self) -> Option<bool> {
        while self.left == 0 {
            self.left = self.reader.unsigned().filter(|run| *run > 0 || self.value.is_none())?;
            self.value = Some(self.value.is_some_and(|previous| !previous));
        }
        self.left -= 1;
        self.value
    }
}

impl Op {
    /// Like [`Op::decode_all`] for a change in Automerge's usual layout, but much faster. `None` for any other.
    pub(crate) fn from_rows(change: &Encoded<'_>) -> Option<Vec<Self>> {
        let mut ops = Vec::with_capacity(change.len() as usize);
        let mut rows = change.rows();
        for index in 0..change.len() {
            let row = rows.next()?;
            let key = match row.address {
                RowKey::Field(name) => OpKey::Field(name.into()),
                RowKey::Element(position) => OpKey::Element(change.id(position)),
                RowKey::After(position) => OpKey::After(position.map(|position| change.id(position))),
            };
            let action = match row.effect {
                RowAction::Set(literal) => OpAction::Set(literal.atom()),
                RowAction::Delete => OpAction::Delete,
                RowAction::Increment(by) => OpAction::Increment(by),
            };

            let container = row.container.map_or(Id::ROOT, |container| change.id(container));
            let preds = rows.predecessors().iter().map(|pred| change.id(*pred)).collect();
            ops.push(Self { id: change.first.plus(index)?, target: Target { container, key }, action, preds });
        }
        rows.is_finished().then_some(ops)
    }
}

impl OpAction {
    pub(crate) fn borrowed(&self) -> RowAction<'_> {
        match self {
            Self::Set(atom) => RowAction::Set(Literal::from_atom(atom)),
            Self::Delete => RowAction::Delete,
            Self::Increment(by) => RowAction::Increment(*by),
        }
    }
}
