//! Named counters, kept for API compatibility. The simulator no longer fills them; see the budgets in
//! [`crate::checker`].

use std::collections::BTreeMap;

use serde::Serialize;

/// Amounts by name. Reports always have it empty.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize)]
pub struct Costs(BTreeMap<String, u64>);

impl Costs {
    /// Adds to one counter, saturating at the maximum.
    pub fn add(&mut self, name: &str, amount: u64) {
        match self.0.get_mut(name) {
            Some(cost) => *cost = cost.saturating_add(amount),
            None => {
                self.0.insert(name.to_owned(), amount);
            }
        }
    }

    /// Adds every counter of `other`.
    pub fn add_all(&mut self, other: &Self) {
        for (name, amount) in other.iter() {
            self.add(name, amount);
        }
    }

    /// Lists the counters in the order of their names.
    pub fn iter(&self) -> impl Iterator<Item = (&str, u64)> {
        self.0.iter().map(|(name, amount)| (name.as_str(), *amount))
    }

    /// The amount of one counter, or zero for an unknown name.
    #[must_use]
    pub fn of(&self, name: &str) -> u64 {
        self.0.get(name).copied().unwrap_or(0)
    }
}
