//! Random edits of nested JSON, valid and invalid, with outcomes predicted by an oracle that shares no code with the
//! engine.

mod limits;
pub mod merged;
mod oracle;
mod patch;
mod refusals;
mod values;

use knot_engine::documents::{Edit, EditRefused};
use knot_engine::{EditError, Etag, EtagMatch, Precondition};
use serde_json::{Map, Value, json};

use crate::Backend;
use crate::draw::Draw;

/// Edits shrink a document with more nodes than this.
const NODES_MANY: usize = 120;

/// The share of edits with a precondition that fails.
const STALE_PER_MILLE: u64 = 30;
/// The share of preconditions that list a wrong etag beside the right one.
const EXTRA_ETAG_PER_MILLE: u64 = 150;

/// The state that a client read before editing.
#[derive(Clone, Debug, PartialEq)]
pub enum Base {
    /// The document does not exist.
    Nothing,
    /// The document is a tombstone with this etag.
    Deleted(Etag),
    /// The document is live, with this etag and value.
    Present(Etag, Value),
}

/// An edit and its outcome if no other edit intervenes.
#[derive(Clone, Debug)]
pub struct Drawn {
    /// May be invalid on purpose.
    pub edit: Edit,
    /// Ties the edit to its base, or is wrong on purpose.
    pub precondition: Precondition,
    /// What the engine must answer.
    pub expected: Expected,
}

/// The outcome that the oracle predicts.
#[derive(Clone, Debug, PartialEq)]
pub enum Expected {
    /// The edit succeeds, and the document then reads this.
    Value(Value),
    /// The edit leaves a tombstone.
    Deleted,
    /// The edit fails for this reason and changes nothing.
    Refused(Refusal),
    /// The precondition fails.
    Stale,
}

/// The oracle's reasons for refusing an edit, without the engine's wording.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Refusal {
    /// The document would not be a JSON object.
    NotAnObject,
    /// The document would have too many levels.
    TooDeep,
    /// The document would have too many fields and elements.
    TooManyNodes,
    /// The change or the document would exceed a size limit.
    TooLarge,
    /// The JSON Patch is malformed or does not apply.
    Patch,
    /// The `test` operation at this index fails.
    PatchTest(usize),
    /// The increment does not apply to its target.
    Increment,
    /// The edit needs a document that is missing or deleted.
    Absent,
}

impl Refusal {
    /// Whether the engine's error gives this reason.
    pub fn is_said_by(self, error: &EditError) -> bool {
        let EditError::Refused(refused) = error else {
            return self == Self::Absent && matches!(error, EditError::NotFound | EditError::Gone);
        };
        match refused {
            EditRefused::NotAnObject(_) => self == Self::NotAnObject,
            EditRefused::TooDeep => self == Self::TooDeep,
            EditRefused::TooManyNodes => self == Self::TooManyNodes,
            EditRefused::TooLarge => self == Self::TooLarge,
            EditRefused::Patch(_) => self == Self::Patch,
            EditRefused::PatchTest(operation) => self == Self::PatchTest(*operation),
            EditRefused::Increment(_) => self == Self::Increment,
            EditRefused::Number(_) | _ => false,
        }
    }
}

/// Draws an edit of `base`. With `large`, the edit is close to a size limit.
pub fn draw(draw: &mut Draw, base: &Base, document: Backend, large: bool) -> Drawn {
    let (etag, value) = match base {
        Base::Present(etag, value) => (Some(*etag), Some(value)),
        Base::Nothing | Base::Deleted(_) => (None, None),
    };
    let (edit, expected) = match value {
        _ if large => limits::large(draw, base),
        Some(value) => edit_present(draw, value, document),
        None => edit_absent(draw, matches!(base, Base::Deleted(_)), document),
    };

    if draw.chance(STALE_PER_MILLE) {
        let precondition =
            Precondition { if_match: Some(EtagMatch::OneOf(vec![wrong_etag(etag)])), if_none_match: None };
        return Drawn { edit, precondition, expected: Expected::Stale };
    }

    let precondition = match etag {
        Some(etag) => {
            let besides = draw.chance(EXTRA_ETAG_PER_MILLE).then(|| wrong_etag(Some(etag)));
            let if_match = Some(EtagMatch::OneOf(besides.into_iter().chain([etag]).collect()));
            Precondition { if_match, if_none_match: None }
        }
        None => Precondition { if_match: None, if_none_match: Some(EtagMatch::Any) },
    };
    Drawn { edit, precondition, expected }
}

/// The outcome of any edit of `base`. An absent document counts as empty.
pub fn predict(base: Option<&Value>, edit: &Edit, document: Backend) -> Expected {
    let empty = Value::Object(Map::new());
    let base = base.unwrap_or(&empty);
    match edit {
        Edit::Put(value) => oracle::checked(value.clone()),
        Edit::MergePatch(patch) => oracle::merged(base, patch),
        Edit::JsonPatch(Value::Array(operations)) => oracle::patched(base, operations),
        Edit::JsonPatch(_) => Expected::Refused(Refusal::Patch),
        Edit::Increment { pointer, by } => oracle::increased(base, pointer, *by, document),
        Edit::Delete => Expected::Deleted,
    }
}

