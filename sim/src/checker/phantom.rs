//! Every value traces to an attempted write. A *phantom* is a change or a field that does not.
//!
//! Write 7 sets the field `w7` and encodes its id in its change, so both can be looked up in the *ledger*, the
//! simulator's list of all client writes.

use serde_json::Value;

use super::convergence::Seen;
use super::{Context, Invariant};
use crate::models::tap::ChangeNo;
use crate::scenario::Target;

/// A stored change must come from a client's write, or from the hostile member.
pub(super) fn check_requested(cx: &mut Context<'_>, node: usize, number: ChangeNo) {
    let change = cx.facts.tap.change(number);
    // A replay that only records its originals takes the document's latest time, which is zero if all are earlier.
    let is_undated_record = cx.facts.tap.trims && change.write.is_none();
    let known =
        change.is_forged || is_undated_record || change.write.is_some_and(|id| cx.facts.ledger.get(id).is_some());
    if !known {
        let hash = change.hash;
        cx.report(Invariant::NoPhantom, node, || format!("no client requested {hash}"));
    }
}

/// Checks the history and the value of a final read.
pub(super) fn check_phantoms(cx: &mut Context<'_>, node: usize, target: &Target, seen: &Seen) {
    for &id in &seen.history {
        if cx.facts.ledger.get(id).is_none_or(|write| !write.may_show_in(target)) {
            let write = cx.facts.describe(id);
            cx.report(Invariant::NoPhantom, node, || format!("the history of {} holds {write}", target.id()));
        }
    }
    if let Some(value) = &seen.value {
        check_fields(cx, node, target, value);
    }
}

/// Every field must come from a write to this document that was not refused.
pub(crate) fn check_fields(cx: &mut Context<'_>, node: usize, target: &Target, value: &Value) {
    if !cx.facts.has_builtin_workload {
        return;
    }
    for id in written_fields(value) {
        let write = cx.facts.ledger.get(id);
        if write.is_none_or(|write| !write.may_show_in(target)) {
            let write = cx.facts.describe(id);
            cx.report(Invariant::NoPhantom, node, || {
                format!("{} shows {write}, which was not written to it", target.id())
            });
        }
    }
}

/// The write ids in a value's top-level and `nest` fields.
pub(crate) fn written_fields(value: &Value) -> Vec<u32> {
    let objects = [Some(value), value.get("nest")];
    let fields = objects.into_iter().flatten().filter_map(Value::as_object);
    fields.flat_map(|object| object.keys()).filter_map(|key| key.strip_prefix('w')?.parse().ok()).collect()
}
