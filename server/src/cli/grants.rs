//! The text form of grants, for `--grant` and for output.

use knot_api::build;
use knot_api::grants::{GrantInfo, GrantRequest};
use knot_domain::accounts::{Grant, Quota, Refusal};

pub(super) const GRANT_HELP: &str = "read:COLLECTION or write:COLLECTION, optionally with /PREFIX (repeatable)";

pub(super) fn parse(text: &str) -> Result<GrantRequest, Refusal> {
    let grant: Grant = text.parse()?;
    Ok(build!(GrantRequest {
        collection: grant.collection().to_owned(),
        prefix: grant.prefix().to_owned(),
        access: grant.access().into(),
        share: grant.allows_sharing(),
        max_documents: grant.quota().documents,
        max_bytes: grant.quota().bytes
    }))
}

/// Formats a grant as `--grant` takes it. This also works for one of a later release, which [`Grant`] would reject.
pub(super) fn text(
    GrantInfo { collection, prefix, access, share, max_documents, max_bytes, .. }: &GrantInfo,
) -> String {
    let separator = if prefix.is_empty() { "" } else { "/" };
    let share = if *share { "+share" } else { "" };
    let quota = Quota::new(*max_documents, *max_bytes);
    format!("{access}{share}{quota}:{collection}{separator}{prefix}")
}
