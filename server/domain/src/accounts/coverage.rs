//! Sets of documents that are described by collection patterns and key prefixes.
//!
//! A *pattern* is the name of a collection, or the start of names followed by `*`. An *area* is a pattern with a key
//! prefix: `("app.*", "ann:")` contains the document `app.todos/ann:1`.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use super::collections::OWN_COLLECTIONS;
use super::quota::matches_collection;

/// The keys that start with one of some prefixes. The default has no key.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(from = "Vec<String>")]
pub struct KeySet(Vec<String>);

impl KeySet {
    /// The keys that start with `prefix`. An empty prefix gives all keys.
    #[must_use]
    pub fn starting_with(prefix: &str) -> Self {
        Self(vec![prefix.to_owned()])
    }

    /// The prefixes in key order. No prefix starts with another, so their ranges do not overlap.
    #[must_use]
    pub fn prefixes(&self) -> &[String] {
        &self.0
    }

    /// Whether the set has `key`, and with it every key that starts with `key`.
    #[must_use]
    pub fn contains(&self, key: &str) -> bool {
        // Comparing with an empty string is slow: `memcmp` then reads, under a mask, from an address without memory.
        if self.is_all() {
            return true;
        }

        // The ranges do not overlap, so only the last prefix up to `key` can match.
        let following = self.0.partition_point(|prefix| prefix.as_str() <= key);
        self.0[..following].last().is_some_and(|prefix| key.starts_with(prefix))
    }

    /// Whether the set has every key.
    #[must_use]
    pub fn is_all(&self) -> bool {
        self.0.first().is_some_and(String::is_empty)
    }

    /// Whether the set has no key.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// The keys that both sets have.
    #[must_use]
    pub fn intersection(&self, other: &Self) -> Self {
        // Two ranges are either disjoint or nested. Of nested ones, the longer prefix is in both sets.
        let ours = self.0.iter().filter(|prefix| other.contains(prefix));
        let theirs = other.0.iter().filter(|prefix| self.contains(prefix));
        ours.chain(theirs).cloned().collect::<Vec<_>>().into()
    }

    /// The longest prefix that all of its keys have.
    #[must_use]
    pub fn common_prefix(&self) -> &str {
        // The prefixes are sorted, so all of them share what the first and the last share.
        let (Some(first), Some(last)) = (self.0.first(), self.0.last()) else { return "" };
        let shared = first.chars().zip(last.chars()).take_while(|(one, other)| one == other);
        &first[..shared.map(|(one, _)| one.len_utf8()).sum()]
    }
}

impl From<Vec<String>> for KeySet {
    fn from(mut prefixes: Vec<String>) -> Self {
        prefixes.sort_unstable();
        prefixes.dedup_by(|later, kept| later.starts_with(kept.as_str()));
        Self(prefixes)
    }
}

/// A set of documents: for each collection, or start of collections followed by `*`, some keys. It applies to the
/// global scope and to every zone, and never has a document of a system collection. The default is empty.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Coverage(BTreeMap<String, KeySet>);

impl Coverage {
    /// All documents outside the system collections.
    #[must_use]
    pub fn all() -> Self {
        Self::of([("*", "")])
    }

    /// The union of pairs of a collection pattern and a key prefix.
    #[must_use]
    pub fn of(areas: impl IntoIterator<Item = (impl Into<String>, impl Into<String>)>) -> Self {
        let mut prefixes: BTreeMap<String, Vec<String>> = BTreeMap::new();
        for (pattern, prefix) in areas {
            prefixes.entry(pattern.into()).or_default().push(prefix.into());
        }

        let mut coverage = Self(prefixes.into_iter().map(|(pattern, prefixes)| (pattern, prefixes.into())).collect());
        if coverage.is_all() {
            coverage.0.retain(|pattern, _| pattern == "*");
        }
        coverage
    }

    /// Whether the set has this document.
    #[must_use]
    pub fn contains(&self, collection: &str, key: &str) -> bool {
        self.applying_to(collection).any(|keys| keys.contains(key))
    }

