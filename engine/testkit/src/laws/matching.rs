//! Checks that a read shows the model's tree, and takes winners and the order of elements from the read.
//!
//! A `Register` is the document, a field or an element, with all its concurrent values. Each value is a `Node`. Reads
//! show the first value, the *winner*, and list the *losers* as conflicts.
//!
//! The model does not predict winners. If it has `{"a": 1|2}` and the read is `{"a": 2}`, it *adopts* 2 as the winner,
//! and then demands a conflict at `/a` that lists 1. The order of elements is adopted too, and binds all later reads.
//!
//! `Operations` holds the model's writes and the order that is fixed so far, and `seen` selects the writes that the
//! reader has. Where several winners or orders fit a read, `Choices` picks one; the caller can try each in turn.

use std::collections::{BTreeMap, BTreeSet};

use serde_json::Value;

use super::Reading;
use super::choices::Choices;
use super::operations::{Key, Operations, Position, Writes};
use super::state::{Content, Node, Register, evaluate};

/// Checks the value and the conflicts, and returns the tree as [`view`] does.
pub(super) fn read(
    operations: &mut Operations,
    choices: &mut Choices,
    seen: Writes,
    reading: &Reading,
) -> Result<Register, String> {
    let root = view(operations, choices, seen, reading.value.as_ref())?;
    let Some(value) = &reading.value else { return Ok(root) };

    let mut losers = Vec::new();
    collect_losers(&root, String::new(), &mut losers);
    check_conflicts_hold_only_losers(operations, reading, value, &losers)?;
    check_conflicts_hold_all_losers(operations, reading, value, &losers)?;
    Ok(root)
}

/// Checks that each conflict lists the current value, and then only losers of the model.
fn check_conflicts_hold_only_losers(
    operations: &Operations,
    reading: &Reading,
    value: &Value,
    losers: &[Loser<'_>],
) -> Result<(), String> {
    for conflict in &reading.conflicts {
        // A pointer to a removed field or element resolves to nothing.
        let pointer = &conflict.pointer;
        let present = value.pointer(&conflict.pointer).unwrap_or(&Value::Null);
        let here = || losers.iter().filter(|loser| loser.pointer == *pointer);
        if conflict.values.len() < 2 || conflict.values[0].value != *present || here().next().is_none() {
            return Err(format!("the conflict at {pointer} must list {present}, and then losers that the model has"));
        }

        for side in conflict.values.iter().map(|side| &side.value).filter(|side| *side != present) {
            if !here().any(|loser| loser.is_in(operations, side, Containment::Alone)) {
                let losers = here().map(|loser| sketch(loser.node)).collect::<Vec<_>>().join(", ");
                return Err(format!("{side} is no loser at {pointer}; the model has [{losers}]"));
            }
        }
    }
    Ok(())
}

/// Checks that the conflicts show every loser that was not overwritten.
fn check_conflicts_hold_all_losers(
    operations: &Operations,
    reading: &Reading,
    value: &Value,
    losers: &[Loser<'_>],
) -> Result<(), String> {
    for loser in losers.iter().filter(|loser| !loser.node.is_overwritten) {
        let conflicts = reading.conflicts.iter().filter(|conflict| conflict.pointer == loser.pointer);
        let sides = conflicts.flat_map(|conflict| &conflict.values[1..]).map(|side| &side.value);
        // A loser that reads the same as the winner need not be listed, nor a null in a removed field.
        let present = value.pointer(&loser.pointer).unwrap_or(&Value::Null);
        if !sides.chain([present]).any(|side| loser.is_in(operations, side, Containment::AmongOthers)) {
            return Err(format!("a conflict at {} must show {}", loser.pointer, sketch(loser.node)));
        }
    }
    Ok(())
}

/// A value that the conflict at `pointer` must show.
struct Loser<'a> {
    pointer: String,
    /// The way to it from a listed value, if it belongs to a conflict inside that value.
    path: Vec<&'a Key>,
    node: &'a Node,
}

/// What else a listed value may hold on the path to a loser.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Containment {
    /// Each container on the path has exactly one field or element.
    Alone,
    AmongOthers,
}

