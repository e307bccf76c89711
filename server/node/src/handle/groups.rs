//! Bulk edits that leave room for other requests.
//!
//! Small groups keep the engine's turns short. Many groups are in flight, because large commits rewrite fewer pages
//! per document.

use futures_util::future::BoxFuture;
use knot_engine::causal::DOCUMENTS_COVERED;
use knot_engine::documents::Editor;
use knot_engine::{EditError, EditRequest, Edited};
use tokio::sync::oneshot;

use super::{CausalContext, Command, Handle, Stopped};

/// A group is full at this many edits, or at [`GROUP_BYTES`].
pub const GROUP_EDITS: usize = 128;
/// A group is full at this many bytes of JSON, or at [`GROUP_EDITS`].
pub const GROUP_BYTES: usize = 64 << 10;

/// Small new documents in flight, across all requests. Well below the engine's limits.
pub(super) const WINDOW_SLOTS: u16 = 8_192;
const SLOT_BYTES: usize = 1 << 10;
/// An existing document needs a load and 13 kB until it is durable.
const LOAD_SLOTS: usize = 16;

/// The outcome of each edit of a group, in the order of the requests.
pub type GroupOutcomes = Result<Vec<Result<Edited, EditError>>, Stopped>;

impl Handle {
    /// Waits for room and submits independent edits in order. `bytes` is their size as JSON.
    pub async fn edit_group(
        &self,
        editor: Option<Editor>,
        requests: Vec<EditRequest>,
        bytes: usize,
    ) -> Result<BoxFuture<'static, GroupOutcomes>, Stopped> {
        // This also waits until the caller's previous group has left the command queue.
        let (loads, requests) = self
            .query(move |engine, _| {
                (requests.iter().filter(|request| engine.summary(&request.document).is_some()).count(), requests)
            })
            .await?;
        let slots = requests.len().max(bytes / SLOT_BYTES) + loads * LOAD_SLOTS;
        let slots = u16::try_from(slots).unwrap_or(u16::MAX).min(WINDOW_SLOTS);
        let room = self.window.clone().acquire_many_owned(slots.into()).await.map_err(|_| Stopped)?;
        for request in requests.iter().skip(requests.len().saturating_sub(DOCUMENTS_COVERED)) {
            CausalContext::depend_on(&request.document);
        }
        let mut pending = Vec::with_capacity(requests.len());
        for request in requests {
            let (answer, answered) = oneshot::channel();
            let command = match &editor {
                Some(editor) => Command::EditBy(editor.clone(), request, answer),
                None => Command::Edit(request, answer),
            };
            self.commands.send(command).await.map_err(|_| Stopped)?;
            pending.push(answered);
        }
        // A task frees the room even if the caller is waiting for its client.
        let collecting = tokio::spawn(async move {
            let mut outcomes = Vec::with_capacity(pending.len());
            for answered in pending {
                outcomes.push(answered.await.map_err(|_| Stopped)?);
            }
            drop(room);
            Ok(outcomes)
        });
        Ok(Box::pin(async { collecting.await.unwrap_or(Err(Stopped)) }))
    }
}
