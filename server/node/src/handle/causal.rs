//! Ties [causal tokens](knot_engine::causal) to requests.
//!
//! A request has one [`CausalContext`]. [`Handle::await_tokens`] fills it with what the client sent, and waits until
//! this server holds that. Inside [`CausalContext::scope`], every edit through a [`Handle`] adds its document, so no
//! route can forget one. [`Handle::issue_token`] then returns the token for the response.
//!
//! [`Handle`]: super::Handle
//! [`Handle::await_tokens`]: super::Handle::await_tokens
//! [`Handle::issue_token`]: super::Handle::issue_token

use std::collections::VecDeque;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use knot_engine::causal::{CausalToken, DOCUMENTS_COVERED, InvalidToken};
use knot_engine::documents::DocumentId;
use knot_engine::{EditError, EditRequest, Edited, Etag};
use tokio::sync::Semaphore;
use tokio::time::{Instant, sleep};

use super::queues::Channels;
use super::{ServerEngine, Stopped};

/// Requests that wait at once. Further requests fail without waiting, so waiters cannot occupy all connections.
const WAITERS_MAX: usize = 256;
/// Covers a push, and the repair that replaces a lost push.
const WAIT_MAX: Duration = Duration::from_secs(5);
/// Not in the alphabet of tokens.
const WAIT_ONLY: char = '~';
/// Waiters poll. Following the change feed would wake each of them for every write of a busy server.
const PAUSE_MIN: Duration = Duration::from_millis(1);
const PAUSE_MAX: Duration = Duration::from_millis(100);

tokio::task_local! {
    static CURRENT: Option<CausalContext>;
}

/// What one request has been told and has written. Clones share their state.
#[derive(Clone, Debug, Default)]
pub struct CausalContext(Arc<Mutex<State>>);

#[derive(Clone, Debug, Default)]
struct State {
    received: CausalToken,
    /// The latest documents, oldest first.
    written: VecDeque<Written>,
    /// Counts the request's edits and groups.
    turns: u64,
    /// Covers exactly `received` and `written`. The driver has sealed it with the request's only edit.
    sealed: Option<IssuedToken>,
}

#[derive(Clone, Debug)]
struct Written {
    document: DocumentId,
    /// What its latest edit returned. Without it, the token covers the document's heads, and those lack a late edit that
    /// awaits its replay.
    etag: Option<Etag>,
    /// The turn of that edit. The outcomes of a group can arrive after those of later edits.
    turn: u64,
}

/// The edits of a group that the token covers, until their outcomes are known.
#[derive(Debug, Default)]
pub(super) struct RecordedGroup {
    context: Option<CausalContext>,
    turn: u64,
    /// Each document with the positions of its edits, latest first.
    edits: Vec<(DocumentId, Vec<usize>)>,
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

    /// A refused edit counts too: the client acts on the state that caused the refusal.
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

    /// `covered` is the result of [`CausalContext::before_first_edit`], and the token that adds this edit to it.
    pub(super) fn record_covered_edit(
        document: &DocumentId,
        outcome: &Result<Edited, EditError>,
        covered: Option<(CausalToken, IssuedToken)>,
    ) {
        Self::record(document, outcome.as_ref().ok().map(|edited| edited.etag), covered);
    }

    fn record(document: &DocumentId, etag: Option<Etag>, covered: Option<(CausalToken, IssuedToken)>) {
        let _ = CURRENT.try_with(|context| {
            let Some(context) = context else { return };
            let mut state = context.state();
            // Another task of the request may have changed the context during the edit.
            let is_first = |base: &CausalToken| *base == state.received && state.written.is_empty();
            state.sealed = covered.filter(|(base, _)| is_first(base)).map(|(_, token)| token);
            state.turns += 1;
            let turn = state.turns;
            let written = state.make_latest(document);
            (written.etag, written.turn) = (etag, turn);
        });
    }

    /// Call [`RecordedGroup::finish`] with the outcomes.
    pub(super) fn record_group(requests: &[EditRequest]) -> RecordedGroup {
        let Some(context) = CURRENT.try_with(Clone::clone).ok().flatten() else { return RecordedGroup::default() };
        let mut edits: Vec<(DocumentId, Vec<usize>)> = Vec::new();
        for (position, EditRequest { document, .. }) in requests.iter().enumerate().rev() {
            if let Some((_, positions)) = edits.iter_mut().find(|(known, _)| known == document) {
                positions.push(position);
            } else if edits.len() < DOCUMENTS_COVERED {
                edits.push((document.clone(), vec![position]));
            }
        }
        let mut state = context.state();
        for (document, _) in edits.iter().rev() {
            state.make_latest(document);
        }
        (state.turns, state.sealed) = (state.turns + 1, None);
        let turn = state.turns;
        drop(state);
        RecordedGroup { context: Some(context), turn, edits }
    }

    fn set_received(&self, received: CausalToken) {
        let mut state = self.state();
        (state.received, state.sealed) = (received, None);
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl State {
    fn make_latest(&mut self, document: &DocumentId) -> &mut Written {
        let known = self.written.iter().position(|it| it.document == *document).and_then(|at| self.written.remove(at));
        if self.written.len() == DOCUMENTS_COVERED {
            self.written.pop_front();
        }
        self.written.push_back(known.unwrap_or_else(|| Written { document: document.clone(), etag: None, turn: 0 }));
        self.written.back_mut().expect("it was just added")
    }
}

impl RecordedGroup {
    pub(super) fn finish(self, outcomes: &[Result<Edited, EditError>]) {
        let Some(context) = self.context else { return };
        for written in context.state().written.iter_mut().filter(|written| written.turn < self.turn) {
            let mut positions = self.edits.iter().filter(|(it, _)| *it == written.document).flat_map(|(_, at)| at);
            if let Some(edited) = positions.find_map(|at| outcomes.get(*at)?.as_ref().ok()) {
                (written.etag, written.turn) = (Some(edited.etag), self.turn);
            }
        }
    }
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
        let open = move |engine: &mut ServerEngine, now| {
            let (mut carried, mut awaited) = (Vec::new(), Vec::new());
            for text in &tokens {
                match text.strip_prefix(WAIT_ONLY) {
                    Some(text) => awaited.push(engine.open_token(text)?),
                    None => carried.push(engine.open_token(text)?),
                }
            }
            let received = CausalToken::union(carried);
            let mut missing = CausalToken::union(awaited.into_iter().chain([received.clone()]));
            engine.remove_held(&mut missing, now);
            Ok::<_, InvalidToken>((received, missing))
        };
        let (received, mut missing) = channels.look(open).await??;
        context.set_received(received);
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

pub(super) async fn issue_token(channels: &Channels, context: &CausalContext) -> Result<IssuedToken, Stopped> {
    if let Some(token) = context.state().sealed.clone() {
        return Ok(token);
    }
    let (began, mut state, mut is_late) = (Instant::now(), context.state().clone(), false);
    loop {
        let cover = move |engine: &mut ServerEngine, now| {
            let State { received: token, written, .. } = &mut state;
            written.retain(|it| !engine.cover(token, &it.document, it.etag, now));
            let text = (written.is_empty() || is_late).then(|| engine.seal_token(token));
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
    if waited < WAIT_MAX {
        sleep((waited / 4).clamp(PAUSE_MIN, PAUSE_MAX)).await;
    }
    waited < WAIT_MAX
}
