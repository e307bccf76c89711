//! The edits that the engine has taken and not yet answered.

use std::collections::HashMap;

use knot_engine::causal::CausalToken;
use knot_engine::documents::{DocumentId, Editor};
use knot_engine::{EditError, EditId, EditOptions, EditRequest, Edited, Instant, Wall};
use tokio::sync::{OwnedSemaphorePermit, oneshot};

use crate::handle::{EditAnswer, EditGroup, IssuedToken, ServerEngine, SingleEdit};

type Outcome = Result<Edited, EditError>;

/// The engine's limits bound it.
#[derive(Debug, Default)]
pub(super) struct PendingEdits {
    waiters: HashMap<EditId, Waiter>,
    groups: HashMap<u64, OpenGroup>,
    last_group: u64,
    /// The number of waiters after the latest edit began.
    depth: usize,
    /// The same for the edit before.
    previous_depth: usize,
}

#[derive(Debug)]
enum Waiter {
    Command(oneshot::Sender<Outcome>),
    Single(oneshot::Sender<EditAnswer>, Option<(DocumentId, CausalToken)>),
    InGroup { group: u64, position: usize },
}

#[derive(Debug)]
struct OpenGroup {
    outcomes: Vec<Option<Outcome>>,
    unanswered: usize,
    _room: OwnedSemaphorePermit,
    answer: oneshot::Sender<Vec<Outcome>>,
}

impl PendingEdits {
    pub(super) fn is_empty(&self) -> bool {
        self.waiters.is_empty()
    }

    /// Whether one of the last two edits overlapped another, so that more are probably on their way.
    pub(super) fn is_concurrent(&self) -> bool {
        self.depth.max(self.previous_depth) > 1
    }

    pub(super) fn handle_command(
        &mut self,
        (request, editor): (EditRequest, Option<Editor>),
        answer: oneshot::Sender<Outcome>,
        engine: &mut ServerEngine,
        wall: Wall,
        now: Instant,
    ) {
        self.add(engine.edit_with(request, EditOptions::by(editor), wall, now), Waiter::Command(answer));
    }

    pub(super) fn handle_single(&mut self, edit: SingleEdit, engine: &mut ServerEngine, wall: Wall, now: Instant) {
        let SingleEdit { request, options, token, answer } = edit;
        let waiter = Waiter::Single(answer, token.map(|token| (request.document.clone(), token)));
        self.add(engine.edit_with(request, options, wall, now), waiter);
    }

    pub(super) fn handle_group(&mut self, group: EditGroup, engine: &mut ServerEngine, wall: Wall, now: Instant) {
        let EditGroup { options, requests, room, answer } = group;
        if requests.is_empty() {
            let _ = answer.send(Vec::new());
            return;
        }
        self.last_group += 1;
        let (group, unanswered) = (self.last_group, requests.len());
        self.groups.insert(group, OpenGroup { outcomes: vec![None; unanswered], unanswered, _room: room, answer });
        for (position, request) in requests.into_iter().enumerate() {
            self.add(engine.edit_with(request, options.clone(), wall, now), Waiter::InGroup { group, position });
        }
    }

    pub(super) fn handle_outcome(&mut self, id: EditId, outcome: Outcome, engine: &mut ServerEngine, now: Instant) {
        let total = engine.take_total(id);
        match self.waiters.remove(&id) {
            None => {}
            Some(Waiter::Command(answer)) => drop(answer.send(outcome)),
            Some(Waiter::Single(answer, token)) => {
                let token = token.zip(outcome.as_ref().ok()).and_then(|((document, mut token), edited)| {
                    let is_covered = engine.cover(&mut token, &document, Some(edited.etag), now);
                    is_covered.then(|| IssuedToken { text: engine.seal_token(&token), is_empty: token.is_empty() })
                });
                let _ = answer.send(EditAnswer { outcome, token, total });
            }
            Some(Waiter::InGroup { group, position }) => {
                let open = self.groups.get_mut(&group).expect("a group stays open until its last outcome");
                open.outcomes[position] = Some(outcome);
                open.unanswered -= 1;
                if open.unanswered == 0
                    && let Some(OpenGroup { outcomes, answer, .. }) = self.groups.remove(&group)
                {
                    let _ = answer.send(outcomes.into_iter().flatten().collect());
                }
            }
        }
    }

    fn add(&mut self, id: EditId, waiter: Waiter) {
        self.waiters.insert(id, waiter);
        self.previous_depth = std::mem::replace(&mut self.depth, self.waiters.len());
    }
}
