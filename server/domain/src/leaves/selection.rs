//! The collections that a leaf holds.

use knot_engine::documents::{COLLECTION_BYTES_MAX, DocumentId, Scope, is_label};
use serde::{Deserialize, Serialize};

use crate::accounts::{GROUPS, OWN_COLLECTIONS, ROLES, USERS};
use crate::templates::{TEMPLATE_VARIABLES, TEMPLATES};

/// The zone of every leaf.
pub const ZONE: &str = "leaf";
/// Read-only on a leaf.
pub const MIRRORED: [&str; 5] = [ROLES, GROUPS, USERS, TEMPLATE_VARIABLES, TEMPLATES];
const PATTERNS_MAX: usize = 64;

/// Collection names, or prefixes that end in `*`. Never matches a system collection.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(try_from = "Vec<String>", into = "Vec<String>")]
pub struct Selection(Vec<String>);

#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum SelectionError {
    #[error("at most {PATTERNS_MAX} collections can be listed; use a pattern such as \"inventory.*\"")]
    TooMany,
    #[error("{0:?} is neither a collection name nor a prefix followed by `*`")]
    Pattern(String),
    #[error("{0:?} names system collections, which cannot be selected")]
    System(String),
}

impl Selection {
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

    #[must_use]
    pub fn matches(&self, collection: &str) -> bool {
        let matches = |pattern: &String| {
            pattern.strip_suffix('*').map_or(pattern == collection, |prefix| collection.starts_with(prefix))
        };
        !collection.starts_with(OWN_COLLECTIONS) && self.0.iter().any(matches)
    }

    #[must_use]
    pub fn patterns(&self) -> &[String] {
        &self.0
    }

    pub(super) fn contains(&self, id: &DocumentId) -> bool {
        *id.scope() == Scope::Global && self.matches(id.collection())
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
