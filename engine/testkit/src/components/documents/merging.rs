//! Sequential and concurrent edits on two replicas match the oracle.
//!
//! The merges of Automerge documents are judged by the reference model, in a random history of their own.

use bytes::Bytes;
use knot_engine::documents::{Actor, AutomergeDocument, ChangeKind, Conflict, Document, Edit, ModelDocument, Trial};
use knot_engine::{Boot, EditError, Etag, NodeId, Wall};
use serde_json::{Value, json};

use crate::Backend;
use crate::components::fixtures::note;
use crate::components::{Checked, check};
use crate::draw::Draw;
use crate::edits::merged::Pair;
use crate::edits::{self, Base, Expected};
use crate::laws::{Rejection, random};

const ROUNDS: usize = 25;
const JUDGED_EDITS: usize = 12;
const CONCURRENT_PER_MILLE: u64 = 300;
/// The heap budget is this plus `BYTES_PER_BYTE` per byte of changes and `BYTES_PER_OPERATION` per operation.
const EMPTY_BYTES: usize = 20_000;
const BYTES_PER_BYTE: usize = 3;
const BYTES_PER_OPERATION: usize = 1_500;

struct Replica<D> {
    /// `None` only while a trial owns the document.
    document: Option<D>,
    actor: Actor,
}

/// Two replicas of one document, and the value that the oracle expects of both.
struct ReplicaPair<D> {
    kind: Backend,
    replicas: [Replica<D>; 2],
    changes: Vec<Bytes>,
    /// `None` if absent or deleted.
    value: Option<Value>,
}

/// The outcome of an edit on one replica.
struct Edited {
    /// `None` if the edit was refused or recorded nothing.
    change: Option<Bytes>,
    value: Option<Value>,
    is_increment: bool,
}

pub(super) fn run(draw: &mut Draw) -> Checked {
    run_with::<AutomergeDocument>(draw, Backend::Automerge)?;
    run_with::<ModelDocument>(draw, Backend::Model)?;
    match random::run(draw.between(0, u64::MAX), JUDGED_EDITS) {
        Err(Rejection::Wrong(why)) => Err(why),
        Ok(()) | Err(Rejection::TooLarge | Rejection::Undecided) => Ok(()),
    }
}

fn run_with<D: Document>(draw: &mut Draw, kind: Backend) -> Checked {
    let id = note(None, "k");
    let replica = |number: u8| Replica {
        document: Some(D::new(&id)),
        actor: Actor::new(NodeId([number; 16]), &Boot([number; 16]), &id, 0),
    };
    let mut pair = ReplicaPair { kind, replicas: [replica(1), replica(2)], changes: Vec::new(), value: None };
    for _ in 0..ROUNDS {
        if pair.value.is_some() && draw.chance(CONCURRENT_PER_MILLE) {
            pair.edit_concurrently(draw)?;
        } else {
            let at = draw.index(2);
            let edited = pair.edit(draw, at)?;
            pair.value = edited.value;
            pair.deliver(1 - at, edited.change)?;
        }
        pair.check()?;
    }

    // A new replica that applies all changes at once must agree.
    let mut replayed = D::new(&id);
    replayed.apply(&pair.changes).map_err(|why| format!("replay failed: {why}"))?;
    let here = pair.shown(0);
    let there = (replayed.value(), replayed.conflicts());
    check!(here == there, there, here)
}

