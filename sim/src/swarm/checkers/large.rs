//! A large value is read exactly as it was written, and only together with the mark of its edit.

use std::collections::BTreeMap;

use knot_engine::Instant;
use serde_json::Value;

use super::{Promise, Verdicts};
use crate::scenario::Target;
use crate::swarm::history::{History, Lookup, Write, large, marks};

/// The large values that clients have sent to one document, by the marks of their edits.
type Written = BTreeMap<u32, Value>;

pub(super) fn check(history: &History, verdicts: &mut Verdicts) {
    let mut documents: BTreeMap<Target, Written> = BTreeMap::new();
    for Write { step, .. } in history.writes.iter().filter(|write| write.step.bytes > 0) {
        documents.entry(step.target()).or_default().insert(step.mark, large::value(step.mark, step.bytes));
    }

    for (target, written) in &documents {
        for lookup in lookups_of(history, target) {
            if let Ok(state) = &lookup.state {
                check_value(target, written, &state.value, lookup.node, lookup.answered, verdicts);
            }
        }

        let Some(end) = history.settled() else { continue };
        if let Some(state) = end.documents.get(target) {
            check_value(target, written, &state.value, 0, end.at, verdicts);
        }
        for entry in end.listed.iter().filter(|entry| entry.document == target.id().to_string()) {
            check_value(target, written, &entry.value, entry.node, end.at, verdicts);
        }
    }
}

/// All reads of the document: those of steps, those that follow a write, and those of the audit.
fn lookups_of<'a>(history: &'a History, target: &Target) -> Vec<&'a Lookup> {
    let mut lookups = Vec::new();
    for read in history.reads.iter().filter(|read| read.step.target() == *target) {
        lookups.push(&read.lookup);
    }
    for write in history.writes.iter().filter(|write| write.step.target() == *target) {
        lookups.extend(&write.witnesses);
    }
    for (index, lookup) in history.settled().iter().flat_map(|end| &end.token_reads) {
        if history.writes[*index].step.target() == *target {
            lookups.push(lookup);
        }
    }
    lookups
}

fn check_value(target: &Target, written: &Written, value: &Value, node: usize, at: Instant, verdicts: &mut Verdicts) {
    for (&mark, expected) in written {
        let field = large::field(mark);
        let problem = match (value[marks::field(mark)] == true, value.get(&field)) {
            (false, None) => continue,
            (true, Some(shown)) if shown == expected => {
                verdicts.hold(Promise::LargeValues);
                continue;
            }
            (true, Some(_)) => "differs from what was written",
            (true, None) => "is missing, although the rest of its edit is there",
            (false, Some(_)) => "is there without the rest of its edit",
        };
        verdicts.breach(Promise::LargeValues, at, node, &format!("the field {field} of {} {problem}", target.id()));
    }
}
