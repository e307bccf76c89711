//! Turns a request into operations: "What a request writes" in `docs/merging.md`.
//!
//! A `Register` is the document, a field or an element, with all its concurrent values. Each value is a `Node`. Reads
//! show the first value, the *winner*, and list the *losers* as conflicts. The field `sets` holds the ids of the
//! operations that set a register or value.
//!
//! For example, adding `{"x": 1}` at `/a` records a `Set` of `a`, a `Set` of `x` within it, and a `Touch` of the
//! document. To *dismiss* a loser is to overwrite only that value, which resolves its conflict.
//!
//! A register's `lost` values appear in conflicts but cannot win, such as a removed object with a concurrent edit
//! inside. The model ignores a *void* operation. *Duplicates* are concurrent insertions that count as one element,
//! because they have the same `Source`. Where the specification allows two outcomes, `choices.either()` picks one, and
//! a later run of the model tries the other.

use knot_engine::documents::Edit;
use serde_json::{Map, Value, json};

use super::choices::Choices;
use super::matching::{fits, view};
use super::operations::{Action, Id, Key, Operation, Operations, Position, Source, Writes};
use super::state::{Content, Node, Register};

/// Records the operations of write number `write`, whose author has `seen` some earlier writes.
pub(super) struct Writer<'a> {
    pub(super) operations: &'a mut Operations,
    pub(super) choices: &'a mut Choices,
    pub(super) write: usize,
    pub(super) seen: Writes,
}

/// Records a valid edit of the document `root`, which reads as `before`.
pub(super) fn record(
    operations: &mut Operations,
    choices: &mut Choices,
    write: usize,
    seen: Writes,
    root: &Register,
    before: Option<&Value>,
    edit: &Edit,
) -> Result<(), String> {
    let mut writer = Writer { operations, choices, write, seen };

    // An edit of an absent document first creates an empty one.
    let value = before.cloned().unwrap_or_else(|| json!({}));
    let created;
    let root = if before.is_none() && *edit != Edit::Delete {
        writer.set(root, &value);
        created = writer.view(&value)?;
        &created
    } else {
        root
    };

    let first = writer.operations.len();
    match edit {
        Edit::Delete => writer.remove(root),
        Edit::Put(new) => writer.differ(root, &value, new, None),
        Edit::MergePatch(patch) => {
            let mut new = value.clone();
            json_patch::merge(&mut new, patch);
            writer.differ(root, &value, &new, Some(patch));
        }
        Edit::Increment { pointer, by } => writer.increment(root, pointer, *by).ok_or("an invalid increment")?,
        Edit::JsonPatch(steps) => writer.record_json_patch(root, &value, steps)?,
    }

    writer.drop_equal_losers(root, &value, first);
    if writer.operations.len() > first && *edit != Edit::Delete {
        writer.push(&Register::empty(&root.values[0].sets, Key::Whole), Action::Touch, Vec::new());
    }
    Ok(())
}