impl Loser<'_> {
    /// Whether the listed value `side` contains this loser.
    fn is_in(&self, operations: &Operations, side: &Value, containment: Containment) -> bool {
        let allows_others = containment == Containment::AmongOthers;

        // Follow the path. The model knows no indexes, so a step into an array leads to all its elements.
        let found = self.path.iter().fold(vec![side], |values, key| {
            let children = values.into_iter().map(|value| match (key, value) {
                (Key::Field(name), Value::Object(fields)) => (fields.len(), fields.get(name).into_iter().collect()),
                (Key::Initial(_) | Key::Inserted(_), Value::Array(all)) => (all.len(), all.iter().collect()),
                _ => (0, Vec::new()),
            });
            children.filter(|(count, _)| allows_others || *count == 1).flat_map(|(_, children)| children).collect()
        });
        found.into_iter().any(|value| fits(operations, self.node, value))
    }
}

/// The tree of `seen`, with winners first and elements in the order of `value`.
pub(super) fn view(
    operations: &mut Operations,
    choices: &mut Choices,
    seen: Writes,
    value: Option<&Value>,
) -> Result<Register, String> {
    let mut root = evaluate(operations, choices, seen);
    let is_shown = match value {
        Some(value) => adopt(operations, choices, &mut root, value).is_some(),
        None => !root.is_shown(),
    };
    if is_shown { Ok(root) } else { Err(format!("the model has {} (arrays unordered)", sketch_register(&root))) }
}

/// Reorders the winners and elements in `register` so that it reads as `value`. Returns `None` if it cannot.
fn adopt(operations: &mut Operations, choices: &mut Choices, register: &mut Register, value: &Value) -> Option<()> {
    // A sole object needs no test with `fits`, because `adopt_fields` compares it anyway.
    let is_sole_object = matches!(&register.values[..], [node] if node.content == Content::Object);
    let may_win = |at: &usize| is_sole_object || fits(operations, &register.values[*at], value);
    let candidates: Vec<usize> = (0..register.values.len()).filter(may_win).collect();
    let winner = choices.pick(&candidates)?;
    register.values.swap(0, winner);

    let node = &mut register.values[0];
    match node.content {
        Content::Array => adopt_elements(operations, choices, node, value),
        Content::Object => adopt_fields(operations, choices, node, value),
        Content::Scalar(_) => Some(()),
    }
}

/// Puts the shown elements of `array` in the order of `value`, before the removed ones, and adopts each.
fn adopt_elements(operations: &mut Operations, choices: &mut Choices, array: &mut Node, value: &Value) -> Option<()> {
    let values = value.as_array()?;
    let order = Arrangement::new(operations, array, values)?.choose(choices)?;

    let shown: Vec<&Register> = array.shown().collect();
    let removed = array.registers.iter().filter(|element| !element.is_shown());
    array.registers = order.into_iter().map(|at| shown[at]).chain(removed).cloned().collect();
    operations.fix_order(&array.shown().map(|element| element.position).collect::<Vec<_>>());

    for (element, value) in array.registers.iter_mut().zip(values) {
        adopt(operations, choices, element, value)?;
    }
    Some(())
}

/// Adopts each shown field of `object`. `value` must have exactly those fields.
fn adopt_fields(operations: &mut Operations, choices: &mut Choices, object: &mut Node, value: &Value) -> Option<()> {
    let fields = value.as_object()?;
    if fields.len() != object.shown().count() {
        return None;
    }

    for field in object.registers.iter_mut().filter(|field| field.is_shown()) {
        let Key::Field(name) = &field.key else { return None };
        let value = fields.get(name)?;
        adopt(operations, choices, field, value)?;
    }
    Some(())
}

