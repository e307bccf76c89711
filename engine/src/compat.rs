//! Released names that newer ones have replaced. Each is a wrapper, and no code of the workspace calls it.

use crate::documents::{Document, Editor, IdempotencyKey};
use crate::membership::{Membership, Record};
use crate::{EditId, EditOptions, EditRequest, Engine, InSync, Instant, NodeId, TimerKind, Wall};

impl<D: Document> Engine<D> {
    /// Like [`Engine::edit_with`], with the default options.
    #[deprecated = "use `edit_with`"]
    pub fn edit(&mut self, request: EditRequest, wall: Wall, now: Instant) -> EditId {
        self.edit_with(request, EditOptions::default(), wall, now)
    }

    /// Like [`Engine::edit_with`], with only an [editor](EditOptions::editor).
    #[deprecated = "use `edit_with` and `EditOptions::by`"]
    pub fn edit_by(&mut self, request: EditRequest, editor: Option<Editor>, wall: Wall, now: Instant) -> EditId {
        self.edit_with(request, EditOptions::by(editor), wall, now)
    }

    /// Like [`Engine::edit_with`], with only an [editor](EditOptions::editor) and a [key](EditOptions::key).
    #[deprecated = "use `edit_with` and `EditOptions::with_key`"]
    pub fn edit_once(
        &mut self,
        request: EditRequest,
        editor: Option<Editor>,
        key: IdempotencyKey,
        wall: Wall,
        now: Instant,
    ) -> EditId {
        self.edit_with(request, EditOptions::by(editor).with_key(key), wall, now)
    }

    /// Like [`Engine::poll_deadline`], with a coarser reason.
    #[deprecated = "use `poll_deadline`"]
    #[must_use]
    pub fn poll_timeout(&self) -> Option<(Instant, TimerKind)> {
        self.poll_deadline().map(|(at, reason)| (at, reason.into()))
    }

    /// The earlier name of [`Engine::in_sync_with`].
    #[deprecated = "use `in_sync_with`"]
    #[must_use]
    pub fn step_with(&self, peer: NodeId) -> Option<InSync> {
        self.in_sync_with(peer)
    }
}

impl Membership {
    /// The earlier name of [`Self::admitted`].
    #[deprecated = "use `admitted`"]
    #[must_use]
    pub fn let_in(&self, node: &NodeId) -> Option<&Record> {
        self.admitted(node)
    }
}