impl Writer<'_> {
    /// The tree that includes this write's operations so far.
    fn view(&mut self, value: &Value) -> Result<Register, String> {
        view(self.operations, self.choices, self.seen | 1 << self.write, Some(value))
    }

    fn increment(&mut self, root: &Register, pointer: &str, by: i64) -> Option<()> {
        let register = find(root, pointer)?;
        let number = match register.values.first() {
            Some(winner) => winner.sets.clone(),
            None => vec![self.push(&register, Action::Begin, Vec::new())],
        };
        self.push(&Register::empty(&number, Key::Whole), Action::Increment(by), Vec::new());
        Some(())
    }

    /// An edit inside a value drops the losers that read exactly like it. `first` is the edit's first operation.
    /// Returns whether the edit wrote inside `register`.
    fn drop_equal_losers(&mut self, register: &Register, value: &Value, first: Id) -> bool {
        let Some(winner) = register.values.first().filter(|node| !matches!(node.content, Content::Scalar(_))) else {
            return false;
        };
        let mut is_edited = (first..self.operations.len()).any(|id| self.operations[id].within == winner.sets);
        for (index, child) in winner.registers.iter().enumerate() {
            let Some(value) = child_value(child, index, value) else { continue };
            let is_within_child =
                |id: Id| child.values.first().is_some_and(|node| self.operations[id].within == node.sets);
            is_edited |= (first..self.operations.len()).any(is_within_child);
            is_edited |= self.drop_equal_losers(child, value, first);
        }
        if is_edited {
            self.dismiss_losers(register, |operations, loser| fits(operations, loser, value));
        }
        is_edited
    }

    /// Records all steps of a JSON Patch as one write.
    fn record_json_patch(&mut self, root: &Register, before: &Value, steps: &Value) -> Result<(), String> {
        let steps = || steps.as_array().into_iter().flatten().filter(|step| step["op"] != "test");
        let mut value = before.clone();
        let mut known = Some(root.clone());

        // A patch that writes the whole document sets the fields of its result.
        if steps().any(|step| step["path"] == "") {
            for step in steps() {
                apply(&mut value, step)?;
            }
            self.assign(root, Some(before), &value);
            return Ok(());
        }

        let first = self.operations.len();
        let order_before = self.operations.order.clone();
        for step in steps() {
            // Only the first step can use the given tree. Later steps must see the earlier ones.
            let root = match known.take() {
                Some(root) => root,
                None => self.view(&value)?,
            };
            self.record_patch_step(&root, &mut value, step)?;
        }
        self.void_overwritten(first);

        // No replica sees the states between the steps, so forget the orders of elements that those have fixed.
        if steps().count() > 1 {
            let root = self.view(&value)?;
            self.operations.order = order_before;
            self.keep_final_state(&root.values[0], &value, first);
        }
        Ok(())
    }

    /// Voids the operations of a patch inside values that the same patch overwrites. `first` is its first operation.
    fn void_overwritten(&mut self, first: Id) {
        let own = first..self.operations.len();
        let gone: Vec<Id> = own.clone().flat_map(|id| self.operations[id].overwrites.clone()).collect();
        for id in own {
            let is_gone = |set: Id| self.operations.ancestors(set).any(|ancestor| gone.contains(&ancestor));
            if self.operations[id].within.iter().all(|set| is_gone(*set)) {
                self.operations.void.insert(id);
            }
        }
    }

    /// A patch is one write, so only the final state of its new values and the final order of elements count.
    fn keep_final_state(&mut self, node: &Node, value: &Value, first: Id) {
        let is_set_by_patch = node.sets[0] >= first;
        if is_set_by_patch {
            self.operations.amend(node.sets[0], value);
            return self.fill(node.sets[0], value);
        }
        if node.content == Content::Array {
            self.operations.fix_order(&positions(node));
        }
        for (index, child) in node.registers.iter().enumerate() {
            if let (Some(winner), Some(value)) = (child.values.first(), child_value(child, index, value)) {
                self.keep_final_state(winner, value, first);
            }
        }
    }

    /// Records one operation of a JSON Patch and applies it to `value`.
    fn record_patch_step(&mut self, root: &Register, value: &mut Value, step: &Value) -> Result<(), String> {
        let invalid = || format!("an invalid operation: {step}");
        let path = step["path"].as_str().unwrap_or_default();
        let from = step["from"].as_str().unwrap_or_default();
        let source = value.pointer(from).cloned().unwrap_or_default();

        let done = match step["op"].as_str().unwrap_or_default() {
            "add" => self.add(root, value, path, &step["value"], None),
            "copy" => self.add(root, value, path, &source, None),
            "replace" => find(root, path).map(|register| self.assign(&register, value.pointer(path), &step["value"])),
            "remove" => find(root, path).map(|register| self.remove(&register)),
            // Only `move` remains.
            _ if from == path => Some(()),
            _ => match (array_of(root, from), array_of(root, path)) {
                (Some((array, at)), Some((target, to))) if array.sets == target.sets => self.reorder(array, at, to),
                _ => {
                    // Unless it stays within one array, a move is a removal and an addition.
                    let moved = winner_at(root, from).ok_or_else(invalid)?.sets[0];
                    // No other replica can move a value that this patch has added.
                    let moved = (self.operations[moved].write != self.write).then(|| {
                        Source::Moved(
                            self.operations.path(moved).cloned().collect(),
                            self.operations.value(moved).cloned(),
                        )
                    });
                    let mut rest = value.clone();
                    self.record_patch_step(root, &mut rest, &json!({"op": "remove", "path": from}))?;
                    let root = self.view(&rest)?;
                    self.add(&root, &rest, path, &source, moved)
                }
            },
        };

        done.ok_or_else(invalid)?;
        apply(value, step)
    }

    /// Records the `add` of a JSON Patch, which inserts an element or sets a field. `None` if the path is invalid.
    fn add(
        &mut self,
        root: &Register,
        document: &Value,
        path: &str,
        new: &Value,
        source: Option<Source>,
    ) -> Option<()> {
        let Some((array, at)) = array_of(root, path) else {
            return find(root, path).map(|register| self.assign(&register, document.pointer(path), new));
        };
        let mut order = positions(array);
        order.insert(at.min(order.len()), self.insert(array, new, source).1);
        self.operations.fix_order(&order);
        Some(())
    }

    /// Records a new element. The caller fixes the order of its position among the others.
    pub(super) fn insert(&mut self, array: &Node, value: &Value, source: Option<Source>) -> (Key, Position) {
        let id = self.operations.len();
        let duplicates = source.as_ref().map(|source| self.duplicates(array, source)).unwrap_or_default();
        let key = Key::Inserted(id);
        let insertion = self.operation(&Register::empty(&array.sets, key.clone()), Action::Set(value.clone()));
        self.create(Operation { position: Some(Position::Of(id)), source, duplicates, ..insertion }, value);

        // Inserting a removed element again resolves its conflict.
        let removed = array.registers.iter().filter(|element| !element.is_shown());
        for (element, node) in removed.flat_map(|element| element.lost.iter().map(move |node| (element, node))) {
            if fits(self.operations, node, value) {
                self.push(element, Action::Dismiss, node.sets.clone());
            }
        }
        (key, Position::Of(id))
    }

    fn reorder(&mut self, array: &Node, from: usize, to: usize) -> Option<()> {
        let element = array.shown().nth(from)?;
        let mut order = positions(array);
        order.remove(from);
        let to = to.min(order.len());
        if to != from {
            order.insert(to, self.relocate(element));
            self.operations.fix_order(&order);
        }
        Some(())
    }

    /// Sets a register as a JSON Patch does.
    fn assign(&mut self, register: &Register, old: Option<&Value>, new: &Value) {
        if register.key != Key::Whole {
            return if old == Some(new) { self.keep(register, new) } else { self.set(register, new) };
        }

        // The document itself is never replaced: set the given fields, and remove all others.
        let root = &register.values[0];
        let none = Map::new();
        let fields = new.as_object().unwrap_or(&none);
        for (name, new) in fields {
            self.assign(&field(root, name), old.and_then(|old| old.get(name)), new);
        }

        let is_named = |register: &&Register| matches!(&register.key, Key::Field(name) if fields.contains_key(name));
        for omitted in root.registers.iter().filter(|register| !is_named(register)) {
            self.remove(omitted);
        }
    }

    pub(super) fn set(&mut self, register: &Register, value: &Value) {
        let operation = self.operation(register, Action::Set(value.clone()));
        self.create(Operation { overwrites: register.sets.clone(), ..operation }, value);
    }

    /// Records an operation that sets `value`, and one for everything inside it.
    fn create(&mut self, operation: Operation, value: &Value) {
        let id = self.operations.push(operation);
        self.fill(id, value);
    }

    /// Records an operation for each field or element of `value`, within the operation `set`.
    fn fill(&mut self, set: Id, value: &Value) {
        let within = [set];
        for (name, value) in value.as_object().into_iter().flatten() {
            self.set(&Register::empty(&within, Key::Field(name.clone())), value);
        }

        let elements = value.as_array().map(Vec::as_slice).unwrap_or_default();
        for (index, value) in elements.iter().enumerate() {
            let operation = self.operation(&Register::empty(&within, Key::Initial(index)), Action::Set(value.clone()));
            self.create(Operation { position: Some(Position::Initial(index)), ..operation }, value);
        }
        self.operations.fix_order(&(0..elements.len()).map(Position::Initial).collect::<Vec<_>>());
    }

    /// Removing a missing field only resolves its conflict.
    pub(super) fn remove(&mut self, register: &Register) {
        if register.is_shown() {
            self.push(register, Action::Remove, [&register.sets[..], &register.moves].concat());
        } else {
            self.dismiss(register);
        }
    }

    /// Records a move of `element`, and returns its new position.
    pub(super) fn relocate(&mut self, element: &Register) -> Position {
        let position = Position::Of(self.operations.len());
        self.operations.push(Operation { position: Some(position), ..self.operation(element, Action::Move) });
        position
    }

    /// Sets a register to its present value, which resolves all conflicts in it. Whether that also replaces the winner
    /// is not specified.
    pub(super) fn keep(&mut self, register: &Register, value: &Value) {
        if !has_conflict(register) {
            return;
        }
        if !self.choices.either() {
            return self.set(register, value);
        }

        // A conflict of equal values is not listed, so it may stay.
        let mut nodes = register.values.iter().chain(&register.lost);
        let is_unlisted =
            nodes.all(|node| fits(self.operations, node, value) && !node.registers.iter().any(has_conflict));
        if is_unlisted && self.choices.either() {
            return;
        }
        self.dismiss(register);
        for (index, child) in register.values[0].registers.iter().enumerate() {
            match child_value(child, index, value) {
                Some(value) => self.keep(child, value),
                None => self.dismiss(child),
            }
        }
    }

    /// Resolves only the register's own conflict. One of equal values is not listed, so it may stay.
    pub(super) fn keep_winner(&mut self, register: &Register, value: &Value) {
        let mut losers = register.values.iter().skip(1).chain(&register.lost).peekable();
        let is_unlisted = losers.peek().is_some() && losers.all(|node| fits(self.operations, node, value));
        if !(is_unlisted && self.choices.either()) {
            self.dismiss(register);
        }
    }

    /// Resolves the conflict of this register in favour of what it shows.
    pub(super) fn dismiss(&mut self, register: &Register) {
        if register.values.len() > 1 || !register.lost.is_empty() {
            let is_loser = |set: &Id| register.values.first().is_none_or(|winner| !winner.sets.contains(set));
            self.push(register, Action::Dismiss, register.sets.iter().copied().filter(is_loser).collect());
        }
    }

    /// Drops some losers. The specification does not say whether removed and replaced values count.
    pub(super) fn dismiss_losers(&mut self, register: &Register, applies: impl Fn(&Operations, &Node) -> bool) {
        for (at, loser) in register.values.iter().chain(&register.lost).enumerate().skip(1) {
            if applies(self.operations, loser) && (at < register.values.len() || self.choices.either()) {
                self.push(register, Action::Dismiss, loser.sets.clone());
            }
        }
    }

    pub(super) fn push(&mut self, register: &Register, action: Action, overwrites: Vec<Id>) -> Id {
        self.operations.push(Operation { overwrites, ..self.operation(register, action) })
    }

    pub(super) fn operation(&self, register: &Register, action: Action) -> Operation {
        Operation {
            write: self.write,
            seen: self.seen,
            within: register.within.clone(),
            key: register.key.clone(),
            action,
            overwrites: Vec::new(),
            position: None,
            source: None,
            duplicates: Vec::new(),
        }
    }
}

