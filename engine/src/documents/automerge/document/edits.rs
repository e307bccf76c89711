//! Makes a local change from a request or a plan, and applies it to the document.
//!
//! An ordinary edit takes three steps:
//!
//! 1. `write` finds its operations, in the first [`Style`] that fits into a change. `write::request` lists the styles.
//! 2. `encode` turns them and their note into a change that follows the document's heads.
//! 3. The state applies that change, exactly as it applies a peer's.
//!
//! All this happens in memory, and the engine stores the change afterwards.
//!
//! For a slow edit, a job takes the first step ahead, with `plan_for_any_author`. If that finds many operations,
//! `encode_planned` takes only the second step, and leaves the third to another job.
//!
//! A replay, and the correction of one, come with their operations already. A document's first change needs no state if
//! it needs no note, because it is then encoded straight from its JSON.

use bytes::Bytes;

use super::AutomergeDocument;
use crate::documents::automerge::format::{
    Author, DELETE_MESSAGE, Envelope, Id, Op, Operations, Receipt, SEQ, START_OP, op,
};
use crate::documents::automerge::state::provenance;
use crate::documents::automerge::write::{
    ANY_AUTHOR, Drafted, EditToWrite, Plan, PlannedEdit, QUICK_OPS_MAX, RequestWriter, Style, Written, plan,
};
use crate::documents::{Actor, Authored, CHANGE_BYTES_MAX, Edit, EditRefused, Lifetime, Signature, lifetime};
use crate::time::Wall;

impl AutomergeDocument {
    /// See [`Document::edit_signed`](crate::documents::Document::edit_signed).
    pub(super) fn apply_request(
        &mut self,
        by: Signature<'_>,
        edit: &Edit,
        deleted: bool,
    ) -> Result<Vec<Authored>, EditRefused> {
        if let Some(drafted) = by.plan.and_then(Plan::as_draft) {
            let ops = drafted.ops(op::author(&by.actor.0).ok_or(EditRefused::TooLarge)?);
            return self.encode_and_apply(by, &by.message().unwrap_or_default(), ops).map(|authored| vec![authored]);
        }

        let authored = match edit {
            Edit::Delete if deleted => None,
            Edit::Delete => return self.delete(by),
            _ if self.is_plain_creation(by, edit) => self.create(by, edit, deleted)?,
            Edit::Put(_) | Edit::MergePatch(_) | Edit::JsonPatch(_) | Edit::Increment { .. } => {
                self.apply_edit(by, edit, deleted)?
            }
        };
        Ok(authored.into_iter().collect())
    }

    /// Writes and applies an edit, in the first [`Style`] that fits into a change.
    fn apply_edit(&mut self, by: Signature<'_>, edit: &Edit, deleted: bool) -> Result<Option<Authored>, EditRefused> {
        let receipt = by.key.map(|key| Receipt::new(key, by.editor, edit));
        let author = op::author(&by.actor.0).ok_or(EditRefused::TooLarge)?;
        let request = self.request(edit, receipt.as_ref(), deleted, author);

        let mut style = self.planned(by).map_or(Style::Exact, |(style, _)| style);
        loop {
            let result =
                self.write(by, &request, style).and_then(|written| self.apply_with_note(by, written, receipt, deleted));
            match (result, style.next()) {
                (Err(EditRefused::TooLarge), Some(next)) => style = next,
                (authored, _) => return authored,
            }
        }
    }

