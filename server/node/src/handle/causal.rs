//! Ties [causal tokens](knot_engine::causal) to requests.
//!
//! A request has one [`CausalContext`]. [`Handle::await_tokens`] fills it with what the client sent, and waits until
//! this server holds that. Inside [`CausalContext::scope`], every edit through a [`Handle`] adds its document, so no
//! route can forget one. [`Handle::issue_token`] then returns the token for the response.
//!
//! [`Handle`]: super::Handle
//! [`Handle::await_tokens`]: super::Handle::await_tokens
//! [`Handle::issue_token`]: super::Handle::issue_token
//!
//! A token *covers* a write if a server that receives the token must wait for that write. To cover one, the engine
//! needs the document's *log*, its list of changes, and may have to load it first. To *seal* a token is to sign and
//! encode it, and to *open* one is the reverse. A *group* is several bulk edits that are submitted together.

use std::collections::{HashSet, VecDeque};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use knot_engine::causal::{CausalToken, DOCUMENTS_COVERED, InvalidToken};
use knot_engine::documents::DocumentId;
use knot_engine::{EditError, Edited, Etag};
use tokio::sync::Semaphore;
use tokio::time::{Instant, sleep};

use super::queues::Channels;
use super::{ServerEngine, Stopped};

/// Requests that wait at once. Further requests fail without waiting, so waiters cannot occupy all connections.
const WAITERS_MAX: usize = 256;
/// The longest wait for a token. It covers a push, and the repair that replaces a lost push.
const WAIT_MAX: Duration = Duration::from_secs(5);
/// The prefix of a token that is awaited but not carried into the response. It is not in the alphabet of tokens.
const WAIT_ONLY: char = '~';
/// Waiters poll. Following the change feed would wake each of them for every write of a busy server.
const PAUSE_MIN: Duration = Duration::from_millis(1);
const PAUSE_MAX: Duration = Duration::from_millis(100);

tokio::task_local! {
    static CURRENT: Option<CausalContext>;
}

/// What one request has been told and has written. Clones share their state.
#[derive(Clone, Debug, Default)]
pub struct CausalContext(Arc<Mutex<ContextState>>);

#[derive(Clone, Debug, Default)]
struct ContextState {
    /// The union of the client's tokens.
    received: CausalToken,
    /// The same with the tokens that the response does not carry on.
    awaited: CausalToken,
    /// The latest documents, oldest first.
    written: VecDeque<Written>,
    /// Counts the request's edits and groups.
    submissions: u64,
    /// Covers exactly `received` and `written`. The driver has sealed it with the request's only edit.
    sealed: Option<IssuedToken>,
}

/// A document that the response's token must cover.
#[derive(Clone, Debug)]
struct Written {
    document: DocumentId,
    /// What its latest edit returned. Without it, the token covers the document's heads, and those lack a late edit that
    /// awaits its replay.
    etag: Option<Etag>,
    /// The number of that edit, or of its group, within the request. The outcomes of a group can arrive after those of
    /// later edits.
    submission: u64,
}

/// The edits of a group that the token covers, until their outcomes are known.
#[derive(Debug, Default)]
pub(super) struct RecordedGroup {
    context: Option<CausalContext>,
    submission: u64,
    /// The group's last documents, latest first.
    edits: Vec<DocumentEdits>,
}

/// The edits of one document within a group.
#[derive(Debug)]
struct DocumentEdits {
    document: DocumentId,
    /// Their positions in the group, latest first.
    positions: Vec<usize>,
}

/// A token that the driver has sealed together with an edit.
pub(super) struct SealedEdit {
    /// The result of [`CausalContext::before_first_edit`].
    pub(super) base: CausalToken,
    /// Covers `base` and the edit.
    pub(super) token: IssuedToken,
}

/// Why a request with a token is not served.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum CausalError {
    /// The token cannot be used here, so waiting would not help.
    #[error(transparent)]
    Invalid(#[from] InvalidToken),
    /// The writes that the token covers did not arrive in time.
    #[error("this server does not hold the writes of the causal token yet")]
    Behind,
    /// The limit on waiting requests is reached.
    #[error("too many requests are waiting for the writes of their causal tokens")]
    Busy,
    /// The node stopped before it could answer.
    #[error("the server is shutting down")]
    Stopped,
}

/// A token for a response.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct IssuedToken {
    /// The encoded token, which the client sends back with a later request.
    pub text: String,
    /// It covers nothing, like every token of a standalone server or leaf.
    pub is_empty: bool,
}

impl CausalContext {
    /// The context of the enclosing [`CausalContext::scope`], or a new one. Pass it on to spawned tasks.
    #[must_use]
    pub fn current() -> Self {
        CURRENT.try_with(Clone::clone).ok().flatten().unwrap_or_default()
    }

    /// Runs `work`, and records its edits here.
    pub fn scope<F: Future>(self, work: F) -> impl Future<Output = F::Output> {
        CURRENT.scope(Some(self), work)
    }

