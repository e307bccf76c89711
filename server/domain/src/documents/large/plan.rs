//! Divides the difference between two values into JSON Patches that each fit into one change.
//!
//! Everything that shrinks the document comes first, so no step passes a limit that both values obey. A value that is
//! too large for one step is added empty, and then filled:
//!
//! ```text
//! {"old": 1}  ->  {"list": [A, B]}     remove /old, add /list = [], add /list/0 = A | add /list/1 = B
//! ```

use std::collections::VecDeque;
use std::sync::Arc;

use knot_engine::documents::{CHANGE_BYTES_MAX, DOCUMENT_BYTES_MAX, element_identifier};
use knot_formats::pointer::{escape, unescape};
use knot_formats::size::Size;
use serde_json::{Map, Value, json};

/// The estimated size of a step's change. Only a single string exceeds it.
const STEP_BYTES_MAX: usize = CHANGE_BYTES_MAX / 2;
/// The bytes of all pointers of one step. They repeat long field names, which the change does not.
const POINTERS_BYTES_MAX: usize = DOCUMENT_BYTES_MAX;

pub(super) fn fits_one_step(value: &Value) -> bool {
    Size::of(value).change_bytes() <= STEP_BYTES_MAX
}

/// The operations that are still to be written.
#[derive(Default)]
pub(super) struct Plan<'a> {
    shrinking: VecDeque<Operation<'a>>,
    growing: VecDeque<Operation<'a>>,
}

struct Operation<'a> {
    location: Arc<Location>,
    action: Action<'a>,
}

enum Action<'a> {
    Remove,
    Add(&'a Value),
    /// Adds an empty object or array, which later operations fill.
    AddEmpty(Value),
}

/// A JSON pointer, stored as its last token and a link to its parent, so that siblings share the prefix.
#[derive(Default)]
struct Location {
    parent: Option<Arc<Self>>,
    token: String,
}

impl<'a> Plan<'a> {
    /// Plans the way from `held` to `target`. Both values are objects.
    pub(super) fn new(held: &Value, target: &'a Value) -> Self {
        let mut plan = Self::default();
        plan.diff(&Arc::default(), held, target);
        plan
    }

    /// The value with which a new document begins, and the steps that follow.
    pub(super) fn creation(target: &'a Value) -> (Value, Self) {
        let mut first = json!({});
        let mut plan = Self::new(&first, target);
        plan.build_step(&mut first);
        (first, plan)
    }

    /// Recognises `held` as the result of some but not all steps of the [creation](Plan::creation) of `target`. Returns
    /// the number of those steps, and the plan for the others.
    pub(super) fn resume(held: &Value, target: &'a Value) -> Option<(u32, Self)> {
        let held_nodes = Size::of(held).nodes();
        let mut built = json!({});
        let mut nodes = 0;
        let mut steps = 0;
        let mut plan = Self::new(&json!({}), target);
        while nodes < held_nodes && !plan.is_done() {
            nodes += plan.build_step(&mut built);
            steps += 1;
        }

        let is_partial = steps > 0 && !plan.is_done();
        if is_partial && built == *held { Some((steps, plan)) } else { None }
    }

    pub(super) fn is_done(&self) -> bool {
        self.shrinking.is_empty() && self.growing.is_empty()
    }

    /// A JSON Patch with at least one operation, unless the values were equal.
    pub(super) fn next_step(&mut self) -> Value {
        let encode = |(path, operation): (String, Operation<'_>)| match operation.action {
            Action::Remove => json!({"op": "remove", "path": path}),
            Action::Add(value) => json!({"op": "add", "path": path, "value": value}),
            Action::AddEmpty(value) => json!({"op": "add", "path": path, "value": value}),
        };
        self.take_step().into_iter().map(encode).collect()
    }

    /// The operations of the next step, with their pointers.
    fn take_step(&mut self) -> Vec<(String, Operation<'a>)> {
        let mut step = Vec::new();
        let mut change_bytes = 0;
        let mut pointers_bytes = 0;
        while pointers_bytes < POINTERS_BYTES_MAX {
            let queue = if self.shrinking.is_empty() { &mut self.growing } else { &mut self.shrinking };
            change_bytes += queue.front().map_or(0, Operation::change_bytes);
            // The first operation is taken whatever its size, so that the plan advances.
            if !step.is_empty() && change_bytes > STEP_BYTES_MAX {
                break;
            }

            let Some(operation) = queue.pop_front() else { break };
            let pointer = operation.location.pointer();
            pointers_bytes += pointer.len();
            step.push((pointer, operation));
        }
        step
    }

