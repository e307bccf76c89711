//! Adds, drops and retargets the roles and overwrites of a note.

use automerge::ScalarValue;
use automerge::legacy::{Op, OpId, OpType};

use crate::note::{Id, Note, Role, Target, TargetKey};
use crate::random::Random;

pub(super) struct NoteForger<'a> {
    /// The operations of the document, including those of the forged change.
    pub(super) known: &'a [(OpId, Op)],
    /// The index of the note among the operations of its change.
    pub(super) note_index: usize,
    pub(super) random: &'a mut Random,
}

impl NoteForger<'_> {
    /// Returns an altered note, unless the alterations cancel out.
    pub(super) fn forge(mut self, honest: &Note) -> Option<Note> {
        let mut note = honest.clone();
        for _ in 0..self.random.pick(&[1, 1, 2, 3]) {
            self.alter(&mut note);
        }

        // The format requires this order.
        if !self.random.one_in(20) {
            note.roles.sort_by_key(|(index, _)| *index);
        }
        (note != *honest).then_some(note)
    }

    fn alter(&mut self, note: &mut Note) {
        let has_roles = !note.roles.is_empty();
        let chosen = self.random.below(note.roles.len());
        match self.random.below(16) {
            0 => note.recreates = !note.recreates,
            1 => note.ignores_preds = !note.ignores_preds,
            2..5 => self.alter_ids(&mut note.overwrites),
            5..7 if has_roles => drop(note.roles.remove(chosen)),
            7 if has_roles => note.roles[chosen].0 = self.operation_index(),
            8..12 if has_roles => self.retarget(&mut note.roles[chosen].1),
            _ => note.roles.push((self.operation_index(), self.role())),
        }
    }

    fn alter_ids(&mut self, ids: &mut Vec<Id>) {
        let chosen = self.random.below(ids.len());
        match self.random.below(3) {
            0 if !ids.is_empty() => drop(ids.remove(chosen)),
            1 if !ids.is_empty() => ids[chosen] = self.id(is_value),
            _ => ids.push(self.id(is_value)),
        }
    }

    fn retarget(&mut self, role: &mut Role) {
        match role {
            Role::Put(target) => *target = self.target(),
            Role::Copy(values) => self.alter_ids(values),
            Role::Increment { counter, .. } => *counter = self.id(is_integer),
            Role::Move { insertions, supersedes, to } => match self.random.below(3) {
                0 => self.alter_ids(insertions),
                1 => self.alter_ids(supersedes),
                _ => *to = Target::from_op(&self.operation(|op| op.insert).1),
            },
            Role::Shows(position) => *position = self.id(|op| op.insert),
            Role::Follows(_) | Role::Identity(_) | Role::Loses => *role = self.role(),
        }
    }

    fn role(&mut self) -> Role {
        match self.random.below(8) {
            0 => Role::Put(self.target()),
            1 => Role::Copy((0..self.random.below(3)).map(|_| self.id(is_value)).collect()),
            2 => Role::Increment { counter: self.id(is_integer), by: self.random.pick(&[1, -2, i64::MAX]) },
            3 => {
                let (element, insertion) = self.operation(|op| op.insert);
                let after = self.id(|op| op.insert && op.obj == insertion.obj);
                let to = Target { key: TargetKey::After(Some(after)), ..Target::from_op(&insertion) };
                Role::Move { insertions: vec![element], supersedes: Vec::new(), to }
            }
            4 => Role::Shows(self.id(|op| op.insert)),
            5 => Role::Follows(self.random.pick(&[0, 1, u32::MAX])),
            // With only two identities, unrelated elements come to share one.
            6 => Role::Identity(self.random.pick(&[[0; 8], [1; 8]])),
            _ => Role::Loses,
        }
    }

    /// Picks an ordinary operation of the change, or rarely one of the note's own or the one after them.
    fn operation_index(&mut self) -> usize {
        if self.random.one_in(20) { self.note_index + self.random.below(3) } else { self.random.below(self.note_index) }
    }

    fn target(&mut self) -> Target {
        let (id, op) = self.operation(is_value);
        let target = Target::from_op(&op);
        if self.random.one_in(2) { target.written_by(id) } else { target }
    }

    fn id(&mut self, fits: impl Fn(&Op) -> bool) -> Id {
        self.operation(fits).0
    }

    /// Picks a known operation, which usually `fits`.
    fn operation(&mut self, fits: impl Fn(&Op) -> bool) -> (Id, Op) {
        let mut choices: Vec<_> = self.known.iter().filter(|(_, op)| fits(op)).collect();
        if choices.is_empty() || self.random.one_in(8) {
            choices = self.known.iter().collect();
        }
        let (id, op) = self.random.pick(&choices);
        (id.into(), op.clone())
    }
}

fn is_value(op: &Op) -> bool {
    matches!(op.action, OpType::Make(_) | OpType::Put(_)) && Note::from_op(op).is_none()
}

fn is_integer(op: &Op) -> bool {
    matches!(op.action, OpType::Put(ScalarValue::Int(_) | ScalarValue::Uint(_) | ScalarValue::Counter(_)))
}
