//! The operations of a change and their note, while a writer collects them.
//!
//! The operations update the plain tree. The note gives an operation a role where it means something else in the merged
//! tree, and lists the merged values that the change overwrites.
//!
//! A change is built in three steps:
//!
//! 1. The writer adds operations and their roles.
//! 2. `finish` records what they overwrite, and reorders the operations of a large change so that they take fewer
//!    bytes.
//! 3. `with_note` or `encode_by` appends the operations that carry the note.
//!
//! A change can be planned before its author is known. `by` and `encode_by` then put the author into its ids.

use std::collections::BTreeSet;

use serde_json::Value;

use crate::documents::automerge::format::{
    Author, Digest, Id, Literal, Note, Op, OpAction, OpKey, OpRole, Operations, Receipt, Target, links,
};
use crate::documents::automerge::read::ElementOrigin;
use crate::documents::automerge::trees::narrow;
use crate::documents::lineage::{DERIVED_KEY, ReplayRecord};
use crate::documents::{ACTOR_BYTES, json};

/// Stands for the author in a [plan](super::plan).
pub(crate) const ANY_AUTHOR: Author = [u8::MAX; ACTOR_BYTES];
/// With more operations than this, their order matters for the size of the change.
const DEPTH_FIRST_OPS_MAX: usize = 200;

/// A change under construction.
#[derive(Clone, Debug)]
pub(crate) struct Written {
    /// The id of the first operation.
    first: Id,
    ops: Vec<Op>,
    note: Note,
    /// The operations in the scratch field.
    scratch: Vec<Id>,
    /// False if the operations only concern the plain tree.
    pub(crate) has_effect: bool,
    /// The client has named the present version as its base. On a server with more changes, another attempt would
    /// replay a [branch change](crate::documents::automerge::replay::branch), so this one counts as a replay of that
    /// too.
    pub(crate) has_base: bool,
}

impl Written {
    pub(crate) fn new(first: Id) -> Self {
        Self { first, ops: Vec::new(), note: Note::default(), scratch: Vec::new(), has_effect: false, has_base: false }
    }

    /// The id of the next operation.
    pub(crate) fn next(&self) -> Id {
        let ops = u32::try_from(self.ops.len()).expect("a request has far fewer than 2^31 values");
        Id { counter: self.first.counter + ops, ..self.first }
    }

    /// The number of operations, without those of the note.
    pub(crate) const fn len(&self) -> usize {
        self.ops.len()
    }

    /// The number of values that only the note overwrites.
    pub(crate) const fn overwrites(&self) -> usize {
        self.note.overwrites.len()
    }

    pub(crate) fn push(&mut self, target: Target, action: OpAction, preds: Vec<Id>) {
        self.ops.push(Op { id: self.next(), target, action, preds });
    }

    /// Adds an operation that the note deletes again.
    pub(super) fn push_scratch(&mut self, action: OpAction) {
        self.scratch.push(self.next());
        self.push(Target::scratch(), action, Vec::new());
    }

    /// Writes the contents of a new value depth first. They are the same in both trees.
    pub(crate) fn fill(&mut self, container: Id, value: &Value) {
        let mut write = |key: OpKey, value: &Value| {
            let id = self.next();
            self.push(Target { container, key }, OpAction::Set(Literal::from_json(value).atom()), Vec::new());
            self.fill(id, value);
            id
        };

        if let Value::Object(fields) = value {
            for (name, field) in json::sorted(fields) {
                write(OpKey::Field(name.into()), field);
            }
        } else if let Value::Array(elements) = value {
            let mut previous = None;
            for element in elements {
                previous = Some(write(OpKey::After(previous), element));
            }
        }
    }

    /// Says that the change leaves values which it has seen, as a replay does. Replicas then look for conflicts.
    pub(super) fn mark_as_late(&mut self) {
        self.note.replays = Some(ReplayRecord::default());
    }

    /// Gives one of this change's operations a role in the note.
    pub(crate) fn role(&mut self, id: Id, role: OpRole) {
        self.note.roles.push((id.counter - self.first.counter, role));
    }

    /// Chooses the identity of the element that `id` inserts into an existing array. It can depend on the identity of
    /// the element before it, and on its own shape. `take` reserves an identity, unless another element has it.
    pub(crate) fn identify(
        &mut self,
        id: Id,
        origin: &ElementOrigin,
        neighbour: Digest,
        shape: Digest,
        mut take: impl FnMut(Digest) -> bool,
    ) -> Digest {
        let (identity, role) = match origin {
            // For a PUT or merge patch, equal insertions after the same neighbour are one element.
            ElementOrigin::Differed => {
                let mut candidates = (0..).map(|number| (Digest::following(neighbour, shape, number), number));
                let (identity, number) = candidates.find(|(identity, _)| take(*identity)).unwrap_or_default();
                (identity, OpRole::Follows(number))
            }
            // Insertions for the same reason, such as the retries of one request, are one element.
            ElementOrigin::Given(reason) => {
                let mut candidates = (0..).map(|number| Digest::given(reason.bytes(), number));
                let identity = candidates.find(|identity| take(*identity)).unwrap_or_default();
                (identity, OpRole::Identity(identity))
            }
            ElementOrigin::Added | ElementOrigin::Stored(_) => return Digest::unique(id),
        };

        self.role(id, role);
        identity
    }

