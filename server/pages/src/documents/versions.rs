//! The diff page for two document versions.

use askama::Template;
use axum::response::Response;
use knot_domain::accounts::Access;
use knot_engine::documents::DocumentId;
use knot_formats::differences::{Difference, Differences};
use knot_routes::api::documents::heads;
use knot_routes::api::error::ApiError;
use knot_routes::api::path::encode;
use knot_routes::api::state::Shared;
use serde_json::{Value, json};

use super::document::{DocumentPath, pretty};
use super::{ensure_readable, scope_of};
use crate::page::{PageError, Shell, show};

struct Row {
    pointer: String,
    kind: &'static str,
    before: Option<String>,
    after: Option<String>,
}

#[derive(Template)]
#[template(path = "versions.html")]
struct Versions {
    shell: Shell,
    collection: String,
    collection_href: String,
    key: String,
    path: String,
    from: String,
    to: String,
    /// A note if the version is absent or deleted.
    was: Option<&'static str>,
    is: Option<&'static str>,
    rows: Vec<Row>,
    more: usize,
}

pub(super) async fn compare(
    api: &Shared,
    shell: Shell,
    access: &Access,
    (scope, collection, key): DocumentPath,
    (from, to): (String, String),
) -> Result<Response, PageError> {
    ensure_readable(access, &collection, &key)?;
    let id = DocumentId::new(scope_of(api, &scope)?, &collection, &key).map_err(ApiError::from)?;
    let (before, was) = version(api, &id, &from).await?;
    let (after, is) = version(api, &id, &to).await?;
    let found = Differences::between(&before, &after);
    let row = |Difference { pointer, kind, before, after }: Difference| Row {
        pointer: if pointer.is_empty() { "the whole document".to_owned() } else { pointer },
        kind: kind.word(),
        before: before.as_ref().map(pretty),
        after: after.as_ref().map(pretty),
    };
    Ok(show(&Versions {
        shell,
        collection_href: format!("/documents/{scope}/{}", encode(&collection)),
        path: format!("/documents/{scope}/{}/{}", encode(&collection), encode(&key)),
        collection,
        key,
        from: short(&from),
        to: short(&to),
        was,
        is,
        more: found.more,
        rows: found.shown.into_iter().map(row).collect(),
    }))
}

/// The version before the first change.
pub(super) const START: &str = "start";

async fn version(api: &Shared, id: &DocumentId, name: &str) -> Result<(Value, Option<&'static str>), ApiError> {
    if name == START {
        return Ok((json!({}), Some("The document did not exist yet.")));
    }
    let heads = heads(api, id, name).await?;
    let view = api.handle.version(id.clone(), heads).await??;
    Ok(if view.deleted { (json!({}), Some("The document was deleted.")) } else { (view.value, None) })
}

fn short(name: &str) -> String {
    let each = name.split(',').map(|hash| hash.chars().take(12).collect::<String>());
    each.collect::<Vec<_>>().join(", ")
}
