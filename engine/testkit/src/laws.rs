//! The reference model of `docs/merging.md`, and the histories that compare the engine with it.
//!
//! The model shares no code with the engine. It keeps every operation and what its author had seen, and evaluates each
//! read from scratch:
//!
//! - `requests`, `difference` and `duplicates` turn a request into operations.
//! - `state` evaluates a set of operations to a tree that holds every concurrent value.
//! - `matching` checks that a read shows this tree.
//!
//! The specification leaves choices, such as the winner of a conflict or which of two equal elements a PUT removed.
//! [`Model`] searches for one sequence of choices that explains all reads so far. A read is wrong if there is none.
//!
//! [`exhaustive`] and [`random`] drive the engine's documents. The simulator shares their [`board`] edits.

pub mod board;
mod choices;
mod difference;
mod duplicates;
pub mod exhaustive;
mod holder;
mod matching;
mod operations;
pub mod random;
mod requests;
mod state;

use std::sync::Arc;

use knot_engine::documents::{Conflict, Edit};
use serde_json::Value;

use self::choices::Choices;
use self::operations::{Operations, Writes};

/// The search gives up after this many attempts to explain one step.
const ATTEMPTS_MAX: usize = 4_000;
/// The model is slow, so it declines longer arrays and histories.
const ELEMENTS_MAX: usize = 24;
const OPERATIONS_MAX: usize = 1_000;

/// What a replica reads.
#[derive(Clone, Debug, Default, PartialEq)]
#[non_exhaustive]
pub struct Reading {
    /// `None` if the document is absent or deleted.
    pub value: Option<Value>,
    /// Each with its winner first.
    pub conflicts: Vec<Conflict>,
}

impl Reading {
    /// The reading of a live document.
    pub fn present(value: Value, conflicts: Vec<Conflict>) -> Self {
        Self { value: Some(value), conflicts }
    }
}

impl std::fmt::Display for Reading {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let Some(value) = &self.value else { return f.write_str("no document") };
        write!(f, "{value}")?;
        self.conflicts.iter().try_for_each(|conflict| {
            let values: Value = conflict.values.iter().map(|side| side.value.clone()).collect();
            write!(f, ", conflict {} {values}", conflict.pointer)
        })
    }
}

/// Why the model did not accept a step. The model is unusable afterwards.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Rejection {
    /// No allowed outcome matches. The text lists the history.
    Wrong(String),
    /// The history or a value in it is too large for the model.
    TooLarge,
    /// The search found no explanation before it gave up.
    Undecided,
}

/// The history of one document. Writes are numbered from 0, and a state is named by its latest writes, the *heads*.
#[derive(Clone, Debug)]
pub struct Model {
    /// Each write with all that it had seen.
    pasts: Vec<Writes>,
    steps: Vec<Arc<Step>>,
    /// The search's stack. The top explains all steps; the others have untried choices.
    attempts: Vec<Attempt>,
}

/// What a replica with the writes `seen` has read, and the request that it then handled, if any.
#[derive(Debug)]
struct Step {
    seen: Writes,
    reading: Reading,
    request: Option<Request>,
}

#[derive(Debug)]
struct Request {
    edit: Edit,
    /// `None` if the server recorded nothing.
    write: Option<usize>,
}

/// One branch of the search: an explanation of the first steps.
#[derive(Clone, Debug, Default)]
struct Attempt {
    /// The number of steps that `operations` explains.
    explained: usize,
    operations: Arc<Operations>,
    /// For the next step.
    choices: Choices,
}

impl Default for Model {
    fn default() -> Self {
        Self { pasts: Vec::new(), steps: Vec::new(), attempts: vec![Attempt::default()] }
    }
}

impl Model {
    /// Checks what a replica reads at `heads`.
    pub fn read(&mut self, heads: &[usize], reading: &Reading) -> Result<(), Rejection> {
        self.explain(Step { seen: self.seen_at(heads), reading: reading.clone(), request: None })
    }

    /// Records a valid edit by a replica that read `before` at `heads`. Returns the number of the write.
    pub fn write(&mut self, heads: &[usize], before: &Reading, edit: &Edit) -> Result<usize, Rejection> {
        let seen = self.seen_at(heads);
        let write = self.pasts.len();
        let request = Some(Request { edit: edit.clone(), write: Some(write) });
        self.explain(Step { seen, reading: before.clone(), request })?;
        self.pasts.push(seen | 1 << write);
        Ok(write)
    }

    /// Checks that a replica was right to record nothing for a valid edit.
    pub fn unchanged(&mut self, heads: &[usize], before: &Reading, edit: &Edit) -> Result<(), Rejection> {
        let request = Some(Request { edit: edit.clone(), write: None });
        self.explain(Step { seen: self.seen_at(heads), reading: before.clone(), request })
    }

    fn seen_at(&self, heads: &[usize]) -> Writes {
        heads.iter().fold(0, |seen, head| seen | self.pasts[*head])
    }

