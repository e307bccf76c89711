//! A number of places that several *holders*, such as spaces or users, share without starving each other.
//!
//! A fixed limit for each holder is not enough, because a few holders at their limit would fill the budget. So a holder
//! also gets no further place once it has twice as many as are free. Of 384 places, a first holder can take 256, a
//! second 86 and a third 28, and a fourth still finds room. Network switches share their buffers by this rule, which is
//! known as dynamic thresholds.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

/// A holder may have this many places for each free one.
const HELD_FOR_EACH_FREE: usize = 2;

/// Counts the places of each holder. Clones share the counts.
#[derive(Clone, Debug)]
pub struct Budget {
    total_max: usize,
    each_max: usize,
    counts: Arc<Mutex<Counts>>,
}

#[derive(Debug, Default)]
struct Counts {
    total: usize,
    by_holder: BTreeMap<String, usize>,
}

/// One place, which counts until it is dropped.
#[derive(Debug)]
pub struct Claim {
    budget: Budget,
    holder: String,
}

/// The limit that refuses a place.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Exhausted {
    /// The holder has this many places, which is the limit for each.
    Holder(usize),
    /// The holder has its share of the budget, which has this many places.
    Total(usize),
}

impl Budget {
    /// Creates a budget of `total_max` places, of which one holder gets at most `each_max`.
    #[must_use]
    pub fn new(total_max: usize, each_max: usize) -> Self {
        Self { total_max, each_max, counts: Arc::default() }
    }

    /// Takes a place for `holder`.
    pub fn claim(&self, holder: &str) -> Result<Claim, Exhausted> {
        let mut counts = self.counts();
        let held = counts.by_holder.get(holder).copied().unwrap_or(0);
        if held >= self.each_max {
            return Err(Exhausted::Holder(self.each_max));
        }
        let free = self.total_max - counts.total;
        if held >= free.saturating_mul(HELD_FOR_EACH_FREE) {
            return Err(Exhausted::Total(self.total_max));
        }

        counts.total += 1;
        counts.by_holder.insert(holder.to_owned(), held + 1);
        Ok(Claim { budget: self.clone(), holder: holder.to_owned() })
    }

    /// The places that are taken.
    #[must_use]
    pub fn used(&self) -> usize {
        self.counts().total
    }

    fn counts(&self) -> MutexGuard<'_, Counts> {
        self.counts.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Drop for Claim {
    fn drop(&mut self) {
        let mut counts = self.budget.counts();
        counts.total -= 1;
        match counts.by_holder.get_mut(&self.holder) {
            Some(held) if *held > 1 => *held -= 1,
            Some(_) | None => drop(counts.by_holder.remove(&self.holder)),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn claim_all(budget: &Budget, holder: &str) -> Vec<Claim> {
        std::iter::from_fn(|| budget.claim(holder).ok()).collect()
    }

    #[test]
    fn greedy_holders_leave_room_for_the_next() {
        let budget = Budget::new(384, 1_000);
        let claims = ["a", "b", "c"].map(|holder| claim_all(&budget, holder));
        assert_eq!(claims.each_ref().map(Vec::len), [256, 86, 28]);
        assert_eq!(budget.claim("a").unwrap_err(), Exhausted::Total(384));
        assert!(budget.claim("d").is_ok());

        drop(claims);
        assert_eq!(budget.used(), 0);
        assert!(budget.counts().by_holder.is_empty());
    }

    #[test]
    fn a_holder_at_its_limit_gets_a_place_once_it_has_returned_one() {
        let budget = Budget::new(100, 3);
        let mut claims = claim_all(&budget, "a");
        assert_eq!(budget.claim("a").unwrap_err(), Exhausted::Holder(3));
        claims.pop();
        assert!(budget.claim("a").is_ok());
    }
}