    /// Bundles an edit with the id of its first operation.
    /// A `receipt` records the idempotency key in the change, so that a retry is recognised.
    fn request<'a>(
        &mut self,
        edit: &'a Edit,
        receipt: Option<&'a Receipt>,
        recreates: bool,
        author: Author,
    ) -> EditToWrite<'a> {
        let first = Id { counter: self.built.state().history.last_op() + 1, author };
        EditToWrite { edit, receipt, recreates, first }
    }

    /// What the signature's plan has found, if the document has not changed since.
    fn planned<'a>(&mut self, by: Signature<'a>) -> Option<(Style, &'a Result<Written, EditRefused>)> {
        let PlannedEdit { heads, style, written } = by.plan?.as_edit()?;
        (heads == self.built.state().history.heads()).then_some((*style, written))
    }

    /// Finds the operations of a request in one style, or takes them from the signature's plan.
    fn write(&mut self, by: Signature<'_>, request: &EditToWrite<'_>, style: Style) -> Result<Written, EditRefused> {
        if let Some((planned_style, written)) = self.planned(by)
            && planned_style == style
        {
            return written.as_ref().map(|written| written.by(request.first.author)).map_err(Clone::clone);
        }

        let state = self.built.state();
        RequestWriter { state, legacy_value: self.legacy_value.as_deref() }.write(by, request, style)
    }

    /// Attaches the note and applies the change, unless it has no effect. On error, the document is unchanged.
    fn apply_with_note(
        &mut self,
        by: Signature<'_>,
        written: Written,
        receipt: Option<Receipt>,
        recreates: bool,
    ) -> Result<Option<Authored>, EditRefused> {
        if !written.has_effect && !by.renews {
            return Ok(None);
        }

        let ops = written.with_note(recreates, receipt, by.replays);
        self.encode_and_apply(by, &by.message().unwrap_or_default(), ops).map(Some)
    }

    /// Encodes a local change and applies it. On error, the document is unchanged.
    fn encode_and_apply(&mut self, by: Signature<'_>, message: &str, ops: Vec<Op>) -> Result<Authored, EditRefused> {
        let operations = Operations::from_ops(ops.iter(), op::author(&by.actor.0).as_slice());
        let authored = self.encode(by, message, &operations)?;
        self.built.apply_local(authored.clone());
        self.legacy_value = None;
        Ok(authored)
    }

    /// Encodes the next local change, without applying it.
    fn encode(&mut self, by: Signature<'_>, message: &str, operations: &Operations) -> Result<Authored, EditRefused> {
        let history = &self.built.state().history;
        let (seq, deps) = history.next(&op::author(&by.actor.0).ok_or(EditRefused::TooLarge)?);
        let start_op = u64::from(history.last_op()) + 1;
        Envelope { deps, actor: by.actor, seq, start_op, wall: by.wall, message }.encode_checked(operations)
    }

    /// Whether the edit is a first change that can be encoded straight from its JSON, without a state.
    fn is_plain_creation(&self, by: Signature<'_>, edit: &Edit) -> bool {
        let has_note = by.key.is_some() || by.replays.is_some();
        self.built.source().is_empty() && !has_note && matches!(edit, Edit::Put(_) | Edit::MergePatch(_))
    }

    /// Encodes the first change straight from its JSON, without building a state.
    fn create(&mut self, by: Signature<'_>, edit: &Edit, deleted: bool) -> Result<Option<Authored>, EditRefused> {
        let creation = plan::creation(by, edit)?;
        if creation.is_empty() && !deleted {
            return Ok(None);
        }

        let message = by.message().unwrap_or_default();
        let deps = vec![self.built.source().genesis()];
        let envelope =
            Envelope { deps, actor: by.actor, seq: SEQ, start_op: START_OP, wall: by.wall, message: &message };
        let authored = envelope.encode_checked(&creation)?;
        self.built.push_unbuilt(authored.clone());
        Ok(Some(authored))
    }

    /// A delete cannot name its editor, or say that it is an expiry, so an empty change precedes it.
    fn delete(&mut self, by: Signature<'_>) -> Result<Vec<Authored>, EditRefused> {
        if by.horizon.is_some_and(|horizon| !horizon.includes_all(&provenance::lineage(self.built.state()).horizon)) {
            return Err(EditRefused::EditedSince);
        }

        let mut authored = Vec::new();
        if let Some(editor) = by.editor {
            let ended = editor.is_expiry().then_some(Lifetime::ENDED);
            if let Some(message) = lifetime::message(ended, by.keeps_deadline, Some(editor)) {
                authored.push(self.apply_empty(by, &message)?);
            }
        }

        authored.push(self.apply_empty(by, DELETE_MESSAGE)?);
        Ok(authored)
    }

    /// Applies a change without operations, if possible without a state: a work queue deletes documents that it has
    /// only created, and never reads them.
    fn apply_empty(&mut self, by: Signature<'_>, message: &str) -> Result<Authored, EditRefused> {
        let last = match self.built.source().changes().last() {
            Some(last) if self.built.is_unbuilt() && last.header.actor == *by.actor => &last.header,
            Some(_) | None => return self.encode_and_apply(by, message, Vec::new()),
        };

        let envelope = Envelope {
            deps: vec![last.hash],
            actor: by.actor,
            seq: last.seq + 1,
            start_op: last.start_op + last.ops,
            wall: by.wall,
            message,
        };
        let authored = envelope.encode_checked(&Operations::default())?;
        self.built.push_unbuilt(authored.clone());
        Ok(authored)
    }

    /// Applies a client's edit to its branch, in one style. Returns `None` if it has no effect.
    pub(in crate::documents::automerge) fn apply_to_branch(
        &mut self,
        by: Signature<'_>,
        edit: &Edit,
        receipt: Receipt,
        deleted: bool,
        style: Style,
    ) -> Result<Option<Authored>, EditRefused> {
        let author = op::author(&by.actor.0).ok_or(EditRefused::TooLarge)?;
        let request = self.request(edit, Some(&receipt), deleted, author);
        let written = self.write(by, &request, style)?;
        self.apply_with_note(by, written, Some(receipt), deleted)
    }

    /// Writes the edit in the first [`Style`] that fits into a change, or else in the last.
    pub(super) fn plan_for_any_author(&mut self, by: Signature<'_>, edit: &Edit, recreates: bool) -> Plan {
        if self.is_plain_creation(by, edit) {
            return Plan::from_creation(by, edit);
        }

        let receipt = by.key.map(|key| Receipt::new(key, by.editor, edit));
        // An edit that changes no value still needs operations if it renews the deadline. The engine decides that only
        // after the job, so assume that it does.
        let by = Signature { renews: true, ..by };
        let request = self.request(edit, receipt.as_ref(), recreates, ANY_AUTHOR);

        let mut style = Style::Exact;
        let written = loop {
            let written = self.write(by, &request, style);
            match style.next() {
                Some(next) if self.is_too_large(by, &written) => style = next,
                Some(_) | None => break written,
            }
        };

        let heads = self.built.state().history.heads().to_vec();
        Plan::from_edit(receipt.map(Receipt::key), PlannedEdit { heads, style, written })
    }

    /// Whether the operations do not fit into one change.
    ///
    /// Only encoding shows the size, so this encodes a long list as a test. Otherwise the engine's task would
    /// meet the failure, and have to write the next style itself.
    fn is_too_large(&mut self, by: Signature<'_>, written: &Result<Written, EditRefused>) -> bool {
        let Ok(written) = written else { return matches!(written, Err(EditRefused::TooLarge)) };
        if written.len() <= QUICK_OPS_MAX {
            return false;
        }

        let by = Signature { actor: &Actor(Bytes::from_static(&ANY_AUTHOR)), ..by };
        let recreates = false;
        let message = "";
        self.encode(by, message, &written.encode_by(ANY_AUTHOR, recreates, None)).is_err()
    }

    /// Whether drafted operations fit into the next change, whatever its message is.
    pub(in crate::documents::automerge) fn has_room_for(&mut self, drafted: &Drafted) -> bool {
        /// More than an editor and a lifetime take.
        const MESSAGE_BYTES: usize = 1_024;

        let actor = Actor(Bytes::from_static(&ANY_AUTHOR));
        let operations = Operations::from_ops(drafted.ops(ANY_AUTHOR).iter(), &[ANY_AUTHOR]);
        let encoded = self.encode(Signature::new(&actor, Wall(0)), "", &operations);
        encoded.is_ok_and(|change| change.chunk.len() + MESSAGE_BYTES <= CHANGE_BYTES_MAX)
    }

    /// The change that carries one of the [`Plan::carried_parts`]. It must be the document's next change.
    pub(crate) fn carrier(&mut self, part: &str) -> Plan {
        Plan::from_draft(Drafted::carrier(self.built.state(), part))
    }

    /// Encodes a plan with many operations, without applying it. `None` leaves the edit to the usual path. See
    /// [`Document::edit_unapplied`](crate::documents::Document::edit_unapplied).
    pub(super) fn encode_planned(&mut self, by: Signature<'_>, edit: &Edit, recreates: bool) -> Option<Authored> {
        let (_style, written) = self.planned(by)?;
        let written = written.as_ref().ok()?;
        let is_large = written.len() > QUICK_OPS_MAX || by.faults.prepares_all();
        if !is_large || !written.has_effect {
            return None;
        }
        // The answer to an increment may need the new total.
        if matches!(edit, Edit::Increment { .. }) {
            return None;
        }

        let receipt = by.key.map(|key| Receipt::new(key, by.editor, edit));
        let operations = written.encode_by(op::author(&by.actor.0)?, recreates, receipt);
        self.encode(by, &by.message().unwrap_or_default(), &operations).ok()
    }
}
