//! A batch: an envelope around several writes of single documents.
//!
//! Each write is authenticated, counted against its user's limits and [submitted](documents::submit) like a request of
//! its own. All run at once, so they share fsyncs, and their waits for bases and replicas overlap. The exception is a
//! write with the base `previous`: it runs after the write before it, and the two belong to one *chain*.

use std::time::Duration;

use axum::Json;
use axum::extract::{Request, State};
use axum::http::{HeaderMap, Method};
use futures_util::future::join_all;
use knot_api::batch::{BatchAnswer, BatchQuery, BatchRequest, BatchResponse, BatchWrite, WRITES_MAX, WriteKind};
use knot_api::build;
use knot_api::documents::EditQuery;
use knot_domain::documents::based::BasedWritten;
use knot_domain::documents::write::WriteOptions;
use knot_engine::documents::{DocumentId, Edit, Scope};
use knot_engine::{BaseVersion, EditRequest, Precondition};
use knot_node::handle::CausalContext;
use serde::Deserialize;
use serde_json::value::RawValue;

use super::documents::{self, PatchFormat};
use super::error::{ApiError, RequestError};
use super::limits::{BATCH_BYTES_MAX, BODY_BYTES_MAX};
use super::operation::{self as op, Needs, Operation};
use super::state::{Api, Shared};
use super::{body, etag, guard, idempotency, path, query};

pub(super) const PATH: &str = "/api/batch/{collection}";
pub(super) const ZONE_PATH: &str = "/api/zones/{zone}/batch/{collection}";

/// As a base, it stands for the `base` in the answer to the write before.
const PREVIOUS: &str = "previous";

/// A write that cannot be parsed fails alone.
type Parsed<'a> = Result<BatchWrite<&'a RawValue>, RequestError>;

pub(super) fn operations() -> [Operation; 2] {
    [PATH, ZONE_PATH].map(|path| {
        op::post(path, "Batches", "Send several writes in one request", Needs::Collection, post)
            .query::<BatchQuery>()
            .takes::<BatchRequest>()
            .gives::<BatchResponse>()
    })
}

async fn post(State(api): State<Shared>, request: Request) -> Result<Json<BatchResponse>, ApiError> {
    let (parts, body) = request.into_parts();
    let (scope, collection) = path::collection(parts.uri.path())?;
    api.documents.holdings().ensure_scope(&scope).await?;
    let BatchQuery { w, timeout, .. } = query::parse(&parts.uri)?;
    let (replicas, timeout) = documents::durability(&build!(EditQuery { w, timeout }))?;

    let bytes = body::read_up_to(BATCH_BYTES_MAX, &api, &parts.headers, body).await?;
    let BatchRequest::<&RawValue> { writes, .. } = parse_fields(&bytes)?;
    if writes.len() > WRITES_MAX {
        return Err(RequestError::InvalidFields(format!("a batch has at most {WRITES_MAX} writes")).into());
    }

    let batch = Batch { api: &api, headers: parts.headers, scope, collection, replicas, timeout };
    let writes: Vec<Parsed<'_>> = writes.into_iter().map(|write| parse_fields(write.get().as_bytes())).collect();
    let chains: Vec<_> = writes.chunk_by(is_continued_by).map(|chain| batch.answer_chain(chain)).collect();
    let answers = join_all(chains).await.into_iter().flatten().collect();

    let replicas_max = match w {
        Some(_) => Some(api.documents.holdings().replicas_max(batch.scope).await?),
        None => None,
    };
    Ok(Json(build!(BatchResponse { answers, replicas_max })))
}

/// What the writes of one request share.
struct Batch<'a> {
    api: &'a Api,
    headers: HeaderMap,
    scope: Scope,
    collection: String,
    replicas: usize,
    timeout: Duration,
}

/// What became of one write.
struct Outcome {
    written: Result<BasedWritten, ApiError>,
    /// Each write gets a causal token of its own, because that of the response has no room for all.
    causal: Option<String>,
}

