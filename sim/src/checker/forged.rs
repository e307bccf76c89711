//! The gate's rules alone decide which forged changes apply.

use knot_engine::ChangeHash;
use knot_engine::documents::DocumentId;
use knot_testkit::forge::value_of;

use super::convergence::Seen;
use super::{Context, Facts, Invariant, convergence};
use crate::models::hostile::rules::{Changes, Why, condemned};
use crate::models::hostile::{Content, Hostile};
use crate::scenario::Target;

/// Every server must quarantine exactly the changes that the rules reject. The value is checked too if only the
/// hostile member writes the document.
pub(crate) fn check_forged(cx: &mut Context<'_>, hostile: &Hostile, target: &Target, replicas: &[(usize, Seen)]) {
    let own = hostile.own().any(|own| own == target);
    let fails =
        |hash: &ChangeHash| hostile.forged(hash).is_some_and(|forged| matches!(forged.content, Content::Into(..)));
    for (node, seen) in replicas {
        let changes = changes_of(cx.facts, seen);
        let condemned = condemned(&changes, fails);
        for (hash, header) in &changes {
            let actual = seen.changes.get(hash).cloned().flatten();
            let expected = condemned.get(hash);
            let right = match (&actual, expected) {
                (None, None) => true,
                (Some(actual), Some(Why::Itself(why))) => *actual == why.to_string(),
                (Some(_), Some(Why::Others)) => true,
                (Some(_), None) | (None, Some(_)) => false,
            };
            if !right {
                let target = target.id();
                cx.report(Invariant::ForgedJudged, *node, || {
                    format!("{hash} of {target} is {actual:?}, expected {expected:?}: {header:?}")
                });
                return;
            }
        }
        if own {
            let live: Changes = changes.into_iter().filter(|(hash, _)| !condemned.contains_key(hash)).collect();
            let expected = value_of(hostile.kind(), &live, |hash| Some(&hostile.forged(hash)?.content));
            if expected != seen.value {
                let (target, shown) = (target.id(), &seen.value);
                cx.report(Invariant::ForgedJudged, *node, || {
                    format!("{target} shows {shown:?}, expected {expected:?}")
                });
            }
        }
    }
    if let Some(((first, one), others)) = replicas.split_first() {
        for (node, other) in others {
            convergence::check_equal(cx, target, (*first, one), (*node, other));
        }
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

fn changes_of(facts: &Facts, seen: &Seen) -> Changes {
    let numbers = seen.changes.keys().filter_map(|hash| facts.tap.number_of(hash));
    let headers = numbers.filter_map(|number| facts.tap.header(&facts.tap.change(number).bytes));
    headers.map(|header| (header.hash, header)).collect()
}
