//! The gate's rules alone decide which forged changes apply.

use knot_engine::documents::DocumentId;
use knot_engine::{ChangeHash, Instant};
use knot_testkit::forge::value_of;

use super::{Checkers, Invariant, Seen};
use crate::hostile::rules::{Changes, Why, condemned};
use crate::hostile::{Content, Hostile};
use crate::scenario::Target;

impl Checkers {
    pub(crate) fn on_forged(&mut self, hostile: &Hostile) {
        self.genesis.extend(hostile.genesis());
        self.tap.on_forged(hostile.hashes());
    }

    /// Every server must quarantine exactly the changes that the rules reject. The value is checked too if only the
    /// hostile member writes the document.
    pub(crate) fn check_forged(
        &mut self,
        hostile: &Hostile,
        target: &Target,
        replicas: &[(usize, Seen)],
        now: Instant,
    ) {
        let own = hostile.own().any(|own| own == target);
        let fails =
            |hash: &ChangeHash| hostile.forged(hash).is_some_and(|forged| matches!(forged.content, Content::Into(..)));
        for (node, seen) in replicas {
            let changes = self.changes_of(seen);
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
                    self.report(Invariant::ForgedJudged, now, *node, || {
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
                    self.report(Invariant::ForgedJudged, now, *node, || {
                        format!("{target} shows {shown:?}, expected {expected:?}")
                    });
                }
            }
        }
        if let Some(((first, one), others)) = replicas.split_first() {
            for (node, other) in others {
                self.check_equal(target, (*first, one), (*node, other), now);
            }
        }
    }

    /// The quarantine total must equal the sum over all documents.
    pub(crate) fn check_quarantine(&mut self, node: usize, counted: u64, listed: &[(DocumentId, u32)], now: Instant) {
        let sum: u64 = listed.iter().map(|(_, count)| u64::from(*count)).sum();
        if sum != counted {
            self.report(Invariant::ForgedJudged, now, node, || {
                format!("it counts {counted} changes in quarantine, and {sum} by their documents: {listed:?}")
            });
        }
    }

    fn changes_of(&self, seen: &Seen) -> Changes {
        let numbers = seen.changes.keys().filter_map(|hash| self.tap.number_of(hash));
        let headers = numbers.filter_map(|number| self.tap.header(&self.tap.change(number).bytes));
        headers.map(|header| (header.hash, header)).collect()
    }
}