impl Batch<'_> {
    /// Runs the writes in order. Only the last waits for replicas, because a peer that holds it holds all of them.
    async fn answer_chain(&self, chain: &[Parsed<'_>]) -> Vec<BatchAnswer> {
        let mut outcomes: Vec<Outcome> = Vec::with_capacity(chain.len());
        for write in chain {
            let is_last = outcomes.len() + 1 == chain.len();
            let replicas = if is_last { self.replicas } else { 0 };
            let outcome = match outcomes.last().map(Outcome::next_base) {
                None => self.run(write, None, replicas).await,
                Some(Some(base)) => self.run(write, Some(base), replicas).await,
                Some(None) => Outcome { written: Err(ApiError::PreviousWriteFailed), causal: None },
            };
            outcomes.push(outcome);
        }

        if let Some((last, earlier)) = outcomes.split_last_mut() {
            let held_by = last.written.as_ref().map_or(0, |based| based.written.edited.held_by);
            for based in earlier.iter_mut().filter_map(|outcome| outcome.written.as_mut().ok()) {
                based.written.edited.held_by = held_by;
                based.written.edited.replicated = held_by >= self.replicas;
            }
        }
        outcomes.into_iter().map(Outcome::into_answer).collect()
    }

    /// `previous` is the base that the write before it in its chain has given.
    async fn run(&self, write: &Parsed<'_>, previous: Option<BaseVersion>, replicas: usize) -> Outcome {
        let context = CausalContext::default();
        let written = self.write(write, previous, replicas, &context).await;
        let causal = self.api.handle.issue_token(&context).await.ok().map(|token| token.text);
        Outcome { written, causal }
    }

    async fn write(
        &self,
        write: &Parsed<'_>,
        previous: Option<BaseVersion>,
        replicas: usize,
        context: &CausalContext,
    ) -> Result<BasedWritten, ApiError> {
        // The guard has admitted only the head of the request, and the body may have taken long.
        guard::refuse_write_while_leaving(self.api, &Method::POST)?;
        let admitted = guard::authenticate_within_limits(self.api, &Method::POST, &self.headers, false).await?;
        let (access, _permit) = admitted.ok_or(ApiError::Unauthorized)?;

        let write = write.clone()?;
        let document = DocumentId::new(self.scope.clone(), &self.collection, &write.key)?;
        let base = match write.base.as_deref() {
            Some(PREVIOUS) => Some(previous.ok_or(RequestError::NoPreviousWrite)?),
            text => text.map(etag::parse_base).transpose()?,
        };
        let options = WriteOptions {
            deadline: documents::ttl(None, write.kind == WriteKind::Put)?,
            key: write.idempotency_key.map(|key| idempotency::parse(key.as_bytes())).transpose()?,
            ..WriteOptions::default()
        };
        let request = EditRequest {
            document: document.clone(),
            edit: parse_edit(write.kind, write.body)?,
            precondition: Precondition::default(),
            replicas,
            timeout: self.timeout,
        };

        let based = context.clone().scope(documents::submit(self.api, &access, base, request, options)).await?;
        CausalContext::depend_on(&document);
        Ok(based)
    }
}

impl Outcome {
    fn next_base(&self) -> Option<BaseVersion> {
        self.written.as_ref().ok()?.next_base.map(BaseVersion::Etag)
    }

    fn into_answer(self) -> BatchAnswer {
        let Self { written, causal } = self;
        match written {
            Ok(based) => {
                let status = documents::status(&based.written.edited).as_u16();
                build!(BatchAnswer { status, result: Some(documents::write_result(based)), causal })
            }
            Err(error) => {
                let (status, body) = error.body();
                build!(BatchAnswer { status: status.as_u16(), error: Some(body), causal })
            }
        }
    }
}

fn is_continued_by(earlier: &Parsed<'_>, later: &Parsed<'_>) -> bool {
    let (Ok(earlier), Ok(later)) = (earlier, later) else { return false };
    later.base.as_deref() == Some(PREVIOUS) && later.key == earlier.key
}

fn parse_fields<'a, T: Deserialize<'a>>(json: &'a [u8]) -> Result<T, RequestError> {
    serde_json::from_slice(json).map_err(|error| RequestError::InvalidFields(error.to_string()))
}

fn parse_edit(kind: WriteKind, body: Option<&RawValue>) -> Result<Edit, ApiError> {
    if body.is_some_and(|body| body.get().len() > BODY_BYTES_MAX) {
        return Err(RequestError::BodyTooLong(BODY_BYTES_MAX).into());
    }

    let value = body.map(|body| body::parse(body.get().as_bytes())).transpose()?;
    match (kind, value) {
        (WriteKind::Put, Some(value)) => Ok(Edit::Put(value)),
        (WriteKind::Merge, Some(value)) => PatchFormat::Merge.edit(value),
        (WriteKind::Patch, Some(value)) => PatchFormat::Json.edit(value),
        (WriteKind::Increment, Some(value)) => PatchFormat::Increment.edit(value),
        (WriteKind::Delete, None) => Ok(Edit::Delete),
        _ => Err(RequestError::BadBody("a delete takes no `body`, and every other write needs one").into()),
    }
}
