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
use knot_api::build;
use knot_api::bulk::{BulkQuery, BulkSummary, JSON_LINES, RecordResult};
use knot_domain::documents::error::DocumentError;
use knot_domain::documents::write::{Outcomes, Written};
use knot_engine::documents::DocumentId;
use knot_engine::{EditError, Edited};
use knot_formats::import::{Counts, Problem};
use serde::Serialize;
use tokio::sync::{Notify, OwnedSemaphorePermit, Semaphore, mpsc, oneshot};

use crate::api::error::{ApiError, ErrorParts, RequestError};

/// Records that were submitted together, and await their answers.
pub(super) struct Group {
    pub(super) lines: Vec<Line>,
    /// Resolves to one outcome for each line that names a document.
    pub(super) outcomes: Outcomes,
}

/// What the answer to a record needs to know about that record.
pub(super) struct Line {
    pub(super) number: u64,
    /// The document that the record names, or why the record is invalid.
    pub(super) document: Result<DocumentId, Problem>,
    pub(super) is_delete: bool,
}

/// Lines of the response that the client has not read yet.
struct Chunk {
    bytes: Vec<u8>,
    /// Counts the bytes against the budget or the reserve. The summary has no permit.
    _permit: Option<OwnedSemaphorePermit>,
}

/// The answering side of one bulk write.
pub(super) struct Answers {
    counts: Counts,
    errors_only: bool,
    has_etags: bool,
    /// Feeds the response body. The permits of the chunks bound this queue.
    chunks: mpsc::UnboundedSender<Chunk>,
    /// The server's budget for unread answers, which all requests share.
    budget_bytes: Arc<Semaphore>,
    /// Allows one chunk beyond the budget, so that other clients cannot block this request.
    reserve: Arc<Semaphore>,
    /// Starts the response before the request has ended.
    respond: Arc<Notify>,
    /// Replaces the response by an error. Dropping it starts the normal response.
    refusal: oneshot::Sender<ApiError>,
}