    /// Runs `work` without recording its edits, so that bookkeeping does not displace the client's documents.
    pub fn untracked<F: Future>(work: F) -> impl Future<Output = F::Output> {
        CURRENT.scope(None, work)
    }

    /// Makes the current request's token cover a document, in the state that it has when the token is issued.
    pub fn depend_on(document: &DocumentId) {
        Self::record(document, None, None);
    }

    /// Whether the client's tokens cover a document of a `knot.` collection.
    #[must_use]
    pub fn has_system_documents(&self) -> bool {
        self.state().received.has_system_documents()
    }

    /// Adds an edit to the current request. A refused edit counts too: the client acts on the state that caused the
    /// refusal.
    pub(super) fn record_edit(document: &DocumentId, outcome: &Result<Edited, EditError>) {
        Self::record_covered_edit(document, outcome, None);
    }

    /// What the current request has received, unless it has written already.
    pub(super) fn before_first_edit() -> Option<CausalToken> {
        let received = |context: &Option<Self>| {
            let state = context.as_ref()?.state();
            state.written.is_empty().then(|| state.received.clone())
        };
        CURRENT.try_with(received).ok().flatten()
    }

    /// Like [`CausalContext::record_edit`], and keeps the token that the driver may have sealed with the edit.
    pub(super) fn record_covered_edit(
        document: &DocumentId,
        outcome: &Result<Edited, EditError>,
        sealed: Option<SealedEdit>,
    ) {
        Self::record(document, outcome.as_ref().ok().map(|edited| edited.etag), sealed);
    }

    /// Does nothing outside a [`CausalContext::scope`].
    fn record(document: &DocumentId, etag: Option<Etag>, sealed: Option<SealedEdit>) {
        let _ = CURRENT.try_with(|context| {
            if let Some(context) = context {
                context.state().record(document, etag, sealed);
            }
        });
    }

    /// Adds the documents of a group to the current request. Call [`RecordedGroup::finish`] with the outcomes.
    pub(super) fn record_group(documents: &[&DocumentId]) -> RecordedGroup {
        let Some(context) = CURRENT.try_with(Clone::clone).ok().flatten() else { return RecordedGroup::default() };
        let edits = last_documents(documents);

        let mut state = context.state();
        for DocumentEdits { document, .. } in edits.iter().rev() {
            state.make_latest(document);
        }
        state.submissions += 1;
        state.sealed = None;
        let submission = state.submissions;
        drop(state);

        RecordedGroup { context: Some(context), submission, edits }
    }

    fn set_tokens(&self, received: CausalToken, awaited: CausalToken) {
        let mut state = self.state();
        state.awaited = awaited;
        state.received = received;
        state.sealed = None;
    }

    fn state(&self) -> MutexGuard<'_, ContextState> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl ContextState {
    fn record(&mut self, document: &DocumentId, etag: Option<Etag>, sealed: Option<SealedEdit>) {
        // Another task of the request may have changed the context during the edit.
        self.sealed = match sealed {
            Some(SealedEdit { base, token }) if base == self.received && self.written.is_empty() => Some(token),
            _ => None,
        };

        self.submissions += 1;
        let submission = self.submissions;
        let written = self.make_latest(document);
        written.etag = etag;
        written.submission = submission;
    }

    /// Moves or adds a document to the end of `written`. The context keeps only the latest [`DOCUMENTS_COVERED`]
    /// documents, so a new one can displace the oldest.
    fn make_latest(&mut self, document: &DocumentId) -> &mut Written {
        let position = self.written.iter().position(|written| written.document == *document);
        let known = position.and_then(|at| self.written.remove(at));
        if self.written.len() == DOCUMENTS_COVERED {
            self.written.pop_front();
        }

        self.written.push_back(known.unwrap_or_else(|| Written {
            document: document.clone(),
            etag: None,
            submission: 0,
        }));
        self.written.back_mut().expect("it was just added")
    }

    /// Moves the written documents into the token `received`. Those whose log is still loading stay.
    fn cover_written(&mut self, engine: &mut ServerEngine, now: knot_engine::Instant) {
        self.written.retain(|written| !engine.cover(&mut self.received, &written.document, written.etag, now));
    }
}

impl RecordedGroup {
    /// Records the last successful edit of each document, unless a later edit of the request has recorded its own.
    pub(super) fn finish(self, outcomes: &[Result<Edited, EditError>]) {
        let Some(context) = self.context else { return };
        for written in context.state().written.iter_mut().filter(|written| written.submission < self.submission) {
            let Some(edits) = self.edits.iter().find(|edits| edits.document == written.document) else { continue };
            if let Some(edited) = edits.positions.iter().find_map(|at| outcomes.get(*at)?.as_ref().ok()) {
                written.etag = Some(edited.etag);
                written.submission = self.submission;
            }
        }
    }
}