    /// Applies the next step of a creation, which only adds fields and appends elements. Returns the added JSON nodes.
    fn build_step(&mut self, built: &mut Value) -> usize {
        let mut nodes = 0;
        for (pointer, Operation { location, action }) in self.take_step() {
            let value = match action {
                Action::Add(value) => value.clone(),
                Action::AddEmpty(value) => value,
                Action::Remove => unreachable!("a creation removes nothing"),
            };
            nodes += 1 + Size::of(&value).nodes();

            let parent = &pointer[..pointer.len() - location.token.len() - 1];
            match built.pointer_mut(parent) {
                Some(Value::Object(fields)) => drop(fields.insert(unescape(&location.token), value)),
                Some(Value::Array(elements)) => elements.push(value),
                _ => unreachable!("a container is added before its content"),
            }
        }
        nodes
    }

    /// Queues the operations that turn `held` into `target`.
    fn diff(&mut self, location: &Arc<Location>, held: &Value, target: &'a Value) {
        match (held, target) {
            (Value::Object(held), Value::Object(target)) => self.diff_fields(location, held, target),
            (Value::Array(held), Value::Array(target)) => self.diff_elements(location, held, target),
            _ if held == target => {}
            // This is a field, because paired elements are equal or both objects.
            _ => self.replace_field(location, held, target),
        }
    }

    /// Replaces the value of a field with an `add`, which overwrites the old value.
    fn replace_field(&mut self, location: &Arc<Location>, held: &Value, target: &'a Value) {
        let old = Size::of(held);
        let new = Size::of(target);
        if new.is_within(old) {
            add(&mut self.shrinking, location.clone(), target);
            return;
        }

        // The value shrinks by one measure and grows by another, so the old one must go before anything grows.
        if !old.is_within(new) {
            self.remove(location.clone());
        }
        add(&mut self.growing, location.clone(), target);
    }

    fn diff_fields(&mut self, location: &Arc<Location>, held: &Map<String, Value>, target: &'a Map<String, Value>) {
        for name in held.keys().filter(|name| !target.contains_key(*name)) {
            self.remove(location.child(name));
        }
        for (name, value) in target {
            match held.get(name) {
                Some(old) => self.diff(&location.child(name), old, value),
                None => add(&mut self.growing, location.child(name), value),
            }
        }
    }

    /// Keeps the same elements at both ends, and replaces those between. Pairing others by position would send a
    /// concurrent edit to the wrong element.
    fn diff_elements(&mut self, location: &Arc<Location>, held: &[Value], target: &'a [Value]) {
        let is_same = |(old, new): &(&Value, &Value)| {
            old == new || element_identifier(old).is_some_and(|id| element_identifier(new) == Some(id))
        };
        let head = held.iter().zip(target).take_while(is_same).count();
        let tail = held[head..].iter().rev().zip(target[head..].iter().rev()).take_while(is_same).count();
        let held_end = held.len() - tail;
        let target_end = target.len() - tail;

        let element = |index: usize| location.child(&index.to_string());
        for index in (head..held_end).rev() {
            self.remove(element(index));
        }

        // These indexes hold after the removals and before the insertions.
        let kept = held[..head].iter().zip(target).chain(held[held_end..].iter().zip(&target[target_end..]));
        for (index, (old, new)) in kept.enumerate() {
            self.diff(&element(index), old, new);
        }

        for (index, value) in target.iter().enumerate().take(target_end).skip(head) {
            add(&mut self.growing, element(index), value);
        }
    }

    fn remove(&mut self, location: Arc<Location>) {
        self.shrinking.push_back(Operation { location, action: Action::Remove });
    }
}

/// Queues the addition of `value`. An object or array that exceeds a step is added empty, and then filled.
fn add<'a>(queue: &mut VecDeque<Operation<'a>>, location: Arc<Location>, value: &'a Value) {
    let is_divided = location.token.len() + Size::of(value).change_bytes() > STEP_BYTES_MAX;
    match value {
        Value::Object(fields) if is_divided => {
            queue.push_back(Operation { location: location.clone(), action: Action::AddEmpty(json!({})) });
            for (name, field) in fields {
                add(queue, location.child(name), field);
            }
        }
        Value::Array(elements) if is_divided => {
            queue.push_back(Operation { location: location.clone(), action: Action::AddEmpty(json!([])) });
            for (index, element) in elements.iter().enumerate() {
                add(queue, location.child(&index.to_string()), element);
            }
        }
        Value::Null | Value::Bool(_) | Value::Number(_) | Value::String(_) | Value::Array(_) | Value::Object(_) => {
            queue.push_back(Operation { location, action: Action::Add(value) });
        }
    }
}

impl Operation<'_> {
    fn change_bytes(&self) -> usize {
        let content = if let Action::Add(value) = self.action { Size::of(value) } else { Size::default() };
        self.location.token.len() + content.change_bytes()
    }
}

impl Location {
    fn child(self: &Arc<Self>, name: &str) -> Arc<Self> {
        Arc::new(Self { parent: Some(self.clone()), token: escape(name) })
    }

    fn pointer(&self) -> String {
        self.parent.as_ref().map_or_else(String::new, |parent| parent.pointer() + "/" + &self.token)
    }
}
