//! The operations of a change and their [note](super::note), while a writer collects them.

use std::collections::BTreeSet;

use super::encode::Operations;
use super::identity::Digest;
use super::note::{Note, Role};
use super::op::{Action, Author, Id, Op, Place, Target};
use super::retries::Receipt;
use super::view::Origin;
use crate::documents::lineage::ReplayRecord;

/// With more operations than this, their order matters for the size of the change.
const DEPTH_FIRST_OPS_MAX: usize = 200;

#[derive(Clone, Debug)]
pub(super) struct Written {
    /// The id of the first operation.
    first: Id,
    ops: Vec<Op>,
    note: Note,
    /// The operations in the scratch field.
    scratch: Vec<Id>,
    /// False if the operations only concern the plain tree.
    pub(super) has_effect: bool,
}

impl Written {
    pub(super) fn new(first: Id) -> Self {
        Self { first, ops: Vec::new(), note: Note::default(), scratch: Vec::new(), has_effect: false }
    }

    /// The id of the next operation.
    pub(super) fn next(&self) -> Id {
        let ops = u32::try_from(self.ops.len()).expect("a request has far fewer than 2^31 values");
        Id { counter: self.first.counter + ops, ..self.first }
    }

    /// The number of operations, without those of the note.
    pub(super) const fn len(&self) -> usize {
        self.ops.len()
    }

    /// The number of values that only the note overwrites.
    pub(super) const fn overwrites(&self) -> usize {
        self.note.overwrites.len()
    }

    pub(super) fn is_own(&self, id: Id) -> bool {
        id >= self.first
    }

    pub(super) fn push(&mut self, target: Target, action: Action, preds: Vec<Id>) {
        self.ops.push(Op { id: self.next(), target, action, preds });
    }

    /// Adds an operation that the note deletes again.
    pub(super) fn push_scratch(&mut self, action: Action) {
        self.scratch.push(self.next());
        self.push(Target::scratch(), action, Vec::new());
    }

    pub(super) fn role(&mut self, id: Id, role: Role) {
        self.note.roles.push((id.counter - self.first.counter, role));
    }

    /// Chooses the identity of the element that `id` inserts into an existing array. It can depend on the identity of
    /// the element before it, and on its own shape. `take` claims an identity, unless another element has it.
    pub(super) fn identify(
        &mut self,
        id: Id,
        origin: &Origin,
        (neighbour, shape): (Digest, impl FnOnce() -> Digest),
        mut take: impl FnMut(Digest) -> bool,
    ) -> Digest {
        let (identity, role) = match origin {
            Origin::Differed => {
                let shape = shape();
                let mut attempts = (0..).map(|attempt| (Digest::following(neighbour, shape, attempt), attempt));
                let (identity, attempt) = attempts.find(|(identity, _)| take(*identity)).unwrap_or_default();
                (identity, Role::Follows(attempt))
            }
            Origin::Given(reason) => {
                let mut attempts = (0..).map(|attempt| Digest::given(reason.bytes(), attempt));
                let identity = attempts.find(|identity| take(*identity)).unwrap_or_default();
                (identity, Role::Identity(identity))
            }
            Origin::Added | Origin::Stored(_) => return Digest::unique(id),
        };
        self.role(id, role);
        identity
    }

    /// Call after the last operation, with the merged values that the change overwrites.
    pub(super) fn finish(mut self, mut overwritten: BTreeSet<Id>) -> Self {
        self.has_effect |= !overwritten.is_empty();
        let overwriting = self.ops.iter().filter(|op| !matches!(op.action, Action::Increment(_)));
        let preds: BTreeSet<Id> = overwriting.flat_map(|op| &op.preds).copied().collect();
        self.note.ignores_preds = !preds.is_subset(&overwritten);
        overwritten.retain(|id| self.note.ignores_preds || !preds.contains(id));
        self.note.overwrites = overwritten.into_iter().collect();
        self.note.roles.sort_by_key(|(index, _)| *index);
        if self.len() > DEPTH_FIRST_OPS_MAX {
            self.sort_by_level();
        }
        self
    }

    /// The same operations by another author.
    pub(super) fn by(&self, author: Author) -> Self {
        let mut written = self.clone();
        written.rename_own(|id| id.author = author);
        written
    }

    /// Like encoding the result of [`Written::by`] and [`Written::with_note`], without a copy of the operations.
    pub(super) fn encode_by(&self, author: Author, recreates: bool, receipt: Option<Receipt>) -> Operations {
        let mut rest = Self { ops: Vec::new(), note: self.note.clone(), scratch: self.scratch.clone(), ..*self };
        rest.rename_own(|id| id.author = author);
        let closing = Note { recreates, receipt, ..rest.note }.ops(Id { author, ..self.next() }, rest.scratch);
        Operations::of(self.ops.iter().chain(&closing), &[self.first.author, author])
    }

    pub(super) fn with_note(
        self,
        recreates: bool,
        receipt: Option<Receipt>,
        replays: Option<&ReplayRecord>,
    ) -> Vec<Op> {
        let (id, Self { mut ops, note, scratch, .. }) = (self.next(), self);
        ops.extend(Note { recreates, receipt, replays: replays.cloned(), ..note }.ops(id, scratch));
        ops
    }

    /// Moves the contents of new containers to the end, breadth first, as in a creation. Depth first, the elements of a
    /// list alternate with their fields. That breaks the runs in every column, and can make the change twice as large as
    /// its JSON. The operations of each container keep their order.
    fn sort_by_level(&mut self) {
        let first = self.first.counter;
        let mut levels: Vec<u8> = Vec::with_capacity(self.len());
        for op in &self.ops {
            let made_by = op.target.container.counter.checked_sub(first);
            levels.push(made_by.map_or(0, |index| levels[index as usize] + 1));
        }
        // A role can put a value into another container than its operation names.
        let is_plain = self.scratch.is_empty() && self.note.roles.iter().all(|(index, _)| levels[*index as usize] == 0);
        if !is_plain || levels.is_sorted() {
            return;
        }
        self.ops.sort_by_cached_key(|op| levels[(op.id.counter - first) as usize]);
        let mut places = vec![0; self.len()];
        (0..).zip(&self.ops).for_each(|(place, op)| places[(op.id.counter - first) as usize] = place);
        self.note.roles.iter_mut().for_each(|(index, _)| *index = places[*index as usize]);
        self.rename_own(|id| id.counter = first + places[(id.counter - first) as usize]);
    }

    /// Calls `rename` wherever the change names one of its own operations.
    fn rename_own(&mut self, rename: impl Fn(&mut Id)) {
        let first = self.first.counter;
        let rename = |id: &mut Id| {
            if id.counter >= first {
                rename(id);
            }
        };
        let rename_target = |Target { container, place }: &mut Target| {
            rename(container);
            if let Place::Element(id) | Place::After(Some(id)) = place {
                rename(id);
            }
        };
        for Op { id, target, preds, .. } in &mut self.ops {
            preds.iter_mut().chain([id]).for_each(rename);
            rename_target(target);
        }
        for (_, role) in &mut self.note.roles {
            match role {
                Role::Put(target) | Role::Move { to: target, .. } => rename_target(target),
                Role::Copy(values) => values.iter_mut().for_each(rename),
                Role::Increment { counter: id, .. } | Role::Shows(id) => rename(id),
                Role::Follows(_) | Role::Identity(_) | Role::Loses => {}
            }
        }
        self.scratch.iter_mut().chain([&mut self.first]).for_each(rename);
    }
}
