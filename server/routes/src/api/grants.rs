//! Applies grants to routes, and converts them for requests and responses.
//!
//! The guard asks `check` only about a request that the caller's permissions do not allow. A route that names one
//! document is checked here. A route for many documents stays closed unless it is in `FILTERING`.

use axum::http::{Method, Uri};
use knot_api::build;
use knot_api::grants::{GrantInfo, GrantRequest};
use knot_domain::accounts::{Access, Grant, Grants, Quota, Refusal};
use knot_domain::documents::error::DocumentError;

use super::error::ApiError;
use super::guard::is_safe;
use super::operation::{Needs, Operation};
use super::path::{self, Resource};
use super::set_change::SetChange;
use super::{batch, changes, collections};

/// The routes whose handlers check each document against the caller's [`Access`].
const FILTERING: [(Method, &str); 8] = [
    (Method::GET, changes::PATH),
    (Method::GET, "/api/collections"),
    (Method::GET, "/api/documents/{collection}"),
    (Method::POST, "/api/documents/{collection}"),
    (Method::GET, "/api/zones/{zone}/documents/{collection}"),
    (Method::POST, "/api/zones/{zone}/documents/{collection}"),
    (Method::POST, batch::PATH),
    (Method::POST, batch::ZONE_PATH),
];

/// Whether grants can open this route.
pub(super) fn apply_to(operation: &Operation) -> bool {
    names_document(operation)
        || reads_settings(operation)
        || FILTERING.iter().any(|(method, path)| (method, *path) == (&operation.method, operation.path))
}

fn names_document(operation: &Operation) -> bool {
    operation.needs == Needs::Collection && operation.path.ends_with("/{collection}/{key}")
}

/// A grant to write opens this route, because the settings hold the collection's schema.
fn reads_settings(operation: &Operation) -> bool {
    operation.method == Method::GET && operation.path == collections::SETTINGS_PATH
}

/// Decides a request that the caller's permissions and scopes have `refused`.
pub(super) fn check(access: &Access, operation: &Operation, uri: &Uri, refused: ApiError) -> Result<(), ApiError> {
    let lacks_rights = matches!(refused, ApiError::Forbidden(_) | ApiError::TokenLimited);
    if !lacks_rights || !access.has_grants() || !apply_to(operation) {
        return Err(refused);
    }

    // A token's scopes limit its grants too.
    let reads = is_safe(&operation.method);
    let collection = match operation.needs {
        Needs::Collection => Some(path::collection_of(uri.path())?),
        _ if reads_settings(operation) => Some(collections::collection_in_path(uri)?),
        Needs::Nothing | Needs::Login | Needs::OneOf(_) | Needs::OwnOr(_) => changes::collection_of(uri),
    };
    if !access.is_within_scopes(reads, collection.as_deref()) {
        return Err(ApiError::TokenLimited);
    }

    // On a route for many documents, any grant suffices here, because the handler checks each document.
    let needs_writer = !reads || reads_settings(operation);
    let granted = if needs_writer { access.writable() } else { access.readable() };
    let is_granted = if names_document(operation) {
        let (Resource::Document(id) | Resource::History(id)) = path::resource(uri.path())?;
        granted.contains(id.collection(), id.key())
    } else if needs_writer {
        collection.map_or(!granted.is_empty(), |collection| !granted.keys(&collection).is_empty())
    } else {
        access.may_list(collection.as_deref(), "")
    };
    if is_granted { Ok(()) } else { Err(ApiError::NotGranted) }
}

/// The error for a document that the caller may not use.
pub fn refusal(access: &Access) -> ApiError {
    DocumentError::denied(access).into()
}

/// Parses the field `grants` of a request, if it has one.
pub(super) fn parse(requested: Option<Vec<GrantRequest>>) -> Result<Option<Grants>, Refusal> {
    requested.as_deref().map(parse_all).transpose()
}

/// Parses the fields `grants`, `add_grants` and `remove_grants` of a request.
pub(super) fn change(
    whole: Option<Vec<GrantRequest>>,
    add: &[GrantRequest],
    remove: &[GrantRequest],
) -> Result<SetChange<Grant>, Refusal> {
    let add = parse_all(add)?;
    let mut remove = parse_all(remove)?;

    // A removal that omits `share` must not leave the documents granted.
    let sharing: Grants = remove.iter().map(|grant| grant.clone().sharing(true)).collect();
    remove.extend(sharing.difference(&add).cloned());
    Ok(SetChange { field: "grants", whole: parse(whole)?, add, remove })
}

/// Adding or removing a grant also removes it with any other quota. The larger of two quotas would otherwise stay.
pub(super) fn replacing_quotas(mut change: SetChange<Grant>, old: &Grants) -> SetChange<Grant> {
    let named: Grants = change.add.union(&change.remove).cloned().map(Grant::without_quota).collect();
    let is_named = |grant: &&Grant| named.contains(&Grant::clone(grant).without_quota());
    change.remove.extend(old.difference(&change.add).filter(is_named).cloned());
    change
}

fn parse_all(grants: &[GrantRequest]) -> Result<Grants, Refusal> {
    let parse = |request: &GrantRequest| {
        let grant = Grant::new(&request.collection, &request.prefix, request.access.as_str())?;
        grant.sharing(request.share).with_quota(Quota::new(request.max_documents, request.max_bytes))
    };
    grants.iter().map(parse).collect()
}

pub(super) fn describe<'a>(grants: impl IntoIterator<Item = &'a Grant>) -> Vec<GrantInfo> {
    let describe = |grant: &Grant| {
        build!(GrantInfo {
            collection: grant.collection().to_owned(),
            prefix: grant.prefix().to_owned(),
            access: grant.access().into(),
            share: grant.allows_sharing(),
            max_documents: grant.quota().documents,
            max_bytes: grant.quota().bytes,
        })
    };
    grants.into_iter().map(describe).collect()
}
