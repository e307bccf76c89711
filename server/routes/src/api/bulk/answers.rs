//! The response to a bulk write: one line per record, then a summary.
//!
//! Many clients read only after sending, and proxies stop forwarding a request once its response begins. So answers
//! wait in memory until the body ends, a direct client pauses, or the server's budget is used up.

use std::convert::Infallible;
use std::sync::Arc;

use axum::body::Body;
use axum::http::header;
use axum::response::{IntoResponse, Response};
use futures_util::stream;
use knot_api::bulk::{BulkQuery, BulkSummary, JSON_LINES, RecordResult};
use knot_domain::documents::error::DocumentError;
use knot_domain::documents::write::{Outcomes, Written};
use knot_engine::documents::DocumentId;
use knot_engine::{EditError, Edited};
use knot_formats::import::{Counts, Problem};
use serde::Serialize;
use tokio::sync::{Notify, OwnedSemaphorePermit, Semaphore, mpsc, oneshot};

use crate::api::error::{ApiError, RequestError};

pub(super) struct Group {
    pub(super) lines: Vec<Line>,
    /// One for each line that names a document.
    pub(super) outcomes: Outcomes,
}

pub(super) struct Line {
    pub(super) number: u64,
    pub(super) document: Result<DocumentId, Problem>,
    pub(super) is_delete: bool,
}

pub(super) struct Answers {
    counts: Counts,
    errors_only: bool,
    has_etags: bool,
    /// Bounded by the permits.
    chunks: mpsc::UnboundedSender<(Vec<u8>, Option<OwnedSemaphorePermit>)>,
    budget_bytes: Arc<Semaphore>,
    /// One chunk, so that other clients cannot block this request.
    reserve: Arc<Semaphore>,
    respond: Arc<Notify>,
    refusal: oneshot::Sender<ApiError>,
}

impl Answers {
    pub(super) fn new(
        query: &BulkQuery,
        budget_bytes: Arc<Semaphore>,
        respond: Arc<Notify>,
    ) -> (Self, impl Future<Output = Result<Response, ApiError>> + use<>) {
        let ((chunks, mut waiting), (refusal, refused)) = (mpsc::unbounded_channel(), oneshot::channel());
        let answers = Self {
            counts: Counts::default(),
            errors_only: query.errors_only,
            has_etags: !query.dry_run,
            chunks,
            budget_bytes,
            reserve: Arc::new(Semaphore::new(1)),
            respond: respond.clone(),
            refusal,
        };
        let response = async move {
            tokio::select! {
                biased;
                refused = refused => refused.map_or(Ok(()), Err)?,
                () = respond.notified() => {}
            }
            let chunks = stream::poll_fn(move |context| {
                waiting.poll_recv(context).map(|next| next.map(|(chunk, _permit)| Ok::<_, Infallible>(chunk)))
            });
            Ok(([(header::CONTENT_TYPE, JSON_LINES)], Body::from_stream(chunks)).into_response())
        };
        (answers, response)
    }

    pub(super) fn counts(&self) -> Counts {
        self.counts
    }

    /// If the server stops accepting edits, closes `groups` and answers those already submitted.
    pub(super) async fn write_all(&mut self, mut groups: mpsc::Receiver<Group>) -> Result<(), ApiError> {
        let mut result = Ok(());
        while let Some(Group { lines, outcomes }) = groups.recv().await {
            let outcomes = outcomes.await?;
            if let Some(error) = outcomes.iter().find_map(|outcome| outcome.as_ref().err().filter(|e| affects_all(e))) {
                result = Err(error.clone().into());
            }
            let (mut outcomes, mut chunk) = (outcomes.into_iter(), Vec::new());
            for line in &lines {
                let mut answer = self.answer(line, &mut outcomes);
                if !self.errors_only || answer.error.is_some() {
                    answer.key = line.document.as_ref().ok().map(|document| document.key().to_owned());
                    write_line(&mut chunk, &answer);
                }
            }
            if !chunk.is_empty() {
                result = result.and(self.send(chunk).await);
            }
            if result.is_err() {
                groups.close();
            }
        }
        result
    }