/// The last [`DOCUMENTS_COVERED`] documents that a group edits, latest first.
fn last_documents(documents: &[&DocumentId]) -> Vec<DocumentEdits> {
    let mut edits: Vec<DocumentEdits> = Vec::new();
    let mut keys = HashSet::new();
    for (position, &document) in documents.iter().enumerate().rev() {
        // One hash costs less than comparing each document with all covered ones.
        if keys.contains(document.key())
            && let Some(known) = edits.iter_mut().find(|known| known.document == *document)
        {
            known.positions.push(position);
        } else if edits.len() < DOCUMENTS_COVERED {
            keys.insert(document.key());
            edits.push(DocumentEdits { document: document.clone(), positions: vec![position] });
        }
    }
    edits
}

/// Limits the requests that wait for the writes of their tokens. Clones share the limit.
#[derive(Clone, Debug)]
pub(super) struct TokenWaiters(Arc<Semaphore>);

impl TokenWaiters {
    pub(super) fn new() -> Self {
        Self(Arc::new(Semaphore::new(WAITERS_MAX)))
    }

    pub(super) async fn await_tokens(
        &self,
        channels: &Channels,
        context: &CausalContext,
        tokens: Vec<String>,
    ) -> Result<(), CausalError> {
        let began = Instant::now();
        let OpenedTokens { received, awaited, mut missing } =
            channels.look(move |engine, now| open_tokens(engine, &tokens, now)).await??;
        context.set_tokens(received, awaited);
        if missing.is_empty() {
            return Ok(());
        }

        let _waiter = self.0.try_acquire().map_err(|_| CausalError::Busy)?;
        while !missing.is_empty() {
            if !pause(began).await {
                return Err(CausalError::Behind);
            }
            let check = move |engine: &mut ServerEngine, now| {
                engine.remove_held(&mut missing, now);
                missing
            };
            missing = channels.look(check).await?;
        }
        Ok(())
    }
}

/// The verified tokens of a request.
struct OpenedTokens {
    /// What the response's token carries on.
    received: CausalToken,
    /// What the request must see.
    awaited: CausalToken,
    /// The part of that which this server lacks.
    missing: CausalToken,
}

fn open_tokens(
    engine: &mut ServerEngine,
    tokens: &[String],
    now: knot_engine::Instant,
) -> Result<OpenedTokens, InvalidToken> {
    let mut carried = Vec::new();
    let mut awaited = Vec::new();
    for text in tokens {
        match text.strip_prefix(WAIT_ONLY) {
            Some(text) => awaited.push(engine.open_token(text)?),
            None => carried.push(engine.open_token(text)?),
        }
    }

    let received = CausalToken::union(carried);
    let awaited = CausalToken::union(awaited.into_iter().chain([received.clone()]));
    let mut missing = awaited.clone();
    engine.remove_held(&mut missing, now);
    Ok(OpenedTokens { received, awaited, missing })
}

/// See [`Handle::confirm_tokens`](super::Handle::confirm_tokens).
pub(super) async fn confirm_tokens(channels: &Channels, context: &CausalContext) -> Result<(), CausalError> {
    let mut missing = context.state().awaited.clone();
    let is_held = move |engine: &mut ServerEngine, now| {
        // Only a change that awaits its replay can have left its document.
        if !engine.has_awaited_replay_since(now) {
            return true;
        }
        engine.remove_held(&mut missing, now);
        missing.is_empty() && !engine.may_lack_uncovered_writes()
    };
    if channels.look(is_held).await? { Ok(()) } else { Err(CausalError::Behind) }
}

/// Seals the token for a response. It waits up to [`WAIT_MAX`] for logs to load, and then omits their documents.
pub(super) async fn issue_token(channels: &Channels, context: &CausalContext) -> Result<IssuedToken, Stopped> {
    if let Some(token) = context.state().sealed.clone() {
        return Ok(token);
    }

    let began = Instant::now();
    let mut state = context.state().clone();
    let mut is_late = false;
    loop {
        let cover = move |engine: &mut ServerEngine, now| {
            state.cover_written(engine, now);
            let is_ready = state.written.is_empty() || is_late;
            let text = is_ready.then(|| engine.seal_token(&state.received));
            (state, text)
        };
        let text;
        (state, text) = channels.look(cover).await?;

        if let Some(text) = text {
            if let Some(Written { document, .. }) = state.written.front() {
                tracing::warn!(%document, "a causal token omits a document whose history does not load");
            }
            return Ok(IssuedToken { text, is_empty: state.received.is_empty() });
        }
        is_late = !pause(began).await;
    }
}

impl From<Stopped> for CausalError {
    fn from(_: Stopped) -> Self {
        Self::Stopped
    }
}

/// Sleeps for a quarter of the time waited so far. Returns false instead once the wait is over.
async fn pause(began: Instant) -> bool {
    let waited = began.elapsed();
    if waited >= WAIT_MAX {
        return false;
    }
    sleep((waited / 4).clamp(PAUSE_MIN, PAUSE_MAX)).await;
    true
}