impl Answers {
    /// Also returns the future of the response, which is ready once the response may begin.
    pub(super) fn new(
        query: &BulkQuery,
        budget_bytes: Arc<Semaphore>,
        respond: Arc<Notify>,
    ) -> (Self, impl Future<Output = Result<Response, ApiError>> + use<>) {
        let (chunks, mut waiting) = mpsc::unbounded_channel::<Chunk>();
        let (refusal, refused) = oneshot::channel();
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
                refused = refused => {
                    if let Ok(error) = refused {
                        return Err(error);
                    }
                }
                () = respond.notified() => {}
            }
            let chunks = stream::poll_fn(move |context| {
                waiting.poll_recv(context).map(|next| next.map(|chunk| Ok::<_, Infallible>(chunk.bytes)))
            });
            Ok(([(header::CONTENT_TYPE, JSON_LINES)], Body::from_stream(chunks)).into_response())
        };
        (answers, response)
    }

    pub(super) fn counts(&self) -> Counts {
        self.counts
    }

    /// Answers each group in order. If the server stops accepting edits, closes `groups` and answers those already
    /// submitted.
    pub(super) async fn write_all(&mut self, mut groups: mpsc::Receiver<Group>) -> Result<(), ApiError> {
        let mut result = Ok(());
        while let Some(Group { lines, outcomes }) = groups.recv().await {
            let outcomes = outcomes.await?;
            let fatal = outcomes.iter().filter_map(|outcome| outcome.as_ref().err()).find(|error| affects_all(error));
            if let Some(error) = fatal {
                result = Err(error.clone().into());
            }

            let chunk = self.answer_group(&lines, outcomes);
            if !chunk.is_empty() {
                result = result.and(self.send(chunk).await);
            }
            if result.is_err() {
                groups.close();
            }
        }
        result
    }

    /// Ends the response with the summary. An error before the first record sets the status instead.
    pub(super) fn finish(self, result: Result<(), ApiError>, warnings: Vec<String>, causal: Option<String>) {
        let Counts { created, changed, unchanged, deleted, failed, unreplicated } = self.counts;
        let mut summary = build!(BulkSummary {
            done: result.is_ok(),
            created,
            changed,
            unchanged,
            deleted,
            failed,
            unreplicated,
            warnings,
            causal
        });
        if let Err(error) = &result {
            let ErrorParts { message, hint, .. } = error.parts();
            summary.error = Some(message.into());
            summary.hint = Some(hint.into());
        }

        let mut bytes = Vec::new();
        write_line(&mut bytes, &summary);
        let _ = self.chunks.send(Chunk { bytes, _permit: None });

        if let Err(error) = result
            && self.counts.total() == 0
        {
            let _ = self.refusal.send(error);
        }
    }

    /// Counts the records of a group, and returns their lines of the response.
    fn answer_group(&mut self, lines: &[Line], outcomes: Vec<Result<Written, DocumentError>>) -> Vec<u8> {
        let mut outcomes = outcomes.into_iter();
        let mut chunk = Vec::new();
        for line in lines {
            let mut answer = build!(RecordResult { line: line.number, index: self.counts.total(), status: 200 });
            match &line.document {
                Ok(_) => match outcomes.next().expect("each edit has an outcome") {
                    Ok(written) => self.on_written(line, written.edited, &mut answer),
                    Err(error) => self.on_refused(line, &ApiError::from(error), &mut answer),
                },
                Err(problem) => self.on_invalid(problem, &mut answer),
            }

            if !self.errors_only || answer.error.is_some() {
                answer.key = line.document.as_ref().ok().map(|document| document.key().to_owned());
                write_line(&mut chunk, &answer);
            }
        }
        chunk
    }

    fn on_written(&mut self, line: &Line, edited: Edited, answer: &mut RecordResult) {
        if !edited.changed {
            self.counts.unchanged += 1;
        } else if line.is_delete {
            self.counts.deleted += 1;
        } else if edited.created {
            self.counts.created += 1;
        } else {
            self.counts.changed += 1;
        }
        self.counts.unreplicated += u64::from(!edited.replicated);

        answer.status = crate::api::documents::status(&edited).as_u16();
        if self.has_etags && !self.errors_only {
            answer.etag = Some(edited.etag.to_string());
        }
    }

    /// Answers a refused edit. Repeating a request must be harmless, so two refusals do not count as failures.
    fn on_refused(&mut self, line: &Line, error: &ApiError, answer: &mut RecordResult) {
        // The document to delete is absent already.
        if line.is_delete && matches!(error, ApiError::Edit(EditError::NotFound | EditError::Gone)) {
            self.counts.unchanged += 1;
            return;
        }

        // With `mode=create`, the document exists already.
        if matches!(error, ApiError::Edit(EditError::Precondition { .. })) {
            self.counts.unchanged += 1;
            answer.status = 412;
            return;
        }

        self.counts.failed += 1;
        let ErrorParts { status, message, hint } = error.parts();
        answer.status = status.as_u16();
        answer.error = Some(message.into());
        answer.hint = Some(hint.into());
    }

    fn on_invalid(&mut self, problem: &Problem, answer: &mut RecordResult) {
        self.counts.failed += 1;
        answer.status = 400;
        answer.error = Some(problem.error.to_string());
        answer.hint = Some(problem.hint.to_string());
    }

    /// Queues a chunk. If the budget is used up, starts the response and goes on at the pace at which the client reads.
    async fn send(&self, mut chunk: Vec<u8>) -> Result<(), ApiError> {
        chunk.shrink_to_fit();
        let bytes = u32::try_from(chunk.len()).unwrap_or(u32::MAX);
        let mut permit = self.budget_bytes.clone().try_acquire_many_owned(bytes).ok();
        if permit.is_none() {
            self.respond.notify_one();
            permit = self.reserve.clone().acquire_owned().await.ok();
        }
        self.chunks.send(Chunk { bytes: chunk, _permit: permit }).map_err(|_| RequestError::BodyBroken.into())
    }
}

/// Whether the error lies with the server, so that later edits would fail too.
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
