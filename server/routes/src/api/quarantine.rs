//! Lists, releases and drops quarantined changes.
//!
//! A server *quarantines* a change that fails validation: it keeps the change, but does not apply it.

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
use knot_node::handle::ServerEngine;

use super::body;
use super::error::{ApiError, RequestError};
use super::query::{self, NoQuery};
use super::state::Shared;

/// The list shows the changes of at most this many documents.
const DOCUMENTS_MAX: usize = 100;
const BAD_BODY: RequestError = RequestError::BadBody(
    "send {\"document\": \"global/users/ann\", \"change\": \"<hash or prefix>\"} as shown in the quarantine list; omit \"change\" to release all changes of the document",
);
const PREFIX_DIGITS_MIN: usize = 4;
const SHORT_PREFIX: RequestError = RequestError::BadBody("send the change hash, or a prefix of at least four digits");
const AMBIGUOUS_PREFIX: RequestError =
    RequestError::BadBody("the hash prefix matches several changes: send a longer prefix");

/// What the list reads from the engine in one query.
struct Overview {
    documents: Vec<DocumentId>,
    /// The number of quarantined changes in all documents.
    total: u64,
    /// The names of the members, by id.
    names: BTreeMap<String, String>,
}

impl Overview {
    fn new(engine: &ServerEngine) -> Self {
        let documents = engine.quarantined().into_iter().take(DOCUMENTS_MAX).map(|(document, _)| document);
        let names = engine.members().map(|member| (member.record.node.to_string(), member.record.name.clone()));
        Self { documents: documents.collect(), total: engine.quarantined_changes(), names: names.collect() }
    }
}

pub(super) async fn list(State(api): State<Shared>, uri: Uri) -> Result<Response, ApiError> {
    let NoQuery {} = query::parse(&uri)?;
    let Overview { documents, total, names } = api.handle.query(|engine, _| Overview::new(engine)).await?;

    let mut data = Vec::new();
    for document in documents {
        let history = match api.handle.history(document.clone()).await? {
            // The document has been purged or damaged since the query.
            Err(ReadError::NotFound | ReadError::Unreadable) => continue,
            history => history?,
        };
        let refused = history.into_iter().filter(awaits_review);
        data.extend(refused.map(|change| describe(&document, names.get(&change.node).cloned(), change)));
    }
    Ok(axum::Json(build!(QuarantineList { data, total })).into_response())
}

fn describe(document: &DocumentId, by: Option<String>, change: HistoryEntry) -> QuarantinedChange {
    let HistoryEntry { hash, deps, node, editor, actor, seq, time, kind, bytes, quarantine, dropped } = change;
    let document = document.to_string();
    let kind = kind.to_owned();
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
    let change = change.ok_or(BAD_BODY)?;
    api.handle.review(document.clone(), Review::Drop(change)).await??;
    let dropped =
        build!(DropOutcome { document: document.to_string(), hash: change.to_string(), status: "dropped".to_owned() });
    Ok(axum::Json(dropped).into_response())
}

fn awaits_review(change: &HistoryEntry) -> bool {
    change.quarantine.is_some() && !change.dropped
}

/// Returns the document that a request names, and the change if it names one.
async fn parse_request(
    api: &Shared,
    uri: &Uri,
    headers: &HeaderMap,
    body: Body,
) -> Result<(DocumentId, Option<ChangeHash>), ApiError> {
    let NoQuery {} = query::parse(uri)?;
    let ReviewRequest { document, change, .. } =
        serde_json::from_value(body::json(api, headers, body).await?).map_err(|_| BAD_BODY)?;
    let document = parse_document_id(&document)?;
    let Some(prefix) = change else { return Ok((document, None)) };
    let change = find_quarantined(api, &document, &prefix).await?;
    Ok((document, Some(change)))
}

/// Finds the one quarantined change of a document whose hash starts with `prefix`.
async fn find_quarantined(api: &Shared, document: &DocumentId, prefix: &str) -> Result<ChangeHash, ApiError> {
    let prefix = prefix.to_ascii_lowercase();
    if prefix.len() < PREFIX_DIGITS_MIN {
        return Err(SHORT_PREFIX.into());
    }

    let history = match api.handle.history(document.clone()).await? {
        Err(ReadError::NotFound) => return Err(ReviewError::NotFound.into()),
        history => history?,
    };
    let matching: Vec<HistoryEntry> =
        history.into_iter().filter(|known| known.quarantine.is_some() && known.hash.starts_with(&prefix)).collect();
    match &matching[..] {
        [] => Err(ReviewError::NotQuarantined.into()),
        [only] => only.hash.parse().map_err(|_| BAD_BODY.into()),
        _ => Err(AMBIGUOUS_PREFIX.into()),
    }
}

/// Parses `global/users/ann` or `zone:au/users/ann`. The `global/` prefix is optional.
fn parse_document_id(text: &str) -> Result<DocumentId, ApiError> {
    let (first, rest) = text.split_once('/').ok_or(BAD_BODY)?;
    let scope = match first.strip_prefix("zone:") {
        Some(zone) => Scope::Zone(zone.into()),
        None if first == "global" && rest.contains('/') => Scope::Global,
        None => return Ok(DocumentId::new(Scope::Global, first, rest)?),
    };
    let (collection, key) = rest.split_once('/').ok_or(BAD_BODY)?;
    Ok(DocumentId::new(scope, collection, key)?)
}
