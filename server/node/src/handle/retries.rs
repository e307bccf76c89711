//! Edits with an idempotency key.
//!
//! They reach the driver on a channel of their own, because [`Command`](super::Command) is public and cannot grow.

use knot_engine::documents::{Editor, IdempotencyKey};
use knot_engine::{EditError, EditRequest, Edited};
use tokio::sync::{mpsc, oneshot};

use super::{COMMANDS_MAX, CausalContext, Handle, Stopped};

#[derive(Debug)]
pub(crate) struct KeyedEdit {
    pub(crate) request: EditRequest,
    pub(crate) editor: Option<Editor>,
    pub(crate) key: IdempotencyKey,
    pub(crate) answer: oneshot::Sender<Result<Edited, EditError>>,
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
        let (document, (answer, answered)) = (request.document.clone(), oneshot::channel());
        let edits = self.keyed_edits.as_ref().ok_or(Stopped)?;
        edits.send(KeyedEdit { request, editor, key, answer }).await.map_err(|_| Stopped)?;
        answered.await.map_err(|_| Stopped).inspect(|outcome| CausalContext::record_edit(&document, outcome))
    }

    /// Returns the driver's end. Call it before cloning the handle.
    pub(crate) fn open_keyed_edits(&mut self) -> mpsc::Receiver<KeyedEdit> {
        let (edits, receiver) = mpsc::channel(COMMANDS_MAX);
        self.keyed_edits = Some(edits);
        receiver
    }
}