    /// The keys that the set has in one collection.
    #[must_use]
    pub fn keys(&self, collection: &str) -> KeySet {
        self.applying_to(collection).flat_map(KeySet::prefixes).cloned().collect::<Vec<_>>().into()
    }

    /// Whether it has all documents outside the system collections.
    #[must_use]
    pub fn is_all(&self) -> bool {
        self.0.get("*").is_some_and(KeySet::is_all)
    }

    /// Whether it has no document.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.areas().next().is_none()
    }

    /// Whether it has every document of `other`.
    #[must_use]
    pub fn covers(&self, other: &Self) -> bool {
        other.areas().all(|(pattern, prefix)| self.contains(pattern, prefix))
    }

    /// The documents that both sets have.
    #[must_use]
    pub fn intersection(&self, other: &Self) -> Self {
        let patterns = self.0.keys().chain(other.0.keys());
        Self::of(patterns.flat_map(|pattern| {
            let shared = self.keys(pattern).intersection(&other.keys(pattern));
            shared.0.into_iter().map(move |prefix| (pattern, prefix))
        }))
    }

    /// The pairs of a collection pattern and a key prefix whose union is the set.
    pub fn areas(&self) -> impl Iterator<Item = (&str, &str)> {
        self.0.iter().flat_map(|(pattern, keys)| keys.0.iter().map(move |prefix| (pattern.as_str(), prefix.as_str())))
    }

    /// The entries that match a collection, or every collection of a pattern.
    fn applying_to(&self, name: &str) -> impl Iterator<Item = &KeySet> {
        let is_system = name.starts_with(OWN_COLLECTIONS);
        self.0.iter().filter(move |(pattern, _)| !is_system && matches_collection(pattern, name)).map(|(_, keys)| keys)
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use knot_engine::Random;

    use super::*;

    const PATTERNS: [&str; 7] = ["*", "a", "a*", "ab", "ab*", "b", "k*"];
    const PREFIXES: [&str; 6] = ["", "x", "x:", "xy", "é", "è"];

    /// Lists the documents, from a universe that tells all patterns and prefixes apart.
    fn listed(has: impl Fn(&str, &str) -> bool) -> BTreeSet<(&'static str, &'static str)> {
        let keys = ["w", "x", "x:", "x:1", "xy", "xz", "é", "è1"];
        let all = ["a", "ab", "abc", "ax", "b", "c", "k", "knot.users"].into_iter();
        all.flat_map(|name| keys.map(|key| (name, key))).filter(|(name, key)| has(name, key)).collect()
    }

    #[test]
    fn a_coverage_behaves_like_the_list_of_its_documents() {
        let mut random = Random::new(&[1; 32], "coverage");
        let mut draw = || {
            let mut below = |count: usize| usize::try_from(random.below(count as u64)).unwrap();
            let areas: Vec<_> = (0..below(4)).map(|_| (PATTERNS[below(7)], PREFIXES[below(6)])).collect();
            let documents = listed(|name, key| {
                let fits = |pattern: &str| {
                    pattern == name || (0..=name.len()).any(|end| pattern == format!("{}*", &name[..end]))
                };
                name != "knot.users" && areas.iter().any(|(pattern, prefix)| fits(pattern) && key.starts_with(prefix))
            });
            (Coverage::of(areas), documents)
        };
        for _ in 0..2_000 {
            let ((one, ones), (other, others)) = (draw(), draw());
            assert_eq!(listed(|name, key| one.contains(name, key)), ones);
            assert_eq!(listed(|name, key| one.keys(name).contains(key)), ones);
            assert!(ones.iter().all(|(name, key)| key.starts_with(one.keys(name).common_prefix())));
            let both = one.intersection(&other);
            assert_eq!(listed(|name, key| both.contains(name, key)), &ones & &others, "{one:?} {other:?}");
            assert_eq!(one.covers(&other), ones.is_superset(&others), "{one:?} {other:?}");
            assert_eq!(both.is_empty(), ones.is_disjoint(&others));
        }
    }
}
