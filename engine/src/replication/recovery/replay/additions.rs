//! Finds what a leaf's unsent changes have only added to. Such edits can be repeated whatever others wrote meanwhile.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};
use serde_json::{Map, Value};

use super::difference::{Counter, ValueChange};
use super::plan::WHOLE;
use super::runs::EditRun;
use crate::documents::{ChangeHeader, exact, pointer_push};

/// What some changes have added to counters and to the ends of arrays, by JSON pointer. Leaves store it as JSON.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Additions {
    /// The net amount added to each counter; negative for a decrease.
    pub amounts: BTreeMap<String, i64>,
    /// The elements appended to each array, in order.
    #[serde(deserialize_with = "exact::arrays")]
    pub elements: BTreeMap<String, Vec<Value>>,
    /// The actor and sequence number of the first change. A document that holds it has some of the additions already.
    pub first: (Vec<u8>, u64),
}

struct Collector {
    additions: Additions,
    /// Values that a change has set or removed. Their final value counts, and no addition inside them.
    written: BTreeSet<String>,
}

impl Additions {
    /// `None` if there are none.
    pub(crate) fn of(first: &ChangeHeader, runs: &[EditRun]) -> Option<Self> {
        let ((amounts, elements), first) = (Default::default(), (first.actor.0.to_vec(), first.seq));
        let mut collector = Collector { additions: Self { amounts, elements, first }, written: BTreeSet::new() };
        for run in runs.iter().filter(|run| !run.is_void()) {
            let parse = |json: &Option<String>| exact::object(json.as_ref()?);
            collector.object(run, WHOLE, &parse(&run.before).unwrap_or_default(), &parse(&run.after)?);
        }
        let Collector { mut additions, written } = collector;
        let is_written =
            |at: &str| written.contains(at) || at.match_indices('/').any(|(end, _)| written.contains(&at[..end]));
        additions.amounts.retain(|at, _| !is_written(at));
        additions.elements.retain(|at, _| !is_written(at));
        (!additions.amounts.is_empty() || !additions.elements.is_empty()).then_some(additions)
    }
}

impl Collector {
    fn object(&mut self, run: &EditRun, at: &str, before: &Map<String, Value>, after: &Map<String, Value>) {
        for field in before.keys().chain(after.keys()).collect::<BTreeSet<_>>() {
            let mut pointer = at.to_owned();
            pointer_push(&mut pointer, field);
            if self.field(run, &pointer, before.get(field), after.get(field)).is_none() {
                self.written.insert(pointer);
            }
        }
    }

    /// `None` if the run has set or removed the field.
    fn field(&mut self, run: &EditRun, at: &str, before: Option<&Value>, after: Option<&Value>) -> Option<()> {
        match (before, after?) {
            (None, Value::Object(after)) => self.object(run, at, &Map::new(), after),
            (Some(Value::Object(before)), Value::Object(after)) => {
                run.places.get(at).filter(|place| matches!(place, ValueChange::Entered(_)))?;
                self.object(run, at, before, after);
            }
            (Some(Value::Array(before)), Value::Array(after)) => {
                let appended = after.strip_prefix(before.as_slice())?;
                self.additions.elements.entry(at.to_owned()).or_default().extend_from_slice(appended);
            }
            (before, after) => {
                run.counters.get(at).filter(|counter| **counter != Counter::Set)?;
                let by = after.as_i64()?.checked_sub(before.map_or(Some(0), Value::as_i64)?)?;
                let amount = self.additions.amounts.entry(at.to_owned()).or_default();
                *amount = amount.checked_add(by)?;
            }
        }
        Some(())
    }
}
