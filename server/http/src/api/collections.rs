//! Lists the collections that users have created.

use std::time::Duration;

use axum::extract::State;
use axum::http::Uri;
use axum::routing::get;
use axum::{Extension, Json};
use knot_api::documents::{CollectionList, CollectionRow, CollectionsQuery};
use knot_domain::accounts::{Caller, OWN_COLLECTIONS, Permission};
use knot_engine::documents::Scope;

use super::error::ApiError;
use super::operation::{self as op, Needs, Operation};
use super::query;
use super::state::Shared;

const SIZES_TIMEOUT: Duration = Duration::from_secs(10);

pub(super) fn operations() -> [Operation; 1] {
    const READS: Needs = Needs::OneOf(&[Permission::ReadDocuments]);
    [op::get("/api/collections", "Documents", "List the collections", READS, || get(list))
        .query::<CollectionsQuery>()
        .gives::<CollectionList>()]
}

async fn list(
    State(api): State<Shared>,
    Extension(by): Extension<Caller>,
    uri: Uri,
) -> Result<Json<CollectionList>, ApiError> {
    let CollectionsQuery { sizes, .. } = query::parse(&uri)?;
    api.leaf_role.ensure_all_fetched().await?;
    let sizes = if sizes == Some(false) { None } else { Some(api.handle.collection_sizes(SIZES_TIMEOUT).await?) };
    let mut list = CollectionList::default();
    for (scope, zone) in [(Scope::Global, None), (Scope::Zone(api.zone.clone()), Some(api.zone.to_string()))] {
        let wanted = scope.clone();
        for (name, documents) in api.handle.collections(wanted).await? {
            if !name.starts_with(OWN_COLLECTIONS) && by.may_read(&name) {
                let mut row = CollectionRow::default();
                row.bytes = sizes.as_ref().and_then(|sizes| sizes.bytes(&scope, &name));
                (row.name, row.zone, row.documents) = (name.to_string(), zone.clone(), documents);
                list.data.push(row);
            }
        }
    }
    Ok(Json(list))
}
