//! Read-modify-write clients.

use knot_engine::documents::Document;
use knot_engine::{DocumentView, ReadError};

use super::World;
use crate::checker::Shown;
use crate::edits::{self, Base};
use crate::network::Process;
use crate::node::ReadFor;
use crate::scenario::Target;

impl<D: Document> World<D> {
    /// Edits the value that was read; gives up if the read failed.
    pub(super) fn on_patch_read(&mut self, process: Process, index: usize, answer: &Result<DocumentView, ReadError>) {
        let operation = self.scenario.operations[index].clone();
        let base = match answer {
            Ok(view) => Base::Present(view.summary.etag, view.value.clone()),
            Err(ReadError::Gone { etag }) => Base::Deleted(*etag),
            Err(ReadError::NotFound) => Base::Nothing,
            Err(_) => return,
        };
        self.checkers.watch_edits(&operation.target);
        self.check_shown(process, &operation.target, answer, true);
        let document = self.scenario.document;
        let drawn = edits::of_operation(&self.scenario, &operation, &base, document);
        self.trace.log(self.now, process.node, || {
            let edit: String = format!("{:?}", drawn.edit).chars().take(1_000).collect();
            format!("asked w{}: {edit}", operation.id)
        });
        let request = edits::request(&drawn, &operation);
        self.checkers.ask_edit(operation.id, base, drawn, document);
        self.submit_edit(&operation, request);
    }

    pub(super) fn read_edited(&mut self, process: Process, target: Target) {
        let node = &mut self.nodes[process.node];
        let local = node.clock.read(self.now);
        if let Some(running) = &mut node.running {
            let read = running.engine.read(&target.id(), true, local);
            running.expect(read, ReadFor::Edited(target));
        }
    }

    pub(super) fn check_shown(
        &mut self,
        process: Process,
        target: &Target,
        answer: &Result<DocumentView, ReadError>,
        with_conflicts: bool,
    ) {
        let shown = match answer {
            Ok(view) => Shown::view(view, with_conflicts),
            Err(ReadError::Gone { etag }) => Shown::deleted(*etag),
            Err(_) => return,
        };
        let running = self.nodes[process.node].running.as_ref().filter(|_| with_conflicts);
        if let Some(heads) = running.and_then(|running| running.engine.heads(&target.id())) {
            self.checkers.tell_of_heads(heads);
        }
        self.check_trimmed_read(process.node, target, shown);
        self.checkers.check_state(process.node, target, shown, self.now);
    }
}
