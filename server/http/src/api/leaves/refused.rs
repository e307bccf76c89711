//! Applies a leaf's refused changes, and resolves all of them at once.
//!
//! An applied change is an ordinary edit on the leaf. If the cluster refuses it too, it is listed again.

mod additions;

use axum::extract::{Path, State};
use axum::http::Uri;
use axum::{Extension, Json};
use knot_api::build;
use knot_api::recovery::{ResolvedEntries, ResolvedEntry};
use knot_domain::accounts::{Caller, Refusal};
use knot_domain::leaves::RefusedEdit;
use knot_engine::documents::{DocumentId, Scope};
use serde_json::{Value, json};

use crate::api::error::ApiError;
use crate::api::large::{fields_of, merge};
use crate::api::query::{self, NoQuery};
use crate::api::recovery::{Resolution, count_entry, rewrite};
use crate::api::state::{Api, Shared};
use crate::leaf_role::LeafRole;

pub(crate) async fn apply_refused(api: &Api, by: &Caller, number: &str) -> Result<ResolvedEntry, ApiError> {
    let uplink = api.leaf_role.uplink()?;
    let entry = match number.parse::<u64>() {
        Ok(number @ 1..) => uplink.next_refused(number - 1).await?.filter(|entry| entry.change.number == number),
        Ok(0) | Err(_) => None,
    };
    let entry = entry.ok_or(Refusal::Unknown("refused change"))?;
    resolve(api, by, &entry, Resolution::Apply).await?;
    let document = name(&entry);
    api.accounts.note_about(by, "refused.apply", format!("applied a refused change of {document}"), []).await;
    Ok(build!(ResolvedEntry { number: entry.change.number, document: Some(document) }))
}

/// Goes from oldest to newest, so the latest edit of a field wins.
pub(crate) async fn resolve_all_refused(
    api: &Api,
    by: &Caller,
    resolution: Resolution,
) -> Result<ResolvedEntries, ApiError> {
    let uplink = api.leaf_role.uplink()?;
    // Entries that appear meanwhile were not meant. They include applied changes that the cluster refuses again.
    let (mut outcome, mut after, last) = (ResolvedEntries::default(), 0, uplink.last_refused().await);
    while let Some(entry) = uplink.next_refused(after).await?.filter(|entry| entry.change.number <= last) {
        after = entry.change.number;
        let result = match resolution {
            Resolution::Apply if entry.awaits_author() => Err(ApiError::AwaitsAuthor),
            Resolution::Apply | Resolution::Dismiss => resolve(api, by, &entry, resolution).await,
        };
        count_entry(&mut outcome, after, name(&entry), result);
    }
    if outcome.resolved > 0 {
        let (event, did) = match resolution {
            Resolution::Apply => ("refused.apply", "applied"),
            Resolution::Dismiss => ("refused.dismiss", "dismissed"),
        };
        api.accounts.note_about(by, event, format!("{did} {} refused changes", outcome.resolved), []).await;
    }
    Ok(outcome)
}

pub(super) async fn post_apply(
    State(api): State<Shared>,
    Extension(by): Extension<Caller>,
    Path(number): Path<String>,
    uri: Uri,
) -> Result<Json<ResolvedEntry>, ApiError> {
    let NoQuery {} = query::parse(&uri)?;
    apply_refused(&api, &by, &number).await.map(Json)
}

pub(super) async fn post_apply_all(
    State(api): State<Shared>,
    Extension(by): Extension<Caller>,
    uri: Uri,
) -> Result<Json<ResolvedEntries>, ApiError> {
    let NoQuery {} = query::parse(&uri)?;
    resolve_all_refused(&api, &by, Resolution::Apply).await.map(Json)
}

pub(super) async fn delete_all(
    State(api): State<Shared>,
    Extension(by): Extension<Caller>,
    uri: Uri,
) -> Result<Json<ResolvedEntries>, ApiError> {
    let NoQuery {} = query::parse(&uri)?;
    resolve_all_refused(&api, &by, Resolution::Dismiss).await.map(Json)
}

/// Removes the entry only after its write is durable. Applying it again after a crash adds nothing twice.
async fn resolve(api: &Api, by: &Caller, entry: &RefusedEdit, resolution: Resolution) -> Result<(), ApiError> {
    if matches!(resolution, Resolution::Apply) {
        write(api, by, entry).await?;
    }
    api.leaf_role.uplink()?.dismiss(entry.change.number).await?;
    Ok(())
}

async fn write(api: &Api, by: &Caller, entry: &RefusedEdit) -> Result<(), ApiError> {
    let (RefusedEdit { change, nulls, additions, .. }, uplink) = (entry, api.leaf_role.uplink()?);
    let id = DocumentId::new(Scope::Global, &change.collection, &change.key)?;
    // The write would stay on the leaf, and look as if the cluster had it.
    if !matches!(&api.leaf_role, LeafRole::Leaf { collections, .. } if collections.matches(id.collection())) {
        return Err(ApiError::NotSelected);
    }
    api.leaf_role.ensure_document(&id, true).await?;
    if let Some(additions) = additions {
        additions::ensure_absent(api, &id, additions, uplink.is_certain(entry).await).await?;
    }
    let wanted = |current: Option<Value>| {
        let current = current.unwrap_or_else(|| json!({}));
        let mut value = current.clone();
        merge(&mut value, change.value.as_ref()?);
        nulls.iter().for_each(|nulls| set_nulls(&mut value, nulls));
        additions.iter().for_each(|additions| additions::leave_out(&mut value, &current, additions));
        Some(value)
    };
    rewrite(api, by, &id, (entry.ttl, entry.keeps_deadline), wanted).await?;
    let Some(additions) = additions else { return Ok(()) };
    uplink.begin_additions(change.number).await?;
    additions::write(api, by, &id, change, additions).await
}

fn set_nulls(value: &mut Value, nulls: &Value) {
    let Value::Object(fields) = nulls else {
        *value = Value::Null;
        return;
    };
    for (name, nulls) in fields {
        set_nulls(fields_of(value).entry(name).or_insert(Value::Null), nulls);
    }
}

fn name(entry: &RefusedEdit) -> String {
    format!("{}/{}/{}", Scope::Global, entry.change.collection, entry.change.key)
}
