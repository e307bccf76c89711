//! The index of unrevoked shares. It narrows each share by its giver's decisions, as [`share`](crate::accounts::share)
//! describes, and knows nothing of users or their roles.

use std::collections::{BTreeMap, BTreeSet};

use serde_json::Value;

use crate::accounts::coverage::Coverage;
use crate::accounts::grant::Grants;
use crate::accounts::rights::Decisions;
use crate::accounts::share::{DECISION, DocumentShare, NO_ACCESS, RIGHT_DIGITS, Receiver};
use crate::defects::planted;

#[derive(Debug, Default, PartialEq, Eq)]
pub(in crate::accounts) struct ShareIndex {
    /// The unrevoked records, by id.
    stored: BTreeMap<String, StoredShare>,
    /// By giver and right, the decisions that allow less than writing.
    bounds: BTreeMap<String, BTreeMap<String, Bound>>,
    /// What the bounds leave of the stored shares, by id.
    shares: BTreeMap<String, DocumentShare>,
    /// The ids of the stored shares that have lost to a concurrent revocation.
    overruled: BTreeSet<String>,
    /// The ids of the stored shares by giver. No set is empty.
    given: BTreeMap<String, BTreeSet<String>>,
    /// The ids of the stored shares by receiver. No set is empty.
    received: BTreeMap<Receiver, BTreeSet<String>>,
    /// Counts the sharing grants of all roles, by collection pattern.
    patterns: BTreeMap<String, usize>,
}

#[derive(Debug, PartialEq, Eq)]
struct StoredShare {
    share: DocumentShare,
    decision: Option<String>,
}

/// The narrowest of the decisions about one right.
#[derive(Debug, PartialEq, Eq)]
struct Bound {
    allows_reads: bool,
    /// The ids of all those decisions.
    decisions: Vec<String>,
}

impl ShareIndex {
    pub(super) fn set(&mut self, id: &str, value: Option<&Value>) {
        if let Some(StoredShare { share, .. }) = self.stored.remove(id) {
            unlist(&mut self.given, &share.giver, id);
            unlist(&mut self.received, &share.receiver, id);
        }

        if let Some(value) = value
            && let Some(share) = DocumentShare::read(id, value)
        {
            self.given.entry(share.giver.clone()).or_default().insert(id.to_owned());
            self.received.entry(share.receiver.clone()).or_default().insert(id.to_owned());
            let decision = value[DECISION].as_str().map(str::to_owned);
            self.stored.insert(id.to_owned(), StoredShare { share, decision });
        }
        self.apply_bound(id);
    }

    /// Takes the current value of `knot.sharing/{giver}`.
    pub(super) fn set_decisions(&mut self, giver: &str, value: Option<&Value>) {
        planted!(grants, WiderWins, let value = None);
        let mut bounds = BTreeMap::new();
        for (right, decisions) in Decisions::new(value.unwrap_or(&Value::Null)).iter() {
            if decisions.iter().any(|decision| decision.value != "write") {
                let allows_reads = decisions.iter().all(|decision| decision.value != NO_ACCESS);
                let decisions = decisions.iter().map(|decision| decision.id.to_owned()).collect();
                bounds.insert(right.to_owned(), Bound { allows_reads, decisions });
            }
        }

        self.bounds.insert(giver.to_owned(), bounds);
        for id in self.given.get(giver).cloned().unwrap_or_default() {
            self.apply_bound(&id);
        }
    }

    /// Computes what is left of one stored share.
    fn apply_bound(&mut self, id: &str) {
        self.shares.remove(id);
        self.overruled.remove(id);
        let Some(StoredShare { share, decision }) = self.stored.get(id) else { return };

        let mut share = share.clone();
        if let Some(decision) = decision
            && let Some(bound) = self.bounds.get(&share.giver).and_then(|bounds| bounds.get(id.get(..RIGHT_DIGITS)?))
        {
            if !bound.allows_reads {
                // Until the share's own decision has arrived, that may yet replace the revocation.
                if bound.decisions.contains(decision) {
                    self.overruled.insert(id.to_owned());
                }
                return;
            }
            share.grant = share.grant.read_only();
        }
        self.shares.insert(id.to_owned(), share);
    }

    /// The stored shares with the same parties and documents. Partitioned servers can create several.
    pub(in crate::accounts) fn copies_of(&self, share: &DocumentShare) -> Vec<DocumentShare> {
        let is_copy = |other: &&DocumentShare| {
            other.receiver == share.receiver
                && other.grant.collection() == share.grant.collection()
                && other.grant.prefix() == share.grant.prefix()
        };
        let given = self.given.get(&share.giver).into_iter().flatten().map(|id| &self.stored[id].share);
        given.filter(is_copy).cloned().collect()
    }

    /// Replaces a role's `old` grants by its `new` ones in the counts of patterns.
    pub(super) fn on_role_changed(&mut self, old: Option<&Grants>, new: Option<&Grants>) {
        for grant in new.into_iter().flatten().filter(|grant| grant.allows_sharing()) {
            *self.patterns.entry(grant.collection().to_owned()).or_default() += 1;
        }

        for grant in old.into_iter().flatten().filter(|grant| grant.allows_sharing()) {
            match self.patterns.get_mut(grant.collection()) {
                Some(count) if *count > 1 => *count -= 1,
                Some(_) | None => {
                    self.patterns.remove(grant.collection());
                }
            }
        }
    }

    /// The collections in which any user can receive a share.
    pub(super) fn shareable(&self) -> Coverage {
        Coverage::of(self.patterns.keys().map(|pattern| (pattern, "")))
    }

    pub(in crate::accounts) fn get(&self, id: &str) -> Option<&DocumentShare> {
        self.shares.get(id)
    }

    pub(in crate::accounts) fn ids(&self) -> impl Iterator<Item = &String> {
        self.stored.keys()
    }

    pub(in crate::accounts) fn overruled(&self) -> &BTreeSet<String> {
        &self.overruled
    }

    pub(in crate::accounts) fn given_by(&self, user: &str) -> impl Iterator<Item = &DocumentShare> + use<'_> {
        self.given.get(user).into_iter().flatten().filter_map(|id| self.shares.get(id))
    }

    pub(in crate::accounts) fn received_by(
        &self,
        receiver: &Receiver,
    ) -> impl Iterator<Item = &DocumentShare> + use<'_> {
        self.received.get(receiver).into_iter().flatten().filter_map(|id| self.shares.get(id))
    }
}

/// Removes a share id from the owner's set, and the set once it is empty.
fn unlist<K: Ord>(lists: &mut BTreeMap<K, BTreeSet<String>>, owner: &K, id: &str) {
    let Some(ids) = lists.get_mut(owner) else { return };
    ids.remove(id);
    if ids.is_empty() {
        lists.remove(owner);
    }
}