/// Whether some choice of winners and order makes `node` read as `value`.
pub(super) fn fits(operations: &Operations, node: &Node, value: &Value) -> bool {
    match (&node.content, value) {
        (Content::Scalar(scalar), _) => scalar == value,
        (Content::Object, Value::Object(fields)) => {
            let holds =
                |name: &str, value| node.field(name).is_some_and(|register| may_show(operations, register, value));
            node.shown().count() == fields.len() && fields.iter().all(|(name, value)| holds(name, value))
        }
        (Content::Array, Value::Array(values)) => {
            Arrangement::new(operations, node, values).is_some_and(|mut arrangement| arrangement.completes(&mut vec![]))
        }
        _ => false,
    }
}

/// Whether each element of `array` can read as one of `values`, in any order, and no two as the same one.
pub(super) fn is_contained(operations: &Operations, array: &Node, values: &[Value]) -> bool {
    let options = |element| (0..values.len()).filter(|at| may_show(operations, element, &values[*at])).collect();
    let options: Vec<Vec<usize>> = array.shown().map(options).collect();
    let mut owners = BTreeMap::new();
    (0..options.len()).all(|element| augment(element, &options, &mut owners, &mut BTreeSet::new()))
}

/// Gives an element one of its `options`, and moves the owner to another if necessary: Kuhn's bipartite matching.
fn augment(
    element: usize,
    options: &[Vec<usize>],
    owners: &mut BTreeMap<usize, usize>,
    tried: &mut BTreeSet<usize>,
) -> bool {
    for value in &options[element] {
        if tried.insert(*value) && owners.get(value).copied().is_none_or(|owner| augment(owner, options, owners, tried))
        {
            owners.insert(*value, element);
            return true;
        }
    }
    false
}

fn may_show(operations: &Operations, register: &Register, value: &Value) -> bool {
    register.values.iter().any(|node| fits(operations, node, value))
}

/// Assigns the elements of an array to the values that a read shows, from left to right.
struct Arrangement<'a> {
    operations: &'a Operations,
    elements: Vec<&'a Register>,
    values: &'a [Value],
    /// For each position, those that earlier reads and writes have put after it.
    following: BTreeMap<Position, BTreeSet<Position>>,
    /// Sets of leading elements that cannot be completed.
    dead_ends: BTreeSet<BTreeSet<usize>>,
}

impl<'a> Arrangement<'a> {
    fn new(operations: &'a Operations, array: &'a Node, values: &'a [Value]) -> Option<Self> {
        let elements: Vec<&Register> = array.shown().collect();
        if elements.len() != values.len() {
            return None;
        }

        let positions = elements.iter().flat_map(|element| element.positions.iter().chain([&element.position]));
        let positions: BTreeSet<Position> = positions.copied().collect();
        let following = positions.into_iter().map(|position| (position, operations.following(position))).collect();
        Some(Self { operations, elements, values, following, dead_ends: BTreeSet::new() })
    }

    /// Returns the index of the element that shows each value, or `None` if no assignment fits.
    fn choose(mut self, choices: &mut Choices) -> Option<Vec<usize>> {
        let mut order = Vec::new();
        while order.len() < self.values.len() {
            let mut options = self.next(&order);
            if options.len() > 1 {
                options.retain(|next| self.completes(&mut [&order[..], &[*next]].concat()));
            }
            order.push(choices.pick(&options)?);
        }
        Some(order)
    }

    /// Whether the remaining elements can follow `order`. The search backtracks.
    fn completes(&mut self, order: &mut Vec<usize>) -> bool {
        if order.len() == self.values.len() {
            return true;
        }
        if self.dead_ends.contains(&order.iter().copied().collect()) {
            return false;
        }
        for next in self.next(order) {
            order.push(next);
            if self.completes(order) {
                return true;
            }
            order.pop();
        }
        self.dead_ends.insert(order.iter().copied().collect());
        false
    }

