//! Document ids.

use std::fmt;
use std::sync::Arc;

use serde::{Deserialize, Serialize};

/// Maximum length of a zone name.
pub const ZONE_BYTES_MAX: usize = 64;
/// Maximum length of a collection name.
pub const COLLECTION_BYTES_MAX: usize = 64;
/// Maximum length of a key.
pub const KEY_BYTES_MAX: usize = 512;

/// The unit of partial replication: which servers hold a document.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Scope {
    /// Every server holds the document.
    Global,
    /// Only the servers of this zone hold the document.
    Zone(Arc<str>),
}

impl Scope {
    /// Whether servers in `zone` replicate this scope.
    #[must_use]
    pub fn is_held_in(&self, zone: &str) -> bool {
        match self {
            Self::Global => true,
            Self::Zone(name) => &**name == zone,
        }
    }
}

/// The position of a local scope in the arrays that have an item for the global scope, and one for that of the zone.
pub(crate) fn scope_index(scope: &Scope) -> usize {
    usize::from(*scope != Scope::Global)
}

impl fmt::Display for Scope {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Global => f.write_str("global"),
            Self::Zone(name) => write!(f, "zone:{name}"),
        }
    }
}

/// A document's name: `scope / collection / key`. Cheap to clone; ordered by scope, collection, key.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct DocumentId {
    scope: Scope,
    collection: Arc<str>,
    key: Arc<str>,
}

/// Why a document id is invalid.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum NameError {
    /// The zone's name is not a [label](is_label) within [`ZONE_BYTES_MAX`].
    #[error("a zone name is 1 to {ZONE_BYTES_MAX} letters, digits, '.', '_' or '-'")]
    Zone,
    /// The collection's name is not a [label](is_label) within [`COLLECTION_BYTES_MAX`].
    #[error("a collection name is 1 to {COLLECTION_BYTES_MAX} letters, digits, '.', '_' or '-'")]
    Collection,
    /// The key is empty, exceeds [`KEY_BYTES_MAX`] or has a control character.
    #[error("a key is 1 to {KEY_BYTES_MAX} bytes of text without control characters")]
    Key,
}

impl DocumentId {
    /// Creates a validated id.
    ///
    /// # Errors
    /// If a part is empty, too long or has an invalid character.
    pub fn new(scope: Scope, collection: &str, key: &str) -> Result<Self, NameError> {
        let id = Self { scope, collection: collection.into(), key: key.into() };
        id.check()?;
        Ok(id)
    }

    /// Validates a deserialised id like [`DocumentId::new`].
    pub fn check(&self) -> Result<(), NameError> {
        if let Scope::Zone(zone) = &self.scope
            && !is_label(zone, ZONE_BYTES_MAX)
        {
            return Err(NameError::Zone);
        }
        if !is_label(&self.collection, COLLECTION_BYTES_MAX) {
            return Err(NameError::Collection);
        }
        if self.key.is_empty() || self.key.len() > KEY_BYTES_MAX || self.key.chars().any(char::is_control) {
            return Err(NameError::Key);
        }
        Ok(())
    }

    /// Creates an id without validating it.
    pub(crate) fn from_parts(scope: Scope, collection: Arc<str>, key: Arc<str>) -> Self {
        Self { scope, collection, key }
    }

    pub(crate) fn into_parts(self) -> (Scope, Arc<str>, Arc<str>) {
        (self.scope, self.collection, self.key)
    }

    /// Adds the text that [`Display`](fmt::Display) writes, without allocating it.
    pub(super) fn hash_into(&self, hasher: &mut blake3::Hasher) {
        match &self.scope {
            Scope::Global => hasher.update(b"global/"),
            Scope::Zone(name) => hasher.update(b"zone:").update(name.as_bytes()).update(b"/"),
        };
        hasher.update(self.collection.as_bytes()).update(b"/").update(self.key.as_bytes());
    }

    /// Which servers hold the document.
    #[must_use]
    pub fn scope(&self) -> &Scope {
        &self.scope
    }

    /// The collection's name. System collections start with `knot.`.
    #[must_use]
    pub fn collection(&self) -> &str {
        &self.collection
    }

    /// The name within the collection. It may contain slashes.
    #[must_use]
    pub fn key(&self) -> &str {
        &self.key
    }
}

impl fmt::Display for DocumentId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}/{}/{}", self.scope, self.collection, self.key)
    }
}

/// Whether `text` is a valid zone or collection name.
#[must_use]
pub fn is_label(text: &str, bytes_max: usize) -> bool {
    !text.is_empty()
        && text.len() <= bytes_max
        && text.bytes().all(|byte| byte.is_ascii_alphanumeric() || matches!(byte, b'.' | b'_' | b'-'))
}