    /// An error before the first record sets the status instead.
    pub(super) fn finish(self, result: Result<(), ApiError>, warnings: Vec<String>, causal: Option<String>) {
        let mut summary = BulkSummary::default();
        (summary.done, summary.warnings, summary.causal) = (result.is_ok(), warnings, causal);
        Counts {
            created: summary.created,
            changed: summary.changed,
            unchanged: summary.unchanged,
            deleted: summary.deleted,
            failed: summary.failed,
            unreplicated: summary.unreplicated,
        } = self.counts;
        if let Err((_, error, hint)) = result.as_ref().map_err(ApiError::parts) {
            (summary.error, summary.hint) = (Some(error.into()), Some(hint.into()));
        }
        let mut chunk = Vec::new();
        write_line(&mut chunk, &summary);
        let _ = self.chunks.send((chunk, None));
        if let (Err(error), 0) = (result, self.counts.total()) {
            let _ = self.refusal.send(error);
        }
    }

    /// Leaves out the key, which only a written line needs.
    fn answer(
        &mut self,
        line: &Line,
        outcomes: &mut impl Iterator<Item = Result<Written, DocumentError>>,
    ) -> RecordResult {
        let (counts, mut answer) = (&mut self.counts, RecordResult::default());
        (answer.line, answer.index, answer.status) = (line.number, counts.total(), 200);
        let outcome = |_| outcomes.next().expect("each edit has an outcome").map_err(ApiError::from);
        match line.document.as_ref().map(outcome) {
            Err(Problem { error, hint }) => {
                (answer.status, answer.error, answer.hint) = (400, Some(error.to_string()), Some(hint.to_string()));
            }
            // Repeating a request must be harmless.
            Ok(Err(ApiError::Edit(EditError::NotFound | EditError::Gone))) if line.is_delete => counts.unchanged += 1,
            Ok(Err(ApiError::Edit(EditError::Precondition { .. }))) => {
                answer.status = 412;
                counts.unchanged += 1;
            }
            Ok(Err(error)) => {
                let (status, error, hint) = error.parts();
                (answer.status, answer.error, answer.hint) = (status.as_u16(), Some(error.into()), Some(hint.into()));
            }
            Ok(Ok(Written { edited, .. })) => {
                match edited {
                    Edited { changed: false, .. } => counts.unchanged += 1,
                    _ if line.is_delete => counts.deleted += 1,
                    Edited { created: true, .. } => counts.created += 1,
                    _ => counts.changed += 1,
                }
                counts.unreplicated += u64::from(!edited.replicated);
                answer.status = crate::api::documents::status(&edited).as_u16();
                answer.etag = (self.has_etags && !self.errors_only).then(|| edited.etag.to_string());
            }
        }
        counts.failed += u64::from(answer.error.is_some());
        answer
    }

    async fn send(&self, mut chunk: Vec<u8>) -> Result<(), ApiError> {
        chunk.shrink_to_fit();
        let bytes = u32::try_from(chunk.len()).unwrap_or(u32::MAX);
        let mut permit = self.budget_bytes.clone().try_acquire_many_owned(bytes).ok();
        if permit.is_none() {
            self.respond.notify_one();
            permit = self.reserve.clone().acquire_owned().await.ok();
        }
        self.chunks.send((chunk, permit)).map_err(|_| RequestError::BodyBroken.into())
    }
}

fn affects_all(error: &DocumentError) -> bool {
    matches!(
        error,
        DocumentError::Edit(EditError::DiskFull | EditError::Busy | EditError::StorageFailed | EditError::Left)
    )
}

fn write_line(chunk: &mut Vec<u8>, line: &impl Serialize) {
    serde_json::to_writer(&mut *chunk, line).expect("answers have string keys");
    chunk.push(b'\n');
}
