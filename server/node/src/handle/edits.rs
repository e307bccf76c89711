//! Single edits that carry more than a [`Command`](super::Command) can: an idempotency key, or a causal token.

use knot_engine::causal::CausalToken;
use knot_engine::documents::{Editor, IdempotencyKey};
use knot_engine::{EditError, EditRequest, Edited};
use tokio::sync::oneshot;

use super::{CausalContext, Handle, IssuedToken, Stopped};

#[derive(Debug)]
pub(crate) struct SingleEdit {
    pub(crate) request: EditRequest,
    pub(crate) editor: Option<Editor>,
    pub(crate) key: Option<IdempotencyKey>,
    /// The driver adds the edit to this token, and seals it.
    pub(crate) token: Option<CausalToken>,
    pub(crate) answer: oneshot::Sender<EditAnswer>,
}

#[derive(Debug)]
pub(crate) struct EditAnswer {
    pub(crate) outcome: Result<Edited, EditError>,
    /// `None` also if the edit failed, or if the token needs a log that is not in memory.
    pub(crate) token: Option<IssuedToken>,
}

impl Handle {
    /// Like [`Handle::edit_by`], but a repeated request with this `key` changes nothing. See
    /// [`Engine::edit_once`](knot_engine::Engine::edit_once).
    pub async fn edit_once(
        &self,
        editor: Option<Editor>,
        request: EditRequest,
        key: IdempotencyKey,
    ) -> Result<Result<Edited, EditError>, Stopped> {
        self.submit(editor, request, Some(key), None).await
    }

    /// Like [`Handle::edit_by`], or with a key like [`Handle::edit_once`], for a request that makes one edit.
    ///
    /// The driver returns the request's causal token with the outcome. Unless the request makes further edits,
    /// [`Handle::issue_token`] then needs no second call to the driver.
    pub async fn edit_and_cover(
        &self,
        editor: Option<Editor>,
        request: EditRequest,
        key: Option<IdempotencyKey>,
    ) -> Result<Result<Edited, EditError>, Stopped> {
        if self.queues.is_none() && key.is_none() {
            return self.edit_by(editor, request).await;
        }
        self.submit(editor, request, key, CausalContext::before_first_edit()).await
    }

    async fn submit(
        &self,
        editor: Option<Editor>,
        request: EditRequest,
        key: Option<IdempotencyKey>,
        received: Option<CausalToken>,
    ) -> Result<Result<Edited, EditError>, Stopped> {
        let (document, (answer, answered)) = (request.document.clone(), oneshot::channel());
        let edit = SingleEdit { request, editor, key, token: received.clone(), answer };
        self.queues.as_ref().ok_or(Stopped)?.edits.send(edit).await.map_err(|_| Stopped)?;
        let EditAnswer { outcome, token } = answered.await.map_err(|_| Stopped)?;
        CausalContext::record_covered_edit(&document, &outcome, received.zip(token));
        Ok(outcome)
    }
}
