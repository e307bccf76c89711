//! Lists, releases and drops quarantined changes.

use std::collections::BTreeMap;

use axum::body::Body;
use axum::extract::State;
use axum::http::{HeaderMap, Uri};
use axum::response::{IntoResponse, Response};
use knot_api::build;
use knot_api::quarantine::{
    DropOutcome, QuarantineList, QuarantinedChange, ReleaseOutcome, RevalidatedChange, ReviewRequest,
};
use knot_engine::documents::{DocumentId, Scope};
use knot_engine::{ChangeHash, HistoryEntry, ReadError, Review, ReviewError};

use super::body;
use super::error::{ApiError, RequestError};
use super::query::{self, NoQuery};
use super::state::Shared;

const DOCUMENTS_MAX: usize = 100;

pub(super) async fn list(State(api): State<Shared>, uri: Uri) -> Result<Response, ApiError> {
    let NoQuery {} = query::parse(&uri)?;
    let (documents, total, names): (Vec<DocumentId>, u64, BTreeMap<String, String>) = api
        .handle
        .query(|engine, _| {
            let documents =
                engine.quarantined().into_iter().take(DOCUMENTS_MAX).map(|(document, _)| document).collect();
            let names = engine.members().map(|member| (member.record.node.to_string(), member.record.name.clone()));
            (documents, engine.quarantined_changes(), names.collect())
        })
        .await?;
    let mut data = Vec::new();
    for document in documents {
        let history = match api.handle.history(document.clone()).await? {
            // Purged or damaged meanwhile.
            Err(ReadError::NotFound | ReadError::Unreadable) => continue,
            history => history?,
        };
        let refused = history.into_iter().filter(is_counted);
        data.extend(refused.map(|change| describe(&document, names.get(&change.node).cloned(), change)));
    }
    Ok(axum::Json(build!(QuarantineList { data, total })).into_response())
}

fn describe(document: &DocumentId, by: Option<String>, change: HistoryEntry) -> QuarantinedChange {
    let HistoryEntry { hash, deps, node, editor, actor, seq, time, kind, bytes, quarantine, dropped } = change;
    let (document, kind) = (document.to_string(), kind.to_owned());
    build!(QuarantinedChange {
        document,
        by,
        hash,
        deps,
        node,
        editor,
        actor,
        seq,
        time,
        kind,
        bytes,
        quarantine,
        dropped
    })
}

const FORM: RequestError = RequestError::BadBody(
    "send {\"document\": \"global/users/ann\", \"change\": \"<hash or prefix>\"} as shown in the quarantine list; omit \"change\" to release all changes of the document",
);
const PREFIX_DIGITS_MIN: usize = 4;
const SHORT: RequestError = RequestError::BadBody("send the change hash, or a prefix of at least four digits");
const SEVERAL: RequestError = RequestError::BadBody("the hash prefix matches several changes: send a longer prefix");

pub(super) async fn release(
    State(api): State<Shared>,
    uri: Uri,
    headers: HeaderMap,
    body: Body,
) -> Result<Response, ApiError> {
    let (document, change) = parse_request(&api, &uri, &headers, body).await?;
    let outcome = |reviewed: knot_engine::Reviewed| {
        build!(RevalidatedChange {
            hash: reviewed.change.to_string(),
            quarantine: reviewed.quarantine.map(|why| why.to_string()),
        })
    };
    let data: Vec<RevalidatedChange> =
        api.handle.review(document.clone(), Review::Release(change)).await??.into_iter().map(outcome).collect();
    Ok(axum::Json(build!(ReleaseOutcome { document: document.to_string(), data })).into_response())
}

pub(super) async fn drop(
    State(api): State<Shared>,
    uri: Uri,
    headers: HeaderMap,
    body: Body,
) -> Result<Response, ApiError> {
    let (document, change) = parse_request(&api, &uri, &headers, body).await?;
    let change = change.ok_or(FORM)?;
    api.handle.review(document.clone(), Review::Drop(change)).await??;
    let dropped =
        build!(DropOutcome { document: document.to_string(), hash: change.to_string(), status: "dropped".to_owned() });
    Ok(axum::Json(dropped).into_response())
}

fn is_counted(change: &HistoryEntry) -> bool {
    change.quarantine.is_some() && !change.dropped
}

async fn parse_request(
    api: &Shared,
    uri: &Uri,
    headers: &HeaderMap,
    body: Body,
) -> Result<(DocumentId, Option<ChangeHash>), ApiError> {
    let NoQuery {} = query::parse(uri)?;
    let ReviewRequest { document, change, .. } =
        serde_json::from_value(body::json(api, headers, body).await?).map_err(|_| FORM)?;
    let document = parse_document_id(&document)?;
    let Some(change) = change else { return Ok((document, None)) };
    let change = change.to_ascii_lowercase();
    if change.len() < PREFIX_DIGITS_MIN {
        return Err(SHORT.into());
    }
    let history = match api.handle.history(document.clone()).await? {
        Err(ReadError::NotFound) => return Err(ReviewError::NotFound.into()),
        history => history?,
    };
    let matching: Vec<HistoryEntry> =
        history.into_iter().filter(|known| known.quarantine.is_some() && known.hash.starts_with(&change)).collect();
    match &matching[..] {
        [] => Err(ReviewError::NotQuarantined.into()),
        [one] => Ok((document, Some(one.hash.parse().map_err(|_| FORM)?))),
        _ => Err(SEVERAL.into()),
    }
}

/// Parses `global/users/ann` or `zone:au/users/ann`. The `global/` prefix is optional.
fn parse_document_id(text: &str) -> Result<DocumentId, ApiError> {
    let parts = |text: &str| text.split_once('/').map(|(first, rest)| (first.to_owned(), rest.to_owned()));
    let (first, rest) = parts(text).ok_or(FORM)?;
    let scope = match first.strip_prefix("zone:") {
        Some(zone) => Scope::Zone(zone.into()),
        None if first == "global" && rest.contains('/') => Scope::Global,
        None => return Ok(DocumentId::new(Scope::Global, &first, &rest)?),
    };
    let (collection, key) = parts(&rest).ok_or(FORM)?;
    Ok(DocumentId::new(scope, &collection, &key)?)
}