    /// Call after the last operation, with the merged values that the change overwrites. These can differ from the
    /// predecessors (`preds`), which are the values that its operations replace in the plain tree.
    pub(crate) fn finish(mut self, mut overwritten: BTreeSet<Id>) -> Self {
        self.has_effect |= !overwritten.is_empty();

        // If all predecessors are overwritten, the note needs to list only the other values.
        let overwriting = self.ops.iter().filter(|op| !matches!(op.action, OpAction::Increment(_)));
        let preds: BTreeSet<Id> = overwriting.flat_map(|op| &op.preds).copied().collect();
        self.note.ignores_preds = !preds.is_subset(&overwritten);
        if !self.note.ignores_preds {
            overwritten.retain(|id| !preds.contains(id));
        }
        self.note.overwrites = overwritten.into_iter().collect();

        self.note.roles.sort_by_key(|(index, _)| *index);
        if self.len() > DEPTH_FIRST_OPS_MAX {
            self.sort_by_level();
        }
        self
    }

    /// The same operations by another author.
    pub(crate) fn by(&self, author: Author) -> Self {
        let mut written = self.clone();
        written.rename_own(|id| id.author = author);
        written
    }

    /// Like encoding the result of [`Written::by`] and [`Written::with_note`], without a copy of the operations.
    pub(crate) fn encode_by(&self, author: Author, recreates: bool, receipt: Option<Receipt>) -> Operations {
        let mut without_ops = Self { ops: Vec::new(), note: self.note.clone(), scratch: self.scratch.clone(), ..*self };
        without_ops.rename_own(|id| id.author = author);

        let replays = self.link_to_branch(author, receipt).or(without_ops.note.replays);
        let note = Note { recreates, receipt, replays, ..without_ops.note };
        let note_ops = note.ops(Id { author, ..self.next() }, without_ops.scratch);
        Operations::from_ops(self.ops.iter().chain(&note_ops), &[self.first.author, author])
    }

    /// Returns the operations, followed by those that carry the note. The note also says whether the change `recreates`
    /// a deleted document, which request with an idempotency key it carries out, and which late changes it `replays`.
    pub(crate) fn with_note(
        self,
        recreates: bool,
        receipt: Option<Receipt>,
        replays: Option<&ReplayRecord>,
    ) -> Vec<Op> {
        let id = self.next();
        let replays = replays.cloned().or_else(|| self.link_to_branch(id.author, receipt));
        let Self { mut ops, note, scratch, .. } = self;
        ops.extend(Note { recreates, receipt, replays: replays.or(note.replays), ..note }.ops(id, scratch));
        ops
    }

    /// See [`Written::has_base`]. Only a request with a receipt can have another attempt.
    fn link_to_branch(&self, author: Author, receipt: Option<Receipt>) -> Option<ReplayRecord> {
        if !self.has_base || self.ops.is_empty() {
            return None;
        }
        let keys = links::keys(links::branch_name(receipt?), Id { author, ..self.first }, narrow(self.len()));
        Some(ReplayRecord { changes: Vec::new(), keys: keys.map(|key| (key, DERIVED_KEY)).collect() })
    }

    /// Moves the contents of new containers to the end, breadth first, as in a creation. Depth first, the elements of a
    /// list alternate with their fields. That breaks the runs in every column, and can make the change twice as large
    /// as its JSON. The operations of each container keep their order.
    fn sort_by_level(&mut self) {
        let first = self.first.counter;
        let index_of = |id: Id| (id.counter - first) as usize;

        // Level 0 writes into a container that existed before this change.
        let mut levels: Vec<u8> = Vec::with_capacity(self.len());
        for op in &self.ops {
            let container = op.target.container;
            levels.push(if container.counter < first { 0 } else { levels[index_of(container)] + 1 });
        }

        // A role can put a value into another container than its operation names.
        let can_reorder =
            self.scratch.is_empty() && self.note.roles.iter().all(|(index, _)| levels[*index as usize] == 0);
        if !can_reorder || levels.is_sorted() {
            return;
        }
        self.ops.sort_by_cached_key(|op| levels[index_of(op.id)]);

        // Ids must be consecutive, so renumber the operations and all that refers to them.
        let mut new_indexes = vec![0_u32; self.len()];
        for (new_index, op) in (0..).zip(&self.ops) {
            new_indexes[index_of(op.id)] = new_index;
        }
        for (index, _) in &mut self.note.roles {
            *index = new_indexes[*index as usize];
        }
        self.rename_own(|id| id.counter = first + new_indexes[index_of(*id)]);
    }

    /// Calls `rename` wherever the change names one of its own operations.
    fn rename_own(&mut self, rename: impl Fn(&mut Id)) {
        let first = self.first.counter;
        let rename_if_own = |id: &mut Id| {
            if id.counter >= first {
                rename(id);
            }
        };

        for op in &mut self.ops {
            rename_if_own(&mut op.id);
            rename_target(&mut op.target, rename_if_own);
            op.preds.iter_mut().for_each(rename_if_own);
        }

        for (_, role) in &mut self.note.roles {
            match role {
                OpRole::Put(target) | OpRole::Move { to: target, .. } => rename_target(target, rename_if_own),
                OpRole::Copy(values) => values.iter_mut().for_each(rename_if_own),
                OpRole::Increment { counter: id, .. } | OpRole::Shows(id) => rename_if_own(id),
                OpRole::Follows(_) | OpRole::Identity(_) | OpRole::Loses => {}
            }
        }

        self.scratch.iter_mut().for_each(rename_if_own);
        rename_if_own(&mut self.first);
    }
}

fn rename_target(target: &mut Target, rename: impl Fn(&mut Id)) {
    rename(&mut target.container);
    if let OpKey::Element(id) | OpKey::After(Some(id)) = &mut target.key {
        rename(id);
    }
}
