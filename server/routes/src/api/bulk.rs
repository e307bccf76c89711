//! Bulk writes. One loop parses the body and submits groups of edits, while another answers them in order.

mod answers;
mod options;

use std::sync::Arc;
use std::time::Duration;

use axum::Extension;
use axum::body::{Body, Bytes};
use axum::extract::{Request, State};
use axum::http::{HeaderMap, Method};
use axum::response::Response;
use http_body_util::BodyExt;
use knot_api::bulk::{BulkQuery, JSON_LINES};
use knot_domain::accounts::Access;
use knot_domain::documents::dry_run::DryRun;
use knot_domain::documents::large;
use knot_domain::documents::write::{Deadline, Mode, WriteOptions};
use knot_engine::documents::Edit;
use knot_formats::import::{Parser, Record};
use knot_node::handle::{CausalContext, GROUP_BYTES, GROUP_EDITS};
use serde_json::{Map, Value};
use tokio::sync::{Notify, mpsc};
use tokio::time::{Instant, timeout};

use self::answers::{Answers, Group, Line};
use self::options::Target;
use super::error::{ApiError, RequestError};
use super::operation::{self as op, Needs, Operation};
use super::state::{Shared, stopped};
use super::{body, documents, grants, guard, query};

/// Unanswered groups per request.
const GROUPS_MAX: usize = 128;
/// A client that pauses this long may be waiting for answers.
const PAUSE: Duration = Duration::from_millis(250);
const REAUTHORIZE_INTERVAL: Duration = Duration::from_secs(1);

pub(super) fn operations() -> [Operation; 2] {
    ["/api/documents/{collection}", "/api/zones/{zone}/documents/{collection}"].map(|path| {
        op::post(path, "Documents", "Write many documents", Needs::Collection, write)
            .query::<BulkQuery>()
            .takes::<Vec<Map<String, Value>>>()
            .takes_as::<String>(JSON_LINES)
            .takes_as::<String>("text/csv")
            .gives_as::<String>(JSON_LINES)
    })
}

async fn write(
    State(api): State<Shared>,
    Extension(access): Extension<Access>,
    request: Request,
) -> Result<Response, ApiError> {
    let (parts, body) = request.into_parts();
    let query: BulkQuery = query::parse(&parts.uri)?;
    let target = Target::new(parts.uri.path(), &query)?;
    api.documents.holdings().ensure_collection(&target.scope, &target.collection, true).await?;
    let deadline = documents::ttl(query.ttl.as_deref(), target.replaces())?;
    body::ensure_plain(&parts.headers)?;
    let parser = Parser::new(options::parsing(&query, &parts.headers)?).with_large_documents();
    let respond = Arc::new(Notify::new());
    let (answers, response) = Answers::new(&query, api.bulk_answers.clone(), respond.clone());
    let (headers, authorized_at) = (parts.headers, Instant::now());
    let upload =
        Upload { api, access, headers, authorized_at, target, deadline, parser, dry_run: DryRun::default(), respond };
    tokio::spawn(CausalContext::current().scope(upload.run(body, answers)));
    response.await
}

struct Upload {
    api: Shared,
    access: Access,
    headers: HeaderMap,
    authorized_at: Instant,
    target: Target,
    deadline: Deadline,
    parser: Parser,
    dry_run: DryRun,
    /// Starts the response.
    respond: Arc<Notify>,
}

impl Upload {
    async fn run(mut self, mut body: Body, mut answers: Answers) {
        let (groups, submitted) = mpsc::channel(GROUPS_MAX);
        let (read, answered) = tokio::join!(self.read(&mut body, groups), answers.write_all(submitted));
        if let Target { scope, collection, is_dry_run: false, .. } = &self.target {
            self.api.documents.audit_bulk(self.access.caller(), scope, collection, answers.counts()).await;
        }
        let token = self.api.handle.issue_token(&CausalContext::current()).await.ok();
        let warnings: Vec<String> = self.parser.take_warnings().into_iter().chain(self.dry_run.warning()).collect();
        answers.finish(answered.and(read), warnings, token.map(|token| token.text));
        // A client that reads only after sending would otherwise see a reset.
        let discard = async { while let Some(Ok(_)) = body.frame().await {} };
        let _ = timeout(self.api.limits.body_timeout, discard).await;
    }

