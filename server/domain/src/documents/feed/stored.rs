//! The documents that a reader has stored from an earlier feed, so that a snapshot need not send them again.
//!
//! A position is valid on one server only, but all servers give a version the same etag.

use knot_api::build;
use knot_api::changes::DocumentChange;
use knot_api::feeds::{StoredVersion, Unchanged};
use knot_engine::documents::Scope;

use super::result::Fingerprint;

/// Takes 21 bytes for each document, until the snapshot ends.
pub(super) struct StoredVersions {
    scope: String,
    /// Sorted. Each has the index of its document in the reader's list.
    versions: Vec<(Fingerprint, u32)>,
    is_unchanged: Vec<bool>,
}

impl StoredVersions {
    pub(super) fn new(scope: &Scope, stored: &[StoredVersion]) -> Self {
        let fingerprints = stored.iter().map(|version| fingerprint(&version.key, &version.etag));
        let mut versions: Vec<_> = fingerprints.zip(0..).collect();
        versions.sort_unstable();
        Self { scope: scope.to_string(), versions, is_unchanged: vec![false; stored.len()] }
    }

    /// Returns whether the reader has this version, and if so, notes that it stays valid.
    pub(super) fn confirm(&mut self, change: &DocumentChange) -> bool {
        if change.deleted || change.scope != self.scope {
            return false;
        }

        let wanted = fingerprint(&change.key, &change.etag);
        let Ok(found) = self.versions.binary_search_by_key(&wanted, |(version, _)| *version) else { return false };
        self.is_unchanged[self.versions[found].1 as usize] = true;
        true
    }

    pub(super) fn into_unchanged(self) -> Unchanged {
        let flags = self.is_unchanged.into_iter().map(|is_unchanged| if is_unchanged { '1' } else { '0' }).collect();
        build!(Unchanged { flags })
    }
}

fn fingerprint(key: &str, etag: &str) -> Fingerprint {
    let hash = blake3::Hasher::new().update(etag.as_bytes()).update(&[0]).update(key.as_bytes()).finalize();
    *hash.as_bytes().first_chunk().expect("a hash is longer than a fingerprint")
}
