//! The endpoints of quotas and schemas.

use axum::body::Body;
use axum::extract::State;
use axum::http::{HeaderMap, Uri};
use axum::{Extension, Json};
use knot_api::build;
use knot_api::documents::CollectionView;
use knot_api::quotas::{QuotaInfo, QuotaList, QuotasQuery};
use knot_api::schemas::{InvalidPage, InvalidQuery};
use knot_domain::accounts::{Access, Caller, Permission, Refusal};
use knot_domain::collections::COLLECTION_SETTINGS;
use knot_domain::documents::rules::QuotaUse;
use serde_json::{Map, Value};

use super::error::ApiError;
use super::guard::may_see_servers;
use super::operation::{Needs, Operation, delete, get, put};
use super::query::NoQuery;
use super::state::{Api, Shared};
use super::{body, collections, path, query};

pub(super) const INVALID_PATH: &str = "/api/collections/{collection}/invalid";
const SCHEMA_PATH: &str = "/api/collections/{collection}/schema";
const TAG: &str = "Rules";

pub(super) fn operations() -> [Operation; 4] {
    const READS: Needs = Needs::OneOf(&[Permission::ReadDocuments]);
    const EDITS: Needs = Needs::OneOf(&[Permission::EditDocuments]);
    [
        put(SCHEMA_PATH, TAG, "Replace a collection's JSON Schema", EDITS, replace_schema)
            .takes::<Map<String, Value>>()
            .of_record(COLLECTION_SETTINGS)
            .gives::<CollectionView>(),
        delete(SCHEMA_PATH, TAG, "Remove a collection's JSON Schema", EDITS, remove_schema)
            .of_record(COLLECTION_SETTINGS)
            .gives::<CollectionView>(),
        get(INVALID_PATH, TAG, "List the documents that break the schema", READS, invalid)
            .query::<InvalidQuery>()
            .gives::<InvalidPage>(),
        get("/api/quotas", TAG, "List your quotas and their use", Needs::Login, quotas)
            .query::<QuotasQuery>()
            .gives::<QuotaList>(),
    ]
}

/// Checks and saves a schema from its JSON text. `None` removes the schema.
pub async fn save_schema(api: &Api, by: &Caller, name: &str, json: Option<&[u8]>) -> Result<(), ApiError> {
    let schema = json.map(body::parse).transpose()?;
    if schema.as_ref().is_some_and(|schema| !schema.is_object()) {
        return Err(Refusal::Invalid { field: "schema", why: "send a JSON object".to_owned() }.into());
    }
    Ok(api.documents.collections().put_schema(by, name, schema.as_ref()).await?)
}

async fn replace_schema(
    State(api): State<Shared>,
    Extension(by): Extension<Caller>,
    uri: Uri,
    headers: HeaderMap,
    body: Body,
) -> Result<Json<CollectionView>, ApiError> {
    let NoQuery {} = query::parse(&uri)?;
    let name = collection_in_path(&uri)?;
    save_schema(&api, &by, &name, Some(&body::read(&api, &headers, body).await?)).await?;
    Ok(Json(collections::view(&api, &name).await?))
}

async fn remove_schema(
    State(api): State<Shared>,
    Extension(by): Extension<Caller>,
    uri: Uri,
) -> Result<Json<CollectionView>, ApiError> {
    let NoQuery {} = query::parse(&uri)?;
    let name = collection_in_path(&uri)?;
    save_schema(&api, &by, &name, None).await?;
    Ok(Json(collections::view(&api, &name).await?))
}

async fn invalid(
    State(api): State<Shared>,
    Extension(by): Extension<Access>,
    uri: Uri,
) -> Result<Json<InvalidPage>, ApiError> {
    let name = collection_in_path(&uri)?;
    let page = api.documents.invalid(&by, &name, query::parse(&uri)?).await;
    match page.map_err(ApiError::from) {
        // This error lists the addresses of another zone's servers.
        Err(ApiError::Misdirected { .. }) if !may_see_servers(by.caller()) => Err(ApiError::HeldElsewhere),
        page => page.map(Json),
    }
}

async fn quotas(
    State(api): State<Shared>,
    Extension(by): Extension<Caller>,
    uri: Uri,
) -> Result<Json<QuotaList>, ApiError> {
    let QuotasQuery { user_id, .. } = query::parse(&uri)?;
    let user = user_id.as_deref().or(by.user()).ok_or(Refusal::NeedsUser)?;
    let describe = |QuotaUse { area, quota, used, history_bytes }| {
        build!(QuotaInfo {
            collection: area.collection,
            prefix: area.prefix,
            documents: used.documents,
            max_documents: quota.documents,
            bytes: used.bytes,
            max_bytes: quota.bytes,
            history_bytes: Some(history_bytes),
            max_history_bytes: quota.history_bytes(),
        })
    };
    let data = api.documents.rules().quotas(&by, user).await?.into_iter().map(describe).collect();
    Ok(Json(build!(QuotaList { data })))
}

fn collection_in_path(uri: &Uri) -> Result<String, ApiError> {
    path::collection_name(uri.path().rsplit('/').nth(1).unwrap_or_default())
}
