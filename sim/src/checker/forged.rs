//! Every server quarantines exactly the invalid ones among a hostile member's forged changes.
//!
//! The test kit implements the engine's validation rules a second time. Its function `condemned` returns the changes
//! that a server must quarantine, whatever their order of arrival.

use knot_engine::documents::DocumentId;
use knot_testkit::forge::value_of;

use super::convergence::Seen;
use super::{Context, Facts, Invariant, convergence};
use crate::models::hostile::Hostile;
use crate::models::hostile::rules::{Changes, Why, condemned};
use crate::scenario::Target;

/// Every server must quarantine exactly the changes that the rules reject. The value is checked too if only the
/// hostile member writes the document.
pub(crate) fn check_forged(cx: &mut Context<'_>, hostile: &Hostile, target: &Target, replicas: &[(usize, Seen)]) {
    let has_only_forged = hostile.own().any(|own| own == target);
    for (node, seen) in replicas {
        let changes = changes_of(cx.facts, seen);
        let condemned = condemned(&changes, |hash| hostile.fails_verification(hash));

        for (hash, header) in &changes {
            let actual = seen.changes.get(hash).cloned().flatten();
            let expected = condemned.get(hash);
            if !is_expected_verdict(actual.as_deref(), expected) {
                cx.report(Invariant::ForgedJudged, *node, || {
                    format!("{hash} of {} is {actual:?}, expected {expected:?}: {header:?}", target.id())
                });
                return;
            }
        }

        if has_only_forged {
            let live: Changes = changes.into_iter().filter(|(hash, _)| !condemned.contains_key(hash)).collect();
            let expected = value_of(hostile.kind(), &live, |hash| Some(&hostile.forged(hash)?.content));
            if expected != seen.value {
                cx.report(Invariant::ForgedJudged, *node, || {
                    format!("{} shows {:?}, expected {expected:?}", target.id(), seen.value)
                });
            }
        }
    }

    if let Some(((first, reference), others)) = replicas.split_first() {
        for (node, other) in others {
            convergence::check_equal(cx, target, (*first, reference), (*node, other));
        }
    }
}

/// Compares a server's reason for a quarantine with that of the rules. `None` means that the change applies.
fn is_expected_verdict(actual: Option<&str>, expected: Option<&Why>) -> bool {
    match expected {
        None => actual.is_none(),
        Some(Why::Itself(why)) => actual == Some(why.to_string().as_str()),
        // The reported reason depends on the order of arrival.
        Some(Why::Others) => actual.is_some(),
    }
}

/// The quarantine total must equal the sum over all documents.
pub(crate) fn check_quarantine(cx: &mut Context<'_>, node: usize, counted: u64, listed: &[(DocumentId, u32)]) {
    let sum: u64 = listed.iter().map(|(_, count)| u64::from(*count)).sum();
    if sum != counted {
        cx.report(Invariant::ForgedJudged, node, || {
            format!("it counts {counted} changes in quarantine, and {sum} by their documents: {listed:?}")
        });
    }
}

/// The headers of the changes in a replica's history.
fn changes_of(facts: &Facts, seen: &Seen) -> Changes {
    let numbers = seen.changes.keys().filter_map(|hash| facts.tap.number_of(hash));
    let headers = numbers.filter_map(|number| facts.tap.header(&facts.tap.change(number).bytes));
    headers.map(|header| (header.hash, header)).collect()
}
