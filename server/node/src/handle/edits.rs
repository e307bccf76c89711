//! Single edits that carry more than a [`Command`](super::Command) can: any of the [`EditOptions`], or a causal token.

use knot_engine::causal::CausalToken;
use knot_engine::documents::{Editor, IdempotencyKey};
use knot_engine::{EditError, EditOptions, EditRequest, Edited};
use tokio::sync::oneshot;

use super::{CausalContext, Handle, IssuedToken, Stopped};

#[derive(Debug)]
pub(crate) struct SingleEdit {
    pub(crate) request: EditRequest,
    pub(crate) options: EditOptions,
    /// The driver adds the edit to this token, and seals it.
    pub(crate) token: Option<CausalToken>,
    pub(crate) answer: oneshot::Sender<EditAnswer>,
}

#[derive(Debug)]
pub(crate) struct EditAnswer {
    pub(crate) outcome: Result<Edited, EditError>,
    /// `None` also if the edit failed, or if the token needs a log that is not in memory.
    pub(crate) token: Option<IssuedToken>,
    /// See [`EditOptions::reports_total`].
    pub(crate) total: Option<i64>,
}

impl Handle {
    /// Like [`Handle::edit_by`], but a repeated request with this `key` changes nothing.
    pub async fn edit_once(
        &self,
        editor: Option<Editor>,
        request: EditRequest,
        key: IdempotencyKey,
    ) -> Result<Result<Edited, EditError>, Stopped> {
        let mut options = EditOptions::by(editor);
        options.key = Some(key);
        self.edit_with(request, options).await
    }

    /// Like [`Handle::edit`], with any of the [`EditOptions`].
    pub async fn edit_with(
        &self,
        request: EditRequest,
        options: EditOptions,
    ) -> Result<Result<Edited, EditError>, Stopped> {
        Ok(self.submit(request, options, None).await?.0)
    }

    /// Like [`Handle::edit_with`], for a request that makes one edit.
    ///
    /// The driver returns the request's causal token with the outcome. Unless the request makes further edits,
    /// [`Handle::issue_token`] then needs no second call to the driver.
    pub async fn edit_and_cover(
        &self,
        request: EditRequest,
        options: EditOptions,
    ) -> Result<Result<Edited, EditError>, Stopped> {
        Ok(self.edit_for_request(request, options).await?.0)
    }

    /// Like [`Handle::edit_and_cover`], and also returns the total of an increment that asks for it.
    #[doc(hidden)]
    pub async fn edit_for_request(
        &self,
        request: EditRequest,
        options: EditOptions,
    ) -> Result<(Result<Edited, EditError>, Option<i64>), Stopped> {
        self.submit(request, options, CausalContext::before_first_edit()).await
    }

    async fn submit(
        &self,
        request: EditRequest,
        options: EditOptions,
        received: Option<CausalToken>,
    ) -> Result<(Result<Edited, EditError>, Option<i64>), Stopped> {
        // A handle without a driver has only commands, and its user keeps no deadlines.
        if self.queues.is_none() && options.key.is_none() {
            return Ok((self.edit_by(options.editor, request).await?, None));
        }
        let (document, (answer, answered)) = (request.document.clone(), oneshot::channel());
        let edit = SingleEdit { request, options, token: received.clone(), answer };
        self.queues.as_ref().ok_or(Stopped)?.edits.send(edit).await.map_err(|_| Stopped)?;
        let EditAnswer { outcome, token, total } = answered.await.map_err(|_| Stopped)?;
        CausalContext::record_covered_edit(&document, &outcome, received.zip(token));
        Ok((outcome, total))
    }
}
