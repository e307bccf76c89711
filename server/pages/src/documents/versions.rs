//! The diff page for two document versions.

use askama::Template;
use axum::response::Response;
use knot_domain::accounts::Access;
use knot_engine::documents::DocumentId;
use knot_formats::differences::{Difference, Differences};
use knot_routes::api::documents::version;
use knot_routes::api::error::ApiError;
use knot_routes::api::path::encode;
use knot_routes::api::state::Shared;
use serde_json::{Value, json};

use super::document::{DocumentPath, pretty};
use super::{ensure_readable, scope_of};
use crate::page::{PageError, Shell, show};

struct DifferenceRow {
    pointer: String,
    kind: &'static str,
    before: Option<String>,
    after: Option<String>,
}

#[derive(Template)]
#[template(path = "versions.html")]
struct VersionsPage {
    shell: Shell,
    collection: String,
    collection_href: String,
    key: String,
    path: String,
    from: String,
    to: String,
    /// A note if the document did not exist, or was deleted, in the version `from`.
    from_note: Option<&'static str>,
    /// The same note for the version `to`.
    to_note: Option<&'static str>,
    rows: Vec<DifferenceRow>,
    /// The number of differences beyond `rows`.
    more: usize,
}

pub(super) async fn compare(
    api: &Shared,
    shell: Shell,
    access: &Access,
    (scope, collection, key): DocumentPath,
    from: &str,
    to: &str,
) -> Result<Response, PageError> {
    ensure_readable(access, &collection, &key)?;
    let id = DocumentId::new(scope_of(api, &scope)?, &collection, &key).map_err(ApiError::from)?;

    let old = Version::read(api, access, &id, from).await?;
    let new = Version::read(api, access, &id, to).await?;
    let found = Differences::between(&old.value, &new.value);

    let row = |Difference { pointer, kind, before, after }: Difference| DifferenceRow {
        pointer: if pointer.is_empty() { "the whole document".to_owned() } else { pointer },
        kind: kind.word(),
        before: before.as_ref().map(pretty),
        after: after.as_ref().map(pretty),
    };
    Ok(show(&VersionsPage {
        shell,
        collection_href: format!("/documents/{scope}/{}", encode(&collection)),
        path: format!("/documents/{scope}/{}/{}", encode(&collection), encode(&key)),
        collection,
        key,
        from: abbreviate(from),
        to: abbreviate(to),
        from_note: old.note,
        to_note: new.note,
        more: found.more,
        rows: found.shown.into_iter().map(row).collect(),
    }))
}

/// The version before the first change.
pub(super) const START: &str = "start";

/// One side of the comparison.
struct Version {
    value: Value,
    /// Why the document has no value in this version. It then compares as an empty object.
    note: Option<&'static str>,
}

impl Version {
    /// Reads the version `name`, which is [`START`] or a list of change hashes.
    async fn read(api: &Shared, by: &Access, id: &DocumentId, name: &str) -> Result<Self, ApiError> {
        if name == START {
            return Ok(Self { value: json!({}), note: Some("The document did not exist yet.") });
        }

        let view = version(api, by, id, name).await?;
        if view.deleted {
            return Ok(Self { value: json!({}), note: Some("The document was deleted.") });
        }
        Ok(Self { value: view.value, note: None })
    }
}

fn abbreviate(name: &str) -> String {
    let hashes = name.split(',').map(|hash| hash.chars().take(super::document::SHORT_HASH_CHARS).collect::<String>());
    hashes.collect::<Vec<_>>().join(", ")
}
