//! Evaluates a set of writes to a tree that holds every concurrent value.
//!
//! A value is *dead* once a write that saw it has set or removed its register. Those writes are its *overwriters*. An
//! edit inside a dead value is *lost* if no overwriter saw it, and the value then appears in a conflict.
//!
//! For example, write 0 sets `a` to `{}`. Write 1 removes `a`, while write 2 concurrently sets `a.x`. The object is
//! dead, and its overwriter, write 1, did not see write 2. The register `a` therefore has no `values`, and the object
//! in `lost`.
//!
//! Here a `set` is the id of an operation that sets a value, and *duplicates* are concurrent insertions that count as
//! one element. Where `docs/merging.md` allows several outcomes, [`Choices`] picks one; the model tries the others if a
//! read disagrees.
//!
//! Concurrent values can *merge* into one, as two objects in one field do. An edit of the result is `within` all of
//! them, but belongs to only one, its *home*. An *implicit counter* is one that an increment has begun in a missing
//! field, with `Action::Begin`.

use std::collections::{BTreeMap, BTreeSet};

use serde_json::Value;

use super::choices::Choices;
use super::operations::{Action, Id, Key, Operations, Position, Writes};

/// A multi-value register: the document, a field or an element, with all its concurrent values.
#[derive(Clone, Debug)]
pub(super) struct Register {
    /// The operations that set the enclosing value.
    pub(super) within: Vec<Id>,
    pub(super) key: Key,
    /// All operations that ever set it.
    pub(super) sets: Vec<Id>,
    /// All operations that ever moved it, if it is an element.
    pub(super) moves: Vec<Id>,
    /// The live values. A read may show any of them as the winner.
    pub(super) values: Vec<Node>,
    /// Values that cannot win: dead ones with lost edits, and integers beside a counter that began in a missing field.
    pub(super) lost: Vec<Node>,
    /// An element may be shown at any of these.
    pub(super) positions: Vec<Position>,
    /// Where it is shown: its only position, or else a `Position::Winner` that stands for the unknown choice.
    pub(super) position: Position,
}

/// A value, merged from one or more operations that set it.
#[derive(Clone, Debug)]
pub(super) struct Node {
    pub(super) sets: Vec<Id>,
    pub(super) content: Content,
    /// Its fields or elements, including removed ones.
    pub(super) registers: Vec<Register>,
    /// Whether the overwriters of an enclosing value saw all of it.
    pub(super) is_overwritten: bool,
}

#[derive(Clone, Debug, PartialEq)]
pub(super) enum Content {
    Scalar(Value),
    Object,
    Array,
}

impl Register {
    pub(super) fn empty(within: &[Id], key: Key) -> Self {
        Self {
            within: within.to_vec(),
            key,
            sets: Vec::new(),
            moves: Vec::new(),
            values: Vec::new(),
            lost: Vec::new(),
            positions: Vec::new(),
            position: Position::Initial(0),
        }
    }

    pub(super) fn is_shown(&self) -> bool {
        !self.values.is_empty()
    }
}

impl Node {
    pub(super) fn field(&self, name: &str) -> Option<&Register> {
        self.registers.iter().find(|register| matches!(&register.key, Key::Field(key) if key == name))
    }

    pub(super) fn shown(&self) -> impl Iterator<Item = &Register> {
        self.registers.iter().filter(|register| register.is_shown())
    }
}

/// The tree that the writes in `seen` produce.
pub(super) fn evaluate(operations: &mut Operations, choices: &mut Choices, seen: Writes) -> Register {
    let count = operations.len();
    let mut roots = Vec::new();
    let mut inside = vec![Vec::new(); count];
    let mut overwriters = vec![Vec::new(); count];
    // An operation is void if a later step of its own JSON Patch has made it irrelevant.
    let is_seen = |id: Id| seen >> operations[id].write & 1 == 1;
    for id in (0..count).filter(|id| is_seen(*id) && !operations.void.contains(id)) {
        let operation = &operations[id];
        for parent in &operation.within {
            inside[*parent].push(id);
        }
        for earlier in &operation.overwrites {
            overwriters[*earlier].push(id);
        }
        if operation.within.is_empty() && operations.value(id).is_some() {
            roots.push(id);
        }
    }

    Evaluator { operations, choices, inside, overwriters }.document(roots)
}

