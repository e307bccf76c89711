//! Checks that a no-op edit of a replicated document reports its replicas.

use std::time::Duration;

use knot_engine::documents::{Document, Edit, Scope};
use knot_engine::{EditId, EditOptions, EditRequest, Edited};
use serde_json::json;

use super::World;
use super::settle::Answers;
use crate::checker;

/// Allows for loading the document.
const ANSWERED_WITHIN: Duration = Duration::from_secs(5);
const CHECK_EVERY: Duration = Duration::from_millis(10);

#[derive(Clone, Copy, Debug)]
pub(super) struct Asked {
    node: usize,
    edit: EditId,
    answer: Option<Edited>,
}

impl Answers {
    pub(super) fn on_unchanged(&mut self, node: usize, edit: EditId, answer: Option<Edited>) {
        if let Some(asked) = self.unchanged.filter(|asked| asked.node == node && asked.edit == edit) {
            // A refusal has no replica count.
            self.unchanged = answer.map(|edited| Asked { answer: Some(edited), ..asked });
        }
    }
}

pub(super) fn audit_noop_edits<D: Document>(world: &mut World<D>) {
    for node in 0..world.cluster.nodes.len() {
        submit_noop_edit(world, node);
        let until = world.cluster.now + ANSWERED_WITHIN;
        let waits = |asked: Asked| asked.answer.is_none();
        // Time stops after a violation.
        while world.answers.unchanged.is_some_and(waits) && world.cluster.now < until && !world.is_over() {
            world.run_until(world.cluster.now + CHECK_EVERY);
        }
        if let Some(answer) = world.answers.unchanged.take().and_then(|asked| asked.answer) {
            checker::spread::check_unchanged(&mut world.referee.at(world.cluster.now), node, &answer);
        }
    }
}

fn submit_noop_edit<D: Document>(world: &mut World<D>, node: usize) {
    let Some(process) = world.cluster.process_of(node) else { return };
    let clock = &world.cluster.nodes[node].clock;
    let (local, wall) = (clock.read(world.cluster.now), clock.wall(world.cluster.now));
    let Some(running) = &mut world.cluster.nodes[node].running else { return };
    let is_shared = running.engine.members().count() > 1 && running.engine.is_held_elsewhere();
    let feed = running.engine.changes_since(0, usize::MAX);
    let there = feed.into_iter().find(|summary| *summary.id.scope() == Scope::Global && !summary.deleted);
    let Some(summary) = there.filter(|_| is_shared && running.fenced.is_none()) else { return };
    let mut request = EditRequest::new(summary.id, Edit::MergePatch(json!({})));
    request.replicas = 1;
    let edit = running.engine.edit_with(request, EditOptions::default(), wall, local);
    running.tally.edits += 1;
    world.answers.unchanged = Some(Asked { node, edit, answer: None });
    world.drain(process);
}
