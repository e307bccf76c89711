//! Finds the late writes that had lost a conflict already.
//!
//! A replay writes only the winners, so these must be listed, or they would vanish with the late changes. A server
//! lists its own losers with its other late edits. Those of another author get an entry of their own, which ends when
//! that author has dealt with its late changes.

use std::collections::BTreeSet;

use serde_json::Value;

use crate::documents::{Conflict, ConflictValue, pointer_tokens};

/// Puts each new loser of the `authors`, which are node ids, into `value`, and returns the fields that hold them. `earlier` gives the
/// conflicts without the late changes.
pub(crate) fn show_losers(
    value: &mut Value,
    conflicts: &[Conflict],
    authors: &BTreeSet<String>,
    earlier: impl FnOnce() -> Vec<Conflict>,
) -> Vec<String> {
    let mut losers = losers_of(conflicts, authors);
    if !losers.is_empty() {
        let earlier = earlier();
        let earlier = losers_of(&earlier, authors);
        losers.retain(|loser| !earlier.contains(loser));
    }
    losers.into_iter().map(|(pointer, loser)| show(value, pointer, loser)).collect()
}

/// Moves the `authors`' values that [`show_losers`] has put into `value` to the front of their conflicts. The winners that
/// they replace then count as losers and get entries of their own, in case their authors never return.
pub(crate) fn rank_as_shown(conflicts: &mut [Conflict], value: &Value, authors: &BTreeSet<String>) {
    for Conflict { pointer, values } in conflicts {
        let is_shown = |side: &ConflictValue| value.pointer(pointer) == Some(&side.value);
        if let Some(at) = values.iter().position(|side| authors.contains(&side.node) && is_shown(side)) {
            values.swap(0, at);
        }
    }
}

fn losers_of<'a>(conflicts: &'a [Conflict], authors: &BTreeSet<String>) -> Vec<(&'a str, &'a Value)> {
    let loser = |Conflict { pointer, values }: &'a Conflict| {
        let (winner, losers) = values.split_first()?;
        let is_lost = |side: &&ConflictValue| authors.contains(&side.node) && side.value != winner.value;
        losers.iter().find(is_lost).map(|side| (pointer.as_str(), &side.value))
    };
    conflicts.iter().filter_map(loser).collect()
}

/// Returns the pointer of the field. An array counts as one value.
fn show(document: &mut Value, pointer: &str, loser: &Value) -> String {
    let (parent, _) = pointer.rsplit_once('/').unwrap_or_default();
    let last = pointer_tokens(pointer).and_then(|mut tokens| tokens.pop()).unwrap_or_default();
    match document.pointer_mut(parent) {
        Some(Value::Object(fields)) => drop(fields.insert(last, loser.clone())),
        Some(Value::Array(elements)) => match last.parse().ok().and_then(|index: usize| elements.get_mut(index)) {
            Some(element) => element.clone_from(loser),
            None => elements.push(loser.clone()),
        },
        Some(Value::Null | Value::Bool(_) | Value::Number(_) | Value::String(_)) | None => {}
    }
    let mut parents = pointer.match_indices('/').filter_map(|(end, _)| pointer.get(..end));
    parents.find(|parent| document.pointer(parent).is_some_and(Value::is_array)).unwrap_or(pointer).to_owned()
}