impl<D: Document> ReplicaPair<D> {
    /// Applies a random edit to replica `at`, and compares the result with the oracle.
    fn edit(&mut self, draw: &mut Draw, at: usize) -> Result<Edited, String> {
        let etag = Etag([7; 16]);
        let base = match &self.value {
            Some(value) => Base::Present(etag, value.clone()),
            None if self.changes.is_empty() => Base::Nothing,
            None => Base::Deleted(etag),
        };
        let drawn = edits::draw(draw, &base, self.kind, false);
        let unchanged = Edited { change: None, value: self.value.clone(), is_increment: false };
        // The engine rejects these before it opens the document.
        if drawn.expected == Expected::Stale || self.value.is_none() && matches!(drawn.expected, Expected::Refused(_)) {
            return Ok(unchanged);
        }

        let is_new = self.value.is_none();
        let Replica { document, actor } = &mut self.replicas[at];
        let document = document.as_mut().ok_or("there is no document")?;
        let result = document.edit(actor, &drawn.edit, is_new, Wall(5));
        let context = || format!("{:?} of {:?}", drawn.edit, self.value);
        let value = match (&drawn.expected, &result) {
            (Expected::Refused(refusal), Err(refused)) => {
                let refused = EditError::Refused(refused.clone());
                check!(refusal.is_said_by(&refused), context(), refused)?;
                return Ok(unchanged);
            }
            (Expected::Value(value), Ok(_)) => Some(value.clone()),
            (Expected::Deleted, Ok(Some(_))) => None,
            (expected, result) => return Err(format!("{} gave {result:?}, expected {expected:?}", context())),
        };

        let authored = result.ok().flatten();
        let changes = is_new || value != self.value;
        // A patch may resolve a conflict, or remove and add equal values.
        let may_record = self.kind == Backend::Automerge && !matches!(drawn.edit, Edit::Put(_));
        check!(authored.is_some() == changes || may_record && !changes, context(), !changes)?;
        let Some(authored) = authored else { return Ok(unchanged) };

        let read = D::header(&authored.chunk);
        check!(read.as_ref() == Ok(&authored.header), authored.header, read)?;
        let is_delete = authored.header.kind == ChangeKind::Delete;
        check!(is_delete == value.is_none(), context(), is_delete)?;
        let shown = document.value();
        check!(value.as_ref().is_none_or(|value| *value == shown), context(), shown)?;

        self.changes.push(authored.chunk.clone());
        Ok(Edited { change: Some(authored.chunk), value, is_increment: matches!(drawn.edit, Edit::Increment { .. }) })
    }

    fn deliver(&mut self, to: usize, change: Option<Bytes>) -> Checked {
        let Some(change) = change else { return Ok(()) };
        let document = self.replicas[to].document.take().ok_or("there is no document")?;
        let Trial { document, refused } = document.trial(&[change]).map_err(|why| format!("trial failed: {why}"))?;
        self.replicas[to].document = Some(document);
        check!(refused.is_empty(), refused)
    }

    fn edit_concurrently(&mut self, draw: &mut Draw) -> Checked {
        let base = self.value.clone().unwrap_or_else(|| json!({}));
        let one = self.edit(draw, 0)?;
        let other = self.edit(draw, 1)?;
        let is_written = [&one, &other].map(|edited| edited.change.is_some());
        let has_increment = one.is_increment || other.is_increment;

        self.deliver(1, one.change)?;
        self.deliver(0, other.change)?;
        let (shown, conflicts) = self.shown(0);
        self.value = match (one.value, other.value) {
            // A concurrent edit survives a delete.
            (None, value) if is_written[1] => value,
            (value, None) if is_written[0] => value,
            (None, _) | (_, None) => None,
            (Some(one), Some(other)) => {
                let pair = Pair { base, one, other, deep: false };
                // The oracle does not model concurrent increments.
                if self.kind == Backend::Model && !has_increment {
                    pair.check(&shown, &conflicts)?;
                }
                Some(shown)
            }
        };
        Ok(())
    }

    fn check(&mut self) -> Checked {
        let [here, there] = [0, 1].map(|at| self.shown(at));
        check!(here == there, here, there)?;
        let is_expected = self.value.as_ref().is_none_or(|value| *value == here.0);
        check!(is_expected, here.0, self.value)?;
        self.check_weights()
    }

    /// Each replica reports a weight between the size of its changes and the heap budget.
    fn check_weights(&self) -> Checked {
        let bytes = self.changes.iter().map(Bytes::len).sum::<usize>();
        let weights = self.replicas.iter().flat_map(|replica| &replica.document).map(Document::weight);
        let operations: u64 =
            self.changes.iter().filter_map(|change| D::header(change).ok()).map(|header| header.ops).sum();
        let operations = usize::try_from(operations).map_err(|why| why.to_string())?;
        let most = EMPTY_BYTES + BYTES_PER_BYTE * bytes + BYTES_PER_OPERATION * operations;
        check!(weights.clone().all(|weight| (bytes..=most).contains(&weight)), bytes, weights.collect::<Vec<_>>())
    }

    fn shown(&mut self, at: usize) -> (Value, Vec<Conflict>) {
        let document = self.replicas[at].document.as_mut();
        document.map(|document| (document.value(), document.conflicts())).unwrap_or_default()
    }
}