/// The register of a field, which is empty if `object` never had the field.
pub(super) fn field(object: &Node, name: &str) -> Register {
    object.field(name).cloned().unwrap_or_else(|| Register::empty(&object.sets, Key::Field(name.to_owned())))
}

/// What the `index`th register of a value reads as.
fn child_value<'a>(child: &Register, index: usize, value: &'a Value) -> Option<&'a Value> {
    if let Key::Field(name) = &child.key { value.get(name) } else { value.get(index) }
}

fn apply(value: &mut Value, step: &Value) -> Result<(), String> {
    let step = serde_json::from_value(step.clone()).map_err(|why| why.to_string())?;
    json_patch::patch_unsafe(value, &[step]).map_err(|why| why.to_string())
}

fn has_conflict(register: &Register) -> bool {
    register.values.len() > 1
        || !register.lost.is_empty()
        || register.values.iter().flat_map(|node| &node.registers).any(has_conflict)
}

fn positions(array: &Node) -> Vec<Position> {
    array.shown().map(|element| element.position).collect()
}

/// The register at an RFC 6901 pointer, which may be a missing field.
fn find(root: &Register, pointer: &str) -> Option<Register> {
    let Some((parent, token)) = pointer.rsplit_once('/') else { return Some(root.clone()) };
    let parent = winner_at(root, parent)?;
    if parent.content == Content::Object {
        Some(field(parent, &unescape(token)))
    } else {
        child(parent, token).cloned()
    }
}

/// The array and the index that a pointer ends in. `-` is beyond every index.
fn array_of<'a>(root: &'a Register, pointer: &str) -> Option<(&'a Node, usize)> {
    let (parent, token) = pointer.rsplit_once('/')?;
    let array = winner_at(root, parent).filter(|node| node.content == Content::Array)?;
    Some((array, token.parse().unwrap_or(usize::MAX)))
}

fn winner_at<'a>(root: &'a Register, pointer: &str) -> Option<&'a Node> {
    pointer.split('/').skip(1).try_fold(root.values.first()?, |node, token| child(node, token)?.values.first())
}

fn child<'a>(node: &'a Node, token: &str) -> Option<&'a Register> {
    if node.content == Content::Array { node.shown().nth(token.parse().ok()?) } else { node.field(&unescape(token)) }
}

fn unescape(token: &str) -> String {
    token.replace("~1", "/").replace("~0", "~")
}
