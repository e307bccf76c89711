//! Bulk edits that leave room for other requests.
//!
//! Groups wait in a queue of their own, and the driver serves all other requests between two of them. A single write
//! can still share a commit with bulk edits, so a window limits how many of them are in flight.
//!
//! A *group* is several edits that the driver takes at once. The *window* is a semaphore, and its permits are *slots*.
//! For example, a group of 128 small edits that wait only for the disk takes 1,024 of the 8,192 slots.

use std::any::Any;
use std::sync::Arc;

use futures_util::future::BoxFuture;
use knot_engine::documents::DocumentId;
use knot_engine::{EditError, EditOptions, EditRequest, Edited, PutAll};
use tokio::sync::{OwnedSemaphorePermit, Semaphore, oneshot};

use super::queues::Channels;
use super::{CausalContext, ServerEngine, Stopped};

/// A group is full at this many edits, or at [`GROUP_BYTES`].
pub const GROUP_EDITS: usize = 128;
/// A group is full at this many bytes of JSON, or at [`GROUP_EDITS`].
pub const GROUP_BYTES: usize = 64 << 10;

/// The size of the window, across all requests. It is well below the engine's limits.
const WINDOW_SLOTS: u16 = 8_192;
/// A group takes at least one slot for this much JSON.
const SLOT_BYTES: usize = 1 << 10;
/// The slots of an edit that waits only for the disk. A full window is then 1,024 edits, and a few milliseconds of
/// work.
const LOCAL_SLOTS: usize = 8;
/// The slots of a PUT whose document probably need not be opened, which is several times less work.
const CREATION_SLOTS: usize = 3;
/// An edit that waits for replicas takes one slot, because the window has to span a round trip. If its document exists,
/// it takes these too: the document needs a load, and 13 kB until the edit is durable.
const LOAD_SLOTS: usize = 16;

/// The outcome of each edit of a group, in the order of the requests.
pub type GroupOutcomes = Result<Vec<Result<Edited, EditError>>, Stopped>;

/// A group in the driver's queue of bulk edits.
#[derive(Debug)]
pub(crate) struct EditGroup {
    pub(crate) options: EditOptions,
    pub(crate) edits: GroupEdits,
    /// The driver frees the room, because the caller may be waiting for its client.
    pub(crate) room: OwnedSemaphorePermit,
    pub(crate) answer: oneshot::Sender<Vec<Result<Edited, EditError>>>,
}

/// The edits of a group.
#[derive(Debug)]
pub(crate) enum GroupEdits {
    Requests(Vec<EditRequest>),
    /// PUTs of small documents, prepared for the case that they are new, and the caller's locks on them.
    Puts(PutAll, Box<dyn Any + Send>),
}

impl GroupEdits {
    pub(crate) const fn len(&self) -> usize {
        match self {
            Self::Requests(requests) => requests.len(),
            Self::Puts(puts, _) => puts.creations.len(),
        }
    }

    fn documents(&self) -> Vec<&DocumentId> {
        match self {
            Self::Requests(requests) => requests.iter().map(|request| &request.document).collect(),
            Self::Puts(puts, _) => puts.creations.ids().collect(),
        }
    }

    fn waits_for_replicas(&self) -> bool {
        match self {
            Self::Requests(requests) => requests.iter().any(|request| request.replicas > 0),
            Self::Puts(puts, _) => puts.replicas > 0,
        }
    }
}

/// The room for bulk edits in flight. Clones share it.
#[derive(Clone, Debug)]
pub(super) struct BulkWindow(Arc<Semaphore>);

impl BulkWindow {
    pub(super) fn new() -> Self {
        Self(Arc::new(Semaphore::new(WINDOW_SLOTS.into())))
    }

    /// Waits for room in the window, and queues the group. The returned future yields its outcomes.
    pub(super) async fn submit(
        &self,
        channels: &Channels,
        options: EditOptions,
        edits: GroupEdits,
        bytes: usize,
    ) -> Result<BoxFuture<'static, GroupOutcomes>, Stopped> {
        let (slots, edits) = if edits.waits_for_replicas() {
            channels.look(move |engine, _| (replicated_slots(engine, &edits, bytes), edits)).await?
        } else {
            (local_slots(&edits, bytes), edits)
        };

        // A group that asked for more than the whole window would wait for ever.
        let slots = u16::try_from(slots).unwrap_or(u16::MAX).min(WINDOW_SLOTS);
        let room = self.0.clone().acquire_many_owned(slots.into()).await.map_err(|_| Stopped)?;

        let recorded = CausalContext::record_group(&edits.documents());
        let (answer, answered) = oneshot::channel();
        let group = EditGroup { options, edits, room, answer };
        channels.send_group(group).await?;

        Ok(Box::pin(async {
            let Ok(outcomes) = answered.await else { return Err(Stopped) };
            recorded.finish(&outcomes);
            Ok(outcomes)
        }))
    }
}

/// The slots of a group that waits only for the disk.
fn local_slots(edits: &GroupEdits, bytes: usize) -> usize {
    let slots = match edits {
        GroupEdits::Requests(requests) => requests.len() * LOCAL_SLOTS,
        GroupEdits::Puts(PutAll { creations, .. }, _) => {
            let differing = creations.count_differing();
            differing * LOCAL_SLOTS + (creations.len() - differing) * CREATION_SLOTS
        }
    };
    slots.max(bytes / SLOT_BYTES)
}

/// The slots of a group that waits for replicas.
fn replicated_slots(engine: &ServerEngine, edits: &GroupEdits, bytes: usize) -> usize {
    let loads = edits.documents().into_iter().filter(|document| engine.summary(document).is_some()).count();
    edits.len().max(bytes / SLOT_BYTES) + loads * LOAD_SLOTS
}
