//! The operations of a change and their [note](super::note), while a writer collects them.

use std::collections::BTreeSet;

use super::encode::Operations;
use super::identity::Digest;
use super::note::{Note, Role};
use super::op::{Action, Author, Id, Op, Place, Target};
use super::retries::Receipt;
use super::view::Origin;
use crate::documents::lineage::ReplayRecord;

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
    pub(super) fn overwriting(mut self, mut overwritten: BTreeSet<Id>) -> Self {
        self.has_effect |= !overwritten.is_empty();
        let overwriting = self.ops.iter().filter(|op| !matches!(op.action, Action::Increment(_)));
        let preds: BTreeSet<Id> = overwriting.flat_map(|op| &op.preds).copied().collect();
        self.note.ignores_preds = !preds.is_subset(&overwritten);
        overwritten.retain(|id| self.note.ignores_preds || !preds.contains(id));
        self.note.overwrites = overwritten.into_iter().collect();
        self.note.roles.sort_by_key(|(index, _)| *index);
        self
    }

    /// The same operations by another author.
    pub(super) fn by(&self, author: Author) -> Self {
        let renaming = Renaming { from: self.first.counter, author };
        let mut written = Self { ops: self.ops.clone(), ..self.without_ops(renaming) };
        for Op { id, target, preds, .. } in &mut written.ops {
            preds.iter_mut().chain([id]).for_each(|id| renaming.id(id));
            renaming.target(target);
        }
        written
    }

    /// Like encoding the result of [`Written::by`] and [`Written::with_note`], without a copy of the operations.
    pub(super) fn encode_by(&self, author: Author, recreates: bool, receipt: Option<Receipt>) -> Operations {
        let Self { note, scratch, .. } = self.without_ops(Renaming { from: self.first.counter, author });
        let closing = Note { recreates, receipt, ..note }.ops(Id { author, ..self.next() }, scratch);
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

    fn without_ops(&self, renaming: Renaming) -> Self {
        let mut written = Self { ops: Vec::new(), note: self.note.clone(), scratch: self.scratch.clone(), ..*self };
        for (_, role) in &mut written.note.roles {
            match role {
                Role::Put(target) | Role::Move { to: target, .. } => renaming.target(target),
                Role::Copy(values) => values.iter_mut().for_each(|id| renaming.id(id)),
                Role::Increment { counter: id, .. } | Role::Shows(id) => renaming.id(id),
                Role::Follows(_) | Role::Identity(_) | Role::Loses => {}
            }
        }
        written.scratch.iter_mut().chain([&mut written.first]).for_each(|id| renaming.id(id));
        written
    }
}

/// Gives the ids from a counter on another author.
#[derive(Clone, Copy)]
struct Renaming {
    from: u32,
    author: Author,
}

impl Renaming {
    const fn id(self, id: &mut Id) {
        if id.counter >= self.from {
            id.author = self.author;
        }
    }

    const fn target(self, Target { container, place }: &mut Target) {
        self.id(container);
        if let Place::Element(id) | Place::After(Some(id)) = place {
            self.id(id);
        }
    }
}