    async fn read(&mut self, body: &mut Body, groups: mpsc::Sender<Group>) -> Result<(), ApiError> {
        let (mut stopping, mut permit) = (self.api.stopping.clone(), None);
        loop {
            let chunk = tokio::select! {
                biased;
                () = stopped(&mut stopping) => return Err(ApiError::Stopping),
                () = groups.closed() => return Ok(()),
                chunk = self.next_chunk(body) => chunk?,
            };
            self.parser.handle_input(chunk.as_deref());
            if !self.parser.holds_large_record() {
                permit = None;
            } else if permit.is_none() {
                permit = Some(body::upload_permit(&self.api).await?);
            }
            loop {
                let mut records = Vec::new();
                let has_more = self.fill(&mut records);
                if !records.is_empty() {
                    // Reserve first, so that every submitted edit is answered.
                    let Ok(slot) = groups.reserve().await else { return Ok(()) };
                    self.reauthorize().await?;
                    slot.send(self.submit(records).await?);
                }
                tokio::task::yield_now().await;
                if !has_more? {
                    break;
                }
            }
            if chunk.is_none() {
                return Ok(());
            }
        }
    }

    async fn next_chunk(&self, body: &mut Body) -> Result<Option<Bytes>, RequestError> {
        let frame = match timeout(PAUSE, body.frame()).await {
            Ok(frame) => frame,
            Err(_) => {
                if !self.headers.contains_key("x-forwarded-for") {
                    self.respond.notify_one();
                }
                let limit = self.api.limits.body_timeout;
                timeout(limit, body.frame()).await.map_err(|_| RequestError::BodyTimeout(limit))?
            }
        };
        let frame = frame.transpose().map_err(|_| RequestError::BodyBroken)?;
        Ok(frame.map(|frame| frame.into_data().unwrap_or_default()))
    }

    /// Returns whether the group is full. A large record ends it.
    fn fill(&mut self, records: &mut Vec<Record>) -> Result<bool, RequestError> {
        let mut bytes = 0;
        while records.len() < GROUP_EDITS && bytes < GROUP_BYTES {
            let Some(record) = self.parser.poll_record().map_err(RequestError::Import)? else { return Ok(false) };
            bytes += record.bytes;
            let is_last = is_large(&record);
            records.push(record);
            if is_last {
                break;
            }
        }
        Ok(true)
    }

    async fn reauthorize(&mut self) -> Result<(), ApiError> {
        if self.authorized_at.elapsed() >= REAUTHORIZE_INTERVAL {
            let access = guard::identify(&self.api, &Method::POST, &self.headers).await?;
            self.access = access.ok_or(ApiError::Unauthorized)?;
            if self.access.writable().keys(&self.target.collection).is_empty() {
                return Err(grants::refusal(&self.access));
            }
            self.authorized_at = Instant::now();
        }
        Ok(())
    }

    async fn submit(&mut self, records: Vec<Record>) -> Result<Group, ApiError> {
        let bytes = records.iter().map(|record| record.bytes).sum();
        let (mut lines, mut edits) = (Vec::with_capacity(records.len()), Vec::with_capacity(records.len()));
        for Record { line, entry, .. } in records {
            let request = entry.and_then(|entry| self.target.request(entry));
            let is_delete = request.as_ref().is_ok_and(|request| request.edit == Edit::Delete);
            let document = request.as_ref().map(|request| request.document.clone()).map_err(Clone::clone);
            lines.push(Line { number: line, document, is_delete });
            edits.extend(request.ok());
        }
        let mode = if self.target.is_dry_run { Mode::DryRun(&mut self.dry_run) } else { Mode::Bulk { bytes } };
        let options = WriteOptions { mode, deadline: self.deadline, ..WriteOptions::default() };
        Ok(Group { lines, outcomes: self.api.documents.write_all(&self.access, edits, options).await? })
    }
}

fn is_large(record: &Record) -> bool {
    record.entry.as_ref().is_ok_and(|entry| entry.value.as_ref().is_some_and(large::is_large))
}