    /// The elements that may follow `order`.
    fn next(&self, order: &[usize]) -> Vec<usize> {
        (0..self.elements.len()).filter(|at| !order.contains(at) && self.may_follow(order, *at)).collect()
    }

    /// Whether element `at` can show the next value without contradicting an order that is already fixed.
    ///
    /// An element may be shown at any of its `positions`, and `position` is a name for the one at which it is shown.
    /// That name must fit the fixed order, and so must at least one of the candidates.
    fn may_follow(&self, order: &[usize], at: usize) -> bool {
        let element = self.elements[at];
        let others = || self.elements.iter().enumerate().filter(|(other, _)| *other != at);
        if others().any(|(other, register)| self.contradicts(order, element.position, other, register.position)) {
            return false;
        }

        let has_free_position = element.positions.iter().any(|own| {
            others().all(|(other, register)| {
                register.positions.iter().any(|theirs| !self.contradicts(order, *own, other, *theirs))
            })
        });
        has_free_position && may_show(self.operations, element, &self.values[order.len()])
    }

    /// Whether appending `own` to `order` puts it on the wrong side of `theirs`, a position of element `other`.
    fn contradicts(&self, order: &[usize], own: Position, other: usize, theirs: Position) -> bool {
        if order.contains(&other) {
            self.following[&own].contains(&theirs)
        } else {
            self.following[&theirs].contains(&own)
        }
    }
}

/// Collects the losers inside `loser`, and then `loser` itself if it `is_required`.
fn collect_nested<'a>(loser: Loser<'a>, is_required: bool, losers: &mut Vec<Loser<'a>>) {
    for register in &loser.node.registers {
        for (at, node) in register.values.iter().chain(&register.lost).enumerate() {
            let pointer = loser.pointer.clone();
            let path = [&loser.path[..], &[&register.key]].concat();

            // The enclosing loser already shows a value that is the only possible winner.
            let is_sole_winner = register.values.len() == 1 && at == 0;
            collect_nested(Loser { pointer, path, node }, !is_sole_winner, losers);
        }
    }
    if is_required {
        losers.push(loser);
    }
}

/// Collects the losers of `register`, and then those inside its winner. `lost` holds the values that can never win.
fn collect_losers<'a>(register: &'a Register, pointer: String, losers: &mut Vec<Loser<'a>>) {
    for node in register.values.iter().skip(1).chain(&register.lost) {
        collect_nested(Loser { pointer: pointer.clone(), path: Vec::new(), node }, true, losers);
    }
    for (index, child) in register.values.iter().take(1).flat_map(|winner| &winner.registers).enumerate() {
        let token = match &child.key {
            Key::Field(name) => name.replace('~', "~0").replace('/', "~1"),
            Key::Whole | Key::Initial(_) | Key::Inserted(_) if child.is_shown() => index.to_string(),
            Key::Whole | Key::Initial(_) | Key::Inserted(_) => "-".to_owned(),
        };
        collect_losers(child, format!("{pointer}/{token}"), losers);
    }
}

/// Like JSON, with `|` between values of which any may win.
fn sketch(node: &Node) -> String {
    let entry = |register: &Register| match &register.key {
        Key::Field(name) => format!("{name:?}:{}", sketch_register(register)),
        Key::Whole | Key::Initial(_) | Key::Inserted(_) => sketch_register(register),
    };
    let entries = node.shown().map(entry).collect::<Vec<_>>().join(",");
    match &node.content {
        Content::Scalar(value) => value.to_string(),
        Content::Object => format!("{{{entries}}}"),
        Content::Array => format!("[{entries}]"),
    }
}

fn sketch_register(register: &Register) -> String {
    if register.is_shown() {
        register.values.iter().map(sketch).collect::<Vec<_>>().join("|")
    } else {
        "nothing".to_owned()
    }
}