    /// A depth-first search, which returns to earlier steps when the latest cannot be explained.
    fn explain(&mut self, step: Step) -> Result<(), Rejection> {
        let is_full = self.attempts.last().is_none_or(|attempt| attempt.operations.len() > OPERATIONS_MAX);
        if is_full || self.pasts.len() >= Writes::BITS as usize || step.is_large() {
            return Err(Rejection::TooLarge);
        }
        self.steps.push(Arc::new(step));
        let mut objection: Option<String> = None;
        for _ in 0..ATTEMPTS_MAX {
            let Some(mut attempt) = self.attempts.pop() else {
                return Err(Rejection::Wrong(self.describe(&objection.unwrap_or_default())));
            };
            let explained = attempt.explained + 1;
            let mut operations = Operations::clone(&attempt.operations);
            let result = self.steps[attempt.explained].run(&mut operations, &mut attempt.choices, self.pasts.len());
            if attempt.choices.advance() {
                self.attempts.push(attempt);
            }
            match result {
                Ok(()) => {
                    self.attempts.push(Attempt { explained, operations: operations.into(), ..Attempt::default() });
                    if explained == self.steps.len() {
                        return Ok(());
                    }
                }
                Err(why) => _ = objection.get_or_insert(why),
            }
        }
        Err(Rejection::Undecided)
    }

    /// The failure report: the objection, every request, and the last step.
    fn describe(&self, objection: &str) -> String {
        let last = self.steps.len() - 1;
        let mut lines = vec![objection.to_owned()];
        for (at, step) in self.steps.iter().enumerate() {
            if at != last && step.request.is_none() {
                continue;
            }

            let heads = self.latest_writes(step.seen);
            lines.push(match &step.request {
                Some(Request { edit, write: Some(write) }) => {
                    format!("  #{write} after {heads:?}: {}    on {}", describe(edit), step.reading)
                }
                Some(Request { edit, write: None }) => {
                    format!("  unchanged after {heads:?}: {}    on {}", describe(edit), step.reading)
                }
                None => format!("  read after {heads:?}: {}", step.reading),
            });
        }
        lines.join("\n")
    }

    /// The writes in `seen` that no other write in `seen` had seen.
    fn latest_writes(&self, seen: Writes) -> Vec<usize> {
        let writes: Vec<usize> = (0..self.pasts.len()).filter(|write| seen >> write & 1 == 1).collect();
        let is_head =
            |write: &usize| writes.iter().all(|other| other == write || self.pasts[*other] >> *write & 1 == 0);
        writes.iter().copied().filter(is_head).collect()
    }
}

impl Step {
    /// Checks the reading and records the request. A request for which the server recorded nothing is tried on a copy,
    /// as write `next_write`, and must leave the reading as it is.
    fn run(&self, operations: &mut Operations, choices: &mut Choices, next_write: usize) -> Result<(), String> {
        let root = matching::read(operations, choices, self.seen, &self.reading)?;
        let Some(Request { edit, write }) = &self.request else { return Ok(()) };
        let before = self.reading.value.as_ref();
        if let Some(write) = *write {
            let count = operations.len();
            requests::record(operations, choices, write, self.seen, &root, before, edit)?;
            return if operations.len() > count { Ok(()) } else { Err("the request should record nothing".to_owned()) };
        }
        let mut scratch = operations.clone();
        requests::record(&mut scratch, choices, next_write, self.seen, &root, before, edit)?;
        let after = matching::read(&mut scratch, choices, self.seen | 1 << next_write, &self.reading);
        after.map(drop).map_err(|why| format!("the request should change the document: {why}"))
    }

    fn is_large(&self) -> bool {
        let body = self.request.as_ref().and_then(|request| match &request.edit {
            Edit::Put(body) | Edit::MergePatch(body) | Edit::JsonPatch(body) => Some(body),
            Edit::Increment { .. } | Edit::Delete => None,
        });
        body.into_iter().chain(&self.reading.value).any(is_large)
    }
}

fn is_large(value: &Value) -> bool {
    match value {
        Value::Array(elements) => elements.len() > ELEMENTS_MAX || elements.iter().any(is_large),
        Value::Object(fields) => fields.len() > OPERATIONS_MAX || fields.values().any(is_large),
        Value::String(text) => text.len() > OPERATIONS_MAX,
        Value::Null | Value::Bool(_) | Value::Number(_) => false,
    }
}

fn describe(edit: &Edit) -> String {
    match edit {
        Edit::Put(body) => format!("PUT {body}"),
        Edit::MergePatch(body) => format!("merge patch {body}"),
        Edit::JsonPatch(body) => format!("JSON Patch {body}"),
        Edit::Increment { pointer, by } => format!("increment {pointer} by {by}"),
        Edit::Delete => "DELETE".to_owned(),
    }
}
