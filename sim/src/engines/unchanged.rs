//! Checks that a no-op edit of a replicated document reports its replicas.

use std::time::Duration;

use knot_engine::documents::{Document, Edit, Scope};
use knot_engine::{EditId, EditOptions, EditRequest, Edited};
use serde_json::json;

use super::World;
use super::settle::Answers;
use crate::checker;

/// How long the audit waits for an answer. The server may have to load the document.
const ANSWERED_WITHIN: Duration = Duration::from_secs(5);
const CHECK_EVERY: Duration = Duration::from_millis(10);

/// A no-op edit of the audit, and its answer once that has arrived.
#[derive(Clone, Copy, Debug)]
pub(super) struct NoopEdit {
    node: usize,
    edit: EditId,
    answer: Option<Edited>,
}

impl Answers {
    /// Records the answer to the current no-op edit. `answer` is `None` for a refusal.
    pub(super) fn on_unchanged(&mut self, node: usize, edit: EditId, answer: Option<Edited>) {
        if let Some(asked) = self.unchanged
            && asked.node == node
            && asked.edit == edit
        {
            // A refusal has no replica count.
            self.unchanged = answer.map(|edited| NoopEdit { answer: Some(edited), ..asked });
        }
    }
}

/// Submits a no-op edit on one server after another, and checks each answer.
pub(super) fn audit_noop_edits<D: Document>(world: &mut World<D>) {
    for node in 0..world.cluster.nodes.len() {
        submit_noop_edit(world, node);

        let until = world.cluster.now + ANSWERED_WITHIN;
        let is_pending = |asked: NoopEdit| asked.answer.is_none();
        // Time stops after a violation.
        while world.answers.unchanged.is_some_and(is_pending) && world.cluster.now < until && !world.is_over() {
            world.run_until(world.cluster.now + CHECK_EVERY);
        }

        if let Some(answer) = world.answers.unchanged.take().and_then(|asked| asked.answer) {
            checker::spread::check_unchanged(&mut world.referee.at(world.cluster.now), node, &answer);
        }
    }
}

/// Submits an empty patch of a global document, if the server knows that a peer holds its data.
fn submit_noop_edit<D: Document>(world: &mut World<D>, node: usize) {
    let Some(process) = world.cluster.process_of(node) else { return };
    let clock = &world.cluster.nodes[node].clock;
    let local = clock.read(world.cluster.now);
    let wall = clock.wall(world.cluster.now);
    let Some(running) = &mut world.cluster.nodes[node].running else { return };

    let is_replicated = running.engine.members().count() > 1 && running.engine.is_held_elsewhere();
    if !is_replicated || running.fenced.is_some() {
        return;
    }
    let feed = running.engine.changes_since(0, usize::MAX);
    let live_global = feed.into_iter().find(|summary| *summary.id.scope() == Scope::Global && !summary.deleted);
    let Some(summary) = live_global else { return };

    let mut request = EditRequest::new(summary.id, Edit::MergePatch(json!({})));
    request.replicas = 1;
    let edit = running.engine.edit_with(request, EditOptions::default(), wall, local);
    running.tally.edits += 1;
    world.answers.unchanged = Some(NoopEdit { node, edit, answer: None });
    world.drain(process);
}
