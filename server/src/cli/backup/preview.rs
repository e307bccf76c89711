//! Predicts what a restore into a running server would do with each document.
//!
//! It compares values in their *portable* form, in which a restore sends them. A deleted or revoked record has none.

use std::collections::BTreeMap;
use std::time::Duration;

use knot_domain::accounts::portable_value;
use knot_engine::documents::DocumentId;
use serde_json::Value;

use super::access::Access;
use super::files::{next_document, value_of};
use super::remote::{Remote, Upload};
use super::state::check_writable;
use crate::cli::error::CliError;

/// What the server holds now. It is read from a fresh backup, because no other route returns password hashes.
pub(super) struct Preview {
    /// The hashes of the current values. Documents that expire have none, because a restore always renews or removes
    /// their deadline.
    hashes: BTreeMap<DocumentId, blake3::Hash>,
    access: Access,
}

impl Preview {
    pub(super) fn fetch(remote: &Remote, is_selected: impl Fn(&DocumentId) -> bool) -> Result<Self, CliError> {
        let mut backup = remote.backup()?;
        let mut hashes = BTreeMap::new();
        let mut access = Access::default();
        while let Some(document) = next_document(&mut backup)? {
            let id = document.id();
            if !is_selected(id) {
                continue;
            }

            let value = value_of(&document)?;
            access.insert(id, &value);
            if let Some(value) = portable_value(id, value)
                && document.ttl().is_none()
            {
                hashes.insert(id.clone(), hash(&value));
            }
        }
        Ok(Self { hashes, access })
    }

    /// Reports one saved document. `upload` must be a dry run.
    pub(super) fn report(
        &self,
        upload: &mut Upload<'_>,
        id: &DocumentId,
        value: &Value,
        ttl: Option<Duration>,
    ) -> Result<(), CliError> {
        if let Some(revoked) = self.access.revoked(id) {
            upload.skip_revoked(&revoked);
        } else if ttl.is_none() && self.hashes.get(id) == Some(&hash(value)) {
            upload.skip_unchanged();
        } else if let Err(why) = check_writable(id, value) {
            upload.skip_invalid(&format!("{id}: {why}"));
        } else {
            upload.push_expiring(id, Some(value), ttl)?;
        }
        Ok(())
    }
}

/// Objects print their fields in sorted order, so equal values have equal hashes.
fn hash(value: &Value) -> blake3::Hash {
    blake3::hash(value.to_string().as_bytes())
}
