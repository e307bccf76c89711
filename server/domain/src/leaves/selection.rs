//! The collections that a leaf holds.

use knot_engine::Wall;
use knot_engine::documents::{COLLECTION_BYTES_MAX, DocumentId, Scope, is_label};
use knot_records::collections::{TEMPLATE_VARIABLES, TEMPLATES};
use serde::{Deserialize, Serialize};

use crate::accounts::quota::matches_collection;
use crate::accounts::{Access, Coverage, GROUPS, OWN_COLLECTIONS, ROLES, USERS};

/// The zone of every leaf.
pub const ZONE: &str = "leaf";
/// The system collections of which a leaf holds read-only copies.
pub const MIRRORED: [&str; 5] = [ROLES, GROUPS, USERS, TEMPLATE_VARIABLES, TEMPLATES];
const PATTERNS_MAX: usize = 64;

/// Collection names, or prefixes that end in `*`. Never matches a system collection.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(try_from = "Vec<String>", into = "Vec<String>")]
pub struct Selection(Vec<String>);

/// The documents that a leaf syncs: those of its selection that it may read.
#[derive(Clone, Copy, Debug)]
pub(super) struct SyncSet<'a> {
    pub(super) selection: &'a Selection,
    pub(super) readable: &'a Coverage,
    /// On a server, the rights of the leaf's user.
    pub(super) access: Option<&'a Access>,
}

impl SyncSet<'_> {
    pub(super) fn contains(self, id: &DocumentId) -> bool {
        self.selection.contains(id) && self.readable.contains(id.collection(), id.key())
    }

    /// Whether the leaf must not learn of this document, because it was deleted before it was shared.
    pub(super) fn hides(self, id: &DocumentId, deleted_at: Option<Wall>) -> bool {
        self.access.zip(deleted_at).is_some_and(|(access, deleted_at)| access.precedes_share(id, deleted_at))
    }
}

/// Why a list of patterns is not a valid [`Selection`].
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum SelectionError {
    /// There are more than 64 patterns.
    #[error("at most {PATTERNS_MAX} collections can be listed; use a pattern such as \"inventory.*\"")]
    TooMany,
    /// This pattern is not a collection name, a prefix followed by `*`, or `*` alone.
    #[error("{0:?} is neither a collection name nor a prefix followed by `*`")]
    Pattern(String),
    /// This pattern starts with the prefix of the system collections.
    #[error("{0:?} names system collections, which cannot be selected")]
    System(String),
}

impl Selection {
    /// Checks the patterns. `*` alone selects all but the system collections, and an empty list selects nothing.
    pub fn new(patterns: Vec<String>) -> Result<Self, SelectionError> {
        if patterns.len() > PATTERNS_MAX {
            return Err(SelectionError::TooMany);
        }
        for pattern in patterns.iter().filter(|pattern| *pattern != "*") {
            if !is_label(pattern.strip_suffix('*').unwrap_or(pattern), COLLECTION_BYTES_MAX) {
                return Err(SelectionError::Pattern(pattern.clone()));
            }
            if pattern.starts_with(OWN_COLLECTIONS) {
                return Err(SelectionError::System(pattern.clone()));
            }
        }
        Ok(Self(patterns))
    }

    /// Whether a pattern covers the collection. Always false for a system collection.
    #[must_use]
    pub fn matches(&self, collection: &str) -> bool {
        !collection.starts_with(OWN_COLLECTIONS) && self.covers(collection)
    }

    /// The patterns as they were given, in the same order.
    #[must_use]
    pub fn patterns(&self) -> &[String] {
        &self.0
    }

    pub(super) fn contains(&self, id: &DocumentId) -> bool {
        *id.scope() == Scope::Global && self.matches(id.collection())
    }

    /// The collections that either selects. It omits the patterns of `other` that exceed the limit.
    pub(super) fn union(&self, other: &Self) -> Self {
        let added = other.0.iter().filter(|pattern| !self.covers(pattern));
        Self(self.0.iter().chain(added).take(PATTERNS_MAX).cloned().collect())
    }

    /// The collections that both select. It omits the patterns that exceed the limit.
    pub(super) fn intersection(&self, other: &Self) -> Self {
        let ours = Self(self.0.iter().filter(|pattern| other.covers(pattern)).cloned().collect());
        let theirs = Self(other.0.iter().filter(|pattern| self.covers(pattern)).cloned().collect());
        ours.union(&theirs)
    }

    /// Keeps the patterns in which `new` has no document that `old` lacks.
    pub(super) fn without_gains(&self, old: &Coverage, new: &Coverage) -> Self {
        let is_kept = |pattern: &&String| old.covers(&new.intersection(&Coverage::of([(*pattern, "")])));
        Self(self.0.iter().filter(is_kept).cloned().collect())
    }

    pub(super) fn covers_all(&self, other: &Self) -> bool {
        other.0.iter().all(|pattern| self.covers(pattern))
    }

    /// Whether every name that `pattern` matches is selected.
    fn covers(&self, pattern: &str) -> bool {
        self.0.iter().any(|own| matches_collection(own, pattern))
    }
}

impl TryFrom<Vec<String>> for Selection {
    type Error = SelectionError;

    fn try_from(patterns: Vec<String>) -> Result<Self, SelectionError> {
        Self::new(patterns)
    }
}

impl From<Selection> for Vec<String> {
    fn from(selection: Selection) -> Self {
        selection.0
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn union_and_intersection_match_like_sets() {
        let lists: [&[&str]; 7] = [&[], &["*"], &["a"], &["a*"], &["ab*", "b"], &["ab", "b*"], &["a", "abc"]];
        let selections = lists.map(|list| Selection::new(list.iter().map(|&text| text.to_owned()).collect()).unwrap());
        for (one, two) in selections.iter().flat_map(|one| selections.iter().map(move |two| (one, two))) {
            for name in ["a", "ab", "abc", "ax", "b", "bc", "c"] {
                let (in_one, in_two) = (one.matches(name), two.matches(name));
                assert_eq!(one.union(two).matches(name), in_one || in_two, "{one:?} {two:?} {name}");
                assert_eq!(one.intersection(two).matches(name), in_one && in_two, "{one:?} {two:?} {name}");
            }
            assert_eq!(one.union(&one.union(two)), one.union(two));
        }
    }
}
