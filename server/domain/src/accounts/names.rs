//! Unique names without coordination.
//!
//! Each record claims a name with a timestamp. The earliest claim wins, then the lowest id. After a conflict across a
//! partition, the loser becomes `{name}~{id prefix}`, which cannot be claimed.

use std::borrow::Cow;
use std::collections::{BTreeMap, BTreeSet};

use super::refusal::Refusal;
use crate::unicode::folded;

const SUFFIX_DIGITS: usize = 6;

/// All claims to the names of one kind, such as user names.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Names {
    /// The claims to each [`folded`] name.
    claims: BTreeMap<String, BTreeSet<Claim>>,
}

/// One record's claim to a name. The winner sorts first.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Claim {
    since: i64,
    id: String,
}

impl Names {
    /// Adds the claim that the record `id` made at the time `since`. Ignores empty names.
    pub fn insert(&mut self, name: &str, since: i64, id: &str) {
        if !name.is_empty() {
            self.claims.entry(folded(name).into_owned()).or_default().insert(Claim { since, id: id.to_owned() });
        }
    }

    /// Withdraws a claim. The arguments must equal those of its [`Names::insert`].
    pub fn remove(&mut self, name: &str, since: i64, id: &str) {
        let name = folded(name);
        if let Some(claims) = self.claims.get_mut(&*name) {
            claims.remove(&Claim { since, id: id.to_owned() });
            if claims.is_empty() {
                self.claims.remove(&*name);
            }
        }
    }

    /// The id of the record with the winning claim.
    #[must_use]
    pub fn holder(&self, name: &str) -> Option<&str> {
        let claims = self.claims.get(&*folded(name))?;
        claims.first().map(|claim| claim.id.as_str())
    }

    /// Ids of the losing claims.
    pub fn losers(&self) -> impl Iterator<Item = &str> {
        self.claims.values().flat_map(|claims| claims.iter().skip(1).map(|claim| claim.id.as_str()))
    }

    /// What the record `id`, which claims `name`, is called: that name, with a suffix if an earlier claim holds it.
    pub(crate) fn effective<'a>(&self, name: &'a str, id: &str) -> Cow<'a, str> {
        if self.holder(name) == Some(id) { name.into() } else { fallback_name(name, id).into() }
    }

    /// Fails if a record other than `id` holds the name. `kind` says what the name is, such as `user name`.
    pub(crate) fn check_available(&self, kind: &'static str, name: &str, id: &str) -> Result<(), Refusal> {
        match self.holder(name) {
            Some(holder) if holder != id => Err(Refusal::Taken { kind, name: name.to_owned() }),
            Some(_) | None => Ok(()),
        }
    }
}

/// The name of a record that has lost its claim to `name`.
#[must_use]
pub(super) fn fallback_name(name: &str, id: &str) -> String {
    let id_prefix: String = id.chars().take(SUFFIX_DIGITS).collect();
    format!("{name}~{id_prefix}")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn earliest_claim_then_lowest_id_wins() {
        let mut names = Names::default();
        names.insert("Ann", 5, "b");
        assert_eq!(names.holder("ann"), Some("b"));
        names.insert("ann", 5, "a");
        names.insert("ANN", 4, "c");
        assert_eq!(names.holder("ann"), Some("c"));
        assert_eq!(names.losers().collect::<Vec<_>>(), ["a", "b"]);
        names.remove("ann", 4, "c");
        assert_eq!(names.holder("Ann"), Some("a"));
        names.remove("ann", 5, "a");
        names.remove("ann", 5, "b");
        assert_eq!(names, Names::default());
    }

    #[test]
    fn empty_names_are_ignored() {
        let mut names = Names::default();
        names.insert("", 1, "a");
        assert_eq!(names.holder(""), None);
    }
}