/// A JSON Patch, invalid half of the time.
pub fn patch_of(draw: &mut Draw, base: &Value) -> (Edit, Expected) {
    if draw.chance(500) {
        return refusals::patch(draw, base);
    }
    let count = 1 + draw.index(5);
    patched(base, patch::operations(draw, base, count))
}

/// A `test` operation with an almost matching value.
pub fn near_miss_test(draw: &mut Draw, base: &Value) -> (Edit, Expected) {
    let place = draw.pick(&patch::pointers(base)).clone();
    let value = base.pointer(&place).map(|value| refusals::near_miss(draw, value));
    let test = json!([{ "op": "test", "path": place, "value": value }]);
    (Edit::JsonPatch(test), Expected::Refused(Refusal::PatchTest(0)))
}

fn wrong_etag(etag: Option<Etag>) -> Etag {
    let mut bytes = etag.map_or([0; 16], |etag| etag.0);
    bytes[15] ^= 1;
    Etag(bytes)
}

fn edit_absent(draw: &mut Draw, was_deleted: bool, document: Backend) -> (Edit, Expected) {
    let nothing = Value::Object(Map::new());
    let absent = Expected::Refused(Refusal::Absent);
    match draw.between(0, 100) {
        0..62 => put(Value::Object(values::object(draw, 3))),
        62..64 => limits::too_large_at_once(draw),
        64..68 => put(values::nested(draw, oracle::levels_max())),
        68..72 => refusals::put(draw),
        72..80 => {
            let patch = Value::Object(values::object(draw, 2));
            let expected = if was_deleted { absent } else { oracle::merged(&nothing, &patch) };
            (Edit::MergePatch(patch), expected)
        }
        80..92 => {
            let pointer = format!("/{}", oracle::escaped(&values::key(draw)));
            let by = values::step(draw);
            let expected = if was_deleted { absent } else { oracle::increased(&nothing, &pointer, by, document) };
            (Edit::Increment { pointer, by }, expected)
        }
        92..96 => (Edit::JsonPatch(json!([{ "op": "add", "path": "/a", "value": 1 }])), absent),
        _ => (Edit::Delete, absent),
    }
}

fn edit_present(draw: &mut Draw, base: &Value, document: Backend) -> (Edit, Expected) {
    if oracle::nodes(base) > NODES_MANY {
        return put(Value::Object(values::object(draw, 2)));
    }
    match draw.between(0, 1_000) {
        0..480 => {
            let count = 1 + draw.index(5);
            patched(base, patch::operations(draw, base, count))
        }
        480..600 => {
            let patch = patch::merge(draw, base);
            let expected = oracle::merged(base, &patch);
            (Edit::MergePatch(patch), expected)
        }
        600..660 => put(Value::Object(values::object(draw, 3))),
        660..740 => {
            let count = 1 + draw.index(3);
            let operations = patch::operations(draw, base, count);
            match oracle::patched(base, &operations) {
                Expected::Value(value) => put(value),
                Expected::Deleted | Expected::Refused(_) | Expected::Stale => patched(base, operations),
            }
        }
        740..800 => {
            let (pointer, by) = patch::increment(draw, base);
            let expected = oracle::increased(base, &pointer, by, document);
            (Edit::Increment { pointer, by }, expected)
        }
        800..835 => (Edit::Delete, Expected::Deleted),
        835..990 => refusals::flawed_edit(draw, base, document),
        _ => limits::edit_at_limit(draw, base),
    }
}

fn put(value: Value) -> (Edit, Expected) {
    let expected = oracle::checked(value.clone());
    (Edit::Put(value), expected)
}

fn patched(base: &Value, operations: Vec<Value>) -> (Edit, Expected) {
    let expected = oracle::patched(base, &operations);
    (Edit::JsonPatch(Value::Array(operations)), expected)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn edits_of_every_outcome_are_drawn() {
        let mut draw = Draw::new(0, "edits");
        let mut value = json!({ "a": [1, { "b": null }], "c": "text" });
        let mut outcomes = [0; 4];
        for round in 0..2_000 {
            let base = Base::Present(Etag([7; 16]), value.clone());
            let drawn = super::draw(&mut draw, &base, Backend::Model, false);
            let outcome = match drawn.expected {
                Expected::Value(next) => {
                    value = next;
                    0
                }
                Expected::Deleted => 1,
                Expected::Refused(_) => 2,
                Expected::Stale => 3,
            };
            assert!(value.is_object(), "round {round}");
            outcomes[outcome] += 1;
        }
        assert!(outcomes.iter().all(|count| *count > 20), "{outcomes:?}");
    }
}
