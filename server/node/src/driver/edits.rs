//! The edits that the engine has taken and not yet answered.

use std::any::Any;
use std::collections::BTreeMap;

use knot_engine::causal::CausalToken;
use knot_engine::documents::{DocumentId, Edit, Editor};
use knot_engine::{EditError, EditId, EditOptions, EditRequest, Edited, Instant, Wall};
use rustc_hash::FxHashMap;
use tokio::sync::{OwnedSemaphorePermit, oneshot};

use crate::handle::{EditAnswer, EditGroup, GroupEdits, IssuedToken, ServerEngine, SingleEdit};

type Outcome = Result<Edited, EditError>;

/// Remembers where the outcome of each edit goes. The engine's limits bound its size.
#[derive(Debug, Default)]
pub(super) struct PendingEdits {
    waiters: FxHashMap<EditId, Waiter>,
    /// The deletes that are on their first attempt.
    deletes: FxHashMap<EditId, SubmittedEdit>,
    groups: BTreeMap<u64, OpenGroup>,
    last_group: u64,
    /// The number of waiters after the latest edit began.
    depth: usize,
    /// The number of waiters after the edit before that one began.
    previous_depth: usize,
}

#[derive(Clone, Debug)]
struct SubmittedEdit {
    request: EditRequest,
    options: EditOptions,
    wall: Wall,
}

#[derive(Debug)]
enum Waiter {
    /// An edit that came through the queue of commands, in order with reads.
    Command(oneshot::Sender<Outcome>),
    /// An application's edit, with the causal token to extend if the client has one.
    Single(oneshot::Sender<EditAnswer>, Option<Box<(DocumentId, CausalToken)>>),
    InGroup {
        group: u64,
        position: usize,
    },
}

/// A group of bulk edits, which is answered once all of them have an outcome.
#[derive(Debug)]
struct OpenGroup {
    outcomes: Vec<Option<Outcome>>,
    unanswered: usize,
    /// The group's share of the limit on bulk edits in flight. Dropping it lets the next group in.
    _room: OwnedSemaphorePermit,
    _locks: Option<Box<dyn Any + Send>>,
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
        request: EditRequest,
        editor: Option<Editor>,
        answer: oneshot::Sender<Outcome>,
        engine: &mut ServerEngine,
        wall: Wall,
        now: Instant,
    ) {
        let options = EditOptions::by(editor);
        self.submit(SubmittedEdit { request, options, wall }, Waiter::Command(answer), engine, now);
    }

    pub(super) fn handle_single(&mut self, edit: SingleEdit, engine: &mut ServerEngine, wall: Wall, now: Instant) {
        let SingleEdit { request, options, token, answer } = edit;
        let waiter = Waiter::Single(answer, token.map(|token| Box::new((request.document.clone(), token))));
        self.submit(SubmittedEdit { request, options, wall }, waiter, engine, now);
    }

    pub(super) fn handle_group(&mut self, group: EditGroup, engine: &mut ServerEngine, wall: Wall, now: Instant) {
        let EditGroup { options, edits, room, answer } = group;
        let unanswered = edits.len();
        if unanswered == 0 {
            let _ = answer.send(Vec::new());
            return;
        }

        self.last_group += 1;
        let group = self.last_group;
        let locks = match edits {
            GroupEdits::Puts(puts, locks) => {
                let EditId(first) = engine.put_all(puts, &options, wall, now);
                for (id, position) in (first..).zip(0..unanswered) {
                    self.add_waiter(EditId(id), Waiter::InGroup { group, position });
                }
                Some(locks)
            }
            GroupEdits::Requests(requests) => {
                for (position, request) in requests.into_iter().enumerate() {
                    let edit = SubmittedEdit { request, options: options.clone(), wall };
                    self.submit(edit, Waiter::InGroup { group, position }, engine, now);
                }
                None
            }
        };

        let outcomes = vec![None; unanswered];
        self.groups.insert(group, OpenGroup { outcomes, unanswered, _room: room, _locks: locks, answer });
    }

    pub(super) fn handle_outcome(&mut self, id: EditId, outcome: Outcome, engine: &mut ServerEngine, now: Instant) {
        // The new value of a counter, if the edit has asked for it.
        let total = engine.take_total(id);
        let Some(waiter) = self.waiters.remove(&id) else { return };

        // The store opens its reserve to deletes only by refusing a commit. That commit may have held this delete.
        if let Some(SubmittedEdit { request, options, wall }) = self.deletes.remove(&id)
            && outcome == Err(EditError::DiskFull)
        {
            self.waiters.insert(engine.edit_with(request, options, wall, now), waiter);
            return;
        }

        match waiter {
            Waiter::Command(answer) => {
                let _ = answer.send(outcome);
            }
            Waiter::Single(answer, token) => {
                let token = match (token.map(|boxed| *boxed), &outcome) {
                    (Some((document, token)), Ok(edited)) => issue_token(token, &document, edited, engine, now),
                    (None, _) | (_, Err(_)) => None,
                };
                let _ = answer.send(EditAnswer { outcome, token, total });
            }
            Waiter::InGroup { group, position } => self.on_group_outcome(group, position, outcome),
        }
    }

    fn on_group_outcome(&mut self, group: u64, position: usize, outcome: Outcome) {
        let open = self.groups.get_mut(&group).expect("a group stays open until its last outcome");
        open.outcomes[position] = Some(outcome);
        open.unanswered -= 1;

        if open.unanswered == 0
            && let Some(OpenGroup { outcomes, answer, .. }) = self.groups.remove(&group)
        {
            let _ = answer.send(outcomes.into_iter().flatten().collect());
        }
    }

    fn submit(&mut self, edit: SubmittedEdit, waiter: Waiter, engine: &mut ServerEngine, now: Instant) {
        let delete = matches!(edit.request.edit, Edit::Delete).then(|| edit.clone());
        let id = engine.edit_with(edit.request, edit.options, edit.wall, now);
        if let Some(delete) = delete {
            self.deletes.insert(id, delete);
        }

        self.add_waiter(id, waiter);
    }

    fn add_waiter(&mut self, id: EditId, waiter: Waiter) {
        self.waiters.insert(id, waiter);
        self.previous_depth = std::mem::replace(&mut self.depth, self.waiters.len());
    }
}

/// Adds an edit to the client's token and signs it. `None` if the engine must first load the document's log.
fn issue_token(
    mut token: CausalToken,
    document: &DocumentId,
    edited: &Edited,
    engine: &mut ServerEngine,
    now: Instant,
) -> Option<IssuedToken> {
    if !engine.cover(&mut token, document, Some(edited.etag), now) {
        return None;
    }
    Some(IssuedToken { text: engine.seal_token(&token), is_empty: token.is_empty() })
}
