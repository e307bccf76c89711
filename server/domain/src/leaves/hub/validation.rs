//! Validates the changes that a leaf has pushed, and checks the resulting value against the collection's schema.

use std::collections::BTreeSet;

use bytes::Bytes;
use knot_engine::documents::{AutomergeDocument, ChangeHeader, ChangeKind, Document, Editor, Malformed};
use knot_engine::transfer::{Checked, Rejection, Scan, StoredDocument};
use knot_engine::{ChangeHash, NodeId};

use crate::documents::rules::{DocumentRules, Growth, RuleError};

pub(super) struct ValidChanges {
    /// The number of leading changes that were checked and are well-formed.
    pub(super) count: usize,
    /// What those changes add under a quota, unless their result breaks the schema.
    pub(super) growth: Result<Growth, RuleError>,
}

/// Checks changes without storing them. `author` is the leaf and its user.
pub(super) fn validate_changes(
    scan: Scan<'_>,
    stored: &StoredDocument,
    changes: &[Bytes],
    author: (NodeId, Option<&Editor>),
    rules: &DocumentRules,
) -> Result<ValidChanges, Rejection> {
    let Checked { count, before, after, .. } = stored.checked_value::<AutomergeDocument>(scan, changes, author)?;
    if rules.is_empty() {
        return Ok(ValidChanges { count, growth: Ok(Growth::default()) });
    }

    let after = if stays_live(stored, &changes[..count])? { Some(&after) } else { None };
    let before = if stored.is_live() {
        Some(before.or_else(|| stored.intact_value::<AutomergeDocument>(scan)).ok_or(Rejection::Outdated)?)
    } else {
        None
    };
    Ok(ValidChanges { count, growth: rules.check_values(before.as_ref(), after) })
}

/// Whether the document may exist after these changes, which it does unless all its heads are deletes.
fn stays_live(stored: &StoredDocument, changes: &[Bytes]) -> Result<bool, Malformed> {
    let headers: Vec<ChangeHeader> = changes.iter().map(AutomergeDocument::reread).collect::<Result<_, _>>()?;
    let followed: BTreeSet<&ChangeHash> = headers.iter().flat_map(|header| &header.deps).collect();

    let keeps_live_head = stored.is_live() && stored.heads().iter().any(|head| !followed.contains(head));
    let ends_with_edit =
        headers.iter().any(|header| header.kind != ChangeKind::Delete && !followed.contains(&header.hash));
    Ok(keeps_live_head || ends_with_edit)
}
