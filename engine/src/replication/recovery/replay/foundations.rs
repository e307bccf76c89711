//! Finds the runs of other servers that this server's own runs build on.
//!
//! Their author may hold later edits of the same fields, and replays them at about the same time. The two replays are
//! then concurrent, and the older value can win. So a server replays foreign runs only if it must.

use std::collections::BTreeSet;

use serde_json::{Map, Value};

use super::difference::{Counter, ValueChange, holds};
use super::plan::WHOLE;
use super::runs::EditRun;
use crate::documents::{exact, pointer_push};

/// For each run, whether it is this server's own or a later one that is needed depends on it.
pub(super) fn needed(runs: &[EditRun]) -> Vec<bool> {
    let (mut wanted, mut actors, mut needed) = (BTreeSet::new(), BTreeSet::new(), Vec::new());
    for run in runs.iter().rev() {
        let touched = touched(run);
        // Increments do not depend on each other.
        let mut written = touched.iter().filter(|at| run.counters.get(*at).is_none_or(|how| *how == Counter::Set));
        // A last run with several actors may include this server's. The record of a replay covers all earlier
        // changes of its actor.
        let is_needed = run.is_own
            || run.changes.len() > 1
            || touched.contains(WHOLE)
            || run.changes.keys().any(|actor| actors.contains(actor))
            || written.any(|at| overlaps(&wanted, at));
        if is_needed {
            wanted.extend(touched);
            actors.extend(run.changes.keys().copied());
        }
        needed.push(is_needed);
    }
    needed.reverse();
    needed
}

/// Whether one of the pointers is `at`, lies inside it, or encloses it.
fn overlaps(pointers: &BTreeSet<String>, at: &str) -> bool {
    holds(pointers, at) || at.match_indices('/').any(|(end, _)| pointers.contains(&at[..end]))
}

/// The outermost values that a run creates, changes or removes.
fn touched(run: &EditRun) -> BTreeSet<String> {
    if run.is_void() {
        return BTreeSet::new();
    }
    let parse = |json: &Option<String>| exact::object(json.as_ref()?);
    let Some((before, after)) = parse(&run.before).zip(parse(&run.after)) else {
        return BTreeSet::from([WHOLE.to_owned()]);
    };
    let mut touched = BTreeSet::new();
    collect(run, WHOLE, [&before, &after], &mut touched);
    touched
}

fn collect(run: &EditRun, at: &str, [before, after]: [&Map<String, Value>; 2], touched: &mut BTreeSet<String>) {
    for field in before.keys().chain(after.keys()).collect::<BTreeSet<_>>() {
        let mut pointer = at.to_owned();
        pointer_push(&mut pointer, field);
        match (before.get(field), after.get(field), run.places.get(&pointer)) {
            (Some(Value::Object(before)), Some(Value::Object(after)), Some(ValueChange::Entered(_))) => {
                collect(run, &pointer, [before, after], touched);
            }
            _ => drop(touched.insert(pointer)),
        }
    }
}
