//! Decodes the operations of a change into [`TreeStep`]s, which name values and texts by their place in the
//! [pool](super::pool), and so need no allocation.
//!
//! A reference to an operation that is unknown, or not earlier than its own, becomes [`Serial::INVALID`]. No tree holds
//! that, so the step fails when it is applied.

use std::panic::{AssertUnwindSafe, catch_unwind};

use super::pool::{IndexRange, Pool, Serial, narrow};
use super::tree::{Datum, SlotKey, TreeAddress};
use crate::documents::automerge::format::{
    Encoded, Id, Note, Op, Reference, RowAction, RowKey, UnreadableNote, chunk, note,
};
use crate::identity::ChangeHash;

/// The operations of one change. They have the next serials of the pool, which does not have their ids yet.
#[derive(Debug, Default)]
pub(crate) struct TreeSteps {
    pub(crate) steps: Vec<TreeStep>,
    pub(crate) preds: Vec<Serial>,
    /// The serials of all operations, those that are removed from `steps` included.
    pub(crate) serials: IndexRange,
}

#[derive(Clone, Copy, Debug)]
pub(crate) struct TreeStep {
    pub(crate) serial: Serial,
    pub(crate) at: TreeAddress,
    pub(crate) action: StepAction,
    /// Its part of [`TreeSteps::preds`]: the values that it replaces, removes or increments.
    pub(crate) preds: IndexRange,
}

#[derive(Clone, Copy, Debug)]
pub(crate) enum StepAction {
    Set(Datum),
    Delete,
    Increment(i64),
}

impl TreeSteps {
    /// Decodes untrusted bytes. On failure, returns the hash if there is one.
    pub(crate) fn decode(chunk: &[u8], pool: &mut Pool) -> Result<Self, Option<ChangeHash>> {
        if let Some(steps) = Encoded::read(chunk).and_then(|change| Self::from_rows(&change, pool)) {
            return Ok(steps);
        }

        // No release writes such a change, but all accept it if Automerge does.
        let (change, header) = chunk::parse(chunk).map_err(|_| None)?;
        let Ok(Some(ops)) = catch_unwind(AssertUnwindSafe(|| Op::decode_all(&change.decode()))) else {
            return Err(Some(header.hash));
        };

        let mut steps =
            Self { serials: IndexRange { start: pool.next().0, len: narrow(ops.len()) }, ..Self::default() };
        for (index, op) in (0..).zip(&ops) {
            steps.push(op, Serial(pool.next().0 + index), pool, |pool, id| resolve(pool, ops[0].id, index, id));
        }
        Ok(steps)
    }

    /// Decodes a change in Automerge's usual layout. `None` for any other.
    pub(crate) fn from_rows(change: &Encoded<'_>, pool: &mut Pool) -> Option<Self> {
        let serials = IndexRange { start: pool.next().0, len: change.len() };
        let mut decoded = Self { steps: Vec::with_capacity(serials.range().len()), preds: Vec::new(), serials };
        pool.reserve_text(change.text_bytes());

        let mut rows = change.rows();
        for index in 0..change.len() {
            let row = rows.next()?;
            let serial = |pool: &Pool, reference: Reference| match change.own_index(reference) {
                Some(earlier) if earlier < index => Serial(serials.start + earlier),
                Some(_) | None => resolve(pool, change.first, index, change.id(reference)),
            };

            let key = match row.address {
                RowKey::Field(name) => SlotKey::Field(pool.add_text(name)),
                RowKey::Element(position) => SlotKey::Element(serial(pool, position)),
                RowKey::After(position) => SlotKey::After(position.map(|position| serial(pool, position))),
            };
            let container = row.container.map_or(Serial::ROOT, |container| serial(pool, container));

            let first_pred = decoded.preds.len();
            for pred in rows.predecessors() {
                decoded.preds.push(serial(pool, *pred));
            }
            decoded.steps.push(TreeStep {
                serial: Serial(serials.start + index),
                at: TreeAddress { container, key },
                action: StepAction::new(row.effect, pool),
                preds: IndexRange::new(first_pred, decoded.preds.len()),
            });
        }
        rows.is_finished().then_some(decoded)
    }

    /// Adds an operation under this serial. `resolve` finds the serials of its references.
    pub(crate) fn push(&mut self, op: &Op, serial: Serial, pool: &mut Pool, resolve: impl Fn(&Pool, Id) -> Serial) {
        let first_pred = self.preds.len();
        self.preds.extend(op.preds.iter().map(|pred| resolve(pool, *pred)));

        let at = TreeAddress::from_target(&op.target, pool, resolve);
        let action = StepAction::new(op.action.borrowed(), pool);
        self.steps.push(TreeStep { serial, at, action, preds: IndexRange::new(first_pred, self.preds.len()) });
    }

    pub(super) fn preds_of(&self, step: &TreeStep) -> &[Serial] {
        &self.preds[step.preds.range()]
    }

    /// Removes the operations that carry the note, if there is one, and returns it.
    pub(crate) fn take_note(&mut self, pool: &mut Pool) -> Result<Option<Note>, UnreadableNote> {
        let [.., set, mut delete] = self.steps[..] else { return Ok(None) };
        let (StepAction::Set(Datum::Text(text)), StepAction::Delete) = (set.action, delete.action) else {
            return Ok(None);
        };
        let is_note = set.is_in_scratch_field() && set.preds.len == 0 && self.preds_of(&delete).contains(&set.serial);
        if !is_note {
            return Ok(None);
        }
        let Some(note) = Note::read(pool.text(text)).transpose()? else { return Ok(None) };

        pool.remove_text(text);
        self.steps.truncate(self.steps.len() - note::OPS);

        // The last operation stays if it also deletes other operations in the scratch field.
        delete.preds.len -= narrow(self.preds.extract_if(delete.preds.range(), |pred| *pred == set.serial).count());
        if delete.preds.len > 0 {
            self.steps.push(delete);
        }
        Ok(Some(note))
    }

    /// Whether the writer has left the plain tree alone: even its first value is deleted again at the end.
    pub(crate) fn uses_only_scratch_field(&self) -> bool {
        let [first, .., last] = &self.steps[..] else { return false };
        last.is_in_scratch_field()
            && matches!(last.action, StepAction::Delete)
            && self.preds_of(last).contains(&first.serial)
    }
}

impl TreeStep {
    /// See [`Target::scratch`](crate::documents::automerge::format::Target::scratch).
    pub(crate) fn is_in_scratch_field(&self) -> bool {
        self.at.container == Serial::ROOT && matches!(self.at.key, SlotKey::Field(name) if name.len == 0)
    }

    pub(crate) const fn is_increment(&self) -> bool {
        matches!(self.action, StepAction::Increment(_))
    }
}

impl StepAction {
    #[inline(always)]
    fn new(action: RowAction<'_>, pool: &mut Pool) -> Self {
        match action {
            RowAction::Set(literal) => Self::Set(Datum::new(literal, pool)),
            RowAction::Delete => Self::Delete,
            RowAction::Increment(by) => Self::Increment(by),
        }
    }
}

/// The serial of an id that the operation at `index` names, in the change that begins with `first`.
fn resolve(pool: &Pool, first: Id, index: u32, id: Id) -> Serial {
    if first.plus(index).is_none_or(|own| id >= own) {
        return Serial::INVALID;
    }
    if id.author == first.author && id.counter >= first.counter {
        return Serial(pool.next().0 + (id.counter - first.counter));
    }
    pool.serial_or_invalid(id)
}