/// Builds the tree from the operations of one set of writes.
struct Evaluator<'a> {
    operations: &'a mut Operations,
    choices: &'a mut Choices,
    /// For each operation, the operations directly within its value.
    inside: Vec<Vec<Id>>,
    /// For each operation, the operations that overwrite it.
    overwriters: Vec<Vec<Id>>,
}

impl Evaluator<'_> {
    /// Builds the top register from `sets`, each of which has created the document.
    ///
    /// A deleted document with lost edits is revived, unless a document that is shown was created after its delete.
    fn document(&mut self, sets: Vec<Id>) -> Register {
        let (live, dead): (Vec<Id>, Vec<Id>) = sets.iter().partition(|set| self.overwriters[**set].is_empty());
        let candidates = [live, self.with_lost_edits(&dead, &[], |_| true)].concat();
        let is_newest = |set: &&Id| !candidates.iter().any(|other| self.overwriters[**set].contains(other));
        let (mut shown, replaced_with_edits): (Vec<Id>, Vec<Id>) = candidates.iter().partition(is_newest);
        if shown.iter().any(|set| dead.contains(set)) {
            self.revive_concurrent_creations(&mut shown, &dead);
        }
        let mut document = Register { sets, ..Register::empty(&[], Key::Whole) };
        if shown.is_empty() {
            return document;
        }

        // The lost edits of a replaced document appear as conflicts in the fields of the shown one.
        let mut root = self.node(shown.clone(), &[]);
        for set in dead.into_iter().filter(|set| !shown.contains(set)) {
            for old in self.edited_fields(set, &shown, replaced_with_edits.contains(&set)) {
                let at = root.registers.iter().position(|register| register.key == old.key).unwrap_or_else(|| {
                    root.registers.push(Register::empty(&root.sets, old.key));
                    root.registers.len() - 1
                });
                // A write to the field resolves its conflict. It does not concern the old document's other values.
                root.registers[at].sets.extend(old.lost.iter().flat_map(|node| &node.sets));
                root.registers[at].lost.extend(old.lost);
            }
        }
        document.values.push(root);
        document
    }

    /// The fields of a replaced document, with the values that hold lost edits.
    fn edited_fields(&mut self, document: Id, shown: &[Id], has_lost_edits: bool) -> Vec<Register> {
        // Whether an edit that only a delete or a deleted document saw is still a conflict is not specified.
        // So three sets of overwriters are allowed: the shown documents, all documents, or those and the deletes.
        let all = self.overwriters[document].clone();
        let shown_documents: Vec<Id> = all.iter().copied().filter(|id| shown.contains(id)).collect();
        let documents: Vec<Id> = all.iter().copied().filter(|id| self.operations.value(*id).is_some()).collect();
        let mut options = vec![shown_documents, documents, all];
        options.retain(|overwriters| !overwriters.is_empty());

        // Options that lose equally many edits count as one.
        let count_lost = |overwriters: &mut Vec<Id>| {
            self.inside[document].iter().map(|id| self.unseen(*id, overwriters, adds_data).len()).sum::<usize>()
        };
        options.dedup_by_key(count_lost);
        if options.len() == 1 && !has_lost_edits {
            return Vec::new();
        }

        let overwriters = options.swap_remove(self.choices.index(options.len()));
        let mut fields = self.node(vec![document], &overwriters).registers;
        // No value of a replaced document can win. Each is lost, unless the overwriters saw all of it.
        for field in &mut fields {
            let live: BTreeSet<Id> = std::mem::take(&mut field.values).into_iter().flat_map(|node| node.sets).collect();
            let copies = live.into_iter().map(|set| self.node(vec![set], &overwriters));
            field.lost.extend(copies.filter(|node| !node.is_overwritten));
        }
        fields
    }

    /// Builds the value that `sets` set together.
    /// `outer` holds the overwriters of the enclosing values, so it is empty outside of dead values.
    fn node(&mut self, sets: Vec<Id>, outer: &[Id]) -> Node {
        let inside: BTreeSet<Id> = sets.iter().flat_map(|set| &self.inside[*set]).copied().collect();
        let mut by_key = BTreeMap::<Key, Vec<Id>>::new();
        let mut increments = None;
        let mut moved_elsewhere = BTreeSet::new();
        for id in inside {
            if self.operations[id].action == Action::Touch {
                continue;
            }
            if !self.is_under(id, &sets) {
                if self.operations[id].action == Action::Move {
                    moved_elsewhere.insert(self.operations[id].key.clone());
                }
                continue;
            }
            if let Action::Increment(by) = self.operations[id].action {
                increments = Some(increments.unwrap_or(0_i64).wrapping_add(by));
            } else {
                by_key.entry(self.operations[id].key.clone()).or_default().push(id);
            }
        }
        self.unite_duplicates(&mut by_key);

        let start = sets.iter().find_map(|set| self.operations.value(*set));
        let content = match (start, increments) {
            (Some(Value::Object(_)), _) => Content::Object,
            (Some(Value::Array(_)), _) => Content::Array,
            (Some(scalar), None) => Content::Scalar(scalar.clone()),
            // A counter. An implicit one has no start, and counts from 0.
            _ => {
                Content::Scalar(start.and_then(Value::as_i64).unwrap_or(0).wrapping_add(increments.unwrap_or(0)).into())
            }
        };

        let mut registers = Vec::new();
        for (key, ids) in by_key {
            let mut register = self.register(Register::empty(&sets, key), &ids, outer);
            // A move that belongs to a replaced value is gone with it, but has ended the moves that it saw.
            if moved_elsewhere.contains(&register.key) && !register.moves.is_empty() {
                register.position = self.unknown_position(&ids);
                register.positions = vec![register.position];
            }
            registers.push(register);
        }
        let is_overwritten = !outer.is_empty() && sets.iter().all(|set| self.unseen(*set, outer, adds_data).is_empty());
        Node { sets, content, registers, is_overwritten }
    }

    /// Duplicates are one element where both insertions have arrived. Of duplicates that follow each other, the latest
    /// counts.
    fn unite_duplicates(&self, by_key: &mut BTreeMap<Key, Vec<Id>>) {
        let all: Vec<Id> = by_key.values().flatten().copied().collect();
        for id in &all {
            let duplicates = || self.operations[*id].duplicates.iter().filter(|duplicate| all.contains(duplicate));
            for duplicate in
                duplicates().filter(|duplicate| !duplicates().any(|later| self.operations.saw(*later, **duplicate)))
            {
                let key_of = |id: &Id| by_key.iter().find(|(_, ids)| ids.contains(id)).map(|(key, _)| key.clone());
                let (Some(one), Some(other)) = (key_of(id), key_of(duplicate)) else { continue };
                let mut ids = by_key.remove((&one).min(&other)).unwrap_or_default();
                let united = by_key.entry(one.max(other)).or_default();
                united.append(&mut ids);
                united.sort_unstable();
            }
        }
    }

    /// Fills an empty `register` from the operations `ids` on it.
    fn register(&mut self, mut register: Register, ids: &[Id], outer: &[Id]) -> Register {
        for id in ids {
            match self.operations[*id].action {
                Action::Set(_) | Action::Begin => register.sets.push(*id),
                Action::Move => register.moves.push(*id),
                Action::Increment(_) | Action::Remove | Action::Dismiss | Action::Touch => {}
            }
        }

        let (live, dead): (Vec<Id>, Vec<Id>) = register.sets.iter().partition(|set| self.overwriters[**set].is_empty());
        let groups = self.join_implicit_counter(self.merge(&live));
        register.values = groups.into_iter().map(|group| self.node(group, outer)).collect();

        // A plain integer loses to a counter that began in a missing field.
        if register.values.iter().flat_map(|node| &node.sets).any(|set| self.operations[*set].action == Action::Begin) {
            let is_plain = |node: &Node| {
                matches!(&node.content, Content::Scalar(set) if set.is_i64()) && !self.is_counter(&node.sets)
            };
            (register.lost, register.values) = register.values.into_iter().partition(is_plain);
        }

        for set in dead {
            if !self.with_lost_edits(&[set], outer, adds_data).is_empty() {
                let overwriters = self.overwriters_of(&[set], outer);
                register.lost.push(self.node(vec![set], &overwriters));
            }
        }
        self.locate(&mut register, ids);
        register
    }

    /// An element is at one of its latest moves, or else where it was inserted. A removal may cancel the moves it saw.
    fn locate(&mut self, register: &mut Register, ids: &[Id]) {
        let live_moves: Vec<Id> =
            register.moves.iter().copied().filter(|id| self.overwriters[*id].is_empty()).collect();
        let mut latest = ids.to_vec();
        latest.retain(|id| !live_moves.iter().any(|later| self.supersedes(*later, *id)));
        let positions: BTreeSet<Position> = latest.iter().filter_map(|id| self.operations[*id].position).collect();
        register.positions = positions.into_iter().collect();

        let winner = self.unknown_position(ids);
        // No order is promised for an element that survives only because it was inserted twice.
        let insertions = || register.sets.iter().filter(|set| self.operations[**set].position.is_some());
        if insertions().count() > 1 && insertions().any(|set| !self.overwriters[*set].is_empty()) {
            register.positions = vec![winner];
        }
        register.position = match register.positions[..] {
            [only] => only,
            _ => winner,
        };
    }

    /// Whether the move `later` ends the position that `earlier` gave to the same element.
    ///
    /// A move supersedes every insertion, and the moves that its author saw in the array that it read. The author may
    /// also hold moves that belong to a deleted creation. If that creation is revived, they count as concurrent, as its
    /// values do.
    fn supersedes(&mut self, later: Id, earlier: Id) -> bool {
        if self.operations[earlier].action != Action::Move {
            return true;
        }
        let array = self.operations[later].within.clone();
        self.operations.saw(later, earlier) && self.is_under(earlier, &array)
    }

    /// Stands for the position that the engine chooses for an element with these operations.
    fn unknown_position(&self, ids: &[Id]) -> Position {
        let writes = ids.iter().fold(0, |writes, id| writes | 1 << self.operations[*id].write);
        Position::Winner(ids[ids.len() - 1], writes)
    }

    /// Groups the values of one register that read as one.
    fn merge(&self, sets: &[Id]) -> Vec<Vec<Id>> {
        let mut groups: Vec<Vec<Id>> = Vec::new();
        for set in sets {
            match groups.iter_mut().find(|group| group.iter().all(|other| self.merges(*set, *other))) {
                Some(group) => group.push(*set),
                None => groups.push(vec![*set]),
            }
        }
        groups
    }

    /// A counter that began in a missing field adds to one other counter, or to 0.
    fn join_implicit_counter(&mut self, mut groups: Vec<Vec<Id>>) -> Vec<Vec<Id>> {
        let Some(begun) = groups.iter().position(|group| self.operations[group[0]].action == Action::Begin) else {
            return groups;
        };
        let adds = |at: &usize| {
            let is_zero = self.operations.value(groups[*at][0]).is_some_and(|start| *start == 0);
            *at != begun && (is_zero || self.is_counter(&groups[*at]))
        };
        let others: Vec<usize> = (0..groups.len()).filter(adds).collect();
        if let Some(other) = self.choices.pick(&others) {
            let sets = groups[begun].clone();
            groups[other].extend(sets);
            groups.remove(begun);
        }
        groups
    }

    /// Concurrent values merge if they are equal, or if both are objects and not array elements.
    fn merges(&self, one: Id, other: Id) -> bool {
        let is_object = |id: Id| self.operations.value(id).is_some_and(Value::is_object);
        let is_field = matches!(self.operations[one].key, Key::Field(_) | Key::Whole);
        let is_equal = self.operations[one].action == self.operations[other].action;
        self.are_concurrent(one, other) && (is_equal || is_field && is_object(one) && is_object(other))
    }

    fn are_concurrent(&self, one: Id, other: Id) -> bool {
        !self.overwriters[one].contains(&other) && !self.overwriters[other].contains(&one)
    }

    /// An increment of equal numbers makes only its home a counter, once a write has parted them.
    fn is_counter(&mut self, sets: &[Id]) -> bool {
        let mut increments: Vec<Id> = sets.iter().flat_map(|set| &self.inside[*set]).copied().collect();
        increments.retain(|id| matches!(self.operations[*id].action, Action::Increment(_)));
        increments.into_iter().any(|id| self.is_under(id, sets))
    }

    /// Adds any of the `dead` documents that merge with a revived `group`. The laws allow them to return too, although
    /// the reviving edit had not seen them.
    fn revive_concurrent_creations(&mut self, group: &mut Vec<Id>, dead: &[Id]) {
        for set in dead {
            let merges_with_group = !group.contains(set) && self.merge(&[&group[..], &[*set]].concat()).len() == 1;
            if merges_with_group && !group.is_empty() && self.choices.either() {
                group.push(*set);
            }
        }
    }

    /// The `dead` values that hold a lost edit whose action `counts`.
    fn with_lost_edits(&mut self, dead: &[Id], outer: &[Id], counts: fn(&Action) -> bool) -> Vec<Id> {
        let mut edited = dead.to_vec();
        edited.retain(|set| self.unseen(*set, outer, counts).into_iter().any(|edit| self.is_under(edit, dead)));
        edited
    }

    /// The operations at or below `id` that no overwriter of theirs or of an enclosing value saw.
    fn unseen(&self, id: Id, outer: &[Id], counts: fn(&Action) -> bool) -> Vec<Id> {
        let overwriters = self.overwriters_of(&[id], outer);
        let is_seen = overwriters.iter().any(|overwriter| self.operations.saw(*overwriter, id));
        let own = (!is_seen && counts(&self.operations[id].action)).then_some(id);
        let is_at_home = |child: &&Id| self.operations.homes.get(child).is_none_or(|home| *home == id);
        let below =
            self.inside[id].iter().filter(is_at_home).flat_map(|child| self.unseen(*child, &overwriters, counts));
        own.into_iter().chain(below).collect()
    }

    /// The overwriters of `sets`, together with the `outer` ones of their enclosing values.
    fn overwriters_of(&self, sets: &[Id], outer: &[Id]) -> Vec<Id> {
        outer.iter().chain(sets.iter().flat_map(|set| &self.overwriters[*set])).copied().collect()
    }

    /// Whether an operation lies in one of these values. If that depends on its home, this chooses and records one.
    fn is_under(&mut self, id: Id, sets: &[Id]) -> bool {
        if sets.contains(&id) {
            return true;
        }
        if let Some(home) = self.operations.homes.get(&id) {
            return self.is_under(*home, sets);
        }
        let within = self.operations[id].within.clone();
        let under: Vec<bool> = within.iter().map(|parent| self.is_under(*parent, sets)).collect();
        let depends_on_home = under.contains(&true) && under.contains(&false);
        if !depends_on_home {
            return under.contains(&true);
        }

        // Only some of the merged parents lie in `sets`, so the model must now choose the one that holds the edit.
        let home = self.choices.index(within.len());
        self.operations.homes.insert(id, within[home]);
        under[home]
    }
}

/// Losing a removal or a move is no conflict.
fn adds_data(action: &Action) -> bool {
    matches!(action, Action::Set(_) | Action::Begin | Action::Increment(_))
}
